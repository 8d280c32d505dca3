//! The in-memory store. It is the reference implementation of the store contract, but persists nothing.

mod queue;
pub(crate) mod snapshot;
mod steps;
#[cfg(test)]
mod tests;

use std::cmp::Ordering as CmpOrdering;
use std::collections::hash_map::Entry as MapEntry;
use std::collections::{BinaryHeap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;

use super::key_counts::{KeyCounts, purge_batch_sizes};
use super::pagination::{self, PageCollector};
use super::queue::QueueStore;
use super::steps::StepStore;
use super::time::StoreTime;
use super::{
    Capabilities, DedupStore, ExpireRequest, ExpiredPage, Groups, LocalState, Purged, RecordPage,
    RecordQuery, Stats,
};
use crate::claim::{
    ClaimAnswer, ClaimRequest, Fence, ForceAnswer, ForgetAnswer, Phase, Record, Refusal, SettleAnswer,
    SettleRequest, state,
};
use crate::clock::{Clock, SystemClock, Timestamp};
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::{DedupKey, KeyMap};

/// The limits of a [`MemoryStore`]. By default it holds one million keys, which may all be in one scope.
///
/// # Examples
///
/// ```
/// use std::sync::Arc;
///
/// use einmal::{MemoryConfig, MemoryStore, SystemClock};
///
/// let config = MemoryConfig { max_keys_per_scope: 10_000, ..MemoryConfig::default() };
/// let store = MemoryStore::new(config, Arc::new(SystemClock));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryConfig {
    /// The maximum number of records in the store.
    pub max_keys: usize,
    /// The maximum number of records in one scope. By default, only `max_keys` applies.
    pub max_keys_per_scope: usize,
    /// The maximum size of a stored result, in bytes.
    pub max_value: usize,
}

impl Default for MemoryConfig {
    fn default() -> Self {
        Self { max_keys: 1_000_000, max_keys_per_scope: usize::MAX, max_value: 256 * 1024 }
    }
}

/// A store in the memory of this process, for tests and for work that may be repeated after a restart.
///
/// Clones are handles to the same store.
///
/// # Examples
///
/// ```
/// use einmal::{Idempotent, MemoryStore, Scope, Settings};
///
/// // Two consumers share one store, each with its own scope.
/// let store = MemoryStore::default();
/// let billing = Idempotent::without_handler(store.clone(), Settings::new(Scope::new("billing")?))?;
/// let shipping = Idempotent::without_handler(store, Settings::new(Scope::new("shipping")?))?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct MemoryStore {
    keys: Arc<ShardedRecords>,
    queues: Arc<queue::MemoryQueues>,
    steps: Arc<Mutex<steps::StepsByKey>>,
    time: StoreTime,
    config: MemoryConfig,
    local: LocalState,
}

/// All records, sharded to reduce lock contention.
#[derive(Debug)]
struct ShardedRecords {
    shards: [Mutex<Shard>; SHARDS],
    counts: KeyCounts,
    last_fence: AtomicU64,
}

const SHARDS: usize = 16;

/// A `list_records` call that has scanned this many records does not start another shard.
const MAX_SCANNED: usize = 50_000;

#[derive(Debug, Default)]
struct Shard {
    records: KeyMap<Entry>,
    /// The times at which to check keys for expiry. A heap is cheap here, because almost every new time is later than
    /// all existing times and so stays at the end of the heap.
    expiry_checks: BinaryHeap<ExpiryCheck>,
    claims: usize,
}

/// A time at which to check a key for expiry. The ordering is reversed, so that the heap yields the earliest first.
#[derive(Debug)]
struct ExpiryCheck {
    at: Timestamp,
    key: DedupKey,
}

impl Ord for ExpiryCheck {
    fn cmp(&self, other: &Self) -> CmpOrdering {
        other.at.cmp(&self.at)
    }
}

