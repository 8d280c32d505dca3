//! Detects late messages, which are older than the retention. A late duplicate can't be distinguished from a new
//! message, because its outcome may have expired.
//!
//! The age is measured at the operation's first claim, so all attempts reach the same decision.

use crate::clock::Timestamp;
use crate::flow::{Flow, Lease};
use crate::message::delivery::Delivery;
use crate::names;
use crate::policy::OnLate;
use crate::store::queued_entry::EntryKind;

/// The earliest plausible send time, in September 2001. An earlier timestamp is ignored, because its producer has
/// left it at 0 or used the wrong unit.
const EARLIEST: Timestamp = Timestamp::from_micros(1_000_000_000_000_000);
/// The value that [`EARLIEST`] has when a producer writes milliseconds into AMQP's timestamp, which is in seconds.
const EARLIEST_IN_MILLIS: u64 = EARLIEST.as_micros() * 1000;

/// Returns the policy's `on_late` action if `delivery` is late.
pub(in crate::flow) fn late_action(flow: &Flow, lease: &Lease, delivery: &Delivery) -> Option<OnLate> {
    let sent_at = sent_at(delivery)?;
    let first_at = lease.claim().first_at;
    let age = lease.timeline().map_or(first_at, |timeline| timeline.date_of(first_at)).since(sent_at);
    // A stored message may have followed its key into the store without a claim, so it is still checked.
    let is_from_broker = lease.held.queued.as_ref().is_none_or(|entry| entry.kind == EntryKind::Stored);
    let is_late =
        age > flow.policy.rules().retention && is_from_broker && lease.is_enforced() && !lease.is_rebuilding;
    is_late.then(|| flow.policy.on_late())
}

/// Like [`late_action`], and also counts a late message in the metrics, once, before its first run.
pub(in crate::flow) fn check_before_run(flow: &Flow, lease: &Lease, delivery: &Delivery) -> Option<OnLate> {
    let action = late_action(flow, lease, delivery)?;
    if !lease.has_started() && lease.claim().attempt() == 1 {
        metrics::counter!(names::LATE, "scope" => flow.client.scope_label.clone()).increment(1);
    }
    Some(action)
}

/// Returns the send time of `delivery`, corrected if its producer wrote milliseconds instead of seconds. The adapters
/// don't correct it, so that fingerprints and dead letters keep the original timestamp.
fn sent_at(delivery: &Delivery) -> Option<Timestamp> {
    let at = delivery.sent_at().filter(|at| *at >= EARLIEST)?.as_micros();
    Some(Timestamp::from_micros(if at >= EARLIEST_IN_MILLIS { at / 1000 } else { at }))
}
