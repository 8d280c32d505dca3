//! The loop of the poll thread. It polls the client, dispatches messages, schedules commits, and pauses and resumes
//! partitions.
//!
//! The client must be polled continuously, or the group reassigns its partitions. So the loop only ever waits for the
//! next command, and only briefly. A client event wakes the thread by sending it a command. Settled deliveries
//! usually don't, so the thread checks for them periodically.

use std::cell::OnceCell;
use std::time::Duration;

use einmal::__private::sharing_missing_key;
use einmal::Origin;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError as ClientError, RDKafkaErrorCode as Code};
use rdkafka::message::{BorrowedMessage, Message};
use rdkafka::topic_partition_list::TopicPartitionListElem;
use rdkafka::{Offset, TopicPartitionList};

use crate::client::context::{GroupContext, code};
use crate::client::corrupt_batch::{PartitionPosition, describe_candidates};
use crate::client::single_partitions::SinglePartitions;
use crate::client::state::{RestartReason, SETTLE_POLL_INTERVAL, now};
use crate::client::survey;
use crate::error::{KafkaError, KafkaErrorKind};
use crate::message::detach;
use crate::names;
use crate::offsets::partition::Partition;

/// The maximum time between two polls of the client.
const TICK: Duration = Duration::from_millis(100);
/// The minimum time between two passes over all partitions for commits, pauses and redeliveries.
const MAINTENANCE_INTERVAL: Duration = SETTLE_POLL_INTERVAL;
/// The maximum number of consecutive polls before the loop does its other work.
const MAX_POLLS_PER_TURN: usize = 256;
/// The timeout of a seek, which the client's own thread serves without a request to the broker.
const SEEK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a client that is being replaced may take to give up its assignment.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a closing consumer waits for the store to save its last position, so that the last commit can name it.
const LAST_SAVE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a static member keeps polling after its revocation. The client sends `LeaveGroup` shortly after the
/// revocation, but only if it is not being closed by then.
const STATIC_LEAVE_GRACE: Duration = Duration::from_millis(500);

pub(crate) struct Poller<'a> {
    consumer: &'a BaseConsumer<GroupContext>,
    /// Whether the consumer is a static member (`group.instance.id`), which stays in its group when it closes.
    is_static: bool,
    next_maintenance: Duration,
    next_health_check: Duration,
    /// The origin of the deliveries, set when the first message arrives. It names the cluster by its ID, which does
    /// not depend on the bootstrap list.
    origin: OnceCell<Origin>,
    single_partitions: SinglePartitions,
}

/// The result of one poll.
enum Polled {
    /// A message or a callback was served.
    Event,
    /// A message that used up the capacity of its partition.
    Full,
    /// The client had nothing to serve.
    Empty,
}

impl<'a> Poller<'a> {
    pub(crate) fn new(consumer: &'a BaseConsumer<GroupContext>, is_static: bool) -> Self {
        let due = Duration::ZERO;
        Self {
            consumer,
            is_static,
            next_maintenance: due,
            next_health_check: due,
            origin: OnceCell::new(),
            single_partitions: SinglePartitions::default(),
        }
    }

    /// Runs until the consumer is closed, the client fails permanently, or the client must be replaced.
    pub(crate) fn run(&mut self) -> Result<Option<RestartReason>, KafkaError> {
        let result = self.run_until_error();
        let fatal = self.consumer.client().fatal_error().filter(|_| result.is_err());
        let Some((code, reason)) = fatal else { return result };
        // The events that explain the error may still be queued. Any messages are dropped, and will be redelivered.
        for _ in 0..MAX_POLLS_PER_TURN {
            let _ = self.consumer.poll(Duration::ZERO);
        }
        let restart = self.consumer.context().state().recover(code, &reason)?;
        self.leave(restart);
        Ok(Some(restart))
    }

