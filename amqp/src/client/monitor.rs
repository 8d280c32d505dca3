//! Polls the queue every few seconds while a channel is open, and derives health issues and metrics from it.

use std::sync::Arc;
use std::time::Duration;

use einmal::__private::{IssueKind, IssueText, Reader, ReaderLease};
use einmal::Backoff;
use einmal::check::Finding;
use lapin::{Channel, Connection, Queue};
use tokio::time::{Instant, sleep, timeout};

use crate::client::channel::ConsumerState;
use crate::client::channel_error::ChannelError;
use crate::client::connection::{ACCESS_REFUSED, BrokerError, CONNECTION_FORCED, NOT_FOUND};
use crate::client::lag::{self, DelayedMessages};
use crate::client::starvation::{Poll, Starvation};
use crate::client::subscription::Subscription;
use crate::names;

/// How often the broker is asked whether the queue and its consumer still exist.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// For how many polls a full prefetch must have no progress before a slow handler is blamed.
const POLLS_WITHOUT_PROGRESS: u32 = 3;
/// The pause after a poll that has failed.
const POLL_BACKOFF: Backoff = Backoff::doubling(POLL_INTERVAL, Duration::from_secs(60));
/// The pause after a poll that has cost the connection, which returns every prefetched message.
const CLOSING_POLL_BACKOFF: Backoff = Backoff::doubling(POLL_INTERVAL, Duration::from_secs(3600));
/// The maximum time for which [`IssueKind::AmqpConsumerTimeout`] is reported. The next channel has a smaller prefetch, so the
/// timeout should not expire again.
const TIMED_OUT_ISSUE_DURATION: Duration = Duration::from_secs(60);

/// Describes a refused passive declaration.
pub(crate) fn refused_stats(queue: &str) -> Finding {
    Finding::warning(
        "permissions",
        format!(
            "the broker refuses to count the messages of {queue:?}, so the worker can't report its lag or notice a \
             consumer that receives nothing"
        ),
        "on RabbitMQ 4.2.6 and 4.3.0, give the user configure permission on the queue, or upgrade the broker",
    )
}

impl ConsumerState {
    /// Returns the queue's message and consumer counts, or `None` if the broker does not reveal them now. Consuming
    /// does not need them, so this fails only if the queue is missing or the connection is lost.
    pub(crate) async fn queue_stats(
        &self,
        connection: &Connection,
        channel: &mut Option<Channel>,
    ) -> Result<Option<Queue>, BrokerError> {
        let failed_polls = self.inspection().failed_polls;
        if self.inspection().are_stats_refused || failed_polls.is_some_and(|(_, next)| Instant::now() < next)
        {
            return Ok(None);
        }
        let queue = self.config.queue();
        let issue = self.health.issue(IssueKind::Lag);
        let mut count = Box::pin(lag::count(&self.broker, connection, channel, queue));
        // If the response is slow, another channel shows whether only this request hangs, or the connection.
        let probe = async {
            let other = self.broker.with_timeout(connection.create_channel()).await?;
            self.broker.with_timeout(other.close(200, "done".into())).await
        };
        let (counted, probed) = match timeout(self.config.limits.connect / 10, &mut count).await {
            Ok(counted) => (counted, Ok(())),
            Err(_) => tokio::join!(count, probe),
        };
        let reply = counted.as_ref().err().and_then(BrokerError::reply);
        self.inspection().has_poll_disconnected = matches!(reply, Some((500.., _)));
        let error = match counted {
            Ok(stats) => {
                self.inspection().failed_polls = None;
                issue.clear();
                return Ok(Some(stats));
            }
            Err(error) => error,
        };
        let backoff = match error.reply() {
            None if matches!(error, BrokerError::Timeout(_)) => {
                probed?;
                Some(POLL_BACKOFF)
            }
            None | Some((NOT_FOUND | CONNECTION_FORCED, _)) => return Err(error),
            Some((ACCESS_REFUSED, _)) => {
                einmal::log_finding!(refused_stats(queue), %error);
                self.inspection().are_stats_refused = true;
                None
            }
            Some((500.., _)) => Some(CLOSING_POLL_BACKOFF),
            Some(_) => Some(POLL_BACKOFF),
        };
        let failures = failed_polls.map_or(1, |(failures, _)| failures.saturating_add(1));
        self.inspection().failed_polls =
            backoff.map(|pause| (failures, Instant::now() + pause.ceiling(failures)));
        issue.set_degraded(backoff.map(|_| format!("the lag of {queue:?} can't be read: {error}")));
        self.clear_lag();
        self.health.issue(IssueKind::NoDeliveries).clear();
        self.health.issue(IssueKind::AmqpQueueFull).clear();
        Ok(None)
    }

