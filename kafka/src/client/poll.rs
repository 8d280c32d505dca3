//! The loop of the one thread that talks to the broker: it polls, commits, pauses and resumes.
//!
//! The client must be polled all the time, or the group gives its partitions away. So nothing is ever awaited
//! here but the next command, and that for a short time: the client's events wake the thread as commands, and
//! what is settled is looked for.

use std::cell::OnceCell;
use std::time::Duration;

use einmal::Origin;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError as ClientError, RDKafkaErrorCode as Code};
use rdkafka::message::{BorrowedMessage, Message};
use rdkafka::topic_partition_list::TopicPartitionListElem;
use rdkafka::{Offset, TopicPartitionList};

use crate::client::context::{Context, code};
use crate::client::damage::{Place, whose};
use crate::client::state::{LOOK_EVERY, Restart, now};
use crate::error::{KafkaError, KafkaErrorKind};
use crate::message::detach;
use crate::names;
use crate::offsets::partition::Partition;

/// The client is polled at least so often.
const TICK: Duration = Duration::from_millis(100);
/// Commits, pauses and what else goes over all partitions is done at most so often.
const CHORES_EVERY: Duration = LOOK_EVERY;
/// As many messages are taken from the client in a row.
const BATCH: usize = 256;
/// The client's own thread serves a seek, without a request to the broker.
const SEEK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a client that is being replaced may take to give up its assignment.
const LEAVE_WITHIN: Duration = Duration::from_secs(5);
/// A static member sends `LeaveGroup` shortly after its revocation, and only if it is not being closed by then.
const STATIC_LEAVE_GRACE: Duration = Duration::from_millis(500);

pub(crate) struct Poller<'a> {
    consumer: &'a BaseConsumer<Context>,
    /// A static member, which the group expects back.
    is_static: bool,
    chores_at: Duration,
    checks_at: Duration,
    /// Known once a message has arrived. The cluster's ID does not depend on the bootstrap list.
    origin: OnceCell<Origin>,
}

/// What one poll gave.
enum Polled {
    Something,
    /// A message, after which there is no room for another of its partition.
    Full,
    Nothing,
}

impl<'a> Poller<'a> {
    pub(crate) fn new(consumer: &'a BaseConsumer<Context>, is_static: bool) -> Self {
        let at = Duration::ZERO;
        Self { consumer, is_static, chores_at: at, checks_at: at, origin: OnceCell::new() }
    }

    /// Runs until it is told to close, until the client fails permanently, or until the client must be replaced.
    pub(crate) fn run(&mut self) -> Result<Option<Restart>, KafkaError> {
        let mut wait = Duration::ZERO;
        loop {
            let (close_by, restart) = {
                let mut state = self.consumer.context().state();
                state.follow(wait);
                state.hand_out();
                (state.close_by, state.restart.filter(|_| !state.stopping))
            };
            if let Some(close_by) = close_by {
                self.close(close_by);
                return Ok(None);
            }
            if let Some(restart) = restart {
                self.leave(restart);
                return Ok(Some(restart));
            }
            let more = self.intake()?;
            self.consumer.context().state().hand_out();
            let now = now();
            let chores = now >= self.chores_at;
            if chores {
                self.chores_at = now + CHORES_EVERY;
                self.check_starts(now);
                self.offer_again();
                self.pause_and_resume();
                self.commit();
                self.check(now)?;
            }
            wait = match (more, chores) {
                (true, _) => Duration::ZERO,
                (false, true) if self.is_busy() => LOOK_EVERY,
                (false, true) => TICK,
                (false, false) => self.chores_at.saturating_sub(now),
            };
        }
    }

    /// Whether a delivery may be settled, or a received message may become ready, without a command that reports it.
    fn is_busy(&self) -> bool {
        let is_busy =
            |partition: &Partition| partition.out().messages > 0 || partition.waiting().messages > 0;
        self.consumer.context().state().ledger.iter().any(is_busy)
    }

    fn check_starts(&self, now: Duration) {
        let mut state = self.consumer.context().state();
        for at in state.check_starts(now) {
            // This fails until the client has started to fetch the partition.
            match self.consumer.seek(&at.topic, at.partition, Offset::Beginning, SEEK_TIMEOUT) {
                Ok(()) => state.rewound(&at),
                Err(error) => tracing::debug!(%error, "{at} can't be rewound yet"),
            }
        }
    }

