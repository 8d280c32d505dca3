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
use crate::worker::intake::in_flight::InFlight;
use crate::worker::processing::turns::Turn;

pub(super) struct Batch(Mutex<BatchState>);

struct BatchState {
    remaining: Zip<IntoIter<InFlight>, IntoIter<Claimed>>,
    /// The number of tasks that are spawned but have not called `register_task` yet.
    spawned_tasks: usize,
    slots: OwnedSemaphorePermit,
    /// The turns of the remaining messages.
    turns: IntoIter<Turn>,
    /// The number of slots in use.
    running: usize,
}

impl BatchState {
    /// Frees unused slots once all messages have started, and returns whether there were any. If slots were freed
    /// earlier, one at a time, the dispatcher would make a claim call for each.
    fn free_slots(&mut self) -> bool {
        let unused = self.slots.num_permits().saturating_sub(self.running);
        self.remaining.len() == 0 && unused > 0 && self.slots.split(unused).is_some()
    }
}

impl Batch {
    pub(super) fn new(
        items: Vec<InFlight>,
        claims: Vec<Claimed>,
        slots: OwnedSemaphorePermit,
        turns: Vec<Turn>,
    ) -> Self {
        Self(Mutex::new(BatchState {
            remaining: items.into_iter().zip(claims),
            spawned_tasks: 1,
            slots,
            turns: turns.into_iter(),
            running: 0,
        }))
    }

    fn lock(&self) -> MutexGuard<'_, BatchState> {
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

    pub(super) fn next(&self) -> Option<(InFlight, Claimed, Slot<'_>)> {
        let mut state = self.lock();
        let (item, claimed) = state.remaining.next()?;
        state.running += 1;
        let slot = Slot {
            batch: self,
            freed_others: state.free_slots(),
            is_ordered: item.ticket.is_some(),
            _turn: state.turns.next(),
        };
        Some((item, claimed, slot))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lock().remaining.len() == 0
    }
}

/// The slot of one handler.
pub(super) struct Slot<'a> {
    batch: &'a Batch,
    /// Whether other slots were freed when this one was taken.
    pub(super) freed_others: bool,
    is_ordered: bool,
    _turn: Option<Turn>,
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let mut state = self.batch.lock();
        state.running -= 1;
        state.free_slots();
    }
}

impl Caller for Option<Slot<'_>> {
    /// Frees the slot, which is only needed while the handler runs and not while the outcome is written. An ordered
    /// message that has failed keeps it, as in a lane, so that the pause after a failure slows down other keys too.
    async fn before_write(&mut self, failure: Option<&mut AttemptError>) -> bool {
        self.take_if(|slot| failure.is_none() || !slot.is_ordered);
        true
    }
}
