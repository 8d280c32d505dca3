//! [`Context`], the argument of every handler.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;

use super::adapt::read_json;
use super::{Failure, Journal, Provisional, Steps};
use crate::cancellation::Signal;
use crate::claim::{Claim, Fence};
use crate::error::{InvalidSetting, StoreError};
use crate::message::delivery::{Delivery, Position};
use crate::message::id::DedupKey;
use crate::mode::Mode;
use crate::outbox::{Message, OutboxMonitor, SendError, Sender};
use crate::store::queue::EntryId;
use crate::store::queued_entry::QueuedEntry;

/// The state of a claim that its lease shares with the contexts of its runs.
#[derive(Debug)]
pub(crate) struct HeldClaim {
    pub(crate) claim: Claim,
    /// The position of the message, if the work has one.
    pub(crate) position: Option<Position>,
    /// Raised when the lease is lost.
    pub(crate) lost: Signal,
    /// The entry in the store's queue that the message came from, if any.
    pub(crate) queued: Option<Arc<QueuedEntry>>,
    /// Set if the store has no record of the claim.
    pub(crate) provisional: Option<Provisional>,
    pub(crate) journal: Journal,
}

/// Gives a handler its message, its key and attempt, and access to the outbox. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct Context(Arc<Inner>);

struct Inner {
    delivery: Delivery,
    held: Arc<HeldClaim>,
    /// The number of this run in the journal of its claim.
    run: u32,
    /// Created on first use, because most handlers never need it.
    cancelled: OnceLock<CancellationToken>,
    completion_tasks: Mutex<Vec<BoxFuture<'static, ()>>>,
    outbox: Option<Arc<OutboxMonitor>>,
    mode: Mode,
    is_rebuilding: bool,
    is_expired: AtomicBool,
    /// Created when the first message is sent. It holds `None` if the run ended without sending.
    sender: OnceLock<Option<Sender>>,
}

impl fmt::Debug for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Inner");
        debug.field("delivery", &self.delivery).field("claim", &self.held.claim).finish_non_exhaustive()
    }
}

impl Context {
    pub(crate) fn new(
        delivery: Delivery,
        held: Arc<HeldClaim>,
        outbox: Option<Arc<OutboxMonitor>>,
        mode: Mode,
        is_rebuilding: bool,
    ) -> Self {
        Self(Arc::new(Inner {
            delivery,
            run: held.journal.begin_run(is_rebuilding),
            held,
            cancelled: Default::default(),
            completion_tasks: Default::default(),
            outbox,
            mode,
            is_rebuilding,
            is_expired: AtomicBool::new(false),
            sender: Default::default(),
        }))
    }

    /// Prevents further sends, and returns the run's sender if it has sent anything.
    pub(crate) fn close(&self) -> Option<Sender> {
        self.0.outbox.as_ref()?;
        self.0.sender.get_or_init(|| None).clone()
    }

    /// Ends an unsuccessful run: discards its outbox messages and cancels the tasks that work for it.
    pub(crate) fn abort(&self) {
        drop(self.close().map(|sender| sender.close()));
        self.0.held.journal.end_run();
        self.cancelled().cancel();
    }

    pub(crate) fn held(&self) -> &HeldClaim {
        &self.0.held
    }

    pub(crate) fn claim(&self) -> &Claim {
        &self.0.held.claim
    }

    pub(crate) fn is_enforced(&self) -> bool {
        self.0.mode.is_enforced()
    }

    /// Returns `true` on the first call only, so that the run of an expired message is reported once.
    pub(crate) fn mark_expired(&self) -> bool {
        !self.0.is_expired.swap(true, Ordering::Relaxed)
    }

    /// Returns whether `after_completion` tasks are registered, or a clone could still register one.
    pub(crate) fn may_have_completion_tasks(&mut self) -> bool {
        Arc::get_mut(&mut self.0).is_none_or(|inner| {
            !inner.completion_tasks.get_mut().is_ok_and(|completion_tasks| completion_tasks.is_empty())
        })
    }

    /// Spawns the [`after_completion`](Context::after_completion) tasks.
    pub(crate) fn spawn_completion_tasks(&self) {
        let completion_tasks =
            std::mem::take(&mut *self.0.completion_tasks.lock().unwrap_or_else(PoisonError::into_inner));
        completion_tasks.into_iter().for_each(|future| drop(tokio::spawn(future)));
    }

    /// Returns the message as it was delivered.
    #[must_use]
    pub fn delivery(&self) -> &Delivery {
        &self.0.delivery
    }

    /// Returns the payload, or an empty slice if there is none. [`Delivery::payload`] distinguishes the two cases.
    ///
    /// These are the original bytes. [`Delivery::data`] returns what a [format](crate::format) has decoded.
    #[must_use]
    pub fn payload(&self) -> &[u8] {
        self.0.delivery.payload().map(AsRef::as_ref).unwrap_or_default()
    }

