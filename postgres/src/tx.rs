//! The inbox on the store's own pool: [`PostgresTx`] commits a handler's writes together with its outcome.
//!
//! The update that completes the claim is the last statement before the commit. If it is refused, everything is
//! rolled back. For a transaction that inserts its outcomes first, see [`single_write`](crate::single_write).
//!
//! A handler's statements fail with a `StoreError`, so that a deadlock or a lost connection does not count as an
//! attempt. A statement that runs longer than its timeout does count, and so does a transaction that is idle for that
//! long: it would time out on every run, and the handler's external effects would repeat without end. An ambiguous
//! error counts when it recurs on a new connection.

use std::borrow::Cow;
use std::error::Error;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::__private::tx_capacity::TxCapacity;
use einmal::claim::{Claim, SettleRequest, Token};
use einmal::store::queue::QueueChanges;
use einmal::store::single_write::SingleWriteStore;
use einmal::{DedupKey, StoreError, StoreErrorKind, TransactionalStore, TxAnswer};
use futures_util::FutureExt;
use tokio::time::Instant;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Row};

use crate::ClientError;
use crate::begin::{EarlyBegin, TimeLimits, begin, commit_and_begin};
use crate::cancel::{HandlerConnection, await_commit, cancel_on_drop};
use crate::commit::{self, NOT_HELD, Statement};
use crate::error::{
    ABORTED_REMEDY, CallError, Cause, ErrorClass, error_chain, error_class, error_class_of_sqlstate,
    handler_store_error,
};
use crate::handler_error::{PROBE_TIMEOUT, as_server_error, find, join_messages, with_role_remedy};
use crate::handler_rollback::{assert_not_rolled_back, assert_outcome_not_rolled_back};
use crate::heartbeat::Heartbeat;
use crate::isolation::Isolation;
use crate::isolation::lock::begin_with_locks;
use crate::isolation::postponed::Postponed;
use crate::queue::attach::AttachArguments;
use crate::session::PooledSession;
use crate::shared_tx::{NO_GUARD, REMOVE_GUARD, add_guard};
use crate::silence::spawn_cleanup;
use crate::store::{PostgresStore, StoreInner};

/// The transaction that an inbox handler writes through.
///
/// Nothing is stored before [`commit`](TransactionalStore::commit), and dropping the transaction rolls it back. The
/// handler may use savepoints, but must not send `COMMIT` or `ROLLBACK`. The default [`Isolation`] is `READ
/// COMMITTED`, at which you must lock the rows that you read and then write, for example with `SELECT … FOR UPDATE`.
///
/// The server ends a transaction that is idle for longer than both the lease and `time_limit`, and a statement that runs
/// for longer than `time_limit`. Both count as a failed attempt, because they would recur on every run.
///
/// # Timeouts
/// `time_limit` starts when the handler has its transaction. Waiting for a connection does not count as an attempt.
/// A statement may run for `time_limit` (at least a second), or on an HTTP route for the lease. It waits for a lock
/// for nine tenths of the lease or half of `time_limit`, whichever is shorter. A lock timeout counts no attempt. If
/// the run has lasted a second, a worker's message then waits in the store until its deadline, as after
/// [`Failure::unavailable`](einmal::Failure::unavailable). A batch, a shared transaction, and a message that stays at its
/// broker run again in place, any number of times.
///
/// Your own `lock_timeout` stays in force, and so does a stricter `statement_timeout` or
/// `idle_in_transaction_session_timeout`. They are read when a connection is opened. PostgreSQL 17's
/// `transaction_timeout` applies from the first statement.
///
/// Cancelling a handler also cancels its statement. Behind a pooler, or with an [`Inbox`](crate::Inbox), the statement
/// instead holds its locks until the server ends it. A server on Linux does so a second after its client has disconnected.
///
/// # Errors
/// Return the errors of these methods with `?`. If the server or another transaction is at fault, as with a deadlock
/// or a lost connection, the handler runs again and no attempt is counted. Any other error is a failed attempt. If
/// the cause is ambiguous, as with an internal server error, the handler runs once more on a new connection, and
/// further errors count as attempts.
///
/// After an error, the transaction is unusable unless it is rolled back to a savepoint.
pub struct PostgresTx {
    /// Shared only with the heartbeat, while that runs, and with [`await_commit`].
    pub(crate) client: Arc<HandlerConnection>,
    pub(crate) store: Arc<StoreInner>,
    key: DedupKey,
    token: Token,
    /// Whether the key hit an ambiguous error before. This is then a new connection, and another such error counts as
    /// an attempt.
    is_suspect: bool,
    /// The first error. For all later statements, the server only reports that the transaction is aborted.
    first_error: Mutex<Option<StoreError>>,
    /// The queue changes since the last savepoint. They are sent with the commit, which saves a round trip.
    changes: Vec<QueueChanges>,
    pub(crate) postponed: Postponed,
    /// When its outcomes were inserted, if the transaction was begun with them.
    pub(crate) inserted_at: Option<Instant>,
    /// Whether the timeouts that end the transaction have yet to be started.
    timeouts_paused: AtomicBool,
    is_committing: AtomicBool,
    is_committed: bool,
}

