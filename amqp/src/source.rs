//! The link between the consumer's task and the worker. Deliveries travel to the worker through [`AmqpSource`]. Each
//! has an [`AmqpAck`], which settles the message or requeues it for a retry.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use einmal::__private::log_repeated;
use einmal::worker::{Ack, Incoming, Source};
use einmal::{Delivery, Settled};
use futures_util::FutureExt;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::client::prefetch::{PrefetchWindow, RetryWait};
use crate::client::replies::Replies;
use crate::client::requeue::Requeuer;
use crate::names;

/// Passes the events of one channel's [`AmqpAck`]s to the consumer's task. A delivery can be acknowledged only on the
/// channel that delivered it, so events that arrive after the channel has ended are ignored.
#[derive(Debug)]
pub(crate) struct AckMailbox {
    queue: Arc<str>,
    events: Mutex<AckEvents>,
    pub(crate) changed: Notify,
    ended: CancellationToken,
}

/// The events that the consumer's task has not yet processed, as delivery tags.
#[derive(Debug, Default)]
pub(crate) struct AckEvents {
    pub(crate) settled: Vec<u64>,
    /// Deliveries to requeue with the broker's retry delay, each with whether an attempt has just failed.
    pub(crate) requeued: Vec<(u64, bool)>,
    /// Deliveries that were dropped without being settled.
    pub(crate) dropped: Vec<(u64, Delivery)>,
}

impl AckMailbox {
    pub(crate) fn new(queue: Arc<str>) -> Self {
        let events = Mutex::default();
        let changed = Notify::new();
        let ended = CancellationToken::new();
        Self { queue, events, changed, ended }
    }

    fn events(&self) -> MutexGuard<'_, AckEvents> {
        self.events.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the events since the last call.
    pub(crate) fn take(&self) -> AckEvents {
        std::mem::take(&mut *self.events())
    }

    pub(crate) fn end(&self) {
        self.ended.cancel();
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.ended.is_cancelled()
    }

    fn requeue(&self, tag: u64, failed: bool) {
        self.events().requeued.push((tag, failed));
        self.changed.notify_one();
    }

    pub(crate) fn settle(&self, tag: u64) {
        if self.has_ended() {
            metrics::counter!(names::STALE_SETTLES, "queue" => Arc::clone(&self.queue)).increment(1);
            return;
        }
        self.events().settled.push(tag);
        self.changed.notify_one();
    }
}

/// The services that an [`AmqpAck`] uses to reply or to requeue.
#[derive(Debug)]
pub(crate) struct AckContext {
    pub(crate) replies: Replies,
    pub(crate) requeuer: Requeuer,
    pub(crate) window: Arc<PrefetchWindow>,
    /// Counts the [`AmqpAck`]s that exist, including those of channels that have ended.
    pub(crate) unsettled: TaskTracker,
    /// Cancelled when shutdown begins.
    pub(crate) closing: CancellationToken,
}

/// The handle that settles one message, on the channel that delivered it.
#[derive(Debug)]
pub struct AmqpAck {
    /// The delivery tag, or `None` once it has been used.
    tag: Option<u64>,
    delivery: Delivery,
    mailbox: Arc<AckMailbox>,
    ack_context: Arc<AckContext>,
    delivered_at: Instant,
    /// Counts the message while it waits for its retry in this process.
    waiting: Option<RetryWait>,
    _counted: TaskTrackerToken,
}

impl AmqpAck {
    pub(crate) fn new(
        tag: u64,
        delivery: Delivery,
        mailbox: Arc<AckMailbox>,
        ack_context: Arc<AckContext>,
    ) -> Self {
        Self {
            _counted: ack_context.unsettled.token(),
            tag: Some(tag),
            delivery,
            mailbox,
            ack_context,
            delivered_at: Instant::now(),
            waiting: None,
        }
    }

    /// Requeues the message for a retry after `delay`. Returns false if it must wait in this process instead.
    /// `failed` is true if an attempt to handle it has just failed.
    async fn requeue(&mut self, delay: Duration, failed: bool) -> bool {
        let requeuer = &self.ack_context.requeuer;
        // Only a copy can carry the ID of a message that is identified by its delivery.
        if requeuer.uses_broker_delays() && einmal::__private::delivery_id_header(&self.delivery).is_none() {
            // If the nack is lost with its channel, the broker redelivers the message anyway.
            if let Some(tag) = self.tag.take() {
                self.mailbox.requeue(tag, failed);
            }
            return true;
        }
        let requeued = requeuer.publish_to_delay_queue(&self.delivery, delay).await
            || self.wait_then_republish(delay).await;
        if requeued && let Some(tag) = self.tag.take() {
            self.mailbox.settle(tag);
        }
        requeued
    }

