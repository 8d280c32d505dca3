//! Tests for the health issues that the periodic check reports: lost outcomes, `fsync = off`, and a missing
//! synchronous standby.

use std::time::Duration;

use einmal::claim::{Claim, SettleRequest, Transition};
use einmal::store::queue::QueueStore;
use einmal::{DedupStore, DedupStoreExt, Policy, TransactionalStore};
use einmal_postgres::{PostgresConfig, PostgresStore, migrate};
use einmal_services::wait::until_async;

use crate::common::database::Database;
use crate::common::drivers::{Driver, test_every_driver};
use crate::common::{Schema, WAIT_TIMEOUT, claim, connect, dedicated, request};
use crate::queue::entry;

test_every_driver!(truncate_after_an_inbox_commit_is_reported);

const DATA_LOSS_MESSAGE: &str = "has lost confirmed outcomes";

async fn complete(store: &PostgresStore, id: &str) -> Claim {
    let held = claim(store, id).await;
    store.complete(&held, None).await.unwrap();
    held
}

/// Runs the periodic check through a purge, and returns the reasons in the store's health.
async fn issues(store: &impl DedupStore) -> String {
    store.purge_expired(10).await.unwrap();
    let health = store.local_state().unwrap().health().read();
    assert!(health.ready);
    health.reasons.join("; ")
}

#[tokio::test]
async fn truncate_is_reported_for_15_minutes_even_if_the_id_has_run_again() {
    let Some(schema) = Schema::create().await else { return };
    let store = schema.store().await;
    let request = SettleRequest {
        claim: claim(&store, "a").await,
        verb: Transition::Complete { result: None },
        group: None,
    };
    store.settle_with(vec![(request, vec![entry(1, "e")].into())]).await.remove(0).unwrap();
    assert_eq!(issues(&store).await, "");
    schema.run("TRUNCATE @.records").await;
    for id in ["a", "b", "c"] {
        complete(&store, id).await;
    }
    for minutes in [14, 1] {
        let reasons = issues(&store).await;
        assert!(reasons.contains(DATA_LOSS_MESSAGE) && reasons.contains("scope/a"), "{reasons}");
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(minutes * 60)).await;
        tokio::time::resume();
    }
    assert_eq!(issues(&store).await, "");
}

#[tokio::test]
async fn row_level_security_is_named_instead_of_a_loss_or_a_version() {
    let Some(database) = Database::create().await else { return };
    migrate(&database.config().build().unwrap()).await.unwrap();
    let config = database.worker_role().await;
    let store = PostgresStore::connect(config.clone()).await.unwrap();
    complete(&store, "a").await;
    let switch = async |action: &str| {
        for table in ["records", "meta", "queue_meta"] {
            database.run(&format!("ALTER TABLE einmal.{table} {action} ROW LEVEL SECURITY")).await;
        }
    };
    switch("ENABLE").await;
    // The purge itself may fail, but its check comes first.
    let _ = store.purge_expired(10).await;
    let findings = einmal_postgres::check(&config).await;
    for report in [
        store.local_state().unwrap().health().read().reasons.concat(),
        PostgresStore::connect(config.clone()).await.unwrap_err().to_string(),
        migrate(&config).await.unwrap_err().to_string(),
        findings.iter().map(ToString::to_string).collect(),
    ] {
        assert!(report.contains("row-level security hides"), "{report}");
        assert!(!report.contains(DATA_LOSS_MESSAGE) && !report.contains("version 0"), "{report}");
    }
    switch("DISABLE").await;
    assert_eq!(issues(&store).await, "");
}

async fn truncate_after_an_inbox_commit_is_reported<D: Driver>() {
    let Some(database) = Database::create().await else { return };
    let store = D::open(&database.address).await;
    let held = claim(&store, "a").await;
    store.commit(store.begin(&held).await.unwrap(), &held, None).await.unwrap();
    assert_eq!(issues(&store).await, "");
    database.run("TRUNCATE einmal.records").await;
    assert!(issues(&store).await.contains(DATA_LOSS_MESSAGE));
}

