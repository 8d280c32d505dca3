//! The embedded store: durable, one process, no server. One store over several databases.
//!
//! The parts, in reading order: `record` (what is on the disk), `table` (what is in memory), `shared` (what
//! happens to one key, under its lock), `handle` (a call from its decision to its durable end), `writer` (the
//! one thread that writes), `wal` (where to: a log in front of the database), `disk_usage` (what the files take),
//! `journal` (which handlers ran when the process died), `purge`, `tx` and `view` (the inbox), `queue` and `accept`, `open`, `config`,
//! `socket` (how tools reach an open store). What a database must do is `disk` and `engine`; `store/sled` and `store/fjall` do it.
//!
//! The rule that shapes it: a write that returned is not durable before a sync. So nobody hears of an outcome,
//! and no reader sees it, before the files are synced; until then the key is kept in memory and answers
//! `InProgress`.

mod accept;
mod config;
pub(crate) mod disk;
pub(crate) mod engine;
mod fences;
mod handle;
pub(crate) mod journal;
mod offline;
pub(crate) mod open;
mod chunks;
mod purge;
mod queue;
pub(crate) mod encoding;
mod listing;
mod shared_state;
#[cfg(unix)]
mod socket;
mod disk_usage;
mod key_table;
#[cfg(test)]
pub(crate) mod tests;
mod tx;
mod view;
pub(crate) mod wal;
mod writer;

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::{Mutex, mpsc, oneshot};

use self::handle::StoreHandle;
use self::writer::{WriterJob, MAX_QUEUED_JOBS, Writer};
use super::queue::QueueStore;
use super::{Capabilities, DedupStore, Groups, LocalState, Purged, Stats};
use crate::claim::{
    ClaimAnswer, ClaimRequest, ForceAnswer, ForgetAnswer, Record, SettleAnswer, SettleRequest,
};
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;

pub(crate) use self::config::BaseConfig;
pub use self::config::{Durability, EmbeddedConfig, EmbeddedConfigBuilder, WritePoint};
pub use self::engine::Engine;
pub use self::offline::{Exported, Imported, Incomplete, Reset, Verified};
#[cfg(unix)]
pub use self::socket::SocketStore;
pub use self::tx::EmbeddedTx;
pub use self::view::EmbeddedView;

/// A store in a directory of this machine, kept by the database `E`.
///
/// One process at a time can have the directory open. Cloning gives another handle of the same store. When
/// the last handle is dropped, or at [`close`](EmbeddedStore::close), what is waiting is written and the
/// directory is given back.
///
/// # What survives
///
/// Outcomes, counters and owed dead letters, as [`Durability`] says. A claim doesn't have to: when the
/// directory is opened again, its holder is gone. That its handler had started is noted and survives the
/// death of the process, so that a message which kills its process is found out.
///
/// # Errors
///
/// The first call that the disk fails poisons the store for good: it and every later one is answered with
/// [`StoreErrorKind::Poisoned`] and the reason. A record that can't be decoded is that key's error alone and
/// is left as it is.
///
/// # Blocking
///
/// A call for a key that is not in memory reads the database on the caller's thread: from its cache as a rule,
/// else from a file. Writes and syncs are made by one thread of the store's own.
#[derive(Clone)]
pub struct EmbeddedStore<E: Engine> {
    handle: Arc<StoreHandle>,
    engine: PhantomData<E>,
}

impl<E: Engine> fmt::Debug for EmbeddedStore<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = &self.handle.shared.base.path;
        f.debug_struct("EmbeddedStore").field("engine", &E::NAME).field("path", path).finish_non_exhaustive()
    }
}

impl<E: Engine> EmbeddedStore<E> {
    /// Opens the store, or makes it where there is none.
    ///
    /// # Errors
    /// [`Locked`](StoreErrorKind::Locked) when the directory has been open elsewhere for two seconds;
    /// [`Corrupt`](StoreErrorKind::Corrupt) when what is there is damaged or not a store of Einmal's;
    /// [`Unavailable`](StoreErrorKind::Unavailable) when the disk failed. Nothing damaged is opened as if it
    /// were empty, and Einmal deletes nothing. In place of a lost `einmal.started`, an empty file opens the
    /// store without notes.
    pub async fn open(config: EmbeddedConfig<E>) -> Result<Self, StoreError> {
        let path = config.path().to_owned();
        let (sender, opened) = oneshot::channel();
        let opening = move || {
            let _ = sender.send(E::open_store(config));
        };
        thread("einmal-open", opening)?;
        opened.await.unwrap_or_else(|_| Err(panicked::<E>(&path)))
    }

    /// [`EmbeddedStore::open`] for code that is not asynchronous.
    ///
    /// # Errors
    /// As there.
    pub fn open_blocking(config: EmbeddedConfig<E>) -> Result<Self, StoreError> {
        let path = config.path().to_owned();
        let opening = move || E::open_store(config);
        thread("einmal-open", opening)?.join().unwrap_or_else(|_| Err(panicked::<E>(&path)))
    }

    /// On this thread.
    pub(super) fn open_on_current_thread(config: EmbeddedConfig<E>) -> Result<Self, StoreError> {
        open::open(config, |disk| disk).and_then(Self::start)
    }

    fn start(writer: Writer) -> Result<Self, StoreError> {
        let shared = Arc::clone(&writer.shared);
        let (jobs, queue) = mpsc::channel(MAX_QUEUED_JOBS);
        let thread = thread("einmal-writer", move || writer.run(queue))?;
        let thread = Mutex::new(Some(thread));
        let handle = StoreHandle {
            #[cfg(unix)]
            socket: std::sync::OnceLock::new(),
            shared,
            jobs,
            thread,
            purging: Mutex::default(),
            local: LocalState::default(),
        };
        let store = Self { handle: Arc::new(handle), engine: PhantomData };
        #[cfg(unix)]
        socket::SocketServer::begin(&store);
        Ok(store)
    }

