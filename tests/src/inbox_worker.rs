//! The configuration of the `inbox-worker` program, and the table that its handlers write.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::Result;
use einmal_postgres::{PostgresConfig, migrate};
use serde::{Deserialize, Serialize};
use tokio_postgres::{Client, NoTls};

/// The crash limit of a worker that has a [poison message](Config::poison).
pub const MAX_CRASHES: u32 = 2;

/// If a message ID starts with this, its handler inserts its row and then waits for the advisory lock `hashtext(id)`.
pub const GATED_PREFIX: &str = "gated-";

/// A serializable [`einmal::InboxMode`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants are those of `InboxMode`")]
pub enum Mode {
    ClaimFirst,
    SingleWrite,
}

/// How messages are grouped into transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Transactions {
    /// Each message has its own transaction.
    PerMessage,
    /// Several handler calls share a transaction.
    Shared,
    /// A batch handler.
    Batch,
}

/// Where a consumer reads its messages.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are the clients' settings")]
pub enum Source {
    Kafka { brokers: String, topic: String, group: String, instance: usize },
    RabbitMq { address: String, queue: String },
    Nats { address: String, stream: String, consumer: String },
    Sqs { endpoint: String, queue: String },
}

/// One consumer in a worker process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Consumer {
    /// The topic or queue.
    pub source: Source,
    /// The scope.
    pub scope: String,
    /// The inbox mode.
    pub mode: Mode,
    /// The kind of transaction.
    pub transactions: Transactions,
    /// Whether each partition, subject or message group is a lane.
    pub is_ordered: bool,
    /// Whether the isolation level is `SERIALIZABLE`.
    pub is_serializable: bool,
}

/// The configuration of a worker process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Config {
    /// The database URL.
    pub postgres: String,
    /// The schema of the store and the ledger.
    pub schema: String,
    /// The lease.
    pub lease: Duration,
    /// The consumers, which run concurrently.
    pub consumers: Vec<Consumer>,
    /// The ID of a message that aborts the process, and the file that logs each [`Crash`] as a line of JSON.
    pub poison: Option<(String, PathBuf)>,
}

impl Config {
    /// Starts a worker process, which exits when the returned handle is dropped.
    ///
    /// # Errors
    /// If the process can't be started.
    pub fn spawn(&self, program: impl AsRef<Path>) -> Result<Child> {
        Ok(Command::new(program.as_ref()).arg(serde_json::to_string(self)?).stdin(Stdio::piped()).spawn()?)
    }
}

/// What the handler of the poison message saw.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Crash {
    /// Whether it ran under a provisional claim.
    pub is_single_write: bool,
    /// The value of [`einmal::Context::interrupted`].
    pub is_interrupted: bool,
}

/// Opens a connection whose search path is `schema`.
///
/// # Errors
/// If the server is unavailable.
pub async fn connect(address: &str, schema: &str) -> Result<Client> {
    let (client, connection) = tokio_postgres::connect(address, NoTls).await?;
    tokio::spawn(connection);
    client.batch_execute(&format!("SET search_path = {schema}")).await?;
    Ok(client)
}

/// Creates the store and the table `ledger`, which gets one row for each handled message.
///
/// # Errors
/// If a statement fails.
pub async fn create_tables(address: &str, schema: &str) -> Result<Client> {
    migrate(&PostgresConfig::builder(address).schema(schema).build()?).await?;
    let client = connect(address, schema).await?;
    let tables = "CREATE TABLE ledger (
            scope text, id text, mode text, is_interrupted bool, is_single_write bool,
            isolation text DEFAULT current_setting('transaction_isolation'),
            written_at timestamptz DEFAULT clock_timestamp());
        CREATE INDEX ON ledger (written_at)";
    client.batch_execute(tables).await?;
    Ok(client)
}
