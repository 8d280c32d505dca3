//! The embedded store: a durable store in a local directory, for a single process. It runs on sled or fjall.
//!
//! Its central rule is that a write is not durable until it has been synced. No caller is told about an outcome, and
//! no reader sees it, before the sync. Until then the key stays in memory, and claims get `InProgress`.

// Claims are held in memory, because their holder dies with the process anyway. The store writes its own log: one
// thread does a group commit of all waiting writes, with no linger time.
//
// Invariant: Corruption is reported, and nothing is deleted.
// Tested by `verify_reports_damage_and_export_saves_the_rest`.

// The modules, in a good reading order:
//
// - `fences`: the allocation of fencing tokens.
// - `encoding` and `chunks`: the format on disk.
// - `key_table`: the keys in memory.
// - `shared_state`: the operations on one key, under its lock.
// - `handle`: a call's path from the decision to the durable write.
// - `batching` and `writer`: the single thread that writes and syncs.
// - `wal`: the write-ahead log in front of the database.
// - `journal`: which handlers were running when the process died.
// - `purge` and `periods`: expiry.
// - `disk_usage`, `disk_watch`, `soft_limit` and `reserve`: the limits on disk space.
// - `listing` and `early_expiry`: paging through the records, and removing them by age.
// - `tx`, `view` and `range`: the inbox.
// - `queue` and `accept`: the queue.
// - `steps`: the results of handlers' steps.
// - `open` and `config`: opening a store, and its settings.
// - `permissions`: who may read its files.
// - `check` and `file_system`: what can be known about a directory without opening the store.
// - `offline` and `socket`: access for tools, to a closed store and to an open store respectively.
// - `backup`: the export of an open store.
// - `disk` and `engine`: the traits that `store/sled` and `store/fjall` implement.

mod accept;
mod backup;
mod batching;
mod check;
mod chunks;
pub(crate) mod compact;
pub(crate) mod config;
pub(crate) mod disk;
mod disk_usage;
mod disk_watch;
mod downtime;
mod early_expiry;
pub(crate) mod encoding;
pub(crate) mod engine;
mod fences;
pub(crate) mod file_system;
mod format;
mod handle;
mod in_order;
pub(crate) mod journal;
mod key_table;
mod listing;
pub(crate) mod offline;
pub(crate) mod open;
pub(crate) mod periods;
mod permissions;
mod purge;
mod queue;
mod range;
mod reserve;
mod shared_state;
#[cfg(unix)]
mod socket;
mod soft_limit;
mod steps;
mod swap;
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
use self::writer::{MAX_QUEUED_JOBS, Writer, WriterJob};
use super::queue::QueueStore;
use super::steps::StepStore;
use super::{Capabilities, DedupStore, ExpireRequest, ExpiredPage, Groups, LocalState, Purged, Stats};
use crate::claim::{
    ClaimAnswer, ClaimRequest, ForceAnswer, ForgetAnswer, Record, SettleAnswer, SettleRequest,
};
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;
use crate::store::queue::EntryId;
use crate::store::queued_entry::EntryClaims;

pub use self::check::check_capacity;
pub(crate) use self::config::BaseConfig;
pub use self::config::{Durability, EmbeddedConfig, EmbeddedConfigBuilder};
pub use self::engine::Engine;
pub use self::file_system::check_file_system;
pub use self::format::StoreFormat;
pub use self::offline::{Exported, Imported, Incomplete, Reset, Verified};
pub use self::range::EmbeddedRange;
#[cfg(unix)]
pub use self::socket::SocketStore;
pub use self::tx::EmbeddedTx;
pub use self::view::EmbeddedView;

