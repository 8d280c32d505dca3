//! Tests for the repair of sequences after logical replication, which copies rows but not sequences.

use einmal::store::queue::{History, QueueStore};
use einmal::{DedupStore, DedupStoreExt, StoreErrorKind};
use einmal_postgres::{PostgresConfig, PostgresStore, migrate};
use einmal_services::wait::until_async;

use crate::common::database::Database;
use crate::common::proxy::MovableAddress;
use crate::common::{WAIT_TIMEOUT, claim, connect, dedicated, until_row};
use crate::queue::{drain, entry};

/// The state of the sequences after `pg_dump --schema-only`.
const RESET: &str = "ALTER SEQUENCE einmal.queue_numbers RESTART; ALTER SEQUENCE einmal.made RESTART; ALTER SEQUENCE einmal.barrier RESTART";

async fn push(store: &PostgresStore, bodies: &[&str]) {
    store.push(bodies.iter().map(|body| entry(1, body)).collect()).await.unwrap();
}

/// Leaves three records, a removed record, and the waiting entries `a` and `b`.
async fn fill(store: &PostgresStore) {
    push(store, &["delivered"; 5]).await;
    drain(store).await;
    push(store, &["a", "b"]).await;
    for id in ["1", "2", "3", "removed"] {
        store.complete(&claim(store, id).await, None).await.unwrap();
    }
    store.forget(&crate::common::request("removed").key).await.unwrap();
}

async fn assert_repaired(store: &PostgresStore, address: &str) {
    push(store, &["c"]).await;
    assert_eq!(drain(store).await, ["a", "b", "c"]);
    assert_eq!(store.stats().await.unwrap().keys, 3);
    let sql = "SELECT einmal.gone() = fence AND fence > 0 FROM einmal.meta";
    assert_eq!(
        connect(address).await.query_one(sql, &[]).await.unwrap().get::<_, Option<bool>>(0),
        Some(true)
    );
}

async fn filled_database() -> Option<Database> {
    let database = Database::create().await?;
    let config = database.config().build().unwrap();
    migrate(&config).await.unwrap();
    fill(&PostgresStore::connect(config).await.unwrap()).await;
    Some(database)
}

#[tokio::test]
async fn sequences_behind_their_tables_are_repaired_at_start() {
    let Some(database) = filled_database().await else { return };
    let config = database.worker_role().await;
    database.run(RESET).await;
    let stores = futures_util::future::join_all((0..3).map(|_| PostgresStore::connect(config.clone()))).await;
    assert_repaired(stores[0].as_ref().unwrap(), &database.address).await;
}

#[tokio::test]
async fn numbers_of_dead_letters_are_not_used_again() {
    let Some(database) = filled_database().await else { return };
    let connect = async || PostgresStore::connect(database.config().build().unwrap()).await.unwrap();
    drain(&connect().await).await;
    for _ in 0..2 {
        database.run(RESET).await;
        connect().await.bury(entry(1, "dead"), "reason".to_owned(), History::default()).await.unwrap();
    }
}

#[tokio::test]
async fn role_that_may_not_repair_a_sequence_reports_it_until_it_is_repaired() {
    let Some(database) = filled_database().await else { return };
    let config = database.worker_role().await;
    database.run(&format!("{RESET}; REVOKE UPDATE ON einmal.queue_numbers FROM @")).await;
    let store = PostgresStore::connect(config).await.unwrap();
    let health = store.local_state().unwrap().health();
    assert!(
        health.read().is_degraded() && health.read().reasons[0].contains("setval"),
        "{:?}",
        health.read()
    );
    // A worker makes this call before it uses the queue.
    let error = store.look().await.unwrap_err();
    assert!(error.kind() == StoreErrorKind::Misuse && error.to_string().contains("queue_numbers"), "{error}");
    database.run("GRANT UPDATE ON einmal.queue_numbers TO @").await;
    until_async("the sequence to be repaired", WAIT_TIMEOUT, async || store.look().await.is_ok()).await;
    assert!(health.read().reasons.is_empty());
    assert_repaired(&store, &database.address).await;
}

#[tokio::test]
async fn running_store_repairs_sequences_after_a_switch_by_logical_replication() {
    let (Some((_old_dir, old)), Some((_new_dir, new))) =
        (dedicated::cluster("sequences"), dedicated::cluster("sequences"))
    else {
        return;
    };
    old.start(&["wal_level=logical"]).unwrap();
    new.start(&[]).unwrap();
    for cluster in [&old, &new] {
        migrate(&PostgresConfig::new(cluster.address()).unwrap()).await.unwrap();
    }
    let (publisher, subscriber) = (connect(&old.address()).await, connect(&new.address()).await);
    publisher.batch_execute("CREATE PUBLICATION everything FOR ALL TABLES").await.unwrap();
    let address = MovableAddress::new(&old).await;
    let store = PostgresStore::connect(PostgresConfig::new(&address.address).unwrap()).await.unwrap();
    fill(&store).await;
    subscriber.batch_execute("TRUNCATE einmal.meta, einmal.queue_meta").await.unwrap();
    subscriber.batch_execute("ALTER SYSTEM SET wal_retrieve_retry_interval = '50ms'").await.unwrap();
    subscriber.batch_execute("SELECT pg_reload_conf()").await.unwrap();
    let subscribe =
        format!("CREATE SUBSCRIPTION everything CONNECTION '{}' PUBLICATION everything", old.address());
    subscriber.batch_execute(&subscribe).await.unwrap();
    until_row(&subscriber, "SELECT FROM pg_subscription_rel HAVING bool_and(srsubstate IN ('s', 'r'))").await;
    subscriber.batch_execute("ALTER SUBSCRIPTION everything DISABLE").await.unwrap();

    address.move_to(&new);
    old.kill().unwrap();
    until_async("the store to reach the new server", WAIT_TIMEOUT, async || store.store_time().await.is_ok())
        .await;
    assert_repaired(&store, &new.address()).await;
}