    fn run_until_error(&mut self) -> Result<Option<RestartReason>, KafkaError> {
        let mut wait = Duration::ZERO;
        loop {
            let (close_by, restart) = {
                let mut state = self.consumer.context().state();
                state.process_commands(wait);
                state.dispatch();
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
            self.consumer.context().state().dispatch();
            let now = now();
            let maintenance_due = now >= self.next_maintenance;
            if maintenance_due {
                self.next_maintenance = now + MAINTENANCE_INTERVAL;
                survey::join_if_allowed(self.consumer)?;
                self.check_start_offsets(now);
                self.maintain_ledger();
                self.pause_and_resume();
                self.seek();
                self.commit();
                self.check_health(now)?;
            }
            wait = match (more, maintenance_due) {
                (true, _) => Duration::ZERO,
                (false, true) if self.is_busy() => SETTLE_POLL_INTERVAL,
                (false, true) => TICK,
                (false, false) => self.next_maintenance.saturating_sub(now),
            };
        }
    }

    /// Whether a delivery may be settled, or a received message may become ready, without a command that reports it.
    fn is_busy(&self) -> bool {
        let is_busy =
            |partition: &Partition| partition.in_flight().messages > 0 || partition.waiting().messages > 0;
        self.consumer.context().state().ledger.iter().any(is_busy)
    }

    fn check_start_offsets(&self, now: Duration) {
        let mut state = self.consumer.context().state();
        state.drain_for_rewind();
        for tp in state.check_start_offsets(now) {
            // This fails until the client has started to fetch the partition.
            match self.consumer.seek(&tp.topic, tp.partition, Offset::Beginning, SEEK_TIMEOUT) {
                Ok(()) => state.rewound(&tp),
                Err(error) => tracing::debug!(%error, "{tp} can't be rewound yet"),
            }
        }
        state.compare_with_store(now);
    }

    /// Receives messages from the client while there is capacity. Returns true if more may be available.
    fn intake(&self) -> Result<bool, KafkaError> {
        let stopping = self.consumer.context().state().stopping;
        if stopping {
            self.pause_and_resume();
            self.poll_all()?;
            return Ok(false);
        }
        if self.has_capacity() { self.poll_all() } else { Ok(false) }
    }

    /// Returns whether there is capacity for the next message, from whichever partition it comes.
    fn has_capacity(&self) -> bool {
        let state = self.consumer.context().state();
        state.ledger.iter().all(|partition| partition.is_paused() || state.ledger.has_capacity_for(partition))
    }

    /// Polls until the client is empty or the capacity is used up. Returns true if more may be available.
    fn poll_all(&self) -> Result<bool, KafkaError> {
        let mut empty_polls = 0;
        for _ in 0..MAX_POLLS_PER_TURN {
            match self.poll(Duration::ZERO)? {
                // The first empty poll may have served an internal event without calling a callback.
                Polled::Empty if empty_polls == 0 => {
                    empty_polls = 1;
                    continue;
                }
                Polled::Empty => return Ok(false),
                Polled::Full => {
                    self.consumer.context().state().dispatch();
                    self.pause_and_resume();
                    if !self.has_capacity() {
                        return Ok(false);
                    }
                }
                Polled::Event => {}
            }
            empty_polls = 0;
        }
        Ok(true)
    }

    fn poll(&self, wait: Duration) -> Result<Polled, KafkaError> {
        let context = self.consumer.context();
        let callback_count = context.callback_count();
        match self.consumer.poll(wait) {
            None if context.callback_count() == callback_count => return Ok(Polled::Empty),
            // A callback was served. With `debug` set, many log lines can precede a message or an error.
            None => {}
            Some(Ok(message)) => return Ok(self.receive(&message)),
            Some(Err(ClientError::PartitionEOF(_))) => {}
            Some(Err(error @ ClientError::MessageConsumptionFatal(_))) => {
                return Err(KafkaError::from_client(
                    KafkaErrorKind::Fatal,
                    "the Kafka client has failed permanently",
                    error,
                ));
            }
            // This is fatal, because the client can't get past a batch with a wrong checksum. It rereads the
            // preceding batches forever, and each time the offsets go backwards.
            Some(Err(error)) if code(&error) == Code::BadMessage => {
                let error_text =
                    context.state().client_health.take_reason(Code::BadMessage).unwrap_or_default();
                let candidates = describe_candidates(&error_text, &self.positions());
                let message = format!(
                    "a batch of {candidates} is damaged, and the consumer does not skip it: {error_text}"
                );
                return Err(KafkaError::new(KafkaErrorKind::Damaged, message));
            }
            Some(Err(error)) => {
                context.state().client_health.record_poll_error(code(&error), now());
            }
        }
        Ok(Polled::Event)
    }

    /// Returns the client's position in each partition.
    fn positions(&self) -> Vec<PartitionPosition> {
        let position = |element: &TopicPartitionListElem<'_>| {
            let next = match element.offset() {
                Offset::Offset(next) => Some(next),
                _ => None,
            };
            (element.topic().to_owned(), element.partition(), next)
        };
        self.consumer.position().map(|all| all.elements().iter().map(position).collect()).unwrap_or_default()
    }

