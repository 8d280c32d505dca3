//! Einmal's application layer: handlers as async functions with extractors, and a runner for them.

// Handlers
mod error;
pub mod extract;
mod handler;
pub mod middleware;
mod route;
pub mod testing;

// The runner
mod consumer;
mod service;
mod source;
pub mod store;

pub use bytes::Bytes;
pub use einmal;
pub use einmal::outbox::{Message, Sender};
pub use einmal::{Context, Failure, MessageId, Reply};
pub use error::{HandlerError, ResultExt};
pub use extract::{Attempt, FromContext, Headers, Json, Prepared, State};
pub use handler::{HandlerFn, IntoHandler, IntoReply, Plain, handler};
pub use route::{Router, Unknown};

pub use consumer::Consumer;
pub use einmal::Policy;
pub use einmal::jobs::{Job, Jobs};
pub use einmal::worker::{CircuitBreaker, Lanes, PauseSwitch, RateLimit};
#[cfg(feature = "admin")]
pub use einmal_admin as admin;
#[cfg(feature = "webhook")]
pub use einmal_http::webhook;
#[cfg(feature = "postgres")]
pub use einmal_postgres as postgres;
pub use service::Service;
pub use source::Source;
pub use tokio_util::sync::CancellationToken;
#[cfg(feature = "http")]
pub use {axum, service::http::Listen};
#[cfg(feature = "amqp")]
pub use {
    einmal_amqp as amqp,
    source::rabbitmq::{RabbitMq, RabbitMqQueue},
};
#[cfg(feature = "kafka")]
pub use {
    einmal_kafka as kafka,
    source::kafka::{Kafka, KafkaTopics},
};