impl PartialOrd for ExpiryCheck {
    fn partial_cmp(&self, other: &Self) -> Option<CmpOrdering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ExpiryCheck {
    fn eq(&self, other: &Self) -> bool {
        self.at == other.at
    }
}

impl Eq for ExpiryCheck {}

#[derive(Debug)]
struct Entry {
    record: Box<Record>,
    /// The time of this key's entry in the expiry heap, which is at or before the record's expiry. Updates usually
    /// extend the record's life, and then leave the heap entry unchanged, so each key has one valid heap entry.
    check_at: Timestamp,
}

impl Default for MemoryStore {
    fn default() -> Self {
        Self::new(MemoryConfig::default(), Arc::new(SystemClock))
    }
}

impl MemoryStore {
    /// Creates an empty store.
    #[must_use]
    pub fn new(config: MemoryConfig, clock: Arc<dyn Clock>) -> Self {
        let counts = KeyCounts::new(config.max_keys, config.max_keys_per_scope, HashMap::new());
        let local = LocalState::default();
        let keys = ShardedRecords { shards: Default::default(), counts, last_fence: AtomicU64::new(0) };
        Self {
            keys: Arc::new(keys),
            queues: Arc::default(),
            steps: Arc::default(),
            time: StoreTime::begin(clock),
            config,
            local,
        }
    }

    fn claim_one(&self, request: &ClaimRequest, now: Timestamp) -> Result<ClaimAnswer, StoreError> {
        let mut response = self.keys.claim(request, now);
        for batch_size in purge_batch_sizes() {
            if !response.as_ref().is_err_and(|error| error.kind() == StoreErrorKind::Full) {
                break;
            }
            let more = self.keys.purge(now, batch_size).more;
            response = self.keys.claim(request, now);
            if !more {
                break;
            }
        }
        response
    }

    /// Applies the requests in order. Calls `on_change` with the index of each request that changes its record.
    fn settle_all(
        &self,
        requests: &[SettleRequest],
        mut on_change: impl FnMut(usize) -> Result<(), StoreError>,
    ) -> Vec<Result<SettleAnswer, StoreError>> {
        let now = self.time.now();
        let mut groups = Groups::default();
        let mut responses = Vec::with_capacity(requests.len());
        for (index, SettleRequest { claim, verb: transition, group }) in requests.iter().enumerate() {
            let response = if groups.is_behind(*group) {
                Ok(SettleAnswer::Refused(Refusal::Behind))
            } else {
                let mut shard = self.keys.lock(&claim.key);
                let (change, response) =
                    state::settle(shard.record(&claim.key), claim, transition, now, self.config.max_value);
                let side_write =
                    if matches!(change, state::Change::Keep) { Ok(()) } else { on_change(index) };
                side_write.map(|()| shard.change(&claim.key, change, &self.keys)).map(|()| response)
            };
            groups.saw_settle(*group, &response);
            responses.push(response);
        }
        responses
    }

    /// Returns one page of records. It lists shard by shard, and in key order within each shard.
    fn page(&self, query: &RecordQuery) -> Result<RecordPage, StoreError> {
        let now = self.time.now();
        let limit = pagination::limit(query);
        let mut page = RecordPage::default();
        if let Some(key) = pagination::exact_key(query) {
            let record = self.keys.lock(&key).record(&key).cloned();
            let record = record.filter(|record| query.matches(&key, record, now));
            page.records.extend(record.map(|record| (key, record)));
            return Ok(page);
        }
        let (first, mut after) = match query.after.as_deref() {
            None => (0, [].as_slice()),
            Some([shard, after @ ..]) if usize::from(*shard) < self.keys.shards.len() => (*shard, after),
            Some(_) => return Err(pagination::invalid_cursor()),
        };
        let mut scanned = 0;
        for (number, shard) in (0..=u8::MAX).zip(&self.keys.shards).skip(first.into()) {
            if scanned >= MAX_SCANNED {
                page.next = Some(pagination::cursor(number, &[]));
                break;
            }
            let mut collector = PageCollector::new(std::mem::take(&mut after), limit - page.records.len())?;
            for (key, entry) in &lock(shard).records {
                scanned += 1;
                if query.matches(key, &entry.record, now) {
                    collector.offer(key, &entry.record);
                }
            }
            page.next = collector.last_key_if_full().map(|last| pagination::cursor(number, &last.encode()));
            page.records.extend(collector.records);
            if page.next.is_some() {
                break;
            }
        }
        Ok(page)
    }
}

impl ShardedRecords {
    fn lock(&self, key: &DedupKey) -> MutexGuard<'_, Shard> {
        let [first, ..] = &self.shards;
        lock(self.shards.get(shard_index(key)).unwrap_or(first))
    }

