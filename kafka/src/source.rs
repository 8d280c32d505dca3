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
    pub(crate) at: Arc<TopicPartition>,
    pub(crate) epoch: Epoch,
    pub(crate) offset: i64,
}

/// What the thread that talks to the broker is told.
#[derive(Debug)]
pub(crate) enum Command {
    /// A delivery was given back unsettled.
    Dropped(Ticket),
    /// How the commit of one partition ended.
    Committed { at: Arc<TopicPartition>, epoch: Epoch, next: NextOffset, error: Option<RDKafkaErrorCode> },
    /// What the broker answered to a question: whether it did, and which of the missing topics are there.
    Told { works: bool, there: Vec<String> },
    /// The metadata of a partition's committed offset if it has one, or an error if the lookup failed.
    LookedUp { at: Arc<TopicPartition>, epoch: Epoch, result: Result<Option<String>, ()> },
    /// The ID of the cluster.
    Cluster(String),
    /// The probe's response.
    Probed(probe::Response),
    /// There is room, or much is settled: look for what can be handed out.
    Room,
    /// The client has something to be polled for.
    Poll,
    /// Hand out nothing more.
    StopIntake,
    /// Commit, leave the group and end, within this budget.
    Close(Duration),
}

/// The thread is woken when so many are settled.
const MANY: usize = 128;

/// The way back from what is handed out. Cloning gives another handle of the same.
#[derive(Clone, Debug)]
pub(crate) struct WayBack(Arc<Back>);

#[derive(Debug)]
struct Back {
    settled: Mutex<Vec<Ticket>>,
    commands: Sender<Command>,
}

impl WayBack {
    pub(crate) fn new(commands: Sender<Command>) -> Self {
        Self(Arc::new(Back { settled: Mutex::default(), commands }))
    }

    fn settled(&self) -> MutexGuard<'_, Vec<Ticket>> {
        self.0.settled.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What has been settled since the last call. Nothing wakes the thread for a single one, which would cost
    /// more than all else that is done for a message: it looks often enough for its commits, and is woken for
    /// every [`MANY`], so that the worker does not wait for that look.
    pub(crate) fn take_settled(&self) -> Vec<Ticket> {
        std::mem::take(&mut *self.settled())
    }
}

/// The right to settle one message: its offset may be committed once all before it are settled too.
#[derive(Debug)]
pub struct KafkaAck {
    ticket: Option<Ticket>,
    span: Arc<Span>,
}

/// What all deliveries share that are handed out of a partition until it is called in.
#[derive(Debug)]
pub(crate) struct Span {
    pub(crate) assignment: Assignment,
    pub(crate) back: WayBack,
}

impl Span {
    pub(crate) fn new(back: WayBack) -> Arc<Self> {
        Arc::new(Self { assignment: Assignment::default(), back })
    }

    pub(crate) fn incoming(self: &Arc<Self>, delivery: Delivery, ticket: Ticket) -> Incoming<KafkaAck> {
        let ack = KafkaAck { ticket: Some(ticket), span: Arc::clone(self) };
        Incoming { delivery, assignment: self.assignment.clone(), ack }
    }
}

impl Ack for KafkaAck {
    fn settle(mut self) {
        let settled = {
            let mut settled = self.span.back.settled();
            settled.extend(self.ticket.take());
            settled.len()
        };
        if settled == MANY {
            let _ = self.span.back.0.commands.send(Command::Room);
        }
    }
}

impl Drop for KafkaAck {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            // At once: what comes behind it in its partition must not be handed out before it.
            self.span.assignment.closing.cancel();
            // No receiver: the consumer has ended, and the message will be delivered again.
            let _ = self.span.back.0.commands.send(Command::Dropped(ticket));
        }
    }
}

/// What waits for the worker. Unlike a channel's, its entries can be taken back when their partition is lost.
#[derive(Debug)]
pub(crate) struct Queue {
    waiting: Mutex<Waiting>,
    filled: Notify,
    max_len: usize,
    max_bytes: usize,
}

#[derive(Debug, Default)]
struct Waiting {
    deliveries: VecDeque<Incoming<KafkaAck>>,
    bytes: usize,
    /// The thread wants to hear of room.
    asked_for_room: bool,
    /// Nothing will come any more.
    ended: bool,
    /// Nothing will be taken any more.
    abandoned: bool,
}

impl Waiting {
    fn uses_less_than(&self, len: usize, bytes: usize) -> bool {
        self.deliveries.len() < len && self.bytes < bytes
    }
}

