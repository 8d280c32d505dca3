//! The listing of `docs/guides/testing.md` that finds a handler which discards an error.

use einmal_app::testing::{Harness, Outcome};
use einmal_app::{Json, State, handler};
use sqlx::PgPool;

async fn record(Json(cents): Json<i64>, State(pool): State<PgPool>) -> anyhow::Result<()> {
    // With `if let Err(error) = … { log(error) }` instead of `?`, the test fails.
    sqlx::query("INSERT INTO ledger (cents) VALUES ($1)").bind(cents).execute(&pool).await?;
    Ok(())
}

#[tokio::test]
async fn message_is_not_completed_during_an_outage() -> anyhow::Result<()> {
    // A closed pool fails every statement, and needs no server.
    let pool = PgPool::connect_lazy("postgres://localhost")?;
    pool.close().await;
    let test = Harness::new(handler(record).with_state(pool));
    let outcome = test.deliver("p1", &100).await;
    assert!(matches!(outcome, Outcome::Retry | Outcome::Postponed), "{outcome:?}");
    Ok(())
}
