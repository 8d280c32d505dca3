//! The remedy for prepared statements that a schema change has made stale. The inbox and transactional steps share it.
//!
//! After an error that such a statement can cause, each transaction first checks its session for older statements. It
//! then clears the client's cache. If statements remain, as they do behind a pooler, it ends the session.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;

/// The message of the usual error, for callers that have lost its type.
pub const STALE_PLAN: &str = "cached plan must not change result type";

/// Returns whether a prepared statement can cause this SQLSTATE if it predates a change to a table or type, or if the
/// session has lost it.
#[must_use]
pub fn may_be_stale(state: &str) -> bool {
    ["0A000", "26000", "42804", "42P05", "XX000"].contains(&state)
}

/// Returns an SQL condition that is true if the session has a statement that is older than `micros`.
#[must_use]
pub fn has_older_statements(micros: impl std::fmt::Display) -> String {
    format!(
        "EXISTS (
            SELECT FROM pg_prepared_statements
            WHERE NOT from_sql AND prepare_time < clock_timestamp() - {micros} * interval '1 microsecond'
        )"
    )
}

/// The last time that a handler hit an error that a stale prepared statement can cause.
#[derive(Debug, Default)]
pub struct StaleStatements(Mutex<Option<Instant>>);

impl StaleStatements {
    /// How long connections are checked after such an error, because the check has a cost. A connection that stays
    /// unused for longer only causes one more error.
    const CHECKED_FOR: Duration = Duration::from_secs(600);

    /// Records such an error.
    pub fn report(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    /// Returns the age above which a prepared statement may be stale, or `None` if there was no recent error.
    pub fn min_age(&self) -> Option<Duration> {
        let reported = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        reported.map(|at| at.elapsed()).filter(|age| *age < Self::CHECKED_FOR)
    }
}

/// Ends the session of `tx`, so that the pool opens a new one. `execute` returns whether its statement succeeded.
///
/// A 1 ms idle timeout makes the server end the session, which unlike `pg_terminate_backend` needs no privilege. Closing
/// the connection from the client would leave the server's session open behind a pooler.
pub async fn end_session<Tx>(
    mut tx: Tx,
    execute: for<'a> fn(&'a mut Tx, &'static str) -> BoxFuture<'a, bool>,
) {
    for _ in 0..10 {
        if !execute(&mut tx, "SET LOCAL idle_in_transaction_session_timeout = 1").await {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
