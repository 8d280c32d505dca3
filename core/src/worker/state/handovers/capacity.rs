//! Limits the messages that wait in the store. The handovers in flight can exceed the limit, and so can those that
//! other workers have made in the last second.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::flow::Flow;
use crate::outbox::Bound;
use crate::store::LocalState;
use crate::store::queue::Counts;

/// The queue may use one of this many parts of an embedded store's `max_bytes`, or of a server's memory.
const STORE_PARTS: u64 = 4;
/// An upper estimate of the memory that a waiting message needs on a server besides its bytes, for its record and indexes.
const MEMORY_PER_MESSAGE: u64 = 1024;

/// The size of the queue that the store last reported, plus what this worker has stored since.
pub(in crate::worker) struct Capacity {
    chosen_limit: Option<Bound>,
    local: LocalState,
    messages: AtomicU64,
    bytes: AtomicU64,
}

impl Capacity {
    pub(in crate::worker) fn new(flow: &Flow, limit: Option<Bound>) -> Self {
        let local = flow.client.store.local().clone();
        Self { chosen_limit: limit, local, messages: 0.into(), bytes: 0.into() }
    }

    /// The default follows a server's memory, which can change at any time.
    fn limit(&self) -> Bound {
        let default = Bound::default();
        let on_disk =
            || self.local.disk().map(|disk| Bound { bytes: disk.max_bytes / STORE_PARTS, ..default });
        let in_memory = || {
            let part = self.local.max_memory()? / STORE_PARTS;
            Some(Bound {
                messages: default.messages.min(part / MEMORY_PER_MESSAGE),
                bytes: default.bytes.min(part),
            })
        };
        self.chosen_limit.or_else(on_disk).or_else(in_memory).unwrap_or(default)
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
        let limit = self.limit();
        (left(limit.messages, &self.messages), left(limit.bytes, &self.bytes))
    }

    /// Returns the text of the health issue if the queue is full.
    pub(in crate::worker) fn check(&self) -> Result<(), String> {
        let (limit, unit) = match self.remaining() {
            (0, _) => (self.limit().messages, "messages"),
            (_, 0) => (self.limit().bytes, "bytes"),
            _ => return Ok(()),
        };
        Err(format!(
            "the retry queue has reached its limit of {limit} {unit}, so failing messages stay in the broker and delay \
             others: fix the failure, redrive or archive any dead letter that holds a key, dead-letter the waiting \
             messages, or raise `DurableRetries::limit`"
        ))
    }
}
