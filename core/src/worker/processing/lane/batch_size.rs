//! Adapts the number of messages that a lane claims in one call to the speed of its handler.
//!
//! When a batch runs out of time, its unused claims are released after the running handler has finished. They are not
//! released concurrently, because a store that hung at that moment would keep them until their leases expire.

use std::time::Duration;

/// How long a batch may take. Duplicates elsewhere have to wait for messages that are claimed but have not started.
const TARGET_DURATION: Duration = Duration::from_secs(1);

/// The number of messages that fit into [`TARGET_DURATION`], estimated from earlier batches.
#[derive(Debug)]
pub(super) struct BatchSize {
    current: usize,
    max: usize,
}

impl BatchSize {
    /// Starts at `max`.
    pub(super) const fn new(max: usize) -> Self {
        Self { current: max, max }
    }

    pub(super) const fn current(&self) -> usize {
        self.current
    }

    /// Records that the batch has handled `handled_count` messages in the time `took`, and adapts the size. Returns
    /// whether the batch may continue.
    pub(super) fn record_progress(&mut self, took: Duration, handled_count: usize) -> bool {
        if took >= TARGET_DURATION {
            self.current = handled_count;
        } else if handled_count == self.current && took < TARGET_DURATION / 2 {
            self.current = (2 * handled_count).min(self.max);
        }
        took < TARGET_DURATION
    }
}
