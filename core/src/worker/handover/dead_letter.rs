//! Stores the [`placeholder`] of a broker's message that was dead-lettered without having waited in the store.

use std::sync::Arc;

use super::Stored;
use crate::flow::disposition::Later;
use crate::flow::outcome::retries::placeholder::{self, CHECK_INTERVAL};
use crate::store::queue::{Handover, HandoverKind};
use crate::worker::state::in_flight::InFlight;
use crate::worker::state::wait_state::Wait;
use crate::worker::wait::in_place::{Obstacle, RETRY_AFTER, RETRY_AFTER_FULL};

/// Holds the key of `item`, or returns how the delivery must wait for another try. A stored message needs nothing
/// here, because its ack turns its entry into the placeholder.
pub(in crate::worker) async fn hold_key(item: &mut InFlight) -> Result<(), Wait> {
    let shared = &*Arc::clone(&item.shared);
    let Some(handovers) = shared.handovers_for(item) else { return Ok(()) };
    let request = match handovers.request(item) {
        Ok(request) => Handover {
            kind: HandoverKind::Placeholder,
            delay: CHECK_INTERVAL,
            history: placeholder::history(),
            ..request
        },
        Err(Obstacle::Unstorable(cause)) => {
            tracing::warn!(position = %item.position(), cause, "a dead letter can't hold its key");
            return Ok(());
        }
        Err(obstacle) => return Err(item.wait_in_place(obstacle, Later::NotYet, RETRY_AFTER_FULL)),
    };
    let responses = handovers.send(&shared.flow, vec![request], true, item.cancellation()).await;
    let responses =
        responses.map_err(|error| item.wait_in_place(Obstacle::Store(error), Later::NotYet, RETRY_AFTER))?;
    match responses.into_iter().find_map(Stored::from_response) {
        Some(_) => Ok(()),
        None => Err(Wait::Later { why: Later::NotYet, retry_after: RETRY_AFTER }),
    }
}
