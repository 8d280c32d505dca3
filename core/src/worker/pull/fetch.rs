//! The task that subscribes and fetches, and subscribes again after a failure.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio_util::sync::CancellationToken;

use super::client::{
    BACKOFF, CALL_TIMEOUT, PullError, PullErrorKind, SHORT_WAIT, SUBSCRIBE_TIMEOUT, Subscription,
    with_timeout,
};
use super::demand::Demand;
use super::lag;
use super::source::{Consumer, Sender};
use crate::check::log_finding;
use crate::clock::{jittered, timeout};
use crate::worker::Lanes;

const BROKER_ISSUE: &str = "broker";
/// How often a worker without capacity checks for changes that don't wake it, such as a message that begins to wait.
const CAPACITY_INTERVAL: Duration = Duration::from_millis(50);
/// How often any other worker checks whether it was paused or resumed.
const PAUSE_INTERVAL: Duration = Duration::from_millis(250);
/// How long open fetches may continue at shutdown. The messages of a dropped fetch stay hidden until their deadline.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// Fetches until the worker shuts down, or the client fails permanently.
pub(super) async fn run(consumer: Arc<Consumer>, sender: Sender) -> Result<(), PullError> {
    let (health, closing) = (&consumer.shared.health, &consumer.shared.closing);
    health.fail_readiness(BROKER_ISSUE, format!("not subscribed to {:?} yet", consumer.queue));
    let mut fetcher =
        Fetcher { consumer: &consumer, sender: &sender, demand: Demand::default(), failures: 0 };
    let result = tokio::select! {
        biased;
        result = fetcher.run() => result,
        () = async {
            closing.raised().await;
            consumer.clock().sleep(STOP_TIMEOUT).await;
        } => Ok(()),
    };
    if let Err(error) = &result {
        tracing::error!(queue = %consumer.queue, %error, "the worker stops");
        health.fatal(error.to_string());
    }
    health.clear(BROKER_ISSUE);
    consumer.fetches_ended.raise();
    consumer.call_due.notify_one();
    result
}

struct Fetcher<'a> {
    consumer: &'a Consumer,
    sender: &'a Sender,
    demand: Demand,
    /// The number of failures since the last successful fetch.
    failures: u32,
}

impl Fetcher<'_> {
    async fn run(&mut self) -> Result<(), PullError> {
        let consumer = self.consumer;
        let (queue, closing) = (&consumer.queue, consumer.shared.closing.token());
        consumer.set_consuming(false);
        while let Some(subscribed) = closing.run_until_cancelled(self.subscribe()).await {
            let result = match subscribed {
                Ok(subscription) => tokio::select! {
                    biased;
                    result = self.consume(&subscription) => result,
                    never = lag::monitor(consumer, subscription.lag_interval) => match never {},
                },
                Err(error) => Err(error),
            };
            let error = match result {
                Err(error) if error.kind() != PullErrorKind::Fatal => error,
                result => return result,
            };
            self.failures = self.failures.saturating_add(1);
            if self.failures.is_power_of_two() {
                tracing::warn!(%queue, %error, failures = self.failures, "the queue can't be consumed; retrying");
            }
            consumer
                .shared
                .health
                .fail_readiness(BROKER_ISSUE, format!("{queue:?} can't be consumed: {error}"));
            let delay = jittered(consumer.clock(), BACKOFF.ceiling(self.failures), 0.5..1.0);
            timeout(consumer.clock(), delay, closing.cancelled()).await;
        }
        Ok(())
    }

    async fn subscribe(&self) -> Result<Subscription, PullError> {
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
        if self.failures == 0 {
            self.report_consuming();
        }
        Ok(subscription)
    }

    fn report_consuming(&self) {
        tracing::info!(broker = self.consumer.client.broker(), queue = %self.consumer.queue, "consuming");
        self.consumer.shared.health.clear(BROKER_ISSUE);
    }

    /// After a failure, a subscription alone does not restore readiness, because fetches may still be refused.
    fn record_recovery(&mut self) {
        if std::mem::take(&mut self.failures) > 0 {
            self.report_consuming();
        }
    }

    /// Fetches until the worker shuts down or a fetch fails, and then waits for the open fetches.
    async fn consume(&mut self, subscription: &Subscription) -> Result<(), PullError> {
        let consumer = self.consumer;
        let (closing, pause) = (&consumer.shared.closing, &consumer.shared.flow.pause);
        let max_fetches =
            if consumer.config.lanes == Lanes::Partition { 1 } else { subscription.max_fetches };
        let (mut fetches, mut stop) = (FuturesUnordered::new(), closing.token().child_token());
        let (mut requested, mut concurrency, mut result) = (0, 1, Ok(()));
        while result.is_ok() && !closing.is_raised() {
            if pause.is_paused() {
                std::mem::replace(&mut stop, closing.token().child_token()).cancel();
            }
            while fetches.len() < concurrency
                && let count @ 1.. = self.demand.next_fetch(consumer, requested)
            {
                // A long poll that outlived the worker would take the messages that it requeues at shutdown.
                let is_idle = concurrency == 1 && self.failures == 0 && consumer.held().load.messages == 0;
                let wait =
                    if is_idle { subscription.max_wait } else { subscription.max_wait.min(SHORT_WAIT) };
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

/// Fetches up to `max` messages, passes them to the worker, and returns their number.
async fn fetch(
    consumer: &Consumer,
    sender: &Sender,
    max: usize,
    wait: Duration,
    stop: CancellationToken,
) -> Result<usize, PullError> {
    let (began, call) = (consumer.now(), consumer.client.fetch(max, wait, &stop));
    let result = with_timeout(consumer.clock(), wait.saturating_add(CALL_TIMEOUT), call).await;
    consumer.count_call("fetch", result.as_ref().err());
    let (messages, now) = (result?, consumer.now());
    let count = messages.len();
    if count > 0 {
        *consumer.empty_since() = None;
        // If the process was frozen, the deadlines began long before it read the response.
        sender.send(messages, now.min((began + SHORT_WAIT).saturating_add(wait)));
    } else {
        consumer.empty_since().get_or_insert(began);
        // A broker that does not wait must not cause a busy loop.
        if let Some(rest) = (began + CAPACITY_INTERVAL).checked_sub(now) {
            timeout(consumer.clock(), rest, stop.cancelled()).await;
        }
    }
    Ok(count)
}
