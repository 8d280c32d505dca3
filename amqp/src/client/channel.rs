//! One channel of the consumer, from its connection to its end: the one place where deliveries are received and
//! acknowledged.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use einmal::Delivery;
use einmal::worker::{Ack, Assignment, HealthCell, Incoming};
use futures_util::future::{BoxFuture, OptionFuture, try_join_all};
use futures_util::{FutureExt, StreamExt};
use lapin::message::Delivery as Native;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicNackOptions, BasicQosOptions, BasicRejectOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Acker, Connection, Consumer};
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};
use tokio_util::task::TaskTracker;

use crate::acks::{Acks, How, Ready};
use crate::client::connection::{Broker, Trouble};
use crate::client::consumer::Stopping;
use crate::client::delivery_limit::{DeliveryLimit, Left};
use crate::client::expected::Expected;
use crate::client::lost::{Lost, PRIORITY};
use crate::client::queues::{Delays, Undeclared, delays_by_itself};
use crate::client::watch::{SPENT, spent};
use crate::client::wire::Wire;
use crate::config::{AmqpConfig, short};
use crate::dead_letter::DeadLetterQueue;
use crate::error::{AmqpError, AmqpErrorKind};
use crate::message;
use crate::names;
use crate::source::{AmqpAck, Generation, Intake, Means};

/// The name of the consumer's trouble in the health.
pub(crate) const CONSUMER: &str = "consumer";
/// The name of the trouble with a message that can be neither read nor put aside.
pub(crate) const UNREADABLE: &str = "unreadable";
/// How long a settled message behind an unsettled one waits for that, so that both go in one acknowledgement. It waits
/// for one to two of these.
const STRAGGLER: Duration = Duration::from_millis(4);
/// When a delivery that was given back unsettled is offered again.
const OFFER_AGAIN: Duration = Duration::from_secs(1);

/// All that a channel is served with.
pub(crate) struct Serving {
    pub(crate) broker: Broker,
    pub(crate) config: AmqpConfig,
    pub(crate) letters: Option<DeadLetterQueue>,
    pub(crate) expected: Option<Expected>,
    /// Whether messages are processed in the order of the queue, or of keys.
    pub(crate) in_order: bool,
    /// How often the queue delivers a message; `None` until it has been looked at.
    pub(crate) delivery_limit: Mutex<Option<DeliveryLimit>>,
    /// Whether the queue has a single active consumer, if that is known.
    pub(crate) single_active: OnceLock<bool>,
    pub(crate) origin: OnceLock<einmal::Origin>,
    pub(crate) intake: Arc<Intake>,
    pub(crate) means: Arc<Means>,
    pub(crate) replies: TaskTracker,
    pub(crate) stopping: Stopping,
    pub(crate) health: HealthCell,
}

/// Why a channel is not served any more.
pub(crate) enum Ended {
    /// All that was settled is acknowledged.
    AsAsked,
    /// Another will do.
    Lost(Lost),
    /// Another would end the same.
    ForGood(AmqpError),
}

type Sending = BoxFuture<'static, Result<(), Trouble>>;

/// What one channel has delivered.
struct Out {
    generation: Arc<Generation>,
    assignment: Assignment,
    acks: Acks<Acker>,
    delivery_limit: DeliveryLimit,
    /// What was published anew last, where order is kept: the next one waits for it.
    renewing: Option<JoinHandle<()>>,
    /// Given back unsettled, to be offered again then.
    dropped: Vec<(u64, Delivery)>,
    offer_at: Instant,
}

impl Serving {
    /// Connects, and serves a channel until it ends.
    pub(crate) async fn serve(&self) -> Ended {
        let connection = match self.broker.connect("consuming").await {
            Ok(connection) => connection,
            Err(refusal @ Trouble::Refused(_))
                if self.config.login.fail_on_refusal && !self.broker.was_reached() =>
            {
                return Ended::ForGood(refusal.into_error("the broker refuses the login"));
            }
            Err(trouble) => return Ended::Lost(trouble.into()),
        };
        if let Err(ended) = self.check_delays().await {
            return ended;
        }
        if self.origin.get().is_none() {
            let _ = self.origin.set(super::origin::origin(&self.broker, &self.config).await);
        }
        if let Some(queues) = &self.config.queues {
            match queues.declare(&self.broker, &connection, &self.config, self.letters.as_ref()).await {
                Ok(()) => {}
                Err(Undeclared::Mismatch(error)) => return Ended::ForGood(error),
                Err(Undeclared::Trouble(trouble)) => return Ended::Lost(trouble.into()),
            }
        }
        match self.consume(&connection).await {
            Ok(()) => {
                self.broker.close(connection).await;
                Ended::AsAsked
            }
            Err(lost) if lost.is_stream() => {
                let problem = format!("the queue {:?} is a stream", self.config.queue());
                Ended::ForGood(AmqpError::new(AmqpErrorKind::Stream, problem))
            }
            Err(lost) => Ended::Lost(lost),
        }
    }

