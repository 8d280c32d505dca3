//! Beginning a handler's transaction on the user's pool.
//!
//! The pool knows nothing of switchovers or schema changes, and would keep handing out the same unusable connection.
//! So the statement that sets the timeouts also checks the connection, and an unusable one is replaced.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use einmal::claim::{Claim, Token};
use einmal::{StoreError, StoreErrorKind};
use futures_util::FutureExt;
use futures_util::future::maybe_done;
use scopeguard::ScopeGuard;
use tokio::time::Instant;
use tokio_postgres::error::SqlState;

use super::errors::{POOL_REMEDY, explain};
use super::statements::{FirstStatements, LIMIT_PARAMS};
use super::{ClientError, Inbox, TxPool};
use crate::begin::TimeLimits;
use crate::error::error_chain;
use crate::isolation::Isolation;
use crate::pool::GRACE;
use crate::server::{DATABASE, database_in};
use crate::silence::spawn_cleanup;
use crate::single_write::sql::{NOT_OPEN, needs_claim};
use crate::stale::end_session;

pub(super) const READ_ONLY: &str = "the pool's transactions are read-only: check that its address leads to the primary, \
    and its default_transaction_read_only";
const OTHER_SERVER: &str = "the pool leads to another server than the store: after a switchover, both addresses must lead to the new primary";

pub(super) type SelectStatement = fn(&FirstStatements) -> &String;

/// Pauses the idle and transaction timeouts. They are not needed before the first statement, because the transaction
/// holds no lock until then. A transaction that begins with locks has a paused timeout of 0, and is never paused.
const PAUSE_TIMEOUTS: &str = "SELECT set_config('einmal.idle_timeout', current_setting('idle_in_transaction_session_timeout'), true),
        set_config('einmal.transaction_timeout', coalesce(current_setting('transaction_timeout', true), '0'), true);
    SELECT set_config('idle_in_transaction_session_timeout', current_setting('einmal.paused_idle_timeout'), true),
        CASE WHEN current_setting('einmal.transaction_timeout') <> '0' THEN set_config('transaction_timeout', '0', true) END
    WHERE current_setting('einmal.paused_idle_timeout') <> '0'";
const RESUME_TIMEOUTS: &str =
    "SELECT set_config('idle_in_transaction_session_timeout', current_setting('einmal.idle_timeout'), true),
    CASE WHEN current_setting('einmal.transaction_timeout') <> '0' THEN
        set_config('transaction_timeout', current_setting('einmal.transaction_timeout'), true) END";

const IS_OLDER_SESSION: &str = "SELECT 1 FROM pg_stat_activity
    WHERE pid = pg_backend_pid() AND backend_start < clock_timestamp() - $1::text::int8 * interval '1 microsecond'";

/// What a handler's transaction needs to know about its first claim.
#[derive(Clone, Copy)]
pub(super) struct Attempt {
    token: Token,
    limits: TimeLimits,
    is_retry: bool,
}

impl Attempt {
    pub(super) fn new(claim: &Claim, time_limit: Duration) -> Self {
        Self {
            token: claim.token,
            limits: TimeLimits::new(claim, time_limit),
            is_retry: claim.counters.failures > 0,
        }
    }
}

pub(super) fn pause_timeouts<P: TxPool>(tx: &mut P::Tx) {
    P::pause_until_next_use(tx, PAUSE_TIMEOUTS, RESUME_TIMEOUTS);
}

impl<P: TxPool> Inbox<P> {
    /// Begins a transaction and runs `sql` in it. Returns the transaction and the statement's row count.
    pub(super) async fn begin_with(
        &self,
        sql: String,
        params: Vec<String>,
    ) -> Result<(P::Tx, u64), StoreError> {
        let pool = Arc::clone(&self.pool);
        self.shielded(async move {
            let mut tx = begin_on(&pool, Isolation::ReadCommitted).await?;
            P::execute(&mut tx, &sql, &params).await.map(|rows| (tx, rows)).map_err(error_text::<P>)
        })
        .await
    }

    pub(super) async fn begin_for_handler(&self, attempt: Attempt) -> Result<P::Tx, StoreError> {
        let inbox = self.clone();
        let mut tx = self.shielded(async move { inbox.find_usable_connection(attempt).await }).await?;
        pause_timeouts::<P>(&mut tx);
        Ok(tx)
    }