/// A durable store in a local directory, backed by the database `E`.
///
/// Only one process at a time can have the directory open. Clones are handles to the same store. When the last handle
/// is dropped, or on [`close`](EmbeddedStore::close), pending writes are finished and the directory is unlocked.
///
/// # Durability
///
/// Outcomes, attempt counters and pending dead letters are persisted as configured by [`Durability`]. Claims are not
/// persisted, because their holder is gone by the time the directory is reopened. The store does record that a
/// handler has started, and that record survives a process crash, so a message that keeps crashing the process is
/// detected.
///
/// # Errors
///
/// The first disk failure poisons the store permanently: that call and all later calls return
/// [`StoreErrorKind::Poisoned`] with the cause. A record that cannot be decoded causes errors only for its own key,
/// and is left unchanged.
///
/// # Blocking
///
/// A call for a key that is not in memory reads the database on the caller's thread. The read is usually served from
/// the database's cache, and otherwise from a file. Writes and syncs run on a dedicated thread.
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
    /// Opens the store, and creates it if it does not exist.
    ///
    /// A damaged store is never opened as if it were empty, and Einmal never deletes its data. If the file
    /// `einmal.started` is lost, create an empty file with that name. The store then opens, but no longer knows which
    /// handlers were interrupted.
    ///
    /// On Unix, only the owner and the group get access to the store. Opening it takes the permissions of other users
    /// off its directory and files, if this process owns them.
    ///
    /// # Errors
    /// - [`Locked`](StoreErrorKind::Locked) if the directory is still open elsewhere after two seconds.
    /// - [`Corrupt`](StoreErrorKind::Corrupt) if the directory's contents are damaged or are not an Einmal store.
    /// - [`Unavailable`](StoreErrorKind::Unavailable) if the disk failed, or is too small for a new store.
    pub async fn open(config: EmbeddedConfig<E>) -> Result<Self, StoreError> {
        let path = config.path().to_owned();
        let (sender, opened) = oneshot::channel();
        let open_store = move || {
            let _ = sender.send(E::open_store(config));
        };
        spawn_thread("einmal-open", open_store)?;
        opened.await.unwrap_or_else(|_| Err(open_panic_error::<E>(&path)))
    }

    /// Opens the store like [`EmbeddedStore::open`], but blocks the current thread.
    ///
    /// # Errors
    /// Fails like [`EmbeddedStore::open`].
    pub fn open_blocking(config: EmbeddedConfig<E>) -> Result<Self, StoreError> {
        let path = config.path().to_owned();
        let open_store = move || E::open_store(config);
        spawn_thread("einmal-open", open_store)?.join().unwrap_or_else(|_| Err(open_panic_error::<E>(&path)))
    }

    pub(super) fn open_on_current_thread(config: EmbeddedConfig<E>) -> Result<Self, StoreError> {
        open::open(config, |disk| disk).and_then(Self::start)
    }

    fn start(writer: Writer) -> Result<Self, StoreError> {
        let shared = Arc::clone(&writer.shared);
        let (jobs, queue) = mpsc::channel(MAX_QUEUED_JOBS);
        let thread = spawn_thread("einmal-writer", move || writer.run(queue))?;
        let thread = Mutex::new(Some(thread));
        let handle = StoreHandle {
            #[cfg(unix)]
            socket: std::sync::OnceLock::new(),
            local: LocalState::default().with_disk(crate::process_state::DiskInfo {
                max_bytes: shared.base.max_bytes,
                volatile_directory: file_system::volatile_directory(&shared.base.path),
            }),
            reclaim: disk_watch::ReclaimState::new(&shared.disk_usage).into(),
            shared,
            jobs,
            thread,
            purging: Mutex::default(),
            backlog: 0.into(),
        };
        handle.local.set_timeline(&handle.shared.downtime.timeline);
        handle.report_disk();
        let store = Self { handle: Arc::new(handle), engine: PhantomData };
        #[cfg(unix)]
        socket::SocketServer::begin(&store);
        Ok(store)
    }

    /// Finishes pending writes and unlocks the directory, so that it can be reopened immediately. All later calls,
    /// including calls on other handles, return [`Closed`](StoreErrorKind::Closed).
    ///
    /// # Errors
    /// Returns [`Poisoned`](StoreErrorKind::Poisoned) if a write has failed.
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
            // The writer has finished or died, so this does not block for long.
            let _ = thread.join();
        }
        match self.handle.shared.check_usable() {
            Err(error) if error.kind() == StoreErrorKind::Poisoned => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns a read-only view of one of the trees (named key-value maps) that handlers write to through
    /// [`EmbeddedTx`].
    ///
    /// # Errors
    /// Returns an error unless the name `tree` has 1 to 255 bytes.
    pub fn view(&self, tree: &str) -> Result<EmbeddedView, StoreError> {
        EmbeddedView::new(&self.handle.shared, tree)
    }
}

