//! Gives messages back to the broker, to come again later, or as new ones.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use einmal::Delivery;
use lapin::BasicProperties;
use tokio::time::{Instant, sleep};

use crate::client::publisher::{PublishError, Publisher};
use crate::client::queues::Delays;
use crate::message::{AmqpMessage, republish_properties};
use crate::names;

/// After a failure, how long no other message tries.
const FAILURE_PAUSE: Duration = Duration::from_secs(10);
/// Between two that go to the end of their queue to wait: time for the first one's acknowledgement.
const REPUBLISH_SPACING: Duration = Duration::from_millis(8);

/// Publishes copies into the queues of [`Delays`], and to the end of the queue that they came from.
#[derive(Clone, Debug)]
pub(crate) struct Requeuer {
    publisher: Arc<Publisher>,
    queue: Arc<str>,
    delays: Option<Delays>,
    not_before: Arc<Mutex<Option<Instant>>>,
    no_copies: Arc<AtomicBool>,
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl Requeuer {
    pub(crate) fn new(publisher: Arc<Publisher>, queue: Arc<str>, delays: Option<Delays>) -> Self {
        Self {
            publisher,
            queue,
            delays,
            not_before: Arc::default(),
            no_copies: Arc::default(),
            turn: Arc::default(),
        }
    }

    /// Copies are not allowed if the queue drops messages when it is full, because a copy could push another out.
    pub(crate) fn allow_copies(&self, allowed: bool) {
        self.no_copies.store(!allowed, Ordering::Relaxed);
    }

    /// Whether a message may wait as a copy of itself.
    pub(crate) fn makes_copies(&self) -> bool {
        !self.no_copies.load(Ordering::Relaxed)
    }

    /// The right to put one message [behind](Self::to_tail) to wait. Many at once could overfill a queue that a policy
    /// bounds, which no client is told.
    pub(crate) async fn turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        let turn = self.turn.lock().await;
        sleep(REPUBLISH_SPACING).await;
        turn
    }

    /// Whether the broker delays what it is given back, and no copy is needed.
    pub(crate) fn uses_broker_delays(&self) -> bool {
        self.delays.as_ref().is_some_and(Delays::uses_broker_delays)
    }

    /// Whether the broker has confirmed that it keeps the message, and will deliver it after about `delay`.
    pub(crate) async fn to_delay_queue(&self, delivery: &Delivery, delay: Duration) -> bool {
        let Some(delays) = self.delays.as_ref().filter(|_| self.makes_copies()) else { return false };
        let not_before = || self.not_before.lock().unwrap_or_else(PoisonError::into_inner);
        if not_before().is_some_and(|until| Instant::now() < until) {
            return false;
        }
        let to = Delays::queue(&self.queue, delays.choose(delay));
        let publish = self.publish(&to, delivery, republish_properties(delivery, Vec::new())).await;
        if let Err(error) = &publish {
            tracing::warn!(queue = %self.queue, %error, "a message could not be given back for later, and waits here");
            *not_before() = Some(Instant::now() + FAILURE_PAUSE);
        }
        publish.is_ok()
    }

    /// Puts it behind the others of its queue, as a new one: with no delivery spent.
    pub(crate) async fn to_tail(&self, delivery: &Delivery) -> Result<(), PublishError> {
        let mut properties = republish_properties(delivery, Vec::new());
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
        let result = if publish.is_ok() { "ok" } else { "error" };
        metrics::counter!(names::RETURNS, "queue" => Arc::clone(&self.queue), "result" => result)
            .increment(1);
        publish
    }
}
