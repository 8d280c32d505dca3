//! Decides how many messages to fetch: one for each handler that could start, and a prefetch that hides the broker's
//! latency while handlers are quick.

use std::collections::HashMap;
use std::time::Duration;

use super::source::Consumer;
use crate::worker::state::lane_id::LaneId;
use crate::worker::{Lanes, Limits, Shared};

/// The prefetch is the number of quick messages that were settled in this time.
const PREFETCH_PERIOD: Duration = Duration::from_millis(250);
/// A message is quick if it is settled within this time of its receipt.
const QUICK: Duration = Duration::from_secs(1);
/// The time after a probe of the circuit breaker at which the message for the next one is fetched.
const PROBE_PAUSE: Duration = Duration::from_millis(250);

/// The totals of the held messages, and the pace at which they are settled.
#[derive(Default)]
pub(super) struct Load {
    pub(super) messages: usize,
    bytes: usize,
    unordered: usize,
    lanes: HashMap<LaneId, usize>,
    /// The largest recent size. It decays with each smaller message.
    expected_size: usize,
    period: u128,
    /// The counts of quick messages in `period` and in the one before.
    quick: (usize, usize),
}

impl Load {
    pub(super) fn add(&mut self, lane: Option<&LaneId>, size: usize) {
        self.messages += 1;
        self.bytes += size;
        self.expected_size = size.max(self.expected_size - self.expected_size / 16);
        match lane {
            Some(lane) => *self.lanes.entry(lane.clone()).or_default() += 1,
            None => self.unordered += 1,
        }
    }

    pub(super) fn remove(&mut self, lane: Option<&LaneId>, size: usize) {
        self.messages -= 1;
        self.bytes -= size;
        match lane.map(|lane| (lane, self.lanes.get_mut(lane))) {
            Some((_, Some(count @ 2..))) => *count -= 1,
            Some((lane, _)) => _ = self.lanes.remove(lane),
            None => self.unordered -= 1,
        }
    }

    /// Returns how many more messages fit into `limits`.
    pub(super) fn capacity(&self, limits: Limits) -> usize {
        let by_size = limits.bytes.saturating_sub(self.bytes).div_ceil(self.expected_size.max(1));
        limits.deliveries.saturating_sub(self.messages).min(by_size)
    }

    pub(super) fn record_settled(&mut self, received_at: Duration, now: Duration) {
        self.advance(now);
        self.quick.0 += usize::from(now.saturating_sub(received_at) < QUICK);
    }

    fn advance(&mut self, now: Duration) {
        let period = now.as_millis() / PREFETCH_PERIOD.as_millis();
        if period > self.period {
            self.quick = (0, if period == self.period + 1 { self.quick.0 } else { 0 });
            self.period = period;
        }
    }

    fn prefetch(&mut self, now: Duration) -> usize {
        self.advance(now);
        self.quick.0.max(self.quick.1)
    }
}

#[derive(Default)]
pub(super) struct Demand {
    next_probe_at: Duration,
}

impl Demand {
    /// Returns the size of the next fetch, or 0. Open fetches may still return `requested` messages.
    pub(super) fn next_fetch(&mut self, consumer: &Consumer, requested: usize) -> usize {
        let Shared { flow, budget, handlers, .. } = &*consumer.shared;
        let limits = consumer.config.limits;
        if flow.pause.is_paused() || !budget.is_open() {
            return 0;
        }
        let now = consumer.now();
        let (in_flight, _, waiting) = budget.usage();
        // These are in the store, and only their acknowledgements wait.
        let stored = consumer.shared.delayed_acks();
        let waiting = waiting + stored;
        let mut held = consumer.held();
        if held.unsent_acks() >= limits.deliveries {
            return 0;
        }
        let max_batch = held.subscription.max_batch;
        let load = &mut held.load;
        let capacity = load.capacity(limits);
        let per_slot =
            consumer.shared.uniform_batch_len().filter(|_| flow.mode.get().is_enforced()).unwrap_or(1);
        let prefetch = load.prefetch(now);
        let unfinished = load.messages.saturating_sub(stored);
        // A message or lane that waits for its retry needs no slot. In a single lane, it blocks all others.
        let (target, busy, queued) = match consumer.config.lanes {
            Lanes::Partition => (2 * per_slot, unfinished, unfinished),
            Lanes::Key | Lanes::None => {
                let waiting_lanes = waiting.min(load.lanes.len());
                let unordered = load.unordered.saturating_sub(waiting - waiting_lanes);
                let busy =
                    (load.lanes.len() - waiting_lanes).saturating_mul(per_slot).saturating_add(unordered);
                (handlers.saturating_mul(per_slot), busy, load.messages.saturating_sub(waiting))
            }
        };
        let startable = target.saturating_sub(busy);
        let mut wanted = startable.max(target.saturating_add(prefetch).saturating_sub(queued));
        if let Some(control) = &flow.control {
            let allowance = control.allowance(now);
            if control.is_breaker_open() {
                // The held messages may all be poison, so each probe gets one that is untried.
                let may_run = consumer.config.lanes != Lanes::Partition || unfinished == 0;
                if !may_run || requested > 0 || now < self.next_probe_at {
                    return 0;
                }
                self.next_probe_at = now + allowance.err().unwrap_or_default() + PROBE_PAUSE;
                return capacity.min(1);
            }
            let admitted =
                if control.has_waiters() { 0 } else { allowance.unwrap_or(1).saturating_mul(per_slot) };
            let buffered = unfinished.saturating_sub(in_flight);
            wanted = wanted.min(admitted.saturating_sub(buffered).max(prefetch.saturating_sub(queued)));
        }
        // Each call has a fixed cost, so a small one is made only for a handler that would be idle.
        let min = match (requested, startable) {
            (1.., _) => max_batch,
            (0, 0) => (prefetch / 2).min(limits.deliveries / 4).min(max_batch),
            (0, 1..) => 1,
        };
        let count = wanted.min(capacity).saturating_sub(requested).min(max_batch);
        if count < min { 0 } else { count }
    }
}
