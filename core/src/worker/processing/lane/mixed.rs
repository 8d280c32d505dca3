//! A *mixed lane* has one batch from several keys of a partition, and takes a single turn. It never waits for a retry,
//! because that would delay all of its keys. What is left returns to the [gate](crate::worker::processing::key_gate).
//!
//! Invariant: A message that hangs delays the other keys of its batch for one call of the handler.
//! Tested by `hanging_key_delays_its_batch_once_and_no_other_batch`.

use std::time::Duration;

use super::turn::Interrupted;
use super::{Lane, Role};
use crate::worker::processing::task_queues::TaskQueues;
use crate::worker::state::Shared;
use crate::worker::state::in_flight::InFlight;
use crate::worker::state::lane_id::LaneId;
use crate::worker::state::ticket::Resume;
use crate::worker::state::wait_state::Wait;

/// After this time, a mixed lane neither retries a failed batch nor begins another shared transaction. Its keys
/// continue concurrently instead.
pub(super) const SPLIT_AFTER: Duration = Duration::from_secs(1);

pub(in crate::worker) async fn process(
    shared: &Shared,
    queues: &TaskQueues<LaneId, InFlight>,
    partition: &LaneId,
    items: Vec<InFlight>,
) {
    let mut lane = Lane::new(shared, queues, partition, Role::Mixed);
    lane.backlog.can_offload = items.first().is_some_and(InFlight::can_offload);
    lane.deliveries = items.into();
    let wait_reason = match lane.take_turn().await {
        Err(Interrupted::HeadWaits(reason)) => Some(reason),
        _ => None,
    };
    let mut wait_reason = lane.put_back_unstored().await.or(wait_reason);
    // In another batch, the other messages would meet the same fault immediately, without a backoff.
    lane.must_split |= matches!(wait_reason, Some(Wait::Unsettled(_)));
    lane.must_split |= !lane.deferred.is_empty();
    let mut left = std::mem::take(&mut lane.deferred);
    left.extend(lane.deliveries.drain(..).map(|item| (item, wait_reason.take())));
    // Duplicates have moved: either right behind their originals, which may have other keys, or behind a delayed batch.
    left.sort_by_key(|(item, _)| item.ticket.as_ref().map(|ticket| ticket.index_in_batch));
    while let Some((item, reason)) = left.pop() {
        item.return_to_gate(if lane.must_split || reason.is_some() {
            Resume::InLane(reason)
        } else {
            Resume::AtGate
        });
    }
}

impl Lane<'_> {
    /// Lets every message that is in memory pass the offloaded messages of other keys. The broker returns them in its
    /// own order and as capacity allows, so the batch would otherwise end after the first few messages of one key.
    pub(super) fn move_loaded_to_front(&mut self) {
        let mut behind = Vec::new();
        let mut blocked_key = None;
        for item in std::mem::take(&mut self.deliveries) {
            // The messages of a key are adjacent.
            let key = item.ticket.as_ref().map(|ticket| ticket.key);
            if item.is_offloaded() || blocked_key == Some(key) {
                blocked_key = Some(key);
                behind.push(item);
            } else {
                self.deliveries.push_back(item);
            }
        }
        self.deliveries.extend(behind);
        let tickets = self.deliveries.iter_mut().filter_map(|item| item.ticket.as_mut());
        for (index, ticket) in tickets.enumerate() {
            ticket.index_in_batch = index;
        }
    }
}
