//! Tests for the storage of a handler's steps.

use einmal::claim::{Claim, Refusal};
use einmal::store::steps::{StepStore, StepWrite};
use einmal::{DedupStore, DedupStoreExt, StoreErrorKind};
use einmal_postgres::{Isolation, PostgresStore, migrate};
use einmal_services::{Service, address_or_skip};
use futures_util::future::join_all;

use crate::common::database::Database;
use crate::common::pooler::Pooler;
use crate::common::{Schema, claim, until_row};

einmal_testkit::steps_conformance!(
    {
        let test = std::thread::current().name().unwrap_or("conformance").to_owned();
        if address_or_skip(Service::Postgres, &test).is_none() {
            return;
        }
        crate::common::PostgresHarness::default()
    },
    without = []
);

pub(crate) fn step(name: &str) -> StepWrite {
    StepWrite { name: name.to_owned(), revision: 1, value: "result".into() }
}

/// Makes every kind of call, and returns with no steps stored.
async fn use_steps(store: &PostgresStore, held: &Claim) {
    for name in ["charge", "email"] {
        store.write_step(held, step(name)).await.unwrap().unwrap();
    }
    store.remove_step(&held.key, "email", held.fence).await.unwrap();
    assert_eq!(store.read_steps(&held.key).await.unwrap().len(), 1);
    assert_eq!(store.keys_with_steps(None, 10).await.unwrap().keys, std::slice::from_ref(&held.key));
    store.remove_steps(vec![(held.key.clone(), held.fence)]).await.unwrap();
    assert_eq!(store.read_steps(&held.key).await.unwrap(), []);
}

#[tokio::test]
async fn role_that_cannot_store_a_step_fails_at_the_read_until_it_can() {
    let Some(database) = Database::create().await else { return };
    migrate(&database.config().build().unwrap()).await.unwrap();
    let store = PostgresStore::connect(database.worker_role().await).await.unwrap();
    database.run("REVOKE ALL ON einmal.queue_notes FROM @").await;
    let held = claim(&store, "m").await;
    for privileges in ["SELECT, UPDATE, DELETE", "INSERT"] {
        let error = store.read_steps(&held.key).await.unwrap_err();
        assert_eq!(error.kind(), StoreErrorKind::Misuse);
        assert!(error.to_string().contains("GRANT"), "{error}");
        // The sweep also runs in programs that have no steps.
        assert_eq!(store.keys_with_steps(None, 10).await.unwrap().keys, []);
        database.run(&format!("GRANT {privileges} ON einmal.queue_notes TO @")).await;
    }
    use_steps(&store, &held).await;
}

#[tokio::test]
async fn concurrent_writes_through_a_pooler_get_their_own_responses() {
    let test = "concurrent_writes_through_a_pooler_get_their_own_responses";
    let Some(pooler) = Pooler::start(test, "").await else { return };
    let Some(schema) = Schema::create().await else { return };
    let store = PostgresStore::connect(schema.config_at(&pooler.address).build().unwrap()).await.unwrap();
    use_steps(&store, &claim(&store, "m").await).await;

    let mut claims = Vec::new();
    for id in ["f", "e", "d", "c", "b", "a"] {
        claims.push(claim(&store, id).await);
    }
    store.complete(&claims[4], None).await.unwrap();
    let writes =
        claims.iter().flat_map(|held| ["x", "x", "y"].map(|name| store.write_step(held, step(name))));
    for (index, response) in join_all(writes).await.into_iter().enumerate() {
        let stored = store.read_steps(&claims[index / 3].key).await.unwrap().len();
        let expected = if index / 3 == 4 { (Err(Refusal::AlreadyEnded), 0) } else { (Ok(()), 2) };
        assert_eq!((response.unwrap(), stored), expected);
    }
}

#[tokio::test]
async fn step_may_begin_early_only_without_a_pooler() {
    let Some(pooler) = Pooler::start("step_may_begin_early_only_without_a_pooler", "").await else { return };
    let Some(schema) = Schema::create().await else { return };
    assert!(schema.store().await.capabilities().__private_has_own_connections);
    let pooled = PostgresStore::connect(schema.config_at(&pooler.address).build().unwrap()).await.unwrap();
    assert!(!pooled.capabilities().__private_has_own_connections);
}

#[tokio::test]
async fn write_waits_for_an_uncommitted_takeover_and_is_then_refused() {
    let Some(schema) = Schema::create().await else { return };
    let (store, taker, observer) = (schema.store().await, schema.client().await, schema.client().await);
    let held = claim(&store, "m").await;
    taker.batch_execute(&schema.sql("BEGIN; UPDATE @.records SET fence = fence + 1")).await.unwrap();
    let write = async {
        loop {
            match store.write_step(&held, step("charge")).await {
                Err(error) if error.is_retryable() => {}
                response => break assert_eq!(response.unwrap(), Err(Refusal::TakenOver)),
            }
        }
    };
    let commit = async {
        let waiting =
            "SELECT FROM pg_stat_activity WHERE application_name = '@' AND wait_event_type = 'Lock'";
        until_row(&observer, &schema.sql(waiting)).await;
        taker.batch_execute("COMMIT").await.unwrap();
    };
    tokio::join!(write, commit);
    assert_eq!(store.read_steps(&held.key).await.unwrap(), []);
}

#[tokio::test]
async fn write_renews_the_lease_where_renewals_skip_its_lock() {
    let Some(schema) = Schema::create().await else { return };
    let config = schema.config().isolation(Isolation::Serializable).build().unwrap();
    let store = PostgresStore::connect(config).await.unwrap();
    let held = claim(&store, "m").await;
    schema.advance(held.rules.lease).await;
    assert_eq!(store.expired_claims(1).await.unwrap().len(), 1);
    store.write_step(&held, step("charge")).await.unwrap().unwrap();
    assert_eq!(store.expired_claims(1).await.unwrap(), []);
}
