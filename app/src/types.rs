//! Types that only some programs have to name.
//!
//! A function that returns a [`Consumer`](crate::Consumer) names its source, as in `Consumer<KafkaTopics>`. One that
//! configures any consumer has the bound [`Source`]. The methods of a handler, such as `with_state`, are on
//! [`HandlerFn`].
//!
//! Most of these types also have a short path, such as `einmal_app::Delivery`, which the manual uses.

pub use bytes::Bytes;
pub use einmal::worker::{CircuitBreaker, Lanes, PauseSwitch};
pub use einmal::{
    DedupKey, Delivery, Fingerprint, FingerprintPolicy, MessageId, Password, Position, Recovered, Reply,
    Scope, Settings, Tls,
};
#[cfg(feature = "http-destination")]
pub use einmal_http::HttpDestination;
pub use tokio_util::sync::CancellationToken;

pub use crate::handler::{HandlerFn, IntoReply, Plain};
#[cfg(feature = "http")]
pub use crate::service::http::Listen;
pub use crate::source::Source;
pub use crate::source::custom::CustomSource;
#[cfg(feature = "kafka")]
pub use crate::source::kafka::KafkaTopics;
#[cfg(feature = "mqtt")]
pub use crate::source::mqtt::MqttTopics;
#[cfg(feature = "nats")]
pub use crate::source::nats::NatsStream;
#[cfg(feature = "amqp")]
pub use crate::source::rabbitmq::RabbitMqQueue;
#[cfg(feature = "sqs")]
pub use crate::source::sqs::SqsQueue;
