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

use crate::client::commit::Due;
use crate::names;
use crate::offsets::NextOffset;
use crate::offsets::partition::{Partition, Start};
use crate::source::{Epoch, KafkaAck, Ticket, TopicPartition, WayBack};

/// Partitions by topic and number.
pub(crate) type These = [(String, i32)];

#[derive(Debug)]
pub(crate) struct Ledger {
    partitions: BTreeMap<Arc<str>, BTreeMap<i32, Partition>>,
    last_epoch: Epoch,
    back: WayBack,
    /// What is handed out and not settled, against what the worker takes.
    out: Quota,
    /// What is received and waits to be handed out.
    waiting: Quota,
    /// Who is first to be handed out of.
    turn: usize,
}

impl Ledger {
    pub(crate) fn new(back: WayBack, out: Amount, waiting: Amount) -> Self {
        let (out, waiting) = (Quota::new(out), Quota::new(waiting));
        Self { partitions: BTreeMap::new(), last_epoch: Epoch(0), back, out, waiting, turn: 0 }
    }

    /// A partition was assigned: a new epoch of it begins.
    pub(crate) fn assign(&mut self, topic: &str, partition: i32, start: Start) {
        self.end(topic, partition);
        self.last_epoch = Epoch(self.last_epoch.0 + 1);
        let topic = match self.partitions.get_key_value(topic) {
            Some((topic, _)) => topic.clone(),
            None => Arc::from(topic),
        };
        let at = Arc::new(TopicPartition { topic: topic.clone(), partition });
        let new = Partition::new(at, self.last_epoch, start, self.back.clone());
        self.partitions.entry(topic).or_default().insert(partition, new);
    }

    /// Begins a new epoch within the same assignment. The client retains its pause, so the new epoch must know of it.
    pub(crate) fn begin_pass(&mut self, topic: &str, partition: i32, start: Start) {
        let Some(paused) = self.get(topic, partition).map(Partition::is_paused) else { return };
        self.assign(topic, partition, start);
        self.change(topic, partition, |partition| partition.paused(paused));
    }

    /// The partition's epoch is over, and with it the right to settle what is out of it.
    pub(crate) fn end(&mut self, topic: &str, partition: i32) {
        let Some(of_topic) = self.partitions.get_mut(topic) else { return };
        if let Some(old) = of_topic.remove(&partition) {
            old.lose();
            self.out.changed(old.out(), Amount::default());
            self.waiting.changed(old.waiting(), Amount::default());
        }
        if of_topic.is_empty() {
            self.partitions.remove(topic);
        }
    }

    /// All epochs are over.
    pub(crate) fn end_all(&mut self) {
        for (_, partition) in std::mem::take(&mut self.partitions).into_values().flatten() {
            partition.lose();
        }
        self.out.changed(self.out.used(), Amount::default());
        self.waiting.changed(self.waiting.used(), Amount::default());
    }