    fn next_fence(&self) -> Fence {
        Fence::new(self.last_fence.fetch_add(1, Ordering::Relaxed) + 1)
    }

    fn claim(&self, request: &ClaimRequest, now: Timestamp) -> Result<ClaimAnswer, StoreError> {
        let key = &request.key;
        let mut shard = self.lock(key);
        let old = shard.record(key);
        if old.is_none() {
            self.counts.add(key.scope())?;
        }
        let (change, response) = state::claim(old, request, now, self.next_fence());
        shard.change(key, change, self);
        Ok(response)
    }

    fn purge(&self, now: Timestamp, limit: usize) -> Purged {
        let mut purged = Purged { removed: 0, more: false };
        for shard in &self.shards {
            let left = limit.saturating_sub(usize::try_from(purged.removed).unwrap_or(usize::MAX));
            let Purged { removed, more } = lock(shard).purge(now, left, self);
            purged.removed += removed;
            purged.more |= more;
        }
        purged
    }
}

/// Picks a shard from the middle bits of the hash, because each shard's hash map uses the high and low bits.
fn shard_index(key: &DedupKey) -> usize {
    usize::try_from((key.hash() >> 32) % SHARDS as u64).unwrap_or_default()
}

fn lock(shard: &Mutex<Shard>) -> MutexGuard<'_, Shard> {
    // A poisoned lock is safe to reuse, because no code can panic in the middle of an update.
    shard.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shard {
    fn record(&self, key: &DedupKey) -> Option<&Record> {
        self.records.get(key).map(|entry| &*entry.record)
    }

    fn change(&mut self, key: &DedupKey, change: state::Change, keys: &ShardedRecords) {
        match change {
            state::Change::Keep => {}
            state::Change::Put(record) => {
                // The fencing token usually came from `next_fence`, so check first to avoid a contended write.
                if record.fence.get() > keys.last_fence.load(Ordering::Relaxed) {
                    keys.last_fence.fetch_max(record.fence.get(), Ordering::Relaxed);
                }
                self.claims += usize::from(is_claimed(&record));
                let expires_at = record.expires_at;
                match self.records.entry(key.clone()) {
                    MapEntry::Occupied(mut slot) => {
                        let entry = slot.get_mut();
                        self.claims -= usize::from(is_claimed(&entry.record));
                        *entry.record = record;
                        if expires_at >= entry.check_at {
                            return;
                        }
                        entry.check_at = expires_at;
                    }
                    MapEntry::Vacant(slot) => {
                        slot.insert(Entry { record: Box::new(record), check_at: expires_at });
                    }
                }
                self.expiry_checks.push(ExpiryCheck { at: expires_at, key: key.clone() });
                if self.expiry_checks.len() > 2 * self.records.len() + MIN_STALE_CHECKS {
                    // Removed records leave stale heap entries. Rebuild the heap once they outnumber the live
                    // entries.
                    let to_check = |(key, entry): (&DedupKey, &Entry)| ExpiryCheck {
                        at: entry.check_at,
                        key: key.clone(),
                    };
                    self.expiry_checks = self.records.iter().map(to_check).collect();
                }
            }
            state::Change::Remove => {
                let Some(old) = self.records.remove(key) else { return };
                self.claims -= usize::from(is_claimed(&old.record));
                keys.counts.subtract(key.scope());
            }
        }
    }

    fn purge(&mut self, now: Timestamp, limit: usize, keys: &ShardedRecords) -> Purged {
        let mut removed = 0;
        let mut stale = 0;
        while self.is_due(now) && stale <= limit.max(MIN_STALE_CHECKS) {
            let Some(ExpiryCheck { at, key }) = self.expiry_checks.pop() else { break };
            match self.records.get_mut(&key).filter(|entry| entry.check_at == at) {
                // The record was removed or rescheduled after this heap entry was added.
                None => stale += 1,
                Some(entry) if entry.record.expires_at > now => {
                    entry.check_at = entry.record.expires_at;
                    self.expiry_checks.push(ExpiryCheck { at: entry.check_at, key });
                    stale += 1;
                }
                Some(_) if removed < limit => {
                    self.change(&key, state::Change::Remove, keys);
                    removed += 1;
                }
                Some(_) => {
                    self.expiry_checks.push(ExpiryCheck { at, key });
                    break;
                }
            }
        }
        Purged { removed: removed as u64, more: self.is_due(now) }
    }

    fn is_due(&self, now: Timestamp) -> bool {
        self.expiry_checks.peek().is_some_and(|check| check.at <= now)
    }
}

