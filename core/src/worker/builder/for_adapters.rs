//! The resolved retries of a worker, as an adapter needs them for the checks of its broker.

use std::time::Duration;

use crate::flow::outcome::retries::resolve::UNLIMITED;
use crate::policy::Policy;
use crate::worker::Worker;

#[doc(hidden)]
impl Worker {
    /// Returns the policy as the broker experiences it. A message that moves into the store has only its first attempt
    /// there.
    #[must_use]
    pub fn policy_at_broker(&self) -> Policy {
        let flow = self.flow();
        let hands_over = flow.retries.durable.is_some_and(|durable| !durable.waits_in_place);
        if hands_over { flow.policy.with_one_attempt() } else { flow.policy }
    }

    /// Returns how long a message is retried, unless `max_attempts` determines that.
    #[must_use]
    pub fn retry_period(&self) -> Option<Duration> {
        let limits = self.flow().retries.limits();
        (limits.max_attempts == UNLIMITED).then_some(limits.deadline)
    }
}
