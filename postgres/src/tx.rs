//! The inbox: a handler's own writes, in one transaction with its outcome.
//!
//! The completing update is the last statement before the commit. Refused, everything is rolled back. The
//! isolation is `READ COMMITTED`, for the renewal of a lease changes the same row, and under a higher one each handler
//! that outlives a renewal would be rolled back.
//!
//! Errors of a handler's statements are `StoreError`s, so that a deadlock or a lost connection is not charged to the
//! message. A statement that takes longer than the lease is, and so is a transaction that stands idle for longer: it
//! will each time, and uncharged the handler would have its effect outside again and again. An error that can be
//! either's is charged when it comes again on a new connection.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::claim::{Claim, SettleRequest, Token};
use einmal::store::queue::Attached;
use einmal::{DedupKey, StoreError, StoreErrorKind, TransactionalStore, TxAnswer};
use futures_util::FutureExt;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Row};

use crate::cancel::{HandlerConnection, cancel_on_drop};
use crate::begin::{EarlyBegin, COMMIT_AND_BEGIN, TimeLimits, begin};
use crate::commit::{self, NOT_HELD, Statement};
use crate::error::{ErrorClass, Cause, CallError, error_class, handler_store_error};
use crate::queue::attach::AttachArguments;
use crate::queue::with_remedy;
use crate::store::{StoreInner, PostgresStore};

/// The handler's side of a transaction.
///
/// Nothing is written before [`commit`](TransactionalStore::commit); dropped without one, it is rolled back. `COMMIT` and
/// `ROLLBACK` are not the handler's to send; savepoints are. The isolation is `READ COMMITTED`: lock what you read and
/// then write, as by `SELECT … FOR UPDATE`.
///
/// The server ends a transaction that stands idle for longer than the lease, and a statement that runs for longer. Either
/// is a failure of the message, for it would be so each time: whatever else takes long, do it before the first statement,
/// or have a longer lease. Until the first statement, or the first call of [`client`](PostgresTx::client), only `max_run`
/// applies.
///
/// # Errors
/// What these methods return can be passed on with `?`. Where other transactions or the server are to blame (a deadlock,
/// a lost connection) the handler runs again uncharged; anything else is a failure of the message. Where either can be,
/// as after an internal error of the server, the handler runs once more on a new connection, and is charged from then on.
/// An error leaves the transaction of no use, unless it is rolled back to a savepoint.
pub struct PostgresTx {
    client: HandlerConnection,
    store: Arc<StoreInner>,
    key: DedupKey,
    token: Token,
    /// An error that can be either's was met before, and this is a new connection: it is the message's.
    is_suspect: bool,
    /// What went wrong first. The server says of all that follows only that something did.
    failed: Mutex<Option<StoreError>>,
    /// Since the last savepoint. It is sent with the commit, which saves a round trip.
    attached: Vec<Attached>,
    /// Whether the timeouts that end the transaction have yet to be started.
    timeouts_paused: AtomicBool,
    ended: bool,
}

impl fmt::Debug for PostgresTx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresTx").field("token", &self.token).finish_non_exhaustive()
    }
}

/// The connection goes back into the pool with the roll-back on its way: whoever gets it next comes behind it.
impl Drop for PostgresTx {
    fn drop(&mut self) {
        if !self.ended {
            let _ = self.client.batch_execute("ROLLBACK").now_or_never();
        }
    }
}

impl PostgresTx {
    /// Runs a statement, and gives the rows that it returns.
    ///
    /// # Errors
    /// See [`PostgresTx`], here and below.
    pub async fn query(&self, sql: &str, params: &[&(dyn ToSql + Sync)]) -> Result<Vec<Row>, StoreError> {
        self.run_for_handler(async {
            // A statement that stays prepared belongs to one session, which a pooler does not keep.
            if self.store.connections.pooler {
                return self.client.query(sql, params).await;
            }
            self.client.query(&self.client.prepare_cached(sql).await?, params).await
        })
        .await
    }

    /// Runs a statement, and says how many rows it touched.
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

    /// The client of `tokio-postgres`, for all else that it can: copies, streams, typed queries. Pass its errors through
    /// [`store_error`](PostgresTx::store_error), or a deadlock is a failure of the message.
    #[must_use]
    pub fn client(&self) -> &Client {
        self.resume_timeouts();
        // Nobody knows when what it is used for has ended.
        self.client.in_flight.fetch_add(1, Ordering::Relaxed);
        &self.client
    }

    /// What an error of the [client](PostgresTx::client) means. Passed on, it charges the message only where the message
    /// is to blame.
    #[must_use]
    pub fn store_error(&self, error: &tokio_postgres::Error) -> StoreError {
        // That the connection is closed says less than why.
        let error = if error.is_closed() { self.client.ended().unwrap_or(error) } else { error };
        let mut failed = self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(first) =
            failed.as_ref().filter(|_| error.code() == Some(&SqlState::IN_FAILED_SQL_TRANSACTION))
        {
            return first.clone();
        }
        self.store.connections.observe_error(error);
        let class = error_class(error);
        if class == ErrorClass::Ambiguous && !self.is_suspect {
            self.store.suspects.add(&self.key);
        }
        let counts_as_attempt = class == ErrorClass::Message || class == ErrorClass::Ambiguous && self.is_suspect;
        failed.insert(handler_store_error(error, counts_as_attempt)).clone()
    }

    /// The same for a call of this crate's own.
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

    /// Call this before any statement that can take a lock. It costs no round trip, and if it fails, so does that statement.
    fn resume_timeouts(&self) {
        if self.timeouts_paused.swap(false, Ordering::Relaxed)
            && let Some(limits) = self.client.time_limits
        {
            let _ = self.client.batch_execute(&limits.resume(&self.client.server)).now_or_never();
        }
    }

