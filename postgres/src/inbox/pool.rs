//! The [`TxPool`] trait, which adapts a PostgreSQL client for use in an inbox.

use std::error::Error;
use std::fmt;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;

use crate::config::PostgresConfigBuilder;
use crate::error::describe_server_error;
use crate::isolation::Isolation;

/// A connection pool of any PostgreSQL client, for an [`Inbox`](crate::Inbox). This crate implements it for sqlx,
/// SeaORM and diesel-async, behind features.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a PostgreSQL pool that Einmal's enabled features support",
    label = "Einmal's feature must match this client's version",
    note = "for sqlx 0.9, enable the feature `sqlx-0_9` instead of `sqlx`",
    note = "for sqlx 0.8, enable the feature `sqlx` (`sqlx-0_8` in einmal-postgres)",
    note = "for SeaORM, enable the feature `sea-orm-1` or `sea-orm-2`",
    note = "pass a clone of the pool, not a reference; for MySQL or SQLite, use `Steps::transaction`"
)]
#[async_trait]
pub trait TxPool: Send + Sync + 'static {
    /// The transaction that handlers write through. Dropping it must roll it back.
    type Tx: Send + 'static;
    /// The client's error type, which handlers also return.
    type Error: Error + Send + Sync + 'static;

    /// Takes a connection, and begins a transaction. Einmal never cancels this call, because that could leave the
    /// transaction open, so it needs a timeout of its own.
    async fn begin(&self) -> Result<Self::Tx, Self::Error>;

    /// Like [`begin`](Self::begin), for a level above `READ COMMITTED`. By default it follows `begin` with
    /// `SET TRANSACTION`, which costs a round trip, and fails if `begin` has already run a query at another level.
    async fn begin_with_isolation(&self, isolation: Isolation) -> Result<Self::Tx, Self::Error> {
        let mut tx = self.begin().await?;
        Self::execute(&mut tx, &format!("SET TRANSACTION ISOLATION LEVEL {}", isolation.sql()), &[]).await?;
        Ok(tx)
    }

    /// Runs one statement whose parameters all have the type `text`. Returns the number of rows that it selected or
    /// changed.
    async fn execute(tx: &mut Self::Tx, sql: &str, params: &[String]) -> Result<u64, Self::Error>;

    /// Commits the transaction.
    async fn commit(tx: Self::Tx) -> Result<(), Self::Error>;

    /// Classifies an error, which determines whether it counts as a failed attempt of the message.
    fn explain(error: &Self::Error) -> ClientError;

    /// Drops the prepared statements that the connection has cached, which a schema change can make stale. By default it
    /// does nothing, and a connection with stale statements is closed instead.
    async fn clear_statement_cache(_tx: &mut Self::Tx) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Sends the SQL in `pause` now, and the SQL in `resume` just before the next use of `tx`. Their results are not
    /// needed. This makes the idle timeout start at a handler's first statement.
    ///
    /// By default it sends neither, which is right for a client that can't tell when its transaction is used.
    fn pause_until_next_use(_tx: &mut Self::Tx, _pause: &'static str, _resume: &'static str) {}

    /// Returns the maximum size of the pool, within which Einmal shares the connections among its consumers. By default
    /// it returns `None`, and handlers then queue in the pool itself.
    fn max_connections(&self) -> Option<usize> {
        None
    }

    /// Returns the configuration of a store in the pool's database, with the pool's login, for
    /// [`inbox`](fn@crate::inbox). By default it returns `None`, for a client that does not reveal them.
    fn store_config(&self) -> Option<PostgresConfigBuilder> {
        None
    }

    /// Sends the statements in `sql` as one request, and yields the row count of each, up to the first that fails.
    /// Returns `None`, and sends nothing, if the client can't tell which statement failed.
    #[doc(hidden)]
    fn __private_execute_each<'a>(
        _tx: &'a mut Self::Tx,
        _sql: &'a str,
    ) -> Option<BoxStream<'a, Result<u64, Self::Error>>> {
        None
    }

    /// Returns whether a chained transaction can serve another message. [`begin`](Self::begin) must then take the
    /// session's default access mode.
    #[doc(hidden)]
    #[must_use]
    fn __private_can_chain() -> bool {
        false
    }

    /// Returns whether the pool has an idle connection, or may open one.
    #[doc(hidden)]
    fn __private_has_free_connection(&self) -> bool {
        false
    }

    /// Acquires the only connection of a temporary copy of this pool `uses` times, and returns the text that `sql`
    /// selects in each use. The connection starts with the setting `marker`.
    #[doc(hidden)]
    async fn __private_probe(
        &self,
        _marker: (&'static str, &'static str),
        _sql: &'static str,
        _uses: usize,
    ) -> Result<Vec<String>, Self::Error> {
        Ok(Vec::new())
    }

    /// Cancels `call`, and closes its connection if the client allows that.
    #[doc(hidden)]
    fn __private_close<T>(_call: T) {}

    /// Returns whether the pool discards the connection of a closed call. Any call may then be cancelled.
    #[doc(hidden)]
    #[must_use]
    fn __private_is_closable() -> bool {
        false
    }

    /// Returns the rollback of `tx` as a future, or leaves it to the destructor.
    #[doc(hidden)]
    fn __private_roll_back(_tx: Self::Tx) -> Option<BoxFuture<'static, ()>> {
        None
    }

    /// Closes the pool's idle connections, without waiting for any of them.
    #[doc(hidden)]
    fn __private_close_idle(&self) {}
}

/// A client's error, as classified by [`TxPool::explain`].
#[derive(Clone, PartialEq, Eq)]
pub enum ClientError {
    /// The server refused the statement.
    Server {
        /// The SQLSTATE, such as `23505`.
        state: String,
        /// The server's message, without the `DETAIL` field, which quotes row values.
        message: String,
    },
    /// The connection was lost. From its second occurrence this counts as an attempt, because the handler may be
    /// leaving its transaction idle until the server ends it.
    Connection(String),
    /// The client refused the statement, or could not decode the response.
    Other(String),
}

impl fmt::Display for ClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server { state, message } => f.write_str(&describe_server_error(state, message)),
            Self::Connection(message) | Self::Other(message) => {
                write!(f, "PostgreSQL client error: {message}")
            }
        }
    }
}

/// Redacts the values that the server's message may quote.
impl fmt::Debug for ClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
