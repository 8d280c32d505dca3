//! The inbox: a transaction that commits a handler's writes together with its stored response.
//!
//! The transaction begins only when the handler first uses it, because database connections are scarce. It is rolled
//! back if the response is not stored, so the response policy decides about both.

use std::fmt;
use std::ops::DerefMut;
use std::sync::Arc;

use bytes::Bytes;
use einmal::claim::Claim;
use einmal::outbox::Sender;
use einmal::{Effect, StoreError, StoreErrorKind, TransactionalStore};
use http::Extensions;
use tokio::sync::{Mutex, MutexGuard};

/// Gives a handler access to the transaction in which its response is stored.
///
/// A layer built with [`builder_in_tx`](crate::IdempotencyLayer::builder_in_tx) adds this extension to requests whose
/// method requires a key. With axum, add an argument such as `Extension<Inbox<SledStore>>` to the handler.
///
/// The handler's writes are committed together with the response, before the client receives it. They are rolled back
/// if the response is not [stored](crate::ResponsePolicy), the handler panics, or the claim is lost. They are also
/// rolled back if another transaction has changed the data that the handler read. The handler then runs again
/// immediately, which the client does not notice.
///
/// The writes are committed even if the response is too large to store. Under
/// [`Everything`](crate::ResponsePolicy::Everything), they are also committed with a 500.
///
/// In the modes [`Observe` and `Off`](einmal::Mode), and for a request that [passes](crate::MissingKey::Pass) without
/// a key, the writes are committed without a stored response.
pub struct Inbox<S: TransactionalStore>(Arc<InboxInner<S>>);

struct InboxInner<S: TransactionalStore> {
    store: Arc<S>,
    claim: Claim,
    tx: Mutex<TxState<S::Tx>>,
    /// The outbox sender, if the route has an outbox.
    sender: Option<Sender>,
}

enum TxState<T> {
    /// The handler has not asked for the transaction yet, so no connection is in use.
    Unused,
    Begun(T),
    /// The store failed to begin the transaction.
    BeginFailed(StoreError),
    Closed,
}

impl<S: TransactionalStore> Inbox<S> {
    /// Returns the transaction, and begins it on first use. Access is exclusive. Drop the guard before the handler
    /// returns.
    ///
    /// # Errors
    /// Fails if the store cannot begin the transaction, another guard exists, or the handler has already responded.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn tx(&self) -> Result<impl DerefMut<Target = S::Tx> + Send, StoreError> {
        let mut state = self.lock()?;
        if matches!(*state, TxState::Unused | TxState::BeginFailed(_)) {
            let begun = self.0.store.begin(&self.0.claim).await;
            *state = TxState::Begun(begun.inspect_err(|error| *state = TxState::BeginFailed(error.clone()))?);
        }
        let begun = MutexGuard::try_map(state, |state| match state {
            TxState::Begun(tx) => Some(tx),
            TxState::Unused | TxState::BeginFailed(_) | TxState::Closed => None,
        });
        begun.map_err(|_| misuse("the transaction has ended, because the handler has already responded"))
    }

    /// Rolls back the writes so far, for a response that should be stored without them, such as "this name is taken".
    /// The next call of [`tx`](Inbox::tx) begins a new transaction.
    ///
    /// Messages [sent](crate::IdempotencyLayerBuilder::outbox) so far are discarded too, so that no message announces
    /// writes that were undone. Messages sent afterwards are delivered.
    ///
    /// In PostgreSQL, call this after a failed statement: the transaction is aborted, and no response can be stored
    /// in it.
    ///
    /// # Errors
    /// Fails if a guard returned by [`tx`](Inbox::tx) still exists.
    pub fn roll_back(&self) -> Result<(), StoreError> {
        let mut state = self.lock()?;
        if matches!(*state, TxState::Begun(_)) {
            *state = TxState::Unused;
        }
        self.0.sender.iter().for_each(Sender::discard);
        Ok(())
    }

    /// Locks the state without waiting. A handler that deadlocked on its own guard would keep its key claimed
    /// forever.
    fn lock(&self) -> Result<MutexGuard<'_, TxState<S::Tx>>, StoreError> {
        self.0
            .tx
            .try_lock()
            .map_err(|_| misuse("the transaction is in use; drop the guard returned by `Inbox::tx` first"))
    }
}

fn misuse(message: &'static str) -> StoreError {
    StoreError::new(StoreErrorKind::Misuse, message)
}

impl<S: TransactionalStore> Clone for Inbox<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<S: TransactionalStore> fmt::Debug for Inbox<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inbox").field("key", &self.0.claim.key).finish_non_exhaustive()
    }
}

/// Creates inboxes while hiding the store's type.
pub(crate) trait InboxFactory: Send + Sync {
    /// Creates the inbox for `claim` and adds it to the request's extensions.
    fn open(
        &self,
        claim: Claim,
        sender: Option<Sender>,
        extensions: &mut Extensions,
    ) -> Box<dyn PendingWrites>;
}

/// A handler's uncommitted writes. Dropping them without a commit rolls them back.
pub(crate) trait PendingWrites: Send + Sync {
    /// Returns the effect that commits the writes together with `record`. Returns `None` if the transaction is still
    /// in use, because a commit would then include only part of the writes.
    fn commit_effect(&self, record: Bytes) -> Option<Effect>;

    /// Returns the error that the handler ran into, if the store rather than the handler caused it.
    fn store_failure(&self) -> Option<StoreError>;
}

/// The [`InboxFactory`] for a store of type `S`.
pub(crate) struct StoreInboxes<S>(pub(crate) Arc<S>);

impl<S: TransactionalStore> InboxFactory for StoreInboxes<S> {
    fn open(
        &self,
        claim: Claim,
        sender: Option<Sender>,
        extensions: &mut Extensions,
    ) -> Box<dyn PendingWrites> {
        let inner = InboxInner { store: Arc::clone(&self.0), claim, tx: Mutex::new(TxState::Unused), sender };
        let inbox = Inbox(Arc::new(inner));
        extensions.insert(inbox.clone());
        Box::new(inbox)
    }
}

impl<S: TransactionalStore> PendingWrites for Inbox<S> {
    fn commit_effect(&self, record: Bytes) -> Option<Effect> {
        let mut state = self.lock().ok()?;
        Some(match std::mem::replace(&mut *state, TxState::Closed) {
            TxState::Begun(tx) => Effect::in_tx(record, Arc::clone(&self.0.store), tx),
            TxState::Unused | TxState::BeginFailed(_) | TxState::Closed => record.into(),
        })
    }

    fn store_failure(&self) -> Option<StoreError> {
        let error = match &*self.lock().ok()? {
            TxState::Begun(tx) => self.0.store.failure_of(tx),
            TxState::BeginFailed(error) => Some(error.clone()),
            TxState::Unused | TxState::Closed => None,
        };
        error.filter(|error| error.is_retryable() || error.is_fatal())
    }
}
