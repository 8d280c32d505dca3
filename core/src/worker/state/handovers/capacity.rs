//! Limits the messages that wait in the store. The handovers in flight can exceed the limit, and so can those that
//! other workers have made in the last second.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::flow::Flow;
use crate::outbox::Bound;
use crate::store::queue::Counts;

/// The queue may use one of this many parts of an embedded store's `max_bytes`.
const DISK_PARTS: u64 = 4;

/// The size of the queue that the store last reported, plus what this worker has stored since.
pub(in crate::worker) struct Capacity {
    limit: Bound,
    messages: AtomicU64,
    bytes: AtomicU64,
}

impl Capacity {
    pub(in crate::worker) fn new(flow: &Flow, limit: Option<Bound>) -> Self {
        let disk = flow.client.store.local().disk();
        let share = disk.map(|disk| Bound { bytes: disk.max_bytes / DISK_PARTS, ..Bound::default() });
        Self { limit: limit.or(share).unwrap_or_default(), messages: 0.into(), bytes: 0.into() }
    }

    /// Records the queue's statistics. An empty queue has none.
    pub(in crate::worker) fn observe(&self, counts: Option<&Counts>) {
        self.messages.store(counts.map_or(0, |counts| counts.waiting), Ordering::Relaxed);
        self.bytes.store(counts.map_or(0, |counts| counts.bytes), Ordering::Relaxed);
    }

    pub(in crate::worker) fn add(&self, bytes: usize) {
        self.messages.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(in crate::worker) fn is_empty(&self) -> bool {
        self.messages.load(Ordering::Relaxed) == 0
    }

    /// Returns how many more messages and bytes fit.
    pub(in crate::worker) fn remaining(&self) -> (usize, usize) {
        let left = |limit: u64, used: &AtomicU64| {
            usize::try_from(limit.saturating_sub(used.load(Ordering::Relaxed))).unwrap_or(usize::MAX)
        };
        (left(self.limit.messages, &self.messages), left(self.limit.bytes, &self.bytes))
    }

    /// Returns the text of the health issue if the queue is full.
    pub(in crate::worker) fn check(&self) -> Result<(), String> {
        let (limit, unit) = match self.remaining() {
            (0, _) => (self.limit.messages, "messages"),
            (_, 0) => (self.limit.bytes, "bytes"),
            _ => return Ok(()),
        };
        Err(format!(
            "the retry queue has reached its limit of {limit} {unit}, so failing messages stay in the broker and delay \
             others: fix the failure, dead-letter the waiting messages, or raise `DurableRetries::limit`"
        ))
    }
}