#[tokio::test]
async fn expiry_and_forget_or_force_by_another_process_are_not_reported() {
    let Some(schema) = Schema::create().await else { return };
    let (store, operator) = (schema.store().await, schema.store().await);
    let retention = Policy::default().rules().retention;
    for cause in ["force", "forget", "expiry"] {
        let key = complete(&store, cause).await.key;
        match cause {
            "force" => drop(operator.force(&key, retention * 2).await.unwrap()),
            "forget" => drop(operator.forget(&key).await.unwrap()),
            _ => schema.advance(retention + Duration::from_secs(1)).await,
        }
        if cause != "expiry" {
            assert_eq!(issues(&store).await, "", "{cause}");
        }
        complete(&operator, cause).await;
        assert_eq!(issues(&store).await, "", "{cause}, and another run");
    }
}

#[tokio::test]
async fn failover_that_loses_only_the_last_outcome_is_reported_despite_newer_outcomes() {
    let Some((_dir, primary)) = dedicated::cluster("failover_that_loses_only_the_last_outcome") else {
        return;
    };
    primary.start(&[]).unwrap();
    migrate(&PostgresConfig::new(primary.address()).unwrap()).await.unwrap();
    let dir = einmal_services::server_folder().unwrap();
    let standby = primary.standby(dir.path()).unwrap();
    standby.start(&[]).unwrap();
    let both =
        format!("postgres://einmal@127.0.0.1:{},127.0.0.1:{}/postgres", primary.port(), standby.port());
    let store = PostgresStore::connect(PostgresConfig::new(both).unwrap()).await.unwrap();
    complete(&store, "replicated").await;
    let client = connect(&standby.address()).await;
    crate::common::until_row(&client, "SELECT FROM einmal.records WHERE state = 4").await;
    standby.promote().unwrap();
    complete(&store, "lost").await;
    primary.kill().unwrap();
    until_async("the store to reach the new primary", WAIT_TIMEOUT, async || {
        store.get(&request("lost").key).await.is_ok_and(|record| record.is_none())
    })
    .await;
    complete(&store, "newer").await;
    complete(&store, "newest").await;
    let reasons = issues(&store).await;
    assert!(reasons.contains(DATA_LOSS_MESSAGE) && reasons.contains("scope/lost"), "{reasons}");
}

#[tokio::test]
async fn fsync_off_and_a_missing_standby_are_reported_while_they_last() {
    let Some((_dir, server)) = dedicated::cluster("fsync_off_and_a_missing_standby") else { return };
    server.start(&[]).unwrap();
    let admin = connect(&server.address()).await;
    let set = async |setting: &str| {
        admin.batch_execute(&format!("ALTER SYSTEM SET {setting}")).await.unwrap();
        admin.batch_execute("SELECT pg_reload_conf()").await.unwrap();
    };
    admin.batch_execute("CREATE ROLE app LOGIN; GRANT CREATE ON DATABASE postgres TO app").await.unwrap();
    let config = PostgresConfig::new(format!("postgres://app@127.0.0.1:{}/postgres", server.port())).unwrap();
    migrate(&config).await.unwrap();
    let store = PostgresStore::connect(config.clone()).await.unwrap();
    assert_eq!(issues(&store).await, "");

    set("fsync = off").await;
    until_async("the fsync health issue", WAIT_TIMEOUT, async || {
        issues(&store).await.contains("fsync = off")
    })
    .await;
    let new = PostgresStore::connect(config).await.unwrap();
    assert!(new.local_state().unwrap().health().has_issue("postgres_durability"));
    set("fsync = on").await;
    until_async("the fsync health issue to clear", WAIT_TIMEOUT, async || issues(&store).await.is_empty())
        .await;

    set("synchronous_standby_names = 'gone'").await;
    // Commits succeed until the server has applied the setting.
    let write = async {
        for id in 0..u32::MAX {
            let _ = store.claim(request(&id.to_string())).await;
        }
    };
    tokio::select! {
        () = write => panic!("no commit has waited"),
        () = until_async("the standby health issue", WAIT_TIMEOUT, async || issues(&store).await.contains("`synchronous_standby_names` is 'gone'")) => {}
    }
    set("synchronous_standby_names = ''").await;
    until_async("the standby health issue to clear", WAIT_TIMEOUT, async || issues(&store).await.is_empty())
        .await;
}
