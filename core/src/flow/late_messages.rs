//! Detects messages that are older than the retention. Such a message can't be told from a new one, because its
//! outcome may have expired.
//!
//! The age is measured at the operation's first claim, so all attempts reach the same decision.

use super::{Flow, Lease};
use crate::clock::Timestamp;
use crate::message::delivery::Delivery;
use crate::names;
use crate::policy::OnLate;

/// September 2001. An earlier timestamp was left at 0 or uses too large a unit, and is ignored.
const EARLIEST: Timestamp = Timestamp::from_micros(1_000_000_000_000_000);
/// [`EARLIEST`] as it reads when a producer writes milliseconds into AMQP's timestamp, which is in seconds.
const EARLIEST_IN_MILLIS: u64 = EARLIEST.as_micros() * 1000;

/// Returns the policy's action for `delivery` if it is late.
pub(super) fn late_action(flow: &Flow, lease: &Lease, delivery: &Delivery) -> Option<OnLate> {
    let age = lease.claim().first_at.since(sent_at(delivery)?);
    // The key of a queued message does not expire while it waits.
    let is_late = age > flow.policy.rules().retention && !lease.is_queued() && lease.is_enforced();
    is_late.then(|| flow.policy.on_late())
}

/// Returns [`late_action`] the message, and counts it as late before the first run of its first attempt.
pub(super) fn check_before_run(flow: &Flow, lease: &Lease, delivery: &Delivery) -> Option<OnLate> {
    let action = late_action(flow, lease, delivery)?;
    if !lease.has_started() && lease.claim().attempt() == 1 {
        metrics::counter!(names::LATE, "scope" => flow.client.scope_label.clone()).increment(1);
    }
    Some(action)
}

/// Corrects the unit here instead of in the adapters, so that fingerprints and dead letters keep the original
/// timestamp.
fn sent_at(delivery: &Delivery) -> Option<Timestamp> {
    let at = delivery.sent_at().filter(|at| *at >= EARLIEST)?.as_micros();
    Some(Timestamp::from_micros(if at >= EARLIEST_IN_MILLIS { at / 1000 } else { at }))
}
