//! Einmal for RabbitMQ: a message is acknowledged only after its outcome is stored.
//!
//! **The usual way to consume from RabbitMQ is a `Service` of `einmal-app`**, with its feature `amqp`.
//! A service also handles signals, probes and the outbox. This crate's worker builder has the same defaults,
//! except that its dead letters go to the queue `<queue>.dead-letter` instead of the store.
//!
//! # The path of a message
//! A task reads lapin's consumer, and passes each message to the [worker](einmal::worker) as a
//! [`Delivery`](einmal::Delivery). The worker takes the same steps as [`Idempotent`](einmal::Idempotent), through the
//! same code: it claims the message's ID in the [`DedupStore`](einmal::DedupStore), runs the handler unless the ID has
//! an outcome, and stores the outcome. Only then does it settle the delivery's [`AmqpAck`], and that task sends the
//! ack. With durable retries, a message that must wait is settled once the store has a copy.
//!
//! # Running a worker
//! [`AmqpWorker`] consumes a queue and runs a handler once for each message ID:
//!
//! ```no_run
//! use einmal::{Context, Failure, SledConfig, SledStore};
//! use einmal_amqp::{AmqpConfig, AmqpWorker, Queues};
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
//!     let config = AmqpConfig::builder("amqp://localhost", "orders").declare(Queues::quorum()).build()?;
//!     let worker = AmqpWorker::builder(config).build(store, handle)?;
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
//! # Writing your own consumer loop
//! [`AmqpConsumer::start`] returns an [`AmqpSource`] of deliveries, each with an [`AmqpAck`]. You can settle them in
//! any order. For a loop on lapin's own consumer, use [`delivery_of`].
//!
//! # Sending
//! [`AmqpDestination`] publishes the messages of a [relay](einmal::relay) to an exchange or a queue.
//!
//! # Redriving dead letters
//! [`AmqpCollector`] moves the dead letters of a queue into the store, from where [operators](einmal::operator) can
//! redrive them.
//!
//! # Guarantees
//! - A message is acknowledged once, after it is settled, on the channel that delivered it. One ack covers all
//!   settled messages before the first unsettled one.
//! - Running handlers continue when the connection is lost. The redeliveries of their messages wait for them, and are
//!   then recognized as duplicates.
//! - The consumer reconnects forever, and checks every few seconds that the broker still has its subscription.
//! - After a dead letter, a reply or a copy in a delay queue is published, the original message is acknowledged only
//!   once the broker has confirmed the publish.
//! - A message that lapin can't parse, such as one whose `message_id` is not UTF-8, is dead-lettered with the reason
//!   `unreadable` and with all bytes of its properties and payload. Without a dead-letter queue it stays in its
//!   queue, and a health issue is reported.
//! - Publishing uses a separate connection, so that a memory alarm on the broker does not block acks.
//!
//! # Checks of existing queues
//! Before it subscribes, a worker inspects the queues that it does not [declare](AmqpConfigBuilder::declare). It
//! warns if the dead-letter queue is missing, if the broker drops a message before its attempts are used up, if the
//! broker deletes the messages that it drops, or if the consumer timeout is shorter than a handler may run.
//! [`check`] makes the same checks without a worker.
//!
//! The worker reads a queue's arguments through declarations that the broker rejects, and these appear in the
//! broker's log. It can't see RabbitMQ policies, or the default delivery limit of 20 that quorum queues have since
//! RabbitMQ 4. It also can't inspect a queue whose name exceeds about 50 bytes, because the broker then truncates its
//! error text.
//!
//! # Features
//! | feature | enables |
//! |---|---|
//! | `tls` | `amqps` addresses, using rustls (off by default) |
//!
//! # Redeliveries
//! If an ack is lost, the message is redelivered and recognized as a duplicate by its stored outcome. An embedded
//! store is private to its process, so such a message runs again if it is redelivered to another process.

#![cfg_attr(docsrs, feature(doc_cfg))]

mod acks;
mod client;
mod collect;
mod config;
mod dead_letter;
mod destination;
mod ends;
mod error;
mod message;
pub mod names;
mod source;
mod worker;

pub use client::check::check;
pub use client::consumer::AmqpConsumer;
pub use client::queues::{Delays, Queues};
pub use collect::{AmqpCollector, CollectError, Moved};
pub use config::{AmqpConfig, AmqpConfigBuilder, OrderKey};
pub use dead_letter::{AmqpDeadLetters, DeadLetterQueue};
pub use destination::{AmqpDestination, AmqpDestinationBuilder};
pub use einmal::{Password, Tls};
pub use error::{AmqpError, AmqpErrorKind};
pub use lapin::ExchangeKind;
pub use message::{AmqpMessage, delivery_of};
pub use source::{AmqpAck, AmqpSource};
pub use worker::{AmqpWorker, AmqpWorkerBuilder, AmqpWorkerError};

/// Items for Einmal's own crates. They are not part of the public API, and can change in any release.
#[doc(hidden)]
pub mod __private {
    pub use crate::message::stored::storing_properties;
}

/// The AMQP client library, whose types appear in this crate's API.
pub use lapin;
