//! Subscribes to the queue only while the store is available and the worker is not paused. A quorum queue counts every
//! delivery against its delivery limit, even if no handler can run. The exceptions are queues that lose messages
//! without a consumer: see [`SubscriptionRule`].

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use einmal::__private::{IssueKind, Reader, ReaderLease};
use einmal::StoreError;
use futures_util::future::OptionFuture;
use lapin::options::{BasicCancelOptions, BasicConsumeOptions};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{Channel, Connection, Consumer};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::client::channel::ConsumerState;
use crate::client::channel_error::{ChannelError, PRIORITY_ARGUMENT};
use crate::client::monitor::POLL_INTERVAL;
use crate::client::takeover::Takeover;
use crate::config::short_string;
use crate::names;

/// How often the store is checked while there is no consumer.
const STORE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Whether a queue may be left without a consumer while the store is unavailable. The variants are ordered from the
/// least to the most cautious.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SubscriptionRule {
    /// The consumer may cancel, because the queue and its messages survive without a consumer.
    MayCancel,
    /// A consumer can wait to subscribe, but must not cancel: the queue is auto-delete, its arguments are not known, or
    /// it deletes both expired messages and those that are returned too often.
    MustNotCancel,
    /// The consumer subscribes even while the store is unavailable: the queue has `x-expires`, or it deletes expired
    /// messages and has no delivery limit.
    AlwaysConsume,
}

/// The consumer of one channel.
#[derive(Debug)]
pub(crate) struct Subscription {
    prefetch: u16,
    /// The consumer tag, or `None` while there is no consumer.
    tag: Mutex<Option<ShortString>>,
    delivered: AtomicU64,
    settled: AtomicU64,
    has_first_delivery: AtomicBool,
}

impl Subscription {
    pub(crate) fn new(prefetch: u16) -> Self {
        Self {
            prefetch,
            tag: Mutex::default(),
            delivered: AtomicU64::new(0),
            settled: AtomicU64::new(0),
            has_first_delivery: AtomicBool::new(false),
        }
    }

    pub(crate) const fn prefetch(&self) -> u16 {
        self.prefetch
    }

    pub(crate) fn tag(&self) -> Option<ShortString> {
        self.tag.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_tag(&self, tag: Option<ShortString>) {
        *self.tag.lock().unwrap_or_else(PoisonError::into_inner) = tag;
    }

    pub(crate) fn count_delivery(&self, is_redelivery: bool) {
        self.delivered.fetch_add(1, Ordering::Relaxed);
        self.has_first_delivery.fetch_or(!is_redelivery, Ordering::Relaxed);
    }

    /// Returns whether the channel has received a message that had never been delivered before.
    pub(crate) fn has_first_delivery(&self) -> bool {
        self.has_first_delivery.load(Ordering::Relaxed)
    }

    pub(crate) fn count_settled(&self, count: usize) {
        self.settled.fetch_add(count as u64, Ordering::Relaxed);
    }

    pub(crate) fn delivered(&self) -> u64 {
        self.delivered.load(Ordering::Relaxed)
    }

    pub(crate) fn unsettled(&self) -> u64 {
        self.delivered().saturating_sub(self.settled.load(Ordering::Relaxed))
    }

    /// Returns whether the prefetch allows another delivery.
    pub(crate) fn has_capacity(&self) -> bool {
        self.unsettled() < self.prefetch.into()
    }
}

impl ConsumerState {
    /// Subscribes while the store is available and cancels while it is not. Sends each new consumer to `consumers`.
    pub(crate) async fn subscribe_while_store_is_available(
        &self,
        connection: &Connection,
        channel: &Channel,
        subscription: &Subscription,
        lease: Option<&ReaderLease>,
        consumers: mpsc::UnboundedSender<Consumer>,
    ) -> ChannelError {
        let queue = self.config.queue();
        let mut was_unavailable = false;
        // The queue was inspected when the channel was opened, but may be replaced while it has no consumer.
        let mut is_inspected = true;
        let mut paused_since = None;
        OptionFuture::from(lease.map(|lease| lease.wait_for(|_| true))).await;
        let mut takeover = Takeover::default();
        loop {
            let outage = self.store_outage().await;
            paused_since = self.is_worker_paused().then(|| paused_since.unwrap_or_else(Instant::now));
            let reader = self.reader(lease);
            let is_due = outage.is_none() && subscription.tag().is_none() && paused_since.is_none();
            let may_subscribe = match (&reader, is_due) {
                // The broker counts this channel's own cancelled consumer until its messages are settled.
                (Some(reader), true) if subscription.unsettled() == 0 => {
                    match Box::pin(takeover.is_complete(self, connection, reader)).await {
                        Ok(is_complete) => is_complete,
                        Err(error) => return error.into(),
                    }
                }
                _ => {
                    takeover.interrupt(self);
                    is_due
                }
            };
            let step = match (&outage, subscription.tag()) {
                _ if self.stopping.intake.is_cancelled() => Ok(()),
                _ if self.must_return_deliveries(subscription, paused_since) => Err(ChannelError::Paused),
                // Each consumer has its own prefetch, so this check limits how many messages repeated outages can
                // accumulate.
                (None, None) if subscription.has_capacity() && may_subscribe => {
                    if !is_inspected && let Err(channel_error) = Box::pin(self.inspect(connection)).await {
                        return channel_error;
                    }
                    self.subscribe(channel, subscription).await.map(|consumer| drop(consumers.send(consumer)))
                }
                // Without a consumer, nothing else notices that the channel has ended.
                (_, None) if !channel.status().connected() => Err(ChannelError::Closed),
                (Some(_), Some(tag)) => self.pause(channel, subscription, tag).await,
                _ => Ok(()),
            };
            if let Err(channel_error) = step {
                return channel_error;
            }
            is_inspected = false;
            let is_subscribed = subscription.tag().is_some();
            let outage = outage.filter(|_| !is_subscribed);
            match &outage {
                Some(error) => {
                    if !was_unavailable {
                        tracing::warn!(queue, %error, "not consuming until the store is available");
                    }
                    self.health.issue(IssueKind::AmqpConsumer).fail_readiness(format!(
                        "not consuming {queue:?} while the store is unavailable: {error}"
                    ));
                }
                None => match reader.filter(|_| !is_subscribed) {
                    Some(Reader::Unknown(cause)) => {
                        self.health.issue(IssueKind::AmqpConsumer).fail_readiness(format!(
                            "not consuming {queue:?} until the store says which replica may: {cause}"
                        ))
                    }
                    _ => self.health.issue(IssueKind::AmqpConsumer).clear(),
                },
            }
            was_unavailable = outage.is_some();
            let interval = POLL_INTERVAL.min(self.ack_context.window.timeout() / 8).max(STORE_CHECK_INTERVAL);
            sleep(if is_subscribed { interval } else { STORE_CHECK_INTERVAL }).await;
        }
    }