fn spawn_thread<T: Send + 'static>(
    name: &str,
    run: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, StoreError> {
    std::thread::Builder::new().name(name.to_owned()).spawn(run).map_err(|error| {
        StoreError::new(StoreErrorKind::Unavailable, "a thread could not be started").with_source(error)
    })
}

fn open_panic_error<E: Engine>(path: &std::path::Path) -> StoreError {
    let message = format!("the store {}: {} panicked while opening its files", path.display(), E::NAME);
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

    fn steps(&self) -> Option<&dyn StepStore> {
        Some(&*self.handle)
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
        shared.check_usable()?;
        if shared.base.durability == Durability::Flush {
            return Ok(());
        }
        tokio::task::spawn_blocking(move || shared.sync_starts()).await.map_err(|error| {
            let message = "the record of a handler's start could not be synced to disk";
            StoreError::new(StoreErrorKind::Unavailable, message).with_source(error)
        })?
    }

    async fn get(&self, key: &DedupKey) -> Result<Option<Record>, StoreError> {
        let shared = &self.handle.shared;
        shared.check_usable()?;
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

    async fn store_time(&self) -> Result<crate::clock::Timestamp, StoreError> {
        self.handle.shared.check_usable().map(|()| self.handle.shared.time.now())
    }

    async fn forget(&self, key: &DedupKey) -> Result<ForgetAnswer, StoreError> {
        let shared = &self.handle.shared;
        self.handle.run(|| shared.forget(key, shared.time.now())).await
    }

    async fn expire_completed(&self, request: ExpireRequest) -> Result<ExpiredPage, StoreError> {
        self.handle.expire_completed(&request).await
    }

    async fn force(&self, key: &DedupKey, retention: Duration) -> Result<ForceAnswer, StoreError> {
        let shared = &self.handle.shared;
        self.handle.run(|| shared.force(key, shared.time.now(), retention)).await
    }

    async fn expired_claims(&self, limit: usize) -> Result<Vec<(DedupKey, Record)>, StoreError> {
        let shared = &self.handle.shared;
        shared.check_usable()?;
        let now = shared.time.now();
        Ok(shared.table.find(limit, |record| record.is_lapsed(now)))
    }

    async fn purge_expired(&self, limit: usize) -> Result<Purged, StoreError> {
        self.handle.purge(limit).await
    }

    async fn stats(&self) -> Result<Stats, StoreError> {
        let shared = &self.handle.shared;
        shared.check_usable()?;
        let claims: usize = shared.table.shards().map(|shard| shard.len()).sum();
        let measured = self.handle.watch_disk()?;
        Ok(Stats {
            keys: shared.counts.keys() as u64,
            claims: Some(claims as u64),
            bytes_on_disk: measured.file_bytes,
            bytes_used: Some(measured.used_bytes),
            bytes_left: Some(shared.disk_usage.bytes_left()),
            key_capacity: shared.counts.capacity(),
            keys_left: Some(shared.counts.keys_left() as u64),
            ..Stats::default()
        })
    }

    async fn close_store(&self) -> Result<(), StoreError> {
        self.close().await
    }

    async fn __private_claim_entries(
        &self,
        _requests: &[ClaimRequest],
        _entries: &[EntryId],
    ) -> Option<EntryClaims> {
        None
    }

    fn __private_has_other_owners(&self) -> bool {
        false
    }
}
