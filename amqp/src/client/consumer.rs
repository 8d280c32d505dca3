//! [`AmqpConsumer`] and its task, which reconnects whenever the channel ends, until the consumer is closed.
//!
//! lapin's automatic recovery is never enabled, because it hides redeliveries and can fail silently.

use std::any::Any;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use einmal::__private::{Backups, Deployment, IssueKind, ReaderSamples, log_repeated};
use einmal::Backoff;
use einmal::worker::{HealthCell, Member, Worker};
use futures_util::FutureExt;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::client::arguments::Expectations;
use crate::client::channel::{ChannelEnd, ConsumerState};
use crate::client::channel_error::ChannelError;
use crate::client::connection::{Broker, BrokerError};
use crate::client::deletion::DeletionWatch;
use crate::client::prefetch::PrefetchWindow;
use crate::client::publisher::{PublishError, Publisher};
use crate::client::replies::Replies;
use crate::client::requeue::Requeuer;
use crate::client::rescue::Rescue;
use crate::client::unreadable;
use crate::config::AmqpConfig;
use crate::dead_letter::DeadLetterQueue;
use crate::error::{AmqpError, AmqpErrorKind};
use crate::names;
use crate::source::{AckContext, AmqpSource, DeliveryQueue};

/// The reconnect delay after an unparsable message, if there is no dead-letter queue. It is long, because each
/// attempt counts towards the delivery limit of all prefetched messages.
const NO_DEAD_LETTER_QUEUE_DELAY: Duration = Duration::from_secs(300);
/// A channel that lasted this long resets the reconnect backoff.
const STABLE_AFTER: Duration = Duration::from_secs(30);
/// How long removing the last backups may delay shutdown. A leftover backup is harmless: it appears as a dead letter,
/// and redriving it does not run the handler again.
const FINAL_CLEAN_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// The backoff between connection attempts, which continue forever. The delays have jitter, so that the consumers of
/// a restarted broker don't all reconnect together.
pub(crate) const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(200), Duration::from_secs(5));
const QUICK_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(200), Duration::from_millis(500));

/// The handle of a running consumer, used to stop it.
///
/// Dropping the handle drops the connection, and the broker redelivers the unacknowledged messages.
///
/// ```no_run
/// use einmal::worker::Worker;
/// use einmal_amqp::{AmqpConfig, AmqpConsumer};
/// use tokio_util::sync::CancellationToken;
///
/// async fn consume(config: &AmqpConfig, worker: Worker, shutdown: CancellationToken) -> anyhow::Result<()> {
///     let (source, consumer) = AmqpConsumer::start(config, worker.health().clone());
///     let result = worker.run(source, shutdown).await;
///     // Acknowledge the settled deliveries even if the worker has failed.
///     consumer.close().await?;
///     result?;
///     Ok(())
/// }
/// ```
#[derive(Debug)]
pub struct AmqpConsumer {
    stopping: StopTokens,
    task: AbortOnDropHandle<Result<(), AmqpError>>,
    close_timeout: Duration,
}

/// The signals for the two phases of a graceful shutdown.
#[derive(Clone, Debug, Default)]
pub(crate) struct StopTokens {
    /// Stop delivering messages.
    pub(crate) intake: CancellationToken,
    /// Acknowledge the settled deliveries and close.
    pub(crate) all: CancellationToken,
}

/// The parts of a consumer that its worker provides. See [`ConsumerState`] for the fields.
#[derive(Default)]
pub(crate) struct WorkerParts {
    pub(crate) dead_letters: Option<DeadLetterQueue>,
    pub(crate) expectations: Option<Expectations>,
    pub(crate) in_order: bool,
    pub(crate) worker: Option<Arc<Worker>>,
    pub(crate) samples: Option<ReaderSamples>,
}

impl AmqpConsumer {
    /// Starts consuming in the background, and returns immediately with the source of the messages.
    ///
    /// The consumer waits for an unreachable broker or a missing queue, and reports that in `health`. The source ends
    /// when the consumer is closed or fails permanently. After a failure, [`close`](Self::close) returns the error.
    ///
    /// A delivery that is dropped unsettled is delivered again after one second.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime.
    #[must_use]
    pub fn start(config: &AmqpConfig, health: HealthCell) -> (AmqpSource, Self) {
        let publisher = Arc::new(Publisher::new(Broker::new(config)));
        // A custom consumer loop may rely on the queue's order, so preserve it.
        let parts = WorkerParts { in_order: true, ..WorkerParts::default() };
        Self::start_with(config, health, publisher, parts)
    }

    /// Stops delivering messages. Deliveries in flight can still be settled.
    pub fn stop_intake(&self) {
        self.stopping.intake.cancel();
    }

