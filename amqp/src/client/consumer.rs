//! Keeps a consumer on its queue: connects, and connects again whenever the channel ends, for as long as it is wanted.
//!
//! The client's own recovery is never turned on: it hands out messages again without a word, and can end in silence.

use std::any::Any;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use einmal::Backoff;
use einmal::worker::{Backups, HealthCell, Member, Worker};
use futures_util::FutureExt;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::client::channel::{CONSUMER, ChannelEnd, ConsumerState, UNREADABLE};
use crate::client::connection::Broker;
use crate::client::arguments::Expectations;
use crate::client::channel_error::ChannelError;
use crate::client::prefetch::PrefetchWindow;
use crate::client::publisher::{PublishError, Publisher};
use crate::client::replies::Replies;
use crate::client::rescue::Rescue;
use crate::client::requeue::Requeuer;
use crate::client::unreadable;
use crate::client::monitor::TIMED_OUT;
use crate::config::AmqpConfig;
use crate::dead_letter::DeadLetterQueue;
use crate::error::{AmqpError, AmqpErrorKind};
use crate::names;
use crate::source::{AmqpSource, DeliveryQueue, AckContext};

/// Between two tries where a message can't be read, and has no place to go to: each uses up a delivery of all that came
/// with it.
const NO_DEAD_LETTER_QUEUE_DELAY: Duration = Duration::from_secs(300);
/// A channel that lasted for so long was a good one: the next attempt follows soon.
const STABLE_AFTER: Duration = Duration::from_secs(30);
/// How long removing the last backups may delay the end. One that stays is a dead letter whose redrive runs nothing.
const FINAL_CLEAN_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// The waits between attempts to connect. They never end, and each is a random part of its ceiling, so that all the
/// consumers of a broker that comes back don't come at once.
pub(crate) const BACKOFF: Backoff =
    Backoff { initial: Duration::from_millis(200), factor: 2.0, max: Duration::from_secs(5) };

/// A running consumer of a queue: the handle by which it is stopped. Dropped, its connection is dropped too, and what
/// was not acknowledged is delivered again.
#[derive(Debug)]
pub struct AmqpConsumer {
    stopping: StopTokens,
    task: AbortOnDropHandle<Result<(), AmqpError>>,
    budget: Duration,
}

/// What the task is asked to do.
#[derive(Clone, Debug, Default)]
pub(crate) struct StopTokens {
    /// Deliver nothing more.
    pub(crate) intake: CancellationToken,
    /// Acknowledge what is settled, and end.
    pub(crate) all: CancellationToken,
}

impl AmqpConsumer {
    /// Begins to consume in the background, and returns at once with the source that the messages will come from.
    ///
    /// A broker that can't be reached, and a queue that is not there, are waited for; `health` says so meanwhile. The
    /// source ends when the consumer is closed, or when it fails for good: then [`close`](Self::close) has the error.
    ///
    /// A delivery that is dropped unsettled is offered again after a second.
    ///
    /// # Panics
    /// Outside a runtime of tokio.
    #[must_use]
    pub fn start(config: &AmqpConfig, health: HealthCell) -> (AmqpSource, Self) {
        let publisher = Arc::new(Publisher::new(Broker::new(config)));
        // The loop behind the source may count on the queue's order.
        Self::start_with(config, health, publisher, None, None, true, None)
    }

    /// Delivers nothing more. What is out can still be settled.
    pub fn stop_intake(&self) {
        self.stopping.intake.cancel();
    }

    /// Acknowledges what is settled, and ends connection and source. Call it when the worker has ended.
    ///
    /// # Errors
    /// What had ended the consumer before, if anything had; or that it did not close within its budget.
    ///
    /// # Cancel safety
    /// Dropped, the connection is dropped too.
    pub async fn close(self) -> Result<(), AmqpError> {
        let Self { stopping, task, budget } = self;
        stopping.intake.cancel();
        stopping.all.cancel();
        match timeout(budget, task).await {
            Ok(Ok(result)) => result,
            // Its panics are caught: it was ended with its runtime.
            Ok(Err(_)) => Ok(()),
            Err(_) => {
                let problem = format!("the connection to the broker did not close in {budget:?}");
                Err(AmqpError::new(AmqpErrorKind::NotClosed, problem))
            }
        }
    }

