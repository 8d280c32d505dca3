//! The inbox: a handler's own writes, in one transaction with its outcome.
//!
//! The inbox: the completing update is the last statement before the commit. Refused, everything is rolled back. The
//! isolation is `READ COMMITTED`, for the renewal of a lease changes the same row, and under a higher one each handler
//! that outlives a renewal would be rolled back.
//!
//! Errors of a handler's statements are `StoreError`s, so that a deadlock or a lost connection is not charged to the
//! message. A statement that takes longer than the lease is, and so is a transaction that stands idle for longer: it
//! will each time, and uncharged the handler would have its effect outside again and again. An error that can be
//! either's is charged when it comes again on a new connection.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use bytes::Bytes;
use einmal::claim::{Claim, SettleAnswer, SettleRequest, Token, Verb};
use einmal::{DedupKey, StoreError, StoreErrorKind, TransactionalStore, TxAnswer};
use futures_util::FutureExt;
use scopeguard::ScopeGuard;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Row};

use crate::error::{Blame, Cause, Trouble, blame, of_handler};
use crate::session::Object;
use crate::settle::settle_in;
use crate::store::{Inner, PostgresStore};

/// PostgreSQL's longest time-out.
const MOST_MILLIS: u128 = i32::MAX as u128;

/// The handler's side of a transaction.
///
/// Nothing is written before [`commit`](TransactionalStore::commit); dropped without one, it is rolled back. `COMMIT` and
/// `ROLLBACK` are not the handler's to send; savepoints are. The isolation is `READ COMMITTED`: lock what you read and
/// then write, as by `SELECT … FOR UPDATE`.
///
/// The server ends a transaction that stands idle for longer than the lease, and a statement that runs for longer. Either
/// is a failure of the message, for it would be so each time: whatever else takes long, do it before the first statement,
/// or have a longer lease.
///
/// # Errors
/// What these methods return can be passed on with `?`. Where other transactions or the server are to blame (a deadlock,
/// a lost connection) the handler runs again uncharged; anything else is a failure of the message. Where either can be,
/// as after an internal error of the server, the handler runs once more on a new connection, and is charged from then on.
/// An error leaves the transaction of no use, unless it is rolled back to a savepoint.
pub struct PostgresTx {
    client: Object,
    store: Arc<Inner>,
    key: DedupKey,
    token: Token,
    /// An error that can be either's was met before, and this is a new connection: it is the message's.
    again: bool,
    /// What went wrong first. The server says of all that follows only that something did.
    failed: Mutex<Option<StoreError>>,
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
        self.told(async {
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
        self.told(async {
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
        self.store.connections.saw(error);
        let blame = blame(error);
        if blame == Blame::Unclear && !self.again {
            self.store.doubts.add(&self.key);
        }
        let charged = blame == Blame::Message || blame == Blame::Unclear && self.again;
        failed.insert(of_handler(error, charged)).clone()
    }

    /// The same for a call of this crate's own.
    fn error(&self, trouble: Trouble) -> StoreError {
        trouble.said.map_or(trouble.error, |said| self.store_error(&said))
    }

    async fn told<T>(
        &self,
        call: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T, StoreError> {
        call.await.map_err(|error| self.store_error(&error))
    }

    async fn run(&self, sql: &str) -> Result<(), Trouble> {
        self.store.connections.execute_on(&self.client, sql).await
    }

    /// `false` when another transaction was in the way and this one is rolled back.
    async fn commit(mut self) -> Result<bool, StoreError> {
        let committed = self.run("COMMIT").await;
        self.ended = committed.is_ok();
        if self.ended && self.again {
            self.store.doubts.remove(&self.key);
        }
        Ok(self.unless_contended(committed)?.is_some())
    }

    /// `None` when another transaction was in the way and this one is rolled back.
    fn unless_contended<T>(&self, answer: Result<T, Trouble>) -> Result<Option<T>, StoreError> {
        match answer {
            Ok(answer) => Ok(Some(answer)),
            Err(trouble) if trouble.cause == Cause::Contended => Ok(None),
            Err(trouble) => Err(self.error(trouble)),
        }
    }

    /// Whether or not there is an answer, nothing of it stays.
    async fn roll_back(mut self) {
        self.ended = self.run("ROLLBACK").await.is_ok();
    }
}

#[async_trait]
impl TransactionalStore for PostgresStore {
    type Tx = PostgresTx;

    async fn begin(&self, claim: &Claim) -> Result<PostgresTx, StoreError> {
        let store = Arc::clone(&self.inner);
        let again = store.doubts.has(&claim.key);
        let client = if again {
            store.connections.new_for_handler().await
        } else {
            store.connections.for_handler().await
        };
        let client = client.map_err(|trouble| trouble.error)?;
        // What stands still for longer than its lease may have lost its claim, and must not lock others out.
        let lease = claim.rules.lease.as_millis().clamp(1, MOST_MILLIS);
        let begin = format!(
            "BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE; \
             SET LOCAL idle_in_transaction_session_timeout = {lease}; SET LOCAL statement_timeout = {lease}"
        );
        // As to a server that takes no writes since a failover, or where nobody waits for its answer any more: the next
        // one must not get it.
        let client = scopeguard::guard(client, |client| drop(Object::take(client)));
        store.connections.execute_on(&client, &begin).await.map_err(|trouble| trouble.error)?;
        let client = ScopeGuard::into_inner(client);
        let (key, token, failed) = (claim.key.clone(), claim.token, Mutex::default());
        Ok(PostgresTx { client, store, key, token, again, failed, ended: false })
    }

    async fn commit(
        &self,
        tx: PostgresTx,
        claim: &Claim,
        result: Option<Bytes>,
    ) -> Result<TxAnswer, StoreError> {
        if tx.token != claim.token || !Arc::ptr_eq(&tx.store, &self.inner) {
            return Err(StoreError::new(
                StoreErrorKind::Misuse,
                "the transaction was begun for another claim",
            ));
        }
        let request = SettleRequest { claim: claim.clone(), verb: Verb::Complete { result }, group: None };
        match tx.unless_contended(settle_in(&self.inner, &tx.client, &request).await)? {
            None => Ok(TxAnswer::Conflict),
            Some((answer @ SettleAnswer::Applied(_), true)) => {
                Ok(if tx.commit().await? { TxAnswer::Settled(answer) } else { TxAnswer::Conflict })
            }
            // Refused; or applied before, with what was written then.
            Some((answer, _)) => {
                tx.roll_back().await;
                Ok(TxAnswer::Settled(answer))
            }
        }
    }

    async fn commit_alone(&self, tx: PostgresTx) -> Result<bool, StoreError> {
        // The server takes a COMMIT after a statement that failed, and rolls back: this asks for an error.
        tx.run("SELECT").await.map_err(|trouble| tx.error(trouble))?;
        tx.commit().await
    }
}
