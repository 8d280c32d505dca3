//! A worker's retries, as an adapter needs them for the limits of its broker.

use crate::message::delivery::Delivery;
use crate::policy::Policy;
use crate::worker::Worker;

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

    /// Returns whether any delivery waits in the worker for a retry or a duplicate.
    #[must_use]
    pub fn has_waiting_deliveries(&self) -> bool {
        let (_, _, waiting) = self.shared.budget.usage();
        waiting > 0
    }
}
