//! The inbox: a transaction that commits a handler's writes together with its stored response.
//!
//! The transaction begins only when the handler first uses it, because database connections are scarce.
//! `writes.rs` decides whether it is committed.

use std::fmt;
use std::ops::DerefMut;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::__private::Effect;
use einmal::__private::tx_capacity::TxSlot;
use einmal::claim::Claim;
use einmal::outbox::Sender;
use einmal::{Steps, StoreError, StoreErrorKind, TransactionalStore};
use http::Extensions;
use tokio::sync::{Mutex, OwnedMappedMutexGuard, OwnedMutexGuard};

use crate::writes::is_store_failure;

/// Gives a handler access to the transaction in which its response is stored.
///
/// A layer built with [`builder_in_tx`](crate::IdempotencyLayer::builder_in_tx) adds this extension to requests whose
/// method requires a key. With axum, add an argument such as `Extension<Inbox<SledStore>>` to the handler.
///
/// # When the writes are committed
///
/// The writes are committed only with a stored response, and before the client receives it.
///
/// | situation | the writes are |
/// |---|---|
/// | the [policy](crate::ResponsePolicy) selects a response with a status below 400 | committed |
/// | the policy selects a 4xx or 5xx response | as set by [`on_error_response`](crate::IdempotencyLayerBuilder::on_error_response); rolled back by default |
/// | the response has the extension [`Writes`](crate::Writes) | as that says |
/// | a failed statement has aborted the transaction, and the handler responds with an error | rolled back; the client gets the response |
/// | the database refuses to commit, because of an ignored error or a deferred constraint | rolled back; the client gets 500 `commit-refused` |
/// | the policy selects the response, but its body cannot be stored, for example because it is too large | as above; the status is still recorded, so a duplicate does not run again |
/// | the policy does not select the response, or the response has [`DoNotKeep`](crate::DoNotKeep) | rolled back |
/// | the handler panics | rolled back, even if the policy stores the resulting 500 |
/// | the claim is lost, or a guard from [`tx`](Inbox::tx) still exists when the handler returns | rolled back |
/// | another transaction has changed data that the handler read | rolled back; the handler runs again, which the client does not notice |
///
/// The same rules hold for a request that runs without a claim, although no response is stored for it. This
/// applies to every request in [`Off`](einmal::Mode::Off) mode, to the requests that
/// [`Observe`](einmal::Mode::Observe) mode runs although `Enforce` would not, and to a request that
/// [passes](crate::MissingKey::Pass) without a key. In `Off` mode or without a key, a conflict with another
/// transaction gives 503 instead of a second run.
pub struct Inbox<S: TransactionalStore>(Arc<InboxInner<S>>);

struct InboxInner<S: TransactionalStore> {
    store: Arc<S>,
    claim: Claim,
    steps: Steps,
    tx: Arc<Mutex<TxState<S::Tx>>>,
    /// The outbox sender, if the route has an outbox.
    sender: Option<Sender>,
}

impl<S: TransactionalStore> InboxInner<S> {
    async fn begin(&self) -> Result<(S::Tx, Option<TxSlot>), StoreError> {
        let slot = match self.store.tx_capacity() {
            Some(capacity) => Some(capacity.acquire_for_route().await?),
            None => None,
        };
        Ok((self.store.begin(&self.claim).await?, slot))
    }

    /// Rolls back the transaction in `state`, if there is one.
    fn abandon(&self, state: &mut TxState<S::Tx>) {
        match std::mem::replace(state, TxState::Unused) {
            TxState::Begun((tx, _slot)) => self.store.__private_abandon(tx),
            other => *state = other,
        }
    }
}

impl<S: TransactionalStore> Drop for InboxInner<S> {
    fn drop(&mut self) {
        if let Ok(mut state) = self.tx.try_lock() {
            self.abandon(&mut state);
        }
    }
}

enum TxState<T> {
    /// The handler has not asked for the transaction yet, so no connection is in use.
    Unused,
    Begun((T, Option<TxSlot>)),
    /// The store failed to begin the transaction.
    BeginFailed(StoreError),
    /// The handler has responded, and the transaction was taken for the commit.
    Closed,
}

