//! Tests that the migrations are required, that every correct way to apply them is accepted, and that they disturb
//! neither running workers nor logical replication.

use std::cell::Cell;
use std::collections::HashSet;

use einmal::store::queue::{InOrderQueue, QueueStore};
use einmal::{DedupStore, DedupStoreExt, StoreErrorKind};
use einmal_postgres::{
    PostgresConfig, PostgresStore, additive_migrations, migrate, migrations, queue_migrations,
};
use einmal_services::wait::until_async;
use einmal_test_support::logs::Logs;
use futures_util::future::join_all;
use tokio::time::timeout;

use crate::common::database::Database;
use crate::common::pooler::Pooler;
use crate::common::{WAIT_TIMEOUT, claim, connect_error, until_row};
use crate::queue::pools::take_in_pool_and_cancel;

const ALL_STEPS: [&str; 13] = [
    "step_inbox_calls",
    "step_purge_from",
    "step_queue_amend",
    "step_queue_aside_sent",
    "step_queue_delayed_accepted",
    "step_queue_delayed_sent",
    "step_queue_in_order",
    "step_queue_pool",
    "step_queue_ready_accepted",
    "step_queue_ready_sent",
    "step_queue_replica_identity",
    "step_replica_identity",
    "step_single_write",
];

/// Creates a schema without the additive steps.
async fn create_old_schema(with_queue: bool) -> Option<Database> {
    let database = Database::create().await?;
    let (config, client) = (database.config().build().unwrap(), database.client().await);
    database.run("CREATE SCHEMA einmal").await;
    for step in
        migrations(&config).into_iter().chain(queue_migrations(&config).into_iter().filter(|_| with_queue))
    {
        client.batch_execute(&step.sql).await.unwrap();
    }
    Some(database)
}

async fn query_texts(database: &Database, sql: &str) -> Vec<String> {
    database.client().await.query(sql, &[]).await.unwrap().iter().map(|row| row.get(0)).collect()
}

async fn applied_steps(database: &Database) -> Vec<String> {
    query_texts(database, "SELECT proname::text FROM pg_proc WHERE proname LIKE 'step\\_%' ORDER BY 1").await
}

/// Makes the calls that need an additive step.
async fn use_steps(database: &Database, store: &PostgresStore) {
    store.complete(&claim(store, "m").await, None).await.unwrap();
    database.run("UPDATE einmal.records SET expires_at = 0, look_at = 0").await;
    assert_eq!(store.purge_expired(10).await.unwrap().removed, 1);
    take_in_pool_and_cancel(store).await;
    assert_eq!(store.count_blocked_keys(&crate::queue::name()).await.unwrap(), 0);
}

/// Returns the address of `database` behind `pooler`.
fn pooled_address(pooler: &Pooler, database: &Database) -> String {
    format!("{}/{}", pooler.address.rsplit_once('/').unwrap().0, database.name)
}

#[tokio::test]
async fn schema_is_refused_with_the_remedy_until_its_last_step_is_applied() {
    let Some(database) = create_old_schema(true).await else { return };
    let (worker, client) = (database.worker_role().await, database.client().await);
    let operator = database.config().allow_read_only(true).build().unwrap();
    let steps = additive_migrations(&worker);
    for (applied, step) in steps.iter().enumerate() {
        let missing: Vec<_> = steps[applied..].iter().map(|step| step.name).collect();
        let missing = format!("lacks additive migrations ({})", missing.join(", "));
        let not_migrated = migrate(&worker).await.unwrap_err();
        assert_eq!(not_migrated.kind(), StoreErrorKind::Misuse);
        assert!(not_migrated.to_string().contains("as the owner of the tables"), "{not_migrated}");
        for error in [
            connect_error(worker.clone()).await,
            connect_error(operator.clone()).await,
            PostgresStore::migrate_and_connect(worker.clone()).await.unwrap_err().to_string(),
        ] {
            assert!(error.contains(&missing), "{error}");
            assert_eq!(error.matches("`einmal_postgres::migrate` as the owner").count(), 1, "{error}");
            assert!(error.contains("`additive_migrations`"), "{error}");
        }
        client.batch_execute(&step.sql).await.unwrap();
    }
    // The role needs no new grant, and may call `migrate` now that nothing is left to do.
    migrate(&worker).await.unwrap();
    use_steps(&database, &PostgresStore::connect(worker).await.unwrap()).await;
}

