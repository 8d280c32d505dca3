//! Counts the requests that a step sends to its database for one message, because each costs a round trip.

use std::sync::Arc;
use std::time::Duration;

use einmal_app::Policy;
use einmal_app::testing::Outcome::Handled;
use einmal_services::Url;
use einmal_test_support::logs::Logs;
use einmal_test_support::requests::RequestCounter;
use einmal_test_support::service::until;
use sqlx::ConnectOptions;
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions};

use super::pools::{self, Pool};
use super::rig::{BOOK, Kind, Replica, Rig, create_tables};

/// Asserts that there is one request for each of `parts`, which contains it.
#[track_caller]
fn assert_requests(requests: &[String], parts: &[&str]) {
    let is_match = requests.iter().zip(parts).all(|(request, part)| request.contains(part));
    assert!(is_match && requests.len() == parts.len(), "expected {parts:?}, but got {requests:#?}");
}

pub(super) async fn message_takes_a_fixed_number_of_requests(rig: &Rig) {
    // A ping and a prepared statement have no text.
    const PING: &str = "";
    const QUERY: &str = "";
    const SAVE: &str = "";
    let Url { host, port, .. } = Url::parse(&rig.url).unwrap();
    let upstream = format!("{host}:{}", port.unwrap());
    let counter = RequestCounter::start(&upstream).await;
    let pool = pools::connect(rig.version, &rig.url.replace(&upstream, &counter.address().to_string()), 1);
    let replica = Replica::new(&pool, Policy::default());
    let mut requests = Vec::new();
    // The first message connects, and prepares the statements.
    for id in ["a", "b"] {
        assert_eq!(replica.deliver(id, &[BOOK]).await, Handled);
        until("the connection to return to the pool", || pool.idle() == 1).await;
        requests = counter.take();
    }
    // `QUERY` and `BOOK` are the function's own. The step does not wait for what follows its commit.
    let end: &[_] = if rig.kind == Kind::MySql { &["COMMIT", PING] } else { &[PING] };
    let start = [PING, "BEGIN", "INSERT INTO einmal_step_results", QUERY, BOOK];
    let has_result = pools::HAS_RESULT.get();
    let commit: &[_] = if has_result { &[SAVE, "COMMIT"] } else { &["COMMIT"] };
    assert_requests(&requests, &[&start, commit, end].concat());
    // sqlx and servers log the text of statements, so a result must be a parameter.
    assert_eq!(requests.concat().contains("SET value = x'"), !has_result);
}

/// SQLite has no requests, so this reads the log of sqlx, which omits `BEGIN` and `COMMIT`.
#[tokio::test]
async fn message_takes_a_fixed_number_of_calls_to_sqlite() {
    const MARK: &str = "SELECT 'mark'";
    let (folder, logs, warn) = (tempfile::tempdir().unwrap(), Logs::warnings(), "warn".parse().unwrap());
    let options = SqliteConnectOptions::new()
        .filename(folder.path().join("steps"))
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal)
        .log_statements(warn)
        .log_slow_statements(warn, Duration::MAX);
    let pool: Arc<dyn Pool> =
        Arc::new(SqlitePoolOptions::new().max_connections(1).connect_lazy_with(options));
    create_tables(&*pool).await;
    let replica = Replica::new(&pool, Policy::default());
    for id in ["a", "b"] {
        assert_eq!(replica.deliver(id, &[BOOK]).await, Handled);
        pool.execute(MARK).await;
    }
    until("both marks to be logged", || logs.count(&[MARK]) == 2).await;
    // The pools of other tests warn only of slow statements.
    let lines = logs.lines(&["sqlx::query"]).into_iter().filter(|line| !line.contains("slow statement"));
    let calls: Vec<_> = lines
        .skip_while(|line| !line.contains(MARK))
        .skip(1)
        .take_while(|line| !line.contains(MARK))
        .collect();
    let lock = "INSERT INTO einmal_step_results";
    assert_requests(&calls, &["pragma_synchronous", lock, "SELECT count", BOOK, "RELEASE", "UPDATE"]);
}
