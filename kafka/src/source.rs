//! Both ends of what lies between the worker and the thread that talks to the broker.

use std::collections::VecDeque;
use std::fmt;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use einmal::worker::quota::Amount;
use einmal::worker::{Ack, Assignment, Incoming, Source};
use einmal::{Delivery, Position};
use rdkafka::error::RDKafkaErrorCode;
use tokio::sync::Notify;

use crate::client::probe;
use crate::offsets::NextOffset;

/// Which partition.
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

/// One assignment of one partition: no two ever share a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Epoch(pub(crate) u64);

/// Which delivery.
#[derive(Clone, Debug)]
pub(crate) struct Ticket {
    pub(crate) tp: Arc<TopicPartition>,
    pub(crate) epoch: Epoch,
    pub(crate) offset: i64,
}

/// What the thread that talks to the broker is told.
#[derive(Debug)]
pub(crate) enum Command {
    /// A delivery was given back unsettled.
    Dropped(Ticket),
    /// How the commit of one partition ended.
    Committed { tp: Arc<TopicPartition>, epoch: Epoch, next: NextOffset, error: Option<RDKafkaErrorCode> },
    /// What the broker answered to a question: whether it did, and which of the missing topics are there.
    Metadata { is_reachable: bool, found_topics: Vec<String> },
    /// The metadata of a partition's committed offset if it has one, or an error if the lookup failed.
    LookedUp { tp: Arc<TopicPartition>, epoch: Epoch, result: Result<Option<String>, ()> },
    /// The ID of the cluster.
    Cluster(String),
    /// The probe's response.
    Probed(probe::Response),
    /// There is room, or much is settled: look for what can be handed out.
    CapacityFreed,
    /// The client has something to be polled for.
    Poll,
    /// Hand out nothing more.
    StopIntake,
    /// Commit, leave the group and end, within this budget.
    Close(Duration),
}

/// The thread is woken when so many are settled.
const WAKE_THRESHOLD: usize = 128;

/// The way back from what is handed out. Cloning gives another handle of the same.
#[derive(Clone, Debug)]
pub(crate) struct AckSender(Arc<AckSenderInner>);

#[derive(Debug)]
struct AckSenderInner {
    settled: Mutex<Vec<Ticket>>,
    commands: Sender<Command>,
}

impl AckSender {
    pub(crate) fn new(commands: Sender<Command>) -> Self {
        Self(Arc::new(AckSenderInner { settled: Mutex::default(), commands }))
    }

    fn settled(&self) -> MutexGuard<'_, Vec<Ticket>> {
        self.0.settled.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What has been settled since the last call. Nothing wakes the thread for a single one, which would cost
    /// more than all else that is done for a message: it looks often enough for its commits, and is woken for
    /// every [`WAKE_THRESHOLD`], so that the worker does not wait for that look.
    pub(crate) fn take_settled(&self) -> Vec<Ticket> {
        std::mem::take(&mut *self.settled())
    }
}

/// The right to settle one message: its offset may be committed once all before it are settled too.
#[derive(Debug)]
pub struct KafkaAck {
    ticket: Option<Ticket>,
    round: Arc<DispatchRound>,
}

/// What all deliveries share that are handed out of a partition until it is called in.
#[derive(Debug)]
pub(crate) struct DispatchRound {
    pub(crate) assignment: Assignment,
    pub(crate) acks: AckSender,
}

impl DispatchRound {
    pub(crate) fn new(acks: AckSender) -> Arc<Self> {
        Arc::new(Self { assignment: Assignment::default(), acks })
    }

    pub(crate) fn incoming(self: &Arc<Self>, delivery: Delivery, ticket: Ticket) -> Incoming<KafkaAck> {
        let ack = KafkaAck { ticket: Some(ticket), round: Arc::clone(self) };
        Incoming { delivery, assignment: self.assignment.clone(), ack }
    }
}

impl Ack for KafkaAck {
    fn settle(mut self) {
        let settled = {
            let mut settled = self.round.acks.settled();
            settled.extend(self.ticket.take());
            settled.len()
        };
        if settled == WAKE_THRESHOLD {
            let _ = self.round.acks.0.commands.send(Command::CapacityFreed);
        }
    }
}

impl Drop for KafkaAck {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            // At once: what comes behind it in its partition must not be handed out before it.
            self.round.assignment.closing.cancel();
            // No receiver: the consumer has ended, and the message will be delivered again.
            let _ = self.round.acks.0.commands.send(Command::Dropped(ticket));
        }
    }
}

/// What waits for the worker. Unlike a channel's, its entries can be taken back when their partition is lost.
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
    /// The thread wants to hear of room.
    wake_on_capacity: bool,
    /// Nothing will come any more.
    ended: bool,
    /// Nothing will be taken any more.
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
        // Nothing panics while it holds the lock, so there is no half-done change to be afraid of.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds what `take` gives for the room that there is, and wakes the worker once for all of it.
    ///
    /// When that fills it, [`Command::CapacityFreed`] is sent as soon as less than half is used: sent with the next taking, it would
    /// wake the thread for each single message.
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

    /// Takes back what `belongs` says belongs to a lost partition.
    pub(crate) fn remove_if(&self, belongs: impl Fn(&Position) -> bool) {
        let mut waiting = self.lock();
        let all = std::mem::take(&mut waiting.deliveries);
        let (removed, retained): (VecDeque<_>, _) = all.into_iter().partition(|i| belongs(i.delivery.position()));
        waiting.bytes = retained.iter().map(|incoming: &Incoming<_>| incoming.delivery.size()).sum();
        waiting.deliveries = retained;
        drop(waiting);
        drop(removed);
    }

    /// Ends the source, and takes back what still waits.
    pub(crate) fn end(&self) {
        self.lock().ended = true;
        self.remove_if(|_| true);
        self.filled.notify_one();
    }

    /// Whether nobody takes anything any more.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.lock().abandoned
    }
}

/// The deliveries of a consumer, for the worker.
#[derive(Debug)]
pub struct KafkaSource {
    pub(crate) queue: Arc<DeliveryQueue>,
    pub(crate) commands: Sender<Command>,
}

impl KafkaSource {
    /// The next that is wanted still. What is called in is given back instead, and comes again in its order.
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
            // Nothing is taken that is not returned at once, so that nothing is lost when this is dropped.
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
        let ticket = Ticket { tp, epoch: Epoch(1), offset };
        let delivery = Delivery::new(Position::in_log("t", 0, offset), None);
        DispatchRound::new(acks.clone()).incoming(delivery, ticket)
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
        assert!(matches!(received.try_recv(), Ok(Command::Dropped(ticket)) if ticket.offset == 8));
        assert!(received.try_recv().is_err());
        let settled: Vec<_> = acks.take_settled().into_iter().map(|ticket| ticket.offset).collect();
        assert_eq!(settled, [7]);
        assert!(acks.take_settled().is_empty());
        // But for many at once, which the worker could wait for.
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
