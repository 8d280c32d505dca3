//! The life of one consumer channel, from connecting to closing. This is the only place where the consumer's
//! deliveries are received and acknowledged.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use einmal::__private::{
    BackupId, Deployment, IssueKind, Reader, ReaderLease, ReaderSamples, sharing_missing_key,
};
use einmal::Delivery;
use einmal::worker::{Assignment, HealthCell, Incoming, Worker};
use futures_util::future::{BoxFuture, OptionFuture, try_join_all};
use futures_util::{FutureExt, StreamExt};
use lapin::message::Delivery as LapinDelivery;
use lapin::options::{BasicAckOptions, BasicNackOptions, BasicQosOptions, BasicRejectOptions};
use lapin::{Acker, Connection, Consumer};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout};
use tokio_util::task::TaskTracker;

use crate::acks::{AckKind, Acks, PendingAck};
use crate::client::arguments::Expectations;
use crate::client::channel_error::ChannelError;
use crate::client::close::Consumers;
use crate::client::connection::{Broker, BrokerError};
use crate::client::consumer::StopTokens;
use crate::client::deletion::DeletionWatch;
use crate::client::delivery_limit::{DeliveryLimit, Risk};
use crate::client::inspect::Inspection;
use crate::client::queues::DeclareError;
use crate::client::rescue::{Rescue, backup_id};
use crate::client::samples::ChannelSampler;
use crate::client::subscription::Subscription;
use crate::client::wire::Wire;
use crate::config::AmqpConfig;
use crate::dead_letter::DeadLetterQueue;
use crate::ends::{Overtakers, Progress};
use crate::error::AmqpError;
use crate::message;
use crate::names;
use crate::source::{AckContext, AckMailbox, AmqpAck, DeliveryQueue};

/// A settled delivery behind an unsettled one waits for one to two of these intervals, so that one ack can cover
/// both.
const STRAGGLER_INTERVAL: Duration = Duration::from_millis(4);
/// A delivery that was dropped unsettled is redelivered to the worker after this time.
const REDELIVERY_DELAY: Duration = Duration::from_secs(1);
/// How long a shutdown waits for the requests that precede a subscription. lapin logs an interrupted one as an error.
const PREPARATION_GRACE: Duration = Duration::from_secs(2);

/// The state of a consumer, which outlives its channels.
pub(crate) struct ConsumerState {
    pub(crate) broker: Broker,
    pub(crate) config: AmqpConfig,
    pub(crate) dead_letters: Option<DeadLetterQueue>,
    /// The worker's settings that the queue's arguments are checked against; `None` for a custom consumer loop.
    pub(crate) expectations: Option<Expectations>,
    /// Whether messages must be processed in order, either that of the whole queue or that of each ordering key.
    pub(crate) in_order: bool,
    pub(crate) inspection: Mutex<Inspection>,
    pub(crate) deletion: DeletionWatch,
    pub(crate) deployment: Deployment,
    /// When a message last arrived that would not survive a restart of the broker.
    pub(crate) last_transient: Mutex<Option<Instant>>,
    pub(crate) origin: OnceLock<einmal::Origin>,
    /// The worker, whose store must be available for subscribing; `None` for a custom consumer loop.
    pub(crate) worker: Option<Arc<Worker>>,
    /// The samples of the job queues that follow the worker; `None` for a custom consumer loop.
    pub(crate) samples: Option<ReaderSamples>,
    pub(crate) rescue: Arc<Rescue>,
    /// Whether a channel has ended with messages that the worker should have moved into the store.
    pub(crate) has_returned_near_limit: AtomicBool,
    /// Notified when a channel has [caught up](super::dropped) with the returned messages.
    pub(crate) caught_up: Notify,
    /// The deliveries that wait for the worker.
    pub(crate) intake: Arc<DeliveryQueue>,
    pub(crate) ack_context: Arc<AckContext>,
    /// The replies and rescues in flight, which a graceful shutdown waits for.
    pub(crate) background_tasks: TaskTracker,
    pub(crate) stopping: StopTokens,
    pub(crate) health: HealthCell,
}

