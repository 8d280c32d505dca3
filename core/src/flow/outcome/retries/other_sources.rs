//! Keeps a stored message from the handler of a consumer that does not read its topic or queue. Programs that share a
//! scope also share its queue in the store.

use std::time::Duration;

use crate::clock::jittered;
use crate::defaults::RETRY_DEADLINE;
use crate::flow::execution::recover;
use crate::flow::{AttemptError, Flow, Lease};
use crate::outcome::{FailReason, NO_CONSUMER_IN_TIME};

/// How long the message is left to other workers. It grows with the blocked keys, which limits the store's load.
const MIN_DELAY: Duration = Duration::from_secs(10);
const DELAY_PER_KEY: Duration = Duration::from_millis(10);
/// The time after the deadline in which the message's own consumer makes its last tries.
const GRACE: Duration = Duration::from_secs(3600);

/// Returns how the attempt ends if the message is another consumer's.
pub(in crate::flow) fn check(flow: &Flow, lease: &Lease) -> Option<AttemptError> {
    let entry = lease.held.queued.as_ref().filter(|entry| entry.has_other_source)?;
    // A short deadline of this consumer says nothing about the other's.
    let deadline = flow.retries.durable_limits.deadline.max(RETRY_DEADLINE);
    if entry.age() >= deadline.saturating_add(GRACE) {
        return Some(recover::permanent_failure(FailReason::Parked(NO_CONSUMER_IN_TIME.to_owned())));
    }
    let now = flow.clock.monotonic();
    let (key, position, _) = lease.log_fields();
    if flow.reports.outage.may_warn(now) {
        tracing::warn!(
            %key,
            position,
            "a stored message waits for a consumer of its topic or queue; if there is none, subscribe to it again"
        );
    }
    let delay = jittered(
        &*flow.clock,
        (DELAY_PER_KEY * flow.schedule.blocked_keys()).clamp(MIN_DELAY, GRACE),
        0.5..1.0,
    );
    entry.ticket.decline(now + delay);
    Some(AttemptError::Postponed(delay))
}
