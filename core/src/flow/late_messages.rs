//! A message that is older than the retention can't be told from a new one: its outcome may have expired.
//!
//! Its age is that at its operation's first claim, so each attempt comes to the same answer.

use super::{Flow, Lease};
use crate::clock::Timestamp;
use crate::policy::OnLate;
use crate::message::delivery::Delivery;
use crate::names;

/// September 2001. What is earlier is a field that was left at 0, or has too large a unit.
const EARLIEST: Timestamp = Timestamp::from_micros(1_000_000_000_000_000);
/// The same, as it reads when a producer writes milliseconds where AMQP has seconds.
const EARLIEST_IN_MILLIS: u64 = EARLIEST.as_micros() * 1000;

/// What the policy does with `delivery`, if that is late.
pub(super) fn policy_for(flow: &Flow, lease: &Lease, delivery: &Delivery) -> Option<OnLate> {
    let age = lease.claim().first_at.since(sent_at(delivery)?);
    // A job's key is kept for as long as it waits.
    let is_late = age > flow.policy.rules().retention && !lease.is_queued() && lease.is_enforced();
    is_late.then(|| flow.policy.on_late())
}

/// The [`policy_for`] at the message's turn. It is counted at its first attempt.
pub(super) fn check_before_run(flow: &Flow, lease: &Lease, delivery: &Delivery) -> Option<OnLate> {
    let policy_for = policy_for(flow, lease, delivery)?;
    if !lease.has_started() && lease.claim().attempt() == 1 {
        metrics::counter!(names::LATE, "scope" => flow.client.scope_label.clone()).increment(1);
    }
    Some(policy_for)
}

/// Mended here and not in the adapters: fingerprints and dead letters keep the time as it came.
fn sent_at(delivery: &Delivery) -> Option<Timestamp> {
    let at = delivery.sent_at().filter(|at| *at >= EARLIEST)?.as_micros();
    Some(Timestamp::from_micros(if at >= EARLIEST_IN_MILLIS { at / 1000 } else { at }))
}
