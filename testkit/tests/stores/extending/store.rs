//! A store that holds its records in a map, behind one lock.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use async_trait::async_trait;
use einmal::claim::state::{self, Change};
use einmal::claim::{
    ClaimAnswer, ClaimRequest, Fence, ForceAnswer, ForgetAnswer, Record, Refusal, SettleAnswer, SettleRequest,
};
use einmal::store::{Groups, LocalState, StoreTime};
use einmal::{Capabilities, DedupKey, DedupStore, Purged, Stats, StoreError, StoreErrorKind, Timestamp};
use einmal_testkit::ManualClock;
use einmal_testkit::conformance::{Bounds, Harness};

const MAX_RESULT: usize = 64 * 1024;

#[derive(Debug)]
struct MapStore {
    table: Mutex<Table>,
    max_keys: usize,
    max_keys_per_scope: usize,
    time: StoreTime,
    local: LocalState,
}

#[derive(Debug, Default)]
struct Table {
    records: HashMap<DedupKey, Record>,
    last_fence: u64,
}

impl MapStore {
    /// Reads a record, decides and writes, in one atomic step. A database would use a transaction.
    fn update<T>(
        &self,
        key: &DedupKey,
        decide: impl FnOnce(Option<&Record>, Timestamp, Fence) -> (Change, T),
    ) -> Result<T, StoreError> {
        let mut table = self.table.lock().unwrap();
        let now = self.time.now();
        let next_fence = Fence::new(table.last_fence + 1);
        let (change, response) = decide(table.records.get(key), now, next_fence);
        match change {
            Change::Keep => {}
            Change::Remove => drop(table.records.remove(key)),
            Change::Put(record) => {
                if self.check_limits(&table, key).is_err() {
                    table.records.retain(|_, record| !record.is_expired(now));
                    self.check_limits(&table, key)?;
                }
                table.last_fence = table.last_fence.max(record.fence.get());
                table.records.insert(key.clone(), record);
            }
        }
        Ok(response)
    }

    fn check_limits(&self, table: &Table, key: &DedupKey) -> Result<(), StoreError> {
        let full = |name, limit| StoreError::new(StoreErrorKind::Full, format!("reached {name} = {limit}"));
        let in_scope = table.records.keys().filter(|other| other.scope() == key.scope());
        if table.records.contains_key(key) {
            Ok(())
        } else if table.records.len() >= self.max_keys {
            Err(full("max_keys", self.max_keys))
        } else if in_scope.count() >= self.max_keys_per_scope {
            Err(full("max_keys_per_scope", self.max_keys_per_scope))
        } else {
            Ok(())
        }
    }
}

#[async_trait]
impl DedupStore for MapStore {
    fn capabilities(&self) -> Capabilities {
        Capabilities::new("map", MAX_RESULT)
    }

    fn local_state(&self) -> Option<&LocalState> {
        Some(&self.local)
    }

    async fn claim_many(&self, requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer, StoreError>> {
        let mut groups = Groups::default();
        let mut responses = Vec::new();
        for request in requests {
            let response = if groups.is_behind(request.group) {
                Ok(ClaimAnswer::Behind)
            } else {
                self.update(&request.key, |record, now, fence| state::claim(record, &request, now, fence))
            };
            groups.saw_claim(request.group, &response);
            responses.push(response);
        }
        responses
    }

    async fn settle_many(&self, requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer, StoreError>> {
        let mut groups = Groups::default();
        let mut responses = Vec::new();
        for SettleRequest { claim, verb: transition, group } in requests {
            let response = if groups.is_behind(group) {
                Ok(SettleAnswer::Refused(Refusal::Behind))
            } else {
                self.update(&claim.key, |record, now, _| {
                    state::settle(record, &claim, &transition, now, MAX_RESULT)
                })
            };
            groups.saw_settle(group, &response);
            responses.push(response);
        }
        responses
    }

    async fn get(&self, key: &DedupKey) -> Result<Option<Record>, StoreError> {
        let table = self.table.lock().unwrap();
        Ok(table.records.get(key).filter(|record| !record.is_expired(self.time.now())).cloned())
    }

    async fn store_time(&self) -> Result<Timestamp, StoreError> {
        Ok(self.time.now())
    }

    async fn forget(&self, key: &DedupKey) -> Result<ForgetAnswer, StoreError> {
        self.update(key, |record, now, _| state::forget(record, now))
    }

    async fn force(&self, key: &DedupKey, retention: Duration) -> Result<ForceAnswer, StoreError> {
        self.update(key, |record, now, fence| state::force(record, now, fence, retention))
    }

    async fn expired_claims(&self, limit: usize) -> Result<Vec<(DedupKey, Record)>, StoreError> {
        let table = self.table.lock().unwrap();
        let lapsed = table.records.iter().filter(|(_, record)| record.is_lapsed(self.time.now()));
        Ok(lapsed.take(limit).map(|(key, record)| (key.clone(), record.clone())).collect())
    }

    async fn purge_expired(&self, limit: usize) -> Result<Purged, StoreError> {
        let mut table = self.table.lock().unwrap();
        let now = self.time.now();
        let removed = table.records.extract_if(|_, record| record.is_expired(now)).take(limit).count();
        let more = table.records.values().any(|record| record.is_expired(now));
        Ok(Purged { removed: removed as u64, more })
    }

    async fn stats(&self) -> Result<Stats, StoreError> {
        let mut stats = Stats::default();
        stats.keys = self.table.lock().unwrap().records.len() as u64;
        Ok(stats)
    }
}

/// Tells the conformance suite how to open the store and advance its time.
struct MapHarness(ManualClock);

#[async_trait]
impl Harness for MapHarness {
    type Store = MapStore;

    async fn open(&self, Bounds { max_keys, max_keys_per_scope }: Bounds) -> MapStore {
        let time = StoreTime::begin(self.0.shared());
        MapStore { table: Mutex::default(), max_keys, max_keys_per_scope, time, local: LocalState::default() }
    }

    async fn advance(&self, by: Duration) {
        self.0.advance(by);
    }
}

einmal_testkit::conformance!(
    MapHarness(ManualClock::new()),
    without = [durability, sharing, listing, step_wall, hold_sync, damage]
);
