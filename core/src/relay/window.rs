//! A dispatcher's buffer of queue entries, organized as one chain per ordering key. Only the head of a chain is ever
//! in flight.
//!
//! A chain whose head was not confirmed is marked as stopped, but is removed only when the next store call starts.
//! The reason is that a call in flight skips the chain's entries, and can return later entries with the same ordering
//! key. If the chain were already removed, those entries would start a new chain and be delivered out of order.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::store::queue::{EntryLocation, MAX_RUN, Shard, Taken, Verdict};

/// The limit on the total size of the buffered message bodies.
const MAX_BYTES: usize = 32 << 20;

/// A queue entry, and the time at which it was read.
#[derive(Clone)]
pub(super) struct WindowEntry {
    pub(super) taken: Taken,
    taken_at: Duration,
    /// When a delivery of this entry last found the destination unavailable.
    pub(super) down_at: Option<Duration>,
}

impl WindowEntry {
    pub(super) fn age(&self, now: Duration) -> Duration {
        self.taken.age.saturating_add(now.saturating_sub(self.taken_at))
    }
}

struct Chain {
    entries: VecDeque<WindowEntry>,
    is_stopped: bool,
}

pub(super) struct Window {
    /// The maximum number of buffered entries.
    capacity: usize,
    /// The chains, by the hash of their ordering key.
    chains: BTreeMap<u64, Chain>,
    /// The chains whose heads are ready for delivery.
    ready: VecDeque<u64>,
    /// The verdicts (the results of deliveries) that the next store call writes.
    verdicts: Vec<(EntryLocation, Verdict)>,
    any_stopped: bool,
}

/// The verdicts that the next store call writes, and the limits for the entries that it reads.
pub(super) struct StoreBatch {
    pub(super) verdicts: Vec<(EntryLocation, Verdict)>,
    /// The sequence numbers of the entries that are already buffered.
    pub(super) skip: Vec<u64>,
    pub(super) limit: usize,
    pub(super) bytes: usize,
}

impl Window {
    pub(super) fn new(concurrency: usize) -> Self {
        let capacity = (2 * concurrency).max(1024);
        Self {
            capacity,
            chains: BTreeMap::new(),
            ready: VecDeque::new(),
            verdicts: Vec::new(),
            any_stopped: false,
        }
    }

    pub(super) fn add(&mut self, taken: Taken, now: Duration) {
        let (order, entry) = (taken.place.order, WindowEntry { taken, taken_at: now, down_at: None });
        match self.chains.entry(order) {
            Entry::Occupied(chain) => chain.into_mut().entries.push_back(entry),
            Entry::Vacant(vacant) => {
                vacant.insert(Chain { entries: VecDeque::from([entry]), is_stopped: false });
                self.ready.push_back(order);
            }
        }
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns the next ready head. The caller must hand it back with [`finish_head`](Self::finish_head) or
    /// [`requeue`](Self::requeue).
    pub(super) fn next_ready_head(&mut self) -> Option<WindowEntry> {
        self.chains.get(&self.ready.pop_front()?)?.entries.front().cloned()
    }

    /// Moves the best head for probing a paused destination to the front. That is the newest head that has never
    /// found the destination unavailable, or else the head that did so longest ago. This prevents a message that
    /// always fails from being the only probe.
    pub(super) fn choose_probe(&mut self) {
        let down_at = |order: &u64| self.chains.get(order)?.entries.front()?.down_at;
        let best = self
            .ready
            .iter()
            .enumerate()
            .rev()
            .min_by_key(|(_, order)| down_at(order))
            .map(|(index, _)| index);
        self.ready.rotate_left(best.unwrap_or_default());
    }

    /// Returns all ready heads that match `wanted`. The caller must hand each one back, as for
    /// [`next_ready_head`](Self::next_ready_head).
    pub(super) fn extract_ready_heads(&mut self, wanted: impl Fn(&WindowEntry) -> bool) -> Vec<WindowEntry> {
        let mut found = Vec::new();
        self.ready.retain(|order| {
            let head =
                self.chains.get(order).and_then(|chain| chain.entries.front()).filter(|head| wanted(head));
            found.extend(head.cloned());
            head.is_none()
        });
        found
    }

    /// Makes a head ready again after its delivery found the destination unavailable.
    pub(super) fn requeue(&mut self, head: EntryLocation, now: Duration) {
        if let Some(entry) = self.chains.get_mut(&head.order).and_then(|chain| chain.entries.front_mut()) {
            entry.down_at = Some(now);
        }
        self.ready.push_back(head.order);
    }

    /// Records the verdict for a head. Only `Done` lets the chain continue, because any other verdict must be durable
    /// first. Without a verdict, the head is read from the store again.
    pub(super) fn finish_head(&mut self, head: EntryLocation, verdict: Option<Verdict>) {
        let Entry::Occupied(mut chain) = self.chains.entry(head.order) else { return };
        if verdict != Some(Verdict::Done) {
            (chain.get_mut().is_stopped, self.any_stopped) = (true, true);
        } else if chain.get().entries.len() == 1 {
            chain.remove();
        } else {
            chain.get_mut().entries.pop_front();
            self.ready.push_back(head.order);
        }
        self.verdicts.extend(verdict.map(|verdict| (head, verdict)));
    }

    /// Returns whether [`next_batch`](Self::next_batch) has verdicts to store or stopped chains to remove.
    pub(super) fn needs_store_call(&self) -> bool {
        self.any_stopped || !self.verdicts.is_empty()
    }

    pub(super) fn has_entries_in(&self, shard: Shard) -> bool {
        self.entries().any(|entry| entry.taken.place.shard == shard)
    }

    fn entries(&self) -> impl Iterator<Item = &WindowEntry> {
        self.chains.values().flat_map(|chain| &chain.entries)
    }

    fn bytes(&self) -> usize {
        self.entries().map(|entry| entry.taken.body.len()).sum()
    }

    /// Prepares the next store call. No other call may be in flight, and the verdicts must be stored before new
    /// entries are read.
    pub(super) fn next_batch(&mut self) -> StoreBatch {
        if std::mem::take(&mut self.any_stopped) {
            self.chains.retain(|_, chain| !chain.is_stopped);
        }
        // An ordering key with a backlog is delivered one entry at a time and would fill the window. Defer it with a
        // delay of zero, so that the store returns at most `MAX_RUN` of its entries at a time.
        if self.entries().count() > self.capacity / 2 {
            for Chain { entries, .. } in
                self.chains.values_mut().filter(|chain| chain.entries.len() > MAX_RUN)
            {
                entries.truncate(1);
                let defer = |WindowEntry { taken, .. }: &WindowEntry| {
                    (taken.place, Verdict::Wait { delay: Duration::ZERO, history: taken.history.clone() })
                };
                self.verdicts.extend(entries.front().map(defer));
            }
        }
        let mut skip: Vec<_> = self.entries().map(|entry| entry.taken.place.number).collect();
        skip.sort_unstable();
        let (limit, bytes) =
            (self.capacity.saturating_sub(skip.len()), MAX_BYTES.saturating_sub(self.bytes()));
        StoreBatch { verdicts: std::mem::take(&mut self.verdicts), skip, limit, bytes }
    }

    /// Restores verdicts that a failed store call may not have stored.
    pub(super) fn restore_verdicts(&mut self, verdicts: Vec<(EntryLocation, Verdict)>) {
        self.verdicts.splice(..0, verdicts);
    }
}