impl fmt::Debug for PostgresTx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresTx").field("token", &self.token).finish_non_exhaustive()
    }
}

/// Sends the rollback without waiting for it. The next user of the connection queues behind it.
impl Drop for PostgresTx {
    fn drop(&mut self) {
        self.client.heartbeat.stop();
        if !self.store.has_session_state() {
            self.client.needs_rollback.store(!self.is_committed, Ordering::Relaxed);
        } else if !self.is_committed {
            let _ = self.client.batch_execute("ROLLBACK").now_or_never();
        }
        if *self.is_committing.get_mut() {
            spawn_cleanup(await_commit(Arc::clone(&self.client), self.store.connections.clone()));
        }
    }
}

impl PostgresTx {
    pub(crate) fn new(
        store: &Arc<StoreInner>,
        client: PooledSession,
        claim: &Claim,
        is_suspect: bool,
    ) -> Self {
        Self {
            client: Arc::new(cancel_on_drop(client, store.has_session_state())),
            store: Arc::clone(store),
            key: claim.key.clone(),
            token: claim.token,
            is_suspect,
            first_error: Mutex::default(),
            changes: Vec::new(),
            postponed: Postponed::default(),
            inserted_at: None,
            timeouts_paused: AtomicBool::new(true),
            is_committing: AtomicBool::new(false),
            is_committed: false,
        }
    }

    /// Turns a committed transaction into the one that was chained to it.
    pub(crate) fn reuse_for(&mut self, claim: &Claim) {
        self.clear_suspicion();
        (self.key, self.token) = (claim.key.clone(), claim.token);
        self.first_error = Mutex::default();
        self.changes.clear();
        self.timeouts_paused = AtomicBool::new(true);
        self.is_committing = AtomicBool::new(false);
    }

    fn clear_suspicion(&mut self) {
        if std::mem::take(&mut self.is_suspect) {
            self.store.suspects.remove(&self.key);
        }
    }

    /// Keeps the transaction open until the handler's first statement, although its idle timeout is running.
    pub(crate) fn start_heartbeat(&self, claim: &Claim, time_limit: Duration) {
        Heartbeat::start(&self.client, claim.rules.lease, time_limit);
    }

    /// Runs a statement, and returns its rows.
    ///
    /// # Errors
    /// See [`PostgresTx`].
    pub async fn query(&self, sql: &str, params: &[&(dyn ToSql + Sync)]) -> Result<Vec<Row>, StoreError> {
        self.run_for_handler(async {
            // A prepared statement belongs to one session, which a pooler does not preserve.
            if self.store.connections.pooler {
                return self.client.query(sql, params).await;
            }
            self.client.query(&self.client.prepare_cached(sql).await?, params).await
        })
        .await
    }

    /// Runs a statement, and returns the number of rows that it affected.
    ///
    /// # Errors
    /// See [`PostgresTx`].
    pub async fn execute(&self, sql: &str, params: &[&(dyn ToSql + Sync)]) -> Result<u64, StoreError> {
        self.run_for_handler(async {
            if self.store.connections.pooler {
                return self.client.execute(sql, params).await;
            }
            self.client.execute(&self.client.prepare_cached(sql).await?, params).await
        })
        .await
    }

    /// Returns the underlying `tokio-postgres` client, for features such as `COPY`, streams and typed queries.
    /// Convert its errors with [`store_error`](PostgresTx::store_error).
    #[must_use]
    pub fn client(&self) -> &Client {
        self.resume_timeouts();
        // There is no way to know when the caller's statements finish, so one always counts as running.
        self.client.in_flight.fetch_add(1, Ordering::Relaxed);
        &self.client
    }

