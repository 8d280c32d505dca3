//! The entry in the store's queue that a delivery was read from.
//!
//! Jobs, accepted requests and redriven dead letters are all delivered from the store's queue, and this type is all
//! that the message flow knows about them. The key of such a delivery does not expire while its entry waits, and the
//! entry is removed in the write that stores the outcome.

use std::time::Duration;

use bytes::Bytes;

use super::queue::{EntryId, EntryLocation, NoteRequest, QueueName};
use super::taken_entries::Ticket;
use super::timed::TimedStore;
use crate::error::StoreError;

/// How often a handler that awaits a cancellation request polls the store.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct QueuedEntry {
    pub(crate) store: TimedStore,
    pub(crate) queue: QueueName,
    pub(crate) id: EntryId,
    pub(crate) place: EntryLocation,
    pub(crate) ticket: Ticket,
    /// The retention of the outcome, which starts when the outcome is stored.
    pub(crate) retention: Duration,
    /// The monotonic time at which the entry was taken, and for how long it had been due by then.
    pub(crate) taken: (Duration, Duration),
}

impl QueuedEntry {
    /// Returns the time since the entry became due.
    pub(crate) fn age(&self) -> Duration {
        let (taken_at, age) = self.taken;
        age.saturating_add(self.store.clock.monotonic().saturating_sub(taken_at))
    }

    pub(crate) async fn report_progress(&self, note: Bytes) -> Result<(), StoreError> {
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
