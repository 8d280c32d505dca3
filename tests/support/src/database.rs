//! An in-memory model of a database server that supports single writes. It has row locks, markers, savepoints,
//! and rollbacks that take time. The simulation uses it too.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Debug;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::__private::tx_capacity::{PoolSize, TxCapacity};
use einmal::claim::state::{self, Change};
use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, Fence, ForceAnswer, ForgetAnswer, Record, Refusal, SettleAnswer,
    SettleRequest, Token, Transition,
};
use einmal::store::queue::{self, AcceptAnswer, AcceptRequest, QueueChanges, QueueStore, Verdict};
use einmal::store::single_write::{
    Begin, Finish, Finished, Found, Lookup, LookupResponse, Marker, NewKey, SingleWriteStore,
};
use einmal::store::{Groups, LocalState};
use einmal::{
    Capabilities, Clock, DedupKey, DedupStore, MemoryStore, Purged, Stats, StoreError, StoreErrorKind,
    Timestamp, TransactionalStore, TxAnswer,
};
use futures_util::FutureExt;

type Result<T> = std::result::Result<T, StoreError>;

pub fn connection_lost() -> StoreError {
    StoreError::new(StoreErrorKind::Unavailable, "the connection was lost")
}

/// Runs a call to a `MemoryStore`, which never waits.
pub fn now_or_panic<T>(call: impl Future<Output = T>) -> T {
    tokio::task::unconstrained(call).now_or_never().unwrap()
}

/// Returns whether `call` commits a handler's transaction.
pub fn is_commit(call: &str) -> bool {
    ["update", "commit"].iter().any(|name| call.starts_with(name))
}

/// Observes, delays and fails the calls of one client.
#[async_trait]
pub trait Network: Debug + Send + Sync {
    /// Runs before the server receives `call`, which is the call's name followed by its message IDs.
    async fn request(&self, call: &str) -> Result<()>;
    /// Runs after the server has applied `call`.
    async fn response(&self, call: &str) -> Result<()>;
    /// Returns how long a dropped transaction retains its locks.
    fn rollback_time(&self) -> Duration;
}

/// A network without delays or faults.
#[derive(Debug)]
pub struct Direct;

#[async_trait]
impl Network for Direct {
    async fn request(&self, _: &str) -> Result<()> {
        Ok(())
    }

    async fn response(&self, _: &str) -> Result<()> {
        Ok(())
    }

    fn rollback_time(&self) -> Duration {
        Duration::ZERO
    }
}

#[derive(Debug)]
pub struct Database {
    clock: Arc<dyn Clock>,
    /// Only its queue is used.
    outbox: MemoryStore,
    tables: Mutex<Tables>,
}

#[derive(Debug, Default)]
struct Tables {
    records: HashMap<DedupKey, Record>,
    /// The application's table, in commit order.
    rows: Vec<String>,
    transactions: BTreeMap<Fence, OpenTx>,
    markers: Vec<(Token, u64, Marker)>,
    sequence: u64,
    /// The highest fencing token of a deleted record.
    barrier: Fence,
}

#[derive(Debug)]
struct OpenTx {
    inserted: HashMap<DedupKey, Record>,
    rolled_back_at: Option<Timestamp>,
}

impl Database {
    pub fn new(clock: Arc<dyn Clock>, outbox: MemoryStore) -> Arc<Self> {
        Arc::new(Self { clock, outbox, tables: Mutex::default() })
    }

    /// Returns the store of one process.
    pub fn connect(self: &Arc<Self>, network: Arc<dyn Network>) -> Client {
        Client {
            database: Arc::clone(self),
            network,
            local: LocalState::default(),
            capacity: None,
            queue: None,
        }
    }

    /// Crashes and restarts the server.
    pub fn crash(&self) {
        let tables = &mut *self.tables();
        tables.transactions.clear();
        tables.markers.clear();
    }

    pub fn durable_record(&self, key: &DedupKey) -> Option<Record> {
        self.tables().records.get(key).cloned()
    }

    pub fn durable_rows(&self) -> Vec<String> {
        self.tables().rows.clone()
    }

    /// Accepts a key without storing its entry. Returns `None` if its row is locked.
    pub fn accept(&self, request: &AcceptRequest) -> Option<AcceptAnswer> {
        let mut tables = self.tables();
        let fence = tables.next_number();
        let decision = queue::accept(tables.records.get(&request.key), request, self.clock.wall(), fence);
        (!tables.is_locked(&request.key)).then(|| tables.apply(&request.key, decision))
    }