    /// Begins a transaction whose first statement sets the timeouts and locks records. Returns it with that statement's
    /// row count, or `None` if the records were contended or the connection had to be repaired.
    pub(super) async fn begin_with_locks(
        &self,
        statement: SelectStatement,
        params: Vec<String>,
        attempt: Attempt,
    ) -> Result<Option<(P::Tx, u64)>, StoreError> {
        let limits = attempt.limits;
        let inbox = self.clone();
        let started = Instant::now();
        self.shielded(async move {
            let mut tx = inbox.open(attempt).await?;
            let (first, limit_params) = inbox.first_statements(limits.never_paused());
            let params = Vec::from_iter(limit_params.into_iter().chain(params));
            let error = match P::execute(&mut tx, statement(first), &params).await {
                Ok(rows) => return Ok(Some((tx, rows))),
                Err(error) => explain::<P>(&error),
            };
            let state = if let ClientError::Server { state, .. } = &error { state.as_str() } else { "" };
            if [NOT_OPEN.code(), SqlState::READ_ONLY_SQL_TRANSACTION.code()].contains(&state) {
                // The checks can't run in the aborted transaction.
                P::execute(&mut tx, "ROLLBACK AND CHAIN", &[]).await.map_err(error_text::<P>)?;
                inbox.check_connection(tx, limits, started).await?;
            } else if !needs_claim(state) {
                // As in `set_limits`, the statement may be stale.
                let _ = P::clear_statement_cache(&mut tx).await;
                return Err(error.to_string());
            }
            Ok(None)
        })
        .await
    }

    /// Runs `begin`, and closes a connection that has gone silent. No failure here counts as an attempt.
    ///
    /// If this is cancelled, `begin` continues as a task, because a client that is cancelled during `BEGIN` returns the
    /// connection with its transaction open.
    async fn shielded<T: Send + 'static>(
        &self,
        begin: impl Future<Output = Result<T, String>> + Send + 'static,
    ) -> Result<T, StoreError> {
        let connections = self.store.inner.connections.clone();
        let pool = Arc::clone(&self.pool);
        let timeout = connections.timeout;
        let begin = async move {
            let begun = AssertUnwindSafe(begin).catch_unwind().await;
            begun.unwrap_or_else(|_| Err("the pool or one of its hooks panicked".to_owned()))
        };
        let mut begin = Box::pin(maybe_done(begin));
        let call = Box::pin(async move {
            if connections.responds_in_time(&mut begin).await {
                return begin.as_mut().take_output();
            }
            P::__private_close(begin);
            // A busy pool has no idle connections, and each silent one would cost another timeout.
            pool.__private_close_idle();
            None
        });
        let mut call = scopeguard::guard(call, |call| spawn_cleanup(call.map(drop)));
        let response = tokio::time::timeout(timeout + GRACE, &mut *call).await;
        if response.is_ok() {
            drop(ScopeGuard::into_inner(call));
        }
        // sqlx retries a refused connection until its timeout, and then does not reveal the refusal.
        let or_refused = |reason: &str| {
            let remedy = &self.store.inner.connections.limit_remedy;
            format!("{reason}. If the server refuses connections instead, note that {remedy}")
        };
        let reason = match response.ok().flatten() {
            Some(Ok(begun)) => return Ok(begun),
            Some(Err(reason)) if reason.contains(POOL_REMEDY) => or_refused(&reason),
            Some(Err(reason)) => reason,
            None => or_refused(&format!("no connection responded within {timeout:?}")),
        };
        Err(StoreError::new(
            StoreErrorKind::Unavailable,
            format!("the pool could not begin a transaction: {reason}"),
        ))
    }

    async fn find_usable_connection(&self, attempt: Attempt) -> Result<P::Tx, String> {
        let started = Instant::now();
        while started.elapsed() < self.store.inner.connections.timeout {
            let tx = self.open(attempt).await?;
            if let Some(tx) = self.check_connection(tx, attempt.limits, started).await? {
                return Ok(tx);
            }
        }
        Err("its connections are being replaced after a switchover or a schema change".to_owned())
    }

    /// Returns an empty transaction, on a spare connection or on one from the pool.
    async fn open(&self, attempt: Attempt) -> Result<P::Tx, String> {
        let mut tx = if self.capacity.is_direct(attempt.token) {
            let (tx, acquired_at) = match self.take_spare(attempt.token).await {
                Some(spare) => spare,
                None => (self.begin_on_pool().await?, Instant::now()),
            };
            self.spares.record_use(attempt.token, acquired_at);
            tx
        } else {
            self.return_spare();
            self.begin_on_pool().await?
        };
        // The handler may have failed on a stale statement without passing the client's error on.
        if attempt.is_retry {
            P::clear_statement_cache(&mut tx).await.map_err(error_text::<P>)?;
        }
        Ok(tx)
    }

    async fn begin_on_pool(&self) -> Result<P::Tx, String> {
        let begun = begin_on(&self.pool, self.store.inner.isolation).await;
        match &begun {
            Ok(_) => self.capacity.record_connected(),
            Err(error) if may_be_busy_pool(error) => {}
            Err(error) => self.capacity.record_connect_failure(error),
        }
        begun
    }

    /// Sets the timeouts of `tx`, and repairs its connection if necessary. Returns `None` if it was closed instead.
    async fn check_connection(
        &self,
        mut tx: P::Tx,
        limits: TimeLimits,
        started: Instant,
    ) -> Result<Option<P::Tx>, String> {
        if self.set_limits(&mut tx, limits).await? {
            return Ok(Some(tx));
        }
        let wrong_server = self.wrong_server(&mut tx).await?;
        if wrong_server.is_none() {
            P::execute(&mut tx, "DISCARD PLANS", &[]).await.map_err(error_text::<P>)?;
            P::clear_statement_cache(&mut tx).await.map_err(error_text::<P>)?;
            if self.set_limits(&mut tx, limits).await? {
                return Ok(Some(tx));
            }
        }
        let is_old =
            selects_row::<P>(&mut tx, IS_OLDER_SESSION, &[started.elapsed().as_micros().to_string()]).await;
        // A server may refuse `pg_stat_activity`, and the session must still end.
        if is_old.is_err() {
            P::execute(&mut tx, "ROLLBACK AND CHAIN", &[]).await.map_err(error_text::<P>)?;
        }
        end_session(tx, |tx, sql| Box::pin(async move { P::execute(tx, sql, &[]).await.is_ok() })).await;
        // Even a new connection is unusable, so opening another one would not help.
        if let Some(reason) = wrong_server.filter(|_| is_old != Ok(true)) {
            // The store, and not the pool, may be the one that is still connected to the old primary.
            if reason == OTHER_SERVER {
                self.store.inner.connections.reconnect_all();
            }
            return Err(reason.to_owned());
        }
        Ok(None)
    }

    /// Returns the statements that check what must be checked now, and the parameters that they begin with.
    pub(super) fn first_statements(&self, limits: TimeLimits) -> (&FirstStatements, [String; LIMIT_PARAMS]) {
        let stale_age = self.stale.min_age();
        let params = [
            limits.idle.to_string(),
            limits.statement.to_string(),
            limits.lock.to_string(),
            limits.paused_idle.to_string(),
            database_in(&self.store.inner.connections.current_server.get()).to_owned(),
            stale_age.map(|age| age.as_micros().to_string()).unwrap_or_default(),
        ];
        (if stale_age.is_some() { &self.sql.first_if_stale } else { &self.sql.first }, params)
    }

    /// Sets the transaction's timeouts. Returns `false` if the connection is not usable.
    async fn set_limits(&self, tx: &mut P::Tx, limits: TimeLimits) -> Result<bool, String> {
        let (first, params) = self.first_statements(limits);
        let is_set = selects_row::<P>(tx, &first.set_limits, &params).await;
        if is_set.is_err() {
            // This statement can be stale too, as after a `DEALLOCATE ALL`. The first error is the one to report.
            let _ = P::clear_statement_cache(tx).await;
        }
        is_set
    }

    /// Returns the reason why the connection's server cannot accept the handler's writes, if there is one.
    async fn wrong_server(&self, tx: &mut P::Tx) -> Result<Option<&'static str>, String> {
        if !selects_row::<P>(tx, &self.sql.is_writable, &[]).await? {
            return Ok(Some(READ_ONLY));
        }
        let server = self
            .store
            .inner
            .connections
            .identify_server()
            .await
            .map_err(|failure| error_chain(&failure.error))?;
        let (sql, params) = is_server(&server);
        Ok((!selects_row::<P>(tx, &sql, &params).await?).then_some(OTHER_SERVER))
    }
}

