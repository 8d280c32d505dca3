//! The state that the tasks of a pull worker share, and the [`Source`] and [`Ack`] through which the worker uses it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::{Notify, mpsc, watch};

use super::client::{PullClient, PullError, PullErrorKind, Pulled, Subscription};
use super::held::Held;
use super::rescue::Rescue;
use crate::cancellation::Signal;
use crate::clock::Clock;
use crate::message::marks::near_delivery_limit;
use crate::names;
use crate::worker::reader_lease::ReaderLease;
use crate::worker::state::lane_id::LaneId;
use crate::worker::{Ack, Assignment, ClaimWatch, Incoming, Lanes, Shared, Source, Worker, WorkerConfig};

pub(super) struct Consumer {
    pub(super) shared: Arc<Shared>,
    pub(super) config: WorkerConfig,
    pub(super) client: Arc<dyn PullClient>,
    pub(super) queue: Arc<str>,
    held: Mutex<Held>,
    pub(super) rescue: Rescue,
    /// Since when every fetch has returned nothing.
    empty_since: Mutex<Option<Duration>>,
    pub(super) capacity_freed: Notify,
    pub(super) call_due: Notify,
    /// Raised when the worker first asks for a delivery. By then it knows whether an operator has paused it.
    pub(super) started: Signal,
    /// Raised when the last fetch has ended, so that requeued messages don't come back to this worker.
    pub(super) fetches_ended: Signal,
    /// The lease of an ordered worker. It outlasts the fetches, until the messages are requeued.
    pub(super) lease: watch::Sender<Option<Arc<ReaderLease>>>,
    /// Raised when the last handler has ended too.
    pub(super) drained: Signal,
}

impl Consumer {
    pub(super) fn new(worker: &Worker, client: Arc<dyn PullClient>) -> Self {
        Self {
            shared: Arc::clone(&worker.shared),
            config: worker.config,
            queue: client.queue().into(),
            rescue: Rescue::new(worker, client.queue().into()),
            client,
            held: Mutex::new(Held::new()),
            empty_since: Mutex::default(),
            capacity_freed: Notify::new(),
            call_due: Notify::new(),
            started: Signal::default(),
            fetches_ended: Signal::default(),
            lease: watch::Sender::default(),
            drained: Signal::default(),
        }
    }

    pub(super) fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn empty_since(&self) -> MutexGuard<'_, Option<Duration>> {
        self.empty_since.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn clock(&self) -> &dyn Clock {
        &*self.shared.flow.clock
    }

    pub(super) fn now(&self) -> Duration {
        self.clock().monotonic()
    }

    pub(super) fn set_consuming(&self, is_consuming: bool) {
        metrics::gauge!(names::PULL_CONSUMING, "broker" => self.client.broker(), "queue" => self.queue.clone()).set(u8::from(is_consuming));
    }

    pub(super) fn count_call(&self, call: &'static str, error: Option<&PullError>) {
        let result = match error.map(PullError::kind) {
            None => "ok",
            Some(PullErrorKind::Expired) => "expired",
            Some(_) => "error",
        };
        let broker = self.client.broker();
        let queue = self.queue.clone();
        metrics::counter!(names::PULL_CALLS, "broker" => broker, "queue" => queue, "call" => call, "result" => result).increment(1);
    }
}

/// The channel needs no limit, because no more is fetched than the worker's limits allow.
pub(super) fn channel(consumer: &Arc<Consumer>) -> (Sender, PullSource) {
    let (sender, receiver) = mpsc::unbounded_channel();
    (
        Sender { consumer: Arc::clone(consumer), assignment: Mutex::default(), sender },
        PullSource { consumer: Arc::clone(consumer), receiver },
    )
}

pub(super) struct Sender {
    consumer: Arc<Consumer>,
    assignment: Mutex<Assignment>,
    sender: mpsc::UnboundedSender<Incoming<PullAck>>,
}

/// Messages that are held, but not passed to the worker yet, each with its [sequence](Pulled::sequence).
pub(super) type Arrived = Vec<(Option<u64>, Incoming<PullAck>)>;