#[tokio::test]
async fn schema_from_the_published_sql_is_accepted_for_a_worker_and_a_read_only_operator() {
    let Some(database) = create_old_schema(true).await else { return };
    let mut tool = database.client().await;
    for step in
        additive_migrations(&database.config().build().unwrap()).iter().cycle().take(2 * ALL_STEPS.len())
    {
        let transaction = tool.transaction().await.unwrap();
        transaction.batch_execute(&step.sql).await.unwrap();
        transaction.commit().await.unwrap();
    }
    use_steps(&database, &PostgresStore::migrate_and_connect(database.worker_role().await).await.unwrap())
        .await;

    database
        .run(
            "REVOKE INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA einmal FROM @;
             REVOKE USAGE, UPDATE ON ALL SEQUENCES IN SCHEMA einmal FROM @;
             ALTER ROLE @ SET default_transaction_read_only = on",
        )
        .await;
    let operator = database.config().user(&database.name).allow_read_only(true).build().unwrap();
    let store = PostgresStore::connect(operator).await.unwrap();
    assert!(store.read_only_reason().is_some());
    store.look().await.unwrap();
    store.count_blocked_keys(&crate::queue::name()).await.unwrap();
}

#[tokio::test]
async fn replicas_that_may_only_create_tables_and_have_a_short_lock_timeout_start_concurrently() {
    let Some(database) = Database::create().await else { return };
    database
        .run(
            "CREATE ROLE @ LOGIN; ALTER ROLE @ SET lock_timeout = '1ms';
             CREATE SCHEMA einmal; GRANT USAGE, CREATE ON SCHEMA einmal TO @",
        )
        .await;
    let config = database.config().user(&database.name).build().unwrap();
    let stores = join_all((0..6).map(|_| PostgresStore::migrate_and_connect(config.clone()))).await;
    let stores: Vec<_> = stores.into_iter().map(Result::unwrap).collect();
    use_steps(&database, &stores[0]).await;
}

#[tokio::test]
async fn replicas_behind_a_pooler_wait_for_a_busy_table_and_start_concurrently() {
    let Some(pooler) = Pooler::start("replicas_behind_a_pooler_start_concurrently", "").await else { return };
    let Some(database) = create_old_schema(true).await else { return };
    let config = PostgresConfig::new(pooled_address(&pooler, &database)).unwrap();
    let (dump, observer) = (database.client().await, database.client().await);
    dump.batch_execute("BEGIN; LOCK einmal.queue_meta IN ACCESS SHARE MODE").await.unwrap();
    let end_dump = async {
        until_row(&observer, POLLS).await;
        dump.batch_execute("COMMIT").await.unwrap();
    };
    let replicas = join_all((0..4).map(|_| PostgresStore::migrate_and_connect(config.clone())));
    let stores: Vec<_> = tokio::join!(replicas, end_dump).0.into_iter().map(Result::unwrap).collect();
    use_steps(&database, &stores[0]).await;
}

