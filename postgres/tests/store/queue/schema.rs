//! Tests for queue tables that have another version, or belong to another role.

use einmal::store::queue::QueueStore;
use einmal::{StoreError, StoreErrorKind};
use einmal_postgres::{PostgresStore, migrate};

use super::{drain, entry};
use crate::common::Schema;

#[track_caller]
fn assert_misuse<T: std::fmt::Debug>(response: Result<T, StoreError>, expected: &str) {
    let error = response.unwrap_err();
    assert!(error.kind() == StoreErrorKind::Misuse && error.to_string().contains(expected), "{error:?}");
}

#[tokio::test]
async fn queue_of_a_later_version_is_refused() {
    let Some(schema) = Schema::create().await else { return };
    schema.run("UPDATE @.queue_meta SET version = 99").await;
    assert_misuse(schema.store().await.look().await, "upgrade this program");
}

#[tokio::test]
async fn missing_queue_privileges_are_named_and_no_others_are_needed() {
    let Some(schema) = Schema::create().await else { return };
    let config = schema.config().prefix("old_").build().unwrap();
    migrate(&config).await.unwrap();
    let tables = "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA @ TO @_user";
    let sequences = "GRANT USAGE ON ALL SEQUENCES IN SCHEMA @ TO @_user";
    schema
        .run(
            "CREATE ROLE @_user LOGIN; GRANT USAGE ON SCHEMA @ TO @_user;
             GRANT SELECT, INSERT, UPDATE, DELETE ON @.old_meta, @.old_records, @.old_counts TO @_user",
        )
        .await;
    let user = schema.config_as(&schema.sql("@_user")).prefix("old_").build().unwrap();
    let store = PostgresStore::migrate_and_connect(user).await.unwrap();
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
    schema.run("REVOKE DELETE ON @.old_queue_reserved FROM @_user").await;
    assert_misuse(store.look().await, "`queue_reserved`");
    schema.run(tables).await;
    store.look().await.unwrap();
    store.push(vec![entry(1, "a")]).await.unwrap();
    assert_eq!(drain(&store).await, ["a"]);
    schema.run("REVOKE INSERT ON @.old_queue_ready FROM @_user").await;
    assert_misuse(store.look().await, "lacks INSERT on");
    drop(store);
    schema.run("DROP OWNED BY @_user; DROP ROLE @_user").await;
}
