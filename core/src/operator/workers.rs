//! Status reports from running workers. Workers write them to the store only while an operator is watching, to spare
//! the flash memory of edge devices.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::erase::Redaction;
use super::history::Increment;
use super::queues::waits::Reason;
use super::stopped::{self, StoppedConsumer};
use super::{Obstacle, Operator, Result, RetryCounts};
use crate::claim::Token;
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::message::id::Scope;
use crate::mode::Mode;
use crate::process_state::endpoints::EndpointReport;
pub(crate) use crate::process_state::poll::POLL_INTERVAL;
use crate::store::positions::ReadLog;
pub(super) use crate::store::system_tables::MAX_REPORT_AGE;
use crate::store::system_tables::{REQUEST_LIFETIME, Row, Table, WATCHERS};

/// Like [`MAX_REPORT_AGE`], for the reports that busy workers store in the history once a minute.
const MAX_RECORDED_AGE: Duration = Duration::from_secs(90);

pub(crate) const REPORTS: Table<Report> = Table::new("reports");

#[cfg(unix)]
pub(super) static HOST: LazyLock<String> =
    LazyLock::new(|| rustix::system::uname().nodename().to_string_lossy().into_owned());
#[cfg(not(unix))]
pub(super) static HOST: LazyLock<String> = LazyLock::new(|| {
    ["HOSTNAME", "COMPUTERNAME"].into_iter().find_map(|name| std::env::var(name).ok()).unwrap_or_default()
});

/// The status that a running worker reports.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// A random number that distinguishes this worker from others.
    pub worker: u32,
    /// The worker's process, in the form that a claim's [owner](super::Key::owner) has.
    pub process: String,
    /// The host name.
    pub host: String,
    /// The process ID on that host.
    pub pid: u32,
    /// The worker's scope.
    pub scope: Scope,
    /// Its [mode](crate::Mode).
    pub mode: String,
    /// Its health issues ("troubles"), including those that only degrade it.
    #[doc(alias = "issues")]
    pub troubles: Vec<String>,
    /// Whether it is ready in spite of these issues.
    #[serde(default)]
    pub degraded: bool,
    /// The number of deliveries that it finished in about the last second.
    pub per_second: f64,
    /// The number of deliveries in flight.
    pub in_flight: u64,
    /// The number of those that wait for their next attempt or for a running duplicate.
    pub waiting: u64,
    /// The age of the oldest delivery in flight.
    pub oldest_seconds: Option<f64>,
    /// The number of successful runs since it started.
    pub done: u64,
    /// The number of duplicates since it started.
    pub duplicates: u64,
    /// The number of dead letters since it started.
    pub dead_lettered: u64,
    /// The number of failed runs since it started, including those that were retried.
    #[serde(default)]
    pub failed_attempts: u64,
    /// Whether it starts no handlers because an operator has [paused](Operator::pause) its scope.
    #[serde(default)]
    pub paused: bool,
    /// Whether its own [`PauseSwitch`](crate::worker::PauseSwitch) is paused, which an operator can't change.
    #[serde(default)]
    pub paused_by_program: bool,
    /// Its circuit breaker, while that is open.
    pub breaker: Option<OpenBreaker>,
    /// The consumer lag of its Kafka partitions, or the number of unacknowledged messages in its queue.
    pub lag: Option<u64>,
    /// Whether `lag` counts messages that the scope's other workers count too. See [`total_lag`](Self::total_lag).
    #[serde(default)]
    pub lag_is_shared: bool,
    /// The messages that wait in the store, if some have waited for a while. All workers of a scope count the same.
    #[serde(default, deserialize_with = "RetryCounts::from_report")]
    pub retries: Option<RetryCounts>,
    /// The age of this report.
    #[serde(default)]
    pub age_seconds: f64,
    /// The activity that is not in the history yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) increment: Option<Increment>,
    /// The hashes of the topics and queues that have messages in its queue, but that it does not consume.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) unread_sources: Vec<u64>,
    /// What it reads from a log, once it has committed a position.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) reader: Option<LogReader>,
    /// Its policy's `key_lifetime`, unless that is the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) key_lifetime: Option<Duration>,
}

