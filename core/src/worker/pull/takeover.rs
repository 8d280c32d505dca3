//! Keeps the order when a worker begins to read a queue whose broker lets new messages pass unacknowledged ones.
//!
//! The worker first becomes the [one reader](ReaderLease). It then collects the messages that the broker has delivered to
//! someone else, which return at their deadlines at the latest. The broker can't be asked for only those, so the new
//! messages that arrive meanwhile are held back, and all are sorted before any runs.
//!
//! Invariant: After a crash, no new message runs before an unacknowledged one.
//! Tested by `new_messages_wait_for_those_of_a_killed_worker`.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use super::client::{CALL_TIMEOUT, PullError, Subscription, with_timeout};
use super::fetch::request;
use super::source::{Arrived, Consumer, Sender};
use crate::clock::timeout;
use crate::health::IssueKind;
use crate::message::delivery::Delivery;
use crate::worker::reader_lease::{Reader, ReaderLease};
use crate::worker::{Lanes, Worker};

/// The pause after a fetch that has brought no redelivery.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// A graceful handover takes less than this, and is no health issue.
const REPORT_AFTER: Duration = Duration::from_secs(2);

/// The state of a takeover. It outlasts a failed fetch, so that the wait has a limit.
#[derive(Default)]
pub(super) struct Takeover {
    held_back: Arrived,
    /// One deadline after this, every message that others had is due for its redelivery.
    began: Option<Duration>,
}

/// Returns the source whose order the worker must keep, if its broker does not.
pub(super) fn ordered_source<'a>(consumer: &Consumer, subscription: &'a Subscription) -> Option<&'a str> {
    let may_overtake = consumer.shared.flow.retries.durable.is_some_and(|retries| retries.overtake);
    subscription.sequence_of.as_deref().filter(|_| consumer.config.lanes != Lanes::None && !may_overtake)
}

/// Returns the lease on `source`, and asks for it unless that has happened.
pub(super) fn lease_on(worker: &Worker, consumer: &Consumer, source: &str) -> Option<Arc<ReaderLease>> {
    if let Some(lease) = &*consumer.lease.borrow() {
        return Some(Arc::clone(lease));
    }
    let lease = Arc::new(ReaderLease::new(worker, source)?);
    consumer.lease.send_replace(Some(Arc::clone(&lease)));
    Some(lease)
}

/// Renews the consumer's current lease, and releases one that is withdrawn.
pub(super) async fn maintain_lease(consumer: &Consumer) -> Infallible {
    let mut leases = consumer.lease.subscribe();
    loop {
        let lease = leases.borrow_and_update().clone();
        let Some(lease) = lease else {
            let _ = leases.changed().await;
            continue;
        };
        tokio::select! {
            biased;
            _ = leases.changed() => lease.release().await,
            never = lease.maintain() => match never {},
        }
    }
}

/// Waits until this replica is the reader. It is ready while another one is.
pub(super) async fn stand_by(consumer: &Consumer, lease: &ReaderLease) {
    let issue = consumer.shared.health.issue(IssueKind::Broker);
    loop {
        let reader = lease.reader();
        match &reader {
            None => {}
            Some(Reader::This | Reader::Any) => return,
            Some(Reader::Other) => issue.clear(),
            Some(Reader::Unknown(cause)) => issue.fail_readiness(format!(
                "not consuming {:?} until the store says which replica may: {cause}",
                consumer.queue
            )),
        }
        lease.wait_for(|new| Some(new) != reader.as_ref()).await;
    }
}

impl Takeover {
    /// Fetches the messages that are unacknowledged at the broker, and then passes them to the worker in order.
    pub(super) async fn run(
        &mut self,
        consumer: &Consumer,
        sender: &Sender,
        subscription: &Subscription,
    ) -> Result<(), PullError> {
        let closing = consumer.shared.closing.token();
        let issue =
            scopeguard::guard(consumer.shared.health.issue(IssueKind::Takeover), |issue| issue.clear());
        let mut max = 1;
        while !closing.is_cancelled() {
            let missing = count_missing(consumer).await?;
            if missing == 0 {
                break;
            }
            let capacity = self.capacity(consumer);
            if capacity == 0 {
                sender.send(self.take_redeliveries());
            }
            if capacity == 0 || consumer.shared.flow.pause.is_paused() {
                issue.clear();
                timeout(consumer.clock(), PROBE_INTERVAL, consumer.capacity_freed.notified()).await;
                continue;
            }
            let now = consumer.now();
            let waited = now.saturating_sub(*self.began.get_or_insert(now));
            let is_over = waited >= subscription.deadline + PROBE_INTERVAL;
            let count = max.min(missing).min(capacity).min(subscription.max_batch);
            let (messages, at) = request(consumer, count, Duration::ZERO, closing).await?;
            let has_more = messages.last().is_some_and(|last| is_redelivered(&last.delivery));
            self.held_back.extend(sender.register(messages, at).await);
            max = if has_more { max.saturating_mul(2) } else { 1 };
            if has_more {
                continue;
            }
            if is_over {
                tracing::warn!(
                    queue = %consumer.queue,
                    missing,
                    "unacknowledged messages have not returned within their deadline, so later messages overtake them: \
                     stop the queue's other readers"
                );
                break;
            }
            if waited >= REPORT_AFTER {
                report_wait(consumer, missing, subscription.deadline);
            }
            consumer.clock().sleep(PROBE_INTERVAL).await;
        }
        sender.send(std::mem::take(self).held_back);
        Ok(())
    }

    /// Returns how many more redeliveries fit. The new messages don't count, because the predecessor may have used all
    /// of the same limits. There are at most as many of them as redeliveries, and one for each probe.
    fn capacity(&self, consumer: &Consumer) -> usize {
        let mut limits = consumer.config.limits;
        for (_, incoming) in self.held_back.iter().filter(|(_, incoming)| !is_redelivered(&incoming.delivery))
        {
            limits.deliveries += 1;
            limits.bytes = limits.bytes.saturating_add(incoming.delivery.size());
        }
        consumer.held().load.capacity(limits)
    }

    fn take_redeliveries(&mut self) -> Arrived {
        self.held_back.extract_if(.., |(_, incoming)| is_redelivered(&incoming.delivery)).collect()
    }
}

/// The wait is expected after a crash, so it logs no warning. The replica stays ready, because a rolling deploy stops the
/// other reader only then.
fn report_wait(consumer: &Consumer, missing: usize, deadline: Duration) {
    let queue = &consumer.queue;
    let issue = consumer.shared.health.issue(IssueKind::Takeover);
    if !issue.is_reported() {
        tracing::info!(%queue, missing, limit = ?deadline, "waiting for the messages of the previous reader");
    }
    issue.degrade_quietly(format!(
        "not processing {queue:?} for up to {} s, to keep its order: {missing} of its messages were delivered to \
         another reader, and are not acknowledged. Unless that reader has crashed, stop it",
        deadline.as_secs()
    ));
}

fn is_redelivered(delivery: &Delivery) -> bool {
    delivery.redelivered() == Some(true)
}

/// Returns how many of the queue's unacknowledged messages this worker does not hold.
async fn count_missing(consumer: &Consumer) -> Result<usize, PullError> {
    let backlog = with_timeout(consumer.clock(), CALL_TIMEOUT, consumer.client.backlog()).await?;
    let unacknowledged =
        usize::try_from(backlog.map_or(0, |backlog| backlog.unacknowledged)).unwrap_or(usize::MAX);
    Ok(unacknowledged.saturating_sub(consumer.held().kept_count()))
}
