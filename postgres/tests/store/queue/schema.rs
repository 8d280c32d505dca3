//! Tests for queue tables that are missing, have another version, or belong to another role.

use einmal::store::queue::{QueueStore, Take};
use einmal::{DedupStoreExt, StoreError, StoreErrorKind, TransactionalStore};
use einmal_postgres::{PostgresConfig, PostgresStore, migrate, migrations, queue_migrations};

use super::{HOLDER, LEASE, drain, entry, name};
use crate::common::{Schema, claim};

/// Creates the schema of version 0.1.0, which has no queue.
async fn create_old_schema(schema: &Schema) -> PostgresConfig {
    let config = schema.config().prefix("old_").build().unwrap();
    for step in migrations(&config) {
        schema.run_as_is(&step.sql).await;
    }
    config
}

#[track_caller]
fn assert_misuse<T: std::fmt::Debug>(response: Result<T, StoreError>, expected: &str) {
    let error = response.unwrap_err();
    assert!(error.kind() == StoreErrorKind::Misuse && error.to_string().contains(expected), "{error:?}");
}

#[tokio::test]
async fn schema_without_a_queue_works_and_migrate_adds_the_queue() {
    let Some(schema) = Schema::create().await else { return };
    let config = create_old_schema(&schema).await;
    let store = PostgresStore::connect(config.clone()).await.unwrap();
    let (held, remedy) = (claim(&store, "m").await, "einmal_postgres::migrate");
    assert_misuse(store.look().await, remedy);
    assert_misuse(store.hold(HOLDER, vec![(name(), LEASE)]).await, remedy);
    assert_misuse(
        store.take(Take { queue: name(), shards: vec![], skip: vec![], limit: 1, bytes: 1 }).await,
        remedy,
    );
    for count in [1, 2] {
        let entries = vec![entry(1, "a"); count];
        assert_misuse(store.push(entries.clone()).await, remedy);
        assert_misuse(
            store.push_in(&schema.client().await.transaction().await.unwrap(), entries.clone()).await,
            remedy,
        );
        let mut tx = store.begin(&held).await.unwrap();
        store.attach(&mut tx, entries.into()).await.unwrap();
        assert_misuse(store.commit(tx, &held, None).await, remedy);
    }
    store.complete(&held, None).await.unwrap();

    for _ in 0..2 {
        migrate(&config).await.unwrap();
        store.push(vec![entry(1, "a")]).await.unwrap();
    }
    assert_eq!(drain(&store).await, ["a", "a"]);
    schema.run("UPDATE @.old_queue_meta SET version = 99").await;
    assert_misuse(PostgresStore::connect(config).await.unwrap().look().await, "upgrade this program");
}

#[tokio::test]
async fn missing_queue_privileges_are_named_and_no_others_are_needed() {
    let Some(schema) = Schema::create().await else { return };
    let config = create_old_schema(&schema).await;
    let tables = "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA @ TO @_user";
    let sequences = "GRANT USAGE ON ALL SEQUENCES IN SCHEMA @ TO @_user";
    schema.run(&format!("CREATE ROLE @_user LOGIN; GRANT USAGE ON SCHEMA @ TO @_user; {tables}")).await;
    let user = schema.config_as(&schema.sql("@_user")).prefix("old_").build().unwrap();
    // `migrate` must still succeed for this role, as it did before the queue existed.
    migrate(&user).await.unwrap();
    let store = PostgresStore::connect(user).await.unwrap();
    assert_misuse(store.look().await, "queue_migrations");
    for step in queue_migrations(&config) {
        schema.run_as_is(&step.sql).await;
    }
    assert_misuse(store.look().await, "GRANT");
    schema.run(tables).await;
    assert_misuse(store.look().await, "lacks USAGE");
    #[cfg(feature = "sqlx-0_8")]
    {
        let options: sqlx::postgres::PgConnectOptions = schema.address().parse().unwrap();
        let pool = sqlx::PgPool::connect_lazy_with(options.options([("role", schema.sql("@_user"))]));
        let admin_store = PostgresStore::connect(config).await.unwrap();
        let inbox = einmal_postgres::Inbox::new(admin_store, pool.clone()).await.unwrap();
        assert_misuse(einmal::DedupStore::queue(&inbox).unwrap().look().await, "lacks USAGE");
        pool.close().await;
    }
    schema.run(sequences).await;
    store.push(vec![entry(1, "a")]).await.unwrap();
    assert_eq!(drain(&store).await, ["a"]);
    schema.run("REVOKE INSERT ON @.old_queue_ready FROM @_user").await;
    assert_misuse(store.look().await, "lacks INSERT on");
    drop(store);
    schema.run("DROP OWNED BY @_user; DROP ROLE @_user").await;
}
