//! Tests the manual's `TxPool` for deadpool-postgres. It also has a row in the table of incidents.

use std::time::Duration;

use axum::routing::post;
use deadpool_postgres::tokio_postgres::{Error, NoTls};
use deadpool_postgres::{Manager, ManagerConfig, Pool, RecyclingMethod, Runtime};
use einmal_app::api::{self, Tx};
use einmal_app::postgres::TxPool;
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{Json, MessageId, handler};
use futures_util::FutureExt;

use super::tx_pool::{AppPool, AppTx, inbox};
use super::{BAD_VALUE, DEADLOCK, DISCONNECT, Database, assert_service_writes_once};

const INSERT: &str = "INSERT INTO ledger VALUES ($1)";

/// Returns a pool with the options that the manual gives for a failover without a reset.
pub(crate) fn verified_pool(url: &str, size: usize) -> Pool {
    let config = ManagerConfig { recycling_method: RecyclingMethod::Verified };
    let pool = Pool::builder(Manager::from_config(url.parse().unwrap(), NoTls, config)).max_size(size);
    pool.runtime(Runtime::Tokio1).recycle_timeout(Some(Duration::from_secs(1))).build().unwrap()
}

pub(crate) fn pool(url: &str, size: usize) -> Pool {
    Pool::builder(Manager::new(url.parse().unwrap(), NoTls)).max_size(size).build().unwrap()
}

#[tokio::test]
async fn jobs_routes_and_the_publisher_write_once() {
    async fn book(id: MessageId, tx: &mut AppTx) -> Result<(), Error> {
        tx.client.execute(INSERT, &[&id.as_str()]).await.map(drop)
    }
    async fn pay(tx: Tx<AppTx>) -> api::Result {
        tx.client.execute(INSERT, &[&"route"]).await?;
        Ok(())
    }
    let Some(database) = Database::create().await else { return };
    let pool = pool(&database.url, 10);
    let inbox = inbox(&database.url, pool.clone()).await.unwrap();
    assert_service_writes_once(&database, inbox, AppPool(pool), handler(book), post(pay)).await;
    database.remove().await;
}

#[tokio::test]
async fn errors_are_classified_and_redacted() {
    async fn run(Json(sql): Json<String>, tx: &mut AppTx) -> anyhow::Result<()> {
        Ok(tx.client.batch_execute(&sql).await?)
    }
    let Some(database) = Database::create().await else { return };
    let pool = pool(&database.url, 10);
    let test = Harness::with_store(inbox(&database.url, pool.clone()).await.unwrap(), handler(run));
    assert_eq!(test.deliver("a", BAD_VALUE).await, Outcome::Retry);
    let error = test.last_error().unwrap();
    assert!(error.contains("invalid input syntax") && !error.contains("ada@"), "{error}");
    for (id, sql) in [("b", DEADLOCK), ("c", DISCONNECT)] {
        let outcome = test.deliver(id, sql).await;
        assert!(matches!(outcome, Outcome::Unsettled(_)), "{sql}: {outcome:?}");
    }
    pool.close();
    let outcome = test.deliver("d", "SELECT").await;
    assert!(matches!(outcome, Outcome::Unsettled(_)), "{outcome:?}");
    database.remove().await;
}

/// The pool has one connection, so a transaction that stayed open would swallow the application's next write.
#[tokio::test]
async fn cancelled_calls_return_the_connection_without_a_transaction() {
    let Some(database) = Database::create().await else { return };
    let pool = AppPool(pool(&database.url, 1));
    let assert_autocommits = async |after: &str| {
        pool.0.get().await.unwrap().execute(INSERT, &[&after]).await.unwrap();
        assert_eq!(database.take_entries().await, [after]);
    };
    let begin_and_write = async || {
        let mut tx = pool.begin().await.unwrap();
        AppPool::execute(&mut tx, INSERT, &["rolled back".to_owned()]).await.unwrap();
        tx
    };
    assert_autocommits("connecting").await;

    assert!(pool.begin().now_or_never().is_none());
    assert_autocommits("a cancelled begin").await;

    let tx = begin_and_write().await;
    assert!(tx.client.batch_execute("INSERT INTO ledger VALUES ('in flight')").now_or_never().is_none());
    drop(tx);
    assert_autocommits("a cancelled statement").await;

    drop(AppPool::commit(begin_and_write().await));
    assert_autocommits("a commit that was never polled").await;
    database.remove().await;
}
