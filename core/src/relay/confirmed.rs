//! Remembers the confirmed deliveries whose entries may still be in the store, so that a restart of the store's server
//! causes no duplicates.
//!
//! A dispatcher drops its verdicts when the server changes, because they name entries only by number. An entry on the
//! new server that has both the number and the ID of a confirmed one is the same message.

use std::collections::HashSet;

use crate::store::queue::{EntryId, Taken};

/// Entries that the new server lacks never return, so the list starts anew at this length.
const MAX_CARRIED_OVER: usize = 100_000;

#[derive(Default)]
pub(super) struct Confirmed {
    /// The entries of the current server whose removal is not stored yet, oldest first.
    unstored: Vec<(u64, EntryId)>,
    /// How many of them the latest store call removes.
    in_call: usize,
    carried_over: HashSet<(u64, EntryId)>,
}

impl Confirmed {
    pub(super) fn record(&mut self, taken: &Taken) {
        self.unstored.push((taken.place.number, taken.id));
    }

    /// Records an entry that was read from an earlier server.
    pub(super) fn record_earlier(&mut self, taken: &Taken) {
        self.carried_over.insert((taken.place.number, taken.id));
    }

    pub(super) const fn record_call_start(&mut self) {
        self.in_call = self.unstored.len();
    }

    pub(super) fn record_call_success(&mut self) {
        self.unstored.drain(..std::mem::take(&mut self.in_call));
    }

    pub(super) fn record_new_server(&mut self) {
        if self.carried_over.len() >= MAX_CARRIED_OVER {
            self.carried_over.clear();
        }
        self.carried_over.extend(self.unstored.drain(..));
        self.in_call = 0;
    }

    /// Returns whether `taken` was confirmed after a read from an earlier server. It then counts as confirmed on this one.
    pub(super) fn adopt(&mut self, taken: &Taken) -> bool {
        let is_confirmed = self.carried_over.remove(&(taken.place.number, taken.id));
        if is_confirmed {
            self.record(taken);
        }
        is_confirmed
    }
}
