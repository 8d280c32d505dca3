//! Einmal's application layer: a production message consumer in about thirty lines.
//!
//! Brokers deliver a message more than once. You write an async function, and a [`Service`] runs it once for each
//! message ID. It also retries, stores dead letters, delivers the messages that you send, serves probes and metrics,
//! and shuts down gracefully.
//!
//! To keep your own loop, with any queue library, and wrap only one operation, use [`Idempotent::call`].
//!
//! # A complete service
//!
//! Install this crate as the repository's README shows, with the features `kafka` and `ops`, and add these crates:
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! serde = { version = "1", features = ["derive"] }
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! ```
//!
#![cfg_attr(all(doctest, not(feature = "kafka")), doc = "```text")]
#![cfg_attr(any(not(doctest), feature = "kafka"), doc = "```no_run")]
//! use einmal_app::{Json, Message, Sender, Service, SledTx, handler, store};
//!
//! #[derive(serde::Deserialize)]
//! struct Payment {
//!     id: String,
//!     account: i64,
//!     cents: i64,
//! }
//!
//! async fn record(
//!     Json(payment): Json<Payment>,
//!     out: Sender,
//!     tx: &mut SledTx,
//! ) -> anyhow::Result<()> {
//!     tx.append("ledger", format!("{} {}", payment.account, payment.cents))?;
//!     out.send(Message::to("receipts").json(&payment.id)?)?;
//!     Ok(())
//! }
//!
//! #[tokio::main]
//! async fn main() -> anyhow::Result<()> {
//!     let broker = einmal_app::Kafka::from_env()?;
//!     let payments = broker.subscribe("payments", "ledger").id_at("/id").order_by_key();
//!     Service::builder(store::sled("ledger-store").await?)
//!         .consume(payments, handler(record))
//!         .destination("receipts", broker.destination("receipts")?)
//!         .serve_ops("0.0.0.0:9464")
//!         .run()
//!         .await
//! }
//! ```
//!
//! Create the topics `payments` and `receipts`, and run it with `KAFKA_BROKERS=localhost:9092 cargo run`. The ledger
//! entry, the receipt and the record that the payment was handled are committed together, so no crash or redelivery
//! can lose or duplicate a booking. An effect outside the store, such as an HTTP call, can repeat after a crash: pass
//! [`Context::downstream_key`] to the callee as its idempotency key.
//!
//! # The four choices
//!
//! **The [store]** records which IDs were handled. An embedded store needs no server, and supports one
//! replica. For several replicas use PostgreSQL: with the feature `sqlx-0_9`, pass `store::inbox(pool).await?`, and
//! let the handler take `tx: &mut sqlx::PgTransaction<'static>`.
//!
//! **The [`Consumer`]** says where messages come from, which [format](mod@format) they have, where their ID is, and
//! which of them are ordered:
//!
//! | source | consumer |
//! |---|---|
//! | [Kafka, RabbitMQ, NATS JetStream, Amazon SQS or MQTT](#changing-the-broker) | `broker.subscribe("payments", "ledger")` |
//! | jobs in the store | [`Consumer::jobs`] |
//! | your own rdkafka or lapin loop | [`Consumer::from_loop`] |
//! | another broker | [`Consumer::from_adapter`] |
//! | webhooks, idempotent routes | none; call `Service::webhook` or `Service::api` |
//!
//! **The [`handler()`]** is an async function whose arguments are [extractors](extract), optionally followed by the
//! store's transaction. A [`Router`] chooses among several handlers by message type, [`middleware`] wraps them, and
//! the [`testing`] harness runs one without a broker.
//!
//! **The [`Service`]** runs any number of consumers, and your own axum router or [tasks](Service::task) next to them.
//! An application that already has a server [starts](Service::start) the service, and mounts its routes.
//!
//! # Changing the broker
//!
//! Every broker has `subscribe` and `destination`, so the program above needs only another feature and another line:
//!
//! | `let broker = einmal_app::…` | `payments` is a | `ledger` is also the | `receipts` is a |
//! |---|---|---|---|
//! | `Kafka::from_env()?` | topic | consumer group | topic |
//! | `RabbitMq::from_env()?` | queue | | queue |
//! | `Nats::from_env()?` | stream | durable consumer | subject of a stream |
//! | `Sqs::from_env().await?` | queue | | queue |
//! | `Mqtt::from_env()?` | topic filter | client ID | topic |
//!
//! `ledger` is always the [scope](Consumer::scope), so the store still recognizes the IDs that it saw on the previous
//! broker. The [default order](Consumer#defaults) differs. A queue divides its messages among all of its
//! consumers, whatever their names, so each service needs a queue of its own.
//!
//! # When a handler fails
//!
//! | the handler | the message |
//! |---|---|
//! | returns an error, panics or times out | is retried for 18 hours, and then dead-lettered |
//! | marks its error as [`unavailable`](ResultExt::unavailable) | is retried without counting an attempt |
//! | marks its error as [`permanent`](ResultExt::permanent) | is dead-lettered immediately |
//! | passes an HTTP response to [`check_status`] | is dead-lettered, delayed or retried, depending on the status |
//! | can't be called, because the ID is missing or the JSON does not fit | is dead-lettered immediately |
//!
//! The message waits in the store, for delays that grow from one second to ten minutes. In an ordered consumer, later
//! messages with its key wait behind it, and all others continue. A retry runs the whole handler again, except for the
//! [`Steps`] that have finished. [`Consumer::durable_retries`] says which stores and settings have shorter retries.
//!
//! Dead letters are in the store. Inspect and redrive them with the `einmal` command, or on the admin page.
//! `Service::webhook` leaves retries to the sender instead, and responds with 500 to an event that fails.
//!
//! # Jobs and your own HTTP routes
//!
//! ```no_run
//! use einmal_app::axum::{Router, http::StatusCode, routing::post};
//! use einmal_app::{Consumer, Job, Jobs, Json, RateLimit, Service, handler, store};
//!
//! async fn welcome(Json(address): Json<String>) -> anyhow::Result<()> {
//!     println!("sending mail to {address}");
//!     Ok(())
//! }
//!
//! #[tokio::main]
//! async fn main() -> anyhow::Result<()> {
//!     let store = store::sled("mail-store").await?;
//!     let jobs = Jobs::builder(store.clone(), "welcome").build()?;
//!     let mails = Consumer::jobs(&jobs).concurrency(8).rate_limit(RateLimit::per_second(10));
//!     let sign_up = async move |address: String| {
//!         // The address is also the job's ID, so a repeated request sends no second mail.
//!         let job = Job::json(&address, &address).map_err(|_| StatusCode::BAD_REQUEST)?;
//!         jobs.enqueue(job).await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
//!         Ok::<_, StatusCode>(StatusCode::ACCEPTED)
//!     };
//!     Service::builder(store)
//!         .consume(mails, handler(welcome))
//!         .serve("0.0.0.0:8080", Router::new().route("/sign-up", post(sign_up)))
//!         .run()
//!         .await
//! }
//! ```
//!
//! # Logs
//!
//! If the program has no `tracing` subscriber when it calls `run` or `run_until`, a plain one is installed. It writes to
//! standard error at the level `info`, or as `RUST_LOG` says. With your own subscriber and RabbitMQ, add the filter
//! `lapin=off`: that library logs an error for each queue argument that Einmal probes.
//! For NATS, add `async_nats=off`, and for SQS, `aws_=warn`: these libraries log payloads at the level `trace`.
//!
//! # In an existing application
//!
//! TLS, except Kafka's, enables the provider `ring` in rustls. If your program uses `aws-lc-rs`, rustls then has two
//! providers, and its `builder()` functions panic. Einmal installs no default, so begin `main` with
//! `let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();`.
//!
//! # Features
//!
//! | feature | provides |
//! |---|---|
//! | `sled` (default), `fjall` | the embedded stores |
//! | `postgres`, `postgres-tls` | the PostgreSQL store |
//! | `sqlx-0_9`, `sqlx` | `store::inbox` and transactional steps, for a pool of sqlx 0.9 or 0.8 |
//! | `sea-orm-1`, `sea-orm-2` | `store::inbox`, for a SeaORM connection |
//! | `diesel-async` | a Diesel pool for `postgres::Inbox` |
//! | `redis`, `redis-tls` | the Redis store |
//! | `kafka`, `kafka-tls` | `Kafka`; it builds librdkafka, which needs a C compiler, and OpenSSL for TLS or SCRAM |
//! | `schema-registry` | `kafka::SchemaRegistry`, the format for Avro, Protobuf and JSON Schema |
//! | `amqp`, `amqp-tls` | `RabbitMq` |
//! | `mqtt`, `mqtt-tls` | `Mqtt`; only TLS needs a C compiler |
//! | `nats`, `sqs` | `Nats` and `Sqs`, both with TLS |
//! | `http` | `Service::serve`, for your axum router |
//! | `api`, `api-client` | `Service::api`, for idempotent routes and long-running operations, and a client for them |
//! | `webhook` | `Service::webhook` and `Service::accept_webhook` |
//! | `webhook-keys`, `webhook-fetch` | providers that sign with a key pair, and a fetcher for their keys |
//! | `http-destination` | `types::HttpDestination`, which posts outbox messages with an idempotency key |
//! | `webhook-destination` | a destination that sends webhooks |
//! | `ops` | `Service::serve_ops`: `/live`, `/ready` and `/metrics` |
//! | `metrics-0_25` | Einmal's metrics in your own exporter for `metrics` 0.25; one for 0.24 needs no feature |
//! | `actix-web` | `actix_route`, which mounts a service's routes on your actix-web server |
//! | `admin` | `Service::admin`, the admin page |
//! | `opentelemetry` | `Service::continue_traces` |
//! | `testkit` | a manual clock and source, and a store that injects faults |
//! | `logs` (default) | the plain `tracing` subscriber, if the program has none |
//!
//! # Where the rest is
//!
//! The lists below have what most applications need. Further handler arguments are in [`extract`], the stores' types
//! are in [`store`], and the other types in this crate's signatures are in [`types`]. Many of these also have a short
//! path, such as [`CircuitBreaker`]. Rarer settings and the fjall store are documented in the core crate, [`einmal`].
//! So are the modules [`jobs`], [`outbox`], [`relay`] and [`operator`], which you can import from `einmal_app` too.
//!
//! Your `Cargo.toml` needs none of the underlying crates. With their features, you can import them from `einmal_app`:
#![cfg_attr(feature = "kafka", doc = "[`kafka`],")]
#![cfg_attr(feature = "amqp", doc = "[`amqp`],")]
#![cfg_attr(feature = "nats", doc = "[`nats`],")]
#![cfg_attr(feature = "sqs", doc = "[`sqs`],")]
#![cfg_attr(feature = "mqtt", doc = "[`mqtt`],")]
#![cfg_attr(feature = "postgres", doc = "[`postgres`],")]
#![cfg_attr(feature = "redis", doc = "[`redis`],")]
#![cfg_attr(feature = "admin", doc = "[`admin`],")]
#![cfg_attr(feature = "testkit", doc = "[`testkit`],")]
#![cfg_attr(feature = "http", doc = "[`axum`],")]
//! [`einmal`]. The same goes for [`Bytes`] and [`CancellationToken`].

