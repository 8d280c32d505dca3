//! A model of an inbox on a database server: the memory store, plus a table that is written in its transactions.
//!
//! Unlike a real server, it follows the test's clock. Unlike the model in `database`, it has the whole queue and all
//! calls of operators, but no locks or single writes.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, ForceAnswer, ForgetAnswer, Phase, Record, SettleAnswer, SettleRequest,
    Transition,
};
use einmal::store::queue::{EntryLocation, QueueChanges, QueueName, QueueStore};
use einmal::store::steps::StepStore;
use einmal::store::{ExpireRequest, ExpiredPage, LocalState, RecordPage, RecordQuery};
use einmal::{
    Capabilities, Clock, DedupKey, DedupStore, MemoryConfig, MemoryStore, Purged, Stats, StoreError,
    Timestamp, TransactionalStore, TxAnswer,
};
use einmal_testkit::FaultyStore;
use futures_util::future::BoxFuture;

use crate::hooks::forward;

type Result<T> = std::result::Result<T, StoreError>;

/// One process's connection to the database.
#[derive(Clone, Debug)]
pub struct Ledger {
    connection: FaultyStore<MemoryStore>,
    local: LocalState,
    rows: Arc<Mutex<Vec<String>>>,
    withholds_responses: Arc<AtomicBool>,
    withheld_responses: Arc<AtomicUsize>,
}

#[derive(Debug, Default)]
pub struct LedgerTx {
    pub rows: Vec<String>,
    changes: QueueChanges,
    /// The entries that the earlier messages of a shared transaction were taken from.
    earlier_done: Vec<(QueueName, EntryLocation)>,
}

impl Ledger {
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self::connect(MemoryStore::new(MemoryConfig::default(), clock), Arc::default())
    }

    fn connect(store: MemoryStore, rows: Arc<Mutex<Vec<String>>>) -> Self {
        Self {
            connection: FaultyStore::new(store),
            local: LocalState::default(),
            rows,
            withholds_responses: Arc::default(),
            withheld_responses: Arc::default(),
        }
    }

    /// Connects another process to the same database.
    #[must_use]
    pub fn for_new_process(&self) -> Self {
        Self::connect(self.connection.inner().clone(), Arc::clone(&self.rows))
    }

    /// Returns the application's table, in the order of the commits.
    pub fn rows(&self) -> Vec<String> {
        self.rows.lock().unwrap().clone()
    }

    /// Starts or ends an outage of this connection.
    pub fn set_unavailable(&self, is_unavailable: bool) {
        self.connection.faults().down(is_unavailable);
    }

    /// Makes this connection's later commits take effect, but never return.
    pub fn withhold_responses(&self) {
        self.withholds_responses.store(true, Ordering::Relaxed);
    }

    pub fn withheld_responses(&self) -> usize {
        self.withheld_responses.load(Ordering::Relaxed)
    }

    fn records(&self) -> &dyn DedupStore {
        &self.connection
    }
}

#[async_trait]
impl DedupStore for Ledger {
    fn capabilities(&self) -> Capabilities {
        self.connection.capabilities().durable(true).shared(true).transactional(true)
    }

    fn local_state(&self) -> Option<&LocalState> {
        Some(&self.local)
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        self.connection.queue()
    }

    fn steps(&self) -> Option<&dyn StepStore> {
        self.connection.steps()
    }

    forward! {
        Self::records:
        claim_many(requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer>>;
        settle_many(requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer>>;
        get<'key>(key: &'key DedupKey) -> Result<Option<Record>>;
        list_records(query: RecordQuery) -> Result<RecordPage>;
        store_time() -> Result<Timestamp>;
        forget<'key>(key: &'key DedupKey) -> Result<ForgetAnswer>;
        force<'key>(key: &'key DedupKey, retention: Duration) -> Result<ForceAnswer>;
        expire_completed(request: ExpireRequest) -> Result<ExpiredPage>;
        expired_claims(limit: usize) -> Result<Vec<(DedupKey, Record)>>;
        purge_expired(limit: usize) -> Result<Purged>;
        stats() -> Result<Stats>;
    }
}

#[async_trait]
impl TransactionalStore for Ledger {
    type Tx = LedgerTx;

    async fn begin(&self, _: &Claim) -> Result<LedgerTx> {
        // This call fails during an outage.
        self.store_time().await.map(|_| LedgerTx::default())
    }

    async fn attach(&self, tx: &mut LedgerTx, changes: QueueChanges) -> Result<()> {
        tx.changes.entries = tx.changes.entries.iter().chain(&*changes.entries).cloned().collect();
        if let Some(done) = changes.done {
            tx.earlier_done.extend(tx.changes.done.replace(done));
        }
        Ok(())
    }

    /// The memory store never suspends, so the outcome and the rows are one atomic write.
    async fn commit(&self, tx: LedgerTx, claim: &Claim, result: Option<Bytes>) -> Result<TxAnswer> {
        let request =
            SettleRequest { claim: claim.clone(), verb: Transition::Complete { result }, group: None };
        let response = self.queue().unwrap().settle_with(vec![(request, tx.changes)]).await.remove(0)?;
        if matches!(response, SettleAnswer::Applied(_)) {
            self.rows.lock().unwrap().extend(tx.rows);
        }
        if self.withholds_responses.load(Ordering::Relaxed) {
            self.withheld_responses.fetch_add(1, Ordering::Relaxed);
            std::future::pending::<()>().await;
        }
        Ok(TxAnswer::Settled(response))
    }

    fn commits_many(&self) -> bool {
        true
    }

    async fn commit_many(&self, tx: LedgerTx, requests: Vec<SettleRequest>) -> Result<bool> {
        for SettleRequest { claim, .. } in &requests {
            let is_claimed = |record: Record| {
                record.fence == claim.fence && matches!(record.phase, Phase::InProgress { .. })
            };
            if !self.get(&claim.key).await?.is_some_and(is_claimed) {
                return Ok(false);
            }
        }
        let earlier =
            tx.earlier_done.into_iter().map(|done| QueueChanges { done: Some(done), ..Default::default() });
        let changes =
            [tx.changes].into_iter().chain(earlier).chain(std::iter::repeat(QueueChanges::default()));
        let responses = self.queue().unwrap().settle_with(requests.into_iter().zip(changes).collect()).await;
        responses.into_iter().try_for_each(|response| response.map(drop))?;
        self.rows.lock().unwrap().extend(tx.rows);
        Ok(true)
    }

    async fn commit_alone(&self, tx: LedgerTx) -> Result<bool> {
        self.queue().unwrap().push(tx.changes.entries.to_vec()).await?;
        self.rows.lock().unwrap().extend(tx.rows);
        Ok(true)
    }
}
