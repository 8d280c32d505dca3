//! [`Effect`], the output of successful work, and the type-erased transaction that it can carry.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use scopeguard::ScopeGuard;
use tracing::Span;

use super::Reply;
use super::provisional::{AnyTx, keep_begun, require_single_write};
use crate::claim::{Claim, SettleRequest};
use crate::error::StoreError;
use crate::outbox::Sender;
use crate::store::queue::{EntryLocation, QueueChanges, QueueName};
use crate::store::single_write::{Finish, Finished};
use crate::store::transactional::{TransactionalStore, TxAnswer};
use crate::store::tx_capacity::TxSlot;

/// The output of successful work that is about to be stored: its result, and its transaction and outbox messages if
/// it has any.
#[doc(hidden)]
pub struct Effect {
    pub(crate) reply: Reply,
    pub(crate) commit: Option<Box<dyn Commit>>,
    pub(crate) sender: Option<Sender>,
}

impl Effect {
    /// Combines a result with the writes in `tx`, so that both are stored or neither is. `tx` must have been begun in
    /// `store` for this work's claim.
    pub fn in_tx<S: TransactionalStore>(result: impl Into<Reply>, store: Arc<S>, tx: S::Tx) -> Self {
        OpenTransaction::new(store, tx).into_effect(result.into())
    }

    /// Holds `slot` until the transaction has ended.
    #[must_use]
    pub fn holding(mut self, slot: Option<TxSlot>) -> Self {
        if let (Some(tx), Some(slot)) = (&mut self.commit, slot) {
            tx.guards().slot = Some(slot);
        }
        self
    }

    /// Adds the outbox messages of `sender`, which must have been [created](crate::Idempotent::sender) for this
    /// work's claim.
    #[must_use]
    pub fn sending(mut self, sender: Sender) -> Self {
        self.sender = Some(sender);
        self
    }
}

impl<R: Into<Reply>> From<R> for Effect {
    fn from(result: R) -> Self {
        Self { reply: result.into(), commit: None, sender: None }
    }
}

/// Omits the result.
impl fmt::Debug for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Effect").field("in_tx", &self.commit.is_some()).finish_non_exhaustive()
    }
}

/// What lives as long as a transaction does.
#[derive(Default)]
pub(crate) struct TxGuards {
    pub(crate) slot: Option<TxSlot>,
    pub(crate) spans: Vec<Span>,
}

/// An open transaction that is ready to be committed.
#[async_trait]
pub(crate) trait Commit: Send {
    fn guards(&mut self) -> &mut TxGuards;

    /// Adds queue changes to the transaction.
    async fn attach(
        &mut self,
        all_changes: Vec<QueueChanges>,
        inserted: Option<&Claim>,
    ) -> Result<(), StoreError>;

    /// Commits together with the completion of `claim`, and removes the `finished` entries.
    async fn commit(
        self: Box<Self>,
        claim: &Claim,
        result: Option<Bytes>,
        finished: Vec<(QueueName, EntryLocation)>,
    ) -> Result<TxAnswer, StoreError>;

    /// Commits together with all `requests`, and removes the `finished` entries. Returns `false` on a conflict.
    async fn commit_many(
        self: Box<Self>,
        requests: Vec<SettleRequest>,
        finished: Vec<(QueueName, EntryLocation)>,
    ) -> Result<bool, StoreError>;

    /// Commits a transaction that already contains its outcomes.
    async fn commit_outcomes(self: Box<Self>, finish: Finish<'_>) -> Result<Finished<AnyTx>, StoreError>;

    /// Commits without an outcome. Returns `false` on a conflict, after which the work must run again.
    async fn commit_alone(self: Box<Self>) -> Result<bool, StoreError>;
}

type StoreAndTx<S> = (Arc<S>, <S as TransactionalStore>::Tx);

/// A transaction that goes back to its store unless it is committed. A plain drop would leave the rollback to the
/// user's database client, which may wait forever on a connection that has gone silent.
pub(super) struct OpenTransaction<S: TransactionalStore> {
    open: ScopeGuard<StoreAndTx<S>, fn(StoreAndTx<S>)>,
    guards: TxGuards,
}

impl<S: TransactionalStore> OpenTransaction<S> {
    pub(super) fn new(store: Arc<S>, tx: S::Tx) -> Self {
        let abandon: fn(StoreAndTx<S>) = |(store, tx)| S::__private_abandon(&store, tx);
        Self { open: scopeguard::guard((store, tx), abandon), guards: TxGuards::default() }
    }

    pub(super) fn get(&mut self) -> &mut S::Tx {
        &mut self.open.1
    }

    pub(super) fn into_effect(self, reply: Reply) -> Effect {
        Effect { reply, commit: Some(Box::new(self)), sender: None }
    }
}

#[async_trait]
impl<S: TransactionalStore> Commit for OpenTransaction<S> {
    fn guards(&mut self) -> &mut TxGuards {
        &mut self.guards
    }

    async fn attach(
        &mut self,
        all_changes: Vec<QueueChanges>,
        inserted: Option<&Claim>,
    ) -> Result<(), StoreError> {
        let (store, tx) = &mut *self.open;
        store.__private_attach_all(tx, all_changes, inserted).await
    }

    async fn commit(
        self: Box<Self>,
        claim: &Claim,
        result: Option<Bytes>,
        finished: Vec<(QueueName, EntryLocation)>,
    ) -> Result<TxAnswer, StoreError> {
        let (store, tx) = ScopeGuard::into_inner(self.open);
        if finished.is_empty() {
            return store.commit(tx, claim, result).await;
        }
        store.__private_commit_removing(tx, claim, result, finished).await
    }

    async fn commit_many(
        self: Box<Self>,
        requests: Vec<SettleRequest>,
        finished: Vec<(QueueName, EntryLocation)>,
    ) -> Result<bool, StoreError> {
        let (store, tx) = ScopeGuard::into_inner(self.open);
        if finished.is_empty() {
            return store.commit_many(tx, requests).await;
        }
        store.__private_commit_many_removing(tx, requests, finished).await
    }

    async fn commit_outcomes(self: Box<Self>, finish: Finish<'_>) -> Result<Finished<AnyTx>, StoreError> {
        let (store, tx) = ScopeGuard::into_inner(self.open);
        let finished = require_single_write(&*store)?.commit_outcomes(tx, finish).await?;
        Ok(match finished {
            Finished::Committed(next) => Finished::Committed(next.map(|tx| keep_begun(store, tx))),
            Finished::Conflict => Finished::Conflict,
        })
    }

    async fn commit_alone(self: Box<Self>) -> Result<bool, StoreError> {
        let (store, tx) = ScopeGuard::into_inner(self.open);
        store.commit_alone(tx).await
    }
}