    /// All that are assigned.
    pub(crate) fn all(&self) -> Vec<(String, i32)> {
        self.iter().map(|partition| (partition.at.topic.to_string(), partition.at.partition)).collect()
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
            let checked = self.get(topic, number).is_some_and(|partition| partition.start == Start::Checked);
            self.begin_pass(
                topic,
                number,
                if checked { Start::Checked } else { Start::Unchecked { retry_at: now } },
            );
            self.change(topic, number, |partition| partition.receive(delivery, now));
        }
    }

    /// Hands out of all partitions, one after the other, what they may have out, until `room` is used up.
    pub(crate) fn hand_out(&mut self, mut room: Amount) -> Vec<Incoming<KafkaAck>> {
        let (alone, mut handed) = (self.is_alone(), Vec::new());
        let Self { partitions, out, waiting, turn, .. } = self;
        let all = partitions.values_mut().flat_map(BTreeMap::values_mut);
        let mut all: VecDeque<_> = all.filter(|partition| partition.waiting().messages > 0).collect();
        all.rotate_left(*turn % all.len().max(1));
        while !room.is_used_up()
            && let Some(partition) = all.pop_front()
        {
            let before = (partition.out(), partition.waiting());
            if out.may_take(before.0, alone)
                && let Some(incoming) = partition.hand_out()
            {
                out.changed(before.0, partition.out());
                waiting.changed(before.1, partition.waiting());
                room = room - Amount::of_one(incoming.delivery.size());
                handed.push(incoming);
                all.push_back(partition);
            }
        }
        // Nobody is always the first, in case that there is room for one only.
        *turn = turn.wrapping_add(usize::from(!handed.is_empty()));
        handed
    }

    fn is_alone(&self) -> bool {
        self.partitions.len() == 1 && self.partitions.values().all(|of_topic| of_topic.len() == 1)
    }

    /// Whether the next message of the partition has a place here. There is always one for the first.
    pub(crate) fn has_room_for(&self, partition: &Partition) -> bool {
        let waiting = partition.waiting();
        waiting.messages == 0 || self.waiting.may_take(waiting, self.is_alone())
    }

    /// Whether there is so much room for the partition that it is worth while to fetch of it again.
    pub(crate) fn has_much_room_for(&self, partition: &Partition) -> bool {
        let waiting = partition.waiting();
        waiting.messages == 0 || self.waiting.may_take(waiting.twice(), self.is_alone())
    }

    fn change<T>(&mut self, topic: &str, partition: i32, how: impl FnOnce(&mut Partition) -> T) -> Option<T> {
        let found = self.partitions.get_mut(topic)?.get_mut(&partition)?;
        let before = (found.out(), found.waiting());
        let done = how(found);
        self.out.changed(before.0, found.out());
        self.waiting.changed(before.1, found.waiting());
        Some(done)
    }

    /// The partition, unless `epoch` of it has ended: then what was handed out in it is somebody else's by
    /// now, and settling that moves no offset.
    pub(crate) fn live(&mut self, at: &TopicPartition, epoch: Epoch) -> Option<&mut Partition> {
        let partition = self.partitions.get_mut(&at.topic)?.get_mut(&at.partition)?;
        (partition.epoch == epoch).then_some(partition)
    }

    /// Notes what has been settled meanwhile.
    pub(crate) fn note_settled(&mut self) {
        for ticket in self.back.take_settled() {
            self.settled(&ticket);
        }
    }

    fn settled(&mut self, ticket: &Ticket) {
        if self.live(&ticket.at, ticket.epoch).is_none() {
            return metrics::counter!(names::STALE_SETTLES).increment(1);
        }
        let TopicPartition { topic, partition } = &*ticket.at;
        self.change(topic, *partition, |partition| partition.settled(ticket.offset));
    }

    /// A delivery came back unsettled.
    pub(crate) fn dropped(&mut self, ticket: &Ticket, now: Duration, drain: Duration) {
        if self.live(&ticket.at, ticket.epoch).is_none() {
            return;
        }
        let TopicPartition { topic, partition } = &*ticket.at;
        let called_in =
            self.change(topic, *partition, |partition| partition.dropped(ticket.offset, now, drain));
        if called_in == Some(true) {
            tracing::warn!(
                topic = &**topic,
                partition,
                offset = ticket.offset,
                "a delivery came back unsettled; its partition is offered again from there"
            );
        }
    }

    /// Has what came back wait to be handed out again, where it is time for that.
    pub(crate) fn offer_again(&mut self, now: Duration) {
        let Self { partitions, waiting, .. } = self;
        for partition in partitions.values_mut().flat_map(BTreeMap::values_mut) {
            let before = partition.waiting();
            partition.offer_again(now);
            waiting.changed(before, partition.waiting());
        }
    }

    /// Nothing more of `these` is to be started.
    pub(crate) fn close(&mut self, these: &These) {
        for (topic, number) in these {
            self.change(topic, *number, |partition| partition.close());
        }
    }

    /// How many deliveries of `these` are out.
    pub(crate) fn out(&self, these: &These) -> usize {
        let found = these.iter().filter_map(|(topic, number)| self.get(topic, *number));
        found.map(|partition| partition.out().messages).sum()
    }

    /// Whether a commit of one of `these` waits for its answer.
    pub(crate) fn is_committing(&self, these: &These) -> bool {
        these.iter().any(|(topic, number)| self.get(topic, *number).is_some_and(Partition::is_committing))
    }

    pub(crate) fn get(&self, topic: &str, partition: i32) -> Option<&Partition> {
        self.partitions.get(topic)?.get(&partition)
    }

    /// What may be committed of all partitions now.
    pub(crate) fn commit(&mut self, now: Duration, every: Duration) -> Vec<Due> {
        self.iter_mut().filter_map(|partition| partition.commit(now, every)).collect()
    }

    /// What is to be committed of `these` before they are given up.
    pub(crate) fn last_commit(&mut self, these: &These, now: Duration) -> Vec<Due> {
        let mut due = Vec::new();
        for (topic, number) in these {
            due.extend(self.change(topic, *number, |partition| partition.last_commit(now)).flatten());
        }
        due
    }

    /// Notes how the commit of `next` ended, unless its epoch has.
    pub(crate) fn committed(
        &mut self,
        at: &TopicPartition,
        epoch: Epoch,
        next: NextOffset,
        ok: bool,
        retry_at: Duration,
    ) {
        if let Some(partition) = self.live(at, epoch) {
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
    fn partitions_take_turns_where_there_is_room_for_one() {
        let [one, many] = [1, 100].map(|messages| Amount { messages, bytes: 1 });
        let mut ledger = Ledger::new(WayBack::new(std::sync::mpsc::channel().0), one, many);
        (0..2).for_each(|partition| ledger.assign("t", partition, Start::Checked));
        for offset in 0..8 {
            let position = Position::in_log("t", offset % 2, offset.into());
            ledger.receive("t", Delivery::new(position, None), Duration::ZERO);
        }
        for partition in [0, 1, 0, 1] {
            let Incoming { delivery, ack, .. } = ledger.hand_out(many).pop().unwrap();
            assert_eq!((delivery.position().partition(), ledger.hand_out(many).len()), (Some(partition), 0));
            ack.settle();
            ledger.note_settled();
        }
    }
}