    fn receive(&self, message: &BorrowedMessage<'_>) -> Polled {
        let cluster =
            || self.consumer.client().fetch_cluster_id(Duration::ZERO).as_deref().map(survey::location);
        let origin = self.origin.get_or_init(|| Origin::new("Kafka topic", cluster())).clone();
        let name = message.topic();
        let number = message.partition();
        let is_keyless = message.key().is_none_or(<[u8]>::is_empty);
        let shares_key = is_keyless && number == 0 && self.single_partitions.contains(self.consumer, name);
        let mut state = self.consumer.context().state();
        // The client can return a message of a partition that was just revoked. The message must not be processed.
        let Some(topic) = state.ledger.topic(name, number) else {
            metrics::counter!(names::UNOWNED).increment(1);
            return Polled::Event;
        };
        // The message is dropped without being tracked, so no commit can pass it.
        if state.stopping {
            return Polled::Event;
        }
        state.client_health.observe_success();
        let delivery = detach(topic, message).with_origin(origin);
        state.ledger.receive(name, if shares_key { sharing_missing_key(delivery) } else { delivery }, now());
        match state.ledger.get(name, number) {
            Some(partition) if partition.is_paused() => Polled::Event,
            Some(partition)
                if partition.is_full(state.limits.max_span) || !state.ledger.has_capacity_for(partition) =>
            {
                Polled::Full
            }
            _ => Polled::Event,
        }
    }

    fn maintain_ledger(&self) {
        let mut state = self.consumer.context().state();
        if state.stopping {
            return;
        }
        state.ledger.maintain(now());
    }

    /// Moves the client back to the messages that were dropped from memory, and forward again. A failed seek is
    /// repeated.
    fn seek(&self) {
        for partition in self.consumer.context().state().ledger.iter_mut() {
            partition.seek_with(|tp, offset| {
                let result =
                    self.consumer.seek(&tp.topic, tp.partition, Offset::Offset(offset), SEEK_TIMEOUT);
                result.inspect_err(|error| tracing::debug!(%error, offset, "{tp} can't seek yet")).is_ok()
            });
        }
    }

    /// Pauses and resumes partitions according to their capacity.
    ///
    /// The client returns messages in fetch order, often thousands of one partition in a row. A partition without
    /// capacity therefore blocks everything behind it, including other partitions and rebalances. But a pause
    /// discards the partition's prefetched messages, and resuming takes time. So the loop waits for a partition that
    /// drains quickly, and pauses one with a long backlog until much of its capacity is free again.
    fn pause_and_resume(&self) {
        let mut state = self.consumer.context().state();
        let now = now();
        let limits = state.limits;
        let any_new = state.ledger.iter().any(Partition::is_new);
        let should_be_paused = |partition: &Partition| {
            let is_at_capacity = match partition.is_paused() {
                true => !state.ledger.has_capacity_to_resume(partition),
                false => {
                    !state.ledger.has_capacity_for(partition)
                        && partition.should_pause(any_new, limits.pause_after, now)
                }
            };
            state.stopping || is_at_capacity || partition.is_full(limits.max_span)
        };
        let all: Vec<bool> = state.ledger.iter().map(should_be_paused).collect();
        let mut pause = TopicPartitionList::new();
        let mut resume = TopicPartitionList::new();
        for (partition, should_be_paused) in state.ledger.iter().zip(&all) {
            if *should_be_paused != partition.is_paused() {
                let list = if *should_be_paused { &mut pause } else { &mut resume };
                list.add_partition(&partition.tp.topic, partition.tp.partition);
            }
        }
        let paused = pause.count() == 0 || succeeded("pause", self.consumer.pause(&pause));
        let resumed = resume.count() == 0 || succeeded("resume", self.consumer.resume(&resume));
        for (partition, should_be_paused) in state.ledger.iter_mut().zip(all) {
            if should_be_paused != partition.is_paused() && if should_be_paused { paused } else { resumed } {
                partition.set_paused(should_be_paused);
            }
        }
    }

