//! The health of the handlers that run while an HTTP client waits, and their reports to operators.
//!
//! An endpoint has no loop of its own, so the store's maintenance updates its health and writes its report. The reports
//! have their own table, because every row of `einmal:reports` stands for a running worker. They include the
//! [consumers that have stopped](crate::operator::stopped).

mod failures;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::failures::{Failure, Failures};
use super::{LocalState, TrackedStore};
use crate::error::{ErrorChain, StoreError};
use crate::health::{HealthCell, HealthGauges, IssueKind};
use crate::message::id::{DedupKey, Scope};
use crate::store::system_tables::{MAX_REPORT_AGE, REQUEST_LIFETIME, Table, WATCHERS};
use crate::store::timed::TimedStore;

pub(crate) const REPORTS: Table<ProcessReport> = Table::new("endpoints");

/// The pause after a report has failed permanently, for example because the role has no privileges on the queue.
const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(60);
/// When a handler without a time limit is reported. Other handlers are cancelled after this time by default.
const HANGS_AFTER: Duration = Duration::from_secs(300);

/// The status of a webhook in `wait` mode, or of the routes of one `Idempotency-Key` layer, in one process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EndpointReport {
    /// Its scope. For routes that run while the client waits, this is the prefix of their callers' scopes.
    pub scope: Scope,
    /// What it is, such as "webhook in wait mode".
    pub kind: String,
    /// The host name.
    pub host: String,
    /// The process ID on that host.
    pub pid: u32,
    /// Whether a pause of its scope stops its handlers, which is the case only if a worker runs them.
    pub obeys_pause: bool,
    /// The number of successful runs since it started.
    pub done: u64,
    /// The number of failed runs since it started.
    pub failed_attempts: u64,
    /// Its health issues, and those of its store.
    pub issues: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ProcessReport {
    pub(crate) process: u64,
    pub(crate) endpoints: Vec<EndpointReport>,
}

/// Tracks the runs of an endpoint's handlers. Only runs for authenticated requests may be recorded.
#[derive(Debug)]
pub struct Endpoint {
    /// The fields of the report that never change.
    identity: EndpointReport,
    store: Arc<TrackedStore>,
    health: HealthCell,
    gauges: Mutex<HealthGauges>,
    /// Returns the text that all errors with the same cause share.
    group: fn(&str) -> String,
    done: AtomicU64,
    /// If not, a success needs no lock.
    has_failures: AtomicBool,
    failures: Mutex<Failures>,
    /// The start times of the handlers that are running without a time limit, by a growing number.
    running: Mutex<BTreeMap<u64, Duration>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Endpoint {
    /// Creates an endpoint, which is reported until it is dropped.
    pub(crate) fn register(
        identity: EndpointReport,
        store: Arc<TrackedStore>,
        health: HealthCell,
        group: fn(&str) -> String,
    ) -> Arc<Self> {
        let gauges = Mutex::new(HealthGauges::new(&health, identity.scope.to_string()));
        let endpoint = Arc::new(Self {
            identity,
            store,
            health,
            gauges,
            group,
            done: Default::default(),
            has_failures: Default::default(),
            failures: Default::default(),
            running: Default::default(),
        });
        let mut registered = lock(&endpoint.store.local.0.endpoints.running);
        registered.retain(|other| other.strong_count() > 0);
        registered.push(Arc::downgrade(&endpoint));
        drop(registered);
        endpoint
    }

    /// Returns the cell that has the health issue.
    pub const fn health(&self) -> &HealthCell {
        &self.health
    }

    /// Awaits a handler that has no time limit, and reports it if it hangs.
    pub async fn watch<F: Future>(&self, handler: F) -> F::Output {
        let number = {
            let mut running = lock(&self.running);
            let number = running.last_key_value().map_or(0, |(last, _)| last + 1);
            running.insert(number, self.store.clock.monotonic());
            number
        };
        let _running = scopeguard::guard((), |()| _ = lock(&self.running).remove(&number));
        handler.await
    }

    fn hanging_handler(&self) -> Option<String> {
        let age = self.store.clock.monotonic().saturating_sub(*lock(&self.running).values().next()?);
        (age >= HANGS_AFTER).then(|| {
            format!(
                "a handler of the scope \"{}\" has been running for {} minutes, and blocks the retries of its request, \
                 because routes have no time limit: give it a timeout, or restart the process",
                self.identity.scope,
                age.as_secs() / 60
            )
        })
    }

    /// Records a successful run, which resolves the earlier failures of `key`.
    pub fn record_success(&self, key: &DedupKey) {
        self.done.fetch_add(1, Ordering::Relaxed);
        self.resolve(key);
    }

    /// Forgets the earlier failures of `key`, without counting a success.
    pub fn resolve(&self, key: &DedupKey) {
        if self.has_failures.load(Ordering::Relaxed) {
            let mut failures = lock(&self.failures);
            if failures.resolve(key) {
                self.update_health(&mut failures);
            }
        }
    }

    /// Records a failed run.
    pub fn record_failure(&self, key: &DedupKey, error: &str) {
        let error = ErrorChain::from_display(error).shortened();
        let key = key.clone();
        let group = (self.group)(&error);
        // In the mode `Off`, no claim starts the task that later clears the issue.
        self.store.local.0.maintenance.start(&self.store.local);
        let mut failures = lock(&self.failures);
        let at = self.store.clock.monotonic();
        let successes = self.done.load(Ordering::Relaxed);
        failures.add(Failure { key, error, group, at, successes });
        self.update_health(&mut failures);
    }

    fn update_health(&self, failures: &mut Failures) {
        failures.expire(self.store.clock.monotonic(), self.done.load(Ordering::Relaxed));
        self.has_failures.store(!failures.is_empty(), Ordering::Relaxed);
        let reason = failures.reason(&self.identity.scope).or_else(|| self.hanging_handler().map(Into::into));
        self.health.issue(IssueKind::FailingHandler).set_degraded(reason);
    }

    fn report(&self) -> EndpointReport {
        let failed_attempts = lock(&self.failures).total;
        EndpointReport {
            obeys_pause: self.identity.obeys_pause && self.store.mode.get().is_enforced(),
            done: self.done.load(Ordering::Relaxed),
            failed_attempts,
            issues: [&self.health, self.store.local.health()]
                .map(|health| health.read_with_details().reasons)
                .concat(),
            ..self.identity.clone()
        }
    }
}

/// The endpoints on one store in this process.
#[derive(Default)]
pub(super) struct Endpoints {
    running: Mutex<Vec<Weak<Endpoint>>>,
    stopped_consumers: Mutex<Vec<EndpointReport>>,
}

impl LocalState {
    pub(crate) fn add_stopped_consumer(&self, report: EndpointReport) {
        lock(&self.0.endpoints.stopped_consumers).push(report);
    }

