//! The link between the poll thread and the worker. Deliveries travel to the worker through [`KafkaSource`]. Acks,
//! and the [`Command`]s of all other threads, travel to the poll thread.

use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use einmal::__private::quota::Amount;
use einmal::__private::{CommitRecord, LogSource};
use einmal::worker::{Ack, Assignment, Incoming, Refetch, Source};
use einmal::{Delivery, Position, Settled};
use rdkafka::error::RDKafkaErrorCode;
use tokio::sync::{Notify, oneshot};

use crate::client::probe;
use crate::offsets::NextOffset;

/// Identifies a partition. As in Kafka's own clients, variables of this type are named `tp`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct TopicPartition {
    pub(crate) topic: Arc<str>,
    pub(crate) partition: i32,
}

impl fmt::Display for TopicPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} [{}]", self.topic, self.partition)
    }
}

/// Identifies one assignment of one partition to this consumer. A new epoch also begins when the partition's offsets
/// go backwards, and after a failover of the store. Epoch numbers are never reused, and are unrelated to Kafka's leader epochs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Epoch(pub(crate) u64);

/// Identifies a delivery within an assignment.
#[derive(Clone, Debug)]
pub(crate) struct DeliveryRef {
    pub(crate) tp: Arc<TopicPartition>,
    pub(crate) epoch: Epoch,
    pub(crate) offset: i64,
}

/// A delivery that was settled.
#[derive(Debug)]
pub(crate) struct Settlement {
    pub(crate) reference: DeliveryRef,
    /// Whether the handler has ignored it, which leaves no record.
    pub(crate) is_ignored: bool,
}

/// A message to the poll thread.
#[derive(Debug)]
pub(crate) enum Command {
    /// A delivery was dropped without being settled.
    Dropped(DeliveryRef),
    /// The worker has dropped the content of a delivery.
    Offloaded(DeliveryRef),
    /// The worker needs that content again.
    Refetch(DeliveryRef, oneshot::Sender<Delivery>),
    /// The result of the commit for one partition.
    Committed {
        tp: Arc<TopicPartition>,
        epoch: Epoch,
        next: NextOffset,
        record: Option<CommitRecord>,
        error: Option<RDKafkaErrorCode>,
    },
    /// The metadata thread's response: whether the broker responded, and which missing topics exist now.
    Metadata { is_reachable: bool, found_topics: Vec<String> },
    /// A partition's committed offset with its metadata if it has one, or an error if the lookup failed.
    LookedUp { tp: Arc<TopicPartition>, epoch: Epoch, result: Result<Option<(i64, String)>, ()> },
    /// The first offset of a partition's log, or `None` if the lookup failed.
    LogStart { tp: Arc<TopicPartition>, epoch: Epoch, offset: Option<i64> },
    /// Where the group would start, or `None` if the broker has not responded.
    Surveyed(Option<Vec<LogSource>>),
    /// The ID of the cluster.
    Cluster(String),
    /// The probe's response.
    Probed(probe::Response),
    /// The queue has capacity again, or many deliveries were settled, so more can be dispatched.
    CapacityFreed,
    /// The client has events to poll.
    Poll,
    /// Stop dispatching.
    StopIntake,
    /// Commit, leave the group and stop, within this timeout.
    Close(Duration),
}

/// The poll thread is woken when this many settled deliveries have accumulated.
const WAKE_THRESHOLD: usize = 128;

/// Reports settled and dropped deliveries to the poll thread. Clones share the same buffer.
#[derive(Clone, Debug)]
pub(crate) struct AckSender(Arc<AckSenderInner>);

#[derive(Debug)]
struct AckSenderInner {
    settled: Mutex<Vec<Settlement>>,
    /// Whether capacity is short, so that offers to offload are accepted.
    is_crowded: AtomicBool,
    commands: Sender<Command>,
}

impl AckSender {
    pub(crate) fn new(commands: Sender<Command>) -> Self {
        Self(Arc::new(AckSenderInner {
            settled: Mutex::default(),
            is_crowded: AtomicBool::new(false),
            commands,
        }))
    }

    pub(crate) fn set_crowded(&self, is_crowded: bool) {
        self.0.is_crowded.store(is_crowded, Ordering::Relaxed);
    }

    fn settled(&self) -> MutexGuard<'_, Vec<Settlement>> {
        self.0.settled.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the deliveries that were settled since the last call.
    ///
    /// A single settle does not wake the poll thread, because that would cost more than all other work for a message.
    /// The thread polls often enough for its commits, and is woken at [`WAKE_THRESHOLD`] so that a fast worker does
    /// not wait for it.
    pub(crate) fn take_settled(&self) -> Vec<Settlement> {
        std::mem::take(&mut *self.settled())
    }
}

/// The handle that settles one message. Its offset is committed once all earlier messages are settled too.
#[derive(Debug)]
pub struct KafkaAck {
    reference: Option<DeliveryRef>,
    round: Arc<DispatchRound>,
}

