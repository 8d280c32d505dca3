//! One channel of the consumer, from its connection to its end: the one place where deliveries are received and
//! acknowledged.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use einmal::Delivery;
use einmal::worker::{Assignment, BackupId, HealthCell, Incoming, Worker};
use futures_util::future::{BoxFuture, OptionFuture, try_join_all};
use futures_util::{FutureExt, StreamExt};
use lapin::message::Delivery as Native;
use lapin::options::{BasicAckOptions, BasicNackOptions, BasicQosOptions, BasicRejectOptions};
use lapin::{Acker, Connection, Consumer};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};
use tokio_util::task::TaskTracker;

use crate::acks::{Acks, How, Ready};
use crate::client::connection::{Broker, Trouble};
use crate::client::consumer::Stopping;
use crate::client::delivery_limit::{DeliveryLimit, Risk};
use crate::client::expected::Expected;
use crate::client::inspect::Inspected;
use crate::client::lost::Lost;
use crate::client::queues::{Delays, Undeclared, delays_by_itself};
use crate::client::rescue::{Rescue, backup_id};
use crate::client::subscription::Subscription;
use crate::client::wire::Wire;
use crate::config::AmqpConfig;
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
    pub(crate) inspected: Mutex<Inspected>,
    pub(crate) origin: OnceLock<einmal::Origin>,
    /// The worker whose store the subscription follows; `None` for a loop of the user's own.
    pub(crate) worker: Option<Arc<Worker>>,
    pub(crate) rescue: Arc<Rescue>,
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
    subscription: Arc<Subscription>,
    /// `None` while the subscription is paused.
    consumer: Option<Consumer>,
    new_consumers: mpsc::UnboundedReceiver<Consumer>,
    /// The last rescue, where order matters: the next delivery waits for it.
    rescuing: Option<JoinHandle<()>>,
    /// The backups that unsettled deliveries may have, by tag.
    backups: HashMap<u64, BackupId>,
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
        Box::pin(self.inspect(&looks)).await?;
        // Before it consumes: else the broker hands out all that it has.
        let prefetch = self.means.window.open();
        self.broker.answer(channel.basic_qos(prefetch, BasicQosOptions::default())).await?;
        let subscription = Arc::new(Subscription::new(prefetch));
        let (consumers, new_consumers) = mpsc::unbounded_channel();

        let mut out = Out {
            generation: Arc::new(Generation::new(Arc::clone(queue))),
            // It closes and is never lost: a handler that runs when its channel ends goes on, and its outcome answers
            // the copy that the broker delivers.
            assignment: Assignment::default(),
            acks: Acks::default(),
            delivery_limit: self.delivery_limit(),
            subscription: Arc::clone(&subscription),
            consumer: None,
            new_consumers,
            rescuing: None,
            backups: HashMap::new(),
            dropped: Vec::new(),
            offer_at: Instant::now(),
        };
        let ended = tokio::select! {
            ended = self.work(&mut out) => ended,
            lost = self.follow_store(&channel, &subscription, consumers) => Err(lost),
            lost = self.watch(&looks, &subscription) => Err(lost),
        };
        self.clear_channel_issues();
        out.generation.end();
        out.assignment.closing.cancel();
        self.intake.clear();
        match ended {
            // The stream of deliveries knows best why.
            Err(lost) => {
                Err(OptionFuture::from(out.consumer.as_mut().map(why)).await.flatten().unwrap_or(lost))
            }
            Ok(()) => Ok(self.close(&channel, subscription.tag(), &looks).await?),
        }
    }

    /// Hands out and acknowledges until it is told to end, or can't go on.
    async fn work(&self, out: &mut Out) -> Result<(), Lost> {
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
                Some(next) = OptionFuture::from(out.consumer.as_mut().map(StreamExt::next)), if consuming => {
                    self.receive(next, out)?;
                }
                // Only after the previous consumer's last delivery, because tags must arrive in order.
                Some(consumer) = out.new_consumers.recv(), if consuming && out.consumer.is_none() => {
                    out.consumer = Some(consumer);
                    out.delivery_limit = self.delivery_limit();
                }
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

    /// Hands out `next`, and all deliveries that have already arrived, which the prefetch bounds.
    fn receive(&self, mut next: Option<lapin::Result<Native>>, out: &mut Out) -> Result<(), Lost> {
        while let Some(native) = next {
            self.hand_out(native?, out)?;
            let Some(more) = out.consumer.as_mut().and_then(|consumer| consumer.next().now_or_never()) else {
                return Ok(());
            };
            next = more;
        }
        // The subscription forgets a consumer before it cancels it. Otherwise the broker has ended it.
        let ended = out.consumer.take().map(|consumer| consumer.tag());
        if ended == out.subscription.tag() { Err(Lost::Cancelled) } else { Ok(()) }
    }

    fn hand_out(&self, mut native: Native, out: &mut Out) -> Result<(), Lost> {
        let tag = native.delivery_tag;
        if tag != out.acks.next_tag() {
            return Err(Lost::Misnumbered);
        }
        let delivery = message::take(Arc::clone(&self.config.queue), &self.config.order_key, &mut native);
        let delivery = self.origin.get().cloned().into_iter().fold(delivery, Delivery::with_origin);
        out.acks.delivered(native.acker);
        out.subscription.count_delivery();
        let (risk, before) = (out.delivery_limit.risk(&delivery), out.rescuing.take());
        let before = before.filter(|before| !before.is_finished());
        if risk > Risk::None {
            self.means.window.spent(tag);
            out.backups.insert(tag, backup_id(&delivery));
        } else if before.is_none() {
            self.offer(tag, delivery, out);
            return Ok(());
        }
        let rescue = Arc::clone(&self.rescue).run(self.incoming(tag, delivery, out), risk, before);
        out.rescuing = Some(self.replies.spawn(rescue)).filter(|_| self.in_order);
        Ok(())
    }

    fn incoming(&self, tag: u64, delivery: Delivery, out: &Out) -> Incoming<AmqpAck> {
        let ack = AmqpAck::new(tag, delivery.clone(), Arc::clone(&out.generation), self.means.clone());
        Incoming { delivery, assignment: out.assignment.clone(), ack }
    }

    fn offer(&self, tag: u64, delivery: Delivery, out: &Out) {
        self.intake.push(self.incoming(tag, delivery, out));
    }

    /// Takes in what became of deliveries; how many.
    fn hear(&self, out: &mut Out) -> usize {
        let told = out.generation.take();
        self.means
            .window
            .settled(told.settled.iter().chain(told.returned.iter().map(|(tag, _)| tag)).copied());
        let count = told.settled.len() + told.returned.len() + told.dropped.len();
        out.subscription.count_settled(told.settled.len() + told.returned.len());
        told.settled.iter().filter_map(|tag| out.backups.remove(tag)).for_each(|id| self.rescue.release(id));
        // A message that goes back to the broker keeps its backup.
        told.returned.iter().for_each(|(tag, _)| _ = out.backups.remove(tag));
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
