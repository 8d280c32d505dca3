//! The background task that purges expired records and updates the store's gauges and health. Each store has one such
//! task per process. It runs from the store's first use until the last [`TrackedStore`] is dropped.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::watch;

use super::endpoints::{ProcessReport, Reporter};
use super::forecast::Forecast;
use super::growth::{NewIds, Recorder};
use super::pacing::{Pacer, Throttle};
use super::projection::Usage;
use super::step_sweep::StepSweep;
use super::{LocalState, TrackedStore};
use crate::clock::{Clock, timeout};
use crate::error::{StoreError, StoreErrorKind, timeout_error};
use crate::health::{HealthGauges, IssueKind};
use crate::names;
use crate::store::timed::TimedStore;
use crate::task;

/// The delay before each round of purging and measuring, unless expiry is behind. It is also how long one round may
/// purge, so that a backlog of expired records does not delay the update of the gauges.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// How long expiry must be behind before its throttling of new IDs is reported as a health issue.
const THROTTLE_ISSUE_AFTER: Duration = Duration::from_secs(60);
/// How long that issue lasts after an ID had to wait. The backlog itself can last for hours without slowing anything.
const THROTTLE_ISSUE_FOR: Duration = Duration::from_secs(30);
const THROTTLED: &str =
    "new messages are slowed down, because the store can't purge expired records as fast as new IDs arrive";
