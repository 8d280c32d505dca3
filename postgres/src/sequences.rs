//! Detects and repairs SQL sequences that are behind the values in their tables.
//!
//! Logical replication copies rows but not sequences. After a switch to the subscriber, new queue entries would sort
//! before waiting ones or collide with them, records would go uncounted, and fencing tokens could decrease. So the
//! store checks the sequences at startup, and whenever it reaches another server, before it uses the connection for
//! anything else. The same check [advances the queue's numbers](advance) beyond any that the server has lost.

mod advance;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::__private::{IssueKind, log_early};
use einmal::worker::HealthCell;
use tokio::time::{Instant, timeout};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, SimpleQueryMessage};

use crate::config::PostgresConfig;
use crate::error::{CallError, classify};
use crate::server::{CurrentServer, ServerInfo};
use crate::session::PooledSession;

/// The timeout of a check. It is long because a check reads all waiting entries, and sometimes counts all records.
pub(crate) const MAX_DURATION: Duration = Duration::from_secs(600);
/// How often the server's identity is read behind a pooler, which can move to another server without closing a
/// connection.
const RECHECK_BEHIND_POOLER: Duration = Duration::from_secs(1);
const RECHECK_UNREPAIRED: Duration = Duration::from_secs(5);

/// The settings for the check's queries. Sent as their first statements, they apply to the query's implicit
/// transaction.
const SETTINGS: &str = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    SET LOCAL statement_timeout = '5min'; SET LOCAL lock_timeout = '10s'; SET LOCAL enable_seqscan = on";
/// Makes the processes change the sequences one at a time, so that none sets a value that it has read too early.
const LOCK: &str = "SELECT pg_advisory_xact_lock(hashtext('@@sequences'))";

struct Sequence {
    name: &'static str,
    tables: &'static [&'static str],
    /// Selects the value that the sequence should have, and no row unless it is behind. `@LAST` is its current value,
    /// which is NULL if it was never used, and `@SUSPECT` is whether another sequence was behind.
    target: &'static str,
    /// A statement that blocks other writers of the sequence during the repair.
    lock: &'static str,
}

const QUEUE_NUMBERS: &str = "queue_numbers";

const SEQUENCES: [Sequence; 3] = [
    // Numbers the queue entries. The margin keeps `setval` from moving the sequence below a number that another
    // writer draws concurrently.
    Sequence {
        name: QUEUE_NUMBERS,
        tables: &["queue_ready", "queue_delayed", "queue_aside", "queue_dead"],
        target: "SELECT t.highest + 1000000 FROM (SELECT greatest(
                (SELECT max(number) FROM @@queue_ready), (SELECT max(number) FROM @@queue_delayed),
                (SELECT max(number) FROM @@queue_aside), (SELECT max(number) FROM @@queue_dead)
            ) OFFSET 0) t (highest) WHERE t.highest > coalesce(@LAST, 0)",
        lock: "",
    },
    // Holds the highest fencing token of any deleted record. Bit 62 is set if keys are counted per scope.
    Sequence {
        name: "barrier",
        tables: &["meta"],
        target: "SELECT t.highest FROM (SELECT max(fence + (by_scope::integer::bigint << 62)) FROM @@meta) t (highest)
            WHERE t.highest > coalesce(@LAST, -1)",
        lock: "SELECT FROM @@meta FOR UPDATE;",
    },
    // Counts the keys that were inserted one at a time. The rows of a large table are counted only if something
    // suggests that the sequence is wrong. Writers don't wait for that. A large table has rows beyond its first
    // 64 MiB; a server may refuse to show its size.
    Sequence {
        name: "made",
        tables: &["records", "counts"],
        target: "SELECT coalesce(@LAST, 0) + greatest(t.uncounted, 0) FROM (
                SELECT (SELECT count(*) FROM @@records) - k.counted
                FROM pg_class c,
                    (SELECT coalesce(@LAST, 0) + coalesce(sum(keys), 0)::bigint FROM @@counts WHERE scope = '' OFFSET 0) k (counted)
                WHERE c.oid = '@@records'::regclass AND (
                    @SUSPECT OR @LAST IS NULL OR c.reltuples NOT BETWEEN 0 AND k.counted * 1.1
                    OR NOT EXISTS (SELECT FROM @@records WHERE ctid >= '(8192,0)')
                ) OFFSET 0
            ) t (uncounted) WHERE t.uncounted > 0 OR @LAST IS NULL",
        lock: "",
    },
];

#[derive(Debug)]
pub(crate) struct Sequences {
    config: PostgresConfig,
    current_server: CurrentServer,
    health: HealthCell,
    /// Held while a check runs.
    running: Arc<tokio::sync::Mutex<()>>,
    state: Mutex<CheckState>,
    has_warned_of_denial: AtomicBool,
}

#[derive(Debug, Default)]
struct CheckState {
    checked_server: Option<Arc<str>>,
    /// Whether that server was read-only, so that the queue's numbers are still to be advanced.
    is_advance_pending: bool,
    recheck_at: Option<Instant>,
    /// The sequences that this role may not repair, each with an explanation.
    unrepaired: Vec<(&'static str, String)>,
}

impl Sequences {
    pub(crate) fn new(config: &PostgresConfig, current_server: CurrentServer, health: HealthCell) -> Self {
        Self {
            config: config.clone(),
            current_server,
            health,
            running: Arc::default(),
            state: Mutex::default(),
            has_warned_of_denial: AtomicBool::new(false),
        }
    }

    fn state(&self) -> MutexGuard<'_, CheckState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the reason why the queue must not be used, if its sequence could not be repaired.
    pub(crate) fn queue_problem(&self) -> Option<String> {
        self.state()
            .unrepaired
            .iter()
            .find(|(name, _)| *name == QUEUE_NUMBERS)
            .map(|(_, problem)| problem.clone())
    }