    pub(crate) fn start_with(
        config: &AmqpConfig,
        health: HealthCell,
        publisher: Arc<Publisher>,
        dead_letters: Option<DeadLetterQueue>,
        expected: Option<Expectations>,
        in_order: bool,
        worker: Option<Arc<Worker>>,
    ) -> (AmqpSource, Self) {
        publisher.report_to(health.clone());
        let (intake, stopping) = (Arc::new(DeliveryQueue::default()), StopTokens::default());
        let replies = TaskTracker::new();
        let ack_context = AckContext {
            replies: Replies {
                publisher: Arc::clone(&publisher),
                queue: Arc::clone(&config.queue),
                health: health.clone(),
                replies: config.replies,
                dead_letters: dead_letters.clone(),
                in_flight: replies.clone(),
                failing: Arc::default(),
            },
            requeuer: Requeuer::new(Arc::clone(&publisher), Arc::clone(&config.queue), config.delays.clone()),
            window: Arc::new(PrefetchWindow::new(config.limits.prefetch, config.limits.consumer_timeout)),
            closing: stopping.intake.clone(),
        };
        let rescue = Rescue {
            queue: Arc::clone(&config.queue),
            in_order,
            requeuer: ack_context.requeuer.clone(),
            publisher: Arc::clone(&publisher),
            dead_letter_queue: dead_letters.as_ref().map(|dead_letters| dead_letters.for_source(&config.queue)),
            backups: worker.as_deref().map(Backups::new),
            copied: Mutex::default(),
            backed_up: Mutex::default(),
            intake: Arc::clone(&intake),
            health: health.clone(),
        };
        let state = ConsumerState {
            worker,
            rescue: Arc::new(rescue),
            broker: Broker::new(config),
            config: config.clone(),
            dead_letters,
            expected,
            in_order,
            inspected: Mutex::default(),
            origin: OnceLock::new(),
            intake: Arc::clone(&intake),
            ack_context: Arc::new(ack_context),
            replies,
            stopping: stopping.clone(),
            health: health.clone(),
        };
        let task = tokio::spawn(async move {
            let result = tokio::select! {
                result = AssertUnwindSafe(run(&state)).catch_unwind() => result,
                never = state.rescue.clean_up_periodically() => match never {},
            };
            let result = result.unwrap_or_else(|panic| {
                let text = panic_text(&*panic);
                Err(AmqpError::new(AmqpErrorKind::Panicked, format!("the consumer panicked: {text}")))
            });
            if let Err(error) = &result {
                tracing::error!(queue = state.config.queue(), %error, "the consumer has ended");
                state.health.fatal(error.to_string());
            }
            state.intake.end();
            let _ = tokio::join!(publisher.close(), timeout(FINAL_CLEAN_UP_TIMEOUT, state.rescue.clean_up()));
            result
        });
        let task = AbortOnDropHandle::new(task);
        (AmqpSource(intake), Self { stopping, task, budget: config.limits.close })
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

/// Serves one channel after the other.
async fn run(state: &ConsumerState) -> Result<(), AmqpError> {
    let queue = || Arc::clone(&state.config.queue);
    state.health.trouble(CONSUMER, format!("not consuming {:?} yet", state.config.queue()));
    let mut failures = 0;
    loop {
        let began = Instant::now();
        let served = state.serve().await;
        metrics::gauge!(names::CONSUMING, "queue" => queue()).set(0);
        let cause = match served {
            ChannelEnd::Shutdown => return Ok(()),
            ChannelEnd::Fatal(error) => return Err(error),
            ChannelEnd::Lost(ChannelError::PrefetchIncreased | ChannelError::Paused) => continue,
            ChannelEnd::Lost(cause) => cause,
        };
        if state.stopping.intake.is_cancelled() {
            // What it had not acknowledged comes again, to whoever has the queue next.
            return Ok(());
        }
        if let Some(timeout) = cause.timeout() {
            let prefetch = state.ack_context.window.timed_out(timeout);
            let problem = format!(
                "the broker took back messages that were not acknowledged within {timeout:?}: they wait too long for \
                 their turn, or a handler runs for too long. {prefetch} are taken at once now. Raise the broker's \
                 consumer_timeout, or set a smaller prefetch"
            );
            state.health.degrade(TIMED_OUT, problem);
        }
        let is_unreadable = cause.is_unreadable();
        failures = if began.elapsed() > STABLE_AFTER { 1 } else { failures + 1 };
        let mut wait = BACKOFF.delay(failures);
        if is_unreadable {
            let report = |error: &PublishError| {
                let problem = format!("the client can't read a message, which holds up the queue: {error}");
                tracing::warn!(queue = state.config.queue(), "{problem}");
                state.health.trouble(UNREADABLE, problem);
            };
            let (broker, dead_letters, stop) =
                (&state.broker, state.dead_letters.as_ref(), &state.stopping.intake);
            match unreadable::dead_letter_unreadable(broker, &state.config, dead_letters, report, stop).await {
                _ if stop.is_cancelled() => return Ok(()),
                // What ended the channel is out of the way.
                Ok(1..) => {
                    state.health.clear(UNREADABLE);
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
        tracing::warn!(queue = state.config.queue(), trouble = %cause, ?wait, "without the queue; connecting again");
        state.health.trouble(CONSUMER, format!("not consuming {:?}: {cause}", state.config.queue()));
        metrics::counter!(names::RECONNECTS, "queue" => queue()).increment(1);
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            () = state.stopping.intake.cancelled() => return Ok(()),
        }
    }
}

fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("(no text)")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reconnect_delay_is_at_most_five_seconds() {
        assert!(BACKOFF.ceiling(u32::MAX) <= Duration::from_secs(5));
    }
}
