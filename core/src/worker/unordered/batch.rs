//! Messages that were claimed together, and the tasks that share them.
//!
//! A task takes one after the other, so that handlers which end at once need no task each. Before it begins, it starts
//! helpers, which do the same: so no message waits for another's handler, whether that awaits, computes or blocks.

use std::iter::Zip;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::vec::IntoIter;

use tokio::sync::OwnedSemaphorePermit;

use crate::flow::claim::Claimed;
use crate::flow::{Caller, AttemptError};
use crate::worker::in_flight::InFlight;

pub(super) struct Batch(Mutex<BatchState>);

struct BatchState {
    left: Zip<IntoIter<InFlight>, IntoIter<Claimed>>,
    /// Tasks that are started and have not joined yet.
    coming: usize,
    slots: OwnedSemaphorePermit,
    /// How many of these are in use.
    running: usize,
}

impl BatchState {
    /// Only once all have started. Freed one by one, each would become a batch of its own. Whether any were.
    fn free_slots(&mut self) -> bool {
        let unused = self.slots.num_permits().saturating_sub(self.running);
        self.left.len() == 0 && unused > 0 && self.slots.split(unused).is_some()
    }
}

impl Batch {
    pub(super) fn new(items: Vec<InFlight>, claims: Vec<Claimed>, slots: OwnedSemaphorePermit) -> Self {
        Self(Mutex::new(BatchState { left: items.into_iter().zip(claims), coming: 1, slots, running: 0 }))
    }

    fn lock(&self) -> MutexGuard<'_, BatchState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A task begins. How many helpers it must start.
    ///
    /// Two at a time, and one more for each thread than there are messages: Tokio keeps the task that a thread started last
    /// for that thread, also while it blocks.
    pub(super) fn join(&self) -> usize {
        let threads = tokio::runtime::Handle::current().metrics().num_workers();
        let mut state = self.lock();
        let helpers = if state.left.len() > 1 && state.coming < state.left.len() + threads { 2 } else { 0 };
        state.coming = state.coming.saturating_sub(1) + helpers;
        helpers
    }

    pub(super) fn next(&self) -> Option<(InFlight, Claimed, Slot<'_>)> {
        let mut state = self.lock();
        let (item, claimed) = state.left.next()?;
        state.running += 1;
        Some((item, claimed, Slot { batch: self, freed_others: state.free_slots() }))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lock().left.len() == 0
    }
}

/// The slot of one handler.
pub(super) struct Slot<'a> {
    batch: &'a Batch,
    /// Other slots were freed as it was taken.
    pub(super) freed_others: bool,
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let mut state = self.batch.lock();
        state.running -= 1;
        state.free_slots();
    }
}

impl Caller for Option<Slot<'_>> {
    /// A slot is for running: it is free again while the outcome is on its way to the disk.
    async fn before_write(&mut self, _: Option<&mut AttemptError>) -> bool {
        *self = None;
        true
    }
}