impl<S: TransactionalStore> Inbox<S> {
    /// Returns the transaction, and begins it on first use. Access is exclusive. Drop the guard before the handler
    /// returns.
    ///
    /// # Errors
    /// Fails if the store cannot begin the transaction, another guard exists, a [step](Steps) is running, or the
    /// handler has already responded.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn tx(&self) -> Result<impl DerefMut<Target = S::Tx> + Send, StoreError> {
        self.begin().await
    }

    /// For `einmal-app`: like [`tx`](Self::tx), but the guard does not borrow the inbox.
    #[doc(hidden)]
    pub async fn owned_tx(&self) -> Result<Box<dyn DerefMut<Target = S::Tx> + Send>, StoreError> {
        Ok(Box::new(self.begin().await?))
    }

    async fn begin(&self) -> Result<OwnedMappedMutexGuard<TxState<S::Tx>, S::Tx>, StoreError> {
        let mut state = self.lock()?;
        if matches!(*state, TxState::Unused | TxState::BeginFailed(_)) {
            self.0.steps.begin_tx()?;
            let begun = self.0.begin().await.inspect_err(|_| self.0.steps.end_tx());
            *state = TxState::Begun(begun.inspect_err(|error| *state = TxState::BeginFailed(error.clone()))?);
        }
        let begun = OwnedMutexGuard::try_map(state, |state| match state {
            TxState::Begun((tx, _)) => Some(tx),
            TxState::Unused | TxState::BeginFailed(_) | TxState::Closed => None,
        });
        begun.map_err(|_| misuse("the transaction has ended, because the handler has already responded"))
    }

    /// Rolls back the writes so far. The next call of [`tx`](Inbox::tx) begins a new transaction.
    ///
    /// Messages [sent](crate::IdempotencyLayerBuilder::outbox) so far are discarded too, so that no message announces
    /// writes that were undone. Messages sent afterwards belong to the new transaction.
    ///
    /// In PostgreSQL, a failed statement aborts the transaction. Call this to continue after it.
    ///
    /// # Errors
    /// Fails if a guard returned by [`tx`](Inbox::tx) still exists.
    pub fn roll_back(&self) -> Result<(), StoreError> {
        let mut state = self.lock()?;
        self.0.abandon(&mut state);
        if !matches!(*state, TxState::Closed) {
            self.0.steps.end_tx();
        }
        self.0.sender.iter().for_each(Sender::discard);
        Ok(())
    }

    /// Locks the state, or fails if it is already locked. Waiting could deadlock a handler on its own guard, which
    /// would keep its key claimed forever.
    fn lock(&self) -> Result<OwnedMutexGuard<TxState<S::Tx>>, StoreError> {
        Arc::clone(&self.0.tx)
            .try_lock_owned()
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
        steps: Steps,
        sender: Option<Sender>,
        extensions: &mut Extensions,
    ) -> Box<dyn PendingWrites>;
}

/// A handler's uncommitted writes. Dropping them without a commit rolls them back.
#[async_trait]
pub(crate) trait PendingWrites: Send + Sync {
    /// Ends the handler's access, and returns the effect that commits the writes together with `record`, the encoded
    /// response. Returns `None` if the transaction is still in use, because a commit would then include only part of
    /// the writes.
    fn commit_effect(&self, record: Bytes) -> Option<Effect>;

    /// Returns the error that the handler ran into, if the store rather than the handler caused it.
    fn store_failure(&self) -> Option<StoreError>;

    /// Asks the store whether the transaction could be committed. It passes if there is none, or if it is in use.
    async fn check(&self) -> Result<(), StoreError>;

    /// Discards the outbox messages, and refuses further ones.
    fn discard_messages(&self) {}
}

/// The [`InboxFactory`] for a store of type `S`.
pub(crate) struct StoreInboxes<S>(pub(crate) Arc<S>);

impl<S: TransactionalStore> InboxFactory for StoreInboxes<S> {
    fn open(
        &self,
        claim: Claim,
        steps: Steps,
        sender: Option<Sender>,
        extensions: &mut Extensions,
    ) -> Box<dyn PendingWrites> {
        let inner = InboxInner {
            store: Arc::clone(&self.0),
            claim,
            steps,
            tx: Arc::new(Mutex::new(TxState::Unused)),
            sender,
        };
        let inbox = Inbox(Arc::new(inner));
        extensions.insert(inbox.clone());
        Box::new(inbox)
    }
}

#[async_trait]
impl<S: TransactionalStore> PendingWrites for Inbox<S> {
    fn commit_effect(&self, record: Bytes) -> Option<Effect> {
        let mut state = self.lock().ok()?;
        Some(match std::mem::replace(&mut *state, TxState::Closed) {
            TxState::Begun((tx, slot)) => Effect::in_tx(record, Arc::clone(&self.0.store), tx).holding(slot),
            TxState::Unused | TxState::BeginFailed(_) | TxState::Closed => record.into(),
        })
    }

    fn store_failure(&self) -> Option<StoreError> {
        let error = match &*self.lock().ok()? {
            TxState::Begun((tx, _)) => self.0.store.failure_of(tx),
            TxState::BeginFailed(error) => Some(error.clone()),
            TxState::Unused | TxState::Closed => None,
        };
        error.filter(is_store_failure)
    }

    async fn check(&self) -> Result<(), StoreError> {
        let Ok(mut state) = self.lock() else { return Ok(()) };
        let TxState::Begun((tx, _)) = &mut *state else { return Ok(()) };
        self.0.store.check_tx(tx, &self.0.claim).await
    }
}
