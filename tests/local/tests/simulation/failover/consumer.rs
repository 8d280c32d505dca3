//! A process's member of the consumer group. It drives [`Rewind`] in the same way as the Kafka adapter's poll loop.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::__private::{CheckProgress, CommitRecord, Deployment, Rewind, TrackedPartition, settled_before};
use einmal::worker::{Ack, Assignment, Incoming, Worker};
use einmal::{Delivery, Position};
use tokio::sync::mpsc;

use super::broker::{Commit, PARTITIONS, TOPIC};
use super::{Run, checks};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A revocation waits this long for deliveries in flight, and as long again for its commit.
const REVOKE_LIMIT: Duration = Duration::from_secs(10);
const COMMIT_INTERVAL: Duration = Duration::from_millis(300);

/// The deliveries of one epoch.
#[derive(Default)]
struct Deliveries {
    unsettled: BTreeSet<i64>,
    settled: BTreeSet<i64>,
    in_flight: usize,
    /// Whether the worker has dropped a delivery without settling it.
    has_dropped: bool,
}

pub(super) struct OffsetAck {
    deliveries: Arc<Mutex<Deliveries>>,
    offset: i64,
}

impl Ack for OffsetAck {
    fn settle(self) {
        let mut deliveries = self.deliveries.lock().unwrap();
        deliveries.unsettled.remove(&self.offset);
        deliveries.settled.insert(self.offset);
    }
}

impl Drop for OffsetAck {
    fn drop(&mut self) {
        let mut deliveries = self.deliveries.lock().unwrap();
        deliveries.in_flight -= 1;
        deliveries.has_dropped |= deliveries.unsettled.contains(&self.offset);
    }
}

#[derive(Default)]
struct Epoch {
    assignment: Assignment,
    deliveries: Arc<Mutex<Deliveries>>,
    /// The server that was the primary when the check was requested.
    checked_on: Option<usize>,
    /// The next offset to dispatch. It is `None` until the check has passed.
    next: Option<i64>,
    first_read: Option<i64>,
    committed: Option<i64>,
}

impl Epoch {
    fn in_flight(&self) -> usize {
        self.deliveries.lock().unwrap().in_flight
    }

    /// Returns the first unsettled offset, if that is not committed yet.
    fn uncommitted(&self) -> Option<i64> {
        let first_read = self.first_read?;
        let offset = self.deliveries.lock().unwrap().unsettled.first().copied().or(self.next)?;
        (offset > first_read && Some(offset) != self.committed).then_some(offset)
    }
}

impl Drop for Epoch {
    fn drop(&mut self) {
        self.assignment.closing.cancel();
        self.assignment.lost.cancel();
    }
}

/// A commit on its way to the broker.
struct SentCommit {
    commit: Commit,
    record: Option<CommitRecord>,
    arrives_at: Duration,
    /// The assignment of its epoch.
    assignment: Assignment,
}

/// One assignment of a partition.
struct Owned {
    generation: u64,
    tracked: TrackedPartition,
    epoch: Epoch,
    /// The offsets that count as settled before this epoch: all below the first value, and those of the set.
    settled: (i64, BTreeSet<i64>),
    sent: Option<SentCommit>,
    commit_at: Duration,
    revoked_at: Option<Duration>,
    /// When this member finds out that the group has taken the partition from it.
    notices_loss_at: Option<Duration>,
}

pub(super) struct Consumer {
    run: Arc<Run>,
    name: String,
    rewind: Rewind,
    log: &'static str,
    sender: mpsc::Sender<Incoming<OffsetAck>>,
    owned: BTreeMap<usize, Owned>,
    pub(super) is_closing: bool,
}

impl Consumer {
    pub(super) fn new(
        run: &Arc<Run>,
        name: &str,
        worker: &Worker,
    ) -> (Self, mpsc::Receiver<Incoming<OffsetAck>>) {
        let log = if run.setup.has_topic_ids { "topic-id" } else { "cluster/topic" };
        if run.setup.has_topic_ids {
            Deployment::new(worker).observe_log(TOPIC, log);
        }
        let (sender, receiver) = mpsc::channel(64);
        let (run, name, rewind) = (Arc::clone(run), name.to_owned(), Rewind::new(worker));
        (Self { run, name, rewind, log, sender, owned: BTreeMap::new(), is_closing: false }, receiver)
    }

