//! Moves the messages of a delayed batch into the store in one call, so that they are due together.

use super::Stored;
use crate::flow::disposition::Later;
use crate::worker::exit::Exit;
use crate::worker::state::Shared;
use crate::worker::state::in_flight::InFlight;

/// Stores the first of the `waiting` messages, up to one that needs a [handover](super::hand_over) of its own. Returns
/// `None` for each one that the store did not take.
pub(in crate::worker) async fn hand_over_batch(
    shared: &Shared,
    waiting: &mut [(InFlight, Option<Exit>)],
) -> Vec<Option<Stored>> {
    let Some(handovers) = waiting.first().and_then(|(first, _)| shared.handovers_for(first)) else {
        return Vec::new();
    };
    let (max_len, max_bytes) = handovers.capacity.remaining();
    let mut requests = Vec::new();
    let mut bytes = 0;
    let mut holds_keys = None;
    for (item, exit) in waiting.iter_mut().take(max_len) {
        let Some(Exit::HandOver { why: Later::NotYet, retry_after }) = *exit else { break };
        let holds_key = item.held_key().hash().is_some();
        if *holds_keys.get_or_insert(holds_key) != holds_key
            || bytes >= max_bytes.min(handovers.calls.max_bytes())
        {
            break;
        }
        let Ok(request) = handovers.retry_request(item, retry_after) else { break };
        item.handover.is_stored = None;
        bytes += request.request.entry.body.len();
        requests.push(request);
    }
    let (Some((first, _)), Some(holds_keys), false) = (waiting.first(), holds_keys, requests.is_empty())
    else {
        return Vec::new();
    };
    let responses = handovers.send(&shared.flow, requests.clone(), holds_keys, first.cancellation()).await;
    let results = responses.unwrap_or_default().into_iter().zip(requests).zip(&*waiting);
    let record = |((response, request), (item, _)): ((_, super::Handover), &(InFlight, _))| {
        let stored = Stored::from_response(response)?;
        let order = request.request.entry.order;
        shared.flow.schedule.record_wait(order, &item.message, &request.history, request.delay);
        Some(stored)
    };
    results.map(record).collect()
}
