//! Polls the queue every few seconds while a channel is open.

use std::sync::Arc;
use std::time::Duration;

use lapin::options::QueueDeclareOptions;
use lapin::types::FieldTable;
use lapin::{Channel, Queue};
use tokio::time::{Instant, sleep};

use crate::client::channel::{ConsumerState, UNREADABLE};
use crate::client::channel_error::ChannelError;
use crate::client::publisher::BLOCKED;
use crate::client::starvation::{Poll, Starvation};
use crate::client::subscription::Subscription;
use crate::config::short;
use crate::names;

/// How often the broker is asked whether the queue, and a consumer of it, are still there.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// For so long the health names a time-out at the most: the next consumer takes fewer messages, and works.
const TIMED_OUT_FOR: Duration = Duration::from_secs(60);
/// Names of troubles in the health: the broker takes messages back, since they are out for too long;
pub(crate) const TIMED_OUT: &str = "consumer timeout";
/// it is about to delete one, since it came back too often;
pub(crate) const DELIVERY_LIMIT: &str = "deliveries";
/// all that it hands out waits for its retry.
const WAITING: &str = "waiting";
/// The health issue of a consumer that receives nothing although messages are ready.
const STARVED: &str = "no deliveries";

impl ConsumerState {
    pub(crate) async fn queue_stats(&self, channel: &Channel) -> Result<Queue, ChannelError> {
        let options = QueueDeclareOptions::default().passive();
        let found = channel.queue_declare(short(&self.config.queue), options, FieldTable::default());
        Ok(self.broker.with_timeout(found).await?)
    }

    /// Ends when the broker does not answer, or has no consumer for the queue: a consumer can be lost in silence. Or
    /// when a new one would do better.
    pub(crate) async fn monitor(&self, channel: &Channel, subscription: &Subscription) -> ChannelError {
        let (queue, window, began) = (&self.config.queue, &self.ack_context.window, Instant::now());
        let mut starvation = Starvation::new(self.config.limits.connect, self.single_active());
        let mut inspected_at = began;
        loop {
            sleep(POLL_INTERVAL).await;
            let tag = subscription.tag();
            let found = match self.queue_stats(channel).await {
                Ok(found) => found,
                Err(lost) => return lost,
            };
            // Had there been another such message, the channel would not have lasted.
            self.health.clear(UNREADABLE);
            if began.elapsed() > window.timeout().min(TIMED_OUT_FOR) {
                self.health.clear(TIMED_OUT);
            }
            // A publishing connection that is replaced while it is blocked never reports the end of that.
            if self.rescue.publisher.blocked().is_none() {
                self.health.clear(BLOCKED);
            }
            // Only so that the issue clears, and rarely, because the broker logs each refused declaration.
            if self.loses_dead_letters() && inspected_at.elapsed() > self.config.limits.connect * 4 {
                if let Err(lost) = Box::pin(self.inspect(channel)).await {
                    return lost;
                }
                inspected_at = Instant::now();
            }
            if !window.has_at_risk() {
                self.health.clear(DELIVERY_LIMIT);
            }
            if window.was_crowded() && found.message_count() > 0 {
                let fix = match self.ack_context.requeuer.makes_copies() {
                    true => "give them queues to wait in (`delays`)",
                    false => "give the queue x-overflow reject-publish, so that they can go back to it",
                };
                let problem = format!(
                    "so many messages of {queue:?} wait for their retry that they hold up the others: {fix}, or set a \
                     larger prefetch"
                );
                self.health.degrade(WAITING, problem);
            } else {
                self.health.clear(WAITING);
            }
            metrics::gauge!(names::READY, "queue" => Arc::clone(queue)).set(found.message_count());
            let is_consuming =
                tag.is_some() && tag == subscription.tag() && !self.stopping.intake.is_cancelled();
            let poll = Poll {
                ready: found.message_count(),
                consumers: found.consumer_count(),
                delivered: subscription.delivered(),
                can_receive: is_consuming && subscription.has_capacity(),
            };
            match starvation.observe(queue, poll) {
                Some(problem) => self.health.degrade(STARVED, problem),
                None => self.health.clear(STARVED),
            }
            if !is_consuming {
                continue;
            }
            // A quorum queue whose leader is slow to answer is said to have neither messages nor consumers.
            if found.consumer_count() == 0 && found.message_count() > 0 {
                return ChannelError::ConsumerMissing;
            }
            if found.consumer_count() > 0 && found.message_count() == 0 && !window.has_at_risk() {
                self.rescue.report_missing();
            }
            if window.widen() {
                return ChannelError::PrefetchIncreased;
            }
        }
    }

    /// Clears the health issues that describe the deliveries of a channel that has ended.
    pub(crate) fn clear_channel_issues(&self) {
        [WAITING, STARVED].into_iter().for_each(|issue| self.health.clear(issue));
    }
}
