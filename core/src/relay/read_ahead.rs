//! A dispatcher's read-ahead buffer of queue entries, organized as one [`Chain`] per ordering key.
//!
//! Backlogs may fill the buffer while it drains quickly, because reading past them costs the store as much as
//! delivering them. Once it is congested, they are limited to half of the free capacity: the backlog of an address is
//! [parked](super::parking), and that of an ordering key is [unloaded](super::chain).
//!
//! A chain whose head was not confirmed is marked as stopped, but is removed only when the next store call starts.
//! The reason is that a call in flight skips the chain's entries, and can return later entries with the same ordering
//! key. If the chain were already removed, those entries would start a new chain and be delivered out of order.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64;

use super::age_limit::AgeLimit;
use super::chain::{Chain, LoadedEntry};
use super::ramp::SLOW_AFTER;
use super::slots::{Slots, is_small};
use super::{DeliveryPolicy, Undelivered};
use crate::outbox::Content;
use crate::scheduler::{Amount, Scheduler, Standing};
use crate::store::queue::{EntryLocation, MAX_RUN, Shard, Taken, Verdict};

/// The limit on the total size of the buffered message bodies.
const MAX_BYTES: usize = 32 << 20;
/// A congested buffer reads this much more, to find small messages behind large ones. Large heads that can't start are
/// parked or unloaded, so that they don't keep this reserve.
const RESERVE_BYTES: usize = 16 << 20;
/// With this many unloaded entries, the dispatcher reads no further ahead, because each store call has to skip them all.
const MAX_UNLOADED: usize = 1024 * MAX_RUN;

pub(super) struct ReadAhead {
    limit: Amount,
    age_limit: AgeLimit,
    max_per_address: Option<usize>,
    /// The chains, by the hash of their ordering key.
    chains: BTreeMap<u64, Chain>,
    pub(super) slots: Slots,
    /// The keys whose delivery in flight was [forgotten](Self::forget_entries). Their new chains wait for its end.
    forgotten: BTreeSet<u64>,
    /// The verdicts (the results of deliveries) that the next store call writes.
    verdicts: Vec<(EntryLocation, Verdict)>,
    any_stopped: bool,
    has_warned_of_shared_key: bool,
    /// Whether the latest store call had to skip thousands of unloaded entries.
    pub(super) is_costly_to_read: bool,
}

/// The verdicts that the next store call writes, and the limits for the entries that it reads.
pub(super) struct StoreBatch {
    pub(super) verdicts: Vec<(EntryLocation, Verdict)>,
    /// The sequence numbers of the entries that the store must not return.
    pub(super) skip: Vec<u64>,
    pub(super) limit: usize,
    pub(super) bytes: usize,
}

#[derive(Default)]
struct Usage {
    heads: Amount,
    tails: Amount,
    unloaded: usize,
}

impl ReadAhead {
    pub(super) fn new(policy: &DeliveryPolicy, age_limit: AgeLimit, max_per_address: Option<usize>) -> Self {
        Self {
            limit: Amount { messages: (2 * policy.at_once).max(1024), bytes: MAX_BYTES },
            age_limit,
            max_per_address,
            chains: BTreeMap::new(),
            slots: Slots::new(Amount { messages: policy.at_once, bytes: MAX_BYTES }),
            forgotten: BTreeSet::new(),
            verdicts: Vec::new(),
            any_stopped: false,
            has_warned_of_shared_key: false,
            is_costly_to_read: false,
        }
    }

    pub(super) fn add(&mut self, taken: Taken, now: Duration) {
        let address =
            self.max_per_address.map(|_| xxh3_64(Content::decode_address(&taken.body).unwrap_or_default()));
        let is_busy = self.is_forgotten(taken.place);
        let chain = self.chains.entry(taken.place.order).or_insert_with(|| Chain::new(taken.place.shard));
        if chain.loaded.back().is_some_and(|previous| previous.address != address)
            && !std::mem::replace(&mut self.has_warned_of_shared_key, true)
        {
            tracing::warn!(
                id = %taken.id,
                "messages for different addresses share an ordering key, so an unavailable address blocks the others: \
                 send them with `in_order_per_address` instead of `in_order_of`"
            );
        }
        if chain.add(LoadedEntry { taken, taken_at: now, down_at: None, address }) && !is_busy {
            self.slots.push(chain);
        }
    }

    /// Forgets all entries and verdicts. `in_flight` has the keys of the deliveries that go on.
    pub(super) fn forget_entries(&mut self, in_flight: impl Iterator<Item = u64>) {
        self.chains.clear();
        self.verdicts.clear();
        self.slots.retain(|_| false);
        self.slots.addresses.forget_parked();
        self.forgotten = in_flight.collect();
    }

