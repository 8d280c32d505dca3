//! The contract for the inbox pattern, in which a handler's writes and its outcome are committed in one transaction.

use std::error::Error;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use super::DedupStore;
use super::queue::{EntryLocation, QueueChanges, QueueName};
use super::single_write::SingleWriteStore;
use super::tx_capacity::TxCapacity;
use crate::claim::{Claim, SettleAnswer, SettleRequest};
use crate::error::{StoreError, StoreErrorKind};

/// The result of [`TransactionalStore::commit`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxAnswer {
    /// The store's response to the completion. If the completion was applied, the handler's writes were committed
    /// with it. If it was refused, they were discarded.
    Settled(SettleAnswer),
    /// Data that the handler read has changed in the meantime, so nothing was written. The handler should run again,
    /// and this run does not count as an attempt.
    Conflict,
}

/// A store that commits a handler's writes and its outcome in one transaction, so that effects inside this store
/// happen exactly once.
///
/// Einmal claims the key, calls [`begin`](Self::begin), passes the transaction to the handler, and calls
/// [`commit`](Self::commit) if the handler succeeds. Otherwise it drops the transaction.
///
/// An implementation needs only `begin`, `commit` and [`commit_alone`](Self::commit_alone), plus
/// [`attach`](Self::attach) if the store has a queue. The other methods add support for batches and improve error
/// handling.
#[async_trait]
pub trait TransactionalStore: DedupStore {
    /// The transaction that the handler reads and writes through. Dropping it without a commit rolls it back.
    type Tx: Send + 'static;

    /// Begins the transaction in which the handler of `claim` runs.
    ///
    /// # Errors
    /// Returns an error if the store failed. Nothing was written.
    async fn begin(&self, claim: &Claim) -> Result<Self::Tx, StoreError>;

    /// Begins a transaction for a handler that will be cancelled after `time_limit`. A database server can use this
    /// limit to abort statements that the cancelled handler leaves running. The default calls [`begin`](Self::begin).
    ///
    /// # Errors
    /// Fails like [`begin`](Self::begin).
    async fn begin_for(&self, claim: &Claim, _time_limit: Duration) -> Result<Self::Tx, StoreError> {
        self.begin(claim).await
    }

    /// Begins one transaction for the handlers of `first` and `others`. The default calls
    /// [`begin_for`](Self::begin_for) with `first`.
    ///
    /// # Errors
    /// Fails like [`begin`](Self::begin).
    async fn begin_for_many(
        &self,
        first: &Claim,
        _others: &[&Claim],
        time_limit: Duration,
    ) -> Result<Self::Tx, StoreError> {
        self.begin_for(first, time_limit).await
    }

    /// Returns the limit on open transactions, if they come from a connection pool.
    #[doc(hidden)]
    fn tx_capacity(&self) -> Option<&TxCapacity> {
        None
    }

    /// Returns the methods with which the store writes each record only once, if it has them.
    fn single_write(&self) -> Option<&dyn SingleWriteStore<Tx = Self::Tx>> {
        None
    }

    /// Atomically commits the handler's writes and the completion of `claim`.
    ///
    /// # Errors
    /// Returns an error if the store failed. The transaction may or may not have been committed. Never fall back to a
    /// plain `complete`, because that could record an effect that did not happen. Instead, [read](DedupStore::get)
    /// the record: if its [`ended`](crate::claim::Record::ended) field shows a completion with this claim's token,
    /// the handler's writes were committed too.
    ///
    /// # Cancel safety
    /// If the future is dropped, the transaction may or may not have been committed, just as after an error.
    async fn commit(
        &self,
        tx: Self::Tx,
        claim: &Claim,
        result: Option<Bytes>,
    ) -> Result<TxAnswer, StoreError>;

    /// Commits the handler's writes alone, without an outcome and regardless of the state of its claim. Einmal uses
    /// this only in the [modes](crate::Mode) that do not enforce deduplication.
    ///
    /// Returns `false` if data that the handler read has changed in the meantime. Nothing was written in that case,
    /// and the handler should run again.
    ///
    /// # Errors
    /// Returns an error if the store failed. The writes may or may not have been committed.
    ///
    /// # Cancel safety
    /// If the future is dropped, the writes may or may not have been committed, just as after an error.
    #[doc(alias = "commit_without_outcome")]
    async fn commit_alone(&self, tx: Self::Tx) -> Result<bool, StoreError>;

    /// Adds [queue](DedupStore::queue) changes to `tx`, so that they are stored only when `tx` is committed. A store
    /// that has a queue must implement this method.
    ///
    /// # Errors
    /// Returns an error if the transaction is no longer usable. The default implementation always returns an error.
    async fn attach(&self, _tx: &mut Self::Tx, _queue_changes: QueueChanges) -> Result<(), StoreError> {
        Err(super::no_queue_error())
    }

    /// Returns whether the store implements [`commit_many`](Self::commit_many), which is required to process a batch
    /// of messages in one transaction.
    fn commits_many(&self) -> bool {
        false
    }

