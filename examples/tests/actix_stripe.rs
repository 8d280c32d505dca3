//! Kills the actix-web application at the same points before and after adding Einmal.

use einmal_services::wait::until_async;
use einmal_services::{Service, address_or_skip, short_or_long};
use einmal_test_support::service::{TIMEOUT, get};
use rustix::process::Signal;
use sqlx::{AssertSqlSafe, Connection, Executor, PgConnection};

use crate::web::{SECRET, send_payment, start};

/// The test stops a credit by holding one of these advisory locks. PostgreSQL finishes the statement after the kill.
const IN_INSERT: u8 = 1;
const IN_COMMIT: u8 = 2;
const SCHEMA: &str = "
    CREATE TABLE public.credits (payment text, customer text, cents bigint);
    CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN PERFORM pg_advisory_xact_lock(TG_ARGV[0]::bigint); RETURN NULL; END';
    CREATE TRIGGER in_insert AFTER INSERT ON credits FOR EACH ROW EXECUTE FUNCTION hold(1);
    CREATE CONSTRAINT TRIGGER in_commit AFTER INSERT ON credits INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION hold(2)";
const IS_HELD: &str =
    "SELECT count(*) > 0 FROM pg_stat_activity WHERE pg_backend_pid() = ANY(pg_blocking_pids(pid))";

/// Kills the application during each payment, redelivers as Stripe does, and checks how often each was credited.
async fn assert_credits_after_kills(test: &str, program: &str, expected: i64) {
    let Some(postgres) = address_or_skip(Service::Postgres, test) else { return };
    let name = format!("stripe_{:08x}", rand::random::<u32>());
    let url = format!("{}/{name}", postgres.rsplit_once('/').unwrap().0);
    let mut admin = PgConnection::connect(&postgres).await.unwrap();
    admin.execute(AssertSqlSafe(format!("CREATE DATABASE {name}"))).await.unwrap();
    let mut db = PgConnection::connect(&url).await.unwrap();
    db.execute(SCHEMA).await.unwrap();

    // After a kill before the commit, the redelivery must wait for the lease of 30 seconds.
    let kills = short_or_long(vec![IN_COMMIT; 2], [IN_INSERT, IN_COMMIT].repeat(10));
    for (number, lock) in kills.iter().enumerate() {
        let (server, address) = start(program, "DATABASE_URL", &url);
        db.execute(AssertSqlSafe(format!("SELECT pg_advisory_lock({lock})"))).await.unwrap();
        let request = send_payment(address, number, SECRET);
        until_async("the credit", TIMEOUT, async || {
            sqlx::query_scalar(IS_HELD).fetch_one(&mut db).await.unwrap()
        })
        .await;
        assert!(!request.is_finished(), "the event was acknowledged before its commit");
        server.signal(Signal::KILL);
        request.abort();
        assert_eq!(server.wait_for_exit().0, None);
        // The second statement waits until the killed transaction has ended.
        db.execute("SELECT pg_advisory_unlock_all(); LOCK TABLE credits").await.unwrap();
    }

    let (server, address) = start(program, "DATABASE_URL", &url);
    assert_eq!(send_payment(address, kills.len(), "another secret").await.unwrap().status, 401);
    for number in 0..kills.len() {
        until_async("a 200", TIMEOUT, async || {
            send_payment(address, number, SECRET).await.unwrap().status == 200
        })
        .await;
    }
    let credits: Vec<i64> =
        sqlx::query_scalar("SELECT count(*) FROM credits GROUP BY payment").fetch_all(&mut db).await.unwrap();
    assert_eq!(credits, vec![expected; kills.len()]);
    assert!(
        get(address, "/balances/ada").await.1.ends_with(&format!("\n{}", credits.iter().sum::<i64>() * 100))
    );
    server.signal(Signal::TERM);
    assert_eq!(server.wait_for_exit().0, Some(0));
    admin.execute(AssertSqlSafe(format!("DROP DATABASE {name} WITH (FORCE)"))).await.unwrap();
}

#[tokio::test]
async fn kills_double_stripe_credits_without_einmal() {
    let program = env!("CARGO_BIN_EXE_actix_stripe_before");
    assert_credits_after_kills("kills_double_stripe_credits_without_einmal", program, 2).await;
}

#[tokio::test]
async fn kills_lose_and_double_no_stripe_credit() {
    let program = env!("CARGO_BIN_EXE_actix_stripe");
    assert_credits_after_kills("kills_lose_and_double_no_stripe_credit", program, 1).await;
}