    /// A broker that does not delay what it is given back would deliver it again at once, without end.
    async fn check_delays(&self) -> Result<(), Ended> {
        if !self.config.delays.as_ref().is_some_and(Delays::are_the_brokers) {
            return Ok(());
        }
        let version = match Wire::version(&self.broker).await {
            Ok(version) => version,
            Err(trouble) => return Err(Ended::Lost(trouble.into())),
        };
        if delays_by_itself(&version) {
            return Ok(());
        }
        let problem =
            format!("the broker is RabbitMQ {version}, and delays messages by itself only from 4.3 on");
        Err(Ended::ForGood(AmqpError::new(AmqpErrorKind::Queues, problem)))
    }

    async fn consume(&self, connection: &Connection) -> Result<(), Lost> {
        let queue = &self.config.queue;
        let channel = self.broker.answer(connection.create_channel()).await?;
        let looks = self.broker.answer(connection.create_channel()).await?;
        let delivery_limit = self.look_once(&looks).await?;
        // Before it consumes: else the broker hands out all that it has.
        let prefetch = self.means.window.open();
        self.broker.answer(channel.basic_qos(prefetch, BasicQosOptions::default())).await?;
        let (options, mut arguments) = (BasicConsumeOptions::default(), FieldTable::default());
        // What every consumer has. Only a stream refuses it.
        arguments.insert(PRIORITY.into(), AMQPValue::LongInt(0));
        let consumer = channel.basic_consume(short(queue), "".into(), options, arguments);
        let mut consumer = self.broker.answer(consumer).await?;
        tracing::info!(queue = &**queue, "consuming the queue");
        self.health.clear(CONSUMER);
        metrics::gauge!(names::CONSUMING, "queue" => Arc::clone(queue)).set(1);

        let mut out = Out {
            generation: Arc::new(Generation::new(Arc::clone(queue))),
            // It closes and is never lost: a handler that runs when its channel ends goes on, and its outcome answers
            // the copy that the broker delivers.
            assignment: Assignment::default(),
            acks: Acks::default(),
            delivery_limit,
            renewing: None,
            dropped: Vec::new(),
            offer_at: Instant::now(),
        };
        let ended = tokio::select! {
            ended = self.work(&mut consumer, &mut out) => ended,
            lost = self.watch(&looks) => Err(lost),
        };
        out.generation.end();
        out.assignment.closing.cancel();
        self.intake.clear();
        match ended {
            // The stream of deliveries knows best why.
            Err(lost) => Err(why(&mut consumer).await.unwrap_or(lost)),
            Ok(()) => Ok(self.close(&channel, &consumer, &looks).await?),
        }
    }

