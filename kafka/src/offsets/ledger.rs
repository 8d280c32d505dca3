//! The partitions that are assigned now. Nothing of an assignment that has ended is counted here.
//!
//! Each has a quota of what is out and of what waits. Else one message that does not end would fill the worker with
//! what lies behind it, and a backlog would be worked off in one partition at a time.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use einmal::Delivery;
use einmal::worker::Incoming;
use einmal::worker::quota::{Amount, Quota};

use crate::client::commit::OffsetCommit;
use crate::names;
use crate::offsets::NextOffset;
use crate::offsets::partition::{Partition, StartCheck};
use crate::source::{Epoch, KafkaAck, Ticket, TopicPartition, AckSender};

/// Partitions by topic and number.
pub(crate) type PartitionList = [(String, i32)];

#[derive(Debug)]
pub(crate) struct Ledger {
    partitions: BTreeMap<Arc<str>, BTreeMap<i32, Partition>>,
    last_epoch: Epoch,
    acks: AckSender,
    /// What is handed out and not settled, against what the worker takes.
    in_flight: Quota,
    /// What is received and waits to be handed out.
    waiting: Quota,
    /// Who is first to be handed out of.
    turn: usize,
}

impl Ledger {
    pub(crate) fn new(acks: AckSender, in_flight: Amount, waiting: Amount) -> Self {
        let (in_flight, waiting) = (Quota::new(in_flight), Quota::new(waiting));
        Self { partitions: BTreeMap::new(), last_epoch: Epoch(0), acks, in_flight, waiting, turn: 0 }
    }

    /// A partition was assigned: a new epoch of it begins.
    pub(crate) fn assign(&mut self, topic: &str, partition: i32, start: StartCheck) {
        self.end(topic, partition);
        self.last_epoch = Epoch(self.last_epoch.0 + 1);
        let topic = match self.partitions.get_key_value(topic) {
            Some((topic, _)) => topic.clone(),
            None => Arc::from(topic),
        };
        let tp = Arc::new(TopicPartition { topic: topic.clone(), partition });
        let new = Partition::new(tp, self.last_epoch, start, self.acks.clone());
        self.partitions.entry(topic).or_default().insert(partition, new);
    }

    /// Begins a new epoch within the same assignment. The client retains its pause, so the new epoch must know of it.
    pub(crate) fn begin_pass(&mut self, topic: &str, partition: i32, start: StartCheck) {
        let Some(paused) = self.get(topic, partition).map(Partition::is_paused) else { return };
        self.assign(topic, partition, start);
        self.change(topic, partition, |partition| partition.paused(paused));
    }

    /// The partition's epoch is over, and with it the right to settle what is out of it.
    pub(crate) fn end(&mut self, topic: &str, partition: i32) {
        let Some(topic_partitions) = self.partitions.get_mut(topic) else { return };
        if let Some(old) = topic_partitions.remove(&partition) {
            old.lose();
            self.in_flight.changed(old.in_flight(), Amount::default());
            self.waiting.changed(old.waiting(), Amount::default());
        }
        if topic_partitions.is_empty() {
            self.partitions.remove(topic);
        }
    }

    /// All epochs are over.
    pub(crate) fn end_all(&mut self) {
        for (_, partition) in std::mem::take(&mut self.partitions).into_values().flatten() {
            partition.lose();
        }
        self.in_flight.changed(self.in_flight.used(), Amount::default());
        self.waiting.changed(self.waiting.used(), Amount::default());
    }

    /// All that are assigned.
    pub(crate) fn all(&self) -> Vec<(String, i32)> {
        self.iter().map(|partition| (partition.tp.topic.to_string(), partition.tp.partition)).collect()
    }

    /// The topic's name as it is kept here, if the partition has a live epoch.
    pub(crate) fn topic(&self, topic: &str, partition: i32) -> Option<Arc<str>> {
        let (name, partitions) = self.partitions.get_key_value(topic)?;
        partitions.contains_key(&partition).then(|| name.clone())
    }

