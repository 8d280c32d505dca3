//! [`Effect`], the output of successful work, and the type-erased transaction that it can carry.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use tracing::Span;

use super::Reply;
use super::provisional::{AnyTx, require_single_write};
use crate::claim::{Claim, SettleRequest};
use crate::error::StoreError;
use crate::outbox::Sender;
use crate::store::queue::QueueChanges;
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
        Self {
            reply: result.into(),
            commit: Some(Box::new(OpenTransaction { store, tx, guards: TxGuards::default() })),
            sender: None,
        }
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
    async fn attach(&mut self, all_changes: Vec<QueueChanges>) -> Result<(), StoreError>;

    /// Commits together with the completion of `claim`.
    async fn commit(self: Box<Self>, claim: &Claim, result: Option<Bytes>) -> Result<TxAnswer, StoreError>;

    /// Commits together with all `requests`. Returns `false` on a conflict.
    async fn commit_many(self: Box<Self>, requests: Vec<SettleRequest>) -> Result<bool, StoreError>;

    /// Commits a transaction that already contains its outcomes.
    async fn commit_outcomes(self: Box<Self>, finish: Finish<'_>) -> Result<Finished<AnyTx>, StoreError>;

    /// Commits without an outcome. Returns `false` on a conflict, after which the work must run again.
    async fn commit_alone(self: Box<Self>) -> Result<bool, StoreError>;
}

pub(super) struct OpenTransaction<S: TransactionalStore> {
    pub(super) store: Arc<S>,
    pub(super) tx: S::Tx,
    pub(super) guards: TxGuards,
}

#[async_trait]
impl<S: TransactionalStore> Commit for OpenTransaction<S> {
    fn guards(&mut self) -> &mut TxGuards {
        &mut self.guards
    }

    async fn attach(&mut self, all_changes: Vec<QueueChanges>) -> Result<(), StoreError> {
        self.store.__private_attach_all(&mut self.tx, all_changes).await
    }

    async fn commit(self: Box<Self>, claim: &Claim, result: Option<Bytes>) -> Result<TxAnswer, StoreError> {
        self.store.commit(self.tx, claim, result).await
    }

    async fn commit_many(self: Box<Self>, requests: Vec<SettleRequest>) -> Result<bool, StoreError> {
        self.store.commit_many(self.tx, requests).await
    }

    async fn commit_outcomes(self: Box<Self>, finish: Finish<'_>) -> Result<Finished<AnyTx>, StoreError> {
        Ok(match require_single_write(&*self.store)?.commit_outcomes(self.tx, finish).await? {
            Finished::Committed(next) => Finished::Committed(next.map(|tx| Box::new(tx) as AnyTx)),
            Finished::Conflict => Finished::Conflict,
        })
    }

    async fn commit_alone(self: Box<Self>) -> Result<bool, StoreError> {
        self.store.commit_alone(self.tx).await
    }
}
