//! The inbox on sqlx 0.9, in a build that also has sqlx 0.8.

use axum::routing::post;
use einmal_app::api::{self, Tx};
use einmal_app::postgres::Inbox;
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{Failure, Json, MessageId, SqlxStore, handler, store};
use einmal_test_support::handlers::dead_letter;
use sqlx_0_9::{AssertSqlSafe, Error, PgPool, PgTransaction, query};

use crate::inbox::{BAD_VALUE, DEADLOCK, DISCONNECT, Database, assert_service_writes_once};

/// The feature `sqlx-0_9` does not change the alias for a program that uses sqlx 0.8.
const _: fn(SqlxStore) -> Inbox<sqlx::PgPool> = std::convert::identity;

#[tokio::test]
async fn jobs_routes_and_the_publisher_write_once() {
    async fn book(id: MessageId, tx: &mut PgTransaction<'static>) -> Result<(), Error> {
        query("INSERT INTO ledger VALUES ($1)").bind(id.as_str()).execute(&mut **tx).await.map(drop)
    }
    async fn pay(mut tx: Tx<PgTransaction<'static>>) -> api::Result {
        query("INSERT INTO ledger VALUES ('route')").execute(&mut **tx).await?;
        Ok(())
    }
    let Some(database) = Database::create().await else { return };
    let pool = PgPool::connect(&database.url).await.unwrap();
    let inbox = store::inbox(pool.clone()).await.unwrap();
    assert_service_writes_once(&database, inbox, pool, handler(book), post(pay)).await;
    database.remove().await;
}

#[tokio::test]
async fn errors_are_classified_and_redacted() {
    async fn run(Json(sql): Json<String>, tx: &mut PgTransaction<'static>) -> anyhow::Result<()> {
        Ok(query(AssertSqlSafe(sql)).execute(&mut **tx).await.map(drop)?)
    }
    let Some(database) = Database::create().await else { return };
    let pool = PgPool::connect(&database.url).await.unwrap();
    let inbox = store::inbox_with(pool, |config| config.schema("other")).await.unwrap();
    let run = handler(run).classify(|error| {
        let state = error.downcast_ref::<Error>()?.as_database_error()?.code()?;
        (state == "22P02").then(|| Failure::reject("bad value"))
    });
    let test = Harness::with_store(inbox, run);
    for (id, sql) in [("a", DEADLOCK), ("b", DISCONNECT)] {
        let outcome = test.deliver(id, sql).await;
        assert!(matches!(outcome, Outcome::Unsettled(_)), "{sql}: {outcome:?}");
    }
    assert_eq!(test.deliver("c", BAD_VALUE).await, Outcome::DeadLettered);
    let (_, error) = dead_letter(&test);
    assert!(error.contains("invalid input syntax") && !error.contains("ada@"), "{error}");
    database.until("EXISTS (SELECT FROM other.records)").await;
    database.remove().await;
}
