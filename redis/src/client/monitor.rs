//! The periodic check of every primary, and the health issues that it reports.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::__private::IssueKind;
use einmal::check::Finding;
use einmal::worker::HealthCell;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::check::{self, lock};
use super::connection::replica_error;
use super::error::{CallError, Cause};
use super::memory::MemoryUse;
use super::pipeline::DurabilityWait;
use super::safe_writes::{self, Reading, WriteTracker};
use super::settings::Settings;
use super::topology::Topology;
use super::{Client, loss_record, rollback};
use crate::address::Endpoint;
use crate::config::Placement;
use crate::names;

/// How long a loss is reported as a health issue. It is a one-time event, so it is shown long enough for an alert to
/// fire.
const LOSS_SHOWN_FOR: Duration = Duration::from_secs(15 * 60);

/// A health issue that lasts as long as its cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Issue {
    /// A server has an unsafe setting, so the store refuses to use it. This is the only one of these issues that
    /// fails readiness.
    Settings,
    Durability,
    Replicas,
    Memory,
}

impl Issue {
    const ALL: [Self; 4] = [Self::Settings, Self::Durability, Self::Replicas, Self::Memory];

    const fn kind(self) -> IssueKind {
        match self {
            Self::Settings => IssueKind::RedisSettings,
            Self::Durability => IssueKind::RedisDurability,
            Self::Replicas => IssueKind::RedisReplicas,
            Self::Memory => IssueKind::RedisMemory,
        }
    }
}

/// The state of a primary that is retained between checks.
#[derive(Debug, Default)]
pub(super) struct Server {
    /// The findings for which the server was refused at its last check.
    pub(super) failures: Vec<Finding>,
    /// Changes when the server restarts or is promoted.
    pub(super) identity: Option<String>,
    /// The server's `run_id`, and its `evicted_keys` in that run.
    evicted: Option<(String, u64)>,
    memory: MemoryUse,
    writes: WriteTracker,
    issues: BTreeMap<Issue, String>,
}

#[derive(Debug)]
pub(super) struct Monitor {
    health: HealthCell,
    prefix: Arc<str>,
    servers: Mutex<BTreeMap<Endpoint, Server>>,
    /// When each kind of loss was last found.
    losses: Mutex<BTreeMap<IssueKind, Instant>>,
}

impl Monitor {
    pub(super) fn new(health: HealthCell, prefix: &str) -> Self {
        Self { health, prefix: prefix.into(), servers: Mutex::default(), losses: Mutex::default() }
    }

    pub(super) fn server<T>(&self, endpoint: &Endpoint, access: impl FnOnce(&mut Server) -> T) -> T {
        access(lock(&self.servers).entry(endpoint.clone()).or_default())
    }

    /// Sets or clears an issue of one server. Returns whether the issue is new.
    pub(super) fn report(&self, issue: Issue, endpoint: &Endpoint, reason: Option<String>) -> bool {
        let is_new = self.server(endpoint, |server| match reason {
            Some(reason) => server.issues.insert(issue, reason).is_none(),
            None => {
                server.issues.remove(&issue);
                false
            }
        });
        self.publish_issue(issue);
        is_new
    }

    fn publish_issue(&self, issue: Issue) {
        let servers = lock(&self.servers);
        let reasons: Vec<_> =
            servers.values().filter_map(|server| server.issues.get(&issue).cloned()).collect();
        match issue {
            _ if reasons.is_empty() => self.health.issue(issue.kind()).clear(),
            Issue::Settings => self.health.issue(issue.kind()).fail_readiness(reasons.join("; ")),
            _ => self.health.issue(issue.kind()).degrade(reasons.join("; ")),
        }
    }

    /// Tracks the server's evictions and memory use.
    pub(super) fn observe(&self, endpoint: &Endpoint, settings: &Settings) {
        if let Some(total) = settings.number("evicted_keys") {
            self.observe_evictions(endpoint, settings.info("run_id").unwrap_or_default(), total);
        }
        let shortage =
            self.server(endpoint, |server| memory_shortage(endpoint, settings, &mut server.memory));
        self.report(Issue::Memory, endpoint, shortage.map(|finding| finding.to_string()));
    }