    pub fn settle_with(&self, requests: &[(SettleRequest, QueueChanges)]) -> Vec<Result<SettleAnswer>> {
        let (mut tables, mut groups) = (self.tables(), Groups::default());
        let respond = |(request, changes): &(SettleRequest, QueueChanges)| {
            if groups.is_behind(request.group) {
                return Ok(SettleAnswer::Refused(Refusal::Behind));
            }
            let decision = tables.decide(request, self.clock.wall());
            if decision.0 != Change::Keep {
                self.change_queue(changes);
            }
            let response = Ok(tables.apply(&request.claim.key, decision));
            groups.saw_settle(request.group, &response);
            response
        };
        requests.iter().map(respond).collect()
    }

    fn change_queue(&self, changes: &QueueChanges) {
        let queue = self.outbox.queue().unwrap();
        now_or_panic(queue.push(changes.entries.to_vec())).unwrap();
        if let Some((name, location)) = changes.done.clone() {
            now_or_panic(queue.finish_pooled(&name, vec![(location, Verdict::Done)])).unwrap();
        }
    }

    fn tables(&self) -> MutexGuard<'_, Tables> {
        let (mut tables, now) = (self.tables.lock().unwrap(), self.clock.wall());
        tables.transactions.retain(|_, tx| tx.rolled_back_at.is_none_or(|at| now < at));
        tables
    }
}

impl Tables {
    const fn next_number(&mut self) -> Fence {
        self.sequence += 1;
        Fence::new(self.sequence)
    }

    fn is_locked(&self, key: &DedupKey) -> bool {
        self.transactions.values().any(|tx| tx.inserted.contains_key(key))
    }

    fn apply<T>(&mut self, key: &DedupKey, (change, response): (Change, T)) -> T {
        match change {
            Change::Keep => {}
            Change::Put(record) => drop(self.records.insert(key.clone(), record)),
            Change::Remove => self.barrier = self.barrier.max(self.records.remove(key).unwrap().fence),
        }
        response
    }

    fn decide(&self, request: &SettleRequest, now: Timestamp) -> (Change, SettleAnswer) {
        state::settle(self.records.get(&request.claim.key), &request.claim, &request.verb, now, usize::MAX)
    }

    fn open(&mut self, inserted: HashMap<DedupKey, Record>) -> Fence {
        let number = self.next_number();
        self.transactions.insert(number, OpenTx { inserted, rolled_back_at: None });
        number
    }

    fn begin(&mut self, begin: Begin<'_>) -> Option<Fence> {
        let mut inserted = HashMap::new();
        for NewKey { claim, fingerprint } in begin.keys {
            let (key, fingerprint, &Claim { token, rules, .. }) =
                (claim.key.clone(), fingerprint.copied(), *claim);
            if self.records.contains_key(&key) || self.is_locked(&key) || claim.fence <= self.barrier {
                return None;
            }
            let request = ClaimRequest { key, token, fingerprint, rules, started: true, group: None };
            let (Change::Put(record), _) = state::claim(None, &request, claim.first_at, claim.fence) else {
                panic!()
            };
            inserted.insert(request.key, record);
        }
        Some(self.open(inserted))
    }
}

#[derive(Debug)]
pub struct Tx {
    pub rows: Vec<String>,
    savepoint: Option<usize>,
    queue_changes: Vec<QueueChanges>,
    number: Fence,
    client: Client,
}

impl Drop for Tx {
    fn drop(&mut self) {
        let Client { database, network, .. } = &self.client;
        let at = database.clock.wall().after(network.rollback_time());
        database.tables().transactions.entry(self.number).and_modify(|tx| tx.rolled_back_at = Some(at));
    }
}

#[derive(Clone, Debug)]
pub struct Client {
    database: Arc<Database>,
    network: Arc<dyn Network>,
    local: LocalState,
    capacity: Option<TxCapacity>,
    /// Replaces the direct access to the queue.
    pub queue: Option<Arc<dyn QueueStore>>,
}

impl Client {
    /// Takes the transactions from a user's pool of this size.
    pub fn with_pool(self, size: usize) -> Self {
        let capacity = TxCapacity::new(PoolSize::Shared(size), Duration::from_secs(10));
        Self { capacity: Some(capacity), ..self }
    }

    /// Gives it a pool that only handlers use, as the built-in client has.
    #[must_use]
    pub fn with_own_pool(self, size: usize) -> Self {
        let capacity = TxCapacity::new(PoolSize::Dedicated(size), Duration::from_secs(10));
        Self { capacity: Some(capacity), ..self }
    }

    async fn call<T>(&self, call: String, apply: impl FnOnce(&mut Tables, Timestamp) -> T) -> Result<T> {
        self.network.request(&call).await?;
        let response = apply(&mut self.database.tables(), self.database.clock.wall());
        self.network.response(&call).await.map(|()| response)
    }

