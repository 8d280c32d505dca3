//! A destination's delivery slots, and the choice of the head that gets the next one.
//!
//! The slots are shared among addresses if the destination has a limit per address, and otherwise among ordering keys.
//!
//! Invariant: The backlog of an ordering key or address leaves no slot idle and delays no newcomer.
//! Tested by `random_backlogs_leave_no_slot_idle_and_delay_no_newcomer`.

use std::collections::VecDeque;

use super::addresses::{Addresses, Head};
use super::chain::{Chain, LoadedEntry};
use crate::scheduler::{Amount, Scheduler, Standing};

/// Returns whether a message is so small that it needs only a slot to start, however many bytes are in flight.
pub(super) const fn is_small(bytes: usize) -> bool {
    bytes <= 32 << 10
}

/// Returns the bytes that count against the limit of the slots. The read-ahead buffer limits those of
/// small messages.
const fn counted(bytes: usize) -> usize {
    if is_small(bytes) { 0 } else { bytes }
}

pub(super) struct Slots {
    scheduler: Scheduler,
    /// The number of deliveries in flight that started as [`Standing::Backlogged`].
    backlogged: usize,
    keys: VecDeque<Head>,
    slow_keys: VecDeque<Head>,
    pub(super) addresses: Addresses,
}

impl Slots {
    pub(super) fn new(limit: Amount) -> Self {
        Self {
            scheduler: Scheduler::new(limit),
            backlogged: 0,
            keys: Default::default(),
            slow_keys: Default::default(),
            addresses: Default::default(),
        }
    }

    /// Makes the head of `chain` ready, if it is loaded.
    pub(super) fn push(&mut self, chain: &Chain) {
        let Some(LoadedEntry { taken, address, .. }) = chain.loaded.front() else { return };
        let head = Head { order: taken.place.order, bytes: taken.body.len() };
        // A single slot has no reserve, so all keys take turns.
        let is_slow = (chain.is_slow || taken.history.postponed > 0) && self.scheduler.reserve().messages > 0;
        match address {
            Some(id) => self.addresses.push(*id, taken.place.number, head),
            None if is_slow => self.slow_keys.push_back(head),
            None => self.keys.push_back(head),
        }
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.keys.is_empty() || !self.slow_keys.is_empty() || self.addresses.has_ready()
    }

    pub(super) fn has_free(&self) -> bool {
        self.scheduler.free().messages > 0
    }

    /// Removes the next head that may start.
    pub(super) fn pop(&mut self) -> Option<(Head, Standing)> {
        let scheduler = self.scheduler;
        if !self.has_free() {
            return None;
        }
        let may_start = |bytes| is_small(bytes) || scheduler.may_take(Standing::Newcomer, bytes);
        let key = self.keys.iter().position(|head| may_start(head.bytes));
        if key.is_none() && !self.addresses.has_newcomer(may_start) {
            let fits = |bytes| scheduler.may_take(Standing::Backlogged, bytes);
            return if fits(0) { self.pop_backlogged(fits) } else { None };
        }
        // Newcomers go first, but a steady stream of them must not starve the others.
        if self.backlogged < scheduler.reserve().messages.div_ceil(2)
            && let Some(next) =
                self.pop_backlogged(|bytes| bytes <= (scheduler.free() - scheduler.reserve()).bytes)
        {
            return Some(next);
        }
        let head = match key {
            Some(index) => self.keys.remove(index),
            None => self.addresses.pop(Standing::Newcomer, may_start),
        };
        Some((head?, Standing::Newcomer))
    }

    /// Removes the last large heads of ordering keys, up to a total of `bytes`.
    pub(super) fn shed_keys(&mut self, mut bytes: usize) -> Vec<Head> {
        let mut shed = Vec::new();
        for heads in [&mut self.slow_keys, &mut self.keys] {
            while let Some(index) =
                heads.iter().rposition(|head| !is_small(head.bytes) && head.bytes <= bytes)
                && let Some(head) = heads.remove(index)
            {
                bytes -= head.bytes;
                shed.push(head);
            }
        }
        shed
    }

    fn pop_backlogged(&mut self, fits: impl Fn(usize) -> bool) -> Option<(Head, Standing)> {
        let fits = |bytes| fits(counted(bytes));
        let head = match self.slow_keys.iter().position(|head| fits(head.bytes)) {
            Some(index) => self.slow_keys.remove(index),
            None => self.addresses.pop(Standing::Backlogged, fits),
        };
        Some((head?, Standing::Backlogged))
    }

    /// Makes the last of the ordering keys with the lowest `cost` the next to start.
    pub(super) fn prefer<T: Ord>(&mut self, cost: impl Fn(&Head) -> T) {
        while let Some(head) = self.slow_keys.pop_back() {
            self.keys.push_front(head);
        }
        let best = self.keys.iter().enumerate().rev().min_by_key(|(_, head)| cost(head));
        self.keys.rotate_left(best.map_or(0, |(index, _)| index));
    }

    pub(super) fn retain(&mut self, mut keep: impl FnMut(&Head) -> bool) {
        self.keys.retain(&mut keep);
        self.slow_keys.retain(&mut keep);
        self.addresses.retain(keep);
    }

    pub(super) fn take(&mut self, entry: &LoadedEntry, standing: Standing) {
        self.scheduler.take(Amount::of_one(counted(entry.amount().bytes)));
        self.backlogged += usize::from(standing == Standing::Backlogged);
        entry.address.into_iter().for_each(|id| self.addresses.record_start(id));
    }

    pub(super) fn release(&mut self, entry: &LoadedEntry, standing: Standing) {
        self.scheduler.release(Amount::of_one(counted(entry.amount().bytes)));
        self.backlogged -= usize::from(standing == Standing::Backlogged);
    }
}
