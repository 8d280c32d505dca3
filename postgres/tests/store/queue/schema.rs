//! Tables that are missing, of another version, or somebody else's.

use einmal::store::queue::{QueueStore, Take};
use einmal::{DedupStoreExt, StoreError, StoreErrorKind, TransactionalStore};
use einmal_postgres::{PostgresConfig, PostgresStore, migrate, migrations, queue_migrations};

use super::{HOLDER, LEASE, drain, entry, name};
use crate::common::{Schema, claim};

/// A schema as the first release makes it.
async fn released(schema: &Schema) -> PostgresConfig {
    let config = schema.config().prefix("old_").build().unwrap();
    for step in migrations(&config) {
        schema.run_as_is(&step.sql).await;
    }
    config
}

#[track_caller]
fn says<T: std::fmt::Debug>(answer: Result<T, StoreError>, words: &str) {
    let error = answer.unwrap_err();
    assert!(error.kind() == StoreErrorKind::Misuse && error.to_string().contains(words), "{error:?}");
}

#[tokio::test]
async fn a_released_schema_works_without_the_queue_and_gets_it_by_migrate() {
    let Some(schema) = Schema::make().await else { return };
    let config = released(&schema).await;
    let store = PostgresStore::connect(config.clone()).await.unwrap();
    let (held, remedy) = (claim(&store, "m").await, "einmal_postgres::migrate");
    says(store.look().await, remedy);
    says(store.hold(HOLDER, vec![(name(), LEASE)]).await, remedy);
    says(store.take(Take { queue: name(), shards: vec![], skip: vec![], limit: 1, bytes: 1 }).await, remedy);
    for count in [1, 2] {
        let entries = vec![entry(1, "a"); count];
        says(store.push(entries.clone()).await, remedy);
        says(
            store.push_in(&schema.client().await.transaction().await.unwrap(), entries.clone()).await,
            remedy,
        );
        let mut tx = store.begin(&held).await.unwrap();
        store.attach(&mut tx, entries.into()).await.unwrap();
        says(store.commit(tx, &held, None).await, remedy);
    }
    store.complete(&held, None).await.unwrap();

    for _ in 0..2 {
        migrate(&config).await.unwrap();
        store.push(vec![entry(1, "a")]).await.unwrap();
    }
    assert_eq!(drain(&store).await, ["a", "a"]);
    schema.run("UPDATE @.old_queue_meta SET version = 99").await;
    says(PostgresStore::connect(config).await.unwrap().look().await, "upgrade this program");
}

#[tokio::test]
async fn a_role_is_told_which_rights_it_lacks_and_needs_no_others() {
    let Some(schema) = Schema::make().await else { return };
    let config = released(&schema).await;
    let tables = "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA @ TO @_user";
    let sequences = "GRANT USAGE ON ALL SEQUENCES IN SCHEMA @ TO @_user";
    schema.run(&format!("CREATE ROLE @_user LOGIN; GRANT USAGE ON SCHEMA @ TO @_user; {tables}")).await;
    let user = schema.config_of(&schema.sql("@_user")).prefix("old_").build().unwrap();
    // As before there was a queue.
    migrate(&user).await.unwrap();
    let store = PostgresStore::connect(user).await.unwrap();
    says(store.look().await, "queue_migrations");
    for step in queue_migrations(&config) {
        schema.run_as_is(&step.sql).await;
    }
    says(store.look().await, "GRANT");
    schema.run(tables).await;
    says(store.look().await, "lacks USAGE");
    #[cfg(feature = "sqlx-0_8")]
    {
        let options: sqlx::postgres::PgConnectOptions = schema.address().parse().unwrap();
        let pool = sqlx::PgPool::connect_lazy_with(options.options([("role", schema.sql("@_user"))]));
        let of_admin = PostgresStore::connect(config).await.unwrap();
        let inbox = einmal_postgres::Inbox::new(of_admin, pool.clone()).await.unwrap();
        says(einmal::DedupStore::queue(&inbox).unwrap().look().await, "lacks USAGE");
        pool.close().await;
    }
    schema.run(sequences).await;
    store.push(vec![entry(1, "a")]).await.unwrap();
    assert_eq!(drain(&store).await, ["a"]);
    schema.run("REVOKE INSERT ON @.old_queue_ready FROM @_user").await;
    says(store.look().await, "lacks INSERT on");
    drop(store);
    schema.run("DROP OWNED BY @_user; DROP ROLE @_user").await;
}