/// The state shared by the deliveries of a partition that are dispatched between two
/// [recalls](crate::offsets::partition).
#[derive(Debug)]
pub(crate) struct DispatchRound {
    pub(crate) assignment: Assignment,
    pub(crate) acks: AckSender,
}

impl DispatchRound {
    pub(crate) fn new(acks: AckSender) -> Arc<Self> {
        Arc::new(Self { assignment: Assignment::default(), acks })
    }

    pub(crate) fn incoming(
        self: &Arc<Self>,
        delivery: Delivery,
        reference: DeliveryRef,
    ) -> Incoming<KafkaAck> {
        let ack = KafkaAck { reference: Some(reference), round: Arc::clone(self) };
        Incoming { delivery, assignment: self.assignment.clone(), ack }
    }
}

impl KafkaAck {
    fn report(mut self, is_ignored: bool) {
        let settled = {
            let mut settled = self.round.acks.settled();
            settled.extend(self.reference.take().map(|reference| Settlement { reference, is_ignored }));
            settled.len()
        };
        if settled == WAKE_THRESHOLD {
            let _ = self.round.acks.0.commands.send(Command::CapacityFreed);
        }
    }
}

impl Ack for KafkaAck {
    fn settle(self) {
        self.report(/* is_ignored */ false);
    }

    fn settle_as(self, settled: &Settled) {
        self.report(matches!(settled, Settled::Ignored));
    }

    fn can_offload(&self) -> bool {
        true
    }

    fn offload(&mut self) -> Option<Refetch> {
        let acks = &self.round.acks.0;
        let reference = self.reference.as_ref().filter(|_| acks.is_crowded.load(Ordering::Relaxed))?.clone();
        acks.commands.send(Command::Offloaded(reference.clone())).ok()?;
        let acks = Arc::clone(acks);
        Some(Box::pin(async move {
            let (reply, content) = oneshot::channel();
            acks.commands.send(Command::Refetch(reference, reply)).ok()?;
            content.await.ok()
        }))
    }
}

impl Drop for KafkaAck {
    fn drop(&mut self) {
        if let Some(reference) = self.reference.take() {
            // Cancel immediately, so that no later message of the partition is delivered before this one.
            self.round.assignment.closing.cancel();
            // If the send fails, the consumer has stopped and the broker will redeliver the message.
            let _ = self.round.acks.0.commands.send(Command::Dropped(reference));
        }
    }
}

/// The deliveries that wait for the worker. Unlike with a channel, entries can be removed when their partition is
/// revoked.
#[derive(Debug)]
pub(crate) struct DeliveryQueue {
    waiting: Mutex<QueueState>,
    filled: Notify,
    max_len: usize,
    max_bytes: usize,
}

#[derive(Debug, Default)]
struct QueueState {
    deliveries: VecDeque<Incoming<KafkaAck>>,
    bytes: usize,
    /// Whether the poll thread must be woken when there is capacity again.
    wake_on_capacity: bool,
    /// Whether the consumer has stopped.
    ended: bool,
    /// Whether the source was dropped.
    abandoned: bool,
}

impl QueueState {
    fn uses_less_than(&self, len: usize, bytes: usize) -> bool {
        self.deliveries.len() < len && self.bytes < bytes
    }
}

impl DeliveryQueue {
    pub(crate) fn new(max_len: usize, max_bytes: usize) -> Self {
        Self { waiting: Mutex::default(), filled: Notify::new(), max_len, max_bytes }
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        // No code panics while it holds the lock, so the state is always consistent.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds the deliveries that `take` returns for the free capacity, and wakes the worker once.
    ///
    /// If the queue is then full, [`Command::CapacityFreed`] is sent once it is less than half full. Sending it for
    /// the first free slot would wake the poll thread for every message.
    pub(crate) fn fill(&self, take: impl FnOnce(Amount) -> Vec<Incoming<KafkaAck>>) {
        let mut waiting = self.lock();
        if waiting.ended || waiting.abandoned {
            return;
        }
        let used = Amount { messages: waiting.deliveries.len(), bytes: waiting.bytes };
        let more = take(Amount { messages: self.max_len, bytes: self.max_bytes } - used);
        let added = !more.is_empty();
        waiting.bytes += more.iter().map(|incoming| incoming.delivery.size()).sum::<usize>();
        waiting.deliveries.extend(more);
        waiting.wake_on_capacity = !waiting.uses_less_than(self.max_len, self.max_bytes);
        drop(waiting);
        if added {
            self.filled.notify_one();
        }
    }

    /// Removes and drops the deliveries whose position matches `should_remove`.
    pub(crate) fn remove_if(&self, should_remove: impl Fn(&Position) -> bool) {
        let mut waiting = self.lock();
        let all = std::mem::take(&mut waiting.deliveries);
        let (removed, retained): (VecDeque<_>, _) =
            all.into_iter().partition(|i| should_remove(i.delivery.position()));
        waiting.bytes = retained.iter().map(|incoming: &Incoming<_>| incoming.delivery.size()).sum();
        waiting.deliveries = retained;
        drop(waiting);
        drop(removed);
    }

    /// Ends the source, and drops the waiting deliveries.
    pub(crate) fn end(&self) {
        self.lock().ended = true;
        self.remove_if(|_| true);
        self.filled.notify_one();
    }

    /// Returns whether the source was dropped.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.lock().abandoned
    }
}

