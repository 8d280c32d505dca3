//! An in-memory database for transactional steps, which can fail or break a rule of its contract.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use async_trait::async_trait;
use einmal::{Failure, StepDatabase, StepRow};
use tokio::sync::OwnedMutexGuard;

/// Happens once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    BeginFails,
    BeginHangs,
    CommitIsLost,
    ReplyIsLost,
    ReplyHangs,
    PurgeFails,
    RollbackFails,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    InsertsOutsideTx,
    CommitsOnRollback,
    LosesWrites,
    OverwritesInBegin,
    TruncatesValues,
    LocksNothing,
    LocksOnlyNewRows,
    ReadsBeforeLock,
    PurgesOutsideTx,
    PurgesWithoutLimit,
    PurgesTooMuch,
    EverythingIsTransient,
}

#[derive(Clone, Default)]
pub struct MemoryDatabase(Arc<Mutex<State>>);

#[derive(Default)]
pub struct State {
    /// The user's committed writes.
    pub ledger: Vec<String>,
    pub rows: BTreeMap<String, StepRow>,
    pub fault: Option<Fault>,
    pub flaw: Option<Flaw>,
    /// The number of calls of `begin`.
    pub begins: usize,
    locks: BTreeMap<String, Arc<tokio::sync::Mutex<()>>>,
}

pub struct MemoryTx {
    pub writes: Vec<String>,
    purged: Vec<String>,
    _lock: Option<OwnedMutexGuard<()>>,
}

impl MemoryDatabase {
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    pub fn count(&self, entry: &str) -> usize {
        self.state().ledger.iter().filter(|written| *written == entry).count()
    }

    pub fn open_transactions(&self) -> usize {
        self.state().locks.values().filter(|lock| lock.try_lock().is_err()).count()
    }

    fn has(&self, flaw: Flaw) -> bool {
        self.state().flaw == Some(flaw)
    }

    async fn pass(&self, faults: &[Fault]) -> io::Result<()> {
        let fault = self.state().fault.take_if(|fault| faults.contains(fault));
        match fault {
            None => Ok(()),
            Some(Fault::BeginHangs | Fault::ReplyHangs) => std::future::pending().await,
            Some(_) => Err(io::ErrorKind::ConnectionReset.into()),
        }
    }
}

#[async_trait]
impl StepDatabase for MemoryDatabase {
    type Tx = Box<MemoryTx>;

    async fn begin(&self, row: &StepRow) -> Result<(Self::Tx, Vec<u8>), Failure> {
        self.state().begins += 1;
        self.pass(&[Fault::BeginFails, Fault::BeginHangs]).await?;
        let read = || self.state().rows.get(&row.id).map(|row| row.value.clone());
        let early = read();
        let lock = Arc::clone(self.state().locks.entry(row.id.clone()).or_default());
        let is_unlocked =
            self.has(Flaw::LocksNothing) || (self.has(Flaw::LocksOnlyNewRows) && early.is_some());
        let _lock = if is_unlocked { None } else { Some(lock.lock_owned().await) };
        if self.has(Flaw::InsertsOutsideTx) {
            self.state().rows.entry(row.id.clone()).or_insert_with(|| row.clone());
        }
        let stored = if self.has(Flaw::ReadsBeforeLock) { early } else { read() };
        let value =
            stored.filter(|_| !self.has(Flaw::OverwritesInBegin)).unwrap_or_else(|| row.value.clone());
        Ok((Box::new(MemoryTx { writes: Vec::new(), purged: Vec::new(), _lock }), value))
    }

    async fn commit(&self, mut tx: Self::Tx, row: &StepRow) -> Result<(), Failure> {
        self.pass(&[Fault::CommitIsLost]).await?;
        {
            let (mut row, mut state) = (row.clone(), self.state());
            match state.flaw {
                Some(Flaw::TruncatesValues) => row.value.truncate(u16::MAX.into()),
                Some(Flaw::LosesWrites) => tx.writes.clear(),
                _ => {}
            }
            state.ledger.append(&mut tx.writes);
            state.rows.retain(|id, _| !tx.purged.contains(id));
            state.rows.insert(row.id.clone(), row);
        }
        Ok(self.pass(&[Fault::ReplyIsLost, Fault::ReplyHangs]).await?)
    }

    async fn rollback(&self, mut tx: Self::Tx) -> Result<(), Failure> {
        if self.has(Flaw::CommitsOnRollback) {
            self.state().ledger.append(&mut tx.writes);
        }
        Ok(self.pass(&[Fault::RollbackFails]).await?)
    }

    async fn purge(&self, tx: &mut Self::Tx, before: i64, limit: u32) -> Result<(), Failure> {
        self.pass(&[Fault::PurgeFails]).await?;
        let before = before + i64::from(self.has(Flaw::PurgesTooMuch));
        let limit = if self.has(Flaw::PurgesWithoutLimit) { usize::MAX } else { limit as usize };
        let mut state = self.state();
        let old = state.rows.values().filter(|row| row.keep_until < before);
        tx.purged = old.take(limit).map(|row| row.id.clone()).collect();
        if state.flaw == Some(Flaw::PurgesOutsideTx) {
            state.rows.retain(|id, _| !tx.purged.contains(id));
        }
        Ok(())
    }

    fn is_transient(&self, error: &(dyn Error + 'static)) -> bool {
        error.is::<io::Error>() || self.has(Flaw::EverythingIsTransient)
    }
}