    /// Polls the queue until the channel must be replaced: the broker does not respond, it has silently lost the
    /// consumer, or the prefetch can be increased.
    pub(crate) async fn monitor(
        &self,
        connection: &Connection,
        subscription: &Subscription,
        lease: Option<&ReaderLease>,
    ) -> ChannelError {
        let queue = &self.config.queue;
        let window = &self.ack_context.window;
        let began = Instant::now();
        let mut starvation =
            Starvation::new(self.config.limits.connect, self.single_active(), self.is_quorum_queue());
        let mut inspected_at = began;
        let mut delayed = DelayedMessages::new(&self.config);
        let mut channel = None;
        let mut delivered = 0;
        let mut full_polls = 0_u32;
        let mut has_caught_up = false;
        loop {
            sleep(POLL_INTERVAL).await;
            let tag = subscription.tag();
            let stats = match Box::pin(self.queue_stats(connection, &mut channel)).await {
                Ok(stats) => stats,
                Err(error) => return error.into(),
            };
            // Another unparsable message would have closed the channel by now.
            self.health.issue(IssueKind::AmqpUnreadable).clear();
            if began.elapsed() > window.timeout().min(TIMED_OUT_ISSUE_DURATION) {
                self.health.issue(IssueKind::AmqpConsumerTimeout).clear();
            }
            // If a blocked publishing connection is replaced, no "unblocked" event arrives to clear the issue.
            if self.rescue.publisher.blocked().is_none() {
                self.health.issue(IssueKind::AmqpPublishing).clear();
            }
            // Inspect the queues again, so that the issue of a dead-letter queue that loses messages can clear. Do so
            // rarely, because an inspection makes declarations that the broker rejects and logs.
            if self.loses_dead_letters() && inspected_at.elapsed() > self.config.limits.connect * 4 {
                if let Err(error) = Box::pin(self.inspect(connection)).await {
                    return error;
                }
                inspected_at = Instant::now();
            }
            if !window.has_at_risk() {
                self.health.issue(IssueKind::DeliveryLimit).clear();
            }
            let is_stuck = std::mem::replace(&mut delivered, subscription.delivered()) == delivered;
            let has_backlog = stats.as_ref().is_none_or(|stats| stats.message_count() > 0);
            let is_full = is_stuck && !subscription.has_capacity();
            full_polls = if is_full { full_polls.saturating_add(1) } else { 0 };
            let slow_key = || self.slow_key().filter(|_| full_polls >= POLLS_WITHOUT_PROGRESS);
            let problem =
                self.crowding(is_full).map(IssueText::from).or_else(slow_key).filter(|_| has_backlog);
            self.health.issue(IssueKind::AmqpWaiting).set_degraded(problem);
            let is_consuming =
                tag.is_some() && tag == subscription.tag() && !self.stopping.intake.is_cancelled();
            // A quorum queue with a slow leader reports 0 for both counts.
            let is_empty =
                stats.as_ref().is_some_and(|stats| stats.consumer_count() > 0 && stats.message_count() == 0);
            if is_consuming && !window.has_at_risk() && (is_empty || subscription.has_first_delivery()) {
                self.rescue.report_missing();
                if !std::mem::replace(&mut has_caught_up, true) {
                    self.caught_up.notify_one();
                }
            }
            let Some(stats) = stats else {
                if is_consuming && window.widen() {
                    return ChannelError::PrefetchIncreased;
                }
                continue;
            };
            metrics::gauge!(names::READY, "queue" => Arc::clone(queue)).set(stats.message_count());
            self.report_length(stats.message_count().into());
            // A quorum queue with a slow leader reports no consumers.
            if stats.consumer_count() > 0 {
                self.report_other_consumers(stats.consumer_count() > 1);
                self.inspection().has_lasting_consumers &= stats.consumer_count() > 1;
            }
            let lacks_reader = stats.consumer_count() == 0
                && lease.is_some_and(|lease| lease.reader() == Some(Reader::Other))
                && !self.is_worker_paused();
            let poll = Poll {
                ready: stats.message_count(),
                consumers: stats.consumer_count(),
                delivered: subscription.delivered(),
                can_receive: (is_consuming && subscription.has_capacity()) || lacks_reader,
            };
            match starvation.observe(queue, poll) {
                Some(_) if lacks_reader => self.health.issue(IssueKind::NoDeliveries).degrade(format!(
                    "another replica of this scope is the one reader of {queue:?}, but the queue has messages and no \
                     consumer: check that replica, and give the consumers of different brokers different scopes"
                )),
                Some(problem) => self.health.issue(IssueKind::NoDeliveries).degrade(problem),
                None => self.health.issue(IssueKind::NoDeliveries).clear(),
            }
            if is_consuming {
                // Require messages too, because a quorum queue with a slow leader reports 0 for both counts.
                if stats.consumer_count() == 0 && stats.message_count() > 0 {
                    return ChannelError::ConsumerMissing;
                }
                if window.widen() {
                    return ChannelError::PrefetchIncreased;
                }
            }
            // This waits for the broker, so it must follow the decisions that rely on `stats` and `is_consuming`.
            let undelayed = u64::from(stats.message_count()) + subscription.unsettled();
            self.report_lag(undelayed, Box::pin(delayed.count(&self.broker, connection)).await);
        }
    }