    pub(super) fn has_left(&self) -> bool {
        self.is_closing && self.owned.is_empty()
    }

    pub(super) fn poll(&mut self) {
        self.follow_group();
        self.drain_for_rewind();
        let mut owned = std::mem::take(&mut self.owned);
        for (number, partition) in &mut owned {
            self.receive_response(*number, partition);
            self.check(*number, partition);
            self.dispatch(*number, partition);
            self.commit(partition);
        }
        self.owned = owned;
        if self.owned.values().all(|partition| partition.epoch.next.is_some()) {
            self.rewind.end_check();
        }
    }

    fn follow_group(&mut self) {
        let Self { run, name, rewind, log, owned, is_closing, .. } = self;
        let now = run.now();
        owned.retain(|number, partition| {
            let at_broker = &mut run.broker().partitions[*number];
            let is_lost = at_broker.generation != partition.generation;
            if is_lost {
                let delay = || if run.chance(50) { Duration::ZERO } else { run.millis(0..45_000) };
                if now >= *partition.notices_loss_at.get_or_insert_with(|| now + delay()) {
                    run.log(format_args!("{name} notices the loss of partition {number}"));
                    return false;
                }
            }
            // The Kafka adapter reads a dropped message again, as the next owner does.
            let has_dropped = partition.epoch.deliveries.lock().unwrap().has_dropped && !rewind.is_draining();
            if *is_closing || has_dropped || (at_broker.is_revoked && !is_lost) {
                partition.revoked_at.get_or_insert(now);
                partition.epoch.assignment.closing.cancel();
            }
            let Some(revoked_at) = partition.revoked_at else { return true };
            let epoch = &partition.epoch;
            let is_done = epoch.in_flight() == 0 && epoch.uncommitted().is_none() && partition.sent.is_none();
            if !is_done && now < revoked_at + 2 * REVOKE_LIMIT {
                return true;
            }
            run.log(format_args!("{name} gives up partition {number}"));
            if !is_lost {
                at_broker.remove_owner();
            }
            false
        });
        for number in 0..PARTITIONS {
            let at_broker = &mut run.broker().partitions[number];
            if *is_closing || at_broker.is_owned || owned.contains_key(&number) || !run.chance(20) {
                continue;
            }
            run.log(format_args!("{name} is assigned partition {number}"));
            at_broker.is_owned = true;
            let partition = Owned {
                generation: at_broker.generation,
                tracked: rewind.track(TOPIC, log, number as i32),
                epoch: Epoch::default(),
                settled: Default::default(),
                sent: None,
                commit_at: now,
                revoked_at: None,
                notices_loss_at: None,
            };
            owned.insert(number, partition);
        }
    }

    fn drain_for_rewind(&mut self) {
        if self.is_closing || !self.rewind.is_draining() {
            return;
        }
        self.owned.values().for_each(|partition| partition.epoch.assignment.closing.cancel());
        let is_busy = self.owned.values().any(|partition| partition.epoch.in_flight() > 0);
        if is_busy && !self.rewind.is_drain_overdue() {
            return;
        }
        for partition in self.owned.values_mut() {
            let epoch = std::mem::take(&mut partition.epoch);
            partition.settled.1.append(&mut epoch.deliveries.lock().unwrap().settled);
        }
        self.run.log(format_args!("{} has drained", self.name));
        self.rewind.end_drain();
    }

    fn check(&self, number: usize, partition: &mut Owned) {
        let Owned { tracked, epoch, settled, sent, .. } = partition;
        if epoch.next.is_some() {
            return;
        }
        // The lookup of the group's offset waits for the commit before it.
        if epoch.checked_on.is_none() {
            if sent.is_none() {
                let settled_end = settled.1.last().map_or(0, |last| last + 1).max(settled.0);
                let commit = self.run.broker().partitions[number].group_offset();
                epoch.checked_on = Some(self.run.cluster().latest().number);
                tracked.check(commit, settled_end, true);
            }
            return;
        }
        match tracked.progress() {
            CheckProgress::Waiting => {}
            CheckProgress::NeedsLogStart => tracked.set_log_start(self.run.broker().partitions[number].start),
            CheckProgress::Passed { offset, settled_before } => {
                self.run.log(format_args!("{} reads partition {number} from {offset:?}", self.name));
                settled.0 = settled.0.max(settled_before);
                epoch.next = Some(offset.unwrap_or(0));
            }
        }
    }