    /// Converts an error from the [client](PostgresTx::client). If the handler returns the converted error, that
    /// counts as an attempt only if the message is at fault.
    #[must_use]
    pub fn store_error(&self, error: &tokio_postgres::Error) -> StoreError {
        // Prefer the server's reason for closing the connection to the bare "connection closed".
        let error = if error.is_closed() { self.client.close_reason().unwrap_or(error) } else { error };
        let mut first_error = self.first_error.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(first) =
            first_error.as_ref().filter(|_| error.code() == Some(&SqlState::IN_FAILED_SQL_TRANSACTION))
        {
            return match first.kind() {
                StoreErrorKind::Misuse => StoreError::new(first.kind(), format!("{first}; {ABORTED_REMEDY}")),
                _ => first.clone(),
            };
        }
        self.store.connections.observe_error(error);
        first_error.insert(handler_store_error(error, self.counts_as_attempt(error_class(error)))).clone()
    }

    /// Also remembers an ambiguous error, so that the next one counts.
    fn counts_as_attempt(&self, class: ErrorClass) -> bool {
        if class == ErrorClass::Ambiguous && !self.is_suspect {
            self.store.suspects.add(&self.key);
        }
        class == ErrorClass::Message || class == ErrorClass::Ambiguous && self.is_suspect
    }

    /// Like [`store_error`](Self::store_error), for a call that this crate made.
    fn error(&self, failure: CallError) -> StoreError {
        failure.source.map_or(failure.error, |source| self.store_error(&source))
    }

    async fn run_for_handler<T>(
        &self,
        call: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T, StoreError> {
        self.resume_timeouts();
        self.client.in_flight.fetch_add(1, Ordering::Relaxed);
        let response = call.await;
        self.client.in_flight.fetch_sub(1, Ordering::Relaxed);
        response.map_err(|error| self.store_error(&error))
    }

    /// Starts the paused timeouts. Call this before any statement that can take a lock. It costs no round trip, and
    /// if it fails, so does that statement.
    fn resume_timeouts(&self) {
        if !self.timeouts_paused.swap(false, Ordering::Relaxed) {
            return;
        }
        self.client.heartbeat.stop();
        if let Some(limits) = self.client.time_limits.filter(|limits| limits.has_paused(&self.client.server))
        {
            let _ = self.client.batch_execute(&limits.resume(&self.client.server)).now_or_never();
        }
    }

    /// Starts the timeouts and disables cancellation. A commit that is cancelled while it waits for a standby would
    /// become visible before the standby has it.
    pub(crate) fn prepare_commit(&self) {
        self.resume_timeouts();
        self.client.in_flight.store(0, Ordering::Relaxed);
        self.is_committing.store(true, Ordering::Relaxed);
    }

    async fn run(&self, sql: &str) -> Result<(), CallError> {
        self.store.connections.execute_on(&self.client, sql).await
    }

    /// Returns the [number](crate::handler_rollback) of this transaction, if it has one.
    fn number(&self) -> Option<String> {
        (self.inserted_at.is_none() && self.store.has_session_state())
            .then(|| self.client.tx_number.to_string())
    }

    /// Sends the queue changes and the statement in `then` in one round trip. If the changes fail, the server refuses
    /// that statement, or treats a `COMMIT` as a rollback.
    pub(crate) async fn send_changes_then<T>(
        &self,
        then: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        if self.changes.is_empty() {
            return then.await;
        }
        let attach = AttachArguments::new(self.changes.iter().map(|changes| (1, changes)));
        let number = self.number();
        let key = self.key.encode();
        let token = self.token.as_bytes().as_slice();
        let (sql, mut params) = attach.statement(&self.store);
        let mut sql = Cow::Borrowed(sql);
        let index = params.len() + 1;
        // The statement ends with a `RETURNING` or `FROM` list, and either can take a function call.
        if number.is_some() {
            params.push((&number, Type::TEXT));
            sql = format!("{sql}, {}", assert_not_rolled_back(index)).into();
        } else if self.inserted_at.is_some() {
            params.push((&key, Type::BYTEA));
            params.push((&token, Type::BYTEA));
            sql = format!("{sql}, {}", assert_outcome_not_rolled_back(&self.store.names, index)).into();
        }
        Box::pin(self.store.connections.send_then(&self.client, &sql, &params, then)).await?
    }

    /// Finishes the transaction. Returns `false` if it was rolled back because of a conflict with another
    /// transaction.
    pub(crate) async fn end(
        mut self,
        committed: Result<(), CallError>,
        early_begin: Option<EarlyBegin>,
    ) -> Result<bool, StoreError> {
        let is_unanswered = committed.as_ref().is_err_and(|failure| failure.cause == Cause::Connection);
        self.is_committing = AtomicBool::new(is_unanswered);
        if let Err(failure) = committed {
            return match failure.cause {
                Cause::Contended => Ok(false),
                _ => Err(with_role_remedy(self.error(failure))),
            };
        }
        self.clear_suspicion();
        // The heartbeat has stopped, so the connection is no longer shared.
        if let Some(client) = Arc::get_mut(&mut self.client) {
            client.tx_number += i64::from(early_begin.is_some());
            client.early_begin = early_begin;
            self.is_committed = true;
        }
        if !self.postponed.is_empty() {
            let send = Box::pin(std::mem::take(&mut self.postponed).send(Arc::clone(&self.store)));
            drop(self);
            send.await;
        }
        Ok(true)
    }
}

#[async_trait]
impl TransactionalStore for PostgresStore {
    type Tx = PostgresTx;

