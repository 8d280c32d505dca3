//! Remembers which lanes have slow handlers, and keeps them from taking every handler slot.
//!
//! Invariant: Slow lanes use every handler slot except the reserve.
//! Tested by `slow_lanes_use_every_slot_except_the_reserve`.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use tokio::sync::Semaphore;

use super::fair_semaphore::FairSemaphore;
use super::lane_id::LaneId;
use crate::worker::quota::{Amount, Scheduler};

/// A lane is slow if the handlers of its last turn took this long on average.
pub(in crate::worker) const SLOW_HANDLER: Duration = Duration::from_millis(250);
/// A lower concurrency has no reserve. It was chosen to match a scarce resource, which must remain fully usable.
const MIN_HANDLERS_FOR_RESERVE: usize = 32;
/// At this number all slow lanes are forgotten, because most record keys never return.
const MAX_REMEMBERED: usize = 16_384;

pub(in crate::worker) struct SlowLanes {
    /// A slow lane takes one of these permits before it waits for a slot. `None` if there is no reserve.
    pub(in crate::worker) permits: Option<FairSemaphore>,
    /// The hashes of the slow lanes. A lane's own state ends whenever the lane is empty.
    known: RwLock<HashSet<u64>>,
    hasher: RandomState,
}

impl SlowLanes {
    pub(in crate::worker) fn new(
        handlers: usize,
        fair: impl FnOnce(Arc<Semaphore>) -> FairSemaphore,
    ) -> Self {
        let reserve = Scheduler::new(Amount { messages: handlers, bytes: 0 }).reserve().messages;
        let permits = (handlers >= MIN_HANDLERS_FOR_RESERVE)
            .then(|| fair(Arc::new(Semaphore::new(handlers - reserve))));
        Self { permits, known: RwLock::default(), hasher: RandomState::new() }
    }

    pub(in crate::worker) fn contains(&self, lane: &LaneId) -> bool {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        !known.is_empty() && known.contains(&self.hasher.hash_one(lane))
    }

    pub(in crate::worker) fn record(&self, lane: &LaneId, is_slow: bool) {
        let hash = self.hasher.hash_one(lane);
        let mut known = self.known.write().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= MAX_REMEMBERED {
            known.clear();
        }
        if is_slow {
            known.insert(hash);
        } else {
            known.remove(&hash);
        }
    }
}