impl Queue {
    pub(crate) fn new(max_len: usize, max_bytes: usize) -> Self {
        Self { waiting: Mutex::default(), filled: Notify::new(), max_len, max_bytes }
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        // Nothing panics while it holds the lock, so there is no half-done change to be afraid of.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds what `take` gives for the room that there is, and wakes the worker once for all of it.
    ///
    /// When that fills it, [`Command::Room`] is sent as soon as less than half is used: sent with the next taking, it would
    /// wake the thread for each single message.
    pub(crate) fn fill(&self, take: impl FnOnce(Amount) -> Vec<Incoming<KafkaAck>>) {
        let mut waiting = self.lock();
        if waiting.ended || waiting.abandoned {
            return;
        }
        let used = Amount { messages: waiting.deliveries.len(), bytes: waiting.bytes };
        let more = take(Amount { messages: self.max_len, bytes: self.max_bytes } - used);
        let is_news = !more.is_empty();
        waiting.bytes += more.iter().map(|incoming| incoming.delivery.size()).sum::<usize>();
        waiting.deliveries.extend(more);
        waiting.asked_for_room = !waiting.uses_less_than(self.max_len, self.max_bytes);
        drop(waiting);
        if is_news {
            self.filled.notify_one();
        }
    }

    /// Takes back what `belongs` says belongs to a lost partition.
    pub(crate) fn take_back(&self, belongs: impl Fn(&Position) -> bool) {
        let mut waiting = self.lock();
        let all = std::mem::take(&mut waiting.deliveries);
        let (back, kept): (VecDeque<_>, _) = all.into_iter().partition(|i| belongs(i.delivery.position()));
        waiting.bytes = kept.iter().map(|incoming: &Incoming<_>| incoming.delivery.size()).sum();
        waiting.deliveries = kept;
        drop(waiting);
        drop(back);
    }

    /// Ends the source, and takes back what still waits.
    pub(crate) fn end(&self) {
        self.lock().ended = true;
        self.take_back(|_| true);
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
    pub(crate) queue: Arc<Queue>,
    pub(crate) commands: Sender<Command>,
}

impl KafkaSource {
    /// The next that is wanted still. What is called in is given back instead, and comes again in its order.
    fn take(&self) -> Option<Option<Incoming<KafkaAck>>> {
        let Queue { max_len, max_bytes, .. } = &*self.queue;
        let mut called_in = Vec::new();
        let mut waiting = self.queue.lock();
        let incoming = loop {
            let Some(incoming) = waiting.deliveries.pop_front() else {
                return waiting.ended.then_some(None);
            };
            waiting.bytes = waiting.bytes.saturating_sub(incoming.delivery.size());
            if !incoming.assignment.closing.is_cancelled() {
                break incoming;
            }
            called_in.push(incoming);
        };
        let half_empty = waiting.uses_less_than(max_len.div_ceil(2), max_bytes.div_ceil(2));
        if half_empty && std::mem::take(&mut waiting.asked_for_room) {
            let _ = self.commands.send(Command::Room);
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
                Some(answer) => return answer,
                None => self.queue.filled.notified().await,
            }
        }
    }
}

impl Drop for KafkaSource {
    fn drop(&mut self) {
        self.queue.lock().abandoned = true;
        self.queue.take_back(|_| true);
        let _ = self.commands.send(Command::Room);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, channel};

    use super::*;

    fn incoming(offset: i64, back: &WayBack) -> Incoming<KafkaAck> {
        let at = Arc::new(TopicPartition { topic: "t".into(), partition: 0 });
        let ticket = Ticket { at, epoch: Epoch(1), offset };
        let delivery = Delivery::new(Position::in_log("t", 0, offset), None);
        Span::new(back.clone()).incoming(delivery, ticket)
    }

    fn source(len: usize) -> (KafkaSource, WayBack, Receiver<Command>) {
        let (commands, received) = channel();
        let queue = Arc::new(Queue::new(len, 1024));
        (KafkaSource { queue, commands: commands.clone() }, WayBack::new(commands), received)
    }

    #[test]
    fn a_single_one_that_is_settled_wakes_nobody_and_is_found() {
        let (_source, back, received) = source(1);
        incoming(7, &back).ack.settle();
        drop(incoming(8, &back));
        assert!(matches!(received.try_recv(), Ok(Command::Dropped(ticket)) if ticket.offset == 8));
        assert!(received.try_recv().is_err());
        let settled: Vec<_> = back.take_settled().into_iter().map(|ticket| ticket.offset).collect();
        assert_eq!(settled, [7]);
        assert!(back.take_settled().is_empty());
        // But for many at once, which the worker could wait for.
        let wakings = |count| {
            (0..count).for_each(|offset| incoming(offset, &back).ack.settle());
            std::iter::from_fn(|| received.try_recv().ok()).count()
        };
        assert_eq!((wakings(MANY as i64 - 1), wakings(2 * MANY as i64)), (0, 1));
        assert_eq!(back.take_settled().len(), 3 * MANY - 1);
    }

    #[test]
    fn room_that_was_asked_for_is_announced_once_and_not_for_each_message() {
        for (len, taken_until_room) in [(1, 1), (2, 2), (4, 3), (5, 3)] {
            let (source, back, received) = source(len);
            let is_told = || matches!(received.try_recv(), Ok(Command::Room));
            for offset in (0..5).take(len) {
                source.queue.fill(|room| {
                    assert_eq!(room.messages as i64, len as i64 - offset);
                    vec![incoming(offset, &back)]
                });
            }
            let mut kept = Vec::new();
            for taken in 1..=len {
                kept.extend(source.take().unwrap());
                assert_eq!(is_told(), taken == taken_until_room, "{taken} of {len}");
            }
            assert!(source.take().is_none() && !is_told());
        }
    }
}
