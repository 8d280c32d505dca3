//! What a handler is given.

use std::fmt;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;

use super::Failure;
use crate::claim::{Claim, Fence};
use crate::error::{InvalidSetting, StoreError};
use crate::store::queued_entry::QueuedEntry;
use crate::message::delivery::{Delivery, Position};
use crate::message::id::DedupKey;
use crate::mode::Mode;
use crate::outbox::{Message, OutboxMonitor, SendError, Sender};
use crate::cancellation::Signal;
use crate::store::queue::EntryId;

/// A claim as its lease and the contexts of its attempts share it.
#[derive(Debug)]
pub(crate) struct HeldClaim {
    pub(crate) claim: Claim,
    /// Where its message stands, if it has one.
    pub(crate) position: Option<Position>,
    /// Raised when its handler can't rely on it any more.
    pub(crate) lost: Signal,
    /// The entry in the store's queue that the message came from, if any.
    pub(crate) queued: Option<Arc<QueuedEntry>>,
}

/// What a handler is given. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Context(Arc<Inner>);

struct Inner {
    delivery: Delivery,
    held: Arc<HeldClaim>,
    /// Made for the first who asks. Most handlers never do.
    cancelled: OnceLock<CancellationToken>,
    after: Mutex<Vec<BoxFuture<'static, ()>>>,
    outbox: Option<Arc<OutboxMonitor>>,
    mode: Mode,
    /// Made for the first message. `None` where the run has ended without one.
    sender: OnceLock<Option<Sender>>,
}

impl fmt::Debug for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Inner");
        debug.field("delivery", &self.delivery).field("claim", &self.held.claim).finish_non_exhaustive()
    }
}

impl Context {
    pub(crate) fn new(delivery: Delivery, held: Arc<HeldClaim>, outbox: Option<Arc<OutboxMonitor>>, mode: Mode) -> Self {
        let (cancelled, after, sender) = Default::default();
        Self(Arc::new(Inner { delivery, held, cancelled, after, outbox, mode, sender }))
    }

    /// Its handler has ended. What has taken its messages, if it has sent any.
    pub(crate) fn close(&self) -> Option<Sender> {
        self.0.outbox.as_ref()?;
        self.0.sender.get_or_init(|| None).clone()
    }

    /// Its run has not ended well: what it has sent is discarded, and whoever works for it is told.
    pub(crate) fn abort(&self) {
        drop(self.close().map(|sender| sender.close()));
        self.cancelled().cancel();
    }

    pub(crate) fn claim(&self) -> &Claim {
        &self.0.held.claim
    }

    /// Whether anything is to run after completion, or a clone can still add to that.
    pub(crate) fn is_needed_later(&mut self) -> bool {
        Arc::get_mut(&mut self.0)
            .is_none_or(|inner| !inner.after.get_mut().is_ok_and(|after| after.is_empty()))
    }

    /// Starts what was to run [after completion](Context::after_completion).
    pub(crate) fn completed(&self) {
        let after = std::mem::take(&mut *self.0.after.lock().unwrap_or_else(PoisonError::into_inner));
        after.into_iter().for_each(|future| drop(tokio::spawn(future)));
    }

    /// The message as it was delivered.
    #[must_use]
    pub fn delivery(&self) -> &Delivery {
        &self.0.delivery
    }

    /// The message's bytes; empty when it has none (see [`Delivery::payload`] for the difference).
    #[must_use]
    pub fn payload(&self) -> &[u8] {
        self.0.delivery.payload().map(AsRef::as_ref).unwrap_or_default()
    }