    fn observe_evictions(&self, endpoint: &Endpoint, run: &str, total: u64) {
        let new = match self.server(endpoint, |server| server.evicted.replace((run.to_owned(), total))) {
            None => {
                if let Some(finding) = past_evictions(endpoint, total) {
                    einmal::log_finding!(finding);
                }
                return;
            }
            // The counter resets when the server restarts, and at `CONFIG RESETSTAT`.
            Some((same, before)) if same == run && before <= total => total - before,
            _ => total,
        };
        if new == 0 {
            return;
        }
        metrics::counter!(names::EVICTED_KEYS, "prefix" => Arc::clone(&self.prefix)).increment(new);
        let problem = format!(
            "Redis at {endpoint} has evicted {total} keys, and IDs among them run again if they are redelivered: it needs \
             `maxmemory-policy noeviction`"
        );
        // A server that keeps evicting is logged only once.
        if !self.health.issue(IssueKind::RedisEvictions).is_reported() {
            tracing::error!(prefix = &*self.prefix, "{problem}");
        }
        self.publish_loss(IssueKind::RedisEvictions, problem);
    }

    /// Reports a loss after which the store keeps working. `extent` is the metric's label: `all` or `recent`.
    pub(super) fn data_lost(&self, extent: &'static str, problem: String) {
        self.count_loss(extent, &problem);
        self.publish_loss(IssueKind::RedisDataLoss, problem);
    }

    /// Reports a loss after which the store refuses all calls until the process is restarted.
    pub(super) fn store_gone(&self, problem: &str) {
        self.count_loss("all", problem);
        self.health.issue(IssueKind::RedisStoreGone).fail_readiness(problem);
    }

    /// Reports or clears the loss that an earlier process has found.
    pub(super) fn set_recorded_loss(&self, reason: Option<String>) {
        self.health.issue(IssueKind::RedisStoreGone).set_degraded(reason);
    }

    fn count_loss(&self, extent: &'static str, problem: &str) {
        tracing::error!(prefix = &*self.prefix, "{problem}");
        metrics::counter!(names::DATA_LOSSES, "prefix" => Arc::clone(&self.prefix), "extent" => extent)
            .increment(1);
    }

    fn publish_loss(&self, kind: IssueKind, problem: String) {
        let mut losses = lock(&self.losses);
        losses.insert(kind, Instant::now());
        self.health.issue(kind).degrade(problem);
    }

    fn clear_old_losses(&self) {
        let mut losses = lock(&self.losses);
        losses
            .extract_if(.., |_, at| at.elapsed() >= LOSS_SHOWN_FOR)
            .for_each(|(kind, _)| self.health.issue(kind).clear());
    }

    /// Forgets the servers that are no longer primaries of this store, with their issues.
    fn retain(&self, primaries: &[Endpoint]) {
        lock(&self.servers).retain(|endpoint, _| primaries.contains(endpoint));
        Issue::ALL.into_iter().for_each(|issue| self.publish_issue(issue));
    }
}

/// Adds a sample to `history`, and returns a finding if the server is nearly full or soon will be.
pub(super) fn memory_shortage(
    endpoint: &Endpoint,
    settings: &Settings,
    history: &mut MemoryUse,
) -> Option<Finding> {
    let uncounted = settings.number("mem_not_counted_for_evict").unwrap_or_default();
    let problem = history
        .sample(settings.number("used_memory")?.saturating_sub(uncounted), settings.number("maxmemory")?)?;
    let found = format!("Redis at {endpoint} {problem}, and refuses new IDs when it is full");
    Some(Finding::warning("memory", found, "raise `maxmemory`, or remove old IDs with `einmal expire`"))
}