    /// Returns `false` if the queue must be consumed regardless of a pause.
    pub(crate) fn is_worker_paused(&self) -> bool {
        self.worker.as_ref().is_some_and(|worker| worker.is_paused())
            && self.subscription_rule() != SubscriptionRule::AlwaysConsume
    }

    /// Returns whether a pause has lasted so long that the channel must end before the consumer timeout expires. That
    /// returns each delivery once, in order, however long the pause goes on. A shorter pause returns none.
    fn must_return_deliveries(&self, subscription: &Subscription, paused_since: Option<Instant>) -> bool {
        paused_since.is_some_and(|since| since.elapsed() >= self.ack_context.window.timeout() / 4)
            && subscription.unsettled() > 0
            && self.subscription_rule() == SubscriptionRule::MayCancel
    }

    /// Returns the store's error if it is unavailable. Returns `None` if the queue must be consumed regardless.
    async fn store_outage(&self) -> Option<StoreError> {
        let worker =
            self.worker.as_ref().filter(|_| self.subscription_rule() != SubscriptionRule::AlwaysConsume)?;
        worker.check_store().await.err()
    }

    async fn subscribe(
        &self,
        channel: &Channel,
        subscription: &Subscription,
    ) -> Result<Consumer, ChannelError> {
        let queue = &self.config.queue;
        let mut arguments = FieldTable::default();
        // 0 is the default priority. Only a stream rejects this argument.
        arguments.insert(PRIORITY_ARGUMENT.into(), AMQPValue::LongInt(0));
        let consumer =
            channel.basic_consume(short_string(queue), "".into(), BasicConsumeOptions::default(), arguments);
        let consumer = self.broker.with_timeout(consumer).await?;
        subscription.set_tag(Some(consumer.tag()));
        if let Some(samples) = &self.samples {
            samples.set_reading(true);
        }
        tracing::info!(queue = &**queue, "consuming the queue");
        metrics::gauge!(names::CONSUMING, "queue" => Arc::clone(queue)).set(1);
        Ok(consumer)
    }

    /// Cancels the consumer if that is safe. The channel keeps its unacknowledged messages, because a requeue would
    /// count towards their delivery limit.
    async fn pause(
        &self,
        channel: &Channel,
        subscription: &Subscription,
        tag: ShortString,
    ) -> Result<(), ChannelError> {
        if self.subscription_rule() != SubscriptionRule::MayCancel {
            return Ok(());
        }
        if self.must_return_before_cancel() {
            // Instead of cancelling, end the channel once it is idle. That also requeues, in order, any delivery that
            // is still on its way.
            return if subscription.unsettled() == 0 { Err(ChannelError::Paused) } else { Ok(()) };
        }
        subscription.set_tag(None);
        metrics::gauge!(names::CONSUMING, "queue" => Arc::clone(&self.config.queue)).set(0);
        Ok(self.broker.with_timeout(channel.basic_cancel(tag, BasicCancelOptions::default())).await?)
    }

    /// Returns whether another replica takes over as soon as this one has no consumer, or has neither that nor the lease.
    fn must_return_before_cancel(&self) -> bool {
        let may_have_standby = self.in_order && self.single_active() != Some(false);
        may_have_standby || self.reader_lease().is_some()
    }
}