    /// Returns whether ordered messages wait in the worker, together with those behind them.
    pub(crate) fn is_blocked_by_retries(&self) -> bool {
        self.in_order && self.worker.as_ref().is_some_and(|worker| worker.has_waiting_deliveries())
    }

    /// Describes the messages that wait for a retry, if they fill the prefetch. `is_full` says that it has been full since
    /// the last poll.
    fn crowding(&self, is_full: bool) -> Option<String> {
        let queue = &self.config.queue;
        if self.ack_context.window.take_was_crowded() {
            let fix = match self.ack_context.requeuer.may_republish() {
                true => "configure delay queues (`delays`)",
                false => "give the queue x-overflow reject-publish, so that they can be republished to it",
            };
            return Some(format!(
                "so many messages of {queue:?} wait for their retry that they block the others: {fix}, or set a \
                 larger prefetch"
            ));
        }
        (is_full && self.is_blocked_by_retries()).then(|| {
            format!(
                "messages of {queue:?} that wait behind a retry fill the prefetch, so all other keys wait too: fix the \
                 failure, or set a larger prefetch. Failed messages wait in a durable store instead, unless the order is \
                 strict or the retry queue is full"
            )
        })
    }

    /// Describes a prefetch that is full of messages which wait for running handlers of their keys.
    fn slow_key(&self) -> Option<IssueText> {
        let (age, key) = self.worker.as_ref()?.oldest_behind_idle_handlers()?;
        let problem = format!(
            "messages of {:?} that wait behind a running handler fill the prefetch, so all other keys wait although \
             handlers are idle; the oldest message",
            self.config.queue
        );
        let name = key.map(|key| format!(", {key},")).unwrap_or_default();
        let advice = format!(
            " has been in flight for {} s: give the handler's calls a timeout, lower `time_limit`, or set a larger \
             prefetch",
            age.as_secs()
        );
        Some(IssueText::from(problem).then_detail(name).then(advice))
    }

    #[allow(clippy::cast_precision_loss, reason = "a gauge is a float")]
    fn report_lag(&self, undelayed: u64, delayed: Option<u64>) {
        let lag = undelayed + delayed.unwrap_or(0);
        metrics::gauge!(names::LAG, "queue" => Arc::clone(&self.config.queue)).set(lag as f64);
        self.health.set_lag((lag > 0 || delayed.is_some()).then_some(lag), true);
    }

    fn clear_lag(&self) {
        metrics::gauge!(names::LAG, "queue" => Arc::clone(&self.config.queue)).set(f64::NAN);
        self.health.set_lag(None, true);
    }

    fn report_other_consumers(&self, has_others: bool) {
        let queue = self.config.queue();
        let is_lasting = self.deployment.observe_other_consumers(queue, has_others);
        let problem = (is_lasting && self.in_order && self.single_active() == Some(false)).then(|| {
            format!(
                "the queue {queue:?} has several consumers, so its messages run out of order although this consumer is \
                 ordered: stop the consumers that don't share this one's store, scope, address and order, or declare the \
                 queue with `x-single-active-consumer`"
            )
        });
        self.health.issue(IssueKind::CompetingConsumers).set_degraded(problem);
    }

    fn report_length(&self, ready: u64) {
        let problem = self.deleting_length().filter(|limit| ready > 0 && ready >= *limit).map(|limit| {
            format!(
                "the queue {:?} has reached its x-max-length of {limit}, so the broker deletes an unread message for \
                 each new one: give it x-overflow reject-publish or a dead-letter exchange",
                self.config.queue()
            )
        });
        self.health.issue(IssueKind::AmqpQueueFull).set_degraded(problem);
    }

    /// Clears the lag and the health issues that describe the deliveries of a channel that has ended.
    pub(crate) fn clear_channel_issues(&self) {
        self.clear_lag();
        self.report_other_consumers(false);
        [IssueKind::AmqpWaiting, IssueKind::NoDeliveries, IssueKind::AmqpQueueFull, IssueKind::Takeover]
            .into_iter()
            .for_each(|kind| self.health.issue(kind).clear());
    }
}
