//! Decides where a message waits. If that location does not take it, the message stays in the worker.

use crate::flow::Order;
use crate::store::queued_entry::EntryKind;
use crate::worker::state::in_flight::InFlight;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::worker) enum WaitLocation {
    /// It moves from its broker into the store, and is acknowledged.
    Handover,
    /// Its entry returns to the store, which blocks its key.
    Store,
    /// It is requeued with a delay, at its broker or in its job queue.
    Requeue,
    /// It stays in flight, and blocks its lane if it has one.
    Worker,
}

/// What a message waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::worker) enum Cause {
    /// The end of its backoff, or of the delay that its handler asked for.
    Retry {
        is_long: bool,
    },
    /// Another run, after a failure that the mode does not count.
    UncountedRetry,
    /// A duplicate in this process, whose end wakes it.
    LocalDuplicate,
    RemoteDuplicate {
        is_long: bool,
    },
    /// The confirmation of its dead letter.
    DeadLetter {
        is_long: bool,
    },
    /// The end of a fault, such as an unavailable store.
    Fault,
}

/// Where a message came from.
#[derive(Clone, Copy, Debug)]
pub(in crate::worker) enum Origin {
    Broker { may_hand_over: bool },
    Queue { kind: EntryKind, waits_in_store: bool },
}

pub(in crate::worker) const fn choose(origin: Origin, cause: Cause, order: Order) -> WaitLocation {
    match (origin, cause, order) {
        // Pending dead letters must not use up the slots of the stored messages.
        (Origin::Queue { kind: EntryKind::Stored, .. }, Cause::DeadLetter { is_long: true }, _) => {
            WaitLocation::Store
        }
        (_, Cause::Fault | Cause::DeadLetter { .. } | Cause::LocalDuplicate, _) => WaitLocation::Worker,
        (Origin::Queue { waits_in_store: true, .. }, ..) => WaitLocation::Store,
        (Origin::Broker { may_hand_over: true }, Cause::Retry { .. }, _) => WaitLocation::Handover,
        // A lane keeps its head, to preserve the order.
        (_, Cause::Retry { is_long: true } | Cause::RemoteDuplicate { is_long: true }, Order::Any) => {
            WaitLocation::Requeue
        }
        _ => WaitLocation::Worker,
    }
}

/// Returns whether a message that stays in the worker may drop its content. Unordered messages that wait because of a
/// fault must cause backpressure instead.
pub(super) const fn may_offload(cause: Cause, order: Order) -> bool {
    !matches!((cause, order), (Cause::Fault | Cause::DeadLetter { .. }, Order::Any))
}

impl InFlight {
    pub(in crate::worker) fn origin(&self, may_hand_over: bool) -> Origin {
        self.message.queued().map_or(Origin::Broker { may_hand_over }, |entry| Origin::Queue {
            kind: entry.kind,
            waits_in_store: entry.waits_in_store,
        })
    }
}
