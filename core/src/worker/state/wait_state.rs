//! Why a delivery waits, and for what it has waited so far.

use std::time::Duration;

use super::Shared;
use super::budget::{BlockCause, Hold};
use crate::claim::Stage;
use crate::flow::disposition::{Later, Unsettled};

/// Why a delivery must wait.
#[derive(Debug)]
pub(in crate::worker) enum Wait {
    /// It is processed again after this time.
    Later { why: Later, retry_after: Duration },
    /// It is processed again after a backoff, unless the cause is fatal or a cancellation.
    Unsettled(Unsettled),
}

/// The waiting history of one delivery. Each [`Hold`] marks one cause that blocks it, and stays in place while the
/// delivery is retried.
#[derive(Debug, Default)]
pub(in crate::worker) struct WaitState {
    /// The number of consecutive waits, which is the exponent of the backoff.
    pub(in crate::worker) rounds: u32,
    /// The total length of its waits since it was last offloaded, including the current wait.
    pub(in crate::worker) loaded_wait: Duration,
    /// The total time spent waiting for a running duplicate.
    pub(in crate::worker) duplicate_wait: Duration,
    /// Whether `duplicate_wait` has reached the policy's `max_wait`, and that was logged.
    pub(in crate::worker) timed_out: bool,
    /// Whether its handler was allowed to start since it last waited.
    pub(in crate::worker) has_run: bool,
    pub(in crate::worker) uncounted_runs: u32,
    /// The error of its last try, if any.
    pub(in crate::worker) last_error: Option<String>,
    pub(in crate::worker) retries: Option<Hold>,
    pub(in crate::worker) store: Option<Hold>,
    pub(in crate::worker) dead_letter: Option<Hold>,
    pub(in crate::worker) id_lookup: Option<Hold>,
    pub(in crate::worker) waiting: Option<Hold>,
}

impl WaitState {
    /// Returns whether it waits for something that every message needs, so that no other could use its capacity.
    pub(in crate::worker) const fn is_in_outage(&self) -> bool {
        self.store.is_some() || self.id_lookup.is_some()
    }

    pub(in crate::worker) fn record_offloaded(&mut self, shared: &Shared) {
        self.loaded_wait = Duration::ZERO;
        if let Some(waiting) = &mut self.waiting {
            *waiting = shared.budget.hold(BlockCause::WaitingOffloaded);
        }
    }

    pub(in crate::worker) fn record_identified(&mut self) {
        if self.id_lookup.take().is_some() {
            self.rounds = 0;
        }
    }

    /// Records a granted claim. If the claim is for a run of the handler, nothing blocks the delivery any more. If it
    /// is for a pending dead letter, the delivery stays blocked until that is confirmed.
    pub(in crate::worker) fn record_claim(&mut self, stage: &Stage) {
        self.store = None;
        if *stage == Stage::Run {
            (self.dead_letter, self.waiting, self.has_run) = (None, None, true);
        }
    }
}