    /// Writes what is waiting and gives the directory back, so that it can be opened again at once. Every
    /// later call, of other handles too, is answered with [`Closed`](StoreErrorKind::Closed).
    ///
    /// # Errors
    /// [`Poisoned`](StoreErrorKind::Poisoned) when a write had failed.
    pub async fn close(&self) -> Result<(), StoreError> {
        let mut thread = self.handle.thread.lock().await;
        #[cfg(unix)]
        if let Some(socket) = self.handle.socket.get() {
            socket.stop();
        }
        if thread.is_some() {
            let (done, ended) = oneshot::channel();
            if self.handle.jobs.send(WriterJob::Close { done }).await.is_ok() {
                let _ = ended.await;
            }
        }
        if let Some(thread) = thread.take() {
            // It has said its last word, or died: there is nothing left to wait for.
            let _ = thread.join();
        }
        match self.handle.shared.check() {
            Err(error) if error.kind() == StoreErrorKind::Poisoned => Err(error),
            _ => Ok(()),
        }
    }

    /// Reads one of the trees that [`EmbeddedTx`] writes.
    ///
    /// # Errors
    /// When `tree` is no name of a tree: those have 1 to 255 bytes.
    pub fn view(&self, tree: &str) -> Result<EmbeddedView, StoreError> {
        EmbeddedView::new(&self.handle.shared, tree)
    }
}

fn thread<T: Send + 'static>(
    name: &str,
    run: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, StoreError> {
    std::thread::Builder::new().name(name.to_owned()).spawn(run).map_err(|error| {
        StoreError::new(StoreErrorKind::Unavailable, "a thread could not be started").with_source(error)
    })
}

fn panicked<E: Engine>(path: &std::path::Path) -> StoreError {
    let message = format!("the store {}: {} panicked while it opened its files", path.display(), E::NAME);
    StoreError::new(StoreErrorKind::Corrupt, message)
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<E: Engine> DedupStore for EmbeddedStore<E> {
    fn capabilities(&self) -> Capabilities {
        Capabilities::new(E::NAME, self.handle.shared.base.max_value).durable(true).transactional(true)
    }

    fn local_state(&self) -> Option<&LocalState> {
        Some(&self.handle.local)
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        Some(self)
    }

    async fn claim_many(&self, requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer, StoreError>> {
        let mut groups = Groups::default();
        let mut responses = Vec::with_capacity(requests.len());
        for request in &requests {
            if groups.is_behind(request.group) {
                responses.push(Ok(ClaimAnswer::Behind));
                continue;
            }
            let response = self.handle.claim(request).await;
            groups.saw_claim(request.group, &response);
            responses.push(response);
        }
        responses
    }

    async fn settle_many(&self, requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer, StoreError>> {
        self.handle.settle_many(requests, Vec::new()).await
    }

    async fn sync_starts(&self, _claims: &[crate::claim::Claim]) -> Result<(), StoreError> {
        let shared = Arc::clone(&self.handle.shared);
        shared.check()?;
        if shared.base.durability == Durability::Flush {
            return Ok(());
        }
        tokio::task::spawn_blocking(move || shared.sync_starts()).await.map_err(|error| {
            let message = "the start of a handler could not be synced";
            StoreError::new(StoreErrorKind::Unavailable, message).with_source(error)
        })?
    }

    async fn get(&self, key: &DedupKey) -> Result<Option<Record>, StoreError> {
        let shared = &self.handle.shared;
        shared.check()?;
        let now = shared.time.now();
        let shard = shared.table.lock(key);
        let record = match shard.get(key) {
            Some(entry) => Some(entry.record.clone()),
            None => shared.read(key)?.map(|(record, _)| record),
        };
        Ok(record.filter(|record| !record.is_expired(now)))
    }

    async fn list_records(&self, query: super::RecordQuery) -> Result<super::RecordPage, StoreError> {
        listing::list(&self.handle.shared, query).await
    }

    async fn store_time(&self) -> Result<crate::Timestamp, StoreError> {
        self.handle.shared.check().map(|()| self.handle.shared.time.now())
    }

    async fn forget(&self, key: &DedupKey) -> Result<ForgetAnswer, StoreError> {
        let shared = &self.handle.shared;
        self.handle.run(|| shared.forget(key, shared.time.now())).await
    }

    async fn force(&self, key: &DedupKey, retention: Duration) -> Result<ForceAnswer, StoreError> {
        let shared = &self.handle.shared;
        self.handle.run(|| shared.force(key, shared.time.now(), retention)).await
    }

    async fn expired_claims(&self, limit: usize) -> Result<Vec<(DedupKey, Record)>, StoreError> {
        let shared = &self.handle.shared;
        shared.check()?;
        let now = shared.time.now();
        Ok(shared.table.find(limit, |record| record.is_lapsed(now)))
    }

    async fn purge_expired(&self, limit: usize) -> Result<Purged, StoreError> {
        self.handle.purge(limit).await
    }

    async fn stats(&self) -> Result<Stats, StoreError> {
        let shared = &self.handle.shared;
        shared.check()?;
        let claims: usize = shared.table.shards().map(|shard| shard.len()).sum();
        Ok(Stats {
            keys: shared.counts.keys() as u64,
            claims: Some(claims as u64),
            bytes_on_disk: shared.disk()?.size(),
            keys_left: Some(shared.counts.keys_left() as u64),
        })
    }
}