/// The reason why a channel has ended.
pub(crate) enum ChannelEnd {
    /// The consumer shut down gracefully, and all settled deliveries are acknowledged.
    Shutdown,
    /// The channel was lost, and the consumer should reconnect.
    Lost(ChannelError),
    /// A new channel would fail in the same way.
    Fatal(AmqpError),
}

type AckFuture = BoxFuture<'static, Result<(), BrokerError>>;

/// The state of one channel's deliveries.
struct ChannelDeliveries<'a> {
    mailbox: Arc<AckMailbox>,
    assignment: Assignment,
    acks: Acks<Acker>,
    delivery_limit: DeliveryLimit,
    subscription: Arc<Subscription>,
    consumers: Consumers<'a>,
    /// The most recent rescue, if messages are processed in order. The next delivery waits for it.
    last_rescue: Option<JoinHandle<()>>,
    /// The backup IDs of the unsettled deliveries that are close to the delivery limit, by delivery tag.
    backups: HashMap<u64, BackupId>,
    /// The tags of those that the worker is to move into the store.
    near_limit: HashSet<u64>,
    /// The deliveries that were dropped unsettled, to be redelivered to the worker at `redeliver_at`.
    dropped: Vec<(u64, Delivery)>,
    redeliver_at: Instant,
    overtakers: Overtakers,
    progress_requests: mpsc::UnboundedReceiver<oneshot::Sender<Progress>>,
}

impl ConsumerState {
    /// Connects, and consumes on one channel until it ends.
    pub(crate) async fn serve(&self) -> ChannelEnd {
        let connection = match self.broker.connect("consuming").await {
            Ok(connection) => connection,
            Err(refusal @ BrokerError::Refused(_))
                if self.config.login.fail_on_refusal && !self.broker.was_reached() =>
            {
                return ChannelEnd::Fatal(refusal.into_error("the broker refuses the login"));
            }
            Err(error) => return ChannelEnd::Lost(error.into()),
        };
        let stopped = async {
            self.stopping.intake.cancelled().await;
            sleep(PREPARATION_GRACE).await;
        };
        tokio::select! {
            prepared = Box::pin(self.prepare(&connection)) => {
                if let Err(ended) = prepared {
                    return ended;
                }
            }
            () = stopped => return ChannelEnd::Shutdown,
        }
        let lease = self.reader_lease();
        let consumed = match &lease {
            Some(lease) => self.consume_under_lease(&connection, lease).await,
            None => Box::pin(self.consume(&connection, None)).await,
        };
        match consumed {
            Ok(()) => {
                self.broker.close(connection).await;
                ChannelEnd::Shutdown
            }
            Err(lost) if lost.is_stream() => ChannelEnd::Fatal(AmqpError::stream(self.config.queue())),
            Err(lost) => ChannelEnd::Lost(lost),
        }
    }

    /// Examines the broker, and declares and inspects the queues.
    async fn prepare(&self, connection: &Connection) -> Result<(), ChannelEnd> {
        self.check_delays().await?;
        if self.origin.get().is_none() {
            let origin = super::origin::origin(&self.broker, &self.config).await;
            if !Box::pin(self.deployment.admits_queue(self.config.queue(), &origin)).await {
                return Err(ChannelEnd::Shutdown);
            }
            let _ = self.origin.set(origin);
        }
        // Ask again on each connection, because the permissions or the broker may have changed.
        self.inspection().are_stats_refused = false;
        Box::pin(self.declare_queues(connection)).await.map_err(|error| match error {
            DeclareError::Mismatch(error) => ChannelEnd::Fatal(error),
            DeclareError::Broker(error) => ChannelEnd::Lost(error.into()),
        })?;
        Box::pin(self.inspect(connection)).await.map_err(ChannelEnd::Lost)
    }