/// Begins a transaction, at the pool's own level unless `isolation` is above `READ COMMITTED`. This may be cancelled,
/// because the call of a client that can't close its connection runs as a task.
async fn begin_on<P: TxPool>(pool: &Arc<P>, isolation: Isolation) -> Result<P::Tx, String> {
    let pool = Arc::clone(pool);
    let begin = async move {
        let is_raised = isolation > Isolation::ReadCommitted;
        let begin = if is_raised { pool.begin_with_isolation(isolation) } else { pool.begin() };
        begin.await.map_err(error_text::<P>)
    };
    if P::__private_is_closable() {
        begin.await
    } else {
        tokio::spawn(begin).await.map_err(|ended| error_chain(&ended))?
    }
}

/// Returns whether `error` can mean that all connections are in use. Every pool reports that as a timeout, but each has
/// its own type of error.
fn may_be_busy_pool(error: &str) -> bool {
    let error = error.to_ascii_lowercase();
    error.contains("timed out") || error.contains("timeout")
}

/// Returns a query and its parameters. It selects a row if the connection leads to the database that has `identity`.
pub(super) fn is_server(identity: &str) -> (String, Vec<String>) {
    (format!("SELECT 1 WHERE {DATABASE} = $1"), vec![database_in(identity).to_owned()])
}

async fn selects_row<P: TxPool>(tx: &mut P::Tx, sql: &str, params: &[String]) -> Result<bool, String> {
    P::execute(tx, sql, params).await.map(|rows| rows > 0).map_err(error_text::<P>)
}

fn error_text<P: TxPool>(error: P::Error) -> String {
    explain::<P>(&error).to_string()
}
