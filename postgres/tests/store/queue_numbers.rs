//! Tests that the queue's numbers follow the server's clock, so that a lost number is not used again.

use einmal::store::queue::QueueStore;
use einmal::{DedupStore, StoreErrorKind};
use einmal_postgres::{PostgresConfig, PostgresStore, migrate};
use einmal_test_support::logs::Logs;
use futures_util::future::join_all;
use tokio_postgres::Client;
use tracing::dispatcher::DefaultGuard;
use tracing::{Dispatch, Level};

use crate::common::database::Database;
use crate::common::pooler::Pooler;
use crate::common::{WAIT_TIMEOUT, connect, dedicated, until_row};
use crate::queue::{drain, entry};

const CLOCK: &str = "(date_part('epoch', clock_timestamp()) * 1000000)::bigint";
const NEXT: &str = "nextval('einmal.queue_numbers')";

async fn select(client: &Client, value: &str) -> i64 {
    client.query_one(&format!("SELECT {value}"), &[]).await.unwrap().get(0)
}

async fn migrated_database() -> Option<Database> {
    let database = Database::create().await?;
    migrate(&database.config().build().unwrap()).await.unwrap();
    Some(database)
}

/// With a single subscriber, `tracing` caches the interest of whichever thread logs first, so this returns a second.
fn capture_warnings(logs: &Logs) -> (DefaultGuard, Dispatch) {
    (tracing::dispatcher::set_default(&logs.subscriber(Level::WARN)), logs.subscriber(Level::WARN))
}

#[tokio::test]
async fn numbers_start_at_the_clock_without_a_warning_for_the_documented_role() {
    let Some(database) = migrated_database().await else { return };
    let (config, client, logs) = (database.worker_role().await, database.client().await, Logs::default());
    let _capture = capture_warnings(&logs);
    let before = select(&client, CLOCK).await;
    PostgresStore::connect(config).await.unwrap();
    assert!((before..select(&client, CLOCK).await).contains(&select(&client, NEXT).await));
    assert_eq!(logs.count(&["sequence"]), 0, "{}", logs.text());
}

#[tokio::test]
async fn numbers_that_are_drawn_while_stores_connect_never_go_back() {
    let Some(database) = migrated_database().await else { return };
    let (config, client) = (database.config().build().unwrap(), database.client().await);
    // This stands for a process that has got the lock first, on a server whose clock has since been set back.
    client
        .batch_execute("BEGIN; SELECT pg_advisory_xact_lock(hashtext('\"einmal\".sequences'))")
        .await
        .unwrap();
    let first = async {
        let waiting =
            "SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))";
        until_row(&client, waiting).await;
        let value = select(&client, &format!("setval('einmal.queue_numbers', {CLOCK} + 3600000000)")).await;
        client.batch_execute("COMMIT").await.unwrap();
        value
    };
    let (value, stores) =
        tokio::join!(first, join_all((0..3).map(|_| PostgresStore::connect(config.clone()))));
    assert!(stores.iter().all(Result::is_ok));
    assert_eq!(select(&client, NEXT).await, value + 1);
}

#[tokio::test]
async fn role_that_may_not_advance_the_numbers_gets_one_warning_and_keeps_its_queue() {
    let Some(database) = migrated_database().await else { return };
    let (config, logs) = (database.worker_role().await, Logs::default());
    database.run("REVOKE UPDATE ON einmal.queue_numbers FROM @").await;
    let _capture = capture_warnings(&logs);
    let store = PostgresStore::connect(config).await.unwrap();
    store.look().await.unwrap();
    store.push(vec![entry(1, "a")]).await.unwrap();
    assert_eq!(drain(&store).await, ["a"]);
    assert!(!store.local_state().unwrap().health().read().is_degraded());
    assert_eq!(logs.count(&["GRANT UPDATE ON SEQUENCE", "queue_numbers"]), 1, "{}", logs.text());
}

/// An operator's command must still be able to show why commits hang.
#[tokio::test]
async fn advance_does_not_wait_for_a_missing_synchronous_standby() {
    let test = "advance_does_not_wait_for_a_missing_synchronous_standby";
    let Some((_dir, server)) = dedicated::cluster(test) else { return };
    server.start(&[]).unwrap();
    let config = PostgresConfig::new(server.address()).unwrap();
    PostgresStore::migrate_and_connect(config.clone()).await.unwrap();
    let before = select(&connect(&server.address()).await, CLOCK).await;
    select(&connect(&server.address()).await, "setval('einmal.queue_numbers', 1)").await;
    server.kill().unwrap();
    server.start(&["synchronous_standby_names=missing"]).unwrap();
    tokio::time::timeout(WAIT_TIMEOUT, PostgresStore::connect(config)).await.unwrap().unwrap();
    assert!(select(&connect(&server.address()).await, "last_value FROM einmal.queue_numbers").await > before);
}

/// Only a pooler can lead the store to a standby, whose identity its promotion does not change.
#[tokio::test]
async fn standby_that_was_reached_before_its_promotion_gets_new_numbers() {
    let test = "standby_that_was_reached_before_its_promotion_gets_new_numbers";
    let Some((_dir, primary)) = dedicated::cluster(test) else { return };
    primary.start(&[]).unwrap();
    let Some(pooler) = Pooler::start_for(&primary.address(), test, "").await else { return };
    let store =
        PostgresStore::migrate_and_connect(PostgresConfig::new(&pooler.address).unwrap()).await.unwrap();
    let (_dir, standby) = dedicated::standby(&primary);
    standby.start(&["primary_conninfo="]).unwrap();
    let client = connect(&standby.address()).await;
    pooler.move_between(&primary, &standby).await;
    // The store rechecks its server after a second, which is also the margin of an advance.
    let moved_at = select(&client, CLOCK).await;
    until_row(&client, &format!("SELECT WHERE {CLOCK} > {moved_at} + 1100000")).await;
    store.store_time().await.unwrap();
    assert_eq!(store.push(vec![entry(1, "a")]).await.unwrap_err().kind(), StoreErrorKind::Unavailable);

    standby.promote().unwrap();
    store.push(vec![entry(1, "a")]).await.unwrap();
    assert!(select(&client, "min(number) FROM einmal.queue_ready").await > moved_at);
}
