//! Decides when a batch from the broker stops being bisected, so that its ordering keys continue separately.
//!
//! Invariant: Even under throttling, an unusually slow failure of the handler delays the other keys of such a batch once.
//! Tested by `slow_failure_holds_the_other_keys_of_a_throttled_batch_once`.

use std::time::Duration;

use crate::flow::Flow;
use crate::handler::Run;
use crate::policy::Policy;

/// The calls that it takes to isolate one message of a few hundred.
const BISECTION_CALLS: u32 = 16;

/// The time at which a batch is split by key.
pub(crate) struct SplitDeadline {
    began: Duration,
    limit: Duration,
    /// The time of the last call if that has failed, and otherwise zero.
    pub(super) failed_call: Duration,
}

impl SplitDeadline {
    pub(crate) const fn new(began: Duration, limit: Duration) -> Self {
        Self { began, limit, failed_call: Duration::ZERO }
    }

    /// If the calls of a batch handler are throttled, those of the keys would only wait for each other, so there is time
    /// for a whole bisection. A timeout still ends it, and so does a failure that took much longer than other calls.
    pub(crate) fn has_passed(&self, flow: &Flow, handler: &dyn Run) -> bool {
        let now = flow.clock.monotonic();
        let batch_time = handler
            .batch(&Policy::default())
            .and_then(|_| flow.throttling.batch_time(now))
            .filter(|_| self.failed_call <= flow.throttling.usual_batch_time(now).saturating_add(self.limit));
        let max_delay = flow.policy.time_limit().saturating_sub(self.limit) / 2;
        let delay = batch_time.unwrap_or_default().saturating_mul(BISECTION_CALLS).min(max_delay);
        now >= self.began + self.limit + delay
    }
}