    /// The payload read as JSON, with a byte order mark or without.
    ///
    /// # Errors
    /// A rejection when it is no JSON of this type: reading it again would not help. The reason tells what it is
    /// and where, and none of the content.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        let read = crate::message::payload::json(self.0.delivery.json().map(AsRef::as_ref));
        read.map_err(|error| Failure::reject(format!("the payload can't be read: {error}")))
    }

    /// The producer's trace context: see [`Delivery::traceparent`].
    #[must_use]
    pub fn traceparent(&self) -> Option<&str> {
        self.0.delivery.traceparent()
    }

    /// Scope and message id: the same on every attempt.
    #[must_use]
    pub fn key(&self) -> &DedupKey {
        &self.0.held.claim.key
    }

    /// Which attempt this is, from 1. Always 1 for a run without a claim, in [`Observe` and
    /// `Off`](crate::Mode).
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.0.held.claim.attempt()
    }

    /// Whether an earlier attempt had started and was cut off, so that its effect may have happened. A store
    /// may not know: the embedded one can lose such a note with the power, unless there is a
    /// [`recover`](crate::Settings::recover).
    #[must_use]
    pub fn interrupted(&self) -> bool {
        self.0.held.claim.interrupted
    }

    /// This attempt's fence: a callee that remembers the highest it has seen can refuse an older owner. Not
    /// for an idempotency key: it differs on every attempt. 0, which no claim has, for a run without one in
    /// [`Observe` and `Off`](crate::Mode).
    #[must_use]
    pub fn fence(&self) -> Fence {
        self.0.held.claim.fence
    }

    /// An idempotency key for a call that this handler makes: the same on every attempt of this message, and
    /// another for every `label`: see [`DedupKey::downstream_key`].
    ///
    /// # Errors
    /// When `max_len` is below 32.
    pub fn downstream_key(&self, label: &str, max_len: usize) -> Result<String, InvalidSetting> {
        self.key().downstream_key(label, max_len)
    }

    /// Adds `message` to this run's outcome. If that is stored, a [relay](crate::relay) delivers the message. If the handler
    /// fails, ignores its message, runs again or is cut off, it never was sent.
    ///
    /// # Errors
    /// When its destination is not [declared](crate::Settings::outbox), its name was used in this run, or the handler has ended.
    pub fn send(&self, message: Message) -> Result<EntryId, SendError> {
        let Inner { delivery, held, outbox, mode, sender, .. } = &*self.0;
        let new = || Some(Sender::from_claim(outbox.clone(), &held.claim, *mode).continuing(delivery));
        sender.get_or_init(new).as_ref().ok_or(SendError::Closed)?.send(message)
    }

    /// Runs `future` once the outcome is durable: a notification, a cache to be dropped. Never for a
    /// duplicate. Lost when the process dies first, so nothing that must happen belongs here. In
    /// [`Observe` and `Off`](crate::Mode) it is run once the handler of any copy is done.
    pub fn after_completion(&self, future: impl Future<Output = ()> + Send + 'static) {
        self.0.after.lock().unwrap_or_else(PoisonError::into_inner).push(Box::pin(future));
    }

    /// Says how far a [job](crate::jobs) is, in up to 1 KiB, to those who ask for its status. Each call is a write to the
    /// store. For any other message it does nothing.
    ///
    /// # Errors
    /// When the note is too long, or the store failed.
    pub async fn progress(&self, note: impl Into<Bytes>) -> Result<(), StoreError> {
        let Some(entry) = &self.0.held.queued else { return Ok(()) };
        entry.report_progress(note.into()).await
    }

    /// Ends when somebody has asked to [cancel](crate::jobs::Jobs::cancel) this job; for any other message never. The handler
    /// may go on all the same, or return [`Failure::cancelled`]. While it is waited for, it asks the store twice a second.
    pub async fn cancel_requested(&self) {
        match &self.0.held.queued {
            Some(entry) => entry.cancel_requested().await,
            None => std::future::pending().await,
        }
    }

    /// Cancelled when this attempt is: for work handed to other tasks.
    #[must_use]
    pub fn cancelled(&self) -> &CancellationToken {
        self.0.cancelled.get_or_init(|| self.0.held.lost.token().child_token())
    }
}
