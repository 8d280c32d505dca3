//! Asks the store about the key of each message of the user's own loop, or of a FIFO queue with a shared store.
//!
//! Neither source says when a key moves to another replica, so that one may have blocked it between any two messages.
//! Loading all held keys that often would take longer the more keys are blocked.
//!
//! The lookup runs concurrently with the claim, which saves a round trip. In the rare case that a key is blocked, the
//! claim is released. A consumer with `recover` or `OnUnknown::Park` asks first, because a crash before that release
//! would leave a message that never ran with an unknown effect.
//!
//! If no message waits in the store, no replica blocks a key. Such a worker only loads the keys that an earlier
//! deployment has left, as other consumers do.
//!
//! Invariant: Such a message starts only if its key was not blocked at some time after the message was received.
//! Tested by `key_that_another_replica_has_blocked_is_held_when_the_partition_returns`.

use std::collections::{HashSet, VecDeque};

use crate::cancellation::Stop;
use crate::error::StoreError;
use crate::worker::state::Shared;
use crate::worker::state::handovers::queue_store;
use crate::worker::state::in_flight::InFlight;

/// Holds the blocked keys of `deliveries`, and marks the messages of the others. It ends early if the head is closing.
pub(super) async fn look_up(shared: &Shared, deliveries: &mut VecDeque<InFlight>) -> Result<(), StoreError> {
    let orders = orders_to_look_up(deliveries.iter());
    let Some(closing) = deliveries.front().map(InFlight::closing) else { return Ok(()) };
    let free = find_free_keys(shared, orders, closing).await?;
    mark_free_keys(deliveries, &free);
    Ok(())
}

/// Returns the order hashes of the keys that `items` need to have looked up, each of them once.
pub(in crate::worker) fn orders_to_look_up<'a>(items: impl Iterator<Item = &'a InFlight>) -> Vec<u64> {
    let mut seen = HashSet::new();
    items.filter_map(InFlight::order_to_look_up).filter(|order| seen.insert(*order)).collect()
}

/// Holds the blocked keys among `orders`, and returns the free ones. It finds none if `closing` ends it early.
pub(in crate::worker) async fn find_free_keys(
    shared: &Shared,
    orders: Vec<u64>,
    closing: Stop<'_>,
) -> Result<HashSet<u64>, StoreError> {
    let flow = &*shared.flow;
    let mut free = HashSet::new();
    let Some(handovers) = &shared.handover else { return Ok(free) };
    let call = queue_store(flow)?.first_entries(&flow.queue, orders.clone());
    let entries = tokio::select! {
        biased;
        () = closing.requested() => return Ok(free),
        entries = flow.client.call(call, flow.client.call_timeout()) => entries?,
    };
    // The keys that a large response leaves out are looked up in the next turn.
    for (order, entry) in orders.into_iter().zip(entries) {
        match entry {
            Some(_) => handovers.held.hold(order),
            None => _ = free.insert(order),
        }
    }
    Ok(free)
}

/// Marks the messages of the `free` keys. All `deliveries` must have been received before that lookup began.
pub(in crate::worker) fn mark_free_keys(deliveries: &mut VecDeque<InFlight>, free: &HashSet<u64>) {
    for item in deliveries {
        if let Some(order) = item.held_key().hash().filter(|order| free.contains(order)) {
            item.handover.free_order = Some(order);
        }
    }
}
