//! Tests `check_step_database` with deliberately broken databases.

use std::panic::AssertUnwindSafe;

use einmal_test_support::step_database::{Flaw, MemoryDatabase};
use einmal_testkit::check_step_database;
use futures_util::FutureExt;
use futures_util::future::join_all;

async fn check(flaw: Option<Flaw>) {
    let database = MemoryDatabase::default();
    database.state().flaw = flaw;
    check_step_database(
        &database,
        async |tx| tx.writes.push("a".into()),
        async || database.count("a") as u64,
    )
    .await;
}

#[tokio::test]
async fn check_passes_a_correct_database_and_names_each_flaw() {
    check(None).await;
    let flaws = [
        (Flaw::InsertsOutsideTx, "the row must be rolled back"),
        (Flaw::CommitsOnRollback, "writes must be rolled back"),
        (Flaw::LosesWrites, "must commit the step's writes"),
        (Flaw::OverwritesInBegin, "the whole committed value"),
        (Flaw::TruncatesValues, "the whole committed value"),
        (Flaw::LocksNothing, "lock a new row"),
        (Flaw::LocksOnlyNewRows, "lock an existing row"),
        (Flaw::ReadsBeforeLock, "must return the new value"),
        (Flaw::PurgesOutsideTx, "`purge` must be rolled back"),
        (Flaw::PurgesWithoutLimit, "delete `limit` rows"),
        (Flaw::PurgesTooMuch, "exactly the rows below"),
        (Flaw::EverythingIsTransient, "must not be transient"),
    ];
    join_all(flaws.map(async |(flaw, rule)| {
        let panic = AssertUnwindSafe(check(Some(flaw))).catch_unwind().await.expect_err(rule);
        let message =
            panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        assert!(message.unwrap().contains(rule), "{flaw:?}: {message:?}");
    }))
    .await;
}
