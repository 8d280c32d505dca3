//! The entries that a route has taken, as one chain for each ordering key. Only the head of a chain is ever under way.
//!
//! A chain that can't go on is stopped, and leaves only as the next call of the store begins. A call that is under way skips
//! its entries, and can bring later ones of its key: these must not become a chain of their own.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::store::queue::{MAX_RUN, Place, Shard, Taken, Verdict};

const MAX_BYTES: usize = 32 << 20;

/// An entry, and when it was taken.
#[derive(Clone)]
pub(super) struct WindowEntry {
    pub(super) taken: Taken,
    taken_at: Duration,
    /// When its destination was down for it last.
    pub(super) down_at: Option<Duration>,
}

impl WindowEntry {
    pub(super) fn age(&self, now: Duration) -> Duration {
        self.taken.age.saturating_add(now.saturating_sub(self.taken_at))
    }
}

struct Chain {
    items: VecDeque<WindowEntry>,
    is_stopped: bool,
}

pub(super) struct Window {
    size: usize,
    chains: BTreeMap<u64, Chain>,
    /// Chains whose heads wait for their turn.
    ready: VecDeque<u64>,
    verdicts: Vec<(Place, Verdict)>,
    any_stopped: bool,
}

/// What the next call of the store says, and what it may bring.
pub(super) struct StoreBatch {
    pub(super) verdicts: Vec<(Place, Verdict)>,
    pub(super) skip: Vec<u64>,
    pub(super) limit: usize,
    pub(super) bytes: usize,
}

impl Window {
    pub(super) fn new(at_once: usize) -> Self {
        let size = (2 * at_once).max(1024);
        Self {
            size,
            chains: BTreeMap::new(),
            ready: VecDeque::new(),
            verdicts: Vec::new(),
            any_stopped: false,
        }
    }

    pub(super) fn add(&mut self, taken: Taken, now: Duration) {
        let (order, item) = (taken.place.order, WindowEntry { taken, taken_at: now, down_at: None });
        match self.chains.entry(order) {
            Entry::Occupied(chain) => chain.into_mut().items.push_back(item),
            Entry::Vacant(free) => {
                free.insert(Chain { items: VecDeque::from([item]), is_stopped: false });
                self.ready.push_back(order);
            }
        }
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// The next head. It must come back by [`end`](Self::end) or [`requeue`](Self::requeue).
    pub(super) fn next(&mut self) -> Option<WindowEntry> {
        self.chains.get(&self.ready.pop_front()?)?.items.front().cloned()
    }

    /// The next is the newest head that has not found its destination down, or else the one that did so longest ago: one that
    /// fails each time must not be the only one that is tried.
    pub(super) fn choose_probe(&mut self) {
        let down_at = |order: &u64| self.chains.get(order)?.items.front()?.down_at;
        let best =
            self.ready.iter().enumerate().rev().min_by_key(|(_, order)| down_at(order)).map(|(index, _)| index);
        self.ready.rotate_left(best.unwrap_or_default());
    }

    /// Takes out the heads that wait and are `wanted`, as [`next`](Self::next) would.
    pub(super) fn extract(&mut self, wanted: impl Fn(&WindowEntry) -> bool) -> Vec<WindowEntry> {
        let mut found = Vec::new();
        self.ready.retain(|order| {
            let head =
                self.chains.get(order).and_then(|chain| chain.items.front()).filter(|head| wanted(head));
            found.extend(head.cloned());
            head.is_none()
        });
        found
    }

    /// It has found its destination down.
    pub(super) fn requeue(&mut self, head: Place, now: Duration) {
        if let Some(item) = self.chains.get_mut(&head.order).and_then(|chain| chain.items.front_mut()) {
            item.down_at = Some(now);
        }
        self.ready.push_back(head.order);
    }

    /// Only `Done` lets the chain go on: any other verdict must be durable first. Without one the head is taken anew.
    pub(super) fn end(&mut self, head: Place, verdict: Option<Verdict>) {
        let Entry::Occupied(mut chain) = self.chains.entry(head.order) else { return };
        if verdict != Some(Verdict::Done) {
            (chain.get_mut().is_stopped, self.any_stopped) = (true, true);
        } else if chain.get().items.len() == 1 {
            chain.remove();
        } else {
            chain.get_mut().items.pop_front();
            self.ready.push_back(head.order);
        }
        self.verdicts.extend(verdict.map(|verdict| (head, verdict)));
    }

    /// Whether an [`next_batch`](Self::next_batch) has anything to say or to let go.
    pub(super) fn needs_store_call(&self) -> bool {
        self.any_stopped || !self.verdicts.is_empty()
    }

    pub(super) fn has_entries_in(&self, shard: Shard) -> bool {
        self.items().any(|item| item.taken.place.shard == shard)
    }

    fn items(&self) -> impl Iterator<WindowEntry = &WindowEntry> {
        self.chains.values().flat_map(|chain| &chain.items)
    }

    fn bytes(&self) -> usize {
        self.items().map(|item| item.taken.body.len()).sum()
    }

    /// Only while no call is under way. Nothing may be taken before these verdicts are stored.
    pub(super) fn next_batch(&mut self) -> StoreBatch {
        if std::mem::take(&mut self.any_stopped) {
            self.chains.retain(|_, chain| !chain.is_stopped);
        }
        // A key with a backlog goes one by one, and would fill the window. From aside it comes in short runs.
        if self.items().count() > self.size / 2 {
            for Chain { items, .. } in self.chains.values_mut().filter(|chain| chain.items.len() > MAX_RUN) {
                items.truncate(1);
                let defer = |WindowEntry { taken, .. }: &WindowEntry| {
                    (taken.place, Verdict::Wait { delay: Duration::ZERO, history: taken.history.clone() })
                };
                self.verdicts.extend(items.front().map(defer));
            }
        }
        let mut skip: Vec<_> = self.items().map(|item| item.taken.place.number).collect();
        skip.sort_unstable();
        let (limit, bytes) = (self.size.saturating_sub(skip.len()), MAX_BYTES.saturating_sub(self.bytes()));
        StoreBatch { verdicts: std::mem::take(&mut self.verdicts), skip, limit, bytes }
    }

    /// Verdicts that were not stored, or may not have been.
    pub(super) fn restore_verdicts(&mut self, verdicts: Vec<(Place, Verdict)>) {
        self.verdicts.splice(..0, verdicts);
    }
}