/// An unordered message uses a delivery for each long wait, and an ordered one only for each restart.
fn is_near_limit(pulled: &Pulled, subscription: &Subscription, is_ordered: bool) -> bool {
    let first = |max: u32| if is_ordered { max.saturating_sub(1).max(2) } else { max.div_ceil(2) };
    pulled
        .delivery
        .attempt_hint()
        .zip(subscription.max_deliveries)
        .is_some_and(|(count, max)| count >= first(max))
}

impl Sender {
    fn assignment(&self) -> MutexGuard<'_, Assignment> {
        self.assignment.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns all messages to the broker. Later ones belong to a new assignment, which reloads the held keys.
    pub(super) fn give_up(&self) {
        std::mem::take(&mut *self.assignment()).closing.cancel();
        self.consumer.held().give_up();
        self.consumer.call_due.notify_one();
    }

    /// Registers messages whose deadlines began at the time `at`, backs up those that need it, and returns the new ones.
    pub(super) async fn register(&self, messages: Vec<Pulled>, at: Duration) -> Arrived {
        let consumer = &self.consumer;
        let mut arrived = Vec::new();
        let mut needs_backup = false;
        let assignment = self.assignment().clone();
        {
            let mut held = consumer.held();
            for pulled in messages {
                let order = consumer.shared.flow.order_rule.apply(consumer.config.lanes, &pulled.delivery);
                let lane = LaneId::new(order.lane, pulled.delivery.position());
                let is_near_limit = is_near_limit(&pulled, &held.subscription, lane.is_some());
                let (number, is_new) = held.receive(&pulled, lane, at);
                needs_backup |= consumer.rescue.receive(number, &pulled, &held.subscription);
                if is_new {
                    let ack = PullAck { consumer: Arc::clone(consumer), number: Some(number) };
                    let delivery =
                        if is_near_limit { near_delivery_limit(pulled.delivery) } else { pulled.delivery };
                    let incoming = Incoming { delivery, assignment: assignment.clone(), ack };
                    arrived.push((pulled.sequence, incoming));
                }
            }
        }
        if needs_backup {
            consumer.rescue.save().await;
        }
        arrived
    }

    /// Passes messages to the worker, in the order of the queue.
    pub(super) fn send(&self, mut arrived: Arrived) {
        arrived.sort_by_key(|(sequence, _)| *sequence);
        for (_, incoming) in arrived {
            let _ = self.sender.send(incoming);
        }
    }
}

pub(super) struct PullSource {
    consumer: Arc<Consumer>,
    receiver: mpsc::UnboundedReceiver<Incoming<PullAck>>,
}

#[async_trait]
impl Source for PullSource {
    type Ack = PullAck;

    async fn next(&mut self) -> Option<Incoming<PullAck>> {
        if !self.consumer.started.is_raised() {
            self.consumer.started.raise();
        }
        self.receiver.recv().await
    }
}

pub(super) struct PullAck {
    consumer: Arc<Consumer>,
    /// `None` once the message is settled or requeued.
    number: Option<u64>,
}

#[async_trait]
impl Ack for PullAck {
    fn settle(mut self) {
        if let Some(number) = self.number.take() {
            let now = self.consumer.now();
            self.consumer.held().settle(number, now);
            self.consumer.rescue.settle(number);
            self.consumer.capacity_freed.notify_one();
        }
    }

    /// This needs no confirmation: if the requeue is lost, the broker redelivers the message at its deadline.
    async fn return_later(&mut self, delay: Duration) -> bool {
        let Self { consumer, number } = self;
        let at = consumer.now().saturating_add(delay);
        delay > consumer.shared.flow.policy.max_wait()
            && !number.is_some_and(|number| consumer.rescue.is_at_risk(number))
            && number.take_if(|number| consumer.held().try_requeue(*number, at)).is_some()
    }

    fn watch_claim(&mut self, claim: &ClaimWatch) -> bool {
        if let Some(number) = self.number {
            self.consumer.held().watch_claim(number, claim);
        }
        true
    }
}

impl Drop for PullAck {
    fn drop(&mut self) {
        // A format or a field can give an ordering key to a message that has none at its broker.
        let may_be_ordered =
            self.consumer.config.lanes == Lanes::Key && self.consumer.shared.flow.identifier.decodes();
        if let Some(number) = self.number.filter(|_| !may_be_ordered) {
            self.consumer.held().record_dropped(number);
        }
        self.consumer.call_due.notify_one();
    }
}