    /// Hands out and acknowledges until it is told to end, or can't go on.
    async fn work(&self, consumer: &mut Consumer, out: &mut Out) -> Result<(), Lost> {
        let (intake, all) = (&self.stopping.intake, &self.stopping.all);
        let mut sending: Option<Sending> = None;
        let mut stragglers = interval(STRAGGLER);
        stragglers.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut consuming, mut closing) = (true, false);
        loop {
            if sending.is_none() {
                let next = out.acks.take_next();
                sending = (!next.is_empty()).then(|| self.tell(next));
            }
            let is_idle = sending.is_none() && !out.acks.has_news() && self.replies.is_empty();
            if closing && !consuming && is_idle && self.hear(out) == 0 {
                return Ok(());
            }
            tokio::select! {
                biased;
                sent = OptionFuture::from(sending.as_mut()), if sending.is_some() => {
                    sending = None;
                    sent.transpose()?;
                }
                () = out.generation.changed.notified() => drop(self.hear(out)),
                _ = stragglers.tick(), if sending.is_none() && out.acks.has_news() => {
                    let late = out.acks.take_stragglers();
                    sending = (!late.is_empty()).then(|| self.tell(late));
                }
                // Not cancelled at the broker: it would give what comes next to another consumer before it has back what
                // this one never began, and that is the queue's order.
                () = intake.cancelled(), if consuming => {
                    consuming = false;
                    self.intake.end();
                }
                mut next = consumer.next(), if consuming => loop {
                    // With all that is there already, which the prefetch bounds.
                    self.hand_out(next.ok_or(Lost::Cancelled)??, out)?;
                    let Some(more) = consumer.next().now_or_never() else { break };
                    next = more;
                },
                () = sleep_until(out.offer_at), if consuming && !out.dropped.is_empty() => {
                    for (tag, delivery) in std::mem::take(&mut out.dropped) {
                        self.offer(tag, delivery, out);
                    }
                }
                () = all.cancelled(), if !closing => {
                    closing = true;
                    self.replies.close();
                }
                () = self.replies.wait(), if closing && !self.replies.is_empty() => {}
            }
        }
    }

    fn hand_out(&self, mut native: Native, out: &mut Out) -> Result<(), Lost> {
        let tag = native.delivery_tag;
        if tag != out.acks.next_tag() {
            return Err(Lost::Misnumbered);
        }
        let delivery = message::take(Arc::clone(&self.config.queue), &self.config.order_key, &mut native);
        let delivery = self.origin.get().cloned().into_iter().fold(delivery, Delivery::with_origin);
        out.acks.delivered(native.acker);
        match out.delivery_limit.left(&delivery) {
            Left::None => self.renew(tag, delivery, out),
            Left::Few => {
                self.means.window.spent(tag);
                self.say_spent(&delivery);
                self.offer(tag, delivery, out);
            }
            Left::Many => self.offer(tag, delivery, out),
        }
        Ok(())
    }

    fn incoming(&self, tag: u64, delivery: Delivery, out: &Out) -> Incoming<AmqpAck> {
        let ack = AmqpAck::new(tag, delivery.clone(), Arc::clone(&out.generation), self.means.clone());
        Incoming { delivery, assignment: out.assignment.clone(), ack }
    }

    fn offer(&self, tag: u64, delivery: Delivery, out: &Out) {
        self.intake.push(self.incoming(tag, delivery, out));
    }

    /// The broker is about to delete it, though it may never have run: it is published anew, and this one acknowledged.
    /// If that can't be, it is processed as long as it is there.
    fn renew(&self, tag: u64, delivery: Delivery, out: &mut Out) {
        let (incoming, intake) = (self.incoming(tag, delivery, out), Arc::clone(&self.intake));
        let returns = self.means.returns.clone();
        self.means.window.spent(tag);
        let (queue, health) = (Arc::clone(&self.config.queue), self.health.clone());
        let before = out.renewing.take();
        let renewing = self.replies.spawn(async move {
            OptionFuture::from(before).await;
            if incoming.assignment.closing.is_cancelled() {
                return;
            }
            let returned = incoming.delivery.attempt_hint().unwrap_or_default().saturating_sub(1);
            match returns.behind(&incoming.delivery).await {
                Ok(()) => {
                    tracing::warn!(
                        %queue, returned,
                        "the broker would soon have deleted a message that came back so often: it is published anew, to \
                         the end of the queue. Raise the queue's delivery limit"
                    );
                    incoming.ack.settle();
                }
                Err(error) => {
                    tracing::warn!(%queue, returned, %error, "a message that came back so often can't be published anew");
                    health.trouble(SPENT, spent(&queue));
                    intake.push(incoming);
                }
            }
        });
        out.renewing = self.in_order.then_some(renewing);
    }

    fn say_spent(&self, delivery: &Delivery) {
        let problem = spent(&self.config.queue);
        tracing::warn!(deliveries = delivery.attempt_hint(), "{problem}");
        self.health.trouble(SPENT, problem);
    }

    /// Takes in what became of deliveries; how many.
    fn hear(&self, out: &mut Out) -> usize {
        let told = out.generation.take();
        self.means
            .window
            .settled(told.settled.iter().chain(told.returned.iter().map(|(tag, _)| tag)).copied());
        let count = told.settled.len() + told.returned.len() + told.dropped.len();
        told.settled.into_iter().for_each(|tag| out.acks.settle(tag));
        told.returned.into_iter().for_each(|(tag, failed)| out.acks.give_back(tag, failed));
        if !told.dropped.is_empty() {
            out.dropped.extend(told.dropped);
            out.offer_at = Instant::now() + OFFER_AGAIN;
        }
        count
    }

    /// Writes what became of these deliveries. It is not known whether it arrives.
    fn tell(&self, ready: Vec<Ready<Acker>>) -> Sending {
        let (queue, broker) = (Arc::clone(&self.config.queue), self.broker.clone());
        async move {
            let written = ready.iter().map(|Ready { ack, how }| async move {
                match how {
                    How::Alone => ack.ack(BasicAckOptions { multiple: false }).await,
                    How::WithAllBefore => ack.ack(BasicAckOptions { multiple: true }).await,
                    // From RabbitMQ 4.3 on only a reject counts: towards a longer delay, and towards the queue's limit.
                    How::Failed => ack.reject(BasicRejectOptions { requeue: true }).await,
                    How::Returned => ack.nack(BasicNackOptions { multiple: false, requeue: true }).await,
                }
            });
            let written = broker.answer(try_join_all(written)).await?;
            let lost = written.iter().filter(|written| !**written).count() as u64;
            let count = |result, count| {
                metrics::counter!(names::ACKS, "queue" => Arc::clone(&queue), "result" => result)
                    .increment(count);
            };
            count("ok", written.len() as u64 - lost);
            count("lost", lost);
            Ok(())
        }
        .boxed()
    }
}

/// What the stream of deliveries says of its end, if it says so soon.
async fn why(consumer: &mut Consumer) -> Option<Lost> {
    let end = async {
        loop {
            match consumer.next().await {
                Some(Ok(_)) => {}
                Some(Err(error)) => return Some(error.into()),
                None => return None,
            }
        }
    };
    timeout(Duration::from_millis(200), end).await.ok().flatten()
}
