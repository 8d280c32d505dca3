//! An in-memory `TransactionalStore` with one application table, whose transactions can be made to fail.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::claim::{Claim, SettleAnswer, SettleRequest};
use einmal::store::steps::StepStore;
use einmal::{
    Capabilities, Context, DedupStore, DedupStoreExt, Failure, Reply, StoreError, StoreErrorKind,
    TransactionalStore, TxAnswer, TxHandler,
};
use einmal_testkit::ManualClock;

use super::{Gates, Journal, TestStore, store};
use crate::hooks::{Hooked, Hooks};

/// How a commit fails. A `Before` fault happens before the transaction is applied, and an `After` fault after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitFault {
    Conflict,
    ErrorBefore,
    ErrorAfter,
    HangBefore,
    HangAfter,
}

/// An in-memory store with an application table that counts how often each row was committed.
pub type MemoryInbox = Hooked<InboxState>;

#[derive(Clone, Debug)]
pub struct InboxState {
    pub dedup: TestStore,
    pub table: Arc<Mutex<BTreeMap<String, u32>>>,
    pub commit_faults: Arc<Mutex<VecDeque<CommitFault>>>,
    pub begin_errors: Arc<Mutex<VecDeque<StoreErrorKind>>>,
    /// A new transaction waits at the gate "begin".
    pub gates: Gates,
    /// The time limit of each transaction, which is logged before the transaction waits at the gate.
    pub time_limits: Journal,
}

impl MemoryInbox {
    pub fn new(clock: &ManualClock) -> Self {
        Self(InboxState {
            dedup: store(clock),
            table: Arc::default(),
            commit_faults: Arc::default(),
            begin_errors: Arc::default(),
            gates: Gates::default(),
            time_limits: Journal::default(),
        })
    }

    pub fn fail_commits(&self, commits: &[CommitFault]) {
        self.commit_faults.lock().unwrap().extend(commits);
    }

    pub fn rows(&self) -> BTreeMap<String, u32> {
        self.table.lock().unwrap().clone()
    }
}

fn injected_error(kind: StoreErrorKind) -> StoreError {
    StoreError::new(kind, "injected")
}

#[async_trait]
impl TransactionalStore for MemoryInbox {
    type Tx = Vec<String>;

    async fn begin(&self, _: &Claim) -> Result<Self::Tx, StoreError> {
        match self.begin_errors.lock().unwrap().pop_front() {
            Some(kind) => Err(injected_error(kind)),
            None => Ok(Vec::new()),
        }
    }

    async fn begin_for(&self, claim: &Claim, time_limit: Duration) -> Result<Self::Tx, StoreError> {
        self.time_limits.append(format!("{time_limit:?}"));
        self.gates.wait("begin").await;
        self.begin(claim).await
    }

    async fn commit(
        &self,
        writes: Self::Tx,
        claim: &Claim,
        result: Option<Bytes>,
    ) -> Result<TxAnswer, StoreError> {
        let fault = self.commit_faults.lock().unwrap().pop_front();
        match fault {
            Some(CommitFault::Conflict) => return Ok(TxAnswer::Conflict),
            Some(CommitFault::ErrorBefore) => return Err(injected_error(StoreErrorKind::Unavailable)),
            Some(CommitFault::HangBefore) => std::future::pending().await,
            _ => {}
        }
        let response = self.dedup.inner().complete(claim, result).await?;
        if matches!(response, SettleAnswer::Applied(_)) {
            let mut table = self.table.lock().unwrap();
            writes.into_iter().for_each(|row| *table.entry(row).or_default() += 1);
        }
        match fault {
            Some(CommitFault::ErrorAfter) => Err(injected_error(StoreErrorKind::Unavailable)),
            Some(CommitFault::HangAfter) => std::future::pending().await,
            _ => Ok(TxAnswer::Settled(response)),
        }
    }

    fn commits_many(&self) -> bool {
        true
    }

    async fn commit_many(&self, writes: Self::Tx, requests: Vec<SettleRequest>) -> Result<bool, StoreError> {
        let fault = self.commit_faults.lock().unwrap().front().copied();
        let is_committed = self.commit_alone(writes).await?;
        if is_committed {
            self.dedup.inner().settle_many(requests).await;
        }
        if fault == Some(CommitFault::ErrorAfter) {
            Err(injected_error(StoreErrorKind::Unavailable))
        } else {
            Ok(is_committed)
        }
    }

    async fn commit_alone(&self, writes: Self::Tx) -> Result<bool, StoreError> {
        let fault = self.commit_faults.lock().unwrap().pop_front();
        match fault {
            Some(CommitFault::Conflict) => return Ok(false),
            Some(CommitFault::ErrorBefore) => return Err(injected_error(StoreErrorKind::Unavailable)),
            Some(CommitFault::HangBefore) => std::future::pending().await,
            _ => {}
        }
        let mut table = self.table.lock().unwrap();
        writes.into_iter().for_each(|row| *table.entry(row).or_default() += 1);
        Ok(true)
    }
}

impl Hooks for InboxState {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.dedup
    }

    fn capabilities(&self) -> Capabilities {
        self.dedup.capabilities().transactional(true)
    }

    fn steps(&self) -> Option<&dyn StepStore> {
        self.dedup.steps()
    }
}

/// A handler that writes the message ID as a row. IDs that start with "retry" or "panic" fail their first attempt.
pub struct RowWriter {
    pub journal: Journal,
    pub gates: Gates,
}

#[async_trait]
impl TxHandler<MemoryInbox> for RowWriter {
    async fn handle(&self, context: Context, tx: &mut Vec<String>) -> Result<Reply, Failure> {
        let id = context.key().id().as_str().to_owned();
        self.journal.append(format!("run {id}"));
        tx.push(id.clone());
        self.gates.wait(&id).await;
        if id.starts_with("retry") && context.attempt() == 1 {
            return Err(Failure::retry("first"));
        }
        if id.starts_with("panic") && context.attempt() == 1 {
            panic!("the handler panics");
        }
        Ok(Reply::bytes(id))
    }
}
