//! Turns a source of messages into a source of events, for a consumer that has a format or orders by a field.
//!
//! The messages of a partition or queue are decoded in order, because their lanes depend on the result. While one of
//! them waits for its decoder, the partition has a task, and its later messages wait in that task's [`Backlog`]. All
//! backlogs together hold at most as much as the worker's limits allow in flight.
//!
//! Invariant: A message that waits for its decoder pauses only its own partition.
//! Tested by `undecodable_message_pauses_only_its_partition`.

mod backlog;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::JoinSet;

use self::backlog::{Backlog, Charge, Waiting};
use super::shared_ack;
use crate::flow::admission::decode;
use crate::health::IssueText;
use crate::logs::repeats::log_repeated;
use crate::message::delivery::Delivery;
use crate::policy::Backoff;
use crate::worker::quota::Amount;
use crate::worker::source::Assignment;
use crate::worker::source::erased::{AnySource, ErasedIncoming};
use crate::worker::state::Shared;
use crate::worker::state::budget::BlockCause;

const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(5));

/// How many events the tasks may decode ahead of the intake. Passing them on singly would cost a task switch for each.
const DECODE_AHEAD: u16 = 256;
/// An event counts once more towards [`DECODE_AHEAD`] for each this many bytes.
const BYTES_PER_PERMIT: usize = 16 << 10;

type Partition = (Arc<str>, Option<i32>);
/// The events of one message. There are none if it stays unsettled.
type Events = VecDeque<ErasedIncoming>;

pub(in crate::worker) struct DecodingSource<'a> {
    shared: &'a Arc<Shared>,
    source: &'a mut dyn AnySource,
    has_ended: bool,
    paused: BTreeMap<Partition, Paused>,
    /// A decoder that has to wait runs in a task. It may hold a lock that stored messages need, and the intake is not
    /// polled while the worker is full.
    tasks: JoinSet<()>,
    /// What the tasks hold in memory.
    buffered: watch::Sender<Amount>,
    output: Output,
    decoded: mpsc::UnboundedReceiver<(Partition, Events, OwnedSemaphorePermit)>,
    ready: Events,
}

/// A partition that has a task. Dropping this ends the task.
struct Paused {
    backlog: mpsc::UnboundedSender<Waiting>,
    /// The number of messages whose events the task has not returned yet.
    outstanding: usize,
}

/// Returns the tasks' events to the intake.
#[derive(Clone)]
struct Output {
    sender: mpsc::UnboundedSender<(Partition, Events, OwnedSemaphorePermit)>,
    permits: Arc<Semaphore>,
}

impl Output {
    async fn send(&self, partition: Partition, events: Events) {
        let weight: usize =
            events.iter().map(|event| 1 + event.delivery.footprint() / BYTES_PER_PERMIT).sum();
        let weight = u16::try_from(weight).unwrap_or(u16::MAX).clamp(1, DECODE_AHEAD);
        if let Ok(permit) = Arc::clone(&self.permits).acquire_many_owned(weight.into()).await {
            let _ = self.sender.send((partition, events, permit));
        }
    }
}

impl<'a> DecodingSource<'a> {
    pub(in crate::worker) fn new(shared: &'a Arc<Shared>, source: &'a mut dyn AnySource) -> Self {
        let (sender, decoded) = mpsc::unbounded_channel();
        let output = Output { sender, permits: Arc::new(Semaphore::new(DECODE_AHEAD.into())) };
        Self {
            shared,
            source,
            has_ended: false,
            paused: BTreeMap::new(),
            tasks: JoinSet::new(),
            buffered: watch::Sender::new(Amount::default()),
            output,
            decoded,
            ready: Events::new(),
        }
    }

    /// This is cancel safe.
    async fn next_event(&mut self) -> Option<ErasedIncoming> {
        while self.ready.is_empty() {
            if !self.paused.is_empty() {
                Box::pin(self.advance_while_paused()).await;
            } else if self.has_ended {
                return None;
            } else {
                let next = self.source.next().await;
                self.receive(next);
            }
        }
        self.ready.pop_front()
    }

