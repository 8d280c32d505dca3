//! The periodic health check of the server, which runs before a purge. It reports `fsync = off`, unlogged tables, an
//! unresponsive synchronous standby, silent connections, data loss, and obstacles to vacuum. It also adapts the fill
//! factor.

use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::__private::IssueKind;
use einmal::check::{Finding, Severity};
use einmal::store::LocalState;
use einmal::worker::HealthCell;
use tokio::time::Instant;
use tokio_postgres::types::Type;

use crate::config::Names;
use crate::data_loss::LossDetector;
use crate::error::CallError;
use crate::identity::IdentityReader;
use crate::optional::{OptionalCalls, TIME_LIMIT};
use crate::pool::{Connections, Param};
use crate::schema::fill_factor::FillFactor;
use crate::silence;
use crate::vacuum::VacuumMonitor;

/// A large purge makes many calls in quick succession. During it, the server is checked at most this often.
const INTERVAL_DURING_PURGE: Duration = Duration::from_secs(1);

/// Selects `fsync`, `synchronous_standby_names`, and the start time of the oldest slow statement whose commit is
/// waiting for a standby. Every role can see the wait events of its own sessions.
///
/// The fourth column names a service that makes commits durable without the local disk, so that `fsync` is irrelevant.
/// The last lists the unlogged relations among those named `$2` in the schema `$1`.
const SERVER_STATE: &str =
    "SELECT current_setting('fsync') = 'off', current_setting('synchronous_standby_names'),
    CASE WHEN current_setting('synchronous_standby_names') <> '' THEN (
        SELECT extract(epoch FROM min(query_start))::text FROM pg_stat_activity
        WHERE datname = current_database() AND wait_event_type = 'IPC' AND wait_event = 'SyncRep'
            AND query_start < now() - interval '2 seconds'
    ) END,
    CASE WHEN current_setting('synchronous_standby_names') = 'walproposer' THEN 'Neon'
        WHEN to_regprocedure('aurora_version()') IS NOT NULL THEN 'Aurora' END,
    (SELECT string_agg(c.relname, ', ' ORDER BY c.relname) FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
        WHERE n.nspname = $1 AND c.relname = ANY ($2::name[]) AND c.relpersistence = 'u')";

/// The tables and sequences whose contents must survive a crash.
const DURABLE: &str = "meta records counts made barrier queue_meta queue_numbers queue_ready queue_delayed queue_aside \
    queue_waits queue_dead queue_notes queue_shards queue_counts";

pub(crate) fn durable_objects(names: &Names) -> Vec<String> {
    DURABLE.split(' ').map(|name| format!("{}{name}", names.prefix)).collect()
}

/// The result of [`SERVER_STATE`].
#[derive(Debug, Default)]
pub(crate) struct ServerState {
    is_fsync_off: bool,
    pub(crate) standby_names: String,
    waiting_commit: Option<String>,
    pub(crate) storage_service: Option<String>,
    unlogged: Option<String>,
}

