//! One process's store, which behaves as `einmal-postgres` does: it learns of a new server only when a call reaches that
//! server, and its transactions end with the server on which they began.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::__private::{may_call_server, report_server};
use einmal::claim::state::{self, Change};
use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, Fence, ForceAnswer, ForgetAnswer, Record, Refusal, SettleAnswer,
    SettleRequest, Standing, Token, Transition,
};
use einmal::store::queue::{
    AcceptAnswer, AcceptRequest, AmendRequest, BlockedKeysPage, Counts, EndDelayRequest, Entry, EntryId,
    EntryLocation, FirstEntry, Handover, HandoverResponse, History, InOrderQueue, ListKind, Listed,
    NoteRequest, Page, Progress, QueueChanges, QueueName, QueueStore, ShardAssignment, Take, TakenBatch,
    Verdict, Wake,
};
use einmal::store::single_write::{Begin, Finish, Finished, Found, Lookup, LookupResponse, SingleWriteStore};
use einmal::store::steps::{StepPage, StepStore, StepWrite, StoredStep};
use einmal::store::{Groups, LocalState, RecordPage, RecordQuery};
use einmal::{
    Capabilities, DedupKey, DedupStore, Purged, Stats, StoreError, StoreErrorKind, Timestamp,
    TransactionalStore, TxAnswer,
};
use tokio::time::sleep;

use super::Run;
use super::server::{POSITIONS, Server};
use crate::database::{connection_lost, now_or_panic};
use crate::world::{SECOND, SimClock};

type Result<T> = std::result::Result<T, StoreError>;

/// How long a call waits for a server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(super) struct Store {
    run: Arc<Run>,
    local: LocalState,
    /// It stops when the process dies.
    pub(super) clock: Arc<SimClock>,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Store")
    }
}

#[derive(Debug)]
pub(super) struct Tx {
    pub(super) rows: Vec<usize>,
    pub(super) queue_changes: Vec<QueueChanges>,
    /// The claims that become records with the commit. Their keys are locked until then.
    inserted: Vec<ClaimRequest>,
    server: Arc<Server>,
}

impl Tx {
    pub(super) fn new(server: &Arc<Server>) -> Self {
        Self { rows: Vec::new(), queue_changes: Vec::new(), inserted: Vec::new(), server: Arc::clone(server) }
    }

    /// Returns `None` if a key has a record or is locked.
    fn with_outcomes(server: &Arc<Server>, begin: Begin<'_>) -> Option<Self> {
        let mut tx = Self::new(server);
        for new in begin.keys {
            let Claim { key, token, rules, .. } = new.claim.clone();
            if server.record(&key).is_some() || !server.tables().locks.insert(key.clone()) {
                return None;
            }
            let fingerprint = new.fingerprint.copied();
            tx.inserted.push(ClaimRequest { key, token, fingerprint, rules, started: true, group: None });
        }
        Some(tx)
    }
}

impl Drop for Tx {
    fn drop(&mut self) {
        self.inserted.iter().for_each(|request| _ = self.server.tables().locks.remove(&request.key));
    }
}

impl Server {
    pub(super) fn record(&self, key: &DedupKey) -> Option<Record> {
        now_or_panic(self.store.get(key)).unwrap()
    }

    fn now(&self) -> Timestamp {
        now_or_panic(self.store.store_time()).unwrap()
    }
}

impl Store {
    pub(super) fn connect(run: &Arc<Run>) -> Self {
        let local = LocalState::default();
        report_server(&local, &run.cluster().latest().identity());
        Self { run: Arc::clone(run), local, clock: run.process_clock() }
    }

    async fn transmit(&self) {
        if !self.run.is_flawless() {
            self.run.take_time(10).await;
        }
        if self.clock.is_stopped() {
            std::future::pending().await
        }
    }

    async fn primary(&self) -> Result<Arc<Server>> {
        let deadline = self.run.now() + CONNECT_TIMEOUT;
        while self.run.cluster().is_down && self.run.now() < deadline {
            sleep(SECOND / 4).await;
        }
        self.transmit().await;
        self.run.cluster().primary().ok_or_else(connection_lost)
    }

