//! Distributes messages that were claimed together among tasks.
//!
//! A task takes one message after another, so handlers that return immediately don't need a task each. Before it
//! starts, it spawns helper tasks that do the same. As a result, no message waits for another message's handler,
//! whether that handler awaits, computes or blocks.

use std::iter::Zip;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::vec::IntoIter;

use tokio::sync::OwnedSemaphorePermit;

use crate::flow::claim::Claimed;
use crate::flow::{AttemptError, Caller};
use crate::worker::state::fair_semaphore::PartitionShare;
use crate::worker::state::in_flight::InFlight;

pub(super) struct ClaimGroup(Mutex<GroupState>);

struct GroupState {
    remaining: Zip<IntoIter<InFlight>, IntoIter<Claimed>>,
    /// The number of tasks that are spawned but have not called `register_task` yet.
    spawned_tasks: usize,
    slots: OwnedSemaphorePermit,
    /// The partition shares of the remaining messages.
    shares: IntoIter<PartitionShare>,
    /// The number of slots in use.
    running: usize,
}

impl GroupState {
    /// Frees unused slots once all messages have started, and returns whether there were any. If slots were freed
    /// earlier, one at a time, the dispatcher would make a claim call for each.
    fn free_slots(&mut self) -> bool {
        let unused = self.slots.num_permits().saturating_sub(self.running);
        self.remaining.len() == 0 && unused > 0 && self.slots.split(unused).is_some()
    }
}

impl ClaimGroup {
    pub(super) fn new(
        items: Vec<InFlight>,
        claims: Vec<Claimed>,
        slots: OwnedSemaphorePermit,
        shares: Vec<PartitionShare>,
    ) -> Self {
        Self(Mutex::new(GroupState {
            remaining: items.into_iter().zip(claims),
            spawned_tasks: 1,
            slots,
            shares: shares.into_iter(),
            running: 0,
        }))
    }

    fn lock(&self) -> MutexGuard<'_, GroupState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a task that is starting, and returns how many helper tasks it must spawn.
    ///
    /// Helpers are spawned two at a time, up to one per message plus one per thread. The surplus is needed because
    /// Tokio pins the most recently spawned task to its thread, even while that thread blocks.
    pub(super) fn register_task(&self) -> usize {
        let threads = tokio::runtime::Handle::current().metrics().num_workers();
        let mut state = self.lock();
        let helpers = if state.remaining.len() > 1 && state.spawned_tasks < state.remaining.len() + threads {
            2
        } else {
            0
        };
        state.spawned_tasks = state.spawned_tasks.saturating_sub(1) + helpers;
        helpers
    }

    pub(super) fn next(&self) -> Option<(InFlight, Claimed, HandlerSlot<'_>)> {
        let mut state = self.lock();
        let (item, claimed) = state.remaining.next()?;
        state.running += 1;
        let slot = HandlerSlot {
            group: self,
            freed_others: state.free_slots(),
            is_ordered: item.ticket.is_some(),
            _share: state.shares.next(),
        };
        Some((item, claimed, slot))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lock().remaining.len() == 0
    }
}

/// The slot of one handler.
pub(super) struct HandlerSlot<'a> {
    group: &'a ClaimGroup,
    /// Whether other slots were freed when this one was taken.
    pub(super) freed_others: bool,
    is_ordered: bool,
    _share: Option<PartitionShare>,
}

impl Drop for HandlerSlot<'_> {
    fn drop(&mut self) {
        let mut state = self.group.lock();
        state.running -= 1;
        state.free_slots();
    }
}

impl Caller for Option<HandlerSlot<'_>> {
    /// Frees the slot, which is only needed while the handler runs and not while the outcome is written. An ordered
    /// message that has failed keeps it, as in a lane, so that the pause after a failure slows down other keys too.
    async fn before_write(&mut self, failure: Option<&mut AttemptError>) -> bool {
        self.take_if(|slot| failure.is_none() || !slot.is_ordered);
        true
    }
}