#![cfg_attr(docsrs, feature(doc_cfg))]

// Handlers
#[cfg(feature = "api")]
pub mod api;
mod error;
pub mod extract;
mod handler;
pub mod middleware;
mod route;
mod status;
#[cfg(any(feature = "sqlx", feature = "sqlx-0_9"))]
pub mod step_table;
pub mod testing;

// The runner
mod consumer;
mod service;
mod source;
pub mod store;

pub mod types;

// The front page has only what most applications need. `cargo xtask api` limits the number of its names.
pub use consumer::Consumer;
pub use einmal;
pub use einmal::jobs::{Job, Jobs};
pub use einmal::outbox::{Message, Sender};
pub use einmal::worker::{DurableRetries, RateLimit};
pub use einmal::{CallError, Context, Failure, Idempotent, MemoryStore, Policy, Step, format};
#[cfg(feature = "sled")]
pub use einmal::{SledStore, SledTx};
#[cfg(feature = "webhook")]
pub use einmal_http::webhook;
pub use error::{HandlerError, ResultExt};
#[doc(inline)]
pub use extract::{Json, State, Steps};
pub use handler::{IntoHandler, handler};
pub use route::{Router, Unknown};
pub use service::Service;
#[cfg(feature = "actix-web")]
pub use service::actix::actix_route;
pub use service::handle::{RunningService, ServiceHandle};
pub use service::publisher::Publisher;
#[cfg(feature = "kafka")]
pub use source::kafka::Kafka;
#[cfg(feature = "mqtt")]
pub use source::mqtt::Mqtt;
#[cfg(feature = "nats")]
pub use source::nats::Nats;
pub use source::own_loop::Processor;
#[cfg(feature = "amqp")]
pub use source::rabbitmq::RabbitMq;
#[cfg(feature = "sqs")]
pub use source::sqs::Sqs;
pub use status::check_status;