    /// Checks that the broker supports delayed retries, if they are configured. Otherwise it would redeliver requeued
    /// messages immediately, in an endless loop.
    async fn check_delays(&self) -> Result<(), ChannelEnd> {
        let Some(delays) = &self.config.delays else { return Ok(()) };
        if !delays.uses_broker_delays() {
            return Ok(());
        }
        let version = Wire::version(&self.broker).await.map_err(|error| ChannelEnd::Lost(error.into()))?;
        delays.check_version(&version).map_err(ChannelEnd::Fatal)?;
        // A custom consumer loop is only assumed to need the order, and a worker with `overtake` has given it up.
        let keeps_order = |worker| Reader::without_lease(worker) == Reader::This;
        if self.in_order && self.worker.as_deref().is_some_and(keeps_order) {
            self.health.issue(IssueKind::AmqpBrokerDelays).degrade(format!(
                "with `Delays::by_the_broker`, {:?} also delays the messages that a restart or a lost connection \
                 returns, so later messages overtake them although this consumer is ordered: remove that setting, and \
                 use a queue without `x-delayed-retry-type`",
                self.config.queue()
            ));
        }
        Ok(())
    }

    /// Consumes while it maintains the lease, and releases the lease when the channel has ended.
    async fn consume_under_lease(
        &self,
        connection: &Connection,
        lease: &ReaderLease,
    ) -> Result<(), ChannelError> {
        let consumed = tokio::select! {
            consumed = Box::pin(self.consume(connection, Some(lease))) => consumed,
            never = lease.maintain() => match never {},
        };
        // If the broker does not have the messages back yet, the next reader waits for that.
        lease.release().await;
        consumed
    }

    /// Opens a channel, and runs all of its tasks until one of them ends it.
    async fn consume(
        &self,
        connection: &Connection,
        lease: Option<&ReaderLease>,
    ) -> Result<(), ChannelError> {
        let queue = &self.config.queue;
        let channel = self.broker.with_timeout(connection.create_channel()).await?;
        let is_bound = self.bind(connection).await?;
        // Set the prefetch before subscribing, or the broker would deliver the whole queue.
        let prefetch = self.ack_context.window.start_channel();
        self.broker.with_timeout(channel.basic_qos(prefetch, BasicQosOptions::default())).await?;
        let subscription = Arc::new(Subscription::new(prefetch));
        let (consumer_sender, new_consumers) = mpsc::unbounded_channel();
        let (progress_sender, progress_requests) = mpsc::unbounded_channel();
        let sampler = ChannelSampler {
            state: self,
            connection,
            channel: &channel,
            subscription: &subscription,
            lease,
            progress_requests: progress_sender,
        };

        let mut deliveries = ChannelDeliveries {
            mailbox: Arc::new(AckMailbox::new(Arc::clone(queue))),
            // This assignment is closed but never marked as lost. A running handler continues when its channel ends,
            // and its outcome makes the broker's redelivery a duplicate.
            assignment: Assignment::default(),
            acks: Acks::default(),
            delivery_limit: self.delivery_limit(),
            subscription: Arc::clone(&subscription),
            consumers: Consumers::new(self, &channel, new_consumers),
            last_rescue: None,
            backups: HashMap::new(),
            near_limit: HashSet::new(),
            dropped: Vec::new(),
            redeliver_at: Instant::now(),
            overtakers: Overtakers::default(),
            progress_requests,
        };
        let ended = tokio::select! {
            ended = self.dispatch_and_acknowledge(&mut deliveries) => ended,
            lost = self.subscribe_while_store_is_available(connection, &channel, &subscription, lease, consumer_sender) => Err(lost),
            lost = self.watch_lease(lease, &subscription) => Err(lost),
            lost = self.monitor(connection, &subscription, lease) => Err(lost),
            lost = self.keep_topology(connection, is_bound) => Err(lost),
            never = Box::pin(sampler.run()) => match never {},
        };
        self.end_deliveries(&deliveries);
        match ended {
            Ok(()) => Ok(deliveries.consumers.close(subscription.tag()).await?),
            Err(lost) => {
                let Some(consumer) = &mut deliveries.consumers.current else { return Err(lost) };
                // Prefer the error from the delivery stream, which is the most specific one.
                let stream_error = consumer_error(consumer).await;
                Err(stream_error.unwrap_or(lost))
            }
        }
    }

