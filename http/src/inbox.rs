//! The transaction of a response, for its handler's own writes.
//!
//! A transaction begins when its handler asks for it, for connections are few; and a response that is not kept rolls it
//! back, so that one policy says both.

use std::fmt;
use std::ops::DerefMut;
use std::sync::Arc;

use bytes::Bytes;
use einmal::claim::Claim;
use einmal::outbox::Sender;
use einmal::{Effect, StoreError, StoreErrorKind, TransactionalStore};
use http::Extensions;
use tokio::sync::{Mutex, MutexGuard};

/// The transaction in which a request's response is stored, in the request's extensions: with axum,
/// `Extension<Inbox<SledStore>>` is an argument of the handler. There behind a layer that was made by
/// [`builder_in_tx`](crate::IdempotencyLayer::builder_in_tx), for the methods that need a key.
///
/// What is written in it is committed together with the response, and before the client gets that; where the response is
/// not [kept](crate::ResponsePolicy), the handler panics or its claim is lost, it is rolled back. So is it when somebody
/// else has changed meanwhile what was read: the handler then runs again, at once, and its client notices nothing. A
/// response that is too long to be kept is committed too, and under
/// [`Everything`](crate::ResponsePolicy::Everything) so is a 500.
///
/// In the modes [`Observe` and `Off`](einmal::Mode), and for a request that [passes](crate::MissingKey::Pass) without a
/// key, the writes are committed without a response that is remembered.
pub struct Inbox<S: TransactionalStore>(Arc<InboxInner<S>>);

struct InboxInner<S: TransactionalStore> {
    store: Arc<S>,
    claim: Claim,
    tx: Mutex<TxState<S::Tx>>,
    /// Where the route has an outbox.
    sender: Option<Sender>,
}

enum TxState<T> {
    /// Begun when it is first asked for: most servers have few connections to give.
    Unused,
    Begun(T),
    /// It could not be begun.
    BeginFailed(StoreError),
    Closed,
}

impl<S: TransactionalStore> Inbox<S> {
    /// The transaction, begun if it is not. One has it at a time; let go of it before the handler returns.
    ///
    /// # Errors
    /// When the store can't begin it, when somebody has it, or when the response has been given already.
    ///
    /// # Cancel safety
    /// Nothing is lost.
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
        begun.map_err(|_| misuse("the response is given; its transaction is over"))
    }

    /// Undoes what was written, for a response that is kept all the same, such as "this name is taken". The next
    /// [`tx`](Inbox::tx) begins anew.
    ///
    /// What was [sent](crate::IdempotencyLayerBuilder::outbox) until now is discarded too: no message tells of
    /// writes that were undone. What is sent after it goes out.
    ///
    /// In PostgreSQL a transaction is of no use after a statement that failed, and no response can be stored in it.
    ///
    /// # Errors
    /// When somebody has the transaction.
    pub fn roll_back(&self) -> Result<(), StoreError> {
        let mut state = self.lock()?;
        if matches!(*state, TxState::Begun(_)) {
            *state = TxState::Unused;
        }
        self.0.sender.iter().for_each(Sender::discard);
        Ok(())
    }

    /// Waits for nobody: a handler that waited for itself would hold its key for ever.
    fn lock(&self) -> Result<MutexGuard<'_, TxState<S::Tx>>, StoreError> {
        self.0.tx.try_lock().map_err(|_| misuse("the transaction is in use; let go of it first"))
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

/// A store that gives inboxes, whatever its type.
pub(crate) trait InboxFactory: Send + Sync {
    /// Puts the inbox of `claim` where the handler finds it.
    fn open(&self, claim: Claim, sender: Option<Sender>, extensions: &mut Extensions) -> Box<dyn PendingWrites>;
}

/// What a handler wrote, until it is committed. Dropped without, it is rolled back.
pub(crate) trait PendingWrites: Send + Sync {
    /// What there is to commit, together with `record`. `None` when it is still being written: that would be cut in two.
    fn end(&self, record: Bytes) -> Option<Effect>;

    /// What the handler has met that was the store's fault.
    fn outage(&self) -> Option<StoreError>;
}

pub(crate) struct StoreInboxes<S>(pub(crate) Arc<S>);

impl<S: TransactionalStore> InboxFactory for StoreInboxes<S> {
    fn open(&self, claim: Claim, sender: Option<Sender>, extensions: &mut Extensions) -> Box<dyn PendingWrites> {
        let open = InboxInner { store: Arc::clone(&self.0), claim, tx: Mutex::new(TxState::Unused), sender };
        let inbox = Inbox(Arc::new(open));
        extensions.insert(inbox.clone());
        Box::new(inbox)
    }
}

impl<S: TransactionalStore> PendingWrites for Inbox<S> {
    fn end(&self, record: Bytes) -> Option<Effect> {
        let mut state = self.lock().ok()?;
        Some(match std::mem::replace(&mut *state, TxState::Closed) {
            TxState::Begun(tx) => Effect::in_tx(record, Arc::clone(&self.0.store), tx),
            TxState::Unused | TxState::BeginFailed(_) | TxState::Closed => record.into(),
        })
    }

    fn outage(&self) -> Option<StoreError> {
        let error = match &*self.lock().ok()? {
            TxState::Begun(tx) => self.0.store.failure_of(tx),
            TxState::BeginFailed(error) => Some(error.clone()),
            TxState::Unused | TxState::Closed => None,
        };
        error.filter(|error| error.is_retryable() || error.is_fatal())
    }
}
