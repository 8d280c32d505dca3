//! The state that all users of a store share within one process, across all of its handles.
//!
//! - `key_table` tracks which keys this process holds.
//! - `tracked_store` routes claims through that table.
//! - `maintenance` purges expired records, as fast as `pacing` says.
//! - `poll` reads the statistics of the queues once for all workers.
//! - `available_time` leaves outages out of the time for which a queue has had no holder.
//! - `step_sweep` removes the steps that no message needs any more.
//! - `step_durability` reports a database of transactional steps that can lose commits.
//! - `forecast` warns hours before the store is full.
//! - `growth` records the rate of new IDs, from which `projection` derives the steady size days ahead.
//! - `writes` tracks outcomes that are not stored yet.
//! - `write_checks` says which confirmed writes a failover or a slow sync can still lose.
//! - `closing` lets a service wait for the other users of its store.
//! - `endpoints` tracks and reports the handlers that run while an HTTP client waits, and reports stopped consumers.
//! - `origins` detects scopes that receive messages from several sources.
//! - `hazards` has the operator's confirmations, and the scopes that this process runs.
//! - `restores` detects a store that was restored from a backup.
//! - `server` identifies the database server, which a failover replaces.

pub(crate) mod available_time;
pub(crate) mod closing;
pub(crate) mod endpoints;
mod forecast;
pub(crate) mod growth;
pub(crate) mod hazards;
mod key_table;
mod maintenance;
pub(crate) mod origins;
mod pacing;
pub(crate) mod poll;
pub(crate) mod projection;
pub(crate) mod restores;
pub(crate) mod server;
mod step_durability;
pub(crate) mod step_sweep;
mod tracked_store;
pub(crate) mod write_checks;
pub(crate) mod writes;

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use crate::health::HealthCell;
use crate::store::originals;
use crate::store::queue::QueueName;
use crate::store::timeline::Timeline;
use key_table::Keys;
use maintenance::Maintenance;
use origins::Registry;
pub(crate) use tracked_store::TrackedStore;

/// With `appendfsync everysec`, a write is on disk after this time.
pub(crate) const SYNC_TIME: Duration = Duration::from_secs(2);

/// The per-process state of a store, such as the keys that this process holds and the task that purges expired
/// records.
///
/// A store creates one when it is opened, shares it among its clones, and returns it from
/// [`DedupStore::local_state`](crate::store::DedupStore::local_state).
#[derive(Clone, Default)]
pub struct LocalState(Arc<State>);

// Tokio's types lose these traits under its feature `parking_lot`, which actix-web enables.
impl std::panic::UnwindSafe for LocalState {}
impl std::panic::RefUnwindSafe for LocalState {}

#[derive(Default)]
struct State {
    id: std::sync::OnceLock<u64>,
    disk: std::sync::OnceLock<DiskInfo>,
    timeline: std::sync::OnceLock<AssertUnwindSafe<Arc<Timeline>>>,
    keys: Keys,
    maintenance: Maintenance,
    poll: AssertUnwindSafe<poll::Poll>,
    dead_letter_filter: std::sync::OnceLock<step_sweep::DeadLetterFilter>,
    writes: Arc<writes::PendingWrites>,
    health: HealthCell,
    step_durability: step_durability::StepDurability,
    origins: Registry,
    hazards: Mutex<hazards::Knowledge>,
    restore_check: restores::RestoreCheck,
    server: server::ServerCell,
    endpoints: endpoints::Endpoints,
    originals: AssertUnwindSafe<originals::Cache>,
    arrivals: Mutex<HashMap<QueueName, Arc<Notify>>>,
    workers: Mutex<HashMap<QueueName, Arc<()>>>,
    stopped_workers: Mutex<HashMap<QueueName, Arc<AtomicBool>>>,
    reported_orphans: Mutex<HashSet<QueueName>>,
    is_unattended: AtomicBool,
    syncs_late: AtomicBool,
    write_checks: write_checks::WriteChecks,
    /// Zero if it is unknown, or there is no limit.
    max_memory: AtomicU64,
    connections: AtomicU64,
}

/// The disk of an embedded store.
pub(crate) struct DiskInfo {
    pub(crate) max_bytes: u64,
    /// The store's canonical path, if its files are lost with the container or in a reboot.
    pub(crate) volatile_directory: Option<std::path::PathBuf>,
}

impl LocalState {
    /// Returns the cell in which the store reports its own health issues, such as a server setting that breaks a
    /// guarantee. They appear in the health of every worker and relay that uses the store.
    #[must_use]
    pub fn health(&self) -> &HealthCell {
        &self.0.health
    }

    /// For `einmal-app`: returns a random number that is the same for all clones of an opened store.
    #[doc(hidden)]
    #[must_use]
    pub fn id(&self) -> u64 {
        *self.0.id.get_or_init(rand::random)
    }