/// A Kafka consumer group or NATS consumer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct LogReader {
    pub(crate) consumer: String,
    pub(crate) logs: Vec<ReadLog>,
}

/// An open [circuit breaker](crate::worker::CircuitBreaker).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OpenBreaker {
    /// When it opened.
    pub since: Timestamp,
    /// The handler's last error.
    pub error: String,
}

/// The workers on a store.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct WorkerStatus {
    /// Their reports, sorted by scope.
    pub reports: Vec<Report>,
    /// Whether all workers have been asked to report. If not, idle workers are missing, and the reports of the others
    /// are up to 90 seconds old.
    pub is_live: bool,
    /// The webhooks in `wait` mode and the HTTP routes, sorted by scope. They are missing unless the status is live.
    /// Outside a `Service`, they report only once their process has used the store.
    #[serde(skip)]
    pub(super) endpoints: Vec<EndpointReport>,
    /// The consumers that have stopped at a hazard, sorted by scope. They too are missing unless the status is live.
    #[serde(skip)]
    pub(super) stopped: Vec<StoppedConsumer>,
}

/// Returns the last report of each worker, unless it has reached `max_age`.
fn latest(rows: Vec<Row<Report>>, max_age: Duration) -> Vec<Report> {
    let by_worker = |row: Row<Report>| {
        let report = Report { age_seconds: row.age.as_secs_f64(), ..row.value? };
        Some(((report.scope.clone(), report.worker), report))
    };
    let last: BTreeMap<_, _> =
        rows.into_iter().filter(|row| row.age < max_age).filter_map(by_worker).collect();
    last.into_values().collect()
}

impl Report {
    /// Returns the lag of a scope from the reports of its workers, or `None` if none of them knows its lag.
    pub fn total_lag<'a>(reports: impl IntoIterator<Item = &'a Self>) -> Option<u64> {
        let (shared, own): (Vec<&Self>, Vec<_>) =
            reports.into_iter().partition(|report| report.lag_is_shared);
        let shared = shared.iter().filter_map(|report| report.lag).max();
        own.iter().filter_map(|report| report.lag).chain(shared).reduce(u64::saturating_add)
    }

    /// Returns why the worker runs no stored messages, if it runs none.
    pub(super) fn obstacle(&self) -> Option<Reason> {
        let is_enforced = self.mode == Mode::Enforce.to_string();
        Reason::from_worker(is_enforced, self.paused || self.paused_by_program, self.breaker.is_some())
    }

    /// Creates an empty report for a worker in this process.
    pub(crate) fn new(scope: Scope) -> Self {
        Self {
            worker: rand::random(),
            process: Token::random().process(),
            host: HOST.clone(),
            pid: std::process::id(),
            scope,
            mode: String::new(),
            troubles: Vec::new(),
            degraded: false,
            per_second: 0.0,
            in_flight: 0,
            waiting: 0,
            oldest_seconds: None,
            done: 0,
            duplicates: 0,
            dead_lettered: 0,
            failed_attempts: 0,
            paused: false,
            paused_by_program: false,
            breaker: None,
            lag: None,
            retries: None,
            lag_is_shared: false,
            age_seconds: 0.0,
            increment: None,
            unread_sources: Vec::new(),
            reader: None,
            key_lifetime: None,
        }
    }
}

impl Operator {
    /// Returns the status of the workers on this store, sorted by scope. HTTP routes and calls of `Idempotent` are
    /// not included.
    ///
    /// This stores a request, to which workers respond once a second for 30 seconds. The first call therefore takes
    /// two seconds. If the request can't be stored, as with a read-only user, the list may be incomplete.
    ///
    /// A busy worker also writes its history about once a minute and at shutdown, and an idle worker writes nothing.
    /// Unless somebody else is watching, a read-only user therefore sees only the workers that were busy in the last 90
    /// seconds.
    ///
    /// # Errors
    /// When the store can't be read.
    pub async fn workers(&self) -> Result<Vec<Report>> {
        Ok(self.worker_status().await?.reports)
    }

