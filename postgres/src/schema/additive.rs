//! Additive schema steps: changes that leave `meta.version` and `queue_meta.version` alone.
//!
//! A worker refuses any schema version but its own, even while it runs, so a new version would end a rolling upgrade.
//! A step must keep the statements of running workers valid. A store connects only once all steps are applied.
//!
//! A step is recorded as a marker function, `step_<name>()`, and not as a row. Every role can find a function in the
//! catalog without a new privilege. The marker also travels with the schema. Logical replication copies rows but no
//! DDL, so a row would mark the step as applied on a subscriber that lacks it, and a new table would stop an existing
//! subscription unless it is unlogged.

use std::time::Duration;

use tokio_postgres::{Client, Row};

use super::busy_table::{self, TableLock};
use super::{begin_migration, with_queue_settings};
use crate::config::{Names, PostgresConfig};
use crate::error::{CallError, classify, is_contended};
use crate::inbox::functions::with_checks;
use crate::pool::Connections;

/// A schema change that running workers tolerate. See [`additive_migrations`].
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
    lock: Option<TableLock>,
    /// PL/pgSQL statements, each with its semicolon.
    sql: &'static str,
}

/// All additive steps. Append new ones at the end, and never change one that has been published.
const STEPS: &[Step] = &[
    // A publication makes PostgreSQL refuse updates of a table that has neither a primary key nor a replica identity.
    Step {
        name: "replica_identity",
        requires: "meta",
        lock: Some(TableLock::access_exclusive("meta")),
        sql: "ALTER TABLE @@meta REPLICA IDENTITY FULL;",
    },
    Step {
        name: "queue_replica_identity",
        requires: "queue_meta",
        lock: Some(TableLock::access_exclusive("queue_meta")),
        sql: "ALTER TABLE @@queue_meta REPLICA IDENTITY FULL;",
    },
    Step {
        name: "queue_pool",
        requires: "queue_meta",
        lock: None,
        sql: include_str!("../sql/additive/queue_pool.sql"),
    },
    // Each index is its own step, because locking both tables could deadlock with a worker. An administrator may have
    // built them with `CONCURRENTLY`.
    Step {
        name: "queue_ready_accepted",
        requires: "queue_meta",
        lock: Some(TableLock::share("queue_ready")),
        sql: "CREATE INDEX IF NOT EXISTS @+queue_ready_accepted ON @@queue_ready (ordering) WHERE noted;",
    },
    Step {
        name: "queue_delayed_accepted",
        requires: "queue_meta",
        lock: Some(TableLock::share("queue_delayed")),
        sql: "CREATE INDEX IF NOT EXISTS @+queue_delayed_accepted ON @@queue_delayed (ordering) WHERE noted;",
    },
    Step {
        name: "queue_amend",
        requires: "queue_meta",
        lock: None,
        sql: include_str!("../sql/additive/queue_amend.sql"),
    },
    Step {
        name: "single_write",
        requires: "meta",
        lock: None,
        sql: include_str!("../sql/additive/single_write.sql"),
    },
    Step {
        name: "queue_in_order",
        requires: "queue_meta",
        lock: None,
        sql: concat!(
            include_str!("../sql/additive/queue_in_order.sql"),
            include_str!("../sql/additive/queue_hand_over.sql")
        ),
    },
    Step {
        name: "purge_from",
        requires: "meta",
        lock: None,
        sql: include_str!("../sql/additive/purge_from.sql"),
    },
    // Only the IDs of jobs that were stored with a transaction end with these bytes.
    Step {
        name: "queue_ready_sent",
        requires: "queue_meta",
        lock: Some(TableLock::share("queue_ready")),
        sql: "CREATE INDEX IF NOT EXISTS @+queue_ready_sent ON @@queue_ready (id) WHERE substr(id, 14) = 'job'::bytea;",
    },
    Step {
        name: "queue_delayed_sent",
        requires: "queue_meta",
        lock: Some(TableLock::share("queue_delayed")),
        sql: "CREATE INDEX IF NOT EXISTS @+queue_delayed_sent ON @@queue_delayed (id) WHERE substr(id, 14) = 'job'::bytea;",
    },
    Step {
        name: "queue_aside_sent",
        requires: "queue_meta",
        lock: Some(TableLock::share("queue_aside")),
        sql: "CREATE INDEX IF NOT EXISTS @+queue_aside_sent ON @@queue_aside (id) WHERE substr(id, 14) = 'job'::bytea;",
    },
    Step {
        name: "inbox_calls",
        requires: "meta",
        lock: None,
        sql: include_str!("../sql/additive/inbox_calls.sql"),
    },
];

/// The lock timeouts of successive tries at a step, which then start over. Workers queue up behind a step that waits
/// for a lock, so the first timeout is shorter than their own. The others outlast transactions that always overlap.
const LOCK_TIMEOUTS: [Duration; 3] =
    [Duration::from_millis(50), Duration::from_millis(250), Duration::from_secs(1)];
/// After a failed try, workers run undisturbed for at least this many times its lock timeout.
const PAUSE_FACTOR: u32 = 10;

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
        let sql = with_checks(&with_queue_settings(self.sql), names);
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
/// A store refuses to connect until all of them are applied. They change neither schema version, so running workers
/// continue. An applied step leaves a marker function, `step_<name>()`, and running it again is harmless.
///
/// The steps give `meta` and `queue_meta` a replica identity, which a publication of all tables needs. They also add
/// functions and two tables. Both tables are unlogged, so no publication includes them, and a crash or failover empties
/// them without losing a message.
///
/// | table | contents | gets the privileges of |
/// |---|---|---|
/// | `markers` | the Kafka offsets that each partition's last eight workers may have started, for 30 days | `records` |
/// | `queue_reserved` | the jobs and stored messages that each worker has taken | `queue_holders` |
///
/// Five steps build an index, and writes to the queue wait meanwhile. If millions of messages are waiting, run their
/// `CREATE INDEX` statements beforehand, with `CONCURRENTLY`.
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

/// Applies each pending step in its own transaction, and waits for as long as its table is busy.
pub(super) async fn apply(client: &mut Client, names: &Names) -> Result<(), CallError> {
    for step in STEPS {
        for lock_timeout in LOCK_TIMEOUTS.into_iter().cycle() {
            match try_apply(client, names, step, lock_timeout).await {
                Ok(()) => break,
                Err(error) if error.code().is_some_and(|state| is_contended(state.code())) => {
                    let pause = tokio::time::sleep(lock_timeout * PAUSE_FACTOR);
                    busy_table::wait(client, names, step.name, step.lock.as_ref()).await;
                    pause.await;
                }
                Err(error) => return Err(classify(error)),
            }
        }
    }
    Ok(())
}

async fn try_apply(
    client: &mut Client,
    names: &Names,
    step: &Step,
    lock_timeout: Duration,
) -> Result<(), tokio_postgres::Error> {
    let is_pending = names.render(&format!("SELECT WHERE {}", step.is_pending()));
    if client.query_typed(&is_pending, &[]).await?.is_empty() {
        return Ok(());
    }
    let transaction = begin_migration(client).await?;
    let sql = format!("SET LOCAL lock_timeout = {}; {}", lock_timeout.as_millis(), step.statement(names));
    if let Err(error) = transaction.batch_execute(&sql).await {
        // A dropped transaction would pipeline its rollback with the next query, whose response a pooler could lose.
        transaction.rollback().await?;
        return Err(error);
    }
    transaction.commit().await?;
    tracing::info!(schema = names.schema, step = step.name, "an additive schema step was applied");
    Ok(())
}
