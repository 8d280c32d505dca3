//! Stores the [`placeholder`] of a broker's message that was dead-lettered without having waited in the store.
//!
//! Invariant: A dead letter holds its key even if its message was offloaded.
//! Tested by `no_message_overtakes_a_dead_letter_in_a_backlog`.

use super::{Obstacle, RETRY_AFTER, RETRY_AFTER_FULL};
use crate::flow::disposition::{Disposition, Later, Settled, Unsettled};
use crate::flow::outcome::retries::placeholder::{self, CHECK_INTERVAL};
use crate::store::queue::{Handover, HandoverKind, HandoverResponse};
use crate::worker::Shared;
use crate::worker::intake::in_flight::InFlight;

impl Shared {
    /// Returns whether this is a dead letter that holds its key, and so needs a queue entry before it is settled.
    pub(in crate::worker) fn needs_placeholder(&self, settled: &Settled) -> bool {
        self.flow.dead_letter_holds_key() && placeholder::is_needed(settled)
    }
}

/// Holds the key of `item`, if it has one. Returns `settled`, or else how the delivery must wait for another try.
pub(in crate::worker) async fn hold_key(
    shared: &Shared,
    item: &mut InFlight,
    settled: Settled,
) -> Disposition {
    if !item.load().await {
        return Disposition::Unsettled(Unsettled::Cancelled);
    }
    if let Err(unsettled) = item.identify().await {
        return Disposition::Unsettled(unsettled);
    }
    let handovers = shared.handovers_for(item).filter(|_| item.held_key().is_own());
    let Some(handovers) = handovers else { return Disposition::Settle(settled) };
    let request = match handovers.request(item) {
        Ok(request) => Handover {
            kind: HandoverKind::Placeholder,
            delay: CHECK_INTERVAL,
            history: placeholder::history(),
            ..request
        },
        Err(Obstacle::Unstorable(cause)) => {
            tracing::warn!(position = %item.position(), cause, "a dead letter can't hold its key");
            return Disposition::Settle(settled);
        }
        Err(obstacle) => return item.wait_in_place(obstacle, Later::NotYet, RETRY_AFTER_FULL),
    };
    match handovers.send(&shared.flow, vec![request], true, item.cancellation()).await.as_deref() {
        Ok([HandoverResponse::Stored | HandoverResponse::Known]) => Disposition::Settle(settled),
        Ok(_) => Disposition::Later { why: Later::NotYet, retry_after: RETRY_AFTER },
        Err(error) => item.wait_in_place(Obstacle::Store(error.clone()), Later::NotYet, RETRY_AFTER),
    }
}
