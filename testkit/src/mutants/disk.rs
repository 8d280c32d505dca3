//! [`Disk`]: a small store on a simulated disk, which can have one deliberate bug.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use einmal::claim::{
    ClaimAnswer, ClaimRequest, Fence, ForceAnswer, ForgetAnswer, Phase, Record, Refusal, SettleAnswer,
    SettleRequest, state,
};
use einmal::store::{Groups, StoreTime};
use einmal::{
    Capabilities, Clock, DedupKey, DedupStore, Purged, Stats, StoreError, StoreErrorKind, Timestamp,
};
use tokio::task::yield_now;

use super::Breach;
use super::gate::SyncGate;
use crate::conformance::Bounds;

const MAX_RESULT_LEN: usize = 1024;

/// The contents of the simulated disk.
#[derive(Debug, Default)]
struct DiskState {
    /// The records that readers see.
    table: BTreeMap<DedupKey, Record>,
    /// The records that survive a crash.
    synced: BTreeMap<DedupKey, Record>,
    /// The keys whose new records are waiting to be synced.
    pending: BTreeSet<DedupKey>,
    corrupt: BTreeSet<DedupKey>,
    /// The last fencing token issued. It survives crashes, like the epoch that a real store syncs when it is opened.
    last_fence: u64,
}

impl DiskState {
    /// Returns the keys that a purge may delete.
    fn expired(&self, now: Timestamp) -> Vec<DedupKey> {
        let due =
            |(key, record): &(&DedupKey, &Record)| record.is_expired(now) && !self.pending.contains(*key);
        self.table.iter().filter(due).map(|(key, _)| key.clone()).collect()
    }
}

/// A write that has been decided but not yet synced.
type Write = (DedupKey, Record);

/// A small store on a simulated disk, which is durable across simulated crashes. It either follows the contract or
/// has one [deliberate bug](Breach).
///
/// Claims are durable immediately. Other writes first wait for a sync, which a test can block.
#[derive(Clone, Debug)]
pub struct Disk {
    disk: Arc<Mutex<DiskState>>,
    time: StoreTime,
    bounds: Bounds,
    breach: Breach,
    /// Serializes writes, so that each one sees the result of the previous one.
    write_lock: Arc<tokio::sync::Mutex<()>>,
    gate: SyncGate,
}

impl Disk {
    /// Creates an empty store with the given bug.
    #[must_use]
    pub fn new(breach: Breach, bounds: Bounds, clock: Arc<dyn Clock>) -> Self {
        let time = StoreTime::begin(clock);
        let disk = Arc::default();
        Self { disk, time, bounds, breach, write_lock: Arc::default(), gate: SyncGate::default() }
    }

    /// Simulates a crash and reopens the store. Unsynced writes are lost, and all leases expire.
    #[must_use]
    pub fn crash(self) -> Self {
        let mut disk = self.lock();
        disk.table = disk.synced.clone();
        drop(disk);
        self.reopen()
    }

    /// Closes the store gracefully and reopens it.
    #[must_use]
    pub fn reopen(mut self) -> Self {
        let now = self.now();
        let mut disk = self.lock();
        disk.pending.clear();
        if self.breach == Breach::ForgetsClaimsAtARestart {
            disk.table.retain(|_, record| !matches!(record.phase, Phase::InProgress { .. }));
        }
        for record in disk.table.values_mut() {
            // The owner of a lease does not survive a restart.
            if let Phase::InProgress { lease_until, .. } = &mut record.phase {
                *lease_until = (*lease_until).min(now);
            }
        }
        disk.synced = disk.table.clone();
        drop(disk);
        self.gate = SyncGate::default();
        self.write_lock = Arc::default();
        self
    }

    /// Blocks or unblocks the syncs of writes.
    pub fn hold_sync(&self, hold: bool) {
        self.gate.set_closed(hold);
    }

    /// Waits until a write is blocked on its sync.
    pub async fn wait_held(&self) {
        self.gate.wait_held().await;
    }