const fn is_claimed(record: &Record) -> bool {
    matches!(record.phase, Phase::InProgress { .. })
}

/// The number of stale heap entries that a shard always tolerates, and that a purge may always skip.
const MIN_STALE_CHECKS: usize = 16;

#[async_trait]
impl DedupStore for MemoryStore {
    fn capabilities(&self) -> Capabilities {
        Capabilities::new("memory", self.config.max_value)
    }

    fn local_state(&self) -> Option<&LocalState> {
        Some(&self.local)
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        Some(self)
    }

    fn steps(&self) -> Option<&dyn StepStore> {
        Some(self)
    }

    async fn claim_many(&self, requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer, StoreError>> {
        let now = self.time.now();
        let mut groups = Groups::default();
        let mut responses = Vec::with_capacity(requests.len());
        for request in &requests {
            let response = if groups.is_behind(request.group) {
                Ok(ClaimAnswer::Behind)
            } else {
                self.claim_one(request, now)
            };
            groups.saw_claim(request.group, &response);
            responses.push(response);
        }
        responses
    }

    async fn settle_many(&self, requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer, StoreError>> {
        self.settle_all(&requests, |_| Ok(()))
    }

    async fn get(&self, key: &DedupKey) -> Result<Option<Record>, StoreError> {
        let now = self.time.now();
        Ok(self.keys.lock(key).record(key).filter(|record| !record.is_expired(now)).cloned())
    }

    async fn list_records(&self, query: RecordQuery) -> Result<RecordPage, StoreError> {
        self.page(&query)
    }

    async fn store_time(&self) -> Result<Timestamp, StoreError> {
        Ok(self.time.now())
    }

    async fn forget(&self, key: &DedupKey) -> Result<ForgetAnswer, StoreError> {
        let now = self.time.now();
        let mut shard = self.keys.lock(key);
        let (change, response) = state::forget(shard.record(key), now);
        shard.change(key, change, &self.keys);
        Ok(response)
    }

    async fn expire_completed(&self, request: ExpireRequest) -> Result<ExpiredPage, StoreError> {
        let (records, mut page) = request.select(self.page(&request.query())?);
        for (key, _) in records {
            let mut shard = self.keys.lock(&key);
            let (change, is_removed) = request.decide(shard.record(&key));
            shard.change(&key, change, &self.keys);
            page.expired += u64::from(is_removed);
        }
        Ok(page)
    }

    async fn force(&self, key: &DedupKey, retention: Duration) -> Result<ForceAnswer, StoreError> {
        let now = self.time.now();
        let mut shard = self.keys.lock(key);
        let (change, response) = state::force(shard.record(key), now, self.keys.next_fence(), retention);
        shard.change(key, change, &self.keys);
        drop(shard);
        if let ForceAnswer::Forced(generation) = response {
            tracing::warn!(%key, %generation, "the key was forced to run again");
        }
        Ok(response)
    }

    async fn expired_claims(&self, limit: usize) -> Result<Vec<(DedupKey, Record)>, StoreError> {
        let now = self.time.now();
        let mut found = Vec::new();
        for shard in &self.keys.shards {
            let shard = lock(shard);
            let lapsed = shard.records.iter().filter(|(_, entry)| entry.record.is_lapsed(now));
            let lapsed = lapsed.map(|(key, entry)| (key.clone(), (*entry.record).clone()));
            found.extend(lapsed.take(limit - found.len()));
        }
        Ok(found)
    }

    async fn purge_expired(&self, limit: usize) -> Result<Purged, StoreError> {
        let now = self.time.now();
        Ok(self.keys.purge(now, limit))
    }

    async fn stats(&self) -> Result<Stats, StoreError> {
        let claims: usize = self.keys.shards.iter().map(|shard| lock(shard).claims).sum();
        Ok(Stats {
            keys: self.keys.counts.keys() as u64,
            claims: Some(claims as u64),
            bytes_on_disk: None,
            key_capacity: self.keys.counts.capacity(),
            keys_left: Some(self.keys.counts.keys_left() as u64),
            ..Stats::default()
        })
    }
}
