//! Stores that take a handler's own writes into the outcome's transaction: the inbox.

use std::error::Error;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use super::DedupStore;
use super::queue::Attached;
use crate::claim::{Claim, SettleAnswer, SettleRequest};
use crate::error::{StoreError, StoreErrorKind};

/// Answers a commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxAnswer {
    /// The outcome was applied together with the handler's writes, or refused together with them.
    Settled(SettleAnswer),
    /// Something that the handler read has changed meanwhile. Nothing was written; run it again, uncharged.
    Conflict,
}

/// A store in which the effect and the outcome are one transaction, so that inside it the effect happens
/// exactly once.
#[async_trait]
pub trait TransactionalStore: DedupStore {
    /// The handler's side of the transaction. Dropped without a commit it leaves no trace.
    type Tx: Send + 'static;

    /// Begins the transaction in which the handler of `claim` runs.
    ///
    /// # Errors
    /// When the store failed. Nothing was written.
    async fn begin(&self, claim: &Claim) -> Result<Self::Tx, StoreError>;

    /// The same for a handler that is cancelled after `max_run`. A server can then stop what that handler leaves running.
    ///
    /// # Errors
    /// As for [`begin`](Self::begin).
    async fn begin_for(&self, claim: &Claim, _max_run: Duration) -> Result<Self::Tx, StoreError> {
        self.begin(claim).await
    }

    /// Makes the handler's writes and the outcome of `claim` durable: both, or neither.
    ///
    /// # Errors
    /// When the store failed; the transaction may have been committed. Never send a `complete` instead: it
    /// could record an effect that did not happen. [Read](DedupStore::get) the record: if this claim's token
    /// [ended](crate::claim::Record::ended) it by completing, the effect is there too.
    ///
    /// # Cancel safety
    /// As after an error.
    async fn commit(
        &self,
        tx: Self::Tx,
        claim: &Claim,
        result: Option<Bytes>,
    ) -> Result<TxAnswer, StoreError>;

    /// Makes the handler's writes durable without an outcome, whatever its claim has become. Only for modes
    /// that obey no answer of the store: see [`Mode`](crate::Mode).
    ///
    /// `false` when something that the handler read has changed meanwhile: nothing was written; run it again.
    ///
    /// # Errors
    /// When the store failed; the writes may have been committed.
    ///
    /// # Cancel safety
    /// As after an error.
    async fn commit_alone(&self, tx: Self::Tx) -> Result<bool, StoreError>;

    /// Adds entries of the [queue](DedupStore::queue) to `tx`: they are stored if, and when, it is committed. A store with a
    /// queue has this too.
    ///
    /// # Errors
    /// When the transaction is of no use any more.
    async fn attach(&self, _tx: &mut Self::Tx, _attached: Attached) -> Result<(), StoreError> {
        Err(super::no_queue())
    }

    /// Whether it has [`commit_many`](Self::commit_many), which batches in one transaction need.
    fn commits_many(&self) -> bool {
        false
    }

    /// Makes the handlers' writes and all `requests` durable, or nothing. These name different keys, and complete them.
    /// A [shared](crate::Capabilities::shared) store can also be told that the next handler has started.
    ///
    /// `false` when nothing was written: a request is refused or was applied before, or something that was read has changed.
    ///
    /// # Errors
    /// As for [`commit`](Self::commit).
    async fn commit_many(&self, _tx: Self::Tx, _requests: Vec<SettleRequest>) -> Result<bool, StoreError> {
        Err(StoreError::new(StoreErrorKind::Misuse, "this store commits one outcome at a time"))
    }

    /// Marks where the handler of this number begins in a [shared transaction](crate::PolicyBuilder::shared_tx).
    ///
    /// # Errors
    /// When the transaction is of no use any more.
    async fn savepoint(&self, _tx: &mut Self::Tx, _number: usize) -> Result<(), StoreError> {
        Ok(())
    }

    /// Undoes what was written since that [`savepoint`](Self::savepoint), and says whether it has. If not, the
    /// transaction is dropped, and its messages run again in halves.
    async fn roll_back_to_savepoint(&self, _tx: &mut Self::Tx, _number: usize) -> bool {
        false
    }

    /// The error that has left `tx` of no use, if it has met one. For handlers that answer without passing it on.
    fn failure_of(&self, _tx: &Self::Tx) -> Option<StoreError> {
        None
    }

    /// What the `error` of a handler means, if it is one of this store's client. A
    /// [retryable](StoreError::is_retryable) one is not charged to the message.
    fn handler_error(&self, _claim: &Claim, _error: &(dyn Error + 'static)) -> Option<StoreError> {
        None
    }
}