    /// Works like [`workers`](Self::workers), and also returns whether the list is complete.
    ///
    /// # Errors
    /// When the store can't be read.
    pub async fn worker_status(&self) -> Result<WorkerStatus> {
        if !self.has_queue() {
            return Ok(WorkerStatus {
                reports: Vec::new(),
                is_live: true,
                endpoints: Vec::new(),
                stopped: Vec::new(),
            });
        }
        let request_age = self.request_reports().await?;
        let mut reports = if let Some(age) = request_age {
            self.store.clock.sleep((2 * POLL_INTERVAL).saturating_sub(age)).await;
            let rows = REPORTS.read(&self.store).await?;
            // If this user may not remove rows, the workers do so later.
            let _ = REPORTS.remove_expired(&self.store, &rows, MAX_REPORT_AGE).await;
            latest(rows, MAX_REPORT_AGE)
        } else {
            latest(self.recorded_reports().await?, MAX_RECORDED_AGE)
        };
        for report in &mut reports {
            report.increment = None;
            report.reader = None;
            report.key_lifetime = None;
        }
        let mut endpoints = if request_age.is_some() { self.endpoint_reports().await? } else { Vec::new() };
        let stopped =
            endpoints.extract_if(.., |report| report.kind == stopped::KIND).map(Into::into).collect();
        Ok(WorkerStatus { reports, is_live: request_age.is_some(), endpoints, stopped })
    }

    /// Stores a request if one is needed. Returns the age of the oldest valid request, if there is any.
    pub(super) async fn request_reports(&self) -> Result<Option<Duration>, StoreError> {
        let watchers = WATCHERS.read(&self.store).await?;
        let age = watchers.iter().map(|row| row.age).filter(|age| *age < REQUEST_LIFETIME).max();
        if watchers.iter().all(|row| row.age > REQUEST_LIFETIME / 2) {
            if let Err(error) = WATCHERS.append(&self.store, &()).await {
                tracing::debug!(%error, "workers can't be asked for their reports");
                return Ok(age);
            }
            let _ = WATCHERS.remove_expired(&self.store, &watchers, REQUEST_LIFETIME).await;
        }
        Ok(Some(age.unwrap_or_default()))
    }

    pub(super) async fn is_watched(&self) -> Result<bool, StoreError> {
        Ok(WATCHERS.read(&self.store).await?.iter().any(|row| row.age < REQUEST_LIFETIME))
    }

    /// Returns the current reports, without requesting any.
    pub(super) async fn live_reports(&self) -> Result<Vec<Report>, StoreError> {
        Ok(latest(REPORTS.read(&self.store).await?, MAX_REPORT_AGE))
    }

    /// Removes the reports that mention erased data, and finds the workers that still have it in memory.
    pub(super) async fn redact_reports(&self, redaction: &mut Redaction<'_>) -> Result<()> {
        let mut rows = REPORTS.read(&self.store).await?;
        rows.retain(|row| {
            row.value.as_ref().is_some_and(|report| redaction.is_in_report(report))
                && redaction.count_log_entry()
        });
        let numbers: Vec<_> = rows.iter().map(|row| row.number).collect();
        REPORTS.remove(&self.store, &numbers).await?;
        if redaction.is_preview {
            self.redact_endpoints(redaction).await?;
            return self.redact_outages(redaction).await;
        }
        if !numbers.is_empty() {
            // Wait for the reports that replace the removed ones.
            self.request_reports().await?;
            self.store.clock.sleep(2 * POLL_INTERVAL).await;
        }
        for report in self.workers().await? {
            if redaction.is_in_report(&report) {
                redaction.leave(format!("worker {}:{}", report.host, report.pid), Obstacle::Worker);
            }
        }
        self.redact_endpoints(redaction).await?;
        self.redact_outages(redaction).await
    }
}