    /// Takes messages from the client while there is room for them. True when there may be more.
    fn intake(&self) -> Result<bool, KafkaError> {
        let stopping = self.consumer.context().state().stopping;
        if stopping {
            self.pause_and_resume();
            self.poll_all()?;
            return Ok(false);
        }
        if self.has_room() { self.poll_all() } else { Ok(false) }
    }

    /// Whether there is room for the next message, whosever it is.
    fn has_room(&self) -> bool {
        let state = self.consumer.context().state();
        state.ledger.iter().all(|partition| partition.is_paused() || state.ledger.has_room_for(partition))
    }

    /// Polls until there is nothing, or no room for more. True when there may be more.
    fn poll_all(&self) -> Result<bool, KafkaError> {
        let mut nothing = 0;
        for _ in 0..BATCH {
            match self.poll(Duration::ZERO)? {
                // The first can be an event that the client has served by itself, without a word.
                Polled::Nothing if nothing == 0 => {
                    nothing = 1;
                    continue;
                }
                Polled::Nothing => return Ok(false),
                Polled::Full => {
                    self.consumer.context().state().hand_out();
                    self.pause_and_resume();
                    if !self.has_room() {
                        return Ok(false);
                    }
                }
                Polled::Something => {}
            }
            nothing = 0;
        }
        Ok(true)
    }

    fn poll(&self, wait: Duration) -> Result<Polled, KafkaError> {
        let context = self.consumer.context();
        let served = context.served();
        match self.consumer.poll(wait) {
            None if context.served() == served => return Ok(Polled::Nothing),
            // With `debug` set there are many lines before a message, or before an error that must be heard of.
            None => {}
            Some(Ok(message)) => return Ok(self.receive(&message)),
            Some(Err(ClientError::PartitionEOF(_))) => {}
            Some(Err(error @ ClientError::MessageConsumptionFatal(_))) => {
                return Err(KafkaError::of_client(
                    KafkaErrorKind::Fatal,
                    "the Kafka client has failed for good",
                    error,
                ));
            }
            // The client can't find its way in a batch whose checksum is wrong: it reads those before it again and
            // again, each time as a new pass.
            Some(Err(error)) if code(&error) == Code::BadMessage => {
                let words = context.state().client.words(Code::BadMessage).unwrap_or_default();
                let whose = whose(&words, &self.places());
                let message = format!("a batch of {whose} is damaged, and is not passed over: {words}");
                return Err(KafkaError::new(KafkaErrorKind::Damaged, message));
            }
            Some(Err(error)) => {
                context.state().client.polled(code(&error), now());
            }
        }
        Ok(Polled::Something)
    }

