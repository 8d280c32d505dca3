//! Cuts the power of an SQLite database with relaxed settings, while transactional steps write to it.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use einmal_app::testing::{Harness, Outcome};
use einmal_app::{Json, State, Steps, handler, step_table};
use einmal_services::wait::until_async;
use einmal_tests::power::drive::{Drive, SurvivingWrites};
use einmal_tests::power::{acks, sandbox};
use sqlx::SqlitePool;
use sqlx::sqlite::SqliteConnectOptions;

const ARGUMENTS: &str = "EINMAL_STEP_POWER";
const TIMEOUT: Duration = Duration::from_secs(120);
const ROWS: u64 = 20;

fn options(folder: &Path) -> SqliteConnectOptions {
    SqliteConnectOptions::new().filename(folder.join("ledger.db")).create_if_missing(true)
}

async fn book(Json(payment): Json<i64>, State(pool): State<SqlitePool>, steps: Steps) -> anyhow::Result<()> {
    let insert = sqlx::query("INSERT INTO ledger VALUES (?)").bind(payment);
    let step =
        steps.transaction(&pool, "book", |tx| Box::pin(async { insert.execute(&mut **tx).await.map(drop) }));
    Ok(step.await?)
}

#[tokio::test]
#[ignore = "the body of a child process"]
async fn writer() {
    let Ok(arguments) = std::env::var(ARGUMENTS) else { return };
    sandbox::die_with_parent().unwrap();
    let [folder, log, journal, level]: [String; 4] = serde_json::from_str(&arguments).unwrap();
    let pool = SqlitePool::connect_with(options(folder.as_ref())).await.unwrap();
    sqlx::raw_sql("CREATE TABLE ledger (payment INT)").execute(&pool).await.unwrap();
    step_table::create(&pool).await.unwrap();
    pool.close().await;

    let relaxed = options(folder.as_ref()).pragma("journal_mode", journal).pragma("synchronous", level);
    let pool = SqlitePool::connect_with(relaxed).await.unwrap();
    let (test, mut log) = (Harness::new(handler(book).with_state(pool)), File::create(log).unwrap());
    for payment in 0..ROWS {
        assert_eq!(test.deliver(&payment.to_string(), &payment).await, Outcome::Handled);
        writeln!(log, "{}", acks::line("steps", payment)).unwrap();
    }
    // Closing the database would sync it.
    std::future::pending::<()>().await;
}

#[tokio::test]
async fn sqlite_keeps_the_writes_of_finished_steps() {
    let Some(sandbox) = sandbox::enter("steps::sqlite_keeps_the_writes_of_finished_steps") else { return };
    for (journal, level) in [("WAL", "NORMAL"), ("DELETE", "OFF"), ("DELETE", "FULL")] {
        let folder = sandbox.path().join(format!("{journal}-{level}"));
        let (drive, log) = (Drive::make(&folder.join("before"), None).unwrap(), folder.join("acks"));
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--ignored", "--exact", "steps::writer", "--nocapture"]).stdout(Stdio::null());
        command.env(ARGUMENTS, serde_json::to_string(&(drive.path(), &log, journal, level)).unwrap());
        #[allow(clippy::zombie_processes, reason = "`cut` waits for it")]
        let mut writer = command.spawn().unwrap();
        let is_done = async || acks::read(&log).is_ok_and(|acks| acks.get("steps") == Some(&ROWS));
        until_async("the steps to finish", TIMEOUT, is_done).await;

        let drive = drive.cut(SurvivingWrites::Flushed, &mut writer, &log, &folder.join("after")).unwrap();
        let pool = SqlitePool::connect_with(options(drive.path())).await.unwrap();
        let rows: u64 = sqlx::query_scalar("SELECT count(*) FROM ledger").fetch_one(&pool).await.unwrap();
        pool.close().await;
        assert_eq!(rows, ROWS, "{journal}, {level}");
    }
}