impl ServerState {
    pub(crate) async fn read(connections: &Connections, names: &Names) -> Result<Self, CallError> {
        let durable = durable_objects(names);
        let params: [Param<'_>; 2] = [(&names.schema, Type::TEXT), (&durable, Type::TEXT_ARRAY)];
        let rows = connections.query(SERVER_STATE, &params).await?;
        Ok(rows.first().map_or_else(Self::default, |row| Self {
            is_fsync_off: row.try_get(0).unwrap_or_default(),
            standby_names: row.try_get(1).unwrap_or_default(),
            waiting_commit: row.try_get(2).unwrap_or_default(),
            storage_service: row.try_get(3).unwrap_or_default(),
            unlogged: row.try_get(4).unwrap_or_default(),
        }))
    }

    pub(crate) fn durability(&self) -> Vec<Finding> {
        let unlogged = self.unlogged.iter().map(|names| {
            let found = format!("some of the store's tables or sequences are unlogged ({names}), so a crash or a failover empties them");
            Finding::warning("durability", found, "have their owner run ALTER TABLE … SET LOGGED")
        });
        std::iter::once(self.fsync()).chain(unlogged).collect()
    }

    fn fsync(&self) -> Finding {
        match &self.storage_service {
            Some(service) => {
                Finding::passed("durability", format!("{service}'s storage layer makes commits durable"))
            }
            None if self.is_fsync_off => Finding::warning(
                "durability",
                "PostgreSQL runs with `fsync = off`, so a power loss or a crash of its machine can lose outcomes, and \
                 their IDs would run again",
                "set `fsync = on` unless this is a test server",
            ),
            None => Finding::passed("durability", "`fsync` is on"),
        }
    }

    pub(crate) fn missing_standby(&self) -> Finding {
        let found = format!(
            "PostgreSQL's commits are waiting for a synchronous standby that does not confirm them \
             (`synchronous_standby_names` is '{}'), so calls time out or report lock timeouts",
            self.standby_names
        );
        let fix = match self.storage_service {
            Some(_) => "check your provider's status page",
            None => "check `pg_stat_replication`, and bring the standby back or change that setting",
        };
        Finding::failed("replication", found, fix)
    }
}

#[derive(Debug)]
pub(crate) struct Monitor {
    pub(crate) losses: LossDetector,
    pub(crate) fill_factor: FillFactor,
    pub(crate) calls: OptionalCalls,
    identity: IdentityReader,
    vacuum: VacuumMonitor,
    names: Names,
    health: HealthCell,
    state: Mutex<MonitorState>,
}

#[derive(Debug, Default)]
struct MonitorState {
    skip_until: Option<Instant>,
    /// Identifies the commit that waited for a standby at the previous check.
    waiting_commit: Option<String>,
    /// Until when silent connections are reported.
    silent_until: Option<Instant>,
}

impl Monitor {
    pub(crate) fn new(names: &Names, local: &LocalState) -> Self {
        let health = local.health();
        let losses = LossDetector::new(names, health.clone());
        Self {
            losses,
            fill_factor: FillFactor::new(names),
            calls: OptionalCalls::default(),
            identity: IdentityReader::new(local),
            vacuum: VacuumMonitor::default(),
            names: names.clone(),
            health: health.clone(),
            state: Mutex::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, MonitorState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates the store's health issues, as far as the server allows.
    pub(crate) async fn check(&self, connections: &Connections) {
        let now = Instant::now();
        if self.state().skip_until.is_some_and(|until| now < until) {
            return;
        }
        let Self { calls, names, health, .. } = self;
        let deadline = now + TIME_LIMIT;
        calls.run("durability", deadline, self.check_server(connections)).await;
        calls.run("data loss", deadline, self.losses.check(connections)).await;
        calls.run("restore", deadline, self.identity.check(connections, names)).await;
        calls.run("vacuum", deadline, self.vacuum.check(connections, names, health)).await;
        calls.run("fill factor", deadline, self.fill_factor.adapt(connections)).await;
    }

    /// Records that a purge has finished. `has_more` is whether the next purge follows immediately.
    pub(crate) fn record_purge(&self, has_more: bool) {
        let mut state = self.state();
        let now = Instant::now();
        let current = state.skip_until.filter(|until| now < *until);
        state.skip_until = has_more.then(|| current.unwrap_or(now + INTERVAL_DURING_PURGE));
    }

    async fn check_server(&self, connections: &Connections) -> Result<(), CallError> {
        let server = ServerState::read(connections, &self.names).await?;
        let problems = server.durability().into_iter().filter(|finding| finding.severity != Severity::Passed);
        let problems: Vec<_> = problems.map(|finding| finding.to_string()).collect();
        self.health
            .issue(IssueKind::PostgresDurability)
            .set_degraded((!problems.is_empty()).then(|| problems.join("; ")));

        // One check can catch a slow statement in its brief wait for a healthy standby, so a commit is reported only
        // if two consecutive checks find it waiting.
        let previous = std::mem::replace(&mut self.state().waiting_commit, server.waiting_commit.clone());
        let standby_problem = (previous.is_some() && previous == server.waiting_commit)
            .then(|| server.missing_standby().to_string());
        self.health.issue(IssueKind::PostgresStandby).set_degraded(standby_problem);
        self.report_silence(connections, &server);
        Ok(())
    }

    /// The server has just responded, so a call without a response was the fault of its connection or of a standby.
    fn report_silence(&self, connections: &Connections, server: &ServerState) {
        let mut state = self.state();
        let now = Instant::now();
        if connections.has_met_silence.swap(false, Ordering::Relaxed) {
            // It takes one timeout to find the next silent connection.
            state.silent_until = Some(now + connections.timeout * 2);
        }
        state.silent_until.take_if(|until| *until <= now || server.waiting_commit.is_some());
        let reason = state.silent_until.map(|_| silence::ISSUE.to_owned());
        self.health.issue(IssueKind::ConnectionPool).set_degraded(reason);
    }
}
