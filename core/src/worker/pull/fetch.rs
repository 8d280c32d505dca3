//! The task that subscribes and fetches, and subscribes again after a failure.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::OptionFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::client::{
    BACKOFF, CALL_TIMEOUT, PullError, PullErrorKind, Pulled, SHORT_WAIT, SUBSCRIBE_TIMEOUT, Subscription,
    with_timeout,
};
use super::demand::Demand;
use super::discards::Reporter;
use super::lag;
use super::source::{Consumer, Sender};
use super::takeover::{self, Takeover};
use crate::check::log_finding;
use crate::clock::{jittered, timeout};
use crate::health::IssueKind;
use crate::worker::reader_lease::{Reader, ReaderLease};
use crate::worker::{Lanes, Worker};

/// How often a worker without capacity checks for changes that don't wake it, such as a message that begins to wait.
const CAPACITY_INTERVAL: Duration = Duration::from_millis(50);
/// How often any other worker checks whether it was paused or resumed.
const PAUSE_INTERVAL: Duration = Duration::from_millis(250);
/// How long open fetches may continue at shutdown, beyond their wait. The broker may still assign messages to a dropped
/// fetch, which then stay hidden until their deadline.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
const STORE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Fetches until the worker shuts down, or the client fails permanently.
pub(super) async fn run(
    worker: Arc<Worker>,
    consumer: Arc<Consumer>,
    sender: Sender,
) -> Result<(), PullError> {
    let health = &consumer.shared.health;
    let closing = &consumer.shared.closing;
    let wait_ends_at = &watch::Sender::new(Duration::ZERO);
    let mut fetcher = Fetcher {
        worker: &worker,
        wait_ends_at,
        consumer: &consumer,
        sender: &sender,
        demand: Demand::default(),
        failures: 0,
        takeover: Takeover::default(),
    };
    let result = tokio::select! {
        biased;
        result = fetcher.run() => result,
        () = async {
            closing.raised().await;
            consumer.clock().sleep(SHORT_WAIT).await;
            let left = wait_ends_at.borrow().saturating_sub(consumer.now());
            if !left.is_zero() {
                tracing::info!(queue = %consumer.queue, ?left, "waiting for the end of the long poll");
            }
            consumer.clock().sleep(left + STOP_TIMEOUT).await;
        } => Ok(()),
    };
    if let Err(error) = &result {
        tracing::error!(queue = %consumer.queue, %error, "the worker stops");
        health.fatal(error.to_string());
    }
    health.issue(IssueKind::Broker).clear();
    consumer.fetches_ended.raise();
    consumer.call_due.notify_one();
    result
}

struct Fetcher<'a> {
    worker: &'a Worker,
    /// When the wait of the latest fetch ends.
    wait_ends_at: &'a watch::Sender<Duration>,
    consumer: &'a Consumer,
    sender: &'a Sender,
    demand: Demand,
    /// The number of failures since the last successful fetch.
    failures: u32,
    takeover: Takeover,
}

