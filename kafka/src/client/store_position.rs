//! Carries out the worker's rule for a store that has lost writes, which `worker/rewind` in `einmal` describes. This
//! module drains the partitions, begins their new epochs, and puts their records into the commits.
//!
//! Invariant: A consumer does not go on past messages that a restore has lost, unless that is confirmed.
//! Tested by `restore_stops_the_consumer_and_the_printed_command_repairs_it`.

use std::sync::Arc;
use std::time::Duration;

use einmal::__private::{CheckProgress, CommitRecord};

use crate::client::commit::{CommitJob, OffsetCommit};
use crate::client::start_offset::RETRY_AFTER;
use crate::client::state::{ConsumerState, now};
use crate::client::topic_ids::TopicIds;
use crate::offsets::partition::{Partition, StartCheck};
use crate::source::{Epoch, TopicPartition};

impl ConsumerState {
    /// Ends all epochs once their handlers have finished, if the store has met another server. This does not block,
    /// because a handler can run for longer than the group waits for a poll.
    pub(crate) fn drain_for_rewind(&mut self) {
        if self.stopping || !self.rewind.is_draining() {
            return;
        }
        let all = self.ledger.all();
        self.stop_dispatch(&all);
        if self.ledger.in_flight(&all) > 0 && !self.rewind.is_drain_overdue() {
            return;
        }
        let restart = |partition: &Partition| (Arc::clone(&partition.tp), partition.first_unsettled());
        for (tp, offset) in Vec::from_iter(self.ledger.iter().map(restart)) {
            self.ledger.restart_at(&tp, offset, StartCheck::Unchecked { retry_at: Duration::ZERO });
        }
        self.rewind.end_drain();
    }

    /// Advances the partitions that are being compared with the store.
    pub(crate) fn compare_with_store(&mut self, now: Duration) {
        let mut lookups = Vec::new();
        let mut restarts = Vec::new();
        for partition in self.ledger.iter_mut() {
            let is_due = match partition.start {
                StartCheck::Comparing => true,
                StartCheck::NeedsLogStart { retry_at } => now >= retry_at,
                _ => false,
            };
            let Some(tracked) = partition.tracked.as_ref().filter(|_| is_due) else { continue };
            match tracked.progress() {
                CheckProgress::Waiting => {}
                // It would fail the lookup for all partitions.
                CheckProgress::NeedsLogStart if !partition.has_leader => {}
                CheckProgress::NeedsLogStart => {
                    partition.start = StartCheck::LookingUp;
                    lookups.push((Arc::clone(&partition.tp), partition.epoch));
                }
                CheckProgress::Passed { offset, settled_before } => {
                    partition.history.record_settled(settled_before, []);
                    match offset {
                        Some(_) if offset != partition.start_offset() => {
                            restarts.push((Arc::clone(&partition.tp), offset));
                        }
                        _ => partition.start = StartCheck::Checked,
                    }
                }
            }
        }
        for (tp, offset) in restarts {
            self.ledger.restart_at(&tp, offset, StartCheck::Checked);
        }
        if let Some(committer) = self.committer.as_ref().filter(|_| !lookups.is_empty()) {
            let _ = committer.send(CommitJob::LookUpLogStart(lookups));
        }
        self.end_check();
    }

    /// Records the result of the lookup of a log's start, which is `None` if that has failed.
    pub(crate) fn found_log_start(&mut self, tp: &TopicPartition, epoch: Epoch, log_start: Option<i64>) {
        let Some(partition) = self.ledger.live(tp, epoch) else { return };
        partition.start = match partition.tracked.as_ref().zip(log_start) {
            Some((tracked, log_start)) => {
                tracked.set_log_start(log_start);
                StartCheck::Comparing
            }
            None => StartCheck::NeedsLogStart { retry_at: now() + RETRY_AFTER },
        };
    }

    fn end_check(&self) {
        // A broker without topic IDs leaves an idle partition unchecked, unless its commit has a record.
        let is_done = |partition: &Partition| match partition.start {
            StartCheck::Found(_) => partition.is_new(),
            ref start => *start == StartCheck::Checked,
        };
        // A consumer that is still joining has checked nothing.
        let has_joined = self.membership.is_steady() || !self.ledger.is_empty();
        if has_joined && self.ledger.iter().all(is_done) {
            self.rewind.end_check();
        }
    }

    /// Requests a commit for each partition that is rewound, or whose record has changed.
    pub(crate) fn request_record_commits(&mut self) {
        for partition in self.ledger.iter_mut() {
            report_progress(partition, &self.topic_ids);
            let Some(offset) = partition.tracked.as_ref().and_then(|tracked| tracked.due_commit()) else {
                continue;
            };
            partition.request_commit(offset);
            if self.stopping {
                partition.allow_commit_now();
            }
        }
    }

    /// Returns the record that `commit` carries.
    pub(crate) fn record_for(&self, commit: &OffsetCommit) -> Option<CommitRecord> {
        let partition = self.ledger.get(&commit.tp.topic, commit.tp.partition)?;
        report_progress(partition, &self.topic_ids);
        partition.tracked.as_ref()?.prepare_commit(commit.next.get())
    }

    /// Records a confirmed commit.
    pub(crate) fn confirm_commit(
        &mut self,
        tp: &TopicPartition,
        epoch: Epoch,
        next: i64,
        record: Option<CommitRecord>,
    ) {
        let Some(partition) = self.ledger.live(tp, epoch) else { return };
        if let Some(tracked) = &partition.tracked {
            tracked.confirm_commit(next, record);
        }
        let earliest_reread = record.and_then(|record| record.earliest_reread());
        partition.history.forget_ignored_before(earliest_reread.map_or(next, |earliest| earliest.min(next)));
    }
}

fn report_progress(partition: &Partition, topic_ids: &TopicIds) {
    let Some(tracked) = partition.tracked.as_ref().filter(|_| partition.start == StartCheck::Checked) else {
        return;
    };
    let topic = &partition.tp.topic;
    tracked.set_log(&topic_ids.log_name(topic, topic_ids.id(topic)));
    if let Some(dispatched) = partition.dispatched() {
        tracked.observe_dispatch(dispatched.start, dispatched.end);
    }
}