    /// Corrupts the record of `key`, so that it cannot be decoded.
    pub fn damage(&self, key: &DedupKey) {
        let storage_key = self.breach.storage_key(key);
        self.lock().corrupt.insert(storage_key);
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.disk.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> Timestamp {
        match self.breach {
            Breach::TrustsTheWallClock => self.time.clock().wall(),
            _ => self.time.now(),
        }
    }

    fn read_record(
        &self,
        disk: &DiskState,
        storage_key: &DedupKey,
        now: Timestamp,
    ) -> Result<Option<Record>, StoreError> {
        if disk.corrupt.contains(storage_key) {
            let error = StoreError::new(StoreErrorKind::Undecodable, "the record can't be read");
            return Err(error.with_key(storage_key));
        }
        Ok(disk.table.get(storage_key).cloned().map(|record| self.breach.alter_after_read(record, now)))
    }

    fn put(&self, disk: &mut DiskState, storage_key: &DedupKey, record: Record) {
        if self.breach != Breach::AnswersBeforeTheSync {
            disk.synced.insert(storage_key.clone(), record.clone());
        }
        disk.table.insert(storage_key.clone(), record);
    }

    fn change(&self, disk: &mut DiskState, storage_key: &DedupKey, change: state::Change) {
        match change {
            state::Change::Keep => {}
            state::Change::Put(record) => self.put(disk, storage_key, record),
            state::Change::Remove => {
                disk.table.remove(storage_key);
                if self.breach != Breach::AnswersBeforeTheSync {
                    disk.synced.remove(storage_key);
                }
            }
        }
    }

    fn next_fence(&self, disk: &mut DiskState, record: Option<&Record>) -> Fence {
        if self.breach == Breach::RestartsItsFences {
            return Fence::new(record.map_or(1, |record| record.fence.get().saturating_add(1)));
        }
        disk.last_fence += 1;
        Fence::new(disk.last_fence)
    }

    fn ensure_capacity(
        &self,
        disk: &mut DiskState,
        storage_key: &DedupKey,
        now: Timestamp,
    ) -> Result<(), StoreError> {
        if disk.table.contains_key(storage_key) {
            return Ok(());
        }
        let full = |limit_name: &str, max: usize| {
            Err(StoreError::new(StoreErrorKind::Full, format!("{limit_name} is reached: {max} keys")))
        };
        let keys_in_scope = disk.table.keys().filter(|key| key.scope() == storage_key.scope());
        if keys_in_scope.count() >= self.bounds.max_keys_per_scope {
            let expired = disk.expired(now).into_iter().filter(|key| key.scope() == storage_key.scope());
            expired.for_each(|key| self.change(disk, &key, state::Change::Remove));
        }
        let mut per_scope = BTreeMap::<_, usize>::new();
        for key in disk.table.keys() {
            *per_scope.entry(key.scope()).or_default() += 1;
        }
        let in_scope = match self.breach {
            Breach::LetsAScopeShutOutAll => per_scope.values().max().copied(),
            _ => per_scope.get(storage_key.scope()).copied(),
        };
        if in_scope.unwrap_or_default() >= self.bounds.max_keys_per_scope {
            return full("max_keys_per_scope", self.bounds.max_keys_per_scope);
        }
        if disk.table.len() < self.bounds.max_keys {
            return Ok(());
        }
        match disk.table.keys().next().cloned() {
            Some(first) if self.breach == Breach::EvictsTheLiving => {
                self.change(disk, &first, state::Change::Remove);
                Ok(())
            }
            _ => full("max_keys", self.bounds.max_keys),
        }
    }

    async fn claim(&self, original: &ClaimRequest) -> Result<ClaimAnswer, StoreError> {
        let now = self.now();
        let storage_key = self.breach.storage_key(&original.key);
        let request = self.breach.alter_request(original.clone());
        let mut early_read = None;
        if self.breach == Breach::ClaimsInTwoSteps {
            early_read = Some(self.read_record(&self.lock(), &storage_key, now)?);
            // Yield long enough for every other task to read the record too.
            for _ in 0..64 {
                yield_now().await;
            }
        }
        let mut guard = self.lock();
        let disk = &mut *guard;
        let stored = match early_read {
            Some(stored) => stored,
            None => self.read_record(disk, &storage_key, now)?,
        };
        let held_by = match stored.as_ref().map(|record| &record.phase) {
            Some(Phase::InProgress { token, .. }) => Some(*token),
            _ => None,
        };
        let is_unrecognized_retry = self.breach == Breach::ForgetsItsClaims && held_by == Some(request.token);
        if disk.pending.contains(&storage_key) || is_unrecognized_retry {
            return Ok(ClaimAnswer::InProgress { retry_after: request.rules.lease });
        }
        self.ensure_capacity(disk, &storage_key, now)?;
        let fence = self.next_fence(disk, stored.as_ref());
        match state::claim(stored.as_ref(), &request, now, fence) {
            (state::Change::Put(record), ClaimAnswer::Acquired(mut claim)) => {
                let record = self.breach.alter_after_acquire(record, &mut claim, now);
                self.put(disk, &storage_key, record);
                claim.rules = original.rules;
                Ok(ClaimAnswer::Acquired(claim))
            }
            (_, response) => Ok(response),
        }
    }

    fn settle(
        &self,
        disk: &DiskState,
        writes: &[Write],
        request: &SettleRequest,
    ) -> Result<(Option<Write>, SettleAnswer), StoreError> {
        let now = self.now();
        let storage_key = self.breach.storage_key(&request.claim.key);
        let earlier = writes.iter().rev().find(|(written, _)| *written == storage_key);
        let old = match earlier {
            Some((_, record)) => Some(self.breach.alter_after_read(record.clone(), now)),
            None => self.read_record(disk, &storage_key, now)?,
        };
        let claim = self.breach.alter_claim(request.claim.clone(), old.as_ref());
        let old = old.map(|record| self.breach.alter_before_transition(record, &claim, &request.verb, now));
        let max = if self.breach == Breach::KeepsAnyResult { usize::MAX } else { MAX_RESULT_LEN };
        let (change, response) = state::settle(old.as_ref(), &claim, &request.verb, now, max);
        let write = match change {
            state::Change::Put(new) => Some((
                storage_key,
                self.breach.alter_after_transition(old.as_ref(), new, &claim, &request.verb, now),
            )),
            state::Change::Keep | state::Change::Remove => None,
        };
        Ok((write, response))
    }
}

/// Removes keys from the pending set when a call finishes or is dropped.
struct Pending<'a>(&'a Disk, Vec<DedupKey>);

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        let mut disk = self.0.lock();
        for key in &self.1 {
            disk.pending.remove(key);
        }
    }
}