    /// Acknowledges the settled deliveries, closes the connection and ends the source. Call it after the worker has
    /// stopped.
    ///
    /// # Errors
    /// Returns the error that had already stopped the consumer, if there is one. Also fails if the consumer did not
    /// close within its timeout.
    ///
    /// # Cancel safety
    /// Dropping the future drops the connection.
    pub async fn close(self) -> Result<(), AmqpError> {
        let Self { stopping, task, close_timeout } = self;
        stopping.intake.cancel();
        stopping.all.cancel();
        match timeout(close_timeout, task).await {
            Ok(Ok(result)) => result,
            // The task catches its panics, so this means that its runtime was shut down.
            Ok(Err(_)) => Ok(()),
            Err(_) => {
                let problem = format!("the connection to the broker did not close in {close_timeout:?}");
                Err(AmqpError::new(AmqpErrorKind::NotClosed, problem))
            }
        }
    }

    /// Like [`start`](Self::start), with the parts that a worker provides.
    pub(crate) fn start_with(
        config: &AmqpConfig,
        health: HealthCell,
        publisher: Arc<Publisher>,
        parts: WorkerParts,
    ) -> (AmqpSource, Self) {
        let WorkerParts { dead_letters, expectations, in_order, worker, samples } = parts;
        await_broker(&health, config.queue());
        publisher.report_to(health.clone());
        let intake = Arc::new(DeliveryQueue::default());
        let stopping = StopTokens::default();
        let background_tasks = TaskTracker::new();
        let ack_context = AckContext {
            replies: Replies {
                publisher: Arc::clone(&publisher),
                queue: Arc::clone(&config.queue),
                health: health.clone(),
                replies: config.replies,
                dead_letters: dead_letters.clone(),
                in_flight: background_tasks.clone(),
                failing: Arc::default(),
            },
            requeuer: Requeuer::new(Arc::clone(&publisher), Arc::clone(&config.queue), config.delays.clone()),
            window: Arc::new(PrefetchWindow::new(config.limits.prefetch, config.limits.consumer_timeout)),
            unsettled: TaskTracker::new(),
            closing: stopping.intake.clone(),
        };
        let rescue = Rescue {
            queue: Arc::clone(&config.queue),
            in_order,
            requeuer: ack_context.requeuer.clone(),
            publisher: Arc::clone(&publisher),
            dead_letter_queue: dead_letters
                .as_ref()
                .map(|dead_letters| dead_letters.for_source(&config.queue)),
            backups: worker.as_deref().map(Backups::new),
            worker: worker.clone(),
            in_dead_letter_queue: Mutex::default(),
            backed_up: Mutex::default(),
            intake: Arc::clone(&intake),
            health: health.clone(),
        };
        let state = ConsumerState {
            deployment: worker.as_deref().map(Deployment::for_queue).unwrap_or_default(),
            last_transient: Mutex::default(),
            has_returned_near_limit: AtomicBool::new(false),
            caught_up: Notify::new(),
            worker,
            samples,
            rescue: Arc::new(rescue),
            broker: Broker::new(config),
            config: config.clone(),
            dead_letters,
            expectations,
            in_order,
            inspection: Mutex::default(),
            deletion: DeletionWatch::default(),
            origin: OnceLock::new(),
            intake: Arc::clone(&intake),
            ack_context: Arc::new(ack_context),
            background_tasks,
            stopping: stopping.clone(),
            health: health.clone(),
        };
        let task = tokio::spawn(async move {
            let result = tokio::select! {
                result = AssertUnwindSafe(run(&state)).catch_unwind() => result,
                never = state.rescue.clean_up_periodically() => match never {},
                never = state.report_dropped_messages() => match never {},
            };
            let result = result.unwrap_or_else(|panic| {
                let text = panic_text(&*panic);
                Err(AmqpError::new(AmqpErrorKind::Panicked, format!("the consumer panicked: {text}")))
            });
            if let Err(error) = &result {
                tracing::error!(queue = state.config.queue(), %error, "the consumer has stopped");
                state.health.fatal(error.to_string());
            }
            state.intake.end();
            let _ = tokio::join!(publisher.close(), timeout(FINAL_CLEAN_UP_TIMEOUT, state.rescue.clean_up()));
            result
        });
        let task = AbortOnDropHandle::new(task);
        (AmqpSource(intake), Self { stopping, task, close_timeout: config.limits.close })
    }
}

#[async_trait]
impl Member for AmqpConsumer {
    type Error = AmqpError;

    fn stop_intake(&self) {
        Self::stop_intake(self);
    }

    async fn close(self) -> Result<(), AmqpError> {
        Self::close(self).await
    }
}