impl Fetcher<'_> {
    async fn run(&mut self) -> Result<(), PullError> {
        let consumer = self.consumer;
        let queue = &consumer.queue;
        let closing = consumer.shared.closing.token();
        consumer.set_consuming(false);
        let mut discards = Reporter::new(consumer);
        let mut failing_since = None;
        while let Some(subscribed) = closing.run_until_cancelled(self.subscribe(&mut discards)).await {
            let result = match subscribed {
                Ok(subscription) => tokio::select! {
                    biased;
                    result = self.read(&subscription) => result,
                    never = lag::monitor(consumer, subscription.lag_interval) => match never {},
                    never = discards.monitor(&subscription) => match never {},
                },
                Err(error) => Err(error),
            };
            let error = match result {
                // The adapter has stopped the worker, which reports the reason.
                Err(_) if consumer.shared.hazard.get().is_some() => break,
                Err(error) if error.kind() != PullErrorKind::Fatal => error,
                result => return result,
            };
            failing_since = failing_since.filter(|_| self.failures > 0).or(Some(consumer.now()));
            self.failures = self.failures.saturating_add(1);
            // Its receipts have expired, and another replica may be able to reach the broker.
            let deadline = consumer.held().subscription.deadline;
            if failing_since.is_some_and(|since| consumer.now().saturating_sub(since) > deadline)
                && consumer.lease.send_replace(None).is_some()
            {
                self.give_up();
            }
            if self.failures.is_power_of_two() {
                tracing::warn!(%queue, %error, failures = self.failures, "the queue can't be consumed; retrying");
            }
            consumer
                .shared
                .health
                .issue(IssueKind::Broker)
                .fail_readiness(format!("{queue:?} can't be consumed: {error}"));
            let delay = jittered(consumer.clock(), BACKOFF.ceiling(self.failures), 0.5..1.0);
            timeout(consumer.clock(), delay, closing.cancelled()).await;
        }
        Ok(())
    }

    async fn subscribe(&self, discards: &mut Reporter<'_>) -> Result<Subscription, PullError> {
        let consumer = self.consumer;
        let result = with_timeout(consumer.clock(), SUBSCRIBE_TIMEOUT, consumer.client.subscribe()).await;
        consumer.count_call("subscribe", result.as_ref().err());
        let subscription = result?.checked()?;
        let previous = std::mem::replace(&mut consumer.held().subscription, subscription.clone());
        for finding in subscription.findings.iter().filter(|finding| !previous.findings.contains(finding)) {
            log_finding!(finding, queue = %consumer.queue);
        }
        consumer.call_due.notify_one();
        consumer.started.raised().await;
        discards.poll(&subscription).await;
        Ok(subscription)
    }

    /// Without this wait, each restart during a store outage would use up deliveries, and could not back them up.
    async fn wait_for_store(&self) {
        let consumer = self.consumer;
        while let Err(error) = self.worker.check_store().await {
            let reason =
                format!("not consuming {:?} while the store is unavailable: {error}", consumer.queue);
            consumer.shared.health.issue(IssueKind::Broker).fail_readiness(reason);
            consumer.clock().sleep(STORE_CHECK_INTERVAL).await;
        }
    }

    fn report_consuming(&self) {
        tracing::info!(broker = self.consumer.client.broker(), queue = %self.consumer.queue, "consuming");
        self.consumer.shared.health.issue(IssueKind::Broker).clear();
    }

    /// After a failure, a subscription alone does not restore readiness, because fetches may still be refused.
    fn record_recovery(&mut self) {
        if std::mem::take(&mut self.failures) > 0 {
            self.report_consuming();
        }
    }

    fn give_up(&mut self) {
        self.sender.give_up();
        self.takeover = Takeover::default();
    }

    /// Consumes until the worker shuts down or a fetch fails. An ordered worker does so only while it is the reader.
    async fn read(&mut self, subscription: &Subscription) -> Result<(), PullError> {
        let consumer = self.consumer;
        let closing = consumer.shared.closing.token();
        if subscription.max_deliveries.is_some()
            && closing.run_until_cancelled(self.wait_for_store()).await.is_none()
        {
            return Ok(());
        }
        let source = takeover::ordered_source(consumer, subscription);
        let lease = source.and_then(|source| takeover::lease_on(self.worker, consumer, source));
        while !closing.is_cancelled() {
            if let Some(lease) = lease.as_ref().filter(|lease| !lease.is_held()) {
                self.give_up();
                *consumer.empty_since() = None;
                if closing.run_until_cancelled(takeover::stand_by(consumer, lease)).await.is_none() {
                    break;
                }
                self.failures = 0;
            }
            if self.failures == 0 {
                self.report_consuming();
            }
            if source.is_some() && consumer.shared.flow.mode.get().is_enforced() {
                let is_lost = async { OptionFuture::from(lease.as_deref().map(lost)).await };
                tokio::select! {
                    biased;
                    Some(()) = is_lost => continue,
                    result = self.takeover.run(consumer, self.sender, subscription) => result?,
                }
            }
            self.consume(subscription, lease.as_deref()).await?;
        }
        Ok(())
    }

    /// Fetches until the worker shuts down, a fetch fails or the lease is lost, and then waits for the open fetches.
    async fn consume(
        &mut self,
        subscription: &Subscription,
        lease: Option<&ReaderLease>,
    ) -> Result<(), PullError> {
        let consumer = self.consumer;
        let closing = &consumer.shared.closing;
        let pause = &consumer.shared.flow.pause;
        let is_reader = || lease.is_none_or(ReaderLease::is_held);
        // A shutdown waits for the long poll, so it must fit into the drain period. SQS waits for whole seconds.
        let idle_wait = Duration::from_secs(consumer.config.drain.as_secs()).max(SHORT_WAIT);
        let max_fetches =
            if consumer.config.lanes == Lanes::Partition { 1 } else { subscription.max_fetches };
        let mut fetches = FuturesUnordered::new();
        let mut stop = closing.token().child_token();
        let mut requested = 0;
        let mut concurrency = 1;
        let mut result = Ok(());
        while result.is_ok() && !closing.is_raised() && is_reader() {
            if pause.is_paused() {
                std::mem::replace(&mut stop, closing.token().child_token()).cancel();
            }
            while fetches.len() < concurrency
                && let count @ 1.. = self.demand.next_fetch(consumer, requested)
            {
                // At shutdown, held messages are requeued only after the last fetch, which would take them back.
                let is_idle = concurrency == 1 && self.failures == 0 && consumer.held().load.messages == 0;
                let wait = subscription.max_wait.min(if is_idle { idle_wait } else { SHORT_WAIT });
                self.wait_ends_at.send_replace(consumer.now() + wait);
                let fetch = fetch(consumer, self.sender, count, wait, stop.clone());
                fetches.push(async move { (count, fetch.await) });
                requested += count;
            }
            if fetches.is_empty() {
                *consumer.empty_since() = None;
                self.record_recovery();
            }
            let may_fetch = fetches.len() < concurrency && !pause.is_paused();
            let interval = if may_fetch { CAPACITY_INTERVAL } else { PAUSE_INTERVAL };
            tokio::select! {
                biased;
                Some((count, fetched)) = fetches.next() => {
                    requested -= count;
                    result = fetched.map(|received| {
                        self.record_recovery();
                        // Only a full response shows a backlog.
                        concurrency = match received {
                            0 => 1,
                            _ if received < count => (concurrency - 1).max(1),
                            _ => (concurrency + 1).min(max_fetches),
                        };
                    });
                    // Let the worker take the messages, so that the next demand accounts for them.
                    tokio::task::yield_now().await;
                }
                () = consumer.capacity_freed.notified(), if may_fetch => {}
                _ = timeout(consumer.clock(), interval, closing.raised()) => {}
            }
        }
        stop.cancel();
        while fetches.next().await.is_some() {}
        result
    }
}

