//! Recognizes a broker's delivery whose message is in the store already, so that it neither runs nor is stored again.
//!
//! This also fences a partition's previous owner. Whatever that worker can still store is redelivered to the new
//! owner, whose claim either finds it stored or makes the late handover fail.

use std::time::Duration;

use futures_util::future::join_all;

use crate::error::StoreError;
use crate::flow::claim::{Claimed, NoLease};
use crate::flow::disposition::Later;
use crate::flow::{Flow, Lease};
use crate::queue_format::entry_id;
use crate::store::queue::{EntryId, NoteRequest, UNTIL_OUTCOME};
use crate::worker::state::Shared;
use crate::worker::state::handovers::{Handovers, means_nothing_stored};
use crate::worker::state::in_flight::InFlight;

/// Releases the claims of those `items` that are stored, and makes them wait, so that [`hand_over`](super::hand_over)
/// settles them. Only a claim that has found an earlier record costs a call to the store.
///
/// The unfinished messages among the others are recorded, because they explain duplicates that look like a rewind.
pub(in crate::worker) async fn release_claims_of_stored(
    shared: &Shared,
    items: &mut [InFlight],
    claims: &mut [Claimed],
) {
    if shared.handover.as_ref().is_some_and(Handovers::may_have_stored) {
        release(shared, items, claims).await;
    }
    let flow = &shared.flow;
    let mut records = Vec::new();
    for (item, claimed) in items.iter_mut().zip(claims) {
        if item.loaded().is_some_and(|message| flow.reports.rewind.is_unfinished(flow, message, claimed)) {
            records.push(record_unless_stored(shared, item));
        }
    }
    if !records.is_empty() {
        Box::pin(join_all(records)).await;
    }
}

/// Records the unfinished `item`, if its offset can't have been committed by a handover.
async fn record_unless_stored(shared: &Shared, item: &mut InFlight) {
    let flow = &shared.flow;
    if !item.handover.was_only_in_broker {
        let may_be_stored =
            shared.handover.as_ref().is_some_and(Handovers::may_have_stored) && item.can_hand_over();
        item.handover.was_only_in_broker =
            match (item.handover.is_stored, item.message.dedup_key().filter(|_| may_be_stored).map(entry_id))
            {
                (Some(was_found), _) => !was_found,
                // Nothing has asked about a message whose claim was refused.
                (None, Some(id)) => matches!(is_stored(flow, id).await, Ok(false)),
                (None, None) => true,
            };
    }
    if let Some(message) = item.loaded().filter(|_| item.handover.was_only_in_broker) {
        flow.reports.rewind.record_unfinished(flow, message);
    }
}

async fn release(shared: &Shared, items: &mut [InFlight], claims: &mut [Claimed]) {
    let mut candidates = Vec::new();
    for (item, claimed) in items.iter_mut().zip(claims) {
        item.handover.was_refused = false;
        let Ok(lease) = claimed else { continue };
        if lease.claim().fence == lease.claim().generation {
            item.handover.is_stored = Some(false);
        } else if item.handover.is_stored != Some(false)
            && shared.handovers_for(item).is_some()
            && item.can_hand_over()
        {
            candidates.push((entry_id(&lease.claim().key), item, claimed));
        }
    }
    if !candidates.is_empty() {
        Box::pin(check(&shared.flow, candidates)).await;
    }
}

async fn check(flow: &Flow, candidates: Vec<(EntryId, &mut InFlight, &mut Claimed)>) {
    let lookups: Vec<_> = candidates.iter().map(|(id, ..)| is_stored(flow, *id)).collect();
    let results = join_all(lookups).await;
    let mut stored = Vec::new();
    let mut unknown = Vec::new();
    for ((_, item, claimed), result) in candidates.into_iter().zip(results) {
        item.handover.is_stored = result.as_ref().ok().copied();
        match result {
            Ok(false) => {}
            Ok(true) => {
                stored.extend(std::mem::replace(claimed, Err(NoLease::Wait(Later::NotYet, Duration::ZERO))))
            }
            Err(error) => unknown.extend(std::mem::replace(claimed, Err(NoLease::Error(error)))),
        }
    }
    Lease::release_retaining(stored, Some(UNTIL_OUTCOME)).await;
    Lease::release_all(unknown).await;
}

/// Returns whether the claim that `item` would wait for belongs to its stored copy.
pub(super) async fn is_running_from_store(handovers: &Handovers, item: &mut InFlight) -> bool {
    let key = item.message.dedup_key().filter(|_| !handovers.capacity.is_empty() && item.can_hand_over());
    let Some(id) = key.map(entry_id) else { return false };
    is_stored(&item.shared.flow, id).await.unwrap_or(false)
}

pub(super) async fn is_stored(flow: &Flow, id: EntryId) -> Result<bool, StoreError> {
    let queue = flow.client.store.queue().ok_or_else(crate::store::no_queue_error)?;
    match flow.client.call(queue.note(id, NoteRequest::Read), flow.client.call_timeout()).await {
        Err(error) if means_nothing_stored(flow, &error) => Ok(false),
        note => Ok(note?.is_some()),
    }
}
