//! Tests for the timeouts of a handler that makes a slow external call before or after its first statement.

use std::time::Duration;

use einmal::claim::{Claim, ClaimAnswer};
use einmal::{DedupStore, DedupStoreExt, StoreError, TransactionalStore};
use tokio_postgres::Client;

use crate::common::database::Database;
use crate::common::drivers::{Driver, TokioPostgres, test_every_driver};
use crate::common::ledger::Sql;
use crate::common::{request, until_row};

test_every_driver!(idle_timeout_starts_at_the_first_statement_where_the_client_allows_it);

const TIME_LIMIT: Duration = Duration::from_secs(300);
const OPEN_TRANSACTIONS: &str =
    "SELECT FROM pg_stat_activity WHERE datname = current_database() AND state LIKE 'idle in trans%'";

async fn claim_for(store: &impl DedupStore, lease: Duration) -> Claim {
    let mut request = request("m");
    request.rules.lease = lease;
    let ClaimAnswer::Acquired(claim) = store.claim(request).await.unwrap() else { panic!("not acquired") };
    claim
}

/// Returns when every open transaction has been idle for longer than one second, or has been ended.
async fn until_idle_for_a_second(client: &Client) {
    until_row(
        client,
        &format!("SELECT WHERE NOT EXISTS ({OPEN_TRANSACTIONS} AND state_change > now() - interval '1.3 s')"),
    )
    .await;
}

async fn until_ended(client: &Client) {
    until_row(client, &format!("SELECT WHERE NOT EXISTS ({OPEN_TRANSACTIONS})")).await;
}

async fn idle_timeout_starts_at_the_first_statement_where_the_client_allows_it<D: Driver>() {
    let Some(database) = Database::create().await else { return };
    database.run("ALTER DATABASE @ SET idle_in_transaction_session_timeout = '1s'").await;
    let (store, client) = (D::open(&database.address).await, database.client().await);
    let held = claim_for(&store, Duration::from_secs(1)).await;
    let mut single = store.begin_for(&held, TIME_LIMIT).await.unwrap();
    let mut shared = store.begin_for(&held, TIME_LIMIT).await.unwrap();
    store.savepoint(&mut shared, 0).await.unwrap();
    until_idle_for_a_second(&client).await;
    if !D::SEES_FIRST_STATEMENT {
        until_ended(&client).await;
        let error: StoreError = store.commit(single, &held, None).await.unwrap_err();
        assert!(error.to_string().contains("lease"), "{error}");
        return;
    }
    single.run("SELECT 1".to_owned()).await.unwrap();
    shared.run("SELECT 1".to_owned()).await.unwrap();
    // The idle timeout must stay active after a rollback to a savepoint, because the shared transaction still holds
    // the locks of earlier handlers.
    assert!(store.roll_back_to_savepoint(&mut shared, 0).await);
    store.savepoint(&mut shared, 1).await.unwrap();
    until_ended(&client).await;
    single.run("SELECT 1".to_owned()).await.unwrap_err();
}

#[tokio::test]
async fn idle_timeout_starts_when_the_handler_takes_the_raw_client() {
    let Some(database) = Database::create().await else { return };
    database.run("ALTER DATABASE @ SET idle_in_transaction_session_timeout = '1s'").await;
    let (store, client) = (TokioPostgres::open(&database.address).await, database.client().await);
    let tx = store.begin_for(&claim_for(&store, Duration::from_secs(1)).await, TIME_LIMIT).await.unwrap();
    until_idle_for_a_second(&client).await;
    tx.client().batch_execute("SELECT 1").await.unwrap();
    until_ended(&client).await;
}

/// `transaction_timeout` exists since PostgreSQL 17.
async fn transaction_timeout_starts_at_the_first_statement<D: Driver>() {
    let Some(database) = Database::create().await else { return };
    let client = database.client().await;
    if client
        .query("SELECT FROM pg_settings WHERE name = 'transaction_timeout'", &[])
        .await
        .unwrap()
        .is_empty()
    {
        return;
    }
    einmal_postgres::migrate(&database.config().build().unwrap()).await.unwrap();
    database.run("ALTER DATABASE @ SET transaction_timeout = '1s'").await;
    let store = D::open(&database.address).await;
    let mut tx =
        store.begin_for(&claim_for(&store, Duration::from_secs(3600)).await, TIME_LIMIT).await.unwrap();
    until_idle_for_a_second(&client).await;
    tx.run("SELECT 1".to_owned()).await.unwrap();
    until_ended(&client).await;
}

#[tokio::test]
async fn transaction_timeout_starts_at_the_first_statement_with_tokio_postgres() {
    transaction_timeout_starts_at_the_first_statement::<TokioPostgres>().await;
}

#[cfg(feature = "diesel-async")]
#[tokio::test]
async fn transaction_timeout_starts_at_the_first_statement_with_diesel() {
    transaction_timeout_starts_at_the_first_statement::<crate::common::drivers::Diesel>().await;
}
