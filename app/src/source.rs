//! [`Source`], the trait that lets one [`Consumer`](crate::Consumer) type serve all brokers and job queues.

pub(crate) mod custom;
mod forward;
mod jobs;
#[cfg(feature = "kafka")]
pub(crate) mod kafka;
#[cfg(feature = "mqtt")]
pub(crate) mod mqtt;
#[cfg(feature = "nats")]
pub(crate) mod nats;
pub(crate) mod own_loop;
#[cfg(feature = "amqp")]
pub(crate) mod rabbitmq;
#[cfg(feature = "sqs")]
pub(crate) mod sqs;
#[cfg(any(feature = "amqp", feature = "mqtt", feature = "nats"))]
mod tls;

#[cfg(any(feature = "kafka", feature = "amqp"))]
use einmal::__private::environment;
use einmal::__private::{Followed, Following};
use einmal::worker::{Adapter, HealthCell, Lanes, Summary};
use einmal::{Delivery, InvalidSetting};
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use tracing::Span;

/// A worker's health, and the future that runs it.
pub(crate) type Started = (HealthCell, BoxFuture<'static, anyhow::Result<Summary>>);
pub(crate) type SpanFields = Box<dyn Fn(&Span, &Delivery) + Send + Sync>;

/// Where the messages of a [`Consumer`](crate::Consumer) come from: a broker's topics, stream or queue, or a job queue.
///
/// Use it as a bound, for a function that configures any consumer. Its methods are not public API. For another
/// broker, use [`Consumer::from_adapter`](crate::Consumer::from_adapter).
pub trait Source: Adapter<Letters: Send> + Send + 'static {
    /// Returns the default order.
    #[doc(hidden)]
    fn default_lanes(&self) -> Lanes;

    /// Returns the consumer's name in errors, logs and probes.
    #[doc(hidden)]
    fn describe(&self) -> String;

    /// Returns the name of the queue in the store, if the source is one.
    #[doc(hidden)]
    fn job_queue(&self) -> Option<&str> {
        None
    }

    /// Returns whether the broker drops messages while the consumer is disconnected.
    #[doc(hidden)]
    fn must_keep_running(&self) -> bool {
        false
    }

    /// Checks the source's own settings, such as those that the default scope depends on.
    #[doc(hidden)]
    fn check(&self) -> Result<(), InvalidSetting> {
        Ok(())
    }

    /// Returns a hook that records the span fields of OpenTelemetry's conventions that depend on the broker.
    #[doc(hidden)]
    fn span_fields(&self) -> SpanFields;

    /// Converts a build error, so that an [`InvalidSetting`] can be found by `downcast_ref`.
    #[doc(hidden)]
    fn explain(error: Self::Error) -> anyhow::Error;

    /// Returns what a job queue needs to follow `worker`, or else why it can't, to complete "can't be followed, because".
    #[doc(hidden)]
    fn followed(_worker: &Self::Worker) -> Result<Followed, &'static str> {
        Err("only Kafka, RabbitMQ, NATS and accepted webhooks can tell which messages have yet to be handled")
    }

    /// Returns the consumers that `worker` follows, if it is the worker of a job queue.
    #[doc(hidden)]
    fn following(_worker: &Self::Worker) -> Option<Following> {
        None
    }

    /// Prepares `worker` to run until `shutdown` is cancelled.
    #[doc(hidden)]
    fn start(worker: Self::Worker, shutdown: CancellationToken) -> Started;
}

/// Returns a hook that records only `messaging.system`.
fn system_field(system: &'static str) -> SpanFields {
    Box::new(move |span, _| {
        span.record("messaging.system", system);
    })
}