    async fn begin(&self, claim: &Claim) -> Result<PostgresTx, StoreError> {
        self.begin_for(claim, Duration::MAX).await
    }

    async fn begin_for(&self, claim: &Claim, time_limit: Duration) -> Result<PostgresTx, StoreError> {
        self.begin_for_many(claim, &[], time_limit).await
    }

    async fn begin_for_many(
        &self,
        first: &Claim,
        others: &[&Claim],
        time_limit: Duration,
    ) -> Result<PostgresTx, StoreError> {
        let store = &self.inner;
        let is_suspect = self.inner.suspects.has(&first.key);
        if store.isolation > Isolation::ReadCommitted {
            let locked = Box::pin(begin_with_locks(store, first, others, time_limit, is_suspect)).await;
            // Work whose claim is not held needs no lock: it commits without an outcome, or is refused.
            if let Some(client) = locked.map_err(|failure| failure.error)? {
                let tx = PostgresTx::new(store, client, first, is_suspect);
                tx.start_heartbeat(first, time_limit);
                return Ok(tx);
            }
        }
        let begun = begin(store, first, TimeLimits::new(first, time_limit), is_suspect).await;
        Ok(PostgresTx::new(store, begun.map_err(|failure| failure.error)?, first, is_suspect))
    }

    fn tx_capacity(&self) -> Option<&TxCapacity> {
        Some(&self.inner.tx_capacity)
    }

    fn single_write(&self) -> Option<&dyn SingleWriteStore<Tx = PostgresTx>> {
        Some(self)
    }

    async fn commit(
        &self,
        tx: PostgresTx,
        claim: &Claim,
        result: Option<Bytes>,
    ) -> Result<TxAnswer, StoreError> {
        if tx.token != claim.token {
            return Err(StoreError::new(
                StoreErrorKind::Misuse,
                "the transaction was begun for another claim",
            ));
        }
        commit::single_outcome(self, claim, result, move |requests| self.commit_many(tx, requests)).await
    }

    async fn commit_alone(&self, tx: PostgresTx) -> Result<bool, StoreError> {
        tx.prepare_commit();
        // After a failed statement, the server accepts a COMMIT and silently rolls back. The `SELECT` fails instead.
        let committed = if tx.changes.is_empty() {
            tx.run("SELECT").await.map_err(|failure| tx.error(failure))?;
            tx.run("COMMIT").await
        } else {
            // The statement for the queue changes serves the same purpose.
            tx.send_changes_then(tx.run("COMMIT")).await
        };
        tx.end(committed, None).await
    }

    async fn attach(&self, tx: &mut PostgresTx, mut changes: QueueChanges) -> Result<(), StoreError> {
        tx.postponed.take_removal(self.inner.isolation, &mut changes);
        if !changes.is_empty() {
            tx.changes.push(changes);
        }
        Ok(())
    }

    fn commits_many(&self) -> bool {
        true
    }