    pub(crate) fn is_check_due(&self, client: &PooledSession) -> bool {
        let state = self.state();
        state.checked_server.as_ref() != Some(&client.server.identity)
            // A standby keeps its identity when it is promoted.
            || state.is_advance_pending
            || state.recheck_at.is_some_and(|at| at <= Instant::now())
    }

    /// Returns the connection once its server's sequences are checked. After `max_wait` this fails, but the check
    /// continues in the background, so that a later call succeeds even with a large queue.
    pub(crate) async fn check(
        self: Arc<Self>,
        mut client: PooledSession,
        max_wait: Duration,
    ) -> Result<PooledSession, CallError> {
        let timed_out = || CallError::unavailable("PostgreSQL has not finished checking Einmal's sequences");
        let checked = async {
            let running = Arc::clone(&self.running).lock_owned().await;
            if !self.is_check_due(&client) {
                return Ok(client);
            }
            let task = tokio::spawn(async move {
                let _running = running;
                match timeout(MAX_DURATION, self.run(&mut client)).await.unwrap_or_else(|_| Err(timed_out()))
                {
                    Ok(()) => Ok(client),
                    Err(failure) => {
                        drop(PooledSession::take(client));
                        Err(failure)
                    }
                }
            });
            task.await.unwrap_or_else(|_| Err(timed_out()))
        };
        timeout(max_wait, checked).await.unwrap_or_else(|_| Err(timed_out()))
    }

    async fn run(&self, client: &mut PooledSession) -> Result<(), CallError> {
        let PostgresConfig { pooler, timeout: limit, .. } = self.config;
        if pooler {
            let read = timeout(limit, ServerInfo::read(client)).await;
            let no_response =
                |_| CallError::unavailable(format!("PostgreSQL did not respond within {limit:?}"));
            client.server = read.map_err(no_response)?.map_err(classify)?;
            self.current_server.set(&client.server.identity);
        }
        let checked_server = Some(Arc::clone(&client.server.identity));
        let is_known = self.state().checked_server == checked_server;
        let is_known_good = is_known && self.state().unrepaired.is_empty();
        let is_advance_due = !is_known || self.state().is_advance_pending;
        let unrepaired =
            if is_known_good { Vec::new() } else { self.repair_all(client).await.map_err(classify)? };
        // An earlier advance would hide from the repair that the sequences were not copied.
        let is_advance_pending =
            is_advance_due && !self.advance_queue_numbers(client).await.map_err(classify)?;
        let recheck_after = if unrepaired.is_empty() {
            self.health.issue(IssueKind::PostgresSequences).clear();
            pooler.then_some(RECHECK_BEHIND_POOLER)
        } else {
            let problems: Vec<_> = unrepaired.iter().map(|(_, problem)| problem.as_str()).collect();
            self.health.issue(IssueKind::PostgresSequences).degrade(problems.join("; "));
            Some(RECHECK_UNREPAIRED)
        };
        let recheck_at = recheck_after.map(|delay| Instant::now() + delay);
        *self.state() = CheckState { checked_server, is_advance_pending, recheck_at, unrepaired };
        Ok(())
    }

    /// Repairs every sequence that is behind, and returns those that this role may not repair.
    async fn repair_all(
        &self,
        client: &Client,
    ) -> Result<Vec<(&'static str, String)>, tokio_postgres::Error> {
        let mut unrepaired = Vec::new();
        let mut is_suspect = false;
        for Sequence { name, tables, target, lock } in SEQUENCES {
            // The role of a store that sends nothing may have no privileges on the queue.
            let mut readable =
                format!("SELECT 1 WHERE has_sequence_privilege(to_regclass('@@{name}'), 'USAGE, SELECT')");
            readable.extend(
                tables
                    .iter()
                    .map(|table| format!(" AND has_table_privilege(to_regclass('@@{table}'), 'SELECT')")),
            );
            if self.last_value(client, &readable).await?.is_none() {
                continue;
            }
            let target = target
                .replace("@LAST", &format!("pg_sequence_last_value('@@{name}')"))
                .replace("@SUSPECT", &is_suspect.to_string());
            let Some(value) = self.last_value(client, &format!("{SETTINGS}; {target}")).await? else {
                continue;
            };
            is_suspect = true;
            // The target is read again under the lock, because another process may have repaired the sequence.
            let repair = format!(
                "{SETTINGS}; {LOCK}; {lock}
                SELECT setval('@@{name}', target.value) FROM ({target}) target (value)"
            );
            let sequence = self.config.names.render(&format!("@@{name}"));
            match self.last_value(client, &repair).await {
                Ok(None) => {}
                Ok(Some(value)) => log_early!(
                    WARN, sequence = sequence, value = value;
                    "a sequence was behind its tables, as after a switch by logical replication, and was advanced"
                ),
                Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => unrepaired.push((
                    name,
                    format!(
                        "the sequence {sequence} is behind its tables, as after a switch by logical replication, and \
                         this role may not advance it: grant the role UPDATE on the sequence, or run \
                         `SELECT setval('{sequence}', {value})`"
                    ),
                )),
                Err(error) => return Err(error),
            }
        }
        Ok(unrepaired)
    }

    /// Runs statements, and returns the first column of the last one's row.
    async fn last_value(&self, client: &Client, sql: &str) -> Result<Option<String>, tokio_postgres::Error> {
        let messages = client.simple_query(&self.config.names.render(sql)).await?;
        Ok(match messages.as_slice() {
            [.., SimpleQueryMessage::Row(row), SimpleQueryMessage::CommandComplete(_)] => {
                row.try_get(0)?.map(str::to_owned)
            }
            _ => None,
        })
    }
}
