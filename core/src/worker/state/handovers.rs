//! What a worker knows about the messages that wait in the store: which keys they hold, and which may join them.

mod awaited_claims;
pub(in crate::worker) mod calls;
pub(in crate::worker) mod capacity;
mod held_keys;
pub(in crate::worker) mod unsynced;

use self::awaited_claims::AwaitedClaims;
use self::calls::Calls;
use self::capacity::Capacity;
use self::held_keys::HeldKeys;
use self::unsynced::Unsynced;
use super::Shared;
use super::budget::Hold;
use super::in_flight::InFlight;
use crate::error::{StoreError, StoreErrorKind};
use crate::flow::Flow;
use crate::flow::ordering::{HeldKey, Lanes, OrderingKey};
use crate::flow::outcome::retries::placement::Storing;
use crate::store::queue::{History, QueueStore};
use crate::store::system_tables::is_consumer_queue;

/// The state that all handovers of a worker share.
pub(in crate::worker) struct Handovers {
    pub(in crate::worker) has_durable_retries: bool,
    pub(in crate::worker) holds_keys: bool,
    pub(in crate::worker) storing: Storing,
    pub(in crate::worker) is_strict: bool,
    /// Whether a lookup for each message replaces the load of all held keys for each assignment.
    pub(in crate::worker) looks_up_keys: bool,
    pub(in crate::worker) held: HeldKeys,
    pub(in crate::worker) capacity: Capacity,
    pub(in crate::worker) awaited_claims: AwaitedClaims,
    pub(in crate::worker) calls: Calls,
    pub(in crate::worker) unsynced: Unsynced,
}

/// The handover of one delivery.
#[derive(Default)]
pub(in crate::worker) struct HandoverState {
    /// Whether the store has an entry for the message. `None` if that is unknown.
    pub(in crate::worker) is_stored: Option<bool>,
    /// Set once the message was found unfinished and without an entry, so that its later claims need not ask again.
    pub(in crate::worker) was_only_in_broker: bool,
    /// Set for a follower that the store did not take, until a claim has found out why.
    pub(in crate::worker) was_refused: bool,
    /// The order hash that a lookup for this delivery has found not to be blocked.
    pub(in crate::worker) free_order: Option<u64>,
    pub(in crate::worker) history: Option<Box<History>>,
    pub(in crate::worker) issue: Option<Hold>,
}

/// What the worker knows about the key that a message holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::worker) enum KeyState {
    /// No earlier message of it waits in the store, or the message holds no key.
    Free,
    /// An earlier message of it may be waiting in the store.
    Held,
    /// The held keys of the message's assignment are not loaded yet.
    NotLoaded,
    /// The message needs a lookup of its own.
    NotLookedUp,
}

impl Handovers {
    /// Returns `None` if the worker neither stores a broker's messages nor waits for stored ones.
    pub(in crate::worker) fn new(flow: &Flow, lanes: Lanes) -> Option<Self> {
        let retries = flow.retries.durable;
        let storing = flow.retries.storing();
        let holds_keys = flow.order_rule.holds_keys(lanes);
        let is_needed = (retries.is_some() || holds_keys) && queue_store(flow).is_ok();
        (is_needed && is_consumer_queue(&flow.queue)).then(|| Self {
            has_durable_retries: retries.is_some(),
            holds_keys,
            storing,
            is_strict: flow.order_rule.is_strict,
            looks_up_keys: (flow.is_own_loop && storing == Storing::Always)
                || storing == Storing::BehindHolders,
            held: HeldKeys::default(),
            capacity: Capacity::new(flow, retries.and_then(|retries| retries.limit)),
            awaited_claims: AwaitedClaims::default(),
            calls: Calls::default(),
            unsynced: Unsynced::default(),
        })
    }

    /// Returns whether the store may have messages that a delivery must follow, or is a duplicate of.
    pub(in crate::worker) fn may_have_stored(&self) -> bool {
        self.has_durable_retries || !self.held.is_empty()
    }

    const fn holds_whole_queue(&self, order: OrderingKey) -> bool {
        self.is_strict && matches!(order.held, HeldKey::Shared(_))
    }

    /// Returns whether an earlier message that one with this `order` must follow may be waiting in the store.
    fn is_held(&self, order: OrderingKey) -> bool {
        order.held.hash().is_some_and(|hash| self.held.contains(hash)) || self.is_held_by_other_key(order)
    }

    /// Returns whether a deployment without the strict order has left the message's own key held.
    fn is_held_by_other_key(&self, order: OrderingKey) -> bool {
        self.holds_whole_queue(order) && order.carried.is_some_and(|hash| self.held.contains(hash))
    }

    /// Returns whether `item` moves into the store if it must wait.
    pub(in crate::worker) fn stores(&self, item: &InFlight) -> bool {
        self.storing == Storing::Always
            || (item.is_near_limit() && self.stores_near_limit(item.message.order()))
    }

