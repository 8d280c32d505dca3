//! Tests for a handler's transaction that is dropped in the middle of a statement, for example when `time_limit`
//! expires.

use std::time::Duration;

use einmal::claim::ClaimAnswer;
use einmal::{DedupStoreExt, TransactionalStore};
use einmal_postgres::tokio_postgres::Client;
use einmal_postgres::{PostgresStore, PostgresTx};

use crate::common::ledger::Sql;
use crate::common::pooler::Pooler;
use crate::common::{Schema, request};

/// Begins a transaction with a lease so long that no timeout ends its statements.
async fn begin(store: &PostgresStore, id: &str) -> (PostgresTx, einmal::claim::Claim) {
    let mut request = request(id);
    request.rules.lease = Duration::from_secs(3600);
    let ClaimAnswer::Acquired(claim) = store.claim(request).await.unwrap() else { panic!("not acquired") };
    (store.begin(&claim).await.unwrap(), claim)
}

/// Returns a client that has inserted the number 1 and has not committed it.
async fn blocker(schema: &Schema) -> Client {
    schema.run("CREATE TABLE @.numbers (n integer UNIQUE DEFERRABLE)").await;
    let blocker = schema.client().await;
    blocker.batch_execute(&schema.sql("BEGIN; INSERT INTO @.numbers VALUES (1)")).await.unwrap();
    blocker
}

async fn is_blocking_a_session(blocker: &Client) -> bool {
    let sql = "SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))";
    !blocker.query(sql, &[]).await.unwrap().is_empty()
}

async fn drop_when_blocked<T>(blocker: &Client, call: impl Future<Output = T>) {
    tokio::select! {
        _ = call => panic!("the call was not blocked"),
        () = async { while !is_blocking_a_session(blocker).await {} } => {}
    }
}

/// Drops a transaction that has inserted 2 and is blocked on 1. Returns once another transaction has inserted 2.
/// `by_client` sends the blocked statement through the raw client.
async fn abandon(store: &PostgresStore, schema: &Schema, blocker: &Client, by_client: bool) {
    let insert = |rows: &str| schema.sql(&format!("INSERT INTO @.numbers VALUES {rows}"));
    let ((tx, _), both) = (begin(store, &format!("stuck {by_client}")).await, insert("(2), (1)"));
    match by_client {
        true => drop_when_blocked(blocker, tx.client().batch_execute(&both)).await,
        false => drop_when_blocked(blocker, tx.execute(&both, &[])).await,
    }
    drop(tx);
    let (tx, _) = begin(store, &format!("innocent {by_client}")).await;
    tx.execute("SET LOCAL lock_timeout = '20s'", &[]).await.unwrap();
    tx.execute(&insert("(2)"), &[]).await.unwrap();
}

pub(crate) async fn assert_dropped_statement_blocks_nobody(store: &PostgresStore, schema: &Schema) {
    let blocker = blocker(schema).await;
    for by_client in [false, true] {
        abandon(store, schema, &blocker, by_client).await;
    }
}

/// Asserts that the server's statement timeout follows `time_limit`. With other clients and behind a pooler, nothing
/// else stops an abandoned statement.
pub(crate) async fn assert_statement_times_out_at_time_limit<S: TransactionalStore<Tx: Sql>>(store: &S) {
    let mut request = request("abandoned");
    request.rules.lease = Duration::from_secs(3600);
    let ClaimAnswer::Acquired(claim) = store.claim(request).await.unwrap() else { panic!("not acquired") };
    let mut tx = store.begin_for(&claim, Duration::from_millis(1)).await.unwrap();
    let failure = tx.run("SELECT pg_sleep(20)".to_owned()).await.unwrap_err();
    assert!(format!("{failure:?}").contains("statement timeout"), "{failure:?}");
}

/// A lock wait must end with a lock timeout before the statement timeout, because only the latter counts as an
/// attempt.
pub(crate) async fn assert_lock_wait_ends_with_lock_timeout<S: TransactionalStore<Tx: Sql>>(
    store: &S,
    schema: &Schema,
) {
    let (_blocker, claim) = (blocker(schema).await, crate::common::claim(store, "waits").await);
    let mut tx = store.begin_for(&claim, Duration::from_secs(4)).await.unwrap();
    let failure = tx.run(schema.sql("INSERT INTO @.numbers VALUES (1)")).await.unwrap_err();
    assert!(format!("{failure:?}").contains("lock timeout"), "{failure:?}");
}

