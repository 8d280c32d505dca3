//! Asks the store about the key of each message of the user's own loop.
//!
//! The loop reports no rebalances or reconnects, so another replica may have blocked a key between any two messages.
//! Loading all held keys that often would take longer the more keys are blocked.
//!
//! If messages wait in place, no replica blocks a key. Such a loop only loads the keys that an earlier
//! deployment has left, as other consumers do.
//!
//! Invariant: A loop's message starts only if its key was not blocked at some time after the message was received.
//! Tested by `key_that_another_replica_has_blocked_is_held_when_the_partition_returns`.

use std::collections::{HashSet, VecDeque};

use super::{Handovers, ordered_queue};
use crate::error::StoreError;
use crate::flow::Flow;
use crate::worker::intake::in_flight::InFlight;

impl InFlight {
    /// Returns whether the store must be asked about its key before it is claimed.
    pub(in crate::worker) fn awaits_lookup(&self) -> bool {
        self.order_to_look_up().is_some()
    }

    fn order_to_look_up(&self) -> Option<u64> {
        let handovers = self.shared.handovers_for(self).filter(|handovers| handovers.looks_up_keys)?;
        let order = handovers.order(&self.message.delivery)?;
        (self.handover.free_order != Some(order) && !handovers.held.contains(order)).then_some(order)
    }
}

/// Holds the blocked keys of `deliveries`, and marks the messages of the others. It ends early if the head is closing.
pub(super) async fn look_up(
    flow: &Flow,
    handovers: &Handovers,
    deliveries: &mut VecDeque<InFlight>,
) -> Result<(), StoreError> {
    let mut seen = HashSet::new();
    let orders: Vec<_> = deliveries
        .iter()
        .filter_map(InFlight::order_to_look_up)
        .filter(|order| seen.insert(*order))
        .collect();
    let Some(closing) = deliveries.front().map(InFlight::closing) else { return Ok(()) };
    let call = ordered_queue(flow)?.first_entries(&flow.queue, orders.clone());
    let entries = tokio::select! {
        biased;
        () = closing.requested() => return Ok(()),
        entries = flow.client.call(call, flow.client.call_timeout()) => entries?,
    };
    // The keys that a large response leaves out are looked up in the next turn.
    let mut free = HashSet::new();
    for (order, entry) in orders.into_iter().zip(entries) {
        match entry {
            Some(_) => handovers.held.hold(order),
            None => _ = free.insert(order),
        }
    }
    for item in deliveries {
        if let Some(order) = handovers.order(&item.message.delivery).filter(|order| free.contains(order)) {
            item.handover.free_order = Some(order);
        }
    }
    Ok(())
}
