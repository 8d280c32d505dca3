//! Einmal for RabbitMQ: a message is acknowledged only after its outcome is stored.
//!
//! # The usual way
//! [`AmqpWorker`] consumes a queue and runs a handler once for each message id:
//!
//! ```no_run
//! use einmal::{Context, Failure, MemoryStore};
//! use einmal_amqp::{AmqpConfig, AmqpWorker, Queues};
//! use tokio_util::sync::CancellationToken;
//!
//! async fn handle(context: Context) -> Result<(), Failure> {
//!     println!("{} bytes, attempt {}", context.payload().len(), context.attempt());
//!     Ok(())
//! }
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let config = AmqpConfig::builder("amqp://localhost", "orders").declare(Queues::quorum()).build()?;
//! let worker = AmqpWorker::builder(config).build(MemoryStore::default(), handle)?;
//! worker.run(CancellationToken::new()).await?;
//! # Ok(())
//! # }
//! ```
//!
//! # With a loop of your own
//! [`AmqpConsumer::start`] gives an [`AmqpSource`] of deliveries, each with an [`AmqpAck`]. Settle in any order. For a
//! loop on lapin's own consumer there is [`delivery_of`].
//!
//! # Sending
//! [`AmqpDestination`] is an exchange or a queue that a [relay](einmal::relay) delivers to.
//!
//! # Putting dead letters back
//! [`AmqpCollector`] moves those of a queue into the store, from where [operators](einmal::operator) redrive them.
//!
//! # What holds
//! - A message is acknowledged on the channel that delivered it, after it is settled, once. All that is settled before
//!   the first unsettled one goes in one acknowledgement.
//! - When the connection is lost, handlers that run go on. Their messages come again, wait for them, and are answered by
//!   their outcomes.
//! - The consumer connects again for ever, and looks every few seconds whether the broker still has it.
//! - A message is a dead letter, a reply or given back for later only when the broker has confirmed it.
//! - A message that the client can't read, as one whose `message_id` is not UTF-8, is a dead letter with the reason
//!   `unreadable`, its properties and its payload byte by byte. Without a queue for dead letters it stays, and the
//!   health says so.
//! - What is published goes over a connection of its own: a broker that is short of memory stops that one, and not the
//!   acknowledgements.
//!
//! # At start
//! A worker looks at queues that it does not [declare](AmqpConfigBuilder::declare), and warns when there is no queue for
//! dead letters, when the broker gives a message up before the worker does or deletes what it gives up, and when it takes
//! a message back while its handler may run. It asks by declarations that the broker refuses, which its log shows. What
//! can't be seen there: policies, and the limit of 20 returns that quorum queues have by default from RabbitMQ 4 on.
//! Names of more than about 50 bytes leave no room for the broker's answer.
//!
//! # Features
//! | feature | what |
//! |---|---|
//! | `tls` | `amqps` addresses, by rustls; off by default |
//!
//! # What can repeat
//! An acknowledgement that is lost means another delivery, which the stored outcome answers. A store that is one
//! process's alone does not follow a message to another consumer: there the message runs once more.

mod acks;
mod client;
mod collect;
mod config;
mod dead_letter;
mod destination;
mod error;
mod message;
pub mod names;
mod source;
mod worker;

pub use client::consumer::AmqpConsumer;
pub use client::queues::{Delays, Queues};
pub use collect::{AmqpCollector, CollectError, Moved};
pub use config::{AmqpConfig, AmqpConfigBuilder, OrderKey};
pub use dead_letter::{AmqpDeadLetters, DeadLetterQueue};
pub use destination::{AmqpDestination, AmqpDestinationBuilder};
pub use einmal::{Password, Tls};
pub use error::{AmqpError, AmqpErrorKind};
pub use message::{AmqpMessage, delivery_of};
pub use source::{AmqpAck, AmqpSource};
pub use worker::{AmqpWorker, AmqpWorkerBuilder, AmqpWorkerError};

/// The client, whose types stand in this crate's.
pub use lapin;
