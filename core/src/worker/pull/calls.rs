//! The task that sends acknowledgements, extensions and requeues in batches, and reports their failures.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::client::{
    CALL_TIMEOUT, CLOSE_TIMEOUT, EntryResults, PullError, PullErrorKind, Receipt, per_entry, with_timeout,
};
use super::held::{Batch, Grant, Held, Sweep};
use super::source::Consumer;
use crate::clock::timeout;
use crate::health::IssueKind;
use crate::logs::repeats::log_repeated;
use crate::names;

/// How long a failed acknowledgement is reported if no other follows.
const ACKS_ISSUE_DURATION: Duration = Duration::from_secs(60);
/// The maximum number of concurrent calls of each kind, so that no kind delays another.
const MAX_CALLS: usize = 16;
const MAX_SWEEP_INTERVAL: Duration = Duration::from_secs(1);
const MIN_CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs until the worker has ended and its messages are acknowledged or requeued.
pub(super) async fn run(consumer: Arc<Consumer>) {
    let is_flushed = tokio::select! {
        biased;
        () = send_due_calls(&consumer) => true,
        () = async {
            consumer.drained.raised().await;
            consumer.clock().sleep(CLOSE_TIMEOUT).await;
        } => false,
    };
    consumer.held().requeue_all();
    let close = async {
        // One call at a time, which preserves the order.
        let next_batch = || consumer.held().take_requeues(consumer.now());
        while let Some(batch) = next_batch() {
            requeue(&consumer, batch).await;
        }
        consumer.client.close().await;
    };
    let is_closed = timeout(consumer.clock(), CLOSE_TIMEOUT, close).await.is_some();
    if !is_closed || !is_flushed {
        tracing::warn!(
            queue = %consumer.queue,
            "the broker did not confirm the last calls in time; their messages are redelivered after their deadlines"
        );
    }
    for kind in [IssueKind::Acknowledgements, IssueKind::Deadlines, IssueKind::DeliveryLimit] {
        consumer.shared.health.issue(kind).clear();
    }
}

/// Starts each call when it is due, and returns once the worker has drained and no call is left.
async fn send_due_calls(consumer: &Consumer) {
    let mut acks = FuturesUnordered::new();
    let mut extensions = FuturesUnordered::new();
    let mut requeues = FuturesUnordered::new();
    let mut swept_at = consumer.now();
    let mut ack_issue = AckIssue { consumer, failed_at: None };
    loop {
        let now = consumer.now();
        let is_drained = consumer.drained.is_raised();
        let interval = (consumer.held().subscription.deadline / 10).min(MAX_SWEEP_INTERVAL);
        let is_sweep_due = now >= swept_at + interval;
        if is_sweep_due {
            swept_at = now;
            let sweep = consumer.held().sweep(now);
            report(consumer, sweep);
            ack_issue.clear_if_old(now);
        }
        {
            let mut held = consumer.held();
            let deadline = held.subscription.deadline;
            while acks.len() < MAX_CALLS {
                // A batch fills while the previous call is in flight, so batching needs no linger time.
                let min_len = if acks.is_empty() || is_sweep_due { 1 } else { held.subscription.max_batch };
                let Some(batch) = take_acks(&mut held, min_len) else { break };
                acks.push(ack(consumer, batch));
            }
            if consumer.fetches_ended.is_raised() {
                held.requeue_dropped();
            }
            while requeues.len() < MAX_CALLS
                && let Some(batch) = held.take_requeues(now)
            {
                requeues.push(requeue(consumer, batch));
            }
            let is_done = is_drained && acks.is_empty() && requeues.is_empty() && held.unsent_acks() == 0;
            if is_done && extensions.is_empty() {
                return;
            }
            while !is_done
                && extensions.len() < MAX_CALLS
                && let Some(batch) = held.take_extensions(now)
            {
                extensions.push(extend(consumer, batch, deadline));
            }
        }
        tokio::select! {
            biased;
            Some(()) = extensions.next() => {}
            Some(()) = requeues.next() => consumer.capacity_freed.notify_one(),
            Some(error) = acks.next() => {
                ack_issue.record(error, now);
                consumer.capacity_freed.notify_one();
            }
            () = consumer.drained.raised(), if !is_drained => {}
            _ = timeout(consumer.clock(), swept_at + interval - now, consumer.call_due.notified()) => {}
        }
        tokio::task::coop::consume_budget().await;
    }
}

/// Takes the next batch of acknowledgements, unless it would have fewer than `min_len`.
fn take_acks(held: &mut Held, min_len: usize) -> Option<Vec<Grant>> {
    let count = held.acks.len().min(held.subscription.max_batch);
    if count == 0 || count < min_len {
        return None;
    }
    Some(held.acks.drain(..count).collect())
}

/// The health issue of failing acknowledgements.
struct AckIssue<'a> {
    consumer: &'a Consumer,
    /// When the latest call failed, or `None` if the issue is clear.
    failed_at: Option<Duration>,
}

