//! Einmal for Apache Kafka: a message's offset is committed only after its outcome is stored.
//!
//! **The usual way to consume from Kafka is a `Service` of `einmal-app`**, with its feature `kafka`.
//! A service also handles signals, probes and the outbox. This crate's worker builder has the same defaults,
//! except that its dead letters go to the topic `<topic>.dead-letter` instead of the store.
//!
//! # The path of a message
//! A thread polls rdkafka, and passes each record to the [worker](einmal::worker) as a [`Delivery`](einmal::Delivery).
//! The worker takes the same steps as [`Idempotent`](einmal::Idempotent), through the same code: it claims the
//! message's ID in the [`DedupStore`](einmal::DedupStore), runs the handler unless the ID has an outcome, and stores
//! the outcome. Only then does it settle the delivery's [`KafkaAck`], and the consumer commits the offset of the first
//! message that is not settled. With durable retries, a message that must wait is settled once the store has a copy.
//!
//! # Running a worker
//! [`KafkaWorker`] joins a consumer group and runs a handler once for each message ID:
//!
//! ```no_run
//! use einmal::{Context, Failure, SledConfig, SledStore};
//! use einmal_kafka::rdkafka::ClientConfig;
//! use einmal_kafka::{KafkaConfig, KafkaWorker};
//! use tokio_util::sync::CancellationToken;
//!
//! async fn handle(context: Context) -> Result<(), Failure> {
//!     println!("{} bytes, attempt {}", context.payload().len(), context.attempt());
//!     Ok(())
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let store = SledStore::open(SledConfig::new("billing-store")?).await?;
//!     let mut client = ClientConfig::new();
//!     client.set("bootstrap.servers", "localhost:9092").set("group.id", "billing");
//!     let config = KafkaConfig::builder(client).topics(["orders"]).build()?;
//!     let worker = KafkaWorker::builder(config).build(store, handle)?;
//!
//!     let shutdown = CancellationToken::new();
//!     let on_signal = shutdown.clone();
//!     tokio::spawn(async move {
//!         if tokio::signal::ctrl_c().await.is_ok() {
//!             on_signal.cancel();
//!         }
//!     });
//!     worker.run(shutdown).await?;
//!     Ok(())
//! }
//! ```
//!
//! By default, the message ID is read from the headers and fields that producers commonly use
//! ([`einmal::Identify::default`]), and never from the record's key.
//!
//! # Writing your own consumer loop
//! [`KafkaConsumer::start`] returns a [`KafkaSource`] of deliveries, each with a [`KafkaAck`]. You can settle them in
//! any order. The committed offset is that of the first unsettled message. For a loop on rdkafka's own consumer, use
//! [`delivery_of`].
//!
//! # Sending
//! [`KafkaDestination`] publishes the messages of a [relay](einmal::relay) to a topic.
//!
//! # Redriving dead letters
//! [`collect_dead_letters`] copies the dead letters of a topic into the store, from where
//! [operators](einmal::operator) can redrive them.
//!
//! # Guarantees
//! - A committed offset never passes an unsettled message, and never goes backwards while the partition is assigned.
//!   Gaps in the log don't hold it back.
//! - Nothing is committed for an assignment that has ended. When a partition is revoked, no further handler starts
//!   for it, and running handlers get the drain timeout to finish before the partition is released.
//! - A dedicated thread polls the client, however slow the handlers are. Buffers are bounded. When they are full, the
//!   consumer applies backpressure and stays in its group.
//! - A delivery that is dropped unsettled is redelivered in order, together with the unsettled ones after it.
//! - A topic that is deleted and recreated is read from its new start, if the broker has topic IDs.
//! - A message counts as dead-lettered only after the broker has confirmed the dead letter.
//!
//! # Features
//! None is on by default.
//!
//! | feature | enables | needs |
//! |---|---|---|
//! | `tls` | `security.protocol` SSL and SASL_SSL | the system's OpenSSL, with headers |
//! | `sasl` | SCRAM and [`TokenProvider`] (PLAIN is always available) | OpenSSL too, for its hash functions |
//! | `zstd` | zstd compression (gzip, snappy and lz4 are always available) | nothing |
//! | `schema-registry` | `SchemaRegistry`, for JSON Schema, Avro and Protobuf | `tls` for an `https` address |
//!
//! For Kerberos and OIDC, enable the features `gssapi` and `curl` of `rdkafka`.
//!
//! # Redeliveries
//! By default, an offset is committed up to 100 ms after its outcome is stored, and the broker sometimes rejects
//! commits, for example during a rebalance. Messages that were settled but not committed are redelivered, and
//! recognized as duplicates by their stored outcome. An embedded store is private to its process, so such a message
//! runs again if its partition moves to another process.

#![cfg_attr(docsrs, feature(doc_cfg))]

mod check;
mod client;
mod collect;
mod config;
mod dead_letter;
mod destination;
mod environment;
mod error;
mod message;
pub mod names;
mod offsets;
#[cfg(feature = "schema-registry")]
mod registry;
mod source;
mod token;
mod worker;

pub use check::check;
pub use client::consumer::KafkaConsumer;
pub use collect::{CollectError, Copied, collect_dead_letters};
pub use config::{KafkaConfig, KafkaConfigBuilder, tidy};
pub use dead_letter::{DeadLetterTopic, KafkaDeadLetters};
pub use destination::{KafkaDestination, KafkaDestinationBuilder};
pub use einmal::{Password, Tls};
pub use error::{KafkaError, KafkaErrorKind};
pub use message::delivery_of;
pub use source::{KafkaAck, KafkaSource};
pub use token::{Token, TokenProvider};
pub use worker::{KafkaBuildError, KafkaWorker, KafkaWorkerBuilder, KafkaWorkerError};
#[cfg(feature = "schema-registry")]
pub use {registry::SchemaRegistry, schema_registry_converter::async_impl::schema_registry::SrSettings};

/// The Kafka client library, whose types appear in this crate's API.
pub use rdkafka;

/// Items for Einmal's own crates. They are not part of the public API, and can change in any release.
#[doc(hidden)]
pub mod __private {
    pub mod environment {
        pub use crate::environment::*;
    }
}
