//! Moves the messages of held keys out of a lane and into the store.
//!
//! Such a message is a *follower*: it has not failed, but an earlier message of its ordering key waits in the store.

use std::collections::{HashSet, VecDeque};

use super::Stored;
use super::lookup::look_up;
use crate::flow::disposition::{Later, Unsettled};
use crate::store::queue::{Handover, HandoverKind, HandoverResponse};
use crate::worker::next_step::Step;
use crate::worker::state::Shared;
use crate::worker::state::handovers::Handovers;
use crate::worker::state::handovers::calls::MAX_CALL_LEN;
use crate::worker::state::in_flight::InFlight;
use crate::worker::state::wait_state::Wait;
use crate::worker::wait::in_place::{Obstacle, RETRY_AFTER_FULL};

/// Loads the held keys if necessary, and then stores and settles the followers in `deliveries`, in one call. Returns why
/// the head must wait, if it must.
pub(in crate::worker) async fn hand_over_followers(
    shared: &Shared,
    deliveries: &mut VecDeque<InFlight>,
) -> Option<Wait> {
    let flow = &*shared.flow;
    let head = deliveries.front_mut()?;
    let handovers = shared.held_keys_for(head)?;
    let learnt = match head.first_step() {
        Step::LookUpKey | Step::ClaimAndLookUp => look_up(shared, deliveries).await,
        Step::LoadHeldKeys => {
            let closing = head.closing();
            let load = handovers.held.load(flow, &head.assignment, head.content.position());
            tokio::select! {
                biased;
                () = closing.requested() => return None,
                loaded = load => loaded,
            }
        }
        _ => Ok(()),
    };
    if let Err(error) = learnt {
        return Some(Wait::Unsettled(Unsettled::Store(error)));
    }
    // A paused worker leaves followers in the broker.
    if flow.pause.is_paused() {
        return None;
    }
    let obstacle = match collect(shared, handovers, deliveries) {
        Ok((indexes, _)) if indexes.is_empty() => return None,
        Ok((indexes, requests)) => {
            let stop = deliveries.front()?.cancellation();
            match handovers.send(flow, requests, true, stop).await {
                Ok(responses) if responses.is_empty() => {
                    return Some(Wait::Later { why: Later::InProgress, retry_after: RETRY_AFTER_FULL });
                }
                Ok(responses) => {
                    apply(deliveries, &indexes, &responses);
                    return None;
                }
                Err(error) => Obstacle::Store(error),
            }
        }
        Err(obstacle) => obstacle,
    };
    let head = deliveries.front_mut().filter(|head| head.next_step().is_handover())?;
    if !head.is_follower() {
        head.handover.was_refused = true;
        return None;
    }
    Some(head.wait_in_place(obstacle, Later::NotYet, RETRY_AFTER_FULL))
}

/// Returns the indexes and the requests of the followers. It stops before a message that a later one could overtake.
fn collect(
    shared: &Shared,
    handovers: &Handovers,
    deliveries: &mut VecDeque<InFlight>,
) -> Result<(Vec<usize>, Vec<Handover>), Obstacle> {
    let mut indexes = Vec::new();
    let mut requests = Vec::new();
    let mut ids = HashSet::new();
    let mut bytes = 0;
    let (max_len, max_bytes) = handovers.capacity.remaining();
    // A reload can add a key meanwhile. If one of its messages stays in the lane, the later ones must stay too.
    let mut staying = HashSet::new();
    let mut moving = HashSet::new();
    for (index, item) in deliveries.iter_mut().enumerate() {
        if !item.try_identify() {
            break;
        }
        // It never runs, so the later messages of its key may overtake it.
        if item.message.is_skipped(&shared.flow) {
            continue;
        }
        let order = item.held_key().hash();
        let step = item.next_step();
        // The later messages of its key need not wait for the claim of one that was refused.
        let is_offered = step.is_handover() || step == Step::ClaimAfterRefusal;
        if staying.contains(&order) || !is_offered {
            staying.insert(order);
            continue;
        }
        let mut request = match handovers.request(item) {
            Ok(request) => request,
            Err(obstacle) if requests.is_empty() => return Err(obstacle),
            Err(_) => break,
        };
        // The store takes no follower until a retry has blocked its key.
        if moving.insert(order) && !item.is_follower() {
            request.kind = HandoverKind::Retry;
        }
        // A duplicate is left for the next call.
        if ids.insert(request.request.entry.id) {
            item.handover.is_stored = None;
            bytes += request.request.entry.body.len();
            indexes.push(index);
            requests.push(request);
        }
        if requests.len() >= max_len.min(MAX_CALL_LEN) || bytes >= max_bytes.min(handovers.calls.max_bytes())
        {
            break;
        }
    }
    Ok((indexes, requests))
}

fn apply(deliveries: &mut VecDeque<InFlight>, indexes: &[usize], responses: &[HandoverResponse]) {
    let mut responses = indexes.iter().zip(responses).peekable();
    for (index, mut item) in std::mem::take(deliveries).into_iter().enumerate() {
        let response = responses.next_if(|(at, _)| **at == index).map(|(_, response)| *response);
        if let Some(stored) = response.and_then(Stored::from_response) {
            item.settle(stored.into());
            continue;
        }
        item.handover.was_refused |=
            matches!(response, Some(HandoverResponse::Finished | HandoverResponse::Busy));
        deliveries.push_back(item);
    }
}
