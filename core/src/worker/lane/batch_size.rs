//! How many messages a lane claims at once.
//!
//! What is left of a run after its time is given back once the message that runs is done, and not meanwhile: a store that
//! hangs at that moment would keep the claims until their leases end.

use std::time::Duration;

/// So long a run of messages may take: copies elsewhere wait for what is claimed and has not started.
const TARGET_DURATION: Duration = Duration::from_secs(1);

/// As many as take no longer than [`TARGET_DURATION`], judged by the runs before.
#[derive(Debug)]
pub(super) struct BatchSize {
    now: usize,
    max: usize,
}

impl BatchSize {
    /// Begins with `max`.
    pub(super) const fn new(max: usize) -> Self {
        Self { now: max, max }
    }

    pub(super) const fn now(&self) -> usize {
        self.now
    }

    /// Whether a run that is through with `done` messages, and `took` so long, may go on.
    pub(super) fn has_time(&mut self, took: Duration, done: usize) -> bool {
        if took >= TARGET_DURATION {
            self.now = done;
        } else if done == self.now && took < TARGET_DURATION / 2 {
            self.now = (2 * done).min(self.max);
        }
        took < TARGET_DURATION
    }
}