pub(crate) async fn assert_server_watches_for_a_disconnect<S: TransactionalStore<Tx: Sql>>(store: &S) {
    let mut tx = store.begin(&crate::common::claim(store, "watched").await).await.unwrap();
    let check = "DO $$ BEGIN ASSERT current_setting('client_connection_check_interval') = '1s'
        OR version() NOT LIKE '%linux%'; END $$";
    tx.run(check.to_owned()).await.unwrap();
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn statement_of_a_process_that_has_exited_releases_its_locks() {
    let Some(schema) = Schema::create().await else { return };
    let (blocker, config) = (blocker(&schema).await, schema.config_at(schema.address()).build().unwrap());
    let insert = schema.sql("INSERT INTO @.numbers VALUES (2), (1)");
    // Without its runtime, the store can only close its sockets.
    let process = tokio::runtime::Runtime::new().unwrap();
    process.spawn(async move {
        let (tx, _) = begin(&PostgresStore::connect(config).await.unwrap(), "hangs").await;
        // A cancel request would need this transaction to be dropped.
        let tx = Box::leak(Box::new(tx));
        tx.execute(&insert, &[]).await.unwrap();
    });
    while !is_blocking_a_session(&blocker).await {}
    process.shutdown_background();
    let next = schema.sql("SET lock_timeout = '20s'; INSERT INTO @.numbers VALUES (2)");
    schema.client().await.batch_execute(&next).await.unwrap();
}

#[tokio::test]
async fn user_lock_timeout_is_preserved() {
    let Some(schema) = Schema::create().await else { return };
    let sign = if schema.address().contains('?') { '&' } else { '?' };
    let config = schema.config_at(&format!("{}{sign}options=-c%20lock_timeout%3D7s", schema.address()));
    let (tx, _) = begin(&PostgresStore::connect(config.build().unwrap()).await.unwrap(), "m").await;
    assert_eq!(tx.query("SHOW lock_timeout", &[]).await.unwrap()[0].get::<_, &str>(0), "7s");
}

#[tokio::test]
async fn dropped_transaction_cancels_its_statement_and_releases_its_locks() {
    let Some(schema) = Schema::create().await else { return };
    assert_dropped_statement_blocks_nobody(&schema.store().await, &schema).await;
}

/// The test repeats, because a cancel request would not disrupt the pooler every time.
#[tokio::test]
async fn dropped_transaction_behind_a_pooler_only_closes_its_connection() {
    let test = "dropped_transaction_behind_a_pooler_only_closes_its_connection";
    let Some(pooler) = Pooler::start(test, "").await else { return };
    for _ in 0..6 {
        let Some(schema) = Schema::create().await else { return };
        let config = schema.config_at(&pooler.address).pooler(true).tx_connections(1).build().unwrap();
        let (store, blocker) = (PostgresStore::connect(config).await.unwrap(), blocker(&schema).await);
        let (tx, _) = begin(&store, "stuck").await;
        // Otherwise the server would end the statement by itself, once the pooler has closed its connection.
        tx.execute("SET LOCAL client_connection_check_interval = 0", &[]).await.unwrap();
        drop_when_blocked(&blocker, tx.execute(&schema.sql("INSERT INTO @.numbers VALUES (1)"), &[])).await;
        drop(tx);
        let (tx, claim) = begin(&store, "next").await;
        store.commit(tx, &claim, None).await.unwrap();
        assert!(is_blocking_a_session(&blocker).await);
    }
}

#[tokio::test]
async fn dropped_commit_is_not_cancelled() {
    let Some(schema) = Schema::create().await else { return };
    let (store, blocker) = (schema.store().await, blocker(&schema).await);
    let (tx, claim) = begin(&store, "commits").await;
    let late = schema.sql("SET CONSTRAINTS ALL DEFERRED; INSERT INTO @.numbers VALUES (1)");
    tx.client().batch_execute(&late).await.unwrap();
    drop_when_blocked(&blocker, store.commit(tx, &claim, None)).await;

    // By the time that a later statement is cancelled, the commit would have been cancelled too. The later one uses
    // another store, and therefore another connection.
    let other = Schema::create().await.unwrap();
    abandon(&other.store().await, &other, &self::blocker(&other).await, false).await;
    assert!(is_blocking_a_session(&blocker).await);
}
