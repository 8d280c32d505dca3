//! The background task that purges expired records and updates the store's gauges and health. Each store has one such
//! task per process. It runs from the store's first use until the last [`TrackedStore`] is dropped.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use super::forecast::Forecast;
use super::{LocalState, TrackedStore};
use crate::clock::{Clock, timeout};
use crate::error::{StoreError, StoreErrorKind, timeout_error};
use crate::health::{HealthGauges, IssueKind};
use crate::names;

/// The delay before each round of purging and measuring.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
const PAUSE_BETWEEN_BATCHES: Duration = Duration::from_millis(20);
/// The maximum number of records that one purge call removes. A concurrent claim may have to wait for one such batch,
/// so batches are small. With 1,000, the 99th percentile of claim latency doubled.
const PURGE_BATCH_SIZE: usize = 250;
/// The maximum number of batches in one round, so that a large backlog of expired records does not delay the update
/// of the gauges.
const MAX_BATCHES_PER_ROUND: usize = 100;
/// The timeout of each call to the store.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long purging must keep failing before that is reported as a health issue. Shorter failures are only logged.
const PURGE_ISSUE_AFTER: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Maintenance {
    is_running: AtomicBool,
    state: Mutex<MaintenanceState>,
}

#[derive(Default)]
struct MaintenanceState {
    /// The handles that use the store. The references are weak, so that the store closes when the last handle is
    /// dropped.
    handles: Vec<Weak<TrackedStore>>,
    /// The error of the last round of purging, if it failed.
    purge_error: Option<StoreError>,
}

impl Maintenance {
    fn lock(&self) -> MutexGuard<'_, MaintenanceState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn register(&self, handle: &Arc<TrackedStore>) {
        let handles = &mut self.lock().handles;
        handles.retain(|handle| handle.strong_count() > 0);
        handles.push(Arc::downgrade(handle));
    }

    pub(super) fn purge_error(&self) -> Option<StoreError> {
        self.lock().purge_error.clone()
    }

    pub(super) fn start(&self, local: &LocalState) {
        if self.is_running.load(Ordering::Relaxed) || self.is_running.swap(true, Ordering::Relaxed) {
            return;
        }
        let task = MaintenanceTask(local.clone());
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(run(task));
        }
    }
}

/// A guard that marks the task as running. If the task ends, because its runtime has shut down or the last handle was
/// dropped, the next call to `Maintenance::start` starts a new task.
struct MaintenanceTask(LocalState);

impl Drop for MaintenanceTask {
    fn drop(&mut self) {
        [IssueKind::Purge, IssueKind::StoreUnavailable, IssueKind::Capacity]
            .into_iter()
            .for_each(|kind| self.0.health().issue(kind).clear());
        self.0.0.maintenance.is_running.store(false, Ordering::Relaxed);
    }
}

impl MaintenanceTask {
    /// Returns a live handle to the store, preferably a handle whose mode is not `Off`.
    fn handle(&self) -> Option<Arc<TrackedStore>> {
        let handles: Vec<_> = self.0.0.maintenance.lock().handles.iter().filter_map(Weak::upgrade).collect();
        handles.iter().find(|handle| handle.mode.get().uses_store()).or(handles.first()).cloned()
    }

    fn longest_retention(&self) -> Duration {
        let handles: Vec<_> = self.0.0.maintenance.lock().handles.iter().filter_map(Weak::upgrade).collect();
        handles.iter().map(|handle| handle.retention).max().unwrap_or_default()
    }

    /// Purges a round of expired records.
    async fn purge(&self, clock: &dyn Clock) -> Result<(), StoreError> {
        // Look up a handle for each call, so that the task does not keep the store open in between.
        let handle = || self.handle().filter(|handle| handle.mode.get().uses_store());
        for _ in 0..MAX_BATCHES_PER_ROUND {
            let Some(handle) = handle() else { return Ok(()) };
            let purged = timeout(clock, CALL_TIMEOUT, handle.purge_expired(PURGE_BATCH_SIZE)).await;
            drop(handle);
            let purged = purged.unwrap_or_else(|| Err(timeout_error(CALL_TIMEOUT)))?;
            metrics::counter!(names::PURGED).increment(purged.removed);
            if !purged.more {
                break;
            }
            clock.sleep(PAUSE_BETWEEN_BATCHES).await;
        }
        Ok(())
    }

    /// Sets the store's gauges, and warns if it will be full soon. Returns false if the store did not respond.
    #[allow(clippy::cast_precision_loss, reason = "gauges are floating point")]
    async fn measure(&self, clock: &dyn Clock, forecast: &mut Forecast) -> bool {
        let Some(handle) = self.handle().filter(|handle| handle.mode.get().uses_store()) else {
            self.0.health().issue(IssueKind::Capacity).clear();
            return true;
        };
        let Some(Ok(stats)) = timeout(clock, CALL_TIMEOUT, handle.stats()).await else { return false };
        metrics::gauge!(names::LIVE_KEYS).set(stats.keys as f64);
        if let Some(bytes) = stats.bytes_on_disk {
            metrics::gauge!(names::BYTES_ON_DISK).set(bytes as f64);
        }
        if let Some(keys_left) = stats.keys_left {
            let warning = forecast.update(clock.monotonic(), keys_left, self.longest_retention());
            self.0.health().issue(IssueKind::Capacity).set_degraded(warning);
        }
        true
    }
}

async fn run(task: MaintenanceTask) {
    let health = task.0.health();
    let (mut gauges, mut forecast, mut failing_since) =
        (HealthGauges::new(health, "store"), Forecast::default(), None);
    while let Some(clock) = task.handle().map(|handle| Arc::clone(&handle.clock)) {
        clock.sleep(ROUND_INTERVAL).await;
        let error = task.purge(&*clock).await.err();
        task.0.0.maintenance.lock().purge_error.clone_from(&error);
        let is_reachable = task.measure(&*clock, &mut forecast).await;
        // A store that the program has closed on purpose needs no warning.
        if let Some(error) = error.filter(|error| error.kind() != StoreErrorKind::Closed) {
            metrics::counter!(names::PURGE_ERRORS).increment(1);
            let now = clock.monotonic();
            let since = *failing_since.get_or_insert_with(|| {
                // This is often the first sign of an outage.
                tracing::warn!(%error, "expired records could not be purged: the store is unavailable or failing");
                now
            });
            if now.saturating_sub(since) >= PURGE_ISSUE_AFTER {
                let (kind, other, problem) = match is_reachable {
                    true => (
                        IssueKind::Purge,
                        IssueKind::StoreUnavailable,
                        "expired records can't be purged, so the store will fill up",
                    ),
                    false => (IssueKind::StoreUnavailable, IssueKind::Purge, "the store is unavailable"),
                };
                health.issue(kind).degrade_quietly(format!("{problem}: {error}"));
                health.issue(other).clear();
            }
        } else {
            failing_since = None;
            [IssueKind::Purge, IssueKind::StoreUnavailable]
                .into_iter()
                .for_each(|kind| health.issue(kind).clear());
        }
        gauges.update();
    }
}
