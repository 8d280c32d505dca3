//! The [`TxPool`] implementation for diesel-async, which works with any of its pools.

use std::cell::Cell;
use std::fmt;
use std::ops::{Deref, DerefMut};

use async_trait::async_trait;
use diesel::result::{DatabaseErrorKind, Error};
use diesel::sql_types::Text;
use diesel_async::{
    AnsiTransactionManager as Manager, AsyncPgConnection, RunQueryDsl, SimpleAsyncConnection,
    TransactionManager,
};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use scopeguard::ScopeGuard;

use super::{ClientError, TxPool};
use crate::cancel::CLEANUP_TIMEOUT;
use crate::isolation::Isolation;
use crate::silence::spawn_cleanup;

type Connection = Box<dyn DerefMut<Target = AsyncPgConnection> + Send>;

/// A diesel-async connection pool for an [`Inbox`](crate::Inbox).
///
/// ```no_run
/// use diesel_async::AsyncPgConnection;
/// use diesel_async::pooled_connection::deadpool::Pool;
/// use einmal_postgres::{DieselPool, Inbox, PostgresStore};
///
/// async fn connect(store: PostgresStore, pool: Pool<AsyncPgConnection>) -> anyhow::Result<Inbox<DieselPool>> {
///     let size = pool.status().max_size;
///     let pool = DieselPool::new(pool, async |pool| pool.get().await).max_size(size);
///     Ok(Inbox::new(store, pool).await?)
/// }
/// ```
pub struct DieselPool {
    get: Box<dyn Fn() -> BoxFuture<'static, Result<Connection, String>> + Send + Sync>,
    max_size: Option<usize>,
}

impl DieselPool {
    /// Wraps `pool`. `get` checks out a connection, for example `async |pool| pool.get().await`, or `get_owned` with
    /// bb8.
    pub fn new<P, F, C, E>(pool: P, get: impl Fn(P) -> F + Send + Sync + 'static) -> Self
    where
        P: Clone + Send + Sync + 'static,
        F: Future<Output = Result<C, E>> + Send + 'static,
        C: DerefMut<Target = AsyncPgConnection> + Send + 'static,
        E: fmt::Display,
    {
        let boxed = |connection: C| -> Connection { Box::new(connection) };
        let get = Box::new(move || {
            get(pool.clone())
                .map_ok(boxed)
                .map_err(|error| einmal::ErrorChain::from_display(&error).to_string())
                .boxed()
        });
        Self { get, max_size: None }
    }

    /// States the maximum size of the wrapped pool, which Einmal can't read. Without it, Einmal can neither share the
    /// connections fairly among its consumers nor leave any free.
    #[must_use]
    pub const fn max_size(mut self, connections: usize) -> Self {
        self.max_size = Some(connections);
        self
    }

    async fn check_out(&self) -> Result<DieselTx, Error> {
        let no_connection =
            |reason| Error::DatabaseError(DatabaseErrorKind::UnableToSendCommand, Box::new(reason));
        let connection = (self.get)().await.map_err(no_connection)?;
        Ok(DieselTx {
            connection: scopeguard::guard(connection, roll_back_on_drop),
            before_next_use: Cell::new(None),
        })
    }
}

impl fmt::Debug for DieselPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DieselPool").finish_non_exhaustive()
    }
}

/// A diesel-async connection inside the transaction that stores the outcome. Calling `transaction` on it creates a
/// savepoint.
///
/// In a handler, `&mut **tx` is the connection.
pub struct DieselTx {
    connection: ScopeGuard<Connection, fn(Connection)>,
    before_next_use: Cell<Option<&'static str>>,
}

/// Sends `sql` without waiting for the result. The client sends a statement when its future is first polled. If the
/// statement fails, so does the next one.
fn send(mut connection: &AsyncPgConnection, sql: &str) {
    let _ = SimpleAsyncConnection::batch_execute(&mut connection, sql).now_or_never();
}

