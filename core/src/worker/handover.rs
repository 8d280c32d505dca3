//! Moves a broker's messages that must wait into the store's queue, and then settles them.
//!
//! A message's failure is stored first, then its entry, and only then is it acknowledged, so a crash in between only
//! causes a redelivery. Its key is now *held*: the later messages of that key, its *followers*, move into the store
//! without running. A message that can't be stored waits in place.
//!
//! An ordered worker whose messages stay at the broker respects the keys that an earlier deployment has left held: their
//! followers wait in place.
//!
//! On a FIFO queue with a shared store, a failed message waits in place, and only a dead letter holds its key in the
//! store.
//!
//! An ordered message that arrives near its delivery limit moves into the store before it runs, because its broker can
//! neither keep it for long nor take a copy in its place.
//!
//! A handover needs no epoch. Whatever a previous owner can still store is unsettled, so the new owner receives it too,
//! and the message's record decides between them.
//!
//! Invariant: A message that a partition's previous owner stores late holds its key at the new owner.
//! Tested by `redelivery_of_a_message_that_the_old_owner_stored_late_does_not_run`.

mod batch;
mod dead_letter;
mod followers;
mod lookup;
mod send;
mod stored;
mod sync;

use std::sync::Arc;
use std::time::Duration;

pub(in crate::worker) use self::batch::hand_over_batch;
pub(in crate::worker) use self::dead_letter::hold_key;
pub(in crate::worker) use self::followers::hand_over_followers;
pub(in crate::worker) use self::lookup::{find_free_keys, mark_free_keys, orders_to_look_up};
pub(in crate::worker) use self::stored::release_claims_of_stored;
pub(in crate::worker) use self::sync::settle_after_syncs;
use crate::flow::Order;
use crate::flow::disposition::Later;
use crate::flow::outcome::retries::placement::{AtBroker, Storing};
use crate::message::marks::store_settled_mark;
use crate::queue_format::StoredDeadLetter;
use crate::store::queue::{AcceptRequest, Handover, HandoverKind, HandoverResponse, History, MAX_BYTES};
use crate::worker::state::Shared;
use crate::worker::state::counters::FinalResult;
use crate::worker::state::handovers::Handovers;
use crate::worker::state::handovers::capacity::Capacity;
use crate::worker::state::in_flight::InFlight;
use crate::worker::state::wait_state::Wait;
use crate::worker::wait::in_place::{Obstacle, RETRY_AFTER};
use crate::worker::wait::location::{self, WaitLocation};

/// A first delay that is longer than this was probably requested by the handler.
const MAX_FIRST_DELAY: Duration = Duration::from_secs(5);

/// Shows that the store has the entry of a message, so that its delivery may be settled.
pub(in crate::worker) struct Stored(FinalResult);

impl Stored {
    const KNOWN: Self = Self(FinalResult::Duplicate);

    const fn from_response(response: HandoverResponse) -> Option<Self> {
        match response {
            HandoverResponse::Stored => Some(Self(FinalResult::NotYet)),
            HandoverResponse::Known => Some(Self::KNOWN),
            _ => None,
        }
    }

    pub(in crate::worker) const fn result(self) -> FinalResult {
        self.0
    }
}

impl Handovers {
    /// Returns the request that stores `item` as a follower.
    fn request(&self, item: &InFlight) -> Result<Handover, Obstacle> {
        if !self.stores_in_held_key(item) && item.is_follower() {
            return Err(Obstacle::Unstorable(
                "earlier messages of its key are still in the store; `einmal queue retries` lists them, and if a dead \
                 letter holds the key, run `einmal redrive` or `einmal archive`",
            ));
        }
        self.request_within(item, Some(&self.capacity))
    }

    /// Returns the request that stores `item` until its next attempt, which is due after `delay`.
    fn retry_request(&self, item: &mut InFlight, delay: Duration) -> Result<Handover, Obstacle> {
        if let Some(history) = item.message.take_retry_history() {
            item.handover.history = Some(Box::new(history));
        }
        // If another worker saw the failure, only its delay is known.
        let guess = || History { failures: 1, postponed: (delay > MAX_FIRST_DELAY).into(), last_error: None };
        let history = item.handover.history.as_deref().cloned().unwrap_or_else(guess);
        let flow = &item.shared.flow;
        let delay = flow.batches.outage.align(delay, flow.clock.monotonic());
        if self.storing == Storing::BehindHolders {
            return Err(Obstacle::at_broker(flow.retries.at_broker));
        }
        Ok(Handover { kind: HandoverKind::Retry, delay, history, ..self.request(item)? })
    }

