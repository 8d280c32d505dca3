//! Schema migrations.

pub(crate) mod additive;
mod busy_table;
pub(crate) mod fill_factor;
pub(crate) mod probe;

use einmal::store::queue::MAX_RUN;
use einmal::{StoreError, StoreErrorKind};
use tokio_postgres::types::Type;
use tokio_postgres::{Client, IsolationLevel, Transaction};

use crate::config::PostgresConfig;
use crate::error::{CallError, Cause, classify};
use crate::pool::Connections;
use crate::row_security;

/// The key of the advisory lock that serializes migrations.
const MIGRATION_LOCK: &str = "hashtext('einmal migrations')";
/// A step may scan a large table while other processes wait for the migration lock.
const NO_TIMEOUTS: &str = "SET LOCAL statement_timeout = 0; SET LOCAL lock_timeout = 0";

/// The fix for a schema that lacks migrations.
const MIGRATE: &str = "call `einmal_postgres::migrate` as the owner of the tables, or have an administrator \
    run the SQL that is still missing from `migrations`, `queue_migrations` and `additive_migrations`, in that order";

/// One versioned step of the schema.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Migration {
    /// The step's version, counting from 1. The table `meta` or `queue_meta` records the last version that was
    /// applied.
    pub version: i32,
    /// The step's statements, which must run in one transaction.
    pub sql: String,
}

/// The migrations of the records' tables. They never change, because running workers refuse any other schema
/// version. Put new changes into [`additive`].
const MIGRATIONS: &[&[&str]] = &[&[
    include_str!("sql/1_tables.sql"),
    include_str!("sql/2_claim.sql"),
    include_str!("sql/3_settle.sql"),
    include_str!("sql/4_upkeep.sql"),
]];

/// The queue's migrations, which never change either. The last one has the version [`QUEUE_VERSION`].
const QUEUE_MIGRATIONS: [&[&str]; QUEUE_VERSION as usize] = [&[
    include_str!("sql/queue/1_tables.sql"),
    include_str!("sql/queue/2_write.sql"),
    include_str!("sql/queue/3_take.sql"),
    include_str!("sql/queue/4_hold.sql"),
]];
pub(crate) const QUEUE_VERSION: i32 = 1;

/// Settings that the queue's SQL repeats many times. `sql/README.md` explains them.
const PLANS: &str = "SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off \
    SET plan_cache_mode = force_generic_plan";
const VACUUM: &str = "vacuum_truncate = false, vacuum_index_cleanup = true, autovacuum_vacuum_scale_factor = 0, \
    autovacuum_vacuum_threshold";

fn with_queue_settings(sql: &str) -> String {
    sql.replace("@PLANS", PLANS).replace("@VACUUM", VACUUM).replace("@RUN", &MAX_RUN.to_string())
}

/// Returns the migrations of the records' tables, with the schema and prefix from `config`, for a database whose tables
/// are managed by its administrators. The schema itself must already exist. Run [`queue_migrations`] and
/// [`additive_migrations`](crate::additive_migrations) afterwards, because a store needs all three.
///
/// The store's role then needs `USAGE` on the schema, `SELECT`, `INSERT`, `UPDATE` and `DELETE` on its tables, and
/// `SELECT`, `USAGE` and `UPDATE` on its sequences.
#[must_use]
pub fn migrations(config: &PostgresConfig) -> Vec<Migration> {
    let sql = |parts: &&[&str]| config.names.render(&parts.join("\n"));
    (1..).zip(MIGRATIONS.iter().map(sql)).map(|(version, sql)| Migration { version, sql }).collect()
}

/// Returns the migrations of the queue's tables, which are versioned separately. Run them after [`migrations`], and
/// grant the same privileges.
///
/// | table | contents |
/// |---|---|
/// | `queue_ready`, `queue_delayed` | messages that are due, and not yet due |
/// | `queue_aside`, `queue_waits` | messages whose ordering key is blocked by a failure, and until when |
/// | `queue_dead` | dead letters |
/// | `queue_notes` | progress and cancellation of accepted work, and the results of handlers' steps |
/// | `queue_shards`, `queue_holders` | the leases of relays and job workers |
/// | `queue_counts` | partial counts, of which only the sums are meaningful |
///
/// The message tables request an autovacuum after every 10,000 deleted rows.
#[must_use]
pub fn queue_migrations(config: &PostgresConfig) -> Vec<Migration> {
    let sql = |parts: &[&str]| config.names.render(&with_queue_settings(&parts.join("\n")));
    (1..).zip(QUEUE_MIGRATIONS.map(sql)).map(|(version, sql)| Migration { version, sql }).collect()
}

