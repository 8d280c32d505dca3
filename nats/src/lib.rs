//! Einmal for NATS JetStream: a message is acknowledged only after its outcome is stored.
//!
//! [`NatsWorker`] reads a durable pull consumer, and runs a handler once for each message ID:
//!
//! ```no_run
//! use einmal::{Context, Failure, SledConfig, SledStore};
//! use einmal_nats::{NatsConfig, NatsWorker};
//!
//! async fn handle(context: Context) -> Result<(), Failure> {
//!     println!("{} bytes, attempt {}", context.payload().len(), context.attempt());
//!     Ok(())
//! }
//!
//! async fn consume(shutdown: tokio_util::sync::CancellationToken) -> anyhow::Result<()> {
//!     let store = SledStore::open(SledConfig::new("billing-store")?).await?;
//!     let config = NatsConfig::builder("nats://localhost", "orders", "billing").declare().build()?;
//!     NatsWorker::builder(config).build(store, handle)?.run(shutdown).await?;
//!     Ok(())
//! }
//! ```
//!
//! [`NatsConnection`] has the settings for logins and TLS, and [`NatsDestination`] publishes the messages of a
//! [relay](einmal::relay). [`check()`] inspects the server's settings, and [`collector`] prepares a redrive.

mod check;
mod client;
mod config;
mod connection;
mod dead_letter;
mod destination;
mod discards;
mod follow;
mod message;
mod position;
mod progress;
mod source;
mod stream_check;
mod subject;
mod worker;

pub use check::check;
pub use config::{NatsConfig, NatsConfigBuilder};
pub use connection::NatsConnection;
pub use dead_letter::DeadLetterSubject;
pub use destination::{NatsDestination, NatsDestinationBuilder};
pub use einmal::{Password, Tls};
pub use message::POSITION_HEADER;
pub use worker::{NatsWorker, NatsWorkerBuilder, collector};

/// The NATS client library, whose types appear in this crate's API.
pub use async_nats;