    /// Atomically commits the handlers' writes and all `requests`. Each request completes a different key. For a
    /// [shared](crate::Capabilities::shared) store, a request can also record that the next handler has started.
    ///
    /// Returns `false`, and writes nothing, if any request is refused or was already applied, or if data that the
    /// handlers read has changed.
    ///
    /// # Errors
    /// Fails like [`commit`](Self::commit). The default implementation always returns an error.
    async fn commit_many(&self, _tx: Self::Tx, _requests: Vec<SettleRequest>) -> Result<bool, StoreError> {
        Err(StoreError::new(
            StoreErrorKind::Misuse,
            "this store cannot commit several outcomes in one transaction",
        ))
    }

    /// Sets a savepoint before a handler runs in a [shared transaction](crate::PolicyBuilder::shared_tx). `number` is
    /// the zero-based position of that handler among those that share the transaction.
    ///
    /// # Errors
    /// Returns an error if the transaction is no longer usable.
    async fn savepoint(&self, _tx: &mut Self::Tx, _number: usize) -> Result<(), StoreError> {
        Ok(())
    }

    /// Rolls back to the [`savepoint`](Self::savepoint) with this number, and returns whether that succeeded. If it
    /// did not, Einmal drops the transaction and bisects the batch to isolate the failing message.
    async fn roll_back_to_savepoint(&self, _tx: &mut Self::Tx, _number: usize) -> bool {
        false
    }

    /// Returns the error that made `tx` unusable, if there was one. This lets Einmal see the error when a handler
    /// returns a result without propagating it.
    fn failure_of(&self, _tx: &Self::Tx) -> Option<StoreError> {
        None
    }

    /// Checks that `tx` could still be committed. Einmal calls this after a handler has ended with an error response,
    /// and then only commits or drops `tx`. The default suits a store whose transactions stay usable after an error.
    ///
    /// # Errors
    /// Returns [`Misuse`](StoreErrorKind::Misuse) if the handler's own statements prevent a commit, and otherwise the
    /// store's error.
    async fn check_tx(&self, _tx: &mut Self::Tx, _claim: &Claim) -> Result<(), StoreError> {
        Ok(())
    }

    /// Converts the `error` of a handler into a store error if it came from this store's client library. A
    /// [retryable](StoreError::is_retryable) store error does not count as a failed attempt of the message.
    fn handler_error(&self, _claim: &Claim, _error: &(dyn Error + 'static)) -> Option<StoreError> {
        None
    }

    /// Not part of the public API. Like [`handler_error`](Self::handler_error), for an error whose type reveals
    /// nothing, so that the store has to examine `tx`.
    #[doc(hidden)]
    async fn __private_diagnose(
        &self,
        _tx: &mut Self::Tx,
        _claim: &Claim,
        _error: &(dyn Error + Send + Sync + 'static),
    ) -> Option<StoreError> {
        None
    }

    /// Not part of the public API. Like [`attach`](Self::attach), for the changes of a whole batch. A store that takes
    /// locks for them must do so in one order, which separate calls can't. `inserted` is a claim whose outcome the
    /// transaction has contained from its start.
    #[doc(hidden)]
    async fn __private_attach_all(
        &self,
        tx: &mut Self::Tx,
        all_changes: Vec<QueueChanges>,
        _inserted: Option<&Claim>,
    ) -> Result<(), StoreError> {
        for queue_changes in all_changes {
            self.attach(tx, queue_changes).await?;
        }
        Ok(())
    }

    /// Not part of the public API. Like [`commit`](Self::commit), and atomically removes the `finished` entries from
    /// their queues. A store can do both in one request.
    #[doc(hidden)]
    async fn __private_commit_removing(
        &self,
        mut tx: Self::Tx,
        claim: &Claim,
        result: Option<Bytes>,
        finished: Vec<(QueueName, EntryLocation)>,
    ) -> Result<TxAnswer, StoreError> {
        self.__private_attach_all(&mut tx, QueueChanges::__private_removals(finished), None).await?;
        self.commit(tx, claim, result).await
    }

    /// Not part of the public API. Does the same for [`commit_many`](Self::commit_many).
    #[doc(hidden)]
    async fn __private_commit_many_removing(
        &self,
        mut tx: Self::Tx,
        requests: Vec<SettleRequest>,
        finished: Vec<(QueueName, EntryLocation)>,
    ) -> Result<bool, StoreError> {
        self.__private_attach_all(&mut tx, QueueChanges::__private_removals(finished), None).await?;
        self.commit_many(tx, requests).await
    }

    /// Not part of the public API. Makes every commit of a shared transaction fail until the guard is removed.
    #[doc(hidden)]
    async fn __private_add_guard(&self, _tx: &mut Self::Tx) -> Result<(), StoreError> {
        Ok(())
    }

    /// Not part of the public API. Returns `false` if a handler has ended the guarded transaction.
    #[doc(hidden)]
    async fn __private_remove_guard(&self, _tx: &mut Self::Tx) -> Result<bool, StoreError> {
        Ok(true)
    }

    /// Not part of the public API. Rolls back like a drop, but lets the store limit the wait for the rollback.
    #[doc(hidden)]
    fn __private_abandon(&self, _tx: Self::Tx) {}
}
