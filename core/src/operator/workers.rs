//! What workers say of themselves. They write it into the store only while somebody watches: else a device's flash would
//! pay for it every second.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::store::system_tables::{Table, find};
use super::{Operator, Result};
use crate::claim::Token;
use crate::error::StoreError;
use crate::message::id::Scope;
use crate::store::queue::Counts;

/// So often a worker looks whether it is asked for anything.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// For so long a watcher is answered. It asks again at half of that.
const WATCHED_FOR: Duration = Duration::from_secs(30);
/// A worker whose last report is older is taken to be gone.
const FRESH: Duration = Duration::from_secs(5);

/// Each row is a request for reports.
const WATCHERS: Table<()> = Table::new("watchers");
const REPORTS: Table<Report> = Table::new("reports");

static HOST: LazyLock<String> = LazyLock::new(|| {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok();
    let name =
        name.or_else(|| ["HOSTNAME", "COMPUTERNAME"].into_iter().find_map(|name| std::env::var(name).ok()));
    name.unwrap_or_default().trim().to_owned()
});

/// What a running worker says of itself.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// Tells it from the other workers.
    pub worker: u32,
    /// Its process, as the [owner](super::Key::owner) of a claim names it.
    pub process: String,
    /// The name of its machine.
    pub host: String,
    /// Its process's id there.
    pub pid: u32,
    /// What it works for.
    pub scope: Scope,
    /// Its [mode](crate::Mode).
    pub mode: String,
    /// Its health issues, including those that only degrade it.
    pub troubles: Vec<String>,
    /// Whether it is ready in spite of these issues.
    #[serde(default)]
    pub degraded: bool,
    /// Deliveries that it has answered in about the last second.
    pub per_second: f64,
    /// Deliveries that it has taken in and not answered.
    pub in_flight: u64,
    /// Of these, those that wait for their next attempt or for a copy.
    pub waiting: u64,
    /// For how long the oldest of all has been in flight.
    pub oldest_seconds: Option<f64>,
    /// Since its start: handlers that ran to their end.
    pub done: u64,
    /// Since its start: repeats.
    pub duplicates: u64,
    /// Since its start: dead letters.
    pub dead_lettered: u64,
}

impl Report {
    /// Of a worker of this process, which has done nothing.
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
    /// The workers that run on this store, by scope. Routes of a web server and loops of your own are not among them.
    ///
    /// It leaves a question in the store, which they answer each second for half a minute. So a first call takes two seconds.
    ///
    /// # Errors
    /// When the store failed, or can't be written.
    pub async fn workers(&self) -> Result<Vec<Report>> {
        if !self.has_queue() {
            return Ok(Vec::new());
        }
        let (store, watchers) = (&self.store, WATCHERS.read(&self.store).await?);
        let asked = watchers.iter().map(|row| row.age).filter(|age| *age < WATCHED_FOR).max();
        if watchers.iter().all(|row| row.age > WATCHED_FOR / 2) {
            WATCHERS.append(store, &()).await?;
            WATCHERS.remove_expired(store, &watchers, WATCHED_FOR).await?;
        }
        self.store.clock.sleep((2 * POLL_INTERVAL).saturating_sub(asked.unwrap_or_default())).await;

        let rows = REPORTS.read(store).await?;
        REPORTS.remove_expired(store, &rows, FRESH).await?;
        let reports = rows.into_iter().filter(|row| row.age < FRESH).filter_map(|row| row.value);
        let last: BTreeMap<_, _> =
            reports.map(|report| ((report.scope.clone(), report.worker), report)).collect();
        Ok(last.into_values().collect())
    }

    /// A worker's side: reports while somebody watches, and tidies up after that.
    pub(crate) async fn report_if_watched(&self, counts: &[Counts], report: &Report) -> Result<(), StoreError> {
        if find(counts, &WATCHERS.queue()).or(find(counts, &REPORTS.queue())).is_none() {
            return Ok(());
        }
        let (store, watchers) = (&self.store, WATCHERS.read(&self.store).await?);
        if watchers.iter().any(|row| row.age < WATCHED_FOR) {
            return REPORTS.append(store, report).await;
        }
        WATCHERS.remove_expired(store, &watchers, WATCHED_FOR).await?;
        REPORTS.remove_expired(store, &REPORTS.read(store).await?, FRESH).await
    }
}