#[tokio::test]
async fn purge_under_a_publication_of_all_tables_works_after_migrate() {
    let Some(database) = create_old_schema(true).await else { return };
    database.run("CREATE PUBLICATION everything FOR ALL TABLES").await;
    // This setting makes `migrate` itself update `meta`.
    let config = database.config().max_keys_per_scope(1_000_000).build().unwrap();
    join_all((0..4).map(|_| migrate(&config))).await.into_iter().for_each(Result::unwrap);
    use_steps(&database, &PostgresStore::connect(config).await.unwrap()).await;
    let without_identity = "SELECT relname::text FROM pg_class c
        WHERE relnamespace = 'einmal'::regnamespace AND relkind = 'r' AND relreplident <> 'f'
            AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary)";
    assert_eq!(query_texts(&database, without_identity).await, [""; 0]);
    let versions =
        "SELECT version::text FROM einmal.meta UNION ALL SELECT version::text FROM einmal.queue_meta";
    assert_eq!(
        query_texts(&database, versions).await,
        ["1", "1"],
        "running workers refuse any other version"
    );
}

/// A subscription stops at the first row of a table that the subscriber lacks.
#[tokio::test]
async fn steps_add_no_table_to_a_publication() {
    let Some(database) = create_old_schema(true).await else { return };
    database.run("CREATE PUBLICATION everything FOR ALL TABLES").await;
    let published = "SELECT tablename::text FROM pg_publication_tables ORDER BY 1";
    let before = query_texts(&database, published).await;
    let store = PostgresStore::migrate_and_connect(database.config().build().unwrap()).await.unwrap();
    take_in_pool_and_cancel(&store).await;
    assert_eq!(query_texts(&database, published).await, before);
}

#[tokio::test]
async fn schema_without_a_queue_is_refused_and_its_steps_stay_pending_until_the_queue_exists() {
    let Some(database) = create_old_schema(false).await else { return };
    let config = database.config().build().unwrap();
    for step in additive_migrations(&config) {
        database.client().await.batch_execute(&step.sql).await.unwrap();
    }
    assert_eq!(
        applied_steps(&database).await,
        ["step_inbox_calls", "step_purge_from", "step_replica_identity", "step_single_write"]
    );
    let error = connect_error(config.clone()).await;
    assert!(
        error.contains("lacks the queue's migrations") && error.contains("`queue_migrations`"),
        "{error}"
    );
    migrate(&config).await.unwrap();
    assert_eq!(applied_steps(&database).await, ALL_STEPS);
}

/// Selects when each migration that waits for a table last read the locks.
const POLLS: &str = "SELECT query_start::text FROM pg_stat_activity
    WHERE datname = current_database() AND pid <> pg_backend_pid() AND query LIKE '%virtualtransaction%'";

#[tokio::test]
async fn migrate_waits_for_a_long_transaction_names_it_and_lets_workers_run() {
    let logs = Logs::default();
    // With a single subscriber, `tracing` caches the interest of whichever thread logs first.
    let [first, _second] = [(); 2].map(|()| logs.subscriber(tracing::Level::WARN));
    let _capture = tracing::dispatcher::set_default(&first);
    // `pg_dump` holds the first two locks, and a producer's open transaction the others.
    for (step, table, mode) in [
        ("replica_identity", "meta", "ACCESS SHARE"),
        ("queue_replica_identity", "queue_meta", "ACCESS SHARE"),
        ("queue_ready_accepted", "queue_ready", "ROW EXCLUSIVE"),
        ("queue_delayed_accepted", "queue_delayed", "ROW EXCLUSIVE"),
    ] {
        let Some(database) = Database::create().await else { return };
        let config = database.config().build().unwrap();
        let worker = PostgresStore::migrate_and_connect(config.clone()).await.unwrap();
        database
            .run(&format!(
                "DROP FUNCTION einmal.step_{step}; CREATE SEQUENCE tries;
                 CREATE FUNCTION count_try() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM nextval('tries'); END $$;
                 CREATE EVENT TRIGGER count_try ON ddl_command_start EXECUTE FUNCTION count_try()"
            ))
            .await;
        let (holder, reader) = (database.client().await, database.client().await);
        let pid: i32 = holder.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
        let lock = format!("SET application_name = backup; BEGIN; LOCK einmal.{table} IN {mode} MODE");
        holder.batch_execute(&lock).await.unwrap();
        // This lock conflicts with no step, so `migrate` must not wait for it.
        reader
            .batch_execute("BEGIN; LOCK einmal.queue_ready, einmal.queue_delayed IN ACCESS SHARE MODE")
            .await
            .unwrap();

        let work_and_release = async {
            let mut polls = HashSet::new();
            until_async("the migration to poll for longer than its pause", WAIT_TIMEOUT, async || {
                polls.extend(query_texts(&database, POLLS).await);
                polls.len() > 4
            })
            .await;
            use_steps(&database, &worker).await;
            assert_eq!(query_texts(&database, "SELECT last_value::text FROM tries").await, ["1"], "{step}");
            let holders = format!("held_by=[\"process {pid} (backup)\"]");
            assert_ne!(logs.count(&[step, &format!(".{table}"), &holders]), 0, "{}", logs.text());
            holder.batch_execute("COMMIT").await.unwrap();
        };
        let (migrated, ()) = tokio::join!(timeout(WAIT_TIMEOUT, migrate(&config)), work_and_release);
        migrated.unwrap().unwrap();
        assert_eq!(applied_steps(&database).await, ALL_STEPS);
    }
}

