//! Status reports from running workers. Workers write them to the store only while an operator is watching, to spare
//! the flash memory of edge devices.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Operator, Result};
use crate::claim::Token;
use crate::error::StoreError;
use crate::message::id::Scope;
use crate::store::queue::Counts;
use crate::store::system_tables::{Table, find};

/// How often a worker polls the store for operator requests.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long workers keep reporting after one request. A watching operator renews its request after half of this time.
const REQUEST_LIFETIME: Duration = Duration::from_secs(30);
/// A worker whose last report is older than this is considered gone.
const MAX_REPORT_AGE: Duration = Duration::from_secs(5);

/// Each row is a request for reports.
const WATCHERS: Table<()> = Table::new("watchers");
const REPORTS: Table<Report> = Table::new("reports");

static HOST: LazyLock<String> = LazyLock::new(|| {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok();
    let name =
        name.or_else(|| ["HOSTNAME", "COMPUTERNAME"].into_iter().find_map(|name| std::env::var(name).ok()));
    name.unwrap_or_default().trim().to_owned()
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
}

impl Report {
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
        }
    }
}

impl Operator {
    /// Returns the status of the workers on this store, sorted by scope. HTTP routes and your own consumer loops are
    /// not included.
    ///
    /// This stores a request, to which workers respond once a second for 30 seconds. The first call therefore takes
    /// two seconds.
    ///
    /// # Errors
    /// When the store fails or is read-only.
    pub async fn workers(&self) -> Result<Vec<Report>> {
        if !self.has_queue() {
            return Ok(Vec::new());
        }
        let (store, watchers) = (&self.store, WATCHERS.read(&self.store).await?);
        let request_age = watchers.iter().map(|row| row.age).filter(|age| *age < REQUEST_LIFETIME).max();
        if watchers.iter().all(|row| row.age > REQUEST_LIFETIME / 2) {
            WATCHERS.append(store, &()).await?;
            WATCHERS.remove_expired(store, &watchers, REQUEST_LIFETIME).await?;
        }
        self.store.clock.sleep((2 * POLL_INTERVAL).saturating_sub(request_age.unwrap_or_default())).await;

        let rows = REPORTS.read(store).await?;
        REPORTS.remove_expired(store, &rows, MAX_REPORT_AGE).await?;
        let reports = rows.into_iter().filter(|row| row.age < MAX_REPORT_AGE).filter_map(|row| row.value);
        let last: BTreeMap<_, _> =
            reports.map(|report| ((report.scope.clone(), report.worker), report)).collect();
        Ok(last.into_values().collect())
    }

    /// Stores `report` if an operator is watching, and otherwise removes old requests and reports.
    pub(crate) async fn report_if_watched(
        &self,
        counts: &[Counts],
        report: &Report,
    ) -> Result<(), StoreError> {
        if find(counts, &WATCHERS.queue()).or(find(counts, &REPORTS.queue())).is_none() {
            return Ok(());
        }
        let (store, watchers) = (&self.store, WATCHERS.read(&self.store).await?);
        if watchers.iter().any(|row| row.age < REQUEST_LIFETIME) {
            return REPORTS.append(store, report).await;
        }
        WATCHERS.remove_expired(store, &watchers, REQUEST_LIFETIME).await?;
        REPORTS.remove_expired(store, &REPORTS.read(store).await?, MAX_REPORT_AGE).await
    }
}