    /// Withdraws the deliveries and the reports of a channel that has ended.
    fn end_deliveries(&self, deliveries: &ChannelDeliveries<'_>) {
        if let Some(samples) = &self.samples {
            samples.set_reading(false);
            samples.set_problem(None);
        }
        self.ack_context.window.record_blocked(self.is_blocked_by_retries());
        self.has_returned_near_limit.fetch_or(!deliveries.near_limit.is_empty(), Ordering::Relaxed);
        self.clear_channel_issues();
        deliveries.mailbox.end();
        deliveries.assignment.closing.cancel();
        self.intake.clear();
    }

    /// Dispatches deliveries and sends acks until shutdown or an error.
    async fn dispatch_and_acknowledge(
        &self,
        deliveries: &mut ChannelDeliveries<'_>,
    ) -> Result<(), ChannelError> {
        // The acks that are being written. The next ones wait for them.
        let mut sending: Option<AckFuture> = None;
        let mut stragglers = interval(STRAGGLER_INTERVAL);
        stragglers.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // A shutdown has two stages: the intake stops, and the channel closes when nothing is left to send.
        let mut consuming = true;
        let mut closing = false;
        loop {
            if sending.is_none() {
                sending = self.send_acks(deliveries.acks.take_next());
            }
            let is_idle =
                sending.is_none() && !deliveries.acks.has_pending() && self.background_tasks.is_empty();
            if closing && !consuming && is_idle {
                // A delivery that was settled just now still needs its ack.
                let late_events = self.apply_ack_events(deliveries);
                if late_events == 0 {
                    return Ok(());
                }
            }
            tokio::select! {
                biased;
                sent = OptionFuture::from(sending.as_mut()), if sending.is_some() => {
                    sending = None;
                    sent.transpose()?;
                }
                () = deliveries.mailbox.changed.notified() => {
                    self.apply_ack_events(deliveries);
                }
                _ = stragglers.tick(), if sending.is_none() && deliveries.acks.has_pending() => {
                    sending = self.send_acks(deliveries.acks.take_stragglers());
                }
                // Don't cancel the subscription. The broker would deliver later messages to another consumer before
                // it has this one's unstarted messages back, which would break the queue's order.
                () = self.stopping.intake.cancelled(), if consuming => {
                    consuming = false;
                    self.intake.end();
                }
                Some(next) = OptionFuture::from(deliveries.consumers.current.as_mut().map(StreamExt::next)), if consuming => {
                    self.receive(next, deliveries)?;
                }
                // Switch to a new consumer only after the previous one's last delivery, because tags must arrive in
                // order.
                Some(consumer) = deliveries.consumers.new.recv(), if consuming && deliveries.consumers.current.is_none() => {
                    deliveries.consumers.current = Some(consumer);
                    deliveries.delivery_limit = self.delivery_limit();
                }
                // This must follow the two branches above, so that no received delivery is missing from the progress.
                Some(request) = deliveries.progress_requests.recv(), if consuming => {
                    let _ = request.send(self.progress(deliveries));
                }
                () = sleep_until(deliveries.redeliver_at), if consuming && !deliveries.dropped.is_empty() => {
                    for (tag, delivery) in std::mem::take(&mut deliveries.dropped) {
                        self.offer(tag, delivery, deliveries);
                    }
                }
                () = self.stopping.all.cancelled(), if !closing => {
                    closing = true;
                    self.background_tasks.close();
                }
                () = self.background_tasks.wait(), if closing && !self.background_tasks.is_empty() => {}
            }
        }
    }

