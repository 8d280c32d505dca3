//! Measures messages per second with a transactional step, beside a hand-written transaction.
//!
//! ```text
//! cargo run --release -p einmal-client-tests --example step_rate -- [ROUNDS] [SECONDS]
//! ```
//!
//! It starts MariaDB and PostgreSQL. They, SQLite (in WAL mode) and the sled store have their files in the temporary
//! directory, and sync each commit. There is no broker.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use einmal_app::{DedupKey, Idempotent, MessageId, Scope, Settings, step_table, store};
use einmal_services::{mariadb, postgres, which};
use futures_util::future::try_join_all;
use sqlx::pool::PoolOptions;
use tempfile::tempdir;
use tokio::time::Instant;

#[derive(Clone, Copy)]
enum Subject {
    /// One transaction inserts the message's ID and its ledger entry, without Einmal.
    HandWritten,
    /// The same transaction under a claim, which shows the cost of the store.
    InHandler,
    Step,
}

const SUBJECTS: [Subject; 3] = [Subject::HandWritten, Subject::InHandler, Subject::Step];

/// Prints a table row for each number of handlers, and returns the number of messages.
async fn compare(database: &str, handle: impl AsyncFn(Subject, i64) -> Result<()>) -> Result<i64> {
    let argument =
        |index, default| std::env::args().nth(index).map_or(Ok(default), |text| text.parse::<u64>());
    let (rounds, length, next) = (argument(1, 5)?, Duration::from_secs(argument(2, 2)?), AtomicI64::new(0));
    for handlers in [1, 16] {
        let mut results = SUBJECTS.map(|subject| (subject, Vec::new()));
        // Round 0 warms up the pool.
        for round in 0..=rounds {
            for (subject, rates) in &mut results {
                let (began, first) = (Instant::now(), next.load(Ordering::Relaxed));
                try_join_all((0..handlers).map(async |_| {
                    while began.elapsed() < length {
                        Box::pin(handle(*subject, next.fetch_add(1, Ordering::Relaxed))).await?;
                    }
                    anyhow::Ok(())
                }))
                .await?;
                let rate = (next.load(Ordering::Relaxed) - first) as f64 / began.elapsed().as_secs_f64();
                rates.extend((round > 0).then_some(rate));
            }
        }
        print!("| {database} | {handlers} |");
        for (_, mut rates) in results {
            rates.sort_by(f64::total_cmp);
            let at = |index| rates.get(index).context("there must be at least one round");
            print!(" {:.0} ({:.0}–{:.0}) |", at(rates.len() / 2)?, at(0)?, at(rates.len() - 1)?);
        }
        println!();
    }
    Ok(next.into_inner())
}

macro_rules! measure {
    ($name:literal, $driver:ty, $url:expr, $connections:literal, $parameter:literal, $setup:literal) => {{
        let pool = &PoolOptions::<$driver>::new().max_connections($connections).connect(&$url).await?;
        let tables = "CREATE TABLE ledger (payment BIGINT); CREATE TABLE seen (id BIGINT PRIMARY KEY)";
        sqlx::raw_sql(&format!("{}{tables}", $setup)).execute(pool).await?;
        step_table::create(pool).await?;
        let (folder, scope) = (tempdir()?, Scope::new("ledger")?);
        let once =
            Idempotent::without_handler(store::sled(folder.path()).await?, Settings::new(scope.clone()))?;
        let messages = compare($name, async |subject, id| {
            let key = DedupKey::new(scope.clone(), MessageId::new(id.to_string())?);
            let book =
                || sqlx::query::<$driver>(concat!("INSERT INTO ledger VALUES (", $parameter, ")")).bind(id);
            let by_hand = async || {
                let mut tx = pool.begin().await?;
                sqlx::query(concat!("INSERT INTO seen VALUES (", $parameter, ")"))
                    .bind(id)
                    .execute(&mut *tx)
                    .await?;
                book().execute(&mut *tx).await?;
                tx.commit().await
            };
            let in_step = async |steps: einmal::Steps| {
                steps
                    .transaction(pool, "book", |tx| {
                        Box::pin(async { book().execute(&mut **tx).await.map(drop) })
                    })
                    .await
            };
            match subject {
                Subject::HandWritten => by_hand().await?,
                Subject::InHandler => once.run(&key, None, by_hand).await.map(drop)?,
                Subject::Step => once.run_with_steps(&key, None, in_step).await.map(drop)?,
            }
            Ok(())
        })
        .await?;
        let rows: i64 = sqlx::query_scalar("SELECT count(*) FROM ledger").fetch_one(pool).await?;
        ensure!(rows == messages, "{messages} messages left {rows} rows");
    }};
}

#[tokio::main]
async fn main() -> Result<()> {
    println!(
        "| Database | Handlers | Hand-written | Hand-written, in a handler | Step |\n|---|---|---|---|---|"
    );
    let folder = tempdir()?;
    let url = format!("sqlite://{}/app?mode=rwc", folder.path().display());
    // SQLite has one writer, and further connections would only poll for its lock.
    measure!("SQLite", sqlx::Sqlite, url, 1, "?", "PRAGMA journal_mode = WAL; ");

    let server =
        mariadb::Server::start_in(&which("mariadbd").context("MariaDB is not installed")?, tempdir()?)?;
    measure!("MariaDB", sqlx::MySql, server.address(), 16, "?", "");
    drop(server);

    let folder = tempdir()?;
    let cluster = postgres::Cluster::make(folder.path())?.context("PostgreSQL is not installed")?;
    cluster.start(&[])?;
    measure!("PostgreSQL", sqlx::Postgres, cluster.address(), 16, "$1", "");
    Ok(())
}