    fn tx(&self, number: Fence) -> Tx {
        Tx { rows: Vec::new(), savepoint: None, queue_changes: Vec::new(), number, client: self.clone() }
    }

    /// Commits the writes of the handlers.
    fn publish(&self, tables: &mut Tables, tx: &Tx) {
        tables.rows.extend_from_slice(&tx.rows);
        tx.queue_changes.iter().for_each(|changes| self.database.change_queue(changes));
    }

    /// Commits a transaction under ordinary claims, or returns the response that prevents that.
    async fn commit_claimed(&self, tx: Tx, requests: &[SettleRequest]) -> Result<Option<SettleAnswer>> {
        self.call(describe("update", requests.iter().map(|request| &request.claim.key)), |tables, now| {
            tables.transactions.remove(&tx.number).ok_or_else(connection_lost)?;
            let decisions: Vec<_> = requests.iter().map(|request| tables.decide(request, now)).collect();
            if let Some((_, response)) = decisions.iter().find(|(change, _)| *change == Change::Keep) {
                return Ok(Some(response.clone()));
            }
            for (request, decision) in requests.iter().zip(decisions) {
                tables.apply(&request.claim.key, decision);
            }
            self.publish(tables, &tx);
            Ok(None)
        })
        .await?
    }
}

fn describe<'a>(name: &str, keys: impl IntoIterator<Item = &'a DedupKey>) -> String {
    keys.into_iter().fold(name.to_owned(), |call, key| call + " " + key.id().as_str())
}

#[async_trait]
impl SingleWriteStore for Client {
    type Tx = Tx;

    async fn look_up(&self, lookup: Lookup<'_>) -> Result<LookupResponse> {
        self.call(describe("look_up", lookup.requests.iter().map(|request| &request.key)), |tables, now| {
            let (fence, mut markers) = (tables.next_number(), Vec::new());
            for new in lookup.markers {
                let is_here = |old: &Marker| (&old.source, old.partition) == (&new.source, new.partition);
                let others =
                    tables.markers.iter().filter(|(by, _, old)| *by != lookup.worker && is_here(old));
                markers.extend(others.map(|(_, _, marker)| marker.clone()));
                let entry = (lookup.worker, lookup.sequence, new.clone());
                match tables.markers.iter_mut().find(|(by, _, old)| *by == lookup.worker && is_here(old)) {
                    Some(own) if own.1 < lookup.sequence => *own = entry,
                    Some(_) => {}
                    None => tables.markers.push(entry),
                }
            }
            let find = |request: &ClaimRequest| {
                let Some(record) = tables.records.get(&request.key) else { return Found::Absent };
                match state::claim(Some(record), request, now, fence).1 {
                    outcome @ (ClaimAnswer::Completed(_) | ClaimAnswer::Failed(_)) => Found::Outcome(outcome),
                    _ => Found::Other,
                }
            };
            LookupResponse { found: lookup.requests.iter().map(find).collect(), fence, now, markers }
        })
        .await
    }

    async fn claim_without_waiting(&self, requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer>> {
        self.claim_many(requests).await
    }

    async fn begin_with_outcomes(&self, begin: Begin<'_>) -> Result<Option<Tx>> {
        let call = describe("insert", begin.keys.iter().map(|key| &key.claim.key));
        self.call(call, |tables, _| Some(self.tx(tables.begin(begin)?))).await
    }

    async fn commit_outcomes(&self, tx: Tx, finish: Finish<'_>) -> Result<Finished<Tx>> {
        let call = describe("commit", finish.completed.iter().map(|request| &request.claim.key));
        self.call(call, |tables, now| {
            let mut inserted = tables.transactions.remove(&tx.number).ok_or_else(connection_lost)?.inserted;
            for SettleRequest { claim, verb, .. } in finish.completed {
                let mut record = inserted.remove(&claim.key);
                state::settle(record.as_ref(), claim, verb, now, usize::MAX).0.apply_to(&mut record);
                tables.records.insert(claim.key.clone(), record.unwrap());
            }
            finish.unused.iter().for_each(|claim| drop(inserted.remove(&claim.key).unwrap()));
            assert!(inserted.is_empty(), "a server would commit these outcomes without their effects");
            self.publish(tables, &tx);
            Ok(Finished::Committed(finish.next.and_then(|next| Some(self.tx(tables.begin(next)?)))))
        })
        .await?
    }
}

#[async_trait]
impl TransactionalStore for Client {
    type Tx = Tx;