async fn lost(lease: &ReaderLease) {
    lease.wait_for(|reader| !matches!(reader, Reader::This | Reader::Any)).await;
}

/// Fetches up to `max` messages, passes them to the worker, and returns their number.
///
/// An ordered worker continues until the broker has no more redeliveries, because earlier messages may be among them.
/// NATS redelivers in the order of the requeues, so a worker that returns part of a backlog puts it behind the rest.
async fn fetch(
    consumer: &Consumer,
    sender: &Sender,
    mut max: usize,
    mut wait: Duration,
    stop: CancellationToken,
) -> Result<usize, PullError> {
    let mut arrived = Vec::new();
    let mut count = 0;
    let is_unsorted =
        |pulled: &Pulled| pulled.sequence.is_some() && pulled.delivery.redelivered() == Some(true);
    let result = loop {
        let (messages, at) = match request(consumer, max, wait, &stop).await {
            Ok(response) => response,
            Err(error) => break Err(error),
        };
        let may_have_more = consumer.config.lanes != Lanes::None && messages.last().is_some_and(is_unsorted);
        count += messages.len();
        arrived.extend(sender.register(messages, at).await);
        if !may_have_more || arrived.is_empty() || consumer.shared.closing.is_raised() {
            break Ok(count);
        }
        let held = consumer.held();
        let limits = consumer.config.limits;
        (max, wait) =
            (held.load.capacity(limits).min(held.subscription.max_batch).min(count), Duration::ZERO);
        if max == 0 || count >= limits.deliveries {
            break Ok(count);
        }
    };
    sender.send(arrived);
    result
}

/// Makes one call, and returns its messages with the time at which their deadlines began.
pub(super) async fn request(
    consumer: &Consumer,
    max: usize,
    wait: Duration,
    stop: &CancellationToken,
) -> Result<(Vec<Pulled>, Duration), PullError> {
    let began = consumer.now();
    let call = consumer.client.fetch(max, wait, stop);
    let result = with_timeout(consumer.clock(), wait.saturating_add(CALL_TIMEOUT), call).await;
    consumer.count_call("fetch", result.as_ref().err());
    let messages = result?;
    let now = consumer.now();
    if messages.is_empty() {
        consumer.empty_since().get_or_insert(began);
        // A broker that does not wait must not cause a busy loop.
        if let Some(rest) = (began + CAPACITY_INTERVAL).checked_sub(now) {
            timeout(consumer.clock(), rest, stop.cancelled()).await;
        }
    } else {
        *consumer.empty_since() = None;
    }
    // If the process was frozen, the deadlines began long before it read the response.
    Ok((messages, now.min((began + SHORT_WAIT).saturating_add(wait))))
}