#[tokio::test]
async fn migrate_gets_a_table_that_short_transactions_never_leave_free() {
    let Some(database) = create_old_schema(true).await else { return };
    let (config, observer, is_migrated) =
        (database.config().build().unwrap(), database.client().await, Cell::new(false));
    // One of these transactions almost always has more time left than the first lock timeout.
    let produce = async |seconds: f64| {
        let client = database.client().await;
        let sql = format!(
            "BEGIN; LOCK einmal.queue_ready IN ROW EXCLUSIVE MODE; SELECT pg_sleep({seconds}); COMMIT"
        );
        while !is_migrated.get() {
            client.batch_execute(&sql).await.unwrap();
        }
    };
    let migration = async {
        until_row(
            &observer,
            "SELECT FROM pg_locks WHERE relation = 'einmal.queue_ready'::regclass HAVING count(*) >= 4",
        )
        .await;
        timeout(WAIT_TIMEOUT, migrate(&config)).await.unwrap().unwrap();
        is_migrated.set(true);
    };
    tokio::join!(join_all([0.17, 0.19, 0.23, 0.29].map(&produce)), migration);
    assert_eq!(applied_steps(&database).await, ALL_STEPS);
}

/// A database keeps the functions that it has, and some of their text comes from the statements in Rust.
#[tokio::test]
async fn published_steps_never_change() {
    let Some(database) = Database::create().await else { return };
    let steps = additive_migrations(&database.config().build().unwrap());
    let sql = String::from_iter(steps.into_iter().take(13).map(|step| step.sql));
    let hash: String = database.client().await.query_one("SELECT md5($1)", &[&sql]).await.unwrap().get(0);
    assert_eq!(hash, "6e3d110a702c98449354143c85c3b753", "add a step with new functions instead");
}

#[cfg(feature = "sqlx-0_8")]
#[tokio::test]
async fn inbox_names_the_grant_for_its_functions() {
    let Some(database) = Database::create().await else { return };
    let store = PostgresStore::migrate_and_connect(database.config().build().unwrap()).await.unwrap();
    database.worker_role().await;
    database.run("REVOKE EXECUTE ON FUNCTION einmal.finish_writes FROM PUBLIC").await;
    let options = database.address.parse::<sqlx::postgres::PgConnectOptions>().unwrap();
    let pool = sqlx::PgPool::connect_with(options.username(&database.name)).await.unwrap();
    let error = einmal_postgres::Inbox::new(store.clone(), pool.clone()).await.unwrap_err().to_string();
    let grant = &error[error.find("GRANT EXECUTE").unwrap()..];
    database.run(&grant.replace("<role>", "@")).await;
    einmal_postgres::Inbox::new(store, pool).await.unwrap();
}