    /// Handles a retry without a delay queue. If the message can't wait in this process for the whole `delay`, it
    /// waits as long as it may and is then republished to the end of its queue. Returns whether it was republished.
    async fn wait_then_republish(&mut self, delay: Duration) -> bool {
        let window = Arc::clone(&self.ack_context.window);
        self.waiting = None;
        if self.ack_context.requeuer.may_republish()
            && let Some(hold) = window.place_retry(self.delivered_at.elapsed(), delay)
        {
            let _turn = tokio::select! {
                turn = sleep(hold).then(|()| self.ack_context.requeuer.turn()) => turn,
                () = self.mailbox.ended.cancelled() => return false,
                () = self.ack_context.closing.cancelled() => return false,
            };
            match self.ack_context.requeuer.republish_to_tail(&self.delivery).await {
                Ok(()) => return true,
                Err(error) => log_repeated!(warn, error;
                    queue = %self.mailbox.queue, %error,
                    "a message that waits for its retry could not be republished, and keeps its prefetch slot"
                ),
            }
        }
        self.waiting = Some(window.wait());
        false
    }
}

#[async_trait]
impl Ack for AmqpAck {
    fn settle(mut self) {
        if let Some(tag) = self.tag.take() {
            self.mailbox.settle(tag);
        }
    }

    /// Settles the message, after any publish that must precede the ack, such as a reply, is confirmed.
    fn settle_as(mut self, settled: &Settled) {
        let Some(tag) = self.tag.take() else { return };
        match self.ack_context.replies.outgoing_for(&self.delivery, settled) {
            Some(outgoing) => self.ack_context.replies.run(outgoing, Arc::clone(&self.mailbox), tag),
            None => self.mailbox.settle(tag),
        }
    }

    fn can_hand_over(&self) -> bool {
        !self.ack_context.replies.is_request(&self.delivery)
    }

    async fn return_later(&mut self, delay: Duration) -> bool {
        self.requeue(delay, false).await
    }

    async fn return_failed(&mut self, delay: Duration) -> bool {
        self.requeue(delay, true).await
    }
}

impl Drop for AmqpAck {
    fn drop(&mut self) {
        if let Some(tag) = self.tag.take()
            && !self.mailbox.has_ended()
        {
            self.mailbox.events().dropped.push((tag, self.delivery.clone()));
            self.mailbox.changed.notify_one();
        }
    }
}

/// The deliveries that wait for the worker. The prefetch limits their number.
#[derive(Debug, Default)]
pub(crate) struct DeliveryQueue {
    waiting: Mutex<QueueState>,
    filled: Notify,
}

#[derive(Debug, Default)]
struct QueueState {
    deliveries: VecDeque<Incoming<AmqpAck>>,
    ended: bool,
}

impl DeliveryQueue {
    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn push(&self, incoming: Incoming<AmqpAck>) {
        let mut waiting = self.lock();
        if !waiting.ended {
            waiting.deliveries.push_back(incoming);
            drop(waiting);
            self.filled.notify_one();
        }
    }

    /// Drops the waiting deliveries, because their channel has ended or the consumer is shutting down.
    pub(crate) fn clear(&self) {
        let waiting = std::mem::take(&mut self.lock().deliveries);
        // Dropping an ack reports it to its channel, which must not happen while this lock is held.
        drop(waiting);
    }

    /// Ends the source.
    pub(crate) fn end(&self) {
        self.lock().ended = true;
        self.clear();
        self.filled.notify_one();
    }
}

/// The stream of deliveries from an [`AmqpConsumer`](crate::AmqpConsumer).
///
/// When `Idempotent::process` returns `Settle(settled)`, call `incoming.ack.settle_as(&settled)`, which also sends
/// any reply. On `Later`, await `incoming.ack.return_later(retry_after)`, or `return_failed` if the reason is
/// `Later::Failed`.
#[derive(Debug)]
pub struct AmqpSource(pub(crate) Arc<DeliveryQueue>);

#[async_trait]
impl Source for AmqpSource {
    type Ack = AmqpAck;

    async fn next(&mut self) -> Option<Incoming<AmqpAck>> {
        loop {
            // This is cancel safe, because there is no await between taking a delivery and returning it.
            {
                let mut waiting = self.0.lock();
                if let Some(incoming) = waiting.deliveries.pop_front() {
                    return Some(incoming);
                }
                if waiting.ended {
                    return None;
                }
            }
            self.0.filled.notified().await;
        }
    }
}