/// The store that [`store::inbox`] returns for a pool of sqlx 0.8, or of sqlx 0.9 if only the feature `sqlx-0_9` is on.
///
/// A library should write `postgres::Inbox<PgPool>`, which does not depend on the features of other crates.
#[cfg(feature = "sqlx")]
pub type SqlxStore = einmal_postgres::Inbox<sqlx::PgPool>;
/// The store that [`store::inbox`] returns for a pool of sqlx 0.9, or of sqlx 0.8 if the feature `sqlx` is also on.
///
/// A library should write `postgres::Inbox<PgPool>`, which does not depend on the features of other crates.
#[cfg(all(feature = "sqlx-0_9", not(feature = "sqlx")))]
pub type SqlxStore = einmal_postgres::Inbox<sqlx_0_9::PgPool>;

// Other crates, which the text of the front page lists.
#[cfg(feature = "http")]
#[doc(no_inline)]
pub use axum;
#[cfg(feature = "admin")]
#[doc(no_inline)]
pub use einmal_admin as admin;
#[cfg(feature = "amqp")]
#[doc(no_inline)]
pub use einmal_amqp as amqp;
#[cfg(feature = "kafka")]
#[doc(no_inline)]
pub use einmal_kafka as kafka;
#[cfg(feature = "mqtt")]
#[doc(no_inline)]
pub use einmal_mqtt as mqtt;
#[cfg(feature = "nats")]
#[doc(no_inline)]
pub use einmal_nats as nats;
#[cfg(feature = "postgres")]
#[doc(no_inline)]
pub use einmal_postgres as postgres;
#[cfg(feature = "redis")]
#[doc(no_inline)]
pub use einmal_redis as redis;
#[cfg(feature = "sqs")]
#[doc(no_inline)]
pub use einmal_sqs as sqs;
#[cfg(feature = "testkit")]
#[doc(no_inline)]
pub use einmal_testkit as testkit;

