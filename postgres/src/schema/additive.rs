//! Additive schema steps: changes that leave `meta.version` and `queue_meta.version` alone.
//!
//! Workers of earlier releases refuse any schema version but their own, even while they run, so the versions never
//! change. A step must keep all statements of those releases working, and the store must work without the step,
//! because an administrator may apply it later.
//!
//! A step is recorded as a marker function, `step_<name>()`, and not as a row. Every role can find a function in the
//! catalog without a new privilege. The marker also travels with the schema. Logical replication copies rows but no
//! DDL, so a row would mark the step as applied on a subscriber that lacks it, and a new table would stop an existing
//! subscription unless it is unlogged.

use einmal::__private::{advisory, log_early};
use futures_util::TryFutureExt;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, IsolationLevel, Row};

use super::{MIGRATION_LOCK, with_queue_settings};
use crate::config::{Names, PostgresConfig};
use crate::error::{CallError, classify, is_contended};
use crate::optional::TIME_LIMIT;
use crate::pool::Connections;

/// An optional schema change that workers of earlier releases tolerate. See [`additive_migrations`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AdditiveMigration {
    /// A stable name. Once the step is applied, the schema has a function `step_<name>()`.
    pub name: &'static str,
    /// One statement. It does nothing if the step is already applied, or if it concerns a queue that doesn't exist.
    pub sql: String,
}

struct Step {
    /// At most 26 bytes, so that the marker's name fits into 63 bytes with the longest prefix.
    name: &'static str,
    /// The step applies only where this table exists.
    requires: &'static str,
    /// PL/pgSQL statements, each with its semicolon.
    sql: &'static str,
}

/// All additive steps. Append new ones at the end, and never change one that has been published.
const STEPS: &[Step] = &[
    // A publication makes PostgreSQL refuse updates of a table that has neither a primary key nor a replica identity.
    Step { name: "replica_identity", requires: "meta", sql: "ALTER TABLE @@meta REPLICA IDENTITY FULL;" },
    Step {
        name: "queue_replica_identity",
        requires: "queue_meta",
        sql: "ALTER TABLE @@queue_meta REPLICA IDENTITY FULL;",
    },
    Step { name: "queue_pool", requires: "queue_meta", sql: include_str!("../sql/additive/queue_pool.sql") },
    // Each index is its own step, because locking both tables could deadlock with a worker. An administrator may have
    // built them with `CONCURRENTLY`.
    Step {
        name: "queue_ready_accepted",
        requires: "queue_meta",
        sql: "CREATE INDEX IF NOT EXISTS @+queue_ready_accepted ON @@queue_ready (ordering) WHERE noted;",
    },
    Step {
        name: "queue_delayed_accepted",
        requires: "queue_meta",
        sql: "CREATE INDEX IF NOT EXISTS @+queue_delayed_accepted ON @@queue_delayed (ordering) WHERE noted;",
    },
    Step {
        name: "queue_amend",
        requires: "queue_meta",
        sql: include_str!("../sql/additive/queue_amend.sql"),
    },
    Step { name: "single_write", requires: "meta", sql: include_str!("../sql/additive/single_write.sql") },
    Step {
        name: "queue_in_order",
        requires: "queue_meta",
        sql: concat!(
            include_str!("../sql/additive/queue_in_order.sql"),
            include_str!("../sql/additive/queue_hand_over.sql")
        ),
    },
    Step { name: "purge_from", requires: "meta", sql: include_str!("../sql/additive/purge_from.sql") },
];

/// The lock timeouts of successive tries at a step. Workers queue up behind a step that waits for a lock, so the
/// first timeout is shorter than their own.
const LOCK_TIMEOUTS: [&str; 3] = ["50ms", "250ms", "1s"];

impl Step {
    /// Returns an SQL condition for whether the step is pending. It reads `pg_proc`, because the session's cache may
    /// miss a marker that another process created while this one waited for the migration lock.
    fn is_pending(&self) -> String {
        let Self { name, requires, .. } = self;
        format!(
            "EXISTS (SELECT FROM pg_class c WHERE c.oid = to_regclass('@@{requires}') AND NOT EXISTS (\
             SELECT FROM pg_proc p WHERE p.pronamespace = c.relnamespace AND p.proname = '@+step_{name}'))"
        )
    }

    fn statement(&self, names: &Names) -> String {
        let name = self.name;
        let sql = with_queue_settings(self.sql);
        let is_pending = self.is_pending();
        names.render(&format!(
            "DO $step$ BEGIN IF {is_pending} THEN\n{sql}\n\
             CREATE FUNCTION @@step_{name}() RETURNS boolean LANGUAGE sql IMMUTABLE AS 'SELECT true';\n\
             END IF; END $step$;"
        ))
    }
}