    async fn advance_while_paused(&mut self) {
        let limits = self.shared.budget.limits();
        let limit = Amount { messages: limits.deliveries, bytes: limits.bytes };
        let mut buffered = self.buffered.subscribe();
        let has_capacity = buffered.borrow().is_below(limit);
        tokio::select! {
            biased;
            Some(ended) = self.tasks.join_next() => {
                if let Some(panic) = ended.err().and_then(|error| error.try_into_panic().ok()) {
                    std::panic::resume_unwind(panic);
                }
            }
            Some((partition, events, _permit)) = self.decoded.recv() => {
                self.ready = events;
                match self.paused.get_mut(&partition) {
                    Some(paused) if paused.outstanding > 1 => paused.outstanding -= 1,
                    _ => drop(self.paused.remove(&partition)),
                }
            }
            next = async { self.source.next().await }, if has_capacity && !self.has_ended => self.receive(next),
            _ = buffered.changed(), if !has_capacity => {}
        }
    }

    fn receive(&mut self, next: Option<ErasedIncoming>) {
        let Some(incoming) = next else {
            self.has_ended = true;
            return;
        };
        let delivery = &incoming.delivery;
        let partition = (Arc::clone(delivery.position().source()), delivery.position().partition());
        let size = delivery.size();
        if let Some(paused) = self.paused.get_mut(&partition) {
            paused.outstanding += 1;
            // This fails only after a panic of the task, which stops the worker.
            let _ = paused.backlog.send(Waiting::new(incoming, Charge::new(&self.buffered, size)));
            return;
        }
        let mut events = split(Arc::clone(self.shared), incoming).boxed();
        if let Some(events) = events.as_mut().now_or_never() {
            self.ready = events;
            return;
        }
        let (sender, arrivals) = mpsc::unbounded_channel();
        self.paused.insert(partition.clone(), Paused { backlog: sender, outstanding: 1 });
        let backlog = Backlog::new(Arc::clone(self.shared), arrivals);
        let head = events.map({
            let charge = Charge::new(&self.buffered, size);
            move |events| (events, charge)
        });
        self.tasks.spawn(decode_partition(partition, head.boxed(), backlog, self.output.clone()));
    }
}

impl AnySource for DecodingSource<'_> {
    fn next(&mut self) -> BoxFuture<'_, Option<ErasedIncoming>> {
        Box::pin(self.next_event())
    }

    fn try_next(&mut self) -> Option<Option<ErasedIncoming>> {
        self.next_event().now_or_never()
    }
}

/// Decodes the first message of a paused partition, which stays charged until its events are passed on.
type Head = BoxFuture<'static, (Events, Charge)>;

async fn decode_partition(partition: Partition, mut head: Head, mut backlog: Backlog, output: Output) {
    loop {
        let forward = async {
            let (events, _charge) = head.await;
            output.send(partition.clone(), events).await;
        };
        tokio::select! {
            biased;
            () = forward => {}
            never = backlog.offload_while_blocked() => match never {},
        }
        let Some(next) = backlog.next_head().await else { return };
        head = next;
    }
}

/// Completes when a message of `assignment` can no longer run.
async fn ended(shared: &Shared, assignment: &Assignment) {
    tokio::select! {
        biased;
        () = assignment.closing.cancelled() => {}
        () = assignment.lost.cancelled() => {}
        () = shared.closing.raised() => {}
    }
}

/// Returns no events if the assignment ends first, which leaves the message unsettled.
async fn split(shared: Arc<Shared>, incoming: ErasedIncoming) -> Events {
    let ErasedIncoming { delivery, assignment, ack, .. } = incoming;
    let events = tokio::select! {
        biased;
        events = decode_with_retries(&shared, &delivery) => events,
        () = ended(&shared, &assignment) => return Events::new(),
    };
    let acks = shared_ack::split(ack, events.len());
    let incoming =
        |(delivery, ack)| ErasedIncoming { delivery, stored: None, assignment: assignment.clone(), ack };
    events.into_iter().zip(acks).map(incoming).collect()
}

async fn decode_with_retries(shared: &Shared, delivery: &Delivery) -> Vec<Delivery> {
    let position = delivery.position();
    let mut issue = None;
    let mut failures = 0_u32;
    loop {
        let not_now = match decode::events(&shared.flow, delivery).await {
            Ok(events) => return events,
            Err(not_now) => not_now,
        };
        let reason = format!("{position} can't be decoded now, and the messages behind it wait");
        let reason = IssueText::from(reason).then_detail(format_args!(": {not_now}"));
        if issue.replace(shared.budget.hold(BlockCause::IdLookup).with_reason(reason)).is_none() {
            log_repeated!(warn, shared.flow.client.repeats, not_now; %position, %not_now, "the message can't be decoded now, and waits");
        }
        failures = failures.saturating_add(1);
        shared.flow.clock.sleep(BACKOFF.ceiling(failures)).await;
    }
}