    /// Takes a message in, if its partition has a live epoch.
    pub(crate) fn receive(&mut self, topic: &str, delivery: Delivery, now: Duration) {
        let Some(number) = delivery.position().partition() else { return };
        let received = self.change(topic, number, |partition| partition.receive(delivery, now));
        if let Some(Err(delivery)) = received {
            // The log was cut, made anew or rewound. Old offsets mean other messages now: what is out of
            // the old pass can't be settled, and the new one is counted from its own beginning.
            tracing::warn!(position = %delivery.position(), "offsets went backwards: a new pass begins");
            let checked = self.get(topic, number).is_some_and(|partition| partition.start == StartCheck::Checked);
            self.begin_pass(
                topic,
                number,
                if checked { StartCheck::Checked } else { StartCheck::Unchecked { retry_at: now } },
            );
            self.change(topic, number, |partition| partition.receive(delivery, now));
        }
    }

    /// Hands out of all partitions, one after the other, what they may have out, until `capacity` is used up.
    pub(crate) fn dispatch(&mut self, mut capacity: Amount) -> Vec<Incoming<KafkaAck>> {
        let (is_only, mut dispatched) = (self.has_single_partition(), Vec::new());
        let Self { partitions, in_flight, waiting, turn, .. } = self;
        let all = partitions.values_mut().flat_map(BTreeMap::values_mut);
        let mut all: VecDeque<_> = all.filter(|partition| partition.waiting().messages > 0).collect();
        all.rotate_left(*turn % all.len().max(1));
        while !capacity.is_used_up()
            && let Some(partition) = all.pop_front()
        {
            let before = (partition.in_flight(), partition.waiting());
            if in_flight.may_take(before.0, is_only)
                && let Some(incoming) = partition.dispatch()
            {
                in_flight.changed(before.0, partition.in_flight());
                waiting.changed(before.1, partition.waiting());
                capacity = capacity - Amount::of_one(incoming.delivery.size());
                dispatched.push(incoming);
                all.push_back(partition);
            }
        }
        // Nobody is always the first, in case that there is room for one only.
        *turn = turn.wrapping_add(usize::from(!dispatched.is_empty()));
        dispatched
    }

    fn has_single_partition(&self) -> bool {
        self.partitions.len() == 1 && self.partitions.values().all(|topic_partitions| topic_partitions.len() == 1)
    }

    /// Whether the next message of the partition has a place here. There is always one for the first.
    pub(crate) fn has_capacity_for(&self, partition: &Partition) -> bool {
        let waiting = partition.waiting();
        waiting.messages == 0 || self.waiting.may_take(waiting, self.has_single_partition())
    }

    /// Whether there is so much room for the partition that it is worth while to fetch of it again.
    pub(crate) fn has_capacity_to_resume(&self, partition: &Partition) -> bool {
        let waiting = partition.waiting();
        waiting.messages == 0 || self.waiting.may_take(waiting.twice(), self.has_single_partition())
    }

    fn change<T>(&mut self, topic: &str, partition: i32, update: impl FnOnce(&mut Partition) -> T) -> Option<T> {
        let found = self.partitions.get_mut(topic)?.get_mut(&partition)?;
        let before = (found.in_flight(), found.waiting());
        let done = update(found);
        self.in_flight.changed(before.0, found.in_flight());
        self.waiting.changed(before.1, found.waiting());
        Some(done)
    }

    /// The partition, unless `epoch` of it has ended: then what was handed out in it is somebody else's by
    /// now, and settling that moves no offset.
    pub(crate) fn live(&mut self, tp: &TopicPartition, epoch: Epoch) -> Option<&mut Partition> {
        let partition = self.partitions.get_mut(&tp.topic)?.get_mut(&tp.partition)?;
        (partition.epoch == epoch).then_some(partition)
    }

    /// Notes what has been settled meanwhile.
    pub(crate) fn apply_settled(&mut self) {
        for ticket in self.acks.take_settled() {
            self.settled(&ticket);
        }
    }

    fn settled(&mut self, ticket: &Ticket) {
        if self.live(&ticket.tp, ticket.epoch).is_none() {
            return metrics::counter!(names::STALE_SETTLES).increment(1);
        }
        let TopicPartition { topic, partition } = &*ticket.tp;
        self.change(topic, *partition, |partition| partition.settled(ticket.offset));
    }