    /// Returns whether the delivery in flight for the key of `head` is of a forgotten entry.
    pub(super) fn is_forgotten(&self, head: EntryLocation) -> bool {
        self.forgotten.contains(&head.order)
    }

    /// Lets the key of a forgotten `head` continue, because its delivery has ended.
    pub(super) fn finish_forgotten(&mut self, head: EntryLocation) {
        self.forgotten.remove(&head.order);
        if let Some(chain) = self.chains.get(&head.order) {
            self.slots.push(chain);
        }
    }

    /// Returns the next head that may start. The caller must hand it back with [`finish_head`](Self::finish_head) or
    /// [`requeue`](Self::requeue).
    pub(super) fn next_ready_head(&mut self) -> Option<(LoadedEntry, Standing)> {
        let (head, standing) = self.slots.pop()?;
        Some((self.chains.get(&head.order)?.loaded.front()?.clone(), standing))
    }

    /// Moves the best head for probing a paused destination to the front. That is the newest head that has never
    /// found the destination unavailable, or else the head that did so longest ago. This prevents a message that
    /// always fails from being the only probe.
    pub(super) fn choose_probe(&mut self) {
        self.slots.prefer(|head| self.chains.get(&head.order)?.loaded.front()?.down_at);
    }

    /// Returns all ready heads that match `wanted`. The caller must hand each one back, as for
    /// [`next_ready_head`](Self::next_ready_head).
    pub(super) fn extract_ready_heads(&mut self, wanted: impl Fn(&LoadedEntry) -> bool) -> Vec<LoadedEntry> {
        let mut found = Vec::new();
        if self.heads().any(&wanted) {
            self.slots.retain(|head| {
                let head = self
                    .chains
                    .get(&head.order)
                    .and_then(|chain| chain.loaded.front())
                    .filter(|head| wanted(head));
                found.extend(head.cloned());
                head.is_none()
            });
        }
        found
    }

    /// Records what a delivery has shown about its ordering key and its address.
    pub(super) fn record_delivery(
        &mut self,
        entry: &LoadedEntry,
        error: Option<&Undelivered>,
        started_at: Duration,
        now: Duration,
    ) {
        if let Some(chain) = self.chains.get_mut(&entry.taken.place.order) {
            (chain.is_slow, chain.served_at) = (now.saturating_sub(started_at) > SLOW_AFTER, now);
        }
        if let Some((id, max)) = entry.address.zip(self.max_per_address) {
            self.slots.addresses.record_end(id, error, max, started_at, now);
        }
    }

    /// Makes a head ready again after its delivery found the destination unavailable.
    pub(super) fn requeue(&mut self, head: EntryLocation, now: Duration) {
        let Some(chain) = self.chains.get_mut(&head.order) else { return };
        if let Some(entry) = chain.loaded.front_mut() {
            entry.down_at = Some(now);
        }
        self.slots.push(chain);
    }

    /// Records the verdict for a head. Only `Done` lets the chain continue, because any other verdict must be durable
    /// first. Without a verdict, the head is read from the store again.
    pub(super) fn finish_head(&mut self, head: EntryLocation, verdict: Option<Verdict>) {
        let Entry::Occupied(mut chain) = self.chains.entry(head.order) else { return };
        if verdict != Some(Verdict::Done) {
            (chain.get_mut().is_stopped, self.any_stopped) = (true, true);
        } else if chain.get().len() == 1 {
            chain.remove();
        } else {
            chain.get_mut().loaded.pop_front();
            self.slots.push(chain.get());
        }
        self.verdicts.extend(verdict.map(|verdict| (head, verdict)));
    }

    /// Returns whether [`next_batch`](Self::next_batch) has verdicts to store or stopped chains to remove.
    pub(super) fn needs_store_call(&self) -> bool {
        self.any_stopped || !self.verdicts.is_empty()
    }

    pub(super) fn has_entries_in(&self, shard: Shard) -> bool {
        self.chains.values().flat_map(|chain| &chain.loaded).any(|entry| entry.taken.place.shard == shard)
    }

    pub(super) fn heads(&self) -> impl Iterator<Item = &LoadedEntry> {
        self.chains.values().filter_map(|chain| chain.loaded.front())
    }

    fn usage(&self) -> Usage {
        self.chains.values().fold(Usage::default(), |sum, chain| Usage {
            heads: sum.heads + chain.head_amount(),
            tails: sum.tails + chain.tail_amount(),
            unloaded: sum.unloaded + chain.len() - chain.loaded.len(),
        })
    }

