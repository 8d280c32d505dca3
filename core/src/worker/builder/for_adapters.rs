//! A worker's retries, as an adapter needs them for the limits of its broker.

use std::time::Duration;

use crate::message::delivery::Delivery;
use crate::message::id::DedupKey;
use crate::policy::Policy;
use crate::worker::{Lanes, Worker};

#[doc(hidden)]
impl Worker {
    /// Returns the policy as the broker experiences it. A message that moves into the store has only its first attempt
    /// there.
    #[must_use]
    pub fn policy_at_broker(&self) -> Policy {
        let flow = self.flow();
        if flow.retries.waits_in_store() { flow.policy.with_one_attempt() } else { flow.policy }
    }

    /// Returns whether `delivery`, which is [near its limit](crate::__private::near_delivery_limit), would move into the
    /// store to keep its order.
    #[must_use]
    pub fn stores_on_arrival(&self, delivery: &Delivery) -> bool {
        let handovers = self.shared.handover.as_ref().filter(|_| self.flow().mode.get().is_enforced());
        let order = self.flow().order_rule.apply(self.config.lanes, delivery);
        delivery.marks().is_near_limit
            && handovers.is_some_and(|handovers| handovers.stores_on_arrival(order))
    }

    /// Returns whether a handler still runs, in any process, for which a delivery near its limit has had to wait.
    pub async fn awaits_claims_near_limit(&self) -> bool {
        let Some(handovers) = &self.shared.handover else { return false };
        handovers.awaited_claims.is_any_live(self.flow()).await
    }

    /// Returns the age of the oldest delivery, and its key if it has a claim, if deliveries wait behind running ones of
    /// their ordering keys while handlers are idle. It returns `None` while flow control holds deliveries back.
    #[must_use]
    pub fn oldest_behind_idle_handlers(&self) -> Option<(Duration, Option<DedupKey>)> {
        let shared = &self.shared;
        let flow = self.flow();
        let is_throttled =
            flow.control.as_ref().is_some_and(|control| control.has_waiters() || control.is_breaker_open());
        let idle = shared.slots.available_permits();
        // Slow keys then leave the idle handlers to the others on purpose.
        let keeps_reserve =
            shared.slow_lanes.permits.as_ref().is_some_and(|slow| slow.available_permits() == 0);
        let busy = shared.handlers.saturating_sub(idle);
        let (in_flight, ..) = shared.budget.usage();
        let has_waiting = in_flight > busy * shared.batch.map_or(1, |batch| batch.max_len);
        let is_held_up =
            self.config.lanes == Lanes::Key && busy > 0 && idle > 0 && has_waiting && !keeps_reserve;
        let (since, _) =
            shared.budget.oldest().filter(|_| is_held_up && !is_throttled && !flow.pause.is_paused())?;
        Some((flow.clock.monotonic().saturating_sub(since), flow.leases.oldest_key()))
    }

    /// Returns whether any delivery waits in the worker for a retry or a duplicate.
    #[must_use]
    pub fn has_waiting_deliveries(&self) -> bool {
        let (_, _, waiting) = self.shared.budget.usage();
        waiting > 0
    }
}