/// Fails readiness until the consumer has subscribed.
pub(crate) fn await_broker(health: &HealthCell, queue: &str) {
    health.issue(IssueKind::AmqpConsumer).fail_readiness(format!("not consuming {queue:?} yet"));
}

/// Consumes on one channel after another, until shutdown or a permanent failure.
async fn run(state: &ConsumerState) -> Result<(), AmqpError> {
    let queue = || Arc::clone(&state.config.queue);
    let mut failures = 0;
    loop {
        let began = Instant::now();
        let served = state.serve().await;
        metrics::gauge!(names::CONSUMING, "queue" => queue()).set(0);
        let cause = match served {
            ChannelEnd::Shutdown => return Ok(()),
            ChannelEnd::Fatal(error) => return Err(error),
            ChannelEnd::Lost(
                ChannelError::PrefetchIncreased | ChannelError::Paused | ChannelError::NotReader,
            ) => continue,
            ChannelEnd::Lost(cause) => cause,
        };
        if state.stopping.intake.is_cancelled() {
            // The broker redelivers the unacknowledged messages to the next consumer.
            return Ok(());
        }
        if let Some(timeout) = cause.timeout() {
            let prefetch = state.ack_context.window.record_timeout(timeout);
            let problem = format!(
                "the broker requeued messages that were not acknowledged within {timeout:?}, and the prefetch is \
                 now {prefetch}: raise the broker's consumer_timeout"
            );
            state.health.issue(IssueKind::AmqpConsumerTimeout).degrade(problem);
        }
        let is_unreadable = cause.is_unreadable();
        failures = if began.elapsed() > STABLE_AFTER { 1 } else { failures + 1 };
        let mut wait = backoff(&state.config, &cause).delay(failures);
        if is_unreadable {
            let report = |error: &PublishError| {
                let problem = format!("the client can't read a message, which blocks the queue: {error}");
                tracing::warn!(queue = state.config.queue(), "{problem}");
                state.health.issue(IssueKind::AmqpUnreadable).fail_readiness(problem);
            };
            let broker = &state.broker;
            let dead_letters = state.dead_letters.as_ref();
            let stop = &state.stopping.intake;
            match unreadable::dead_letter_unreadable(broker, &state.config, dead_letters, report, stop).await
            {
                _ if stop.is_cancelled() => return Ok(()),
                // The messages that broke the channel are dead-lettered, so reconnect immediately.
                Ok(1..) => {
                    state.health.issue(IssueKind::AmqpUnreadable).clear();
                    failures = 0;
                    continue;
                }
                Err(error) => {
                    report(&error);
                    if state.dead_letters.is_none() {
                        wait = NO_DEAD_LETTER_QUEUE_DELAY;
                    }
                }
                Ok(0) => {}
            }
        }
        let cause = state.config.tls.advice.explain(&cause);
        log_repeated!(warn, format_args!("{} {cause}", state.config.queue());
            queue = state.config.queue(), error = %cause, ?wait, "not consuming the queue; reconnecting");
        state
            .health
            .issue(IssueKind::AmqpConsumer)
            .fail_readiness(format!("not consuming {:?}: {cause}", state.config.queue()));
        metrics::counter!(names::RECONNECTS, "queue" => queue()).increment(1);
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            () = state.stopping.intake.cancelled() => return Ok(()),
        }
    }
}

/// A restarted broker drops the messages for a transient exchange or queue until the consumer has bound it again.
fn backoff(config: &AmqpConfig, cause: &ChannelError) -> Backoff {
    let is_transient = config.bindings.exchanges.iter().any(|exchange| !exchange.options.durable)
        || config
            .custom_queue
            .as_ref()
            .is_some_and(|queue| !queue.options.durable || queue.options.auto_delete);
    // A failed connection attempt has this variant, unless the broker has refused the login.
    let is_unreachable = matches!(cause, ChannelError::Broker(BrokerError::Other(_)));
    if is_transient && is_unreachable { QUICK_BACKOFF } else { BACKOFF }
}

fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("(no text)")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transient_topology_reconnects_quickly_to_an_unreachable_broker() {
        let config = AmqpConfig::builder("amqp://127.0.0.1:1", "orders");
        let transient =
            config.clone().declare_queue_with(Default::default(), Default::default()).build().unwrap();
        let unreachable = BrokerError::Other(String::new()).into();
        assert_eq!(backoff(&transient, &unreachable), QUICK_BACKOFF);
        assert_eq!(backoff(&transient, &BrokerError::Refused(String::new()).into()), BACKOFF);
        assert_eq!(backoff(&config.build().unwrap(), &unreachable), BACKOFF);
    }

    #[test]
    fn reconnect_delay_is_at_most_five_seconds() {
        assert!(BACKOFF.ceiling(u32::MAX) <= Duration::from_secs(5));
    }
}