    async fn commit_many(
        &self,
        mut tx: PostgresTx,
        mut requests: Vec<SettleRequest>,
    ) -> Result<bool, StoreError> {
        let store = &self.inner;
        if !Arc::ptr_eq(&tx.store, store) {
            return Err(StoreError::new(
                StoreErrorKind::Misuse,
                "the transaction was begun in another store",
            ));
        }
        tx.prepare_commit();
        tx.postponed.take_start(store.isolation, &mut requests);
        let early_begin = EarlyBegin::after(store, &requests).filter(|_| tx.client.try_chain());
        let chained = early_begin.as_ref().map(|_| commit_and_begin(&tx.client));
        let commit = chained.as_deref().unwrap_or("COMMIT");
        let statement = Statement::new(store, &requests);
        let number = tx.number();
        let (sql, mut params) = statement.sql_and_params(&store.sql.commits);
        params.push((&number, Type::TEXT));
        match tx.send_changes_then(store.connections.execute_then(&tx.client, sql, &params, commit)).await {
            Err(CallError { source: Some(source), .. }) if source.code() == Some(&NOT_HELD) => {
                commit::confirm_refusal(self, &requests).await.map(|()| false)
            }
            committed => {
                tx.end(committed.flatten().inspect(|()| store.remember_committed(&requests)), early_begin)
                    .await
            }
        }
    }

    async fn check_tx(&self, tx: &mut PostgresTx, _: &Claim) -> Result<(), StoreError> {
        tx.run_for_handler(tx.client.batch_execute(commit::CHECK)).await
    }

    async fn __private_diagnose(
        &self,
        tx: &mut PostgresTx,
        _: &Claim,
        error: &(dyn Error + Send + Sync + 'static),
    ) -> Option<StoreError> {
        if let Some((ClientError::Server { state, .. }, text)) = find(error, as_server_error) {
            // The error can also come from another database, for which this store must not be blamed.
            let probed = tokio::time::timeout(PROBE_TIMEOUT, tx.client.batch_execute("SELECT")).await;
            let is_usable = matches!(probed, Ok(Ok(())));
            return Some(match is_usable || tx.counts_as_attempt(error_class_of_sqlstate(&state)) {
                true => StoreError::new(StoreErrorKind::Misuse, text),
                false if state == SqlState::T_R_SERIALIZATION_FAILURE.code() => StoreError::conflict(text),
                false if state == SqlState::LOCK_NOT_AVAILABLE.code() => StoreError::lock_timeout(text),
                false => StoreError::new(StoreErrorKind::Unavailable, text),
            });
        }
        if !self.failure_of(tx).map_or(tx.client.is_closed(), |error| error.is_retryable()) {
            return None;
        }
        // The handler may have recovered from that error by rolling back to a savepoint.
        let probe =
            tokio::time::timeout(PROBE_TIMEOUT, tx.run_for_handler(tx.client.batch_execute("SELECT")));
        let cause = probe.await.ok()?.err()?;
        let text = join_messages([error_chain(error), cause.to_string()].into_iter());
        Some(cause.reworded(text))
    }

    /// Sends the statement without waiting for it. If it fails, so does every later statement.
    async fn __private_add_guard(&self, tx: &mut PostgresTx) -> Result<(), StoreError> {
        let _ = tx.client.batch_execute(&add_guard()).now_or_never();
        Ok(())
    }

    async fn __private_remove_guard(&self, tx: &mut PostgresTx) -> Result<bool, StoreError> {
        match tx.run(REMOVE_GUARD).await {
            Ok(()) => Ok(true),
            Err(CallError { source: Some(source), .. }) if source.code() == Some(&NO_GUARD) => Ok(false),
            Err(failure) => Err(tx.error(failure)),
        }
    }

    fn failure_of(&self, tx: &PostgresTx) -> Option<StoreError> {
        tx.first_error.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sends the savepoint without waiting for it. If it fails, so does every later statement, including the rollback
    /// to it, because each savepoint has a unique name.
    async fn savepoint(&self, tx: &mut PostgresTx, number: usize) -> Result<(), StoreError> {
        // Only the first handler of a shared transaction starts without locks.
        if number > 0 {
            tx.resume_timeouts();
        }
        tx.send_changes_then(async { Ok(()) })
            .await
            .map_err(|failure| with_role_remedy(tx.error(failure)))?;
        tx.changes.clear();
        let _ = tx.client.batch_execute(&format!("SAVEPOINT einmal_{number}")).now_or_never();
        Ok(())
    }

    async fn roll_back_to_savepoint(&self, tx: &mut PostgresTx, number: usize) -> bool {
        tx.first_error = Mutex::default();
        tx.changes.clear();
        // This can drop earlier removals too, which is safe.
        tx.postponed = Postponed::default();
        // The rollback can undo the statement that started the timeouts.
        tx.timeouts_paused = AtomicBool::new(true);
        tx.run(&format!("ROLLBACK TO einmal_{number}")).await.is_ok()
    }
}
