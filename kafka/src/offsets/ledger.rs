//! The table of currently assigned partitions. It dispatches their messages fairly, and passes acks and commit
//! results to the right [`Epoch`], which is one uninterrupted assignment of a partition.
//!
//! Each partition has a quota of deliveries in flight and of waiting messages. Without quotas, the messages behind
//! one stuck message would fill the worker, and a backlog would be processed one partition at a time. Blocked
//! partitions release what they hold of both, so that any number of them leaves capacity for the others.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use einmal::__private::BatchNeeds;
use einmal::__private::quota::{Amount, Quota};
use einmal::Delivery;
use einmal::worker::{Ack, Incoming, WorkerConfig};
use tokio::sync::oneshot;

use crate::client::commit::OffsetCommit;
use crate::names;
use crate::offsets::NextOffset;
use crate::offsets::batches::PartitionBatches;
use crate::offsets::partition::{Partition, StartCheck};
use crate::offsets::sharing::Sharing;
use crate::source::{AckSender, DeliveryRef, Epoch, KafkaAck, Settlement, TopicPartition};

/// A list of topic names and partition numbers.
pub(crate) type PartitionList = [(String, i32)];

#[derive(Debug)]
pub(crate) struct Ledger {
    partitions: BTreeMap<Arc<str>, BTreeMap<i32, Partition>>,
    last_epoch: Epoch,
    acks: AckSender,
    /// The settings that limit the deliveries in flight, unless this is a custom consumer loop.
    worker: Option<WorkerConfig>,
    batches: Option<PartitionBatches>,
    /// The received messages that wait to be dispatched.
    waiting: Quota,
    waiting_limit: Amount,
    /// The time of the last maintenance, which is precise enough to tell slow partitions.
    now: Duration,
    /// The round-robin counter that selects the first partition to dispatch from.
    turn: usize,
}

impl Ledger {
    pub(crate) fn new(acks: AckSender, worker: Option<WorkerConfig>, waiting_limit: Amount) -> Self {
        Self {
            partitions: BTreeMap::new(),
            last_epoch: Epoch(0),
            acks,
            worker,
            batches: None,
            waiting: Quota::new(waiting_limit),
            waiting_limit,
            now: Duration::ZERO,
            turn: 0,
        }
    }

    pub(crate) fn with_batches(mut self, needs: Option<BatchNeeds>) -> Self {
        let needs = needs.filter(|needs| needs.is_per_partition);
        self.batches = needs.zip(self.worker).map(|(needs, worker)| PartitionBatches::new(needs, worker));
        self
    }

    /// Adds an assigned partition and starts a new epoch for it.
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

    /// Begins a new epoch for a partition that stays assigned. The client keeps a paused partition paused, so the new
    /// epoch inherits that state.
    pub(crate) fn restart_epoch(&mut self, topic: &str, partition: i32, start: StartCheck) {
        let Some(paused) = self.get(topic, partition).map(Partition::is_paused) else { return };
        self.assign(topic, partition, start);
        self.update_partition(topic, partition, |partition| partition.set_paused(paused));
    }

    /// Like [`restart_epoch`](Self::restart_epoch), but retains the history, and reads from `offset` if there is one.
    pub(crate) fn restart_at(&mut self, tp: &TopicPartition, offset: Option<i64>, start: StartCheck) {
        let Some(history) = self.update_partition(&tp.topic, tp.partition, Partition::take_history) else {
            return;
        };
        self.restart_epoch(&tp.topic, tp.partition, start);
        self.update_partition(&tp.topic, tp.partition, |partition| {
            (partition.history, partition.tracked) = history;
            offset.inspect(|offset| partition.start_at(*offset));
        });
    }

    /// Ends the partition's epoch. Settling its deliveries in flight no longer has any effect.
    pub(crate) fn end(&mut self, topic: &str, partition: i32) {
        let Some(topic_partitions) = self.partitions.get_mut(topic) else { return };
        if let Some(old) = topic_partitions.remove(&partition) {
            old.mark_lost();
            self.waiting.changed(old.waiting(), Amount::default());
        }
        if topic_partitions.is_empty() {
            self.partitions.remove(topic);
        }
    }

