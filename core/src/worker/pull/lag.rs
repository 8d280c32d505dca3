//! Reports the queue's lag, and a worker that receives nothing although messages are ready.

use std::convert::Infallible;
use std::time::Duration;

use super::client::{Backlog, CALL_TIMEOUT, SHORT_WAIT, with_timeout};
use super::source::Consumer;
use crate::health::IssueKind;
use crate::names;

const STARVED_AFTER: Duration = Duration::from_secs(40);

/// Runs while the worker is subscribed. Dropping it withdraws its reports.
pub(super) async fn monitor(consumer: &Consumer, interval: Duration) -> Infallible {
    let health = &consumer.shared.health;
    let queue = &consumer.queue;
    scopeguard::defer! {
        consumer.set_consuming(false);
        report(consumer, None);
        [IssueKind::Lag, IssueKind::NoDeliveries].into_iter().for_each(|kind| health.issue(kind).clear());
    }
    let mut last_ready = 0;
    let mut last_progress = consumer.now();
    loop {
        consumer.set_consuming(true);
        let result = with_timeout(consumer.clock(), CALL_TIMEOUT, consumer.client.backlog()).await;
        let error = result.as_ref().err();
        consumer.count_call("lag", error);
        health
            .issue(IssueKind::Lag)
            .set_degraded(error.map(|error| format!("the lag of {queue:?} can't be read: {error}")));
        let backlog = result.ok().flatten();
        report(consumer, backlog);
        let ready = backlog.map_or(0, |backlog| backlog.ready);
        let now = consumer.now();
        // It is normal to receive nothing while other workers take the messages.
        if last_ready == 0 || ready < last_ready {
            last_progress = now;
        }
        last_ready = ready;
        let waited = now.saturating_sub(consumer.empty_since().unwrap_or(now).max(last_progress));
        let reason = (waited >= STARVED_AFTER).then(|| {
            format!(
                "{queue:?} has {ready} messages ready, and this worker has received none for {} s: check the \
                 queue's unacknowledged messages on the broker",
                waited.as_secs()
            )
        });
        health.issue(IssueKind::NoDeliveries).set_degraded(reason);
        consumer.clock().sleep(interval.max(SHORT_WAIT)).await;
    }
}

/// A gauge can't be removed, so a count that is no longer known becomes NaN instead of keeping its last value.
#[allow(clippy::cast_precision_loss, reason = "gauges are floating point")]
fn report(consumer: &Consumer, backlog: Option<Backlog>) {
    let health = &consumer.shared.health;
    let lag = backlog.map(|backlog| backlog.ready.saturating_add(backlog.unacknowledged));
    if lag.or(health.lag().0).is_some() {
        let broker = consumer.client.broker();
        let queue = &consumer.queue;
        let gauge = |name| metrics::gauge!(name, "broker" => broker, "queue" => queue.clone());
        gauge(names::PULL_LAG).set(lag.map_or(f64::NAN, |lag| lag as f64));
        gauge(names::PULL_READY).set(backlog.map_or(f64::NAN, |backlog| backlog.ready as f64));
    }
    health.set_lag(lag, true);
}
