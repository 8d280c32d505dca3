//! Both ends of what lies between the worker and the task that talks to the broker.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use einmal::worker::{Ack, Incoming, Source};
use einmal::{Delivery, Settled};
use futures_util::FutureExt;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::client::prefetch::{RetryWait, PrefetchWindow};
use crate::client::replies::Replies;
use crate::client::requeue::Requeuer;
use crate::names;

/// One channel of the consumer. Its deliveries can be acknowledged on it and nowhere else, so that all that is to be
/// said of them is said to it; when it has ended nobody listens.
#[derive(Debug)]
pub(crate) struct Generation {
    queue: Arc<str>,
    events: Mutex<AckEvents>,
    pub(crate) changed: Notify,
    ended: CancellationToken,
}

/// What the task that talks to the broker is told of its deliveries.
#[derive(Debug, Default)]
pub(crate) struct AckEvents {
    pub(crate) settled: Vec<u64>,
    /// Wanted again later, by the broker's own delay; and whether an attempt has just failed.
    pub(crate) returned: Vec<(u64, bool)>,
    /// Given back unsettled, with their tags.
    pub(crate) dropped: Vec<(u64, Delivery)>,
}

impl Generation {
    pub(crate) fn new(queue: Arc<str>) -> Self {
        let (events, changed, ended) = (Mutex::default(), Notify::new(), CancellationToken::new());
        Self { queue, events, changed, ended }
    }

    fn events(&self) -> MutexGuard<'_, AckEvents> {
        self.events.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What it was told since the last call.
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
        self.events().returned.push((tag, failed));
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

/// What an acknowledgement can do beside being sent.
#[derive(Debug)]
pub(crate) struct AckContext {
    pub(crate) replies: Replies,
    pub(crate) requeuer: Requeuer,
    pub(crate) window: Arc<PrefetchWindow>,
    /// Nothing more is wanted.
    pub(crate) closing: CancellationToken,
}

/// The right to settle one message, on the channel that delivered it.
#[derive(Debug)]
pub struct AmqpAck {
    /// `None` once it is used.
    tag: Option<u64>,
    delivery: Delivery,
    generation: Arc<Generation>,
    ack_context: Arc<AckContext>,
    delivered: Instant,
    /// Its place among those that wait for their retry here.
    waiting: Option<RetryWait>,
}

impl AmqpAck {
    pub(crate) fn new(tag: u64, delivery: Delivery, generation: Arc<Generation>, ack_context: Arc<AckContext>) -> Self {
        let (tag, delivered, waiting) = (Some(tag), Instant::now(), None);
        Self { tag, delivery, generation, ack_context, delivered, waiting }
    }

    async fn requeue(&mut self, delay: Duration, failed: bool) -> bool {
        let requeuer = &self.ack_context.requeuer;
        if requeuer.uses_broker_delays() {
            // ChannelError with its channel, it means another delivery all the same.
            if let Some(tag) = self.tag.take() {
                self.generation.requeue(tag, failed);
            }
            return true;
        }
        let returned = requeuer.to_delay_queue(&self.delivery, delay).await || self.wait_then_republish(delay).await;
        if returned && let Some(tag) = self.tag.take() {
            self.generation.settle(tag);
        }
        returned
    }

    /// Where it has no queue to wait in: whether it went behind the others of its own, after it waited here for as long
    /// as it may.
    async fn wait_then_republish(&mut self, delay: Duration) -> bool {
        let window = Arc::clone(&self.ack_context.window);
        self.waiting = None;
        if self.ack_context.requeuer.makes_copies()
            && let Some(hold) = window.hold(self.delivered.elapsed(), delay)
        {
            let _turn = tokio::select! {
                turn = sleep(hold).then(|()| self.ack_context.requeuer.turn()) => turn,
                () = self.generation.ended.cancelled() => return false,
                () = self.ack_context.closing.cancelled() => return false,
            };
            match self.ack_context.requeuer.to_tail(&self.delivery).await {
                Ok(()) => return true,
                Err(error) => tracing::warn!(
                    queue = %self.generation.queue, %error,
                    "a message that waits for its retry could not go behind the others, and keeps its place"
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
            self.generation.settle(tag);
        }
    }

    /// Where something is to be published first, as the reply to a request, after that is confirmed.
    fn settle_as(mut self, settled: &Settled) {
        let Some(tag) = self.tag.take() else { return };
        match self.ack_context.replies.outgoing_for(&self.delivery, settled) {
            Some(outgoing) => self.ack_context.replies.run(outgoing, Arc::clone(&self.generation), tag),
            None => self.generation.settle(tag),
        }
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
            && !self.generation.has_ended()
        {
            self.generation.events().dropped.push((tag, self.delivery.clone()));
            self.generation.changed.notify_one();
        }
    }
}

/// What waits for the worker: at most what the broker hands out at once.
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

    /// Takes back what waits: its channel has ended, or nothing more is wanted.
    pub(crate) fn clear(&self) {
        let waiting = std::mem::take(&mut self.lock().deliveries);
        // Each says that it was given back, which must not happen under the lock.
        drop(waiting);
    }

    /// Ends the source.
    pub(crate) fn end(&self) {
        self.lock().ended = true;
        self.clear();
        self.filled.notify_one();
    }
}

/// The deliveries of a consumer, for the worker.
#[derive(Debug)]
pub struct AmqpSource(pub(crate) Arc<DeliveryQueue>);

#[async_trait]
impl Source for AmqpSource {
    type Ack = AmqpAck;

    async fn next(&mut self) -> Option<Incoming<AmqpAck>> {
        loop {
            // Nothing is taken that is not returned at once, so that nothing is lost when this is dropped.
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