    /// Ends the epochs of all partitions.
    pub(crate) fn end_all(&mut self) {
        for (_, partition) in std::mem::take(&mut self.partitions).into_values().flatten() {
            partition.mark_lost();
        }
        self.waiting.changed(self.waiting.used(), Amount::default());
    }

    /// Returns all assigned partitions.
    pub(crate) fn all(&self) -> Vec<(String, i32)> {
        self.iter().map(|partition| (partition.tp.topic.to_string(), partition.tp.partition)).collect()
    }

    /// Returns how many partitions of `topic` are assigned.
    pub(crate) fn assigned_count(&self, topic: &str) -> usize {
        self.partitions.get(topic).map_or(0, BTreeMap::len)
    }

    /// Returns the shared topic name, if the partition is assigned.
    pub(crate) fn topic(&self, topic: &str, partition: i32) -> Option<Arc<str>> {
        let (name, partitions) = self.partitions.get_key_value(topic)?;
        partitions.contains_key(&partition).then(|| name.clone())
    }

    /// Adds a received message to its partition's backlog, if the partition is assigned.
    pub(crate) fn receive(&mut self, topic: &str, delivery: Delivery, now: Duration) {
        let Some(number) = delivery.position().partition() else { return };
        let received = self.update_partition(topic, number, |partition| partition.receive(delivery, now));
        if let Some(Err(delivery)) = received {
            // The log was truncated, recreated or rewound, so old offsets may now name other messages. Start a new
            // epoch, in which the deliveries of the old one can't be settled.
            tracing::warn!(position = %delivery.position(), "offsets went backwards: offset tracking restarts for this partition");
            let checked =
                self.get(topic, number).is_some_and(|partition| partition.start == StartCheck::Checked);
            self.restart_epoch(
                topic,
                number,
                if checked { StartCheck::Reset } else { StartCheck::Unchecked { retry_at: now } },
            );
            self.update_partition(topic, number, |partition| partition.receive(delivery, now));
        }
    }

    /// Dispatches waiting messages round-robin, within each partition's quota, until `capacity` is used up.
    /// Offloaded content goes to the worker directly, and so needs none of `capacity`.
    pub(crate) fn dispatch(&mut self, mut capacity: Amount) -> Vec<Incoming<KafkaAck>> {
        let count = self.partition_count();
        let mut sharing = self.sharing();
        let mut dispatched = Vec::new();
        let Self { partitions, waiting, turn, now, batches, .. } = self;
        let all = partitions.values_mut().flat_map(BTreeMap::values_mut);
        let mut all: VecDeque<_> = all.filter(|partition| partition.waiting().messages > 0).collect();
        all.rotate_left(*turn % all.len().max(1));
        let mut any_served = false;
        while let Some(partition) = all.pop_front() {
            let before = (partition.in_flight(), partition.waiting());
            if !sharing.may_load(partition) {
                // The worker itself reports the limits of a single partition.
                if let Some(batches) = batches.as_mut().filter(|_| count > 1) {
                    batches.record_refusal(partition, count);
                }
                continue;
            }
            if !partition.restore(*now) {
                if capacity.is_used_up() || sharing.is_held_back(partition) {
                    continue;
                }
                let Some(incoming) = partition.dispatch(*now) else { continue };
                // The store would not recognize it, and the handler could now decide otherwise, out of order.
                if incoming
                    .delivery
                    .position()
                    .offset()
                    .is_some_and(|offset| partition.history.was_ignored(offset))
                {
                    incoming.ack.settle();
                } else {
                    capacity = capacity - Amount::of_one(incoming.delivery.size());
                    dispatched.push(incoming);
                }
            }
            sharing.take(partition, partition.in_flight() - before.0);
            waiting.changed(before.1, partition.waiting());
            all.push_back(partition);
            any_served = true;
        }
        self.acks.set_crowded(sharing.is_crowded());
        // Rotate the first partition, so that all get a turn even if there is only capacity for one message.
        *turn = turn.wrapping_add(usize::from(any_served));
        dispatched
    }

    fn partition_count(&self) -> usize {
        self.partitions.values().map(BTreeMap::len).sum()
    }

