//! What an inbox needs of a client.

use std::error::Error;
use std::fmt;

use async_trait::async_trait;

use crate::error::describe_server_error;

/// A pool of any client of PostgreSQL, for an [`Inbox`](crate::Inbox). This crate's features implement it for sqlx and
/// diesel-async.
#[async_trait]
pub trait TxPool: Send + Sync + 'static {
    /// What handlers write through. Dropped, it must be rolled back.
    type Tx: Send + 'static;
    /// The client's error, which handlers pass on too.
    type Error: Error + Send + Sync + 'static;

    /// Takes a connection, and begins a transaction.
    async fn begin(&self) -> Result<Self::Tx, Self::Error>;

    /// Runs one statement, whose parameters are all of the type `text`. Returns how many rows it selected or changed.
    async fn execute(tx: &mut Self::Tx, sql: &str, params: &[String]) -> Result<u64, Self::Error>;

    /// Commits.
    async fn commit(tx: Self::Tx) -> Result<(), Self::Error>;

    /// What kind of error this is. That decides whether a message is charged with it.
    fn explain(error: &Self::Error) -> ClientError;

    /// Drops the prepared statements that the connection has cached, which a schema change can make stale. By default it
    /// does nothing, and a connection with stale statements is closed instead.
    async fn clear_statement_cache(_tx: &mut Self::Tx) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Sends the statements `pause` now, and `resume` just before anything else next uses `tx`. Their results are not
    /// needed. The idle timeout then starts at a handler's first statement.
    ///
    /// By default it sends neither, which is right for a client that can't tell when its transaction is used.
    fn pause_until_next_use(_tx: &mut Self::Tx, _pause: &'static str, _resume: &'static str) {}
}

/// What went wrong in a client's call.
#[derive(Clone, PartialEq, Eq)]
pub enum ClientError {
    /// The server refused it.
    Server {
        /// The SQLSTATE, as `23505`.
        state: String,
        /// Its message, without the details: those repeat values.
        message: String,
    },
    /// The connection is lost. A message is charged from its second time on: its handler may leave the transaction idle until
    /// the server ends it.
    Connection(String),
    /// The client refused it, or can't read the answer.
    Other(String),
}

impl fmt::Display for ClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server { state, message } => f.write_str(&describe_server_error(state, message)),
            Self::Connection(message) | Self::Other(message) => write!(f, "PostgreSQL's client says: {message}"),
        }
    }
}

/// Without the values that the server's message can repeat.
impl fmt::Debug for ClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