    fn request_within(&self, item: &InFlight, capacity: Option<&Capacity>) -> Result<Handover, Obstacle> {
        let flow = &item.shared.flow;
        let delivery = item.content.loaded().ok_or(Obstacle::NotLoaded)?;
        if !self.stores_in_held_key(item) {
            return Err(Obstacle::at_broker(flow.retries.at_broker));
        }
        let identity = item.message.identity().filter(|_| item.can_hand_over());
        let identity = identity.ok_or(Obstacle::at_broker(AtBroker::Reply))?;
        capacity.map_or(Ok(()), Capacity::check).map_err(Obstacle::Full)?;
        let encode = || {
            let mut stored = (flow.dead_letters.originals.to_stored)(delivery.clone());
            if delivery.marks().was_settled() {
                stored = store_settled_mark(stored);
            }
            StoredDeadLetter::waiting_entry(
                stored,
                &identity.key,
                &flow.queue,
                item.held_key().bytes(delivery),
            )
        };
        let entry = (delivery.size() <= MAX_BYTES).then(encode).flatten();
        let entry = entry.filter(|entry| entry.body.len() <= MAX_BYTES);
        let entry = entry.ok_or(Obstacle::Unstorable("it is larger than the 16 MiB that the store takes"))?;
        let key = identity.key.clone();
        let fingerprint = item.message.fingerprint();
        Ok(Handover {
            request: AcceptRequest { key, fingerprint, failed_in: None, entry },
            kind: HandoverKind::Follower,
            delay: Duration::ZERO,
            history: History::default(),
        })
    }
}

/// Keeps the held keys up to date, until it is dropped.
pub(in crate::worker) async fn maintain(shared: &Shared) {
    let Some(Handovers { held, capacity, holds_keys: true, .. }) = &shared.handover else {
        return std::future::pending().await;
    };
    loop {
        shared.flow.clock.sleep(held.reload_interval()).await;
        let may_be_outdated = !held.is_empty() || !capacity.is_empty();
        if may_be_outdated
            && shared.flow.mode.get().is_enforced()
            && let Err(error) = held.reload(&shared.flow).await
        {
            tracing::debug!(%error, "the held keys can't be read");
        }
    }
}

/// Stores `item` if it waits for its next attempt, which is due after `retry_after`. Otherwise it returns how it must wait.
pub(in crate::worker) async fn hand_over(
    item: &mut InFlight,
    why: Later,
    retry_after: Duration,
    order: Order,
) -> Result<Stored, Wait> {
    let shared = &*Arc::clone(&item.shared);
    let wait_reason = Wait::Later { why, retry_after };
    let was_found = item.handover.is_stored.take() == Some(true);
    let handovers = shared.handovers_for(item).filter(|_| item.message.dedup_key().is_some());
    let Some(handovers) = handovers else { return Err(wait_reason) };
    if was_found || (why == Later::InProgress && stored::is_running_from_store(handovers, item).await) {
        item.held_key().hash().into_iter().for_each(|key| handovers.held.hold(key));
        // The entry may come from a handover that was never confirmed. Only `Known` says that it is durable.
        let Ok(request) = handovers.request_within(item, None) else { return Ok(Stored::KNOWN) };
        return store(shared, handovers, item, request, (why, RETRY_AFTER)).await;
    }
    if why == Later::InProgress
        && item.must_leave_broker()
        && let Some(key) = item.message.dedup_key()
    {
        handovers.awaited_claims.record(key);
    }
    let cause = item.cause_of_wait(why, retry_after, Duration::ZERO);
    // An unordered message that stays at its broker blocks nothing, so it is no health issue.
    let may_hand_over = handovers.has_durable_retries && (shared.has_order || handovers.stores(item));
    if location::choose(item.origin(may_hand_over), cause, order) != WaitLocation::Handover {
        return Err(wait_reason);
    }
    let request = handovers.retry_request(item, retry_after);
    let request = request.map_err(|obstacle| item.wait_in_place(obstacle, why, retry_after))?;
    let key = request.request.entry.order;
    let history = request.history.clone();
    let delay = request.delay;
    let result = store(shared, handovers, item, request, (why, retry_after)).await?;
    shared.flow.schedule.record_wait(key, &item.message, &history, delay);
    Ok(result)
}

/// Sends the `request` of `item`. If the store fails, `item` waits in place for at most `retry_after`.
async fn store(
    shared: &Shared,
    handovers: &Handovers,
    item: &mut InFlight,
    request: Handover,
    (why, retry_after): (Later, Duration),
) -> Result<Stored, Wait> {
    let holds_key = item.held_key().hash().is_some();
    let stop = item.cancellation();
    let responses = handovers.send(&shared.flow, vec![request], holds_key, stop).await;
    let responses =
        responses.map_err(|error| item.wait_in_place(Obstacle::Store(error), why, retry_after))?;
    // Without an entry, the next claim finds out what has happened to the message.
    let stored = responses.into_iter().find_map(Stored::from_response);
    stored.ok_or(Wait::Later { why: Later::InProgress, retry_after: RETRY_AFTER })
}