    fn dispatch(&self, number: usize, partition: &mut Owned) {
        let Owned { tracked, epoch, settled, .. } = partition;
        let Some(next) = &mut epoch.next else { return };
        let (start, end) = {
            let at_broker = &self.run.broker().partitions[number];
            (at_broker.start, at_broker.end())
        };
        while start.max(*next) < end
            && !epoch.assignment.closing.is_cancelled()
            && !self.rewind.is_draining()
            && let Ok(permit) = self.sender.try_reserve()
        {
            let offset = start.max(*next);
            *next = offset + 1;
            epoch.first_read.get_or_insert(offset);
            let id = self.run.broker().partitions[number].log[usize::try_from(offset).unwrap()];
            checks::on_dispatch(&self.run, id);
            let mut delivery =
                Delivery::new(Position::in_log(TOPIC, number as i32, offset), Some(id.to_string().into()))
                    .with_key(Some(self.run.item(id).ordering_key().into()))
                    .with_headers(vec![("message-id".into(), Some(format!("m{id}").into()))]);
            if offset < settled.0 || settled.1.contains(&offset) {
                delivery = settled_before(delivery);
            }
            let deliveries = &mut *epoch.deliveries.lock().unwrap();
            deliveries.unsettled.insert(offset);
            deliveries.in_flight += 1;
            let ack = OffsetAck { deliveries: Arc::clone(&epoch.deliveries), offset };
            permit.send(Incoming { delivery, assignment: epoch.assignment.clone(), ack });
        }
        if let Some(first) = epoch.first_read {
            tracked.observe_dispatch(first, *next);
        }
    }

    fn commit(&self, partition: &mut Owned) {
        let run = &self.run;
        if partition.sent.is_some() || run.now() < partition.commit_at {
            return;
        }
        let Some(offset) = partition.epoch.uncommitted().or_else(|| partition.tracked.due_commit()) else {
            return;
        };
        let record = partition.tracked.prepare_commit(offset);
        let metadata = Some(record.map(|record| record.to_string()).unwrap_or_default());
        let is_flaky = run.now() < run.broker().is_flaky_until;
        partition.commit_at = run.now() + COMMIT_INTERVAL;
        partition.sent = Some(SentCommit {
            commit: Commit { offset, metadata, checked_on: partition.epoch.checked_on },
            record,
            arrives_at: run.now() + run.millis(0..if is_flaky { 8000 } else { 100 }),
            assignment: partition.epoch.assignment.clone(),
        });
    }

    /// Lets a commit arrive. The broker accepts it even if a drain has ended its epoch meanwhile.
    fn receive_response(&self, number: usize, partition: &mut Owned) {
        let run = &self.run;
        let Some(sent) = partition.sent.take_if(|sent| sent.arrives_at <= run.now()) else { return };
        let SentCommit { commit, record, assignment, .. } = sent;
        let is_flaky = run.now() < run.broker().is_flaky_until;
        if run.broker().partitions[number].generation != partition.generation || (is_flaky && run.chance(30))
        {
            return;
        }
        let offset = commit.offset;
        run.log(format_args!("{} commits {number}/{offset} {:?}", self.name, commit.metadata));
        checks::on_commit(run, number, &commit);
        let at_broker = &mut run.broker().partitions[number];
        at_broker.highest_commit = at_broker.highest_commit.max(offset);
        at_broker.commit = Some(commit);
        if !assignment.lost.is_cancelled() && !(is_flaky && run.chance(30)) {
            partition.epoch.committed = Some(offset);
            partition.tracked.confirm_commit(offset, record);
        }
    }
}

/// The group notices that a member has died.
impl Drop for Consumer {
    fn drop(&mut self) {
        for (number, partition) in &self.owned {
            let Ok(mut broker) = self.run.broker.lock() else { return };
            if broker.partitions[*number].generation == partition.generation {
                broker.partitions[*number].remove_owner();
            }
        }
    }
}