/// The timeout of each call to the store.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long purging must keep failing before that is reported as a health issue. Shorter failures are only logged.
const PURGE_ISSUE_AFTER: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Maintenance {
    is_running: AtomicBool,
    pub(super) throttle: Throttle,
    pub(super) new_ids: NewIds,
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

    pub(super) fn handles(&self) -> Vec<Arc<TrackedStore>> {
        self.lock().handles.iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns whether any user of the store is in `Enforce` mode.
    pub(super) fn is_enforced(&self) -> bool {
        let handles = self.lock().handles.clone();
        handles.iter().filter_map(Weak::upgrade).any(|handle| handle.mode.get().is_enforced())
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
            task::spawn_on(&runtime, run(task));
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
        self.throttle().lift();
        self.0.0.maintenance.is_running.store(false, Ordering::Relaxed);
    }
}

impl MaintenanceTask {
    /// Returns a live handle to the store, preferably a handle whose mode is not `Off`.
    fn handle(&self) -> Option<Arc<TrackedStore>> {
        let handles = self.0.0.maintenance.handles();
        handles.iter().find(|handle| handle.mode.get().uses_store()).or(handles.first()).cloned()
    }

    fn retentions(&self) -> impl Iterator<Item = Duration> {
        self.0.0.maintenance.handles().into_iter().map(|handle| handle.retention)
    }

    fn throttle(&self) -> &Throttle {
        &self.0.0.maintenance.throttle
    }

    /// Purges a round of expired records.
    async fn purge(&self, clock: &dyn Clock, pacer: &mut Pacer) -> Result<(), StoreError> {
        let round_end = clock.monotonic() + ROUND_INTERVAL;
        let interruption = loop {
            // Look up a handle for each call, so that the task does not keep the store open in between.
            let Some(handle) = self.handle().filter(|handle| handle.mode.get().uses_store()) else {
                break Ok(());
            };
            let began = clock.monotonic();
            let purged = timeout(clock, CALL_TIMEOUT, handle.purge_expired(pacer.batch())).await;
            drop(handle);
            let purged = match purged.unwrap_or_else(|| Err(timeout_error(CALL_TIMEOUT))) {
                Ok(purged) => purged,
                Err(error) => break Err(error),
            };
            metrics::counter!(names::PURGED).increment(purged.removed);
            match pacer.record(purged, began, clock.monotonic(), self.throttle()) {
                None => return Ok(()),
                Some(Duration::ZERO) => tokio::task::yield_now().await,
                Some(pause) => clock.sleep(pause).await,
            }
            if clock.monotonic() >= round_end {
                return Ok(());
            }
        };
        *pacer = Pacer::new();
        self.throttle().lift();
        interruption
    }

    /// Sets the store's gauges, and warns if it will be full. Returns false if the store did not respond.
    #[allow(clippy::cast_precision_loss, reason = "gauges are floating point")]
    async fn measure(&self, clock: &dyn Clock, forecast: &mut Forecast, growth: &mut Recorder) -> bool {
        let Some(handle) = self.handle().filter(|handle| handle.mode.get().uses_store()) else {
            self.0.health().issue(IssueKind::Capacity).clear();
            return true;
        };
        let Some(Ok(stats)) = timeout(clock, CALL_TIMEOUT, handle.stats()).await else { return false };
        metrics::gauge!(names::LIVE_KEYS).set(stats.keys as f64);
        if let Some(bytes) = stats.bytes_on_disk {
            metrics::gauge!(names::BYTES_ON_DISK).set(bytes as f64);
        }
        let store = TimedStore::new(handle.inner(), Arc::clone(&handle.clock), CALL_TIMEOUT);
        let had_projection = growth.projection.is_some();
        growth.update(&store, &self.0.0.maintenance.new_ids, Usage::new(&stats), forecast).await;
        let projection = growth.projection.as_ref();
        if had_projection || projection.is_some() {
            let (ids, bytes, capacity) =
                projection.map_or((0, None, None), |to| (to.ids, to.bytes, to.capacity));
            metrics::gauge!(names::PROJECTED_KEYS).set(ids as f64);
            metrics::gauge!(names::PROJECTED_BYTES).set(bytes.unwrap_or_default() as f64);
            metrics::gauge!(names::PROJECTED_FILL)
                .set(capacity.map_or(0.0, |max| ids as f64 / max.max(1) as f64));
        }
        let soon = forecast.update(clock.monotonic(), &stats, self.retentions().max().unwrap_or_default());
        let later = projection.filter(|to| !to.fits()).map(|to| to.finding().to_string());
        let warning =
            soon.into_iter().chain(later).reduce(|soon, later| format!("{soon}. In the long run, {later}"));
        self.0.health().issue(IssueKind::Capacity).set_degraded(warning);
        true
    }
}

/// Purges and reports concurrently, so that a call that only measures or reports never delays the purge.
async fn run(task: MaintenanceTask) {
    let (finished, rounds) = watch::channel(());
    let is_reachable = AtomicBool::new(true);
    tokio::select! {
        biased;
        () = purge_rounds(&task, &finished, &is_reachable) => {}
        () = report_rounds(&task, rounds, &is_reachable) => {}
    }
}

/// Measures and reports after each round of purging. It skips the rounds that end meanwhile.
async fn report_rounds(task: &MaintenanceTask, mut rounds: watch::Receiver<()>, is_reachable: &AtomicBool) {
    let mut gauges = HealthGauges::new(task.0.health(), "store");
    let mut forecast = Forecast::default();
    let mut growth = Recorder::default();
    let step_sweep = StepSweep::default();
    let mut reporter = Reporter::default();
    while rounds.changed().await.is_ok()
        && let Some(clock) = task.handle().map(|handle| Arc::clone(&handle.clock))
    {
        let has_responded = task.measure(&*clock, &mut forecast, &mut growth).await
            || task.0.0.maintenance.purge_error().is_none();
        is_reachable.store(has_responded, Ordering::Relaxed);
        gauges.update();
        let endpoints = task.0.0.endpoints.update();
        if let Some(handle) = task.handle().filter(|handle| has_responded && handle.mode.get().uses_store()) {
            step_sweep.advance(&handle, task.retentions().min().unwrap_or_default());
            let store = TimedStore::new(handle.inner(), clock, CALL_TIMEOUT);
            task.0.check_for_restore(&store).await;
            reporter.report(&store, ProcessReport { process: task.0.id(), endpoints }).await;
        }
    }
}

/// Purges until the last handle is dropped, and reports a purge that fails or is behind.
async fn purge_rounds(task: &MaintenanceTask, finished: &watch::Sender<()>, is_reachable: &AtomicBool) {
    let health = task.0.health();
    let mut pacer = Pacer::new();
    let mut failing_since = None;
    let mut delayed_at = None;
    while let Some(clock) = task.handle().map(|handle| Arc::clone(&handle.clock)) {
        if pacer.behind_for(clock.monotonic()).is_none() {
            clock.sleep(ROUND_INTERVAL).await;
        }
        let error = task.purge(&*clock, &mut pacer).await.err();
        task.0.0.maintenance.lock().purge_error.clone_from(&error);
        // A store that the program has closed on purpose needs no warning.
        if let Some(error) = error.filter(|error| error.kind() != StoreErrorKind::Closed) {
            metrics::counter!(names::PURGE_ERRORS).increment(1);
            let now = clock.monotonic();
            let since = *failing_since.get_or_insert_with(|| {
                // This is often the first sign of an outage.
                tracing::warn!(%error, "expired records could not be purged");
                now
            });
            if now.saturating_sub(since) >= PURGE_ISSUE_AFTER {
                let (kind, other, problem) = match is_reachable.load(Ordering::Relaxed) {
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
            health.issue(IssueKind::StoreUnavailable).clear();
            let now = clock.monotonic();
            delayed_at = task.throttle().take_has_delayed().then_some(now).or(delayed_at);
            let is_throttled = pacer.behind_for(now) >= Some(THROTTLE_ISSUE_AFTER)
                && delayed_at.is_some_and(|at| now.saturating_sub(at) < THROTTLE_ISSUE_FOR);
            health.issue(IssueKind::Purge).set_degraded(is_throttled.then(|| THROTTLED.to_owned()));
        }
        finished.send_replace(());
    }
}
