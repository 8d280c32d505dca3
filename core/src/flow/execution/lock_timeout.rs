//! Lets a message wait in the store after its own statement has waited for a lock in vain.
//!
//! As a failure of the store, that would stop the intake, and the messages behind one locked row would stop all keys. A
//! short wait, as with `NOWAIT`, is ordinary contention, which a retry in place ends sooner.
//!
//! Invariant: A locked row delays only the keys whose messages need it.
//! Tested by `locked_row_delays_only_its_key_if_the_message_can_wait_in_the_store`.

use std::time::Duration;

use super::batch::routes::Sharing;
use crate::flow::{Flow, Lease, Starter};
use crate::handler::{Failure, Run};
use crate::message::delivery::Delivery;

const MIN_WAIT: Duration = Duration::from_secs(1);

/// Turns the `failure` of a single message's run, which `took` so long, into `unavailable` if it is such a timeout.
pub(super) fn reclassify(
    flow: &Flow,
    handler: &dyn Run,
    lease: &Lease,
    delivery: &Delivery,
    starter: Starter<'_>,
    took: Duration,
    failure: Failure,
) -> Failure {
    let Some(error) = failure.store_error().filter(|error| error.is_lock_timeout()) else { return failure };
    let waits_in_store = match lease.is_queued() {
        true => flow.retries.durable.is_some(),
        false => flow.retries.waits_in_store(),
    };
    let runs_singly = match handler.has_routes() {
        true => flow.policy.shared_tx() <= 1 || Sharing::new(handler, delivery) == Sharing::Single,
        false => handler.batch(&flow.policy).is_none(),
    };
    let has_worker = matches!(starter, Starter::Worker(_)) && lease.is_enforced();
    if !(waits_in_store && runs_singly && has_worker && took >= MIN_WAIT) {
        return failure;
    }
    // Only its text is passed on, because a `StoreError` would again count as the store's failure.
    Failure::unavailable(error.clone().without_advice().to_string())
}
