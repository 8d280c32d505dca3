//! Requeues messages by republishing them, either to a delay queue or to the end of their own queue.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use einmal::__private::delivery_id_header;
use einmal::Delivery;
use lapin::BasicProperties;
use tokio::time::{Instant, sleep};

use crate::client::publisher::{PublishError, Publisher};
use crate::client::queues::Delays;
use crate::message::{AmqpMessage, republish_properties};
use crate::names;

/// After a publish to a delay queue fails, no message is published to one for this long.
const FAILURE_PAUSE: Duration = Duration::from_secs(10);
/// The pause between republishing two messages that wait for their retry. It leaves time to acknowledge the first
/// original.
const REPUBLISH_SPACING: Duration = Duration::from_millis(8);

/// Publishes copies of messages to the queues of [`Delays`], or to the end of the queue that they came from.
#[derive(Clone, Debug)]
pub(crate) struct Requeuer {
    publisher: Arc<Publisher>,
    queue: Arc<str>,
    delays: Option<Delays>,
    /// The end of the current [`FAILURE_PAUSE`], if a publish to a delay queue has failed.
    paused_until: Arc<Mutex<Option<Instant>>>,
    republishing_forbidden: Arc<AtomicBool>,
    republished: Arc<AtomicU64>,
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl Requeuer {
    pub(crate) fn new(publisher: Arc<Publisher>, queue: Arc<str>, delays: Option<Delays>) -> Self {
        Self {
            publisher,
            queue,
            delays,
            paused_until: Arc::default(),
            republishing_forbidden: Arc::default(),
            republished: Arc::default(),
            turn: Arc::default(),
        }
    }

    /// Sets whether messages may be republished. They may not if the queue drops its oldest messages when it is full,
    /// because a copy could push another message out.
    pub(crate) fn allow_republishing(&self, allowed: bool) {
        self.republishing_forbidden.store(!allowed, Ordering::Relaxed);
    }

    /// Returns whether messages may be requeued by publishing a copy.
    pub(crate) fn may_republish(&self) -> bool {
        !self.republishing_forbidden.load(Ordering::Relaxed)
    }

    /// Returns how many messages have been republished. Each is counted after its confirm, and before it is settled.
    pub(crate) fn republished(&self) -> u64 {
        self.republished.load(Ordering::SeqCst)
    }

    /// Waits for the exclusive right to [republish](Self::republish_to_tail) one waiting message. Many concurrent
    /// copies could overflow a queue whose length is limited by a RabbitMQ policy, which clients can't see.
    pub(crate) async fn turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        let turn = self.turn.lock().await;
        sleep(REPUBLISH_SPACING).await;
        turn
    }

    /// Returns whether the broker delays requeued messages itself, so that no copy is needed.
    pub(crate) fn uses_broker_delays(&self) -> bool {
        self.delays.as_ref().is_some_and(Delays::uses_broker_delays)
    }

    /// Publishes a copy to the delay queue that [`Delays::choose`] selects for `delay`, and returns whether the
    /// broker confirmed it.
    pub(crate) async fn publish_to_delay_queue(&self, delivery: &Delivery, delay: Duration) -> bool {
        let has_queues = self.may_republish() && !self.uses_broker_delays();
        let Some(delays) = self.delays.as_ref().filter(|_| has_queues) else { return false };
        let paused_until = || self.paused_until.lock().unwrap_or_else(PoisonError::into_inner);
        if paused_until().is_some_and(|until| Instant::now() < until) {
            return false;
        }
        let to = Delays::queue(&self.queue, delays.choose(delay));
        let properties = republish_properties(delivery, delivery_id_header(delivery));
        let publish = self.publish(&to, delivery, properties).await;
        if let Err(error) = &publish {
            tracing::warn!(queue = %self.queue, %error, "a message could not be published to its delay queue, and waits in the worker");
            *paused_until() = Some(Instant::now() + FAILURE_PAUSE);
        }
        publish.is_ok()
    }

    /// Publishes a copy to the end of the message's own queue, which resets its delivery count.
    pub(crate) async fn republish_to_tail(&self, delivery: &Delivery) -> Result<(), PublishError> {
        let mut properties = republish_properties(delivery, delivery_id_header(delivery));
        let message = delivery.original::<AmqpMessage>();
        if let Some(expiration) = message.and_then(|message| message.properties.expiration().clone()) {
            properties = properties.with_expiration(expiration);
        }
        self.publish(&self.queue, delivery, properties).await
    }

    async fn publish(
        &self,
        to: &str,
        delivery: &Delivery,
        properties: BasicProperties,
    ) -> Result<(), PublishError> {
        let payload = delivery.payload().map(AsRef::as_ref).unwrap_or_default();
        let publish = self.publisher.publish(to, properties, payload).await;
        self.republished.fetch_add(u64::from(publish.is_ok()), Ordering::SeqCst);
        let result = if publish.is_ok() { "ok" } else { "error" };
        metrics::counter!(names::RETURNS, "queue" => Arc::clone(&self.queue), "result" => result)
            .increment(1);
        publish
    }
}