/// Returns the text of all migrations, from which the checks take the names of the store's objects.
pub(crate) fn all_sql(config: &PostgresConfig) -> String {
    let versioned = migrations(config).into_iter().chain(queue_migrations(config)).map(|step| step.sql);
    versioned.chain(additive::additive_migrations(config).into_iter().map(|step| step.sql)).collect()
}

/// Creates or updates the schema, including the queue. Several processes may call this concurrently.
///
/// The first call with a [`max_keys_per_scope`](crate::PostgresConfigBuilder::max_keys_per_scope) below `max_keys`
/// counts the existing records per scope. All other calls to the store wait until that count is done.
///
/// On a schema that is up to date, any role of the store may call this. Otherwise the role must own the tables.
///
/// If other transactions hold a table that an [additive step](crate::additive_migrations) must lock, as `pg_dump` does,
/// this waits until they have ended, without a time limit, and logs the table and their process IDs. Running workers
/// continue meanwhile, because each request for the lock is withdrawn after at most a second.
///
/// Avoid naming your role `einmal`. The default `search_path` starts with `"$user"`, so your own tables would be
/// created in Einmal's schema. If that has happened, run `ALTER ROLE einmal SET search_path = public` and move them
/// with `ALTER TABLE … SET SCHEMA public`.
///
/// # Errors
/// Fails if the server is unreachable or refuses the changes, or if records must be counted while a `VACUUM` holds
/// their table for more than three seconds. No step is ever partly applied.
pub async fn migrate(config: &PostgresConfig) -> Result<(), StoreError> {
    apply_migrations(config).await.map_err(|failure| failure.with_remedy_if_denied(MIGRATE).error)
}

/// Begins a transaction that holds the migration lock.
async fn begin_migration(client: &mut Client) -> Result<Transaction<'_>, tokio_postgres::Error> {
    // Each statement must see what others committed before it.
    let transaction =
        client.build_transaction().isolation_level(IsolationLevel::ReadCommitted).start().await?;
    transaction.batch_execute(NO_TIMEOUTS).await?;
    let try_lock = format!("SELECT WHERE pg_try_advisory_xact_lock({MIGRATION_LOCK})");
    if transaction.query_typed(&try_lock, &[]).await?.is_empty() {
        tracing::info!("a migration waits for that of another process");
        transaction.batch_execute(&format!("SELECT pg_advisory_xact_lock({MIGRATION_LOCK})")).await?;
    }
    Ok(transaction)
}

pub(crate) async fn apply_migrations(config: &PostgresConfig) -> Result<(), CallError> {
    crate::tls::refuse_needless_plain_text(config).await?;
    let connections = Connections::new(config)?;
    let mut client = connections.for_handler().await?;
    let transaction = begin_migration(&mut client).await.map_err(classify)?;
    let run = async |sql: &str| transaction.batch_execute(sql).await.map_err(classify);
    let schema = &config.names.schema;
    // Check first, because a role that may not create schemas may still create tables in an existing one.
    let exists = transaction
        .query_typed("SELECT FROM pg_namespace WHERE nspname = $1", &[(schema, Type::TEXT)])
        .await
        .map_err(classify)?;
    if exists.is_empty() {
        run(&format!("CREATE SCHEMA \"{schema}\"")).await?;
    }
    for (table, steps) in [("meta", migrations(config)), ("queue_meta", queue_migrations(config))] {
        let meta = config.names.render(&format!("@@{table}"));
        let exists =
            transaction.query_typed("SELECT WHERE to_regclass($1) IS NOT NULL", &[(&meta, Type::TEXT)]).await;
        let applied_version = if exists.map_err(classify)?.is_empty() {
            0
        } else {
            let row = transaction
                .query_typed(&format!("SELECT version FROM {meta}"), &[])
                .await
                .map_err(classify)?;
            row.first().and_then(|row| row.try_get(0).ok()).ok_or_else(|| {
                let problem = row_security::missing_version(&config.names, table).to_string();
                CallError::new(StoreErrorKind::Misuse, Cause::Refused, problem)
            })?
        };
        for step in steps.iter().filter(|step| step.version > applied_version) {
            run(&step.sql).await?;
            tracing::info!(schema, table, version = step.version, "the schema was migrated");
        }
    }
    transaction.commit().await.map_err(classify)?;
    additive::apply(&mut client, &config.names).await?;
    // The recount comes last because it updates `meta`. If a logical replication publication includes that table, the
    // update needs the replica identity that an additive step sets.
    if config.limits.counts_scopes() {
        let recount = config.names.render("SELECT @@recount(true) FROM @@meta m WHERE NOT m.by_scope");
        let sql = format!(
            "BEGIN ISOLATION LEVEL READ COMMITTED; {NO_TIMEOUTS}; SELECT pg_advisory_xact_lock({MIGRATION_LOCK}); \
             {recount}; COMMIT"
        );
        client.batch_execute(&sql).await.map_err(classify)?;
    }
    Ok(())
}