    /// Deserializes the payload from JSON, or the event's data if the consumer has a [format](crate::format). A leading
    /// byte order mark is allowed. Half of a UTF-16 surrogate pair, such as `\ud83d`, becomes U+FFFD.
    ///
    /// # Errors
    /// Returns a rejection if the payload is not JSON of this type, because a retry would not help. The reason names
    /// the problem, its location and the field's path, but none of the content.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        read_json(&self.0.delivery)
    }

    /// Returns the producer's trace context. See [`Delivery::traceparent`].
    #[must_use]
    pub fn traceparent(&self) -> Option<&str> {
        self.0.delivery.traceparent()
    }

    /// Returns the scope and message ID, which are the same on every attempt.
    #[must_use]
    pub fn key(&self) -> &DedupKey {
        &self.0.held.claim.key
    }

    /// Returns the number of this attempt, starting at 1. It is always 1 for a run without a claim in [`Observe` and
    /// `Off`](crate::Mode).
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.0.held.claim.attempt()
    }

    /// Returns whether an earlier attempt was interrupted after it started, so that its effect may have happened. An
    /// embedded store can lose this information in a power failure, unless [`recover`](crate::Settings::recover) is
    /// set.
    ///
    /// A crash or an expired lease sets this flag. An attempt that a shutdown or a rebalance cancels sets it only with
    /// `recover`. For an inbox, see also [`InboxMode::SingleWrite`](crate::InboxMode::SingleWrite).
    #[must_use]
    pub fn interrupted(&self) -> bool {
        self.0.held.claim.interrupted
    }

    /// Returns whether the consumer that this worker [rebuilds](crate::worker::WorkerBuilder::rebuilds) has already
    /// handled this message. Its sends and jobs are then dropped, and the handler should skip its own calls to other
    /// systems. All messages of a batch have the same value.
    #[must_use]
    pub fn is_rebuilding(&self) -> bool {
        self.0.is_rebuilding
    }

    /// Returns this attempt's fencing token. A service that remembers the highest token it has seen can refuse a
    /// stale owner.
    ///
    /// Don't use it as an idempotency key, because it differs on every attempt. It is 0 for a run without a claim in
    /// [`Observe` and `Off`](crate::Mode).
    #[doc(alias = "fencing_token")]
    #[must_use]
    pub fn fence(&self) -> Fence {
        self.0.held.claim.fence
    }

    /// Returns an idempotency key for a call that this handler makes. It is the same on every attempt of this
    /// message, and differs for each `label`. See [`DedupKey::downstream_key`].
    ///
    /// The key prevents a second effect only while the provider remembers it, and a retry after downtime or a redrive
    /// can come later. [`Steps::run`] parks the message instead of making such a call.
    ///
    /// # Errors
    /// When `max_len` is below 32.
    pub fn downstream_key(&self, label: &str, max_len: usize) -> Result<String, InvalidSetting> {
        self.key().downstream_key(label, max_len)
    }

    /// Returns the [`Steps`] of this message, which let a retry skip the calls that have already succeeded.
    #[must_use]
    pub fn steps(&self) -> Steps {
        Steps::new(&self.0.held, self.0.run)
    }

    /// Adds `message` to the outbox. Once this run's outcome is stored, a [relay](crate::relay) delivers the message.
    /// It is discarded if the handler fails, ignores its message, is interrupted or has to run again.
    ///
    /// # Errors
    /// When the destination is not [declared](crate::Settings::outbox), the message's name was already used in this
    /// run, a [step](Steps) is running, or the handler has ended.
    pub fn send(&self, message: Message) -> Result<EntryId, SendError> {
        self.open_sender()?.send(message)
    }

    /// Returns the sender that [`send`](Context::send) uses, for code that needs nothing else of the context.
    ///
    /// # Errors
    /// When the handler has ended.
    pub fn sender(&self) -> Result<Sender, SendError> {
        self.open_sender().cloned()
    }

    fn open_sender(&self) -> Result<&Sender, SendError> {
        let Inner { delivery, held, outbox, mode, sender, .. } = &*self.0;
        let new = || {
            Some(
                Sender::from_claim(outbox.clone(), &held.claim, *mode)
                    .continuing(delivery)
                    .guarded_by(&self.steps())
                    .marking_jobs(delivery.marks().settled_before)
                    .suppressed_if(self.is_rebuilding()),
            )
        };
        sender.get_or_init(new).as_ref().ok_or(SendError::Closed)
    }

    /// Spawns `future` once the outcome is durable, for example to send a notification or invalidate a cache.
    ///
    /// It does not run for duplicates, and it is lost if the process dies first, so don't use it for work that must
    /// happen. In [`Observe` and `Off`](crate::Mode), it runs after every successful run, including those of
    /// duplicates. It does not run while [rebuilding](Self::is_rebuilding). Calling this inside a [step](Steps)
    /// parks the message.
    pub fn after_completion(&self, future: impl Future<Output = ()> + Send + 'static) {
        if !self.is_rebuilding() && !self.0.held.journal.refuses("after_completion") {
            self.0.completion_tasks.lock().unwrap_or_else(PoisonError::into_inner).push(Box::pin(future));
        }
    }

    /// Reports the progress of a [job](crate::jobs) in up to 1 KiB, which appears in the job's status. Each call
    /// writes to the store. For other messages, it does nothing.
    ///
    /// # Errors
    /// When the note is too long or the store fails.
    pub async fn progress(&self, note: impl Into<Bytes>) -> Result<(), StoreError> {
        let Some(entry) = &self.0.held.queued else { return Ok(()) };
        entry.report_progress(note.into()).await
    }

    /// Completes when someone asks to [cancel](crate::jobs::Jobs::cancel) this job. The handler can continue, or
    /// return [`Failure::cancelled`].
    ///
    /// It polls the store twice a second while it is awaited. For other messages, it never completes.
    pub async fn cancel_requested(&self) {
        match &self.0.held.queued {
            Some(entry) => entry.cancel_requested().await,
            None => std::future::pending().await,
        }
    }

    /// Returns a token that is cancelled when this attempt is. Pass it to tasks that the handler spawns.
    #[must_use]
    pub fn cancelled(&self) -> &CancellationToken {
        self.0.cancelled.get_or_init(|| self.0.held.lost.token().child_token())
    }
}