    /// A commit is never cancelled: one that waits for a standby would be seen before the standby has it.
    fn prepare_commit(&self) {
        self.resume_timeouts();
        self.client.in_flight.store(0, Ordering::Relaxed);
    }

    async fn run(&self, sql: &str) -> Result<(), CallError> {
        self.store.connections.execute_on(&self.client, sql).await
    }

    /// Sends what is attached, and `then` in the same round trip. If the first fails, the server refuses the second, or takes
    /// it for a roll-back.
    async fn after_attached<T>(&self, then: impl Future<Output = Result<T, CallError>>) -> Result<T, CallError> {
        if self.attached.is_empty() {
            return then.await;
        }
        let attach = AttachArguments::new(self.attached.iter().map(|attached| (1, attached)));
        let (sql, params) = attach.statement(&self.store);
        Box::pin(self.store.connections.after(&self.client, sql, &params, then)).await.map_err(with_remedy)?
    }

    /// `false` when another transaction was in the way and this one is rolled back.
    fn end(mut self, committed: Result<(), CallError>, early_begin: Option<EarlyBegin>) -> Result<bool, StoreError> {
        self.ended = committed.is_ok();
        self.client.early_begin = early_begin.filter(|_| self.ended);
        if self.ended && self.is_suspect {
            self.store.suspects.remove(&self.key);
        }
        match committed {
            Ok(()) => Ok(true),
            Err(failure) if failure.cause == Cause::Contended => Ok(false),
            Err(failure) => Err(self.error(failure)),
        }
    }
}

#[async_trait]
impl TransactionalStore for PostgresStore {
    type Tx = PostgresTx;

    async fn begin(&self, claim: &Claim) -> Result<PostgresTx, StoreError> {
        self.begin_for(claim, Duration::MAX).await
    }

    async fn begin_for(&self, claim: &Claim, max_run: Duration) -> Result<PostgresTx, StoreError> {
        let store = Arc::clone(&self.inner);
        let is_suspect = store.suspects.has(&claim.key);
        let client = begin(&store, claim, TimeLimits::new(claim, max_run), is_suspect)
            .await
            .map_err(|failure| failure.error)?;
        let client = cancel_on_drop(client, store.keeps_sessions());
        let (key, token, failed) = (claim.key.clone(), claim.token, Mutex::default());
        Ok(PostgresTx {
            client,
            store,
            key,
            token,
            is_suspect,
            failed,
            attached: Vec::new(),
            timeouts_paused: AtomicBool::new(true),
            ended: false,
        })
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
        commit::one(self, self, tx, claim, result).await
    }

    async fn commit_alone(&self, tx: PostgresTx) -> Result<bool, StoreError> {
        tx.prepare_commit();
        // The server takes a COMMIT after a statement that failed, and rolls back: this asks for an error.
        let committed = if tx.attached.is_empty() {
            tx.run("SELECT").await.map_err(|failure| tx.error(failure))?;
            tx.run("COMMIT").await
        } else {
            // So does what is attached.
            tx.after_attached(tx.run("COMMIT")).await
        };
        tx.end(committed, None)
    }

    async fn attach(&self, tx: &mut PostgresTx, attached: Attached) -> Result<(), StoreError> {
        if !attached.is_empty() {
            tx.attached.push(attached);
        }
        Ok(())
    }

    fn commits_many(&self) -> bool {
        true
    }

    async fn commit_many(&self, tx: PostgresTx, requests: Vec<SettleRequest>) -> Result<bool, StoreError> {
        let store = &self.inner;
        if !Arc::ptr_eq(&tx.store, store) {
            return Err(StoreError::new(
                StoreErrorKind::Misuse,
                "the transaction was begun in another store",
            ));
        }
        tx.prepare_commit();
        let early_begin = EarlyBegin::after(store, &requests);
        let commit = if early_begin.is_some() { COMMIT_AND_BEGIN } else { "COMMIT" };
        let statement = Statement::new(store, &requests);
        let (sql, params) = statement.parts(&store.sql.commits);
        match tx.after_attached(store.connections.execute_then(&tx.client, sql, &params, commit)).await {
            Err(CallError { source: Some(source), .. }) if source.code() == Some(&NOT_HELD) => {
                commit::confirm_refusal(self, &requests).await.map(|()| false)
            }
            committed => tx.end(committed.flatten().inspect(|()| store.committed(&requests)), early_begin),
        }
    }

    fn failure_of(&self, tx: &PostgresTx) -> Option<StoreError> {
        tx.failed.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sent, and not waited for. If it fails, so does all that follows, the way back to it included: each has its own name.
    async fn savepoint(&self, tx: &mut PostgresTx, number: usize) -> Result<(), StoreError> {
        // Only the first handler of a shared transaction starts without locks.
        if number > 0 {
            tx.resume_timeouts();
        }
        tx.after_attached(async { Ok(()) }).await.map_err(|failure| tx.error(failure))?;
        tx.attached.clear();
        let _ = tx.client.batch_execute(&format!("SAVEPOINT einmal_{number}")).now_or_never();
        Ok(())
    }

    async fn roll_back_to_savepoint(&self, tx: &mut PostgresTx, number: usize) -> bool {
        tx.failed = Mutex::default();
        tx.attached.clear();
        // The rollback can undo the statement that started them.
        tx.timeouts_paused = AtomicBool::new(true);
        tx.run(&format!("ROLLBACK TO einmal_{number}")).await.is_ok()
    }
}