    pub(crate) fn remove_stopped_consumers(&self, scope: &Scope) {
        lock(&self.0.endpoints.stopped_consumers).retain(|report| report.scope != *scope);
    }
}

impl Endpoints {
    /// Updates the health and the gauges of all endpoints, and returns their reports.
    pub(super) fn update(&self) -> Vec<EndpointReport> {
        let endpoints: Vec<_> = lock(&self.running).iter().filter_map(Weak::upgrade).collect();
        let update = |endpoint: &Arc<Endpoint>| {
            endpoint.update_health(&mut lock(&endpoint.failures));
            lock(&endpoint.gauges).update();
            endpoint.report()
        };
        let mut reports: Vec<_> = endpoints.iter().map(update).collect();
        reports.extend_from_slice(&lock(&self.stopped_consumers));
        reports
    }
}

/// Stores the reports of this process while an operator is watching, and removes them afterwards.
#[derive(Default)]
pub(super) struct Reporter {
    may_have_row: bool,
    paused_until: Duration,
}

impl Reporter {
    pub(super) async fn report(&mut self, store: &TimedStore, report: ProcessReport) {
        let is_needed = self.may_have_row || !report.endpoints.is_empty();
        if is_needed
            && store.queue().is_some()
            && store.clock.monotonic() >= self.paused_until
            && let Err(error) = self.write(store, &report).await
        {
            tracing::debug!(%error, "the status of the HTTP endpoints can't be stored");
            if !error.is_retryable() {
                self.paused_until = store.clock.monotonic() + PAUSE_AFTER_ERROR;
            }
        }
    }

    async fn write(&mut self, store: &TimedStore, report: &ProcessReport) -> Result<(), StoreError> {
        let watchers = WATCHERS.read(store).await?;
        let is_watched = watchers.iter().any(|row| row.age < REQUEST_LIFETIME);
        if !is_watched && !self.may_have_row {
            return Ok(());
        }
        let mut old = REPORTS.read(store).await?;
        old.retain(|row| {
            row.age >= MAX_REPORT_AGE || row.value.as_ref().is_some_and(|old| old.process == report.process)
        });
        if is_watched {
            self.may_have_row = true;
            REPORTS.append(store, report).await?;
        } else {
            WATCHERS.remove_expired(store, &watchers, REQUEST_LIFETIME).await?;
        }
        REPORTS.remove(store, &Vec::from_iter(old.iter().map(|row| row.number))).await?;
        self.may_have_row = is_watched;
        Ok(())
    }
}