    fn sharing(&self) -> Sharing {
        let Some((worker, batches)) = self.worker.zip(self.batches.as_ref()) else {
            return Sharing::new(self.worker, None, self.iter());
        };
        let (limits, per_partition) = batches.divide(self.partition_count());
        Sharing::new(Some(WorkerConfig { limits, ..worker }), per_partition, self.iter())
    }

    fn has_single_partition(&self) -> bool {
        self.partitions.len() == 1
            && self.partitions.values().all(|topic_partitions| topic_partitions.len() == 1)
    }

    /// Returns whether the backlog can take the partition's next message. An empty backlog always can.
    pub(crate) fn has_capacity_for(&self, partition: &Partition) -> bool {
        let waiting = partition.waiting();
        waiting.messages == 0 || self.waiting.may_take(waiting, self.has_single_partition())
    }

    /// Returns whether the partition's backlog could double, which makes it worth resuming.
    pub(crate) fn has_capacity_to_resume(&self, partition: &Partition) -> bool {
        let waiting = partition.waiting();
        waiting.messages == 0 || self.waiting.may_take(waiting.twice(), self.has_single_partition())
    }

    /// Applies `update` to the partition, if it is assigned, and adjusts the quota to the change.
    fn update_partition<T>(
        &mut self,
        topic: &str,
        partition: i32,
        update: impl FnOnce(&mut Partition) -> T,
    ) -> Option<T> {
        let found = self.partitions.get_mut(topic)?.get_mut(&partition)?;
        let before = found.waiting();
        let result = update(found);
        self.waiting.changed(before, found.waiting());
        Some(result)
    }

    /// Returns the partition, unless `epoch` has ended. Deliveries of an ended epoch belong to the partition's next
    /// owner, and settling them moves no offset.
    pub(crate) fn live(&mut self, tp: &TopicPartition, epoch: Epoch) -> Option<&mut Partition> {
        let partition = self.partitions.get_mut(&tp.topic)?.get_mut(&tp.partition)?;
        (partition.epoch == epoch).then_some(partition)
    }

    /// Records the deliveries that were settled since the last call.
    pub(crate) fn apply_settled(&mut self) {
        for settlement in self.acks.take_settled() {
            self.settled(&settlement);
        }
    }

    /// Applies `update` to the partition of `reference`, unless its epoch has ended.
    fn update_live<T>(
        &mut self,
        reference: &DeliveryRef,
        update: impl FnOnce(&mut Partition) -> T,
    ) -> Option<T> {
        let TopicPartition { topic, partition } = &*reference.tp;
        self.update_partition(topic, *partition, |partition| {
            (partition.epoch == reference.epoch).then(|| update(partition))
        })?
    }

    fn settled(&mut self, Settlement { reference, is_ignored }: &Settlement) {
        let now = self.now;
        let settle = |partition: &mut Partition| {
            partition.settled(reference.offset, now);
            if *is_ignored {
                partition.history.record_ignored(reference.offset);
            }
        };
        if self.update_live(reference, settle).is_none() {
            metrics::counter!(names::STALE_SETTLES).increment(1);
        }
    }

    /// Records that the worker has dropped the content of a delivery.
    pub(crate) fn offloaded(&mut self, reference: &DeliveryRef) {
        self.update_live(reference, |partition| partition.offload(reference.offset));
    }

    /// Records that the worker needs the content of an offloaded delivery.
    pub(crate) fn refetch(&mut self, reference: &DeliveryRef, reply: oneshot::Sender<Delivery>) {
        self.update_live(reference, |partition| partition.offloaded.request(reference.offset, reply));
    }

    /// Records that a delivery was dropped without being settled.
    pub(crate) fn dropped(&mut self, reference: &DeliveryRef, now: Duration, drain_timeout: Duration) {
        self.update_live(reference, |partition| partition.dropped(reference.offset, now, drain_timeout));
    }