pub(super) fn past_evictions(endpoint: &Endpoint, total: u64) -> Option<Finding> {
    let found = format!(
        "Redis at {endpoint} has evicted {total} keys since it started, and IDs among them run again if they are redelivered"
    );
    (total > 0).then(|| Finding::warning("eviction", found, "check for repeated effects"))
}

/// Returns the memory that the primaries used at their last check, and how much more they can use until the first of
/// them is full, if they grow in proportion.
pub(crate) fn memory(client: &Client) -> (Option<u64>, Option<u64>) {
    let servers: Vec<_> =
        lock(&client.monitor.servers).values().filter_map(|server| server.memory.latest).collect();
    let total = servers.iter().map(|(used, _)| *used).reduce(u64::saturating_add);
    let left = servers.iter().filter(|(_, max)| *max > 0).filter_map(|&(used, max)| {
        u64::try_from((u128::from(max.saturating_sub(used)) * u128::from(total?)).checked_div(used.into())?)
            .ok()
    });
    (total, left.min())
}

/// Tells the workers which writes are safe, after the check with this `number`. Returns whether the server is syncing.
pub(super) fn report_safe_writes(
    client: &Client,
    endpoint: &Endpoint,
    number: u64,
    settings: &Settings,
    wait: DurabilityWait,
) -> bool {
    // Other placements have no queue, and several primaries.
    if client.keys.placement != Placement::OneNode {
        return false;
    }
    let reading = Reading::new(settings, wait);
    client.monitor.server(endpoint, |server| {
        let safe = server.writes.record(settings.info("run_id"), number, reading);
        client.local.write_checks().record(safe);
    });
    reading.is_syncing == Some(true)
}

/// Checks every primary as a new connection would. A failing server does not keep the others from being checked.
pub(crate) async fn check_servers(client: &Client) -> Result<(), CallError> {
    client.monitor.clear_old_losses();
    client.markers.lost.get().cloned().map_or(Ok(()), Err)?;
    let topology = client.topology().await?;
    let primaries = client.primaries(&topology).inspect_err(|_| client.topology.forget(&topology))?;
    client.monitor.retain(&primaries);
    let results = join_all(primaries.iter().map(|endpoint| check_server(client, endpoint, &topology))).await;
    client.markers.lost.get().cloned().map_or(Ok(()), Err)?;
    results.into_iter().collect::<Result<(), _>>()?;
    if client.has_recorded_loss.load(Ordering::Relaxed) { loss_record::report(client).await } else { Ok(()) }
}

async fn check_server(client: &Client, endpoint: &Endpoint, topology: &Topology) -> Result<(), CallError> {
    // This comes first because it reconnects and follows a failover, as every call does.
    check::verify_markers(client, endpoint, topology).await?;
    let topology = client.topology().await?;
    if !client.primaries(&topology)?.contains(endpoint) {
        return Ok(());
    }
    let link = client.link(endpoint, &topology).await.inspect_err(|_| client.topology.forget(&topology))?;
    let checked = async {
        let number = client.local.write_checks().begin();
        let settings = Settings::read(link.fast(), link.readable).await?;
        if settings.info("role") == Some("slave") {
            return Err(replica_error(endpoint));
        }
        settings.evaluate(client, endpoint, link.wait)?;
        let is_syncing = report_safe_writes(client, endpoint, number, &settings, link.wait);
        rollback::check(client, link.fast(), &topology, &settings, false).await?;
        if is_syncing {
            tokio::time::sleep(safe_writes::SHIFT).await;
        }
        Ok(())
    };
    let Err(failure) = checked.await else { return Ok(()) };
    // Closing the link makes the next call reconnect. That repeats the check, so calls fail until the setting is fixed.
    link.close();
    if failure.cause != Cause::Other {
        client.topology.forget(&topology);
    }
    // A planned failover is not an error: the next check finds the new primary.
    if failure.cause == Cause::Replica { Ok(()) } else { Err(failure) }
}