    /// Sends a call to the primary. A crash can lose its response.
    async fn call<T>(&self, apply: impl FnOnce(&Arc<Server>) -> Result<T>) -> Result<T> {
        let server = self.primary().await?;
        report_server(&self.local, &server.identity());
        if self.run.setup.may_advance_numbers {
            self.run.cluster().advance_numbers();
        }
        if !may_call_server(&server.identity()) {
            return Err(StoreError::new(StoreErrorKind::Unavailable, "the server has changed"));
        }
        let response = apply(&server);
        self.transmit().await;
        if !self.is_primary(&server) && self.run.chance(50) {
            return Err(connection_lost());
        }
        response
    }

    fn is_primary(&self, server: &Arc<Server>) -> bool {
        self.run.cluster().primary().is_some_and(|primary| Arc::ptr_eq(&primary, server))
    }

    /// Like [`call`](Self::call), but waits for the transactions that have locked one of `keys`.
    async fn call_unlocked<T>(&self, keys: &[DedupKey], apply: impl Fn(&Server) -> Result<T>) -> Result<T> {
        loop {
            let is_locked = |server: &Server| keys.iter().any(|key| server.tables().locks.contains(key));
            if let Some(response) =
                self.call(|server| Ok((!is_locked(server)).then(|| apply(server)))).await?
            {
                return response;
            }
            sleep(SECOND / 10).await;
        }
    }

    async fn call_for_each<T: Clone>(
        &self,
        count: usize,
        apply: impl FnOnce(&Server) -> Vec<Result<T>>,
    ) -> Vec<Result<T>> {
        self.call(|server| Ok(apply(server))).await.unwrap_or_else(|error| vec![Err(error); count])
    }

    /// Commits `tx`, unless `store_outcomes` refuses that. The connection of a transaction leads to no other server.
    async fn commit_with<T>(
        &self,
        tx: Tx,
        store_outcomes: impl FnOnce(&Tx) -> Option<T>,
    ) -> Result<Option<T>> {
        self.transmit().await;
        let server = Arc::clone(&tx.server);
        if !self.is_primary(&server) {
            return Err(connection_lost());
        }
        let refusal = store_outcomes(&tx);
        if refusal.is_none() && !tx.rows.is_empty() {
            self.run.log(format_args!("{} commits {:?}", server.identity(), tx.rows));
        }
        if refusal.is_none() {
            server.publish(&tx.rows, &tx.queue_changes);
        }
        drop(tx);
        self.transmit().await;
        if self.is_primary(&server) { Ok(refusal) } else { Err(connection_lost()) }
    }

    /// Commits a transaction under ordinary claims, or returns the response that prevents that.
    async fn commit_claimed(&self, tx: Tx, requests: Vec<SettleRequest>) -> Result<Option<SettleAnswer>> {
        self.commit_with(tx, |Tx { server, .. }| {
            for SettleRequest { claim, verb, .. } in &requests {
                let record = server.record(&claim.key);
                let (change, response) =
                    state::settle(record.as_ref(), claim, verb, server.now(), usize::MAX);
                if change == Change::Keep {
                    return Some(response);
                }
            }
            now_or_panic(server.store.settle_many(requests));
            None
        })
        .await
    }
}

/// Implements a trait with the methods in braces, and with others that go to the primary's store unchanged.
macro_rules! forward {
    ($trait:ident { $($own:tt)* } $($name:ident($($argument:ident: $type:ty),*) -> $output:ty;)*) => {
        #[async_trait]
        impl $trait for Store {
            $($own)*

            $(async fn $name(&self, $($argument: $type),*) -> Result<$output> {
                self.call(|server| now_or_panic($trait::$name(&server.store, $($argument),*))).await
            })*
        }
    };
}

