//! The entry in the store's queue that a delivery was read from.
//!
//! Jobs, stored messages and redriven dead letters are all delivered from the store's queue, and this type is all
//! that the message flow knows about them. The key of such a delivery does not expire while its entry waits, and the
//! entry is removed in the write that stores the outcome.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use super::queue::{EntryId, EntryLocation, History, NoteRequest, QueueName};
use super::taken_entries::Ticket;
use super::timed::TimedStore;
use crate::claim::ClaimAnswer;
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::message::stand_in::StandInKey;
use crate::process_state::server::ServerId;

/// The response to each claim of an entry, and whether that entry is known not to be cancelled.
pub type EntryClaims = Vec<Result<(ClaimAnswer, bool), StoreError>>;

/// How often a handler that awaits a cancellation request polls the store.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryKind {
    Job,
    /// A message from a broker that had to wait.
    Stored,
    Redriven,
}

/// The state that consecutive entries of one key share if they were taken together.
#[derive(Debug, Default)]
pub(crate) struct EntryRun {
    /// Cancel this to hand back the entries that have not started.
    pub(crate) closing: CancellationToken,
    /// The monotonic time of the first claim.
    pub(crate) started_at: OnceLock<Duration>,
    /// Identifies the lane that keeps the order, if one is needed.
    pub(crate) lane: Option<u64>,
    /// The server from which the entries were taken. They are claimed and finished only there.
    pub(crate) server: Option<ServerId>,
}

#[derive(Debug)]
pub(crate) struct QueuedEntry {
    pub(crate) kind: EntryKind,
    /// Whether it is a stored message from a topic or queue that this worker does not read.
    pub(crate) has_other_source: bool,
    pub(crate) run: Arc<EntryRun>,
    /// Whether the entry stays as a placeholder if its message is dead-lettered.
    pub(crate) can_hold_key: bool,
    /// Set if it is stored under a stand-in ID, because its message had none. Its note then names its successors.
    pub(crate) stand_in: Option<StandInKey>,
    /// Whether it is a job that may have waited for the consumers which its queue follows.
    pub(crate) follows_consumers: bool,
    /// Whether even a short delay is spent in the store.
    pub(crate) waits_in_store: bool,
    /// The history that the entry has, or gets when it returns to the store.
    pub(crate) history: Mutex<History>,
    pub(crate) store: TimedStore,
    pub(crate) queue: QueueName,
    pub(crate) id: EntryId,
    pub(crate) place: EntryLocation,
    pub(crate) ticket: Ticket,
    /// The retention of the outcome, which starts when the outcome is stored.
    pub(crate) retention: Duration,
    /// The monotonic time at which the entry was taken, and for how long it had been due by then.
    pub(crate) taken: (Duration, Duration),
    /// Its age at its first attempt. It is set only if the deadline counts from then.
    pub(crate) initial_wait: OnceLock<Duration>,
    /// The monotonic time at which the store last had no cancellation of it, under its current claim.
    pub(crate) uncancelled_at: Mutex<Option<Duration>>,
}

impl QueuedEntry {
    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn uncancelled_at(&self) -> MutexGuard<'_, Option<Duration>> {
        self.uncancelled_at.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the entry was taken before a failover. The new server may lack it, or have earlier entries of
    /// its key again, or another entry with its number.
    pub(crate) fn is_from_other_server(&self) -> bool {
        self.run.server != self.store.server()
    }

    /// Records that the entry has a slot, and is about to be claimed.
    pub(crate) fn start(&self) {
        *self.uncancelled_at() = None;
        self.ticket.start();
        self.run.started_at.get_or_init(|| self.store.clock.monotonic());
    }

    /// Returns the time since the entry became due, without any downtime that the store ignores.
    pub(crate) fn age(&self) -> Duration {
        let age = self.age_with_downtime();
        self.store.timeline().map_or(age, |timeline| timeline.without_gaps(age))
    }

    fn age_with_downtime(&self) -> Duration {
        let (taken_at, age) = self.taken;
        age.saturating_add(self.store.clock.monotonic().saturating_sub(taken_at))
    }

    /// Returns the store time at which the entry became due, or `None` unless the store is embedded.
    pub(crate) fn due_at(&self) -> Option<Timestamp> {
        Some(self.store.timeline()?.ago(self.age_with_downtime()))
    }

    /// Returns the part of its age that counts towards its deadline.
    pub(crate) fn counted_age(&self) -> Duration {
        self.age().saturating_sub(self.initial_wait.get().copied().unwrap_or_default())
    }

    pub(crate) async fn report_progress(&self, note: Bytes) -> Result<(), StoreError> {
        if self.stand_in.is_some() {
            return Ok(());
        }
        self.store.call(self.store.queue_store()?.note(self.id, NoteRequest::Write(note))).await.map(drop)
    }

    /// Returns whether cancellation was requested. The caller applies the timeout.
    pub(crate) async fn is_cancelled(&self) -> Result<bool, StoreError> {
        self.store.queue_store()?.is_cancelled(self.id).await
    }

    /// Completes when cancellation is requested.
    pub(crate) async fn cancel_requested(&self) {
        while !matches!(self.store.call(self.is_cancelled()).await, Ok(true)) {
            self.store.clock.sleep(CANCEL_POLL_INTERVAL).await;
        }
    }
}