/// Returns the additive steps, for a database whose tables are managed by its administrators. Run them in order, as
/// the owner of the tables, after [`migrations`](crate::migrations) and
/// [`queue_migrations`](crate::queue_migrations).
///
/// They change neither schema version, so workers of earlier releases keep running. Running a step again is harmless,
/// and the store works without them.
///
/// An applied step leaves a marker function, `step_<name>()`. The store logs the missing steps at startup.
///
/// **Apply them if a publication includes Einmal's tables**, as Debezium's default `FOR ALL TABLES` does. They give
/// `meta` and `queue_meta` a replica identity. Without it, these tables can't be updated, so expired records can't be
/// purged and the store eventually fills up.
///
/// **Apply them if you use the inbox.** `InboxMode::SingleWrite` and `DeferredFsync` need the unlogged table `markers`,
/// which gets the privileges of `records`. It holds the Kafka offsets that each partition's last eight workers may have
/// started, for 30 days. Without it, the inbox logs a warning and writes a claim before each outcome. It does the same
/// within 500,000 keys of `max_keys`, and once any store has set `max_keys_per_scope` on the schema.
///
/// **Apply them if you use jobs.** They let any free worker take the next job, and let you remove or reschedule a
/// waiting job. Without them, jobs are divided among at most 16 workers by ID, and a cancelled job stays in the queue
/// until it is due. Running workers switch over by themselves. The new table, `queue_reserved`, gets the privileges of
/// `queue_holders`. It is unlogged, so no publication includes it, and a crash or failover empties it without losing a
/// job.
///
/// These migrations build two indexes, and writes to the queue wait meanwhile. If millions of messages are waiting,
/// build the indexes beforehand:
///
/// ```sql
/// CREATE INDEX CONCURRENTLY queue_ready_accepted ON einmal.queue_ready (ordering) WHERE noted;
/// CREATE INDEX CONCURRENTLY queue_delayed_accepted ON einmal.queue_delayed (ordering) WHERE noted;
/// ```
///
/// Without the steps, each purge also rereads what was deleted since the last vacuum.
#[must_use]
pub fn additive_migrations(config: &PostgresConfig) -> Vec<AdditiveMigration> {
    STEPS
        .iter()
        .map(|step| AdditiveMigration { name: step.name, sql: step.statement(&config.names) })
        .collect()
}

/// Returns the steps that apply to this schema and have not been applied.
pub(crate) async fn pending(
    connections: &Connections,
    names: &Names,
) -> Result<Vec<&'static str>, CallError> {
    let conditions: Vec<_> = STEPS.iter().map(Step::is_pending).collect();
    let rows = connections.query(&names.render(&format!("SELECT {}", conditions.join(", "))), &[]).await?;
    let is_pending = |index: usize| rows.first().is_some_and(|row: &Row| row.try_get(index).unwrap_or(false));
    Ok(STEPS.iter().enumerate().filter(|(index, _)| is_pending(*index)).map(|(_, step)| step.name).collect())
}

/// Logs the steps that an administrator has yet to apply.
pub(super) async fn log_pending(connections: &Connections, names: &Names) {
    let steps = pending(connections, names).map_err(|failure| failure.error);
    let steps = advisory("schema", TIME_LIMIT, steps).await.unwrap_or_default();
    if !steps.is_empty() {
        tracing::info!(
            schema = names.schema,
            ?steps,
            "optional schema steps are not applied: call `migrate` as the owner of the tables, or run the SQL of \
             `additive_migrations`"
        );
    }
}

/// Applies each pending step in its own transaction. It stops with a warning at a step that this role may not apply, or
/// whose table stays locked, because later steps may build on that step.
pub(super) async fn apply(client: &mut Client, names: &Names) -> Result<(), CallError> {
    for step in STEPS {
        let mut lock_timeouts = LOCK_TIMEOUTS.into_iter().peekable();
        while let Some(lock_timeout) = lock_timeouts.next() {
            let Err(error) = apply_one(client, names, step, lock_timeout).await else { break };
            let remedy = match error.code() {
                Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {
                    "have the owner of the tables run the SQL of `additive_migrations`"
                }
                Some(state) if is_contended(state.code()) && lock_timeouts.peek().is_some() => continue,
                Some(state) if is_contended(state.code()) => "the next call of `migrate` tries again",
                _ => return Err(classify(error)),
            };
            log_early!(
                WARN, schema = names.schema, step = step.name, error = classify(error).error;
                "an optional schema step was not applied, and the store works without it: {remedy}"
            );
            return Ok(());
        }
    }
    Ok(())
}

async fn apply_one(
    client: &mut Client,
    names: &Names,
    step: &Step,
    lock_timeout: &str,
) -> Result<(), tokio_postgres::Error> {
    let is_pending = names.render(&format!("SELECT WHERE {}", step.is_pending()));
    if client.query_typed(&is_pending, &[]).await?.is_empty() {
        return Ok(());
    }
    let transaction =
        client.build_transaction().isolation_level(IsolationLevel::ReadCommitted).start().await?;
    transaction.batch_execute(MIGRATION_LOCK).await?;
    transaction
        .query_typed("SELECT set_config('lock_timeout', $1, true)", &[(&lock_timeout, Type::TEXT)])
        .await?;
    transaction.batch_execute(&step.statement(names)).await?;
    transaction.commit().await?;
    tracing::info!(schema = names.schema, step = step.name, "an additive schema step was applied");
    Ok(())
}