forward! {
    DedupStore {
        fn capabilities(&self) -> Capabilities {
            Capabilities::new("model", 64 * 1024).durable(true).shared(true).transactional(true)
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

        async fn claim_many(&self, requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer>> {
            let mut groups = Groups::default();
            let mut claim = |server: &Server, request: &ClaimRequest| {
                let response = if groups.is_behind(request.group) {
                    Ok(ClaimAnswer::Behind)
                } else if server.tables().locks.contains(&request.key) {
                    Ok(ClaimAnswer::InProgress { retry_after: request.rules.lease })
                } else {
                    now_or_panic(server.store.claim_many(vec![request.clone()])).remove(0)
                };
                groups.saw_claim(request.group, &response);
                response
            };
            let claim_all = |server: &Server| requests.iter().map(|request| claim(server, request)).collect();
            self.call_for_each(requests.len(), claim_all).await
        }

        async fn settle_many(&self, requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer>> {
            self.call_for_each(requests.len(), |server| now_or_panic(server.store.settle_many(requests))).await
        }
    }
    get(key: &DedupKey) -> Option<Record>;
    list_records(query: RecordQuery) -> RecordPage;
    store_time() -> Timestamp;
    forget(key: &DedupKey) -> ForgetAnswer;
    force(key: &DedupKey, retention: Duration) -> ForceAnswer;
    expired_claims(limit: usize) -> Vec<(DedupKey, Record)>;
    purge_expired(limit: usize) -> Purged;
    stats() -> Stats;
}

forward! {
    StepStore {}
    read_steps(key: &DedupKey) -> Vec<StoredStep>;
    write_step(claim: &Claim, step: StepWrite) -> std::result::Result<(), Refusal>;
    remove_steps(keys: Vec<(DedupKey, Fence)>) -> ();
    remove_step(key: &DedupKey, name: &str, up_to: Fence) -> ();
    keys_with_steps(after: Option<Bytes>, limit: usize) -> StepPage;
}

forward! {
    InOrderQueue {
        async fn hand_over(&self, requests: Vec<Handover>) -> Result<Vec<HandoverResponse>> {
            let keys = Vec::from_iter(requests.iter().map(|handover| handover.request.key.clone()));
            self.call_unlocked(&keys, |server| {
                let responses = now_or_panic(server.store.hand_over(requests.clone()))?;
                for (Handover { request, kind, .. }, response) in requests.iter().zip(&responses) {
                    self.run.log(format_args!("{} is handed over as {kind:?}: {response:?}", request.key.id()));
                }
                Ok(responses)
            })
            .await
        }

        async fn take_in_order(&self, worker: Token, take: Take) -> Result<TakenBatch> {
            let batch = self.call(|server| now_or_panic(server.store.take_in_order(worker, take))).await?;
            let mut cluster = self.run.cluster();
            if !batch.entries.is_empty() && std::mem::take(&mut cluster.crashes_after_take) {
                cluster.is_down = true;
            }
            Ok(batch)
        }
    }
    blocked_keys(queue: &QueueName, after: Option<u64>, limit: usize) -> BlockedKeysPage;
    count_blocked_keys(queue: &QueueName) -> u64;
    first_entries(queue: &QueueName, orders: Vec<u64>) -> Vec<Option<FirstEntry>>;
    prioritize(queue: &QueueName, orders: Vec<u64>) -> ();
    wake(queue: &QueueName, keys: Wake) -> u64;
    __private_next_due(queues: &[QueueName]) -> Vec<Duration>;
}

forward! {
    QueueStore {
        async fn settle_with(&self, requests: Vec<(SettleRequest, QueueChanges)>) -> Vec<Result<SettleAnswer>> {
            self.call_for_each(requests.len(), |server| now_or_panic(server.store.settle_with(requests))).await
        }

        async fn accept(&self, requests: Vec<AcceptRequest>) -> Result<Vec<AcceptAnswer>> {
            let keys = Vec::from_iter(requests.iter().map(|request| request.key.clone()));
            self.call_unlocked(&keys, |server| now_or_panic(server.store.accept(requests.clone()))).await
        }

        async fn bury(&self, entry: Entry, reason: String, history: History) -> Result<()> {
            let is_save = entry.queue.as_str() == POSITIONS;
            if is_save {
                self.run.history().save_begins.notify_waiters();
            }
            self.call(|server| {
                if is_save {
                    server.record_save(&entry.body, self.run.now());
                    self.run.log(format_args!("{} saves {:?}", server.identity(), server.tables().saves.last()));
                }
                now_or_panic(server.store.bury(entry, reason, history))
            })
            .await
        }
    }
    push(entries: Vec<Entry>) -> ();
    hold(holder: Token, queues: Vec<(QueueName, Duration)>) -> Vec<ShardAssignment>;
    release(holder: Token, queue: &QueueName, shards: Option<Vec<u32>>) -> ();
    take(take: Take) -> TakenBatch;
    finish(queue: &QueueName, verdicts: Vec<(EntryLocation, Verdict)>) -> Vec<bool>;
    note(id: EntryId, request: NoteRequest) -> Option<Progress>;
    look() -> Vec<Counts>;
    list(queue: &QueueName, kind: ListKind, after: Option<Bytes>, limit: usize) -> Page;
    list_waiting(queue: &QueueName, after: Option<Bytes>, limit: usize) -> (Page, Vec<Duration>);
    dead_letter_numbers(queue: &QueueName, from: u64) -> Vec<u64>;
    read_dead_letters(queue: &QueueName, numbers: Vec<u64>) -> Vec<Option<Listed>>;
    resend(queue: &QueueName, numbers: Vec<u64>) -> u64;
    discard(queue: &QueueName, numbers: Vec<u64>) -> u64;
    join_pool(worker: Token, queue: &QueueName, lease: Duration) -> Counts;
    finish_pooled(queue: &QueueName, verdicts: Vec<(EntryLocation, Verdict)>) -> ();
    end_delay(request: EndDelayRequest) -> bool;
    amend(request: AmendRequest) -> bool;
    erase_outcome(key: &DedupKey, generation: Fence) -> bool;
}

#[async_trait]
impl TransactionalStore for Store {
    type Tx = Tx;

    async fn begin(&self, _: &Claim) -> Result<Tx> {
        self.call(|server| Ok(Tx::new(server))).await
    }

    fn single_write(&self) -> Option<&dyn SingleWriteStore<Tx = Tx>> {
        Some(self)
    }

    async fn commit(&self, tx: Tx, claim: &Claim, result: Option<Bytes>) -> Result<TxAnswer> {
        let request =
            SettleRequest { claim: claim.clone(), verb: Transition::Complete { result }, group: None };
        let refusal = self.commit_claimed(tx, vec![request]).await?;
        Ok(TxAnswer::Settled(refusal.unwrap_or(SettleAnswer::Applied(Standing::Completed))))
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
        Ok(self.commit_claimed(tx, requests).await?.is_none())
    }
}

/// It has no markers, which a crash of the server would lose anyway.
#[async_trait]
impl SingleWriteStore for Store {
    type Tx = Tx;

    async fn look_up(&self, lookup: Lookup<'_>) -> Result<LookupResponse> {
        self.call(|server| {
            let (now, fence) = (server.now(), Fence::new(1));
            let find = |request: &ClaimRequest| {
                let Some(record) = server.record(&request.key) else { return Found::Absent };
                match state::claim(Some(&record), request, now, fence).1 {
                    outcome @ (ClaimAnswer::Completed(_) | ClaimAnswer::Failed(_)) => Found::Outcome(outcome),
                    _ => Found::Other,
                }
            };
            Ok(LookupResponse {
                found: lookup.requests.iter().map(find).collect(),
                fence,
                now,
                markers: Vec::new(),
            })
        })
        .await
    }

    async fn claim_without_waiting(&self, requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer>> {
        self.claim_many(requests).await
    }

    async fn begin_with_outcomes(&self, begin: Begin<'_>) -> Result<Option<Tx>> {
        self.call(|server| Ok(Tx::with_outcomes(server, begin))).await
    }

    async fn commit_outcomes(&self, tx: Tx, finish: Finish<'_>) -> Result<Finished<Tx>> {
        let server = Arc::clone(&tx.server);
        let store_outcomes = |tx: &Tx| {
            for completed in finish.completed {
                let request = tx.inserted.iter().find(|request| request.key == completed.claim.key).unwrap();
                let response = now_or_panic(server.store.claim_many(vec![request.clone()])).remove(0);
                let Ok(ClaimAnswer::Acquired(claim)) = response else {
                    panic!("a lock was ignored: {response:?}")
                };
                now_or_panic(server.store.settle_many(vec![SettleRequest { claim, ..completed.clone() }]));
            }
            None::<()>
        };
        self.commit_with(tx, store_outcomes).await?;
        Ok(Finished::Committed(finish.next.and_then(|next| Tx::with_outcomes(&server, next))))
    }
}