    async fn begin(&self, claim: &Claim) -> Result<Tx> {
        self.call(describe("begin", [&claim.key]), |tables, _| self.tx(tables.open(HashMap::new()))).await
    }

    fn tx_capacity(&self) -> Option<&TxCapacity> {
        self.capacity.as_ref()
    }

    fn single_write(&self) -> Option<&dyn SingleWriteStore<Tx = Tx>> {
        Some(self)
    }

    async fn commit(&self, tx: Tx, claim: &Claim, result: Option<Bytes>) -> Result<TxAnswer> {
        let request =
            SettleRequest { claim: claim.clone(), verb: Transition::Complete { result }, group: None };
        let completed = SettleAnswer::Applied(einmal::claim::Standing::Completed);
        Ok(TxAnswer::Settled(self.commit_claimed(tx, &[request]).await?.unwrap_or(completed)))
    }

    async fn commit_alone(&self, tx: Tx) -> Result<bool> {
        self.commit_many(tx, Vec::new()).await
    }

    async fn attach(&self, tx: &mut Tx, queue_changes: QueueChanges) -> Result<()> {
        tx.queue_changes.push(queue_changes);
        Ok(())
    }

    fn commits_many(&self) -> bool {
        true
    }

    async fn commit_many(&self, tx: Tx, requests: Vec<SettleRequest>) -> Result<bool> {
        Ok(self.commit_claimed(tx, &requests).await?.is_none())
    }

    async fn savepoint(&self, tx: &mut Tx, _: usize) -> Result<()> {
        self.call("savepoint".to_owned(), |_, _| tx.savepoint = Some(tx.rows.len())).await
    }

    async fn roll_back_to_savepoint(&self, tx: &mut Tx, _: usize) -> bool {
        tx.rows.truncate(tx.savepoint.unwrap());
        true
    }
}

#[async_trait]
impl DedupStore for Client {
    fn capabilities(&self) -> Capabilities {
        self.database.outbox.capabilities().shared(true).transactional(true)
    }

    fn local_state(&self) -> Option<&LocalState> {
        Some(&self.local)
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        self.queue.as_deref().or_else(|| self.database.outbox.queue())
    }

    async fn claim_many(&self, requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer>> {
        let call =
            self.call(describe("claim", requests.iter().map(|request| &request.key)), |tables, now| {
                let mut groups = Groups::default();
                let respond = |request @ ClaimRequest { key, group, rules, .. }: &ClaimRequest| {
                    let response = Ok(if groups.is_behind(*group) {
                        ClaimAnswer::Behind
                    } else if tables.is_locked(key) {
                        ClaimAnswer::InProgress { retry_after: rules.lease }
                    } else {
                        let fence = tables.next_number();
                        tables.apply(key, state::claim(tables.records.get(key), request, now, fence))
                    });
                    groups.saw_claim(*group, &response);
                    response
                };
                requests.iter().map(respond).collect()
            });
        call.await.unwrap_or_else(|error| vec![Err(error); requests.len()])
    }

    async fn settle_many(&self, requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer>> {
        let call = describe("write", requests.iter().map(|request| &request.claim.key));
        let call = self.call(call, |tables, now| {
            let mut groups = Groups::default();
            let respond = |request: &SettleRequest| {
                let response = Ok(match groups.is_behind(request.group) {
                    true => SettleAnswer::Refused(Refusal::Behind),
                    false => tables.apply(&request.claim.key, tables.decide(request, now)),
                });
                groups.saw_settle(request.group, &response);
                response
            };
            requests.iter().map(respond).collect()
        });
        call.await.unwrap_or_else(|error| vec![Err(error); requests.len()])
    }

    async fn get(&self, key: &DedupKey) -> Result<Option<Record>> {
        self.call(describe("get", [key]), |tables, _| tables.records.get(key).cloned()).await
    }

    async fn forget(&self, key: &DedupKey) -> Result<ForgetAnswer> {
        let call = describe("forget", [key]);
        self.call(call, |tables, now| tables.apply(key, state::forget(tables.records.get(key), now))).await
    }

    async fn force(&self, _: &DedupKey, _: Duration) -> Result<ForceAnswer> {
        Err(StoreError::new(StoreErrorKind::Misuse, "the model can't force a key"))
    }

    async fn expired_claims(&self, _: usize) -> Result<Vec<(DedupKey, Record)>> {
        Ok(Vec::new())
    }

    async fn purge_expired(&self, _: usize) -> Result<Purged> {
        Ok(Purged { removed: 0, more: false })
    }

    async fn stats(&self) -> Result<Stats> {
        let mut stats = Stats::default();
        stats.keys = self.database.tables().records.len() as u64;
        Ok(stats)
    }
}