impl AckIssue<'_> {
    /// Records the end of a call, with its error if it had one.
    fn record(&mut self, error: Option<PullError>, now: Duration) {
        let queue = &self.consumer.queue;
        self.failed_at = error.is_some().then_some(now);
        let reason = error.map(|error| format!("messages of {queue:?} can't be acknowledged: {error}"));
        self.consumer.shared.health.issue(IssueKind::Acknowledgements).set_degraded(reason);
    }

    fn clear_if_old(&mut self, now: Duration) {
        if self.failed_at.is_some_and(|at| now >= at + ACKS_ISSUE_DURATION) {
            self.failed_at = None;
            self.consumer.shared.health.issue(IssueKind::Acknowledgements).clear();
        }
    }
}

/// Updates the metric and the health issues of the messages' deadlines.
fn report(consumer: &Consumer, sweep: Sweep) {
    let Sweep { expired, newly_expired, on_last_delivery, extension_error } = sweep;
    let health = &consumer.shared.health;
    let queue = &consumer.queue;
    metrics::counter!(names::PULL_EXPIRED, "broker" => consumer.client.broker(), "queue" => queue.clone())
        .increment(newly_expired);
    let deadlines = match extension_error {
        Some(error) => Some(format!("deadlines of {queue:?} can't be extended, so messages may be redelivered: {error}")),
        None => (expired > 0).then(|| {
            format!(
                "the deadlines of {expired} messages of {queue:?} have passed, so they are redelivered: raise the \
                 queue's acknowledgement deadline"
            )
        }),
    };
    health.issue(IssueKind::Deadlines).set_degraded(deadlines);
    let deliveries = (on_last_delivery > 0).then(|| {
        format!(
            "{on_last_delivery} messages of {queue:?} have reached the broker's delivery limit, and need a \
             redrive if this worker stops before it has finished them; raise or remove the limit"
        )
    });
    health.issue(IssueKind::DeliveryLimit).set_degraded(deliveries);
}

/// Makes a call with `count` entries. Its timeout leaves time for another attempt before the deadline.
async fn call(
    consumer: &Consumer,
    name: &'static str,
    count: usize,
    time_left: Duration,
    request: impl Future<Output = EntryResults>,
) -> Vec<Result<(), PullError>> {
    let quarter_of_deadline = consumer.held().subscription.deadline / 4;
    let limit = quarter_of_deadline.clamp(MIN_CALL_TIMEOUT, CALL_TIMEOUT).min(time_left);
    let response = with_timeout(consumer.clock(), limit, request).await;
    let results = per_entry(response, count);
    let first_error = results.iter().find_map(|result| result.as_ref().err());
    consumer.count_call(name, first_error);
    results
}

/// Returns an entry's error, if any. A failed entry is retried until its deadline, and is then left to be redelivered.
async fn ack(consumer: &Consumer, batch: Vec<Grant>) -> Option<PullError> {
    let receipts: Vec<_> = batch.iter().map(|grant| Arc::clone(&grant.receipt)).collect();
    let results = call(consumer, "ack", batch.len(), Duration::MAX, consumer.client.ack(&receipts)).await;
    let mut last_error = None;
    for (grant, result) in batch.into_iter().zip(results) {
        if let Err(error) = result
            && error.kind() != PullErrorKind::Expired
        {
            last_error = Some(error);
            if consumer.now() < grant.expires_at {
                consumer.held().failed_acks.push(grant);
            }
        }
    }
    last_error
}

/// Moves the deadline of each entry, which is the number of a held message and its receipt.
async fn extend(consumer: &Consumer, batch: Batch<(u64, Receipt)>, deadline: Duration) {
    let Batch { entries, time_left } = batch;
    let receipts: Vec<_> = entries.iter().map(|(_, receipt)| Arc::clone(receipt)).collect();
    let sent_at = consumer.now();
    let request = consumer.client.extend(&receipts, deadline);
    let results = call(consumer, "extend", entries.len(), time_left, request).await;
    let mut held = consumer.held();
    for (entry, result) in entries.into_iter().zip(results) {
        held.record_extension(entry, result, deadline, sent_at);
    }
}

/// Requeues each entry, which is a receipt and its delay.
///
/// A requeue is never retried. If only its response was lost, another worker may have the message by now.
async fn requeue(consumer: &Consumer, batch: Batch<(Receipt, Duration)>) {
    let Batch { entries, time_left } = batch;
    let request = consumer.client.requeue(&entries);
    let results = call(consumer, "requeue", entries.len(), time_left, request).await;
    if let Some(error) = results.into_iter().find_map(Result::err) {
        log_repeated!(warn, consumer.shared.flow.client.repeats, error;
            queue = %consumer.queue, %error, "a requeue failed; the message is redelivered after its deadline");
    }
}