    /// For `einmal-redis`: records that the server syncs each write, but can confirm it before that sync has finished.
    /// Messages then wait in the store by default, and are acknowledged two seconds after their write.
    #[doc(hidden)]
    pub fn record_late_syncs(&self) {
        self.0.syncs_late.store(true, Ordering::Relaxed);
    }

    pub(crate) fn syncs_late(&self) -> bool {
        self.0.syncs_late.load(Ordering::Relaxed)
    }

    /// Returns whether a write can be lost although the store has confirmed it, so that the ack of a stored message waits.
    pub(crate) fn delays_acks(&self) -> bool {
        self.syncs_late() || self.0.write_checks.safe_writes().is_some()
    }

    /// For `einmal-redis`: returns where its periodic check reports which writes are safe.
    #[doc(hidden)]
    #[must_use]
    pub fn write_checks(&self) -> &write_checks::WriteChecks {
        &self.0.write_checks
    }

    /// For `einmal-redis`: records the server's `maxmemory`.
    #[doc(hidden)]
    pub fn record_max_memory(&self, bytes: u64) {
        self.0.max_memory.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn max_memory(&self) -> Option<u64> {
        Some(self.0.max_memory.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0)
    }

    /// For `einmal-redis`: records a new connection before its first call, because its server may have restarted.
    #[doc(hidden)]
    pub fn record_connection(&self) {
        self.0.connections.fetch_add(1, Ordering::SeqCst);
    }

    /// Returns how many connections were recorded.
    pub(crate) fn connections(&self) -> u64 {
        self.0.connections.load(Ordering::SeqCst)
    }

    /// Reports or clears the `problem` that a transactional step has found in its `database`.
    pub(crate) fn report_step_durability(&self, database: usize, problem: Option<&str>, now: Duration) {
        self.0.step_durability.update(&self.0.health, database, problem, now);
    }

    /// Returns `None` unless the store is embedded.
    pub(crate) fn timeline(&self) -> Option<&Timeline> {
        self.0.timeline.get().map(|timeline| &*timeline.0)
    }

    #[cfg(any(feature = "sled", feature = "fjall"))]
    pub(crate) fn set_timeline(&self, timeline: &Arc<Timeline>) {
        self.0.timeline.get_or_init(|| AssertUnwindSafe(Arc::clone(timeline)));
    }

    #[cfg(any(feature = "sled", feature = "fjall"))]
    pub(crate) fn with_disk(self, disk: DiskInfo) -> Self {
        self.0.disk.get_or_init(|| disk);
        self
    }

    pub(crate) fn disk(&self) -> Option<&DiskInfo> {
        self.0.disk.get()
    }

    pub(crate) fn set_dead_letter_filter(&self, filter: step_sweep::DeadLetterFilter) {
        self.0.dead_letter_filter.get_or_init(|| filter);
    }

    pub(crate) fn originals(&self) -> &originals::Cache {
        &self.0.originals
    }

    pub(crate) fn origins(&self) -> &Registry {
        &self.0.origins
    }

    /// Records that this process has a worker of `queue`, in any mode, until the result is dropped.
    pub(crate) fn register_worker(&self, queue: &QueueName) -> Arc<()> {
        let mut workers = self.0.workers.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(workers.entry(queue.clone()).or_default())
    }

    pub(crate) fn has_worker(&self, queue: &QueueName) -> bool {
        let workers = self.0.workers.lock().unwrap_or_else(PoisonError::into_inner);
        workers.get(queue).is_some_and(|registrations| Arc::strong_count(registrations) > 1)
    }

    /// Returns the flag that is set once this process has told the job worker of `queue` to stop.
    pub(crate) fn is_worker_stopped(&self, queue: &QueueName) -> Arc<AtomicBool> {
        let mut flags = self.0.stopped_workers.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(flags.entry(queue.clone()).or_default())
    }

    /// Returns the unread queues that this process has warned about, so that several outboxes warn only once.
    pub(crate) fn reported_orphans(&self) -> MutexGuard<'_, HashSet<QueueName>> {
        self.0.reported_orphans.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that this process discards dead letters by itself, which shows that no operator looks after them.
    pub(crate) fn set_unattended(&self) {
        self.0.is_unattended.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_unattended(&self) -> bool {
        self.0.is_unattended.load(Ordering::Relaxed)
    }

    /// Returns the signal through which producers wake the worker or relay that reads `queue`.
    pub(crate) fn arrivals(&self, queue: &QueueName) -> Arc<Notify> {
        let mut arrivals = self.0.arrivals.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(arrivals.entry(queue.clone()).or_default())
    }
}

/// Omits the keys.
impl fmt::Debug for LocalState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalState").finish_non_exhaustive()
    }
}
