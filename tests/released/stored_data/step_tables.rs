//! Repeats the release's transactional steps on its step table in each database.

use std::ops::Deref;
use std::path::Path;

use einmal::handling::StepDatabase;
use einmal::{Answer, MemoryStore, SledConfig, SledStore};
use einmal_services::mariadb;
use sqlx::{MySqlPool, PgPool, SqlitePool};

use super::Release;
use super::postgres::{Server, connect};
use crate::transactions::{COMMIT_LOST, COMPLETED, FAILED, Ledger, REPLY_LOST, book};

const COUNT: &str = "SELECT count(*) FROM ledger";

#[tokio::test]
async fn sqlite_steps_of_the_releases_do_not_run_again() {
    for release in Release::V0_1_4.and_later() {
        let released = release.unpack("steps");
        let directory = released.path().join("sqlite");
        let pool = SqlitePool::connect(&format!("sqlite://{}/database", directory.display())).await.unwrap();
        check(&directory, &pool, async || sqlx::query_scalar(COUNT).fetch_one(&pool).await.unwrap()).await;
    }
}

#[tokio::test]
async fn mysql_steps_of_the_releases_do_not_run_again() {
    let Some(program) = mariadb::program_or_skip() else { return };
    for release in Release::V0_1_4.and_later() {
        let (released, server) = (release.unpack("steps"), mariadb::Server::start(&program).unwrap());
        let (directory, pool) =
            (released.path().join("mysql"), MySqlPool::connect(&server.address()).await.unwrap());
        sqlx::raw_sql(&read_dump(&directory)).execute(&pool).await.unwrap();
        check(&directory, &pool, async || sqlx::query_scalar(COUNT).fetch_one(&pool).await.unwrap()).await;
    }
}

#[tokio::test]
async fn postgres_steps_of_the_releases_do_not_run_again() {
    for release in Release::V0_1_4.and_later() {
        let Some(server) = Server::find("postgres_steps_of_the_releases_do_not_run_again").await else {
            return;
        };
        let (released, database) = (release.unpack("steps"), server.database("released").await);
        let directory = released.path().join("postgres");
        // The dump clears the search path of its connection.
        connect(&database).await.batch_execute(&read_dump(&directory)).await.unwrap();
        let pool = PgPool::connect(&database).await.unwrap();
        check(&directory, &pool, async || sqlx::query_scalar(COUNT).fetch_one(&pool).await.unwrap()).await;
        server.drop_all().await;
    }
}

fn read_dump(directory: &Path) -> String {
    std::fs::read_to_string(directory.join("dump.sql")).unwrap()
}

/// This does not call `step_table::create`, because a user may have copied the release's SQL into a migration.
async fn check<M: 'static, D: StepDatabase<M, Tx: Deref<Target: Ledger>>>(
    directory: &Path,
    database: &D,
    count_entries: impl AsyncFn() -> i64,
) {
    let committed = [COMPLETED, FAILED, REPLY_LOST].map(|id| (id, format!("{id} by the release")));
    let before = count_entries().await;

    // Without the release's store, only the rows know the results and the fingerprints.
    for (id, result) in &committed {
        let response = book(MemoryStore::default(), database, id, "7 €", "today").await.unwrap();
        assert_eq!(response, Answer::Ran(result.clone()));
        let error = book(MemoryStore::default(), database, id, "8 €", "today").await.unwrap_err();
        assert!(format!("{error:#}").contains("different content"), "{error:#}");
    }

    let store = SledStore::open(SledConfig::new(directory.join("store")).unwrap()).await.unwrap();
    for (id, result) in committed {
        let response = book(store.clone(), database, id, "7 €", "today").await.unwrap();
        assert_eq!(response, if id == COMPLETED { Answer::Replayed(result) } else { Answer::Ran(result) });
    }
    assert_eq!(count_entries().await, before);

    // The release's horizon shows that the missing row was not purged, so this step runs.
    let response = book(store.clone(), database, COMMIT_LOST, "7 €", "today").await.unwrap();
    assert_eq!(response, Answer::Ran(format!("{COMMIT_LOST} by today")));
    assert_eq!(count_entries().await, before + 1);
    store.close().await.unwrap();
}
