//! Tests for additive schema steps, and for the logical replication publications that the first steps support.

use einmal::store::queue::QueueStore;
use einmal::{DedupStore, DedupStoreExt};
use einmal_postgres::{PostgresStore, additive_migrations, migrate, migrations, queue_migrations};
use futures_util::future::join_all;

use crate::common::claim;
use crate::common::database::Database;
use crate::queue::pools::pools_and_amends;

const ALL_STEPS: [&str; 9] = [
    "step_purge_from",
    "step_queue_amend",
    "step_queue_delayed_accepted",
    "step_queue_in_order",
    "step_queue_pool",
    "step_queue_ready_accepted",
    "step_queue_replica_identity",
    "step_replica_identity",
    "step_single_write",
];

/// Creates the schema of version 0.1.1, or that of version 0.1.0 if `with_queue` is false.
pub(crate) async fn create_old_schema(with_queue: bool) -> Option<Database> {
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

async fn add_expired_record(database: &Database, store: &PostgresStore, id: &str) {
    store.complete(&claim(store, id).await, None).await.unwrap();
    database.run("UPDATE einmal.records SET expires_at = 0, look_at = 0").await;
}

#[tokio::test]
async fn purge_under_a_publication_of_all_tables_works_after_migrate() {
    let Some(database) = create_old_schema(true).await else { return };
    let store = PostgresStore::connect(database.config().build().unwrap()).await.unwrap();
    database.run("CREATE PUBLICATION everything FOR ALL TABLES").await;
    add_expired_record(&database, &store, "m").await;
    let error = store.purge_expired(10).await.unwrap_err().to_string();
    assert!(error.contains("55000") && error.contains("additive_migrations"), "{error}");

    // This setting makes `migrate` itself update `meta`.
    let config = database.config().max_keys_per_scope(1_000_000).build().unwrap();
    join_all((0..4).map(|_| migrate(&config))).await.into_iter().for_each(Result::unwrap);
    assert_eq!(store.purge_expired(10).await.unwrap().removed, 1);
    let without_identity = "SELECT relname::text FROM pg_class c
        WHERE relnamespace = 'einmal'::regnamespace AND relkind = 'r' AND relreplident <> 'f'
            AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary)";
    assert_eq!(query_texts(&database, without_identity).await, [""; 0]);
    let versions =
        "SELECT version::text FROM einmal.meta UNION ALL SELECT version::text FROM einmal.queue_meta";
    assert_eq!(
        query_texts(&database, versions).await,
        ["1", "1"],
        "released workers refuse any other version"
    );
}

#[tokio::test]
async fn role_without_ddl_privileges_works_before_and_after_the_steps() {
    let Some(database) = create_old_schema(true).await else { return };
    let config = database.worker_role().await;
    for expected in [&[][..], &ALL_STEPS] {
        migrate(&config).await.unwrap();
        assert_eq!(applied_steps(&database).await, expected);
        let store = PostgresStore::connect(config.clone()).await.unwrap();
        add_expired_record(&database, &store, "m").await;
        assert_eq!(store.purge_expired(10).await.unwrap().removed, 1);
        store.look().await.unwrap();
        assert_eq!(store.in_order().is_some(), !expected.is_empty());
        for step in additive_migrations(&config) {
            database.client().await.batch_execute(&step.sql).await.unwrap();
        }
    }
}

#[tokio::test]
async fn running_store_uses_pools_only_while_it_has_the_step_and_the_privileges() {
    let Some(database) = create_old_schema(true).await else { return };
    let store = PostgresStore::connect(database.worker_role().await).await.unwrap();
    assert_eq!(pools_and_amends(&store).await, (false, false));
    migrate(&database.config().build().unwrap()).await.unwrap();
    assert_eq!(pools_and_amends(&store).await, (true, true));
    database.run("REVOKE UPDATE ON einmal.queue_reserved FROM @").await;
    assert_eq!(pools_and_amends(&store).await, (false, true));
}

/// A subscription stops at the first row of a table that the subscriber lacks.
#[tokio::test]
async fn steps_add_no_table_to_a_publication() {
    let Some(database) = create_old_schema(true).await else { return };
    database.run("CREATE PUBLICATION everything FOR ALL TABLES").await;
    let published = "SELECT tablename::text FROM pg_publication_tables ORDER BY 1";
    let before = query_texts(&database, published).await;
    let store = PostgresStore::migrate_and_connect(database.config().build().unwrap()).await.unwrap();
    assert_eq!(pools_and_amends(&store).await, (true, true));
    assert_eq!(query_texts(&database, published).await, before);
}

#[tokio::test]
async fn step_for_a_missing_queue_stays_pending_until_the_queue_exists() {
    let Some(database) = create_old_schema(false).await else { return };
    let config = database.config().build().unwrap();
    for step in additive_migrations(&config) {
        database.client().await.batch_execute(&step.sql).await.unwrap();
    }
    assert_eq!(
        applied_steps(&database).await,
        ["step_purge_from", "step_replica_identity", "step_single_write"]
    );
    migrate(&config).await.unwrap();
    assert_eq!(applied_steps(&database).await, ALL_STEPS);
}

/// `pg_dump` holds such a lock for as long as it runs.
#[tokio::test]
async fn step_blocked_by_a_long_lock_is_left_for_the_next_migrate() {
    let Some(database) = create_old_schema(true).await else { return };
    let (config, dump) = (database.config().build().unwrap(), database.client().await);
    dump.batch_execute("BEGIN; LOCK einmal.meta IN ACCESS SHARE MODE").await.unwrap();
    migrate(&config).await.unwrap();
    assert_eq!(applied_steps(&database).await, [""; 0]);
    dump.batch_execute("COMMIT").await.unwrap();
    migrate(&config).await.unwrap();
    assert_eq!(applied_steps(&database).await, ALL_STEPS);
}
