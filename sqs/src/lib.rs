//! Einmal for Amazon SQS: a message is deleted only after its outcome is stored.
//!
//! This crate is tested on ElasticMQ, an imitation of SQS. **It has not been run against AWS.**
//!
//! [`SqsWorker`] consumes a standard or FIFO queue, and runs a handler once for each message ID:
//!
//! ```
//! use einmal::{Context, Failure, SledStore};
//! use einmal_sqs::{SqsConfig, SqsWorker, aws_sdk_sqs::Client};
//! use tokio_util::sync::CancellationToken;
//!
//! async fn handle(context: Context) -> Result<(), Failure> {
//!     println!("{} bytes, attempt {}", context.payload().len(), context.attempt());
//!     Ok(())
//! }
//!
//! async fn consume(client: Client, store: SledStore, shutdown: CancellationToken) -> anyhow::Result<()> {
//!     let config = SqsConfig::builder(client, "orders").build()?;
//!     SqsWorker::builder(config).build(store, handle)?.run(shutdown).await?;
//!     Ok(())
//! }
//! ```
//!
//! Most programs use this crate through `einmal-app`, whose `Service` also handles signals, probes and the outbox.
//!
//! [`SqsDestination`] sends the messages of a [relay](einmal::relay), [`collector`] moves a dead-letter queue into
//! the store for a redrive, and [`check`] inspects a queue's settings. Einmal never creates or reconfigures a queue.

#![cfg_attr(docsrs, feature(doc_cfg))]

mod client;
mod config;
mod dead_letter;
mod destination;
mod message;
mod worker;

pub use client::check::check;
#[cfg(feature = "from-env")]
pub use client::client_from_env;
pub use config::{SqsConfig, SqsConfigBuilder};
pub use dead_letter::{DeadLetterQueue, SqsDeadLetters};
pub use destination::{SqsDestination, SqsDestinationBuilder};
pub use message::{delivery_from, sqs_deduplication_id, sqs_message_id};
pub use worker::{SqsWorker, SqsWorkerBuilder, collector};

/// The AWS SDK's crate for SQS, whose types appear in this crate's API.
pub use aws_sdk_sqs;