    /// Returns whether `item` moves into the store as a placeholder or a follower.
    pub(in crate::worker) fn stores_in_held_key(&self, item: &InFlight) -> bool {
        self.storing == Storing::BehindHolders || self.stores(item)
    }

    fn stores_near_limit(&self, order: OrderingKey) -> bool {
        match self.storing {
            Storing::Always => true,
            Storing::NearLimit if self.is_strict => {
                self.holds_whole_queue(order) && !self.is_held_by_other_key(order)
            }
            Storing::NearLimit => true,
            Storing::BehindHolders | Storing::Never => false,
        }
    }

    /// Returns whether a message with this `order` moves into the store before it runs, if it is near its limit.
    pub(in crate::worker) fn stores_on_arrival(&self, order: OrderingKey) -> bool {
        order.held != HeldKey::None && self.stores_near_limit(order) && self.capacity.check().is_ok()
    }
}

impl Shared {
    /// Returns the worker's handovers if they apply to `item` now.
    pub(in crate::worker) fn handovers_for(&self, item: &InFlight) -> Option<&Handovers> {
        self.held_keys_for(item).filter(|handovers| handovers.may_have_stored())
    }

    /// Like [`handovers_for`](Self::handovers_for), but also before the held keys are known. Stored messages run only
    /// under `Enforce`.
    pub(in crate::worker) fn held_keys_for(&self, item: &InFlight) -> Option<&Handovers> {
        self.handover.as_ref().filter(|_| !item.message.is_queued() && self.flow.mode.get().is_enforced())
    }
}

impl InFlight {
    /// Returns what is known about its key, if the held keys of its assignment are loaded.
    pub(in crate::worker) fn key_state(&self) -> KeyState {
        let handovers = self.shared.handovers_for(self).filter(|handovers| !handovers.held.is_empty());
        if handovers.is_some_and(|handovers| handovers.is_held(self.message.order())) {
            KeyState::Held
        } else if self.order_to_look_up().is_some() {
            KeyState::NotLookedUp
        } else {
            KeyState::Free
        }
    }

    /// Returns whether an earlier message of its key may be waiting in the store.
    pub(in crate::worker) fn is_follower(&self) -> bool {
        self.key_state() == KeyState::Held && self.message.dedup_key().is_some()
    }

    /// Returns whether it is ordered and near its delivery limit, so that it moves into the store before it runs.
    pub(in crate::worker) fn must_leave_broker(&self) -> bool {
        let stores_it = |handovers: &Handovers| handovers.stores_on_arrival(self.message.order());
        self.is_near_limit() && self.shared.handovers_for(self).is_some_and(stores_it) && self.can_hand_over()
    }

    /// Returns whether the held keys of its assignment have yet to be loaded.
    pub(in crate::worker) fn lacks_held_keys(&self) -> bool {
        self.shared.held_keys_for(self).is_some_and(|handovers| {
            handovers.holds_keys
                && !handovers.looks_up_keys
                && !handovers.held.are_loaded(&self.assignment, self.position())
        })
    }

    /// Returns the hash of its key, if the store must be asked about that before it starts.
    pub(in crate::worker) fn order_to_look_up(&self) -> Option<u64> {
        let handovers = self.shared.handovers_for(self).filter(|handovers| handovers.looks_up_keys)?;
        let order = self.held_key().hash()?;
        (self.handover.free_order != Some(order) && !handovers.held.contains(order)).then_some(order)
    }

    /// Returns whether a handover is likely to succeed.
    pub(in crate::worker) fn may_move_into_store(&self) -> bool {
        self.shared.handovers_for(self).is_some_and(|handovers| {
            handovers.stores(self) && self.can_hand_over() && handovers.capacity.check().is_ok()
        })
    }

    /// Like [`may_move_into_store`](Self::may_move_into_store), for a follower.
    pub(in crate::worker) fn may_follow_into_store(&self) -> bool {
        self.shared.handovers_for(self).is_some_and(|handovers| {
            handovers.stores_in_held_key(self) && self.can_hand_over() && handovers.capacity.check().is_ok()
        })
    }

    fn is_near_limit(&self) -> bool {
        self.content.loaded().is_some_and(|delivery| delivery.marks().is_near_limit)
    }

    pub(in crate::worker) fn can_hand_over(&self) -> bool {
        self.ack.as_ref().is_some_and(|ack| ack.supports_handover())
    }
}

/// A worker whose messages stay at the broker needs no privileges on the queue. Without them, it has stored nothing.
pub(in crate::worker) fn means_nothing_stored(flow: &Flow, error: &StoreError) -> bool {
    !flow.retries.relies_on_queue() && error.kind() == StoreErrorKind::Misuse
}

pub(in crate::worker) fn queue_store(flow: &Flow) -> Result<&dyn QueueStore, StoreError> {
    flow.client.store.queue().ok_or_else(crate::store::no_queue_error)
}
