//! Remembers the confirmed deliveries whose entries may still be in the store, so that a restart of the store's server
//! causes no duplicates.
//!
//! A dispatcher drops its verdicts when the server changes, because they name entries only by number. An entry on the
//! new server that has both the number and the ID of a confirmed one is the same message.

use std::collections::HashMap;

use crate::store::queue::{EntryId, Taken};

/// Entries that the new server lacks never return, so the list starts anew at this length.
const MAX_CARRIED_OVER: usize = 100_000;

#[derive(Default)]
pub(super) struct Confirmed {
    /// The entries of the current server whose removal is not stored yet, oldest first, each after its ordering key.
    unstored: Vec<(u64, (u64, EntryId))>,
    /// How many of them the latest store call removes.
    in_call: usize,
    /// The entries of earlier servers, by their ordering key.
    carried_over: HashMap<u64, Vec<(u64, EntryId)>>,
}

impl Confirmed {
    pub(super) fn record(&mut self, taken: &Taken) {
        self.unstored.push((taken.place.order, (taken.place.number, taken.id)));
    }

    /// Records an entry that was read from an earlier server.
    pub(super) fn record_earlier(&mut self, taken: &Taken) {
        self.carried_over.entry(taken.place.order).or_default().push((taken.place.number, taken.id));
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
        for (order, entry) in self.unstored.drain(..) {
            self.carried_over.entry(order).or_default().push(entry);
        }
        self.in_call = 0;
    }

    /// Returns whether `taken` was confirmed after a read from an earlier server. It then counts as confirmed on this one.
    pub(super) fn adopt(&mut self, taken: &Taken) -> bool {
        let Some(mut entries) = self.carried_over.remove(&taken.place.order) else { return false };
        // If an earlier message of the key is delivered again, the later ones must follow it again.
        let entry = (taken.place.number, taken.id);
        let Some(index) = entries.iter().position(|confirmed| *confirmed == entry) else { return false };
        entries.remove(index);
        if !entries.is_empty() {
            self.carried_over.insert(taken.place.order, entries);
        }
        self.record(taken);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::claim::Fence;
    use crate::store::queue::{EntryLocation, Shard};

    fn taken(number: u8) -> Taken {
        let shard = Shard { number: 0, fence: Fence::default() };
        Taken {
            place: EntryLocation { shard, number: number.into(), order: 7 },
            id: EntryId::from_bytes([number; 16]),
            body: Default::default(),
            age: Default::default(),
            history: Default::default(),
        }
    }

    #[test]
    fn confirmed_message_is_skipped_unless_an_earlier_one_of_its_key_returns() {
        for (first, expected) in [(1, vec![false, false, false]), (2, vec![true, true])] {
            let mut confirmed = Confirmed::default();
            confirmed.record(&taken(2));
            confirmed.record(&taken(3));
            confirmed.record_new_server();
            assert_eq!(Vec::from_iter((first..=3).map(|number| confirmed.adopt(&taken(number)))), expected);
        }
    }
}