    /// Where the client is in each partition.
    fn places(&self) -> Vec<Place> {
        let place = |element: &TopicPartitionListElem<'_>| {
            let next = match element.offset() {
                Offset::Offset(next) => Some(next),
                _ => None,
            };
            (element.topic().to_owned(), element.partition(), next)
        };
        self.consumer.position().map(|all| all.elements().iter().map(place).collect()).unwrap_or_default()
    }

    fn receive(&self, message: &BorrowedMessage<'_>) -> Polled {
        let cluster =
            || self.consumer.client().fetch_cluster_id(Duration::ZERO).map(|id| format!("cluster {id}"));
        let origin = self.origin.get_or_init(|| Origin::new("Kafka topic", cluster())).clone();
        let mut state = self.consumer.context().state();
        let (name, number) = (message.topic(), message.partition());
        // The client can give out a message of a partition that it has just given up. Nobody may work on it.
        let Some(topic) = state.ledger.topic(name, number) else {
            metrics::counter!(names::UNOWNED).increment(1);
            return Polled::Something;
        };
        // Passed over, and therefore counted as never received: it is not committed past.
        if state.stopping {
            return Polled::Something;
        }
        state.client.works();
        state.ledger.receive(name, detach(topic, message).with_origin(origin), now());
        match state.ledger.get(name, number) {
            Some(one) if one.is_paused() => Polled::Something,
            Some(one) if one.is_full(state.limits.max_span) || !state.ledger.has_room_for(one) => {
                Polled::Full
            }
            _ => Polled::Something,
        }
    }

    /// Offers again what came back unsettled.
    fn offer_again(&self) {
        let mut state = self.consumer.context().state();
        if state.stopping {
            return;
        }
        state.ledger.offer_again(now());
    }

    /// Tells the client which partitions to fetch from, where that differs from what it was told last.
    ///
    /// Its messages come in the order in which it fetched them, thousands of one partition in a row: one that has
    /// taken its room holds up all that is behind it, be it another partition or a rebalance. To pause it throws away
    /// what was fetched of it ahead, and takes a moment to undo. So one that is soon through is waited for, and one
    /// that has enough to do meanwhile is paused until there is much room for it.
    fn pause_and_resume(&self) {
        let mut state = self.consumer.context().state();
        let (now, limits) = (now(), state.limits);
        let any_new = state.ledger.iter().any(Partition::is_new);
        let hold = |partition: &Partition| {
            let no_room = match partition.is_paused() {
                true => !state.ledger.has_much_room_for(partition),
                false => {
                    !state.ledger.has_room_for(partition)
                        && partition.can_wait(any_new, limits.pause_after, now)
                }
            };
            state.stopping || no_room || partition.is_full(limits.max_span)
        };
        let all: Vec<bool> = state.ledger.iter().map(hold).collect();
        let (mut pause, mut resume) = (TopicPartitionList::new(), TopicPartitionList::new());
        for (partition, hold) in state.ledger.iter().zip(&all) {
            if *hold != partition.is_paused() {
                let list = if *hold { &mut pause } else { &mut resume };
                list.add_partition(&partition.at.topic, partition.at.partition);
            }
        }
        let paused = pause.count() == 0 || told("pause", self.consumer.pause(&pause));
        let resumed = resume.count() == 0 || told("resume", self.consumer.resume(&resume));
        for (partition, hold) in state.ledger.iter_mut().zip(all) {
            if hold != partition.is_paused() && if hold { paused } else { resumed } {
                partition.paused(hold);
            }
        }
    }

    fn commit(&self) {
        self.consumer.context().state().commit();
    }

    fn check(&mut self, now: Duration) -> Result<(), KafkaError> {
        if now < self.checks_at {
            return Ok(());
        }
        self.checks_at = now + Duration::from_secs(1);
        self.consumer.context().state().check_health();
        match self.consumer.client().fatal_error() {
            None => Ok(()),
            Some((code, reason)) => Err(KafkaError::new(
                KafkaErrorKind::Fatal,
                format!("the Kafka client has failed for good ({code}): {reason}"),
            )),
        }
    }

    /// Gives up all partitions before the client is replaced.
    fn leave(&self, restart: Restart) {
        {
            let mut state = self.consumer.context().state();
            let all = state.ledger.all();
            state.give_up(&all, restart == Restart::JoinLost);
        }
        if restart == Restart::JoinLost {
            return;
        }
        // A static member leaves too, because only a rebalance assigns the new topic's additional partitions.
        self.consumer.unsubscribe();
        let deadline = now() + LEAVE_WITHIN;
        while self.consumer.assignment().is_ok_and(|assigned| assigned.count() > 0) && now() < deadline {
            let _ = self.poll(CHORES_EVERY);
        }
        let deadline = now() + STATIC_LEAVE_GRACE;
        while self.is_static && now() < deadline {
            let _ = self.poll(CHORES_EVERY);
        }
    }

    /// Commits what is settled, then leaves the group unless it is a static member: the client is polled until it has served the
    /// revocation, whose callback waits for nothing that the worker has given back by now.
    fn close(&self, close_by: Duration) {
        self.pause_and_resume();
        self.consumer.context().state().ledger.iter_mut().for_each(Partition::hurry);
        // The group is told of the leaving even when nothing can be committed.
        let commit_by = now() + close_by.saturating_sub(now()).mul_f64(0.6);
        loop {
            self.consumer.context().state().follow(Duration::ZERO);
            self.commit();
            let owing = self.consumer.context().state().ledger.iter().filter(|p| p.owes_commit()).count();
            if owing == 0 {
                break;
            }
            if now() >= commit_by {
                tracing::warn!(
                    partitions = owing,
                    "settled offsets could not be committed while closing: their messages are delivered again \
                     and answered by their outcomes"
                );
                break;
            }
            // An error ends nothing here: what can still be done is done.
            let _ = self.poll(CHORES_EVERY);
        }
        if self.is_static {
            // To unsubscribe would be to leave. Dropped without that, the client keeps its place for whoever comes under
            // its name.
            let mut state = self.consumer.context().state();
            let all = state.ledger.all();
            return state.give_up(&all, false);
        }
        self.consumer.unsubscribe();
        while !self.consumer.context().state().ledger.is_empty() && now() < close_by {
            let _ = self.poll(CHORES_EVERY);
        }
    }
}

fn told(what: &str, result: Result<(), ClientError>) -> bool {
    result.inspect_err(|error| tracing::warn!(%error, "the client did not {what}")).is_ok()
}