    /// Prepares the next store call, which reads `shards`. No other call may be in flight, and the verdicts must be
    /// stored before new entries are read. The buffer is congested if it is more than half full and has held an entry
    /// for `max_wait`, which is `Duration::MAX` while the destination is paused.
    pub(super) fn next_batch(&mut self, shards: &[Shard], max_wait: Duration, now: Duration) -> StoreBatch {
        self.any_stopped = false;
        self.chains.retain(|_, chain| !chain.is_stopped && !chain.is_stale(shards, now));
        let Usage { heads, tails, unloaded } = self.usage();
        let is_crowded = !(heads + tails).fits_in(self.limit.divided_by(2));
        let is_congested = unloaded > 0
            || self.slots.addresses.has_parked()
            || is_crowded && self.heads().any(|head| now.saturating_sub(head.taken_at) >= max_wait);
        if is_congested {
            self.share_among_addresses(heads, shards, now);
        }
        if is_crowded || is_congested {
            // The store returns at most `MAX_RUN` entries of a blocked key, and passes over the rest of its backlog.
            let long = self.chains.values_mut().filter(|chain| chain.len() > MAX_RUN);
            self.verdicts.extend(long.filter_map(Chain::block));
        }
        if is_congested && max_wait < Duration::MAX && self.slots.has_free() {
            self.unload_large_heads(now);
        }
        let requested = if is_congested { self.share_among_keys(now) } else { 0 };
        let mut skip: Vec<_> = self.chains.values().flat_map(Chain::numbers_to_skip).collect();
        skip.sort_unstable();
        let Usage { heads, tails, unloaded } = self.usage();
        let reserve = Amount { messages: 0, bytes: if is_congested { RESERVE_BYTES } else { 0 } };
        let Amount { messages, bytes } = self.limit + reserve - heads - tails;
        self.is_costly_to_read = unloaded > MAX_UNLOADED / 8;
        let limit = if unloaded < MAX_UNLOADED { messages } else { messages.min(requested) };
        StoreBatch { verdicts: self.take_verdicts(), skip, limit, bytes }
    }

    /// Returns the capacity for backlogs if `needed` is in use for other entries.
    fn budget(&self, needed: Amount) -> Amount {
        let Amount { messages, bytes } = (self.limit - needed).divided_by(2);
        let min = Scheduler::new(self.limit).reserve().divided_by(4);
        Amount { messages: messages.max(min.messages), bytes: bytes.max(min.bytes) }
    }

    fn share_among_addresses(&mut self, heads: Amount, shards: &[Shard], now: Duration) {
        let budget = self.budget(heads - self.slots.addresses.backlog());
        for head in self.slots.addresses.rebalance(budget, shards, now, &mut self.verdicts) {
            let entry = self.chains.remove(&head.order).and_then(|mut chain| chain.loaded.pop_front());
            self.verdicts.extend(entry.map(|entry| self.slots.addresses.park(&entry, self.age_limit, now)));
        }
    }

    /// Unloads the waiting heads of ordering keys that occupy the reserve.
    fn unload_large_heads(&mut self, now: Duration) {
        let excess = self.usage().heads - self.limit;
        for head in self.slots.shed_keys(excess.bytes) {
            self.chains.entry(head.order).and_modify(|chain| chain.unload_all(now));
        }
    }

    /// Unloads the tails that exceed their share, and requests the entries that fit. Returns the number of those.
    fn share_among_keys(&mut self, now: Duration) -> usize {
        let Usage { heads, tails, .. } = self.usage();
        let budget = self.budget(heads);
        let mut scheduler = Scheduler::new(self.limit);
        let mut backlogs: Vec<_> =
            self.chains.values_mut().filter(|chain| chain.len() > 1 || chain.loaded.is_empty()).collect();
        backlogs.sort_by_key(|chain| chain.served_at);
        let share = budget.divided_by(backlogs.len());
        for chain in &mut backlogs {
            if !tails.fits_in(budget) {
                chain.unload(share);
            }
            scheduler.take(chain.head_amount());
        }
        // Heads are loaded in turn. The last may exceed the limit, or the largest would never fit.
        let mut may_load_head = |bytes| {
            let limit = MAX_BYTES + if is_small(bytes) { RESERVE_BYTES / 2 } else { 0 };
            let may_load = scheduler.used().bytes < limit && scheduler.may_take(Standing::Backlogged, 0);
            if may_load {
                scheduler.take(Amount::of_one(bytes));
            }
            may_load
        };
        backlogs.into_iter().map(|chain| chain.request(share, now, &mut may_load_head)).sum()
    }

    pub(super) fn take_verdicts(&mut self) -> Vec<(EntryLocation, Verdict)> {
        std::mem::take(&mut self.verdicts)
    }

    /// Restores verdicts that a failed store call may not have stored.
    pub(super) fn restore_verdicts(&mut self, verdicts: Vec<(EntryLocation, Verdict)>) {
        self.verdicts.splice(..0, verdicts);
    }
}