    fn progress(&self, deliveries: &ChannelDeliveries<'_>) -> Progress {
        Progress {
            delivered: deliveries.acks.next_tag() - 1,
            settled: deliveries.acks.settled_through(),
            // A classic queue ignores priorities, unless it is a priority queue.
            overtakers: if self.is_quorum_queue() { deliveries.overtakers.count } else { 0 },
            republished: self.ack_context.requeuer.republished(),
        }
    }

    /// Dispatches `next` and all deliveries that have already arrived. The prefetch limits their number.
    fn receive(
        &self,
        mut next: Option<lapin::Result<LapinDelivery>>,
        deliveries: &mut ChannelDeliveries<'_>,
    ) -> Result<(), ChannelError> {
        while let Some(lapin_delivery) = next {
            self.dispatch(lapin_delivery?, deliveries)?;
            let Some(consumer) = &mut deliveries.consumers.current else { return Ok(()) };
            let Some(arrived) = consumer.next().now_or_never() else { return Ok(()) };
            next = arrived;
        }
        // The consumer's stream has ended. The subscription clears its tag before it cancels a consumer, so a tag
        // that is still set means that the broker has cancelled the consumer.
        let ended_tag = deliveries.consumers.current.take().map(|consumer| consumer.tag());
        if ended_tag == deliveries.subscription.tag() { Err(ChannelError::Cancelled) } else { Ok(()) }
    }

    /// Passes a delivery to the worker. It goes through a rescue task first if it is close to the delivery limit, or
    /// if it must stay behind a delivery that is being rescued.
    fn dispatch(
        &self,
        mut lapin_delivery: LapinDelivery,
        deliveries: &mut ChannelDeliveries<'_>,
    ) -> Result<(), ChannelError> {
        let tag = lapin_delivery.delivery_tag;
        if tag != deliveries.acks.next_tag() {
            return Err(ChannelError::UnexpectedTag);
        }
        self.check_persistence(&lapin_delivery.properties);
        deliveries.overtakers.record(*lapin_delivery.properties.priority());
        self.record_route(lapin_delivery.exchange.as_str());
        let delivery = self.take_delivery(&mut lapin_delivery);
        deliveries.acks.delivered(lapin_delivery.acker);
        deliveries.subscription.count_delivery(lapin_delivery.redelivered);

        let risk = deliveries.delivery_limit.risk(&delivery);
        let is_at_risk = risk > Risk::None;
        if is_at_risk {
            self.ack_context.window.mark_at_risk(tag);
            deliveries.backups.insert(tag, backup_id(&delivery));
        }
        let running_rescue = deliveries.last_rescue.take().filter(|rescue| !rescue.is_finished());
        if !is_at_risk && running_rescue.is_none() {
            self.offer(tag, delivery, deliveries);
            return Ok(());
        }

        let incoming = self.incoming(tag, delivery, deliveries);
        if self.rescue.is_left_to_worker(&incoming, risk) {
            deliveries.near_limit.insert(tag);
        }
        let rescue = Arc::clone(&self.rescue).run(incoming, risk, running_rescue);
        let task = self.background_tasks.spawn(rescue);
        if self.in_order {
            deliveries.last_rescue = Some(task);
        }
        Ok(())
    }

    /// Moves the message out of lapin's delivery, and applies the consumer's settings to it.
    fn take_delivery(&self, lapin_delivery: &mut LapinDelivery) -> Delivery {
        let queue = Arc::clone(&self.config.queue);
        let mut delivery = message::take(queue, &self.config.order_key, lapin_delivery);
        if let Some(origin) = self.origin.get().cloned() {
            delivery = delivery.with_origin(origin);
        }
        if self.config.keeps_delivery_ids {
            delivery = einmal::__private::keep_delivery_id(delivery);
        }
        if self.in_order {
            delivery = sharing_missing_key(delivery);
        }
        delivery
    }