    /// A delivery came back unsettled.
    pub(crate) fn dropped(&mut self, ticket: &Ticket, now: Duration, drain: Duration) {
        if self.live(&ticket.tp, ticket.epoch).is_none() {
            return;
        }
        let TopicPartition { topic, partition } = &*ticket.tp;
        let recalled =
            self.change(topic, *partition, |partition| partition.dropped(ticket.offset, now, drain));
        if recalled == Some(true) {
            tracing::warn!(
                topic = &**topic,
                partition,
                offset = ticket.offset,
                "a delivery came back unsettled; its partition is offered again from there"
            );
        }
    }

    /// Has what came back wait to be handed out again, where it is time for that.
    pub(crate) fn redeliver(&mut self, now: Duration) {
        let Self { partitions, waiting, .. } = self;
        for partition in partitions.values_mut().flat_map(BTreeMap::values_mut) {
            let before = partition.waiting();
            partition.redeliver(now);
            waiting.changed(before, partition.waiting());
        }
    }

    /// Nothing more of `partitions` is to be started.
    pub(crate) fn close(&mut self, partitions: &PartitionList) {
        for (topic, number) in partitions {
            self.change(topic, *number, |partition| partition.close());
        }
    }

    /// How many deliveries of `partitions` are out.
    pub(crate) fn in_flight(&self, partitions: &PartitionList) -> usize {
        let found = partitions.iter().filter_map(|(topic, number)| self.get(topic, *number));
        found.map(|partition| partition.in_flight().messages).sum()
    }

    /// Whether a commit of one of `partitions` waits for its answer.
    pub(crate) fn is_committing(&self, partitions: &PartitionList) -> bool {
        partitions.iter().any(|(topic, number)| self.get(topic, *number).is_some_and(Partition::is_committing))
    }

    pub(crate) fn get(&self, topic: &str, partition: i32) -> Option<&Partition> {
        self.partitions.get(topic)?.get(&partition)
    }

    /// What may be committed of all partitions now.
    pub(crate) fn commit(&mut self, now: Duration, every: Duration) -> Vec<OffsetCommit> {
        self.iter_mut().filter_map(|partition| partition.commit(now, every)).collect()
    }

    /// What is to be committed of `partitions` before they are given up.
    pub(crate) fn last_commit(&mut self, partitions: &PartitionList, now: Duration) -> Vec<OffsetCommit> {
        let mut due = Vec::new();
        for (topic, number) in partitions {
            due.extend(self.change(topic, *number, |partition| partition.last_commit(now)).flatten());
        }
        due
    }

    /// Notes how the commit of `next` ended, unless its epoch has.
    pub(crate) fn committed(
        &mut self,
        tp: &TopicPartition,
        epoch: Epoch,
        next: NextOffset,
        ok: bool,
        retry_at: Duration,
    ) {
        if let Some(partition) = self.live(tp, epoch) {
            partition.committed(next, ok, retry_at);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Partition> {
        self.partitions.values().flat_map(BTreeMap::values)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Partition> {
        self.partitions.values_mut().flat_map(BTreeMap::values_mut)
    }
}

#[cfg(test)]
mod tests {
    use einmal::Position;
    use einmal::worker::Ack;

    use super::*;

    #[test]
    fn partitions_take_turns_when_the_worker_has_one_slot() {
        let [one, many] = [1, 100].map(|messages| Amount { messages, bytes: 1 });
        let mut ledger = Ledger::new(AckSender::new(std::sync::mpsc::channel().0), one, many);
        (0..2).for_each(|partition| ledger.assign("t", partition, StartCheck::Checked));
        for offset in 0..8 {
            let position = Position::in_log("t", offset % 2, offset.into());
            ledger.receive("t", Delivery::new(position, None), Duration::ZERO);
        }
        for partition in [0, 1, 0, 1] {
            let Incoming { delivery, ack, .. } = ledger.dispatch(many).pop().unwrap();
            assert_eq!((delivery.position().partition(), ledger.dispatch(many).len()), (Some(partition), 0));
            ack.settle();
            ledger.apply_settled();
        }
    }
}