#[async_trait]
impl DedupStore for Disk {
    fn capabilities(&self) -> Capabilities {
        Capabilities::new("disk", MAX_RESULT_LEN).durable(true)
    }

    async fn claim_many(&self, requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer, StoreError>> {
        let mut groups = Groups::default();
        let mut responses = Vec::new();
        for request in requests {
            if groups.is_behind(request.group) && self.breach != Breach::IgnoresGroups {
                responses.push(Ok(ClaimAnswer::Behind));
                continue;
            }
            let response = self.claim(&request).await;
            groups.saw_claim(request.group, &response);
            responses.push(response);
        }
        let first_error = responses.iter().find_map(|response| response.as_ref().err()).cloned();
        match first_error.filter(|_| self.breach == Breach::FailsAllForOne) {
            Some(error) => responses.iter().map(|_| Err(error.clone())).collect(),
            None => responses,
        }
    }

    async fn settle_many(&self, requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer, StoreError>> {
        let _one_at_a_time = self.write_lock.lock().await;
        let mut groups = Groups::default();
        let mut responses = Vec::new();
        let mut writes = Vec::<Write>::new();
        let pending = {
            let mut disk = self.lock();
            for request in &requests {
                if groups.is_behind(request.group) && self.breach != Breach::IgnoresGroups {
                    responses.push(Ok(SettleAnswer::Refused(Refusal::Behind)));
                    continue;
                }
                let response = self.settle(&disk, &writes, request).map(|(write, response)| {
                    writes.extend(write);
                    response
                });
                groups.saw_settle(request.group, &response);
                responses.push(response);
            }
            let storage_keys: Vec<DedupKey> =
                writes.iter().map(|(storage_key, _)| storage_key.clone()).collect();
            match self.breach {
                Breach::AnswersBeforeTheSync => {}
                Breach::ShowsBeforeTheSync => disk.table.extend(writes.iter().cloned()),
                _ => disk.pending.extend(storage_keys.iter().cloned()),
            }
            Pending(self, storage_keys)
        };
        match self.breach {
            Breach::AnswersBeforeTheSync => {}
            Breach::WritesTheLastFirst => {
                for (storage_key, record) in writes.iter().rev() {
                    self.gate.pass().await;
                    let is_already_written =
                        self.lock().table.get(storage_key).is_some_and(|stored| stored.ended == record.ended);
                    if !is_already_written {
                        self.put(&mut self.lock(), storage_key, record.clone());
                    }
                }
                self.gate.pass().await;
            }
            _ => self.gate.pass().await,
        }
        let mut disk = self.lock();
        for (storage_key, record) in writes {
            self.put(&mut disk, &storage_key, record);
        }
        drop(disk);
        drop(pending);
        responses
    }

    async fn get(&self, key: &DedupKey) -> Result<Option<Record>, StoreError> {
        let now = self.now();
        let stored = self.read_record(&self.lock(), &self.breach.storage_key(key), now)?;
        Ok(stored.filter(|record| !record.is_expired(now)))
    }

    async fn forget(&self, key: &DedupKey) -> Result<ForgetAnswer, StoreError> {
        let now = self.now();
        let storage_key = self.breach.storage_key(key);
        let mut disk = self.lock();
        if disk.pending.contains(&storage_key) {
            return Ok(ForgetAnswer::RefusedLive);
        }
        let stored = self
            .read_record(&disk, &storage_key, now)?
            .map(|record| self.breach.alter_before_operator_call(record));
        let (change, response) = state::forget(stored.as_ref(), now);
        self.change(&mut disk, &storage_key, change);
        Ok(response)
    }

    async fn force(&self, key: &DedupKey, retention: Duration) -> Result<ForceAnswer, StoreError> {
        let now = self.now();
        let storage_key = self.breach.storage_key(key);
        let mut disk = self.lock();
        if disk.pending.contains(&storage_key) {
            return Ok(ForceAnswer::RefusedLive);
        }
        let stored = self
            .read_record(&disk, &storage_key, now)?
            .map(|record| self.breach.alter_before_operator_call(record));
        let fence = self.next_fence(&mut disk, stored.as_ref());
        let (change, response) = state::force(stored.as_ref(), now, fence, retention);
        self.change(&mut disk, &storage_key, change);
        Ok(response)
    }

    async fn expired_claims(&self, limit: usize) -> Result<Vec<(DedupKey, Record)>, StoreError> {
        let now = self.now();
        let disk = self.lock();
        let lapsed = disk.table.iter().filter(|(_, record)| record.is_lapsed(now));
        Ok(lapsed.take(limit).map(|(key, record)| (key.clone(), record.clone())).collect())
    }

    async fn purge_expired(&self, limit: usize) -> Result<Purged, StoreError> {
        let now = self.now();
        let mut disk = self.lock();
        let mut keys = disk.expired(now);
        let limit = if self.breach == Breach::PurgesWithoutLimit { usize::MAX } else { limit };
        let more = keys.len() > limit;
        keys.truncate(limit);
        for key in &keys {
            self.change(&mut disk, key, state::Change::Remove);
        }
        Ok(Purged { removed: keys.len() as u64, more })
    }

    async fn stats(&self) -> Result<Stats, StoreError> {
        let disk = self.lock();
        let held = |record: &&Record| matches!(record.phase, Phase::InProgress { .. });
        let mut stats = Stats::default();
        stats.keys = disk.table.len() as u64;
        stats.claims = Some(disk.table.values().filter(held).count() as u64);
        Ok(stats)
    }
}