    fn incoming(
        &self,
        tag: u64,
        delivery: Delivery,
        deliveries: &ChannelDeliveries<'_>,
    ) -> Incoming<AmqpAck> {
        let ack =
            AmqpAck::new(tag, delivery.clone(), Arc::clone(&deliveries.mailbox), self.ack_context.clone());
        Incoming { delivery, assignment: deliveries.assignment.clone(), ack }
    }

    /// Queues a delivery for the worker.
    fn offer(&self, tag: u64, delivery: Delivery, deliveries: &ChannelDeliveries<'_>) {
        self.intake.push(self.incoming(tag, delivery, deliveries));
    }

    /// Records the deliveries that were settled, requeued or dropped since the last call, and returns their number.
    fn apply_ack_events(&self, deliveries: &mut ChannelDeliveries<'_>) -> usize {
        let events = deliveries.mailbox.take();
        let count = events.settled.len() + events.requeued.len() + events.dropped.len();

        // For the prefetch and the subscription, a requeued delivery is settled too.
        let settled_tags = events.settled.iter().copied();
        let requeued_tags = events.requeued.iter().map(|&(tag, _has_failed)| tag);
        self.ack_context.window.record_settled(settled_tags.chain(requeued_tags));
        deliveries.subscription.count_settled(events.settled.len() + events.requeued.len());

        for tag in events.settled {
            if let Some(backup) = deliveries.backups.remove(&tag) {
                self.rescue.release(backup);
                deliveries.near_limit.remove(&tag);
            }
            deliveries.acks.settle(tag);
        }
        for (tag, has_failed) in events.requeued {
            // The backup is not released, because the message will return.
            if let Some(backup) = deliveries.backups.remove(&tag) {
                self.rescue.record_requeue(backup);
            }
            deliveries.near_limit.remove(&tag);
            deliveries.acks.requeue(tag, has_failed);
        }
        if !events.dropped.is_empty() {
            deliveries.dropped.extend(events.dropped);
            deliveries.redeliver_at = Instant::now() + REDELIVERY_DELAY;
        }
        count
    }

    /// Returns a future that writes these acks, if there are any. AMQP does not confirm that an ack has arrived.
    fn send_acks(&self, acks: Vec<PendingAck<Acker>>) -> Option<AckFuture> {
        if acks.is_empty() {
            return None;
        }
        let queue = Arc::clone(&self.config.queue);
        let broker = self.broker.clone();
        let send = async move {
            let mut writes = Vec::with_capacity(acks.len());
            for pending in &acks {
                writes.push(write_ack(pending));
            }
            let results = broker.with_timeout(try_join_all(writes)).await?;
            let written = results.iter().filter(|is_written| **is_written).count();
            let count = |result: &'static str, acks: usize| {
                metrics::counter!(names::ACKS, "queue" => Arc::clone(&queue), "result" => result)
                    .increment(acks as u64);
            };
            count("ok", written);
            count("lost", results.len() - written);
            Ok::<(), BrokerError>(())
        };
        Some(send.boxed())
    }
}

/// Writes one ack, and returns `false` if it could no longer be sent.
async fn write_ack(pending: &PendingAck<Acker>) -> lapin::Result<bool> {
    let acker = &pending.ack;
    match pending.kind {
        AckKind::Single => acker.ack(BasicAckOptions { multiple: false }).await,
        AckKind::Multiple => acker.ack(BasicAckOptions { multiple: true }).await,
        // Since RabbitMQ 4.3, only a reject increases the retry delay and counts towards the delivery limit.
        AckKind::Reject => acker.reject(BasicRejectOptions { requeue: true }).await,
        AckKind::Nack => acker.nack(BasicNackOptions { multiple: false, requeue: true }).await,
    }
}

/// Returns the error with which the delivery stream ends, if it does so within a short time.
async fn consumer_error(consumer: &mut Consumer) -> Option<ChannelError> {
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