impl DieselTx {
    fn resume_timeouts(&self) {
        if let Some(sql) = self.before_next_use.take() {
            send(&self.connection, sql);
        }
    }
}

impl fmt::Debug for DieselTx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DieselTx").finish_non_exhaustive()
    }
}

impl Deref for DieselTx {
    type Target = AsyncPgConnection;

    fn deref(&self) -> &AsyncPgConnection {
        self.resume_timeouts();
        &self.connection
    }
}

impl DerefMut for DieselTx {
    fn deref_mut(&mut self) -> &mut AsyncPgConnection {
        self.resume_timeouts();
        &mut self.connection
    }
}

/// Rolls back a dropped transaction. The pool would otherwise keep it open, with its locks, until the connection's
/// next checkout.
fn roll_back_on_drop(connection: Connection) {
    let rollback = roll_back(connection);
    spawn_cleanup(async move { tokio::time::timeout(CLEANUP_TIMEOUT, rollback).await.unwrap_or_default() });
}

/// If the returned future is dropped, diesel still counts the transaction as open, so the pool discards its connection.
fn roll_back(connection: Connection) -> BoxFuture<'static, ()> {
    let mut connection = scopeguard::guard(connection, |connection| send(&connection, "ROLLBACK"));
    Box::pin(async move {
        // Each call rolls back one savepoint, until no transaction is left.
        while Manager::rollback_transaction(&mut ***connection).await.is_ok() {}
        drop(ScopeGuard::into_inner(connection));
    })
}

#[async_trait]
impl TxPool for DieselPool {
    type Tx = DieselTx;
    type Error = Error;

    async fn begin(&self) -> Result<DieselTx, Error> {
        let mut tx = self.check_out().await?;
        Manager::begin_transaction(&mut *tx).await?;
        Ok(tx)
    }

    async fn begin_with_isolation(&self, isolation: Isolation) -> Result<DieselTx, Error> {
        let mut tx = self.check_out().await?;
        Manager::begin_transaction_sql(&mut *tx, &format!("BEGIN ISOLATION LEVEL {}", isolation.sql()))
            .await?;
        Ok(tx)
    }

    async fn execute(tx: &mut DieselTx, sql: &str, params: &[String]) -> Result<u64, Error> {
        let query = params
            .iter()
            .fold(diesel::sql_query(sql).into_boxed(), |query, param| query.bind::<Text, _>(param));
        Ok(query.execute(&mut **tx).await? as u64)
    }

    async fn commit(mut tx: DieselTx) -> Result<(), Error> {
        // If the handler dropped a nested transaction midway, the commit would only release a savepoint.
        if Manager::transaction_manager_status_mut(&mut *tx)
            .transaction_depth()?
            .is_some_and(|depth| depth.get() > 1)
        {
            return Err(Error::AlreadyInTransaction);
        }
        Manager::commit_transaction(&mut *tx).await?;
        drop(ScopeGuard::into_inner(tx.connection));
        Ok(())
    }

    fn __private_is_closable() -> bool {
        true
    }

    fn __private_roll_back(tx: DieselTx) -> Option<BoxFuture<'static, ()>> {
        Some(roll_back(ScopeGuard::into_inner(tx.connection)))
    }

    fn pause_until_next_use(tx: &mut DieselTx, pause: &'static str, resume: &'static str) {
        tx.resume_timeouts();
        send(&tx.connection, pause);
        tx.before_next_use.set(Some(resume));
    }

    fn max_connections(&self) -> Option<usize> {
        self.max_size
    }

    fn explain(error: &Error) -> ClientError {
        match error {
            Error::DatabaseError(_, server_error) => {
                match (server_error.sqlstate(), server_error.message().to_owned()) {
                    (Some(state), message) => {
                        ClientError::Server { state: state.as_str().to_owned(), message }
                    }
                    (None, message) => ClientError::Connection(message),
                }
            }
            Error::RollbackErrorOnCommit { commit_error, .. } => Self::explain(commit_error),
            _ => ClientError::Other(error.to_string()),
        }
    }
}