// Short paths that the manual or an example imports. The reference lists each with a link to its module.
#[doc(no_inline)]
pub use einmal::{jobs, operator, outbox, relay};
#[doc(no_inline)]
pub use extract::Form;
#[cfg(feature = "sled")]
#[doc(no_inline)]
pub use store::SledConfig;
#[doc(no_inline)]
pub use store::{DedupStore, StoreError};
#[cfg(feature = "kafka")]
#[doc(no_inline)]
pub use types::KafkaTopics;
#[doc(no_inline)]
pub use types::{
    Bytes, CancellationToken, CircuitBreaker, DedupKey, Delivery, Fingerprint, FingerprintPolicy, MessageId,
    Password, PauseSwitch, Plain, Position, Recovered, Reply, Scope, Settings, Tls,
};

// Further short paths, which released programs may use. Move one to the list above before the manual imports it.
#[cfg(any(feature = "sled", feature = "fjall"))]
#[doc(hidden)]
pub use einmal::Durability;
#[cfg(feature = "sled")]
#[doc(hidden)]
pub use einmal::SledView;
#[doc(hidden)]
pub use einmal::outbox::Producer;
#[doc(hidden)]
pub use einmal::worker::{Lanes, Rebuild};
#[doc(hidden)]
pub use einmal::{
    Answer, Backoff, Clock, DeadLetter, DeadLetterError, DeadLetterReason, DeadLetters, DedupStoreExt,
    Disposition, FailReason, Handler, Header, IdSource, Identify, InboxMode, InvalidId, InvalidSetting,
    Later, MemoryConfig, MissingIdPolicy, Mode, ModeSwitch, OnExpired, OnLate, OnUnknown, Origin,
    PolicyBuilder, RunError, Settled, StepDatabase, StepError, StepRow, StepTx, StoreErrorKind, Timestamp,
    Tombstones, TransactionalStore, Unsettled, worker,
};
#[cfg(feature = "fjall")]
#[doc(hidden)]
pub use einmal::{FjallConfig, FjallStore, FjallTx, FjallView};
#[doc(hidden)]
pub use extract::{Attempt, FromContext, Headers, Prepared};
#[cfg(feature = "http")]
#[doc(hidden)]
pub use types::Listen;
#[cfg(feature = "mqtt")]
#[doc(hidden)]
pub use types::MqttTopics;
#[cfg(feature = "nats")]
#[doc(hidden)]
pub use types::NatsStream;
#[cfg(feature = "amqp")]
#[doc(hidden)]
pub use types::RabbitMqQueue;
#[cfg(feature = "sqs")]
#[doc(hidden)]
pub use types::SqsQueue;
#[doc(hidden)]
pub use types::{CustomSource, HandlerFn, IntoReply, Source};