/// The stream of deliveries from a [`KafkaConsumer`](crate::KafkaConsumer).
#[derive(Debug)]
pub struct KafkaSource {
    pub(crate) queue: Arc<DeliveryQueue>,
    pub(crate) commands: Sender<Command>,
}

impl KafkaSource {
    /// Returns the next delivery, `Some(None)` if the source has ended, or `None` if the queue is empty. Recalled
    /// deliveries are dropped here, and redelivered in order later.
    fn take(&self) -> Option<Option<Incoming<KafkaAck>>> {
        let DeliveryQueue { max_len, max_bytes, .. } = &*self.queue;
        let mut recalled = Vec::new();
        let mut waiting = self.queue.lock();
        let incoming = loop {
            let Some(incoming) = waiting.deliveries.pop_front() else {
                return waiting.ended.then_some(None);
            };
            waiting.bytes = waiting.bytes.saturating_sub(incoming.delivery.size());
            if !incoming.assignment.closing.is_cancelled() {
                break incoming;
            }
            recalled.push(incoming);
        };
        let half_empty = waiting.uses_less_than(max_len.div_ceil(2), max_bytes.div_ceil(2));
        if half_empty && std::mem::take(&mut waiting.wake_on_capacity) {
            let _ = self.commands.send(Command::CapacityFreed);
        }
        Some(Some(incoming))
    }
}

#[async_trait]
impl Source for KafkaSource {
    type Ack = KafkaAck;

    async fn next(&mut self) -> Option<Incoming<KafkaAck>> {
        loop {
            // This is cancel safe, because there is no await between taking a delivery and returning it.
            match self.take() {
                Some(next) => return next,
                None => self.queue.filled.notified().await,
            }
        }
    }
}

impl Drop for KafkaSource {
    fn drop(&mut self) {
        self.queue.lock().abandoned = true;
        self.queue.remove_if(|_| true);
        let _ = self.commands.send(Command::CapacityFreed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, channel};

    use super::*;

    fn incoming(offset: i64, acks: &AckSender) -> Incoming<KafkaAck> {
        let tp = Arc::new(TopicPartition { topic: "t".into(), partition: 0 });
        let reference = DeliveryRef { tp, epoch: Epoch(1), offset };
        let delivery = Delivery::new(Position::in_log("t", 0, offset), None);
        DispatchRound::new(acks.clone()).incoming(delivery, reference)
    }

    fn source(len: usize) -> (KafkaSource, AckSender, Receiver<Command>) {
        let (commands, received) = channel();
        let queue = Arc::new(DeliveryQueue::new(len, 1024));
        (KafkaSource { queue, commands: commands.clone() }, AckSender::new(commands), received)
    }

    #[test]
    fn settles_wake_the_poll_thread_only_at_the_threshold() {
        let (_source, acks, received) = source(1);
        incoming(7, &acks).ack.settle();
        drop(incoming(8, &acks));
        assert!(matches!(received.try_recv(), Ok(Command::Dropped(reference)) if reference.offset == 8));
        assert!(received.try_recv().is_err());
        let settled: Vec<_> =
            acks.take_settled().into_iter().map(|settled| settled.reference.offset).collect();
        assert_eq!(settled, [7]);
        assert!(acks.take_settled().is_empty());
        // Many settles do wake the thread, because the worker could be waiting for capacity.
        let wakeups = |count| {
            (0..count).for_each(|offset| incoming(offset, &acks).ack.settle());
            std::iter::from_fn(|| received.try_recv().ok()).count()
        };
        assert_eq!((wakeups(WAKE_THRESHOLD as i64 - 1), wakeups(2 * WAKE_THRESHOLD as i64)), (0, 1));
        assert_eq!(acks.take_settled().len(), 3 * WAKE_THRESHOLD - 1);
    }

    #[test]
    fn full_queue_wakes_the_poll_thread_once_when_half_empty() {
        for (len, taken_until_wake) in [(1, 1), (2, 2), (4, 3), (5, 3)] {
            let (source, acks, received) = source(len);
            let was_woken = || matches!(received.try_recv(), Ok(Command::CapacityFreed));
            for offset in (0..5).take(len) {
                source.queue.fill(|capacity| {
                    assert_eq!(capacity.messages as i64, len as i64 - offset);
                    vec![incoming(offset, &acks)]
                });
            }
            let mut retained = Vec::new();
            for taken in 1..=len {
                retained.extend(source.take().unwrap());
                assert_eq!(was_woken(), taken == taken_until_wake, "{taken} of {len}");
            }
            assert!(source.take().is_none() && !was_woken());
        }
    }
}
