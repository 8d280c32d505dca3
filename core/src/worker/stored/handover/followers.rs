//! Moves the messages of held keys out of a lane and into the store.
//!
//! Such a message is a *follower*: it has not failed, but an earlier message of its ordering key waits in the store.

use std::collections::{HashSet, VecDeque};

use super::calls::MAX_CALL_LEN;
use super::lookup::look_up;
use super::{Handovers, Obstacle, RETRY_AFTER_FULL};
use crate::flow::disposition::{Disposition, Later, Unsettled};
use crate::store::queue::{Handover, HandoverKind, HandoverResponse};
use crate::worker::Shared;
use crate::worker::intake::in_flight::InFlight;
use crate::worker::reports::summary::FinalResult;

impl InFlight {
    /// Returns whether an earlier message of its key may be waiting in the store, so that it must not start.
    pub(in crate::worker) fn is_follower(&self) -> bool {
        self.is_key_held() && self.message.dedup_key().is_some()
    }

    /// Like [`is_follower`](Self::is_follower), for a message that may not be identified yet.
    pub(in crate::worker) fn is_key_held(&self) -> bool {
        let handovers = self.shared.handovers_for(self).filter(|handovers| !handovers.held.is_empty());
        handovers.is_some_and(|handovers| handovers.is_held(self.message.order()))
    }

    /// Returns whether it is ordered and near its delivery limit, so that it moves into the store before it runs.
    pub(in crate::worker) fn must_leave_broker(&self) -> bool {
        let handovers = self.shared.handovers_for(self).filter(|_| self.is_near_limit());
        handovers.is_some_and(|handovers| handovers.stores_on_arrival(self.message.order()))
            && self.can_hand_over()
    }

    fn needs_storing(&self) -> bool {
        (self.is_key_held() || self.must_leave_broker()) && self.message.dedup_key().is_some()
    }

    /// Returns whether it must be offered to the store instead of being claimed.
    pub(in crate::worker) fn awaits_handover(&self) -> bool {
        !self.handover.needs_claim && self.loaded().is_some() && self.needs_storing()
    }

    /// Returns whether the held keys of its assignment have yet to be loaded, or its own key to be looked up.
    pub(in crate::worker) fn awaits_held_keys(&self) -> bool {
        self.shared.held_keys_for(self).is_some_and(|handovers| {
            if handovers.looks_up_keys {
                return self.awaits_lookup();
            }
            handovers.holds_keys && !handovers.held.are_loaded(&self.assignment, self.position())
        })
    }
}

/// Loads the held keys if necessary, and then stores and settles the followers in `deliveries`, in one call. Returns why
/// the head must wait, if it must.
pub(in crate::worker) async fn hand_over_followers(
    shared: &Shared,
    deliveries: &mut VecDeque<InFlight>,
) -> Option<Disposition> {
    let flow = &*shared.flow;
    let head = deliveries.front_mut()?;
    let handovers = shared.held_keys_for(head)?;
    if head.awaits_lookup() {
        if let Err(error) = look_up(shared, deliveries).await {
            return Some(Disposition::Unsettled(Unsettled::Store(error)));
        }
    } else if !handovers.looks_up_keys && head.awaits_held_keys() {
        let closing = head.closing();
        let load = handovers.held.load(flow, &head.assignment, head.position());
        let loaded = tokio::select! {
            biased;
            () = closing.requested() => return None,
            loaded = load => loaded,
        };
        if let Err(error) = loaded {
            return Some(Disposition::Unsettled(Unsettled::Store(error)));
        }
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
                    return Some(Disposition::Later {
                        why: Later::InProgress,
                        retry_after: RETRY_AFTER_FULL,
                    });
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
    let head = deliveries.front_mut().filter(|head| head.awaits_handover())?;
    if !head.is_follower() {
        head.handover.needs_claim = true;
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
        if staying.contains(&order) || !item.needs_storing() {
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
        match responses.next_if(|(at, _)| **at == index).map(|(_, response)| response) {
            Some(HandoverResponse::Stored) => item.settle_stored(FinalResult::NotYet),
            Some(HandoverResponse::Known) => item.settle_stored(FinalResult::Duplicate),
            response => {
                item.handover.needs_claim |=
                    matches!(response, Some(HandoverResponse::Finished | HandoverResponse::Busy));
                deliveries.push_back(item);
            }
        }
    }
}