    /// Moves [recalled](super::partition) deliveries back to their partition's backlog, once their redelivery is due.
    /// Also limits the blocked partitions together to half of the backlogs' capacity, and divides a cache of the same
    /// size among the partitions that have offloaded deliveries.
    pub(crate) fn maintain(&mut self, now: Duration) {
        self.now = now;
        let sharing = self.sharing();
        let is_held_back =
            |partition: &Partition| !partition.offloaded.is_empty() && sharing.is_held_back(partition);
        let is_blocked = |partition: &Partition| {
            is_held_back(partition) || (partition.is_stalled(now) && !sharing.may_load(partition))
        };
        let share = |count: usize| Amount {
            messages: self.waiting_limit.messages / 2 / count.max(1),
            bytes: self.waiting_limit.bytes / 2 / count.max(1),
        };
        let backlog = share(self.iter().filter(|partition| is_blocked(partition)).count());
        let cache = share(self.iter().filter(|partition| !partition.offloaded.is_empty()).count());
        let backlog = (!self.has_single_partition()).then_some(backlog);
        let Self { partitions, waiting, .. } = self;
        for partition in partitions.values_mut().flat_map(BTreeMap::values_mut) {
            let before = partition.waiting();
            partition.redeliver(now);
            partition.offloaded.limit_cache(cache.bytes);
            partition.plan_fetch(is_held_back(partition), backlog.filter(|_| is_blocked(partition)), now);
            waiting.changed(before, partition.waiting());
        }
    }

    /// Stops dispatching `partitions`.
    pub(crate) fn close(&mut self, partitions: &PartitionList) {
        for (topic, number) in partitions {
            self.update_partition(topic, *number, |partition| partition.close());
        }
    }

    /// Returns the number of deliveries of `partitions` that are in flight.
    pub(crate) fn in_flight(&self, partitions: &PartitionList) -> usize {
        let found = partitions.iter().filter_map(|(topic, number)| self.get(topic, *number));
        found.map(|partition| partition.in_flight().messages).sum()
    }

    /// Returns whether a commit is in flight for any of `partitions`.
    pub(crate) fn is_committing(&self, partitions: &PartitionList) -> bool {
        partitions
            .iter()
            .any(|(topic, number)| self.get(topic, *number).is_some_and(Partition::is_committing))
    }

    pub(crate) fn get(&self, topic: &str, partition: i32) -> Option<&Partition> {
        self.partitions.get(topic)?.get(&partition)
    }

    /// Returns the commits that are due now, and marks them as in flight.
    pub(crate) fn commit(&mut self, now: Duration, interval: Duration) -> Vec<OffsetCommit> {
        self.iter_mut().filter_map(|partition| partition.commit(now, interval)).collect()
    }

    /// Returns the final commits for `partitions` before they are released.
    pub(crate) fn final_commit(&mut self, partitions: &PartitionList, now: Duration) -> Vec<OffsetCommit> {
        let mut due = Vec::new();
        for (topic, number) in partitions {
            due.extend(
                self.update_partition(topic, *number, |partition| partition.final_commit(now)).flatten(),
            );
        }
        due
    }

    /// Records the result of the commit of `next`, unless its epoch has ended.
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

    use super::*;

    #[test]
    fn transaction_marker_does_not_advance_the_commit_of_a_partition_that_is_being_rewound() {
        let any = Amount { messages: 100, bytes: 100 };
        let mut ledger = Ledger::new(AckSender::new(std::sync::mpsc::channel().0), None, any);
        ledger.assign("t", 0, StartCheck::Checked);
        let tp = TopicPartition { topic: "t".into(), partition: 0 };
        ledger.restart_at(&tp, Some(50), StartCheck::Comparing);
        ledger.iter_mut().for_each(|partition| partition.seek_with(|_, _| true));
        ledger.receive("t", Delivery::new(Position::in_log("t", 0, 51), None), Duration::ZERO);
        assert!(ledger.commit(Duration::ZERO, Duration::ZERO).is_empty());
        ledger.iter_mut().for_each(|partition| partition.request_commit(25));
        assert_eq!(ledger.final_commit(&ledger.all(), Duration::ZERO)[0].next.get(), 25);
    }

    #[test]
    fn partitions_take_turns_when_the_worker_has_one_slot() {
        let mut worker = WorkerConfig::default();
        let many = Amount { messages: 100, bytes: 1 };
        worker.limits.deliveries = 1;
        let mut ledger = Ledger::new(AckSender::new(std::sync::mpsc::channel().0), Some(worker), many);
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