    fn commit(&self) {
        self.consumer.context().state().commit();
    }

    fn check_health(&mut self, now: Duration) -> Result<(), KafkaError> {
        // The client has the cluster's ID from its first response, so this sends no request.
        let awaits_broker = self.consumer.context().state().client_health.awaits_broker;
        if awaits_broker && self.consumer.client().fetch_cluster_id(Duration::ZERO).is_some() {
            self.consumer.context().state().client_health.stop_awaiting_broker();
        }
        if now < self.next_health_check {
            return Ok(());
        }
        self.next_health_check = now + Duration::from_secs(1);
        self.consumer.context().state().check_health();
        match self.consumer.client().fatal_error() {
            None => Ok(()),
            Some((_, reason)) => Err(KafkaError::new(KafkaErrorKind::Fatal, reason)),
        }
    }

    /// Gives up all partitions before the client is replaced.
    fn leave(&self, restart: RestartReason) {
        let lost = !matches!(restart, RestartReason::TopicRecreated | RestartReason::Stalled);
        {
            let mut state = self.consumer.context().state();
            let all = state.ledger.all();
            state.revoke(&all, lost);
        }
        if restart != RestartReason::TopicRecreated {
            return;
        }
        // A static member leaves too, because only a rebalance assigns the new topic's additional partitions.
        self.consumer.unsubscribe();
        let deadline = now() + LEAVE_TIMEOUT;
        while self.consumer.assignment().is_ok_and(|assigned| assigned.count() > 0) && now() < deadline {
            let _ = self.poll(MAINTENANCE_INTERVAL);
        }
        let deadline = now() + STATIC_LEAVE_GRACE;
        while self.is_static && now() < deadline {
            let _ = self.poll(MAINTENANCE_INTERVAL);
        }
    }

    /// Commits the settled offsets, and then leaves the group unless the consumer is a static member. The client is
    /// polled until it has served the revocation, which does not block if the worker has released its deliveries.
    fn close(&self, close_by: Duration) {
        self.pause_and_resume();
        self.consumer.context().state().ledger.iter_mut().for_each(Partition::allow_commit_now);
        // Reserve part of the time for leaving the group, even if commits keep failing.
        let commit_by = now() + close_by.saturating_sub(now()).mul_f64(0.6);
        let name_by = commit_by.min(now() + LAST_SAVE_TIMEOUT);
        loop {
            self.consumer.context().state().process_commands(Duration::ZERO);
            let awaits_save = now() < name_by && self.consumer.context().state().rewind.is_saving();
            self.commit();
            let uncommitted =
                self.consumer.context().state().ledger.iter().filter(|p| p.has_uncommitted()).count();
            if uncommitted == 0 && !awaits_save {
                break;
            }
            if uncommitted > 0 && now() >= commit_by {
                tracing::warn!(
                    partitions = uncommitted,
                    "settled offsets could not be committed during shutdown; their messages will be redelivered and \
                     recognized as duplicates"
                );
                break;
            }
            // Ignore errors, and continue with the rest of the shutdown.
            let _ = self.poll(MAINTENANCE_INTERVAL);
        }
        if self.is_static {
            // Unsubscribing would leave the group. A client that is only dropped keeps its membership for the next
            // consumer with the same `group.instance.id`.
            let mut state = self.consumer.context().state();
            let all = state.ledger.all();
            return state.revoke(&all, /* lost */ false);
        }
        self.consumer.unsubscribe();
        while !self.consumer.context().state().ledger.is_empty() && now() < close_by {
            let _ = self.poll(MAINTENANCE_INTERVAL);
        }
    }
}

fn succeeded(action: &str, result: Result<(), ClientError>) -> bool {
    result
        .inspect_err(|error| tracing::warn!(%error, "the Kafka client could not {action} partitions"))
        .is_ok()
}
