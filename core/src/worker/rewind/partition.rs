//! The state of one owned partition: its check, its record, and the position that may be saved. It does no I/O.

use std::time::Duration;

use super::decision::{Action, Decision};
use super::record::CommitRecord;
use crate::clock::Timestamp;

/// A group's committed offset for one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupOffset {
    /// The first offset that is not committed.
    pub offset: i64,
    /// Whether Einmal has committed it in this log. A tool's offset can lie outside the log, so it is never saved.
    pub is_own: bool,
    /// The record in the commit's metadata.
    pub record: Option<CommitRecord>,
}

/// How far the check of a partition has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckProgress {
    /// The store has yet to respond, or the broker has yet to confirm the rewound offset.
    Waiting,
    /// The partition will be reread, but not from below the start of its log.
    NeedsLogStart,
    /// The partition's messages may be dispatched.
    Passed {
        /// Where the epoch begins. It is `None` if the group has no offset, and nothing has been read.
        offset: Option<i64>,
        /// The messages below this offset must be marked as [settled before](crate::__private::settled_before).
        settled_before: i64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// No check of this epoch has been requested.
    Unchecked,
    /// The store must be read.
    Comparing,
    /// The record is valid only with a commit of `from`, so it replaces the old one only when the broker confirms that.
    Rewinding {
        record: CommitRecord,
        from: i64,
        is_lost: bool,
        knows_log_start: bool,
    },
    Running,
}

#[derive(Debug)]
pub(super) struct Partition {
    pub(super) source: String,
    pub(super) log: String,
    pub(super) number: i32,
    pub(super) stage: Stage,
    /// A read of the store applies to this partition only if it began after this version of the table.
    pub(super) version: u64,
    /// It is `None` until a commit or a read of the store has supplied it.
    pub(super) record: Option<CommitRecord>,
    /// Whether the record has been compared with the store. Outside `Enforce`, messages don't wait for that.
    pub(super) is_compared: bool,
    /// Whether the adapter has given the partition up. It stays only for its last save.
    pub(super) is_released: bool,
    pub(super) commit: Option<GroupOffset>,
    /// The offset at which the epoch began.
    start: Option<i64>,
    /// The end of the messages that were dispatched outside `Enforce`, and so may have no outcomes.
    unenforced_end: i64,
    was_enforced: bool,
    settled_before: i64,
    /// The offset below which all messages were settled on the epoch's server, or were checked against it.
    savable: Option<i64>,
    last_saved: Option<i64>,
    /// The time at which a store with late syncs has `last_saved` on its disk.
    synced_at: Option<Duration>,
}

impl Partition {
    pub(super) fn new(source: &str, log: &str, number: i32) -> Self {
        Self {
            source: source.to_owned(),
            log: log.to_owned(),
            number,
            stage: Stage::Unchecked,
            version: 0,
            record: None,
            is_compared: false,
            is_released: false,
            commit: None,
            start: None,
            unenforced_end: 0,
            was_enforced: true,
            settled_before: 0,
            savable: None,
            last_saved: None,
            synced_at: None,
        }
    }

    /// Returns the group's offset, or else the first offset that was read.
    pub(super) fn offset(&self) -> i64 {
        self.commit.map(|commit| commit.offset).or(self.start).unwrap_or(0)
    }

    /// Ends the epoch. The record stays, because it can be newer than the one in the last commit.
    pub(super) const fn end_epoch(&mut self) {
        self.stage = Stage::Unchecked;
        self.savable = None;
        self.last_saved = None;
        self.synced_at = None;
    }

    pub(super) fn begin_check(&mut self, commit: Option<GroupOffset>, settled_end: i64, now: Timestamp) {
        self.end_epoch();
        self.stage = Stage::Comparing;
        self.is_compared = false;
        self.start = commit.or(self.commit).map(|commit| commit.offset).or(self.start);
        self.commit = commit;
        let committed_until = commit.and_then(|commit| commit.record).map_or(0, |record| record.until);
        // The adapter knows exactly which messages it has settled itself, so only an inherited `until` marks any.
        if self.record.is_none() {
            self.record = commit.and_then(|commit| commit.record);
            self.settled_before = self.settled_before.max(committed_until);
        }
        let has_uncommitted = settled_end > self.offset();
        if let Some(record) = &mut self.record {
            record.limit_time(now);
            // The broker can have a rewound commit that it has not confirmed.
            record.until = record.until.max(committed_until);
            if has_uncommitted {
                record.until = record.until.max(settled_end);
            }
        }
    }

    /// Lets the partition go on at its commit.
    pub(super) fn pass(&mut self) {
        self.stage = Stage::Running;
        // The commit may be that of another owner on another server, unless it has this epoch's server.
        let server = |record: Option<CommitRecord>| record.and_then(|record| record.server);
        let commit =
            self.commit.filter(|commit| commit.is_own && server(commit.record) == server(self.record));
        self.savable = self.savable.or(commit.map(|commit| commit.offset));
    }

    /// Applies a decision that does not stop the consumer. The store has `position`.
    pub(super) fn apply(&mut self, decision: &Decision, position: Option<i64>) {
        let mut record = decision.record;
        record.floor = record.floor.max(self.unenforced_end);
        self.is_compared = true;
        if position < self.last_saved {
            self.last_saved = None;
            self.synced_at = None;
        }
        if let Action::Reread { from } = decision.action {
            self.settled_before = self.settled_before.max(self.offset());
            self.stage = Stage::Rewinding { record, from, is_lost: decision.is_lost, knows_log_start: false };
            return;
        }
        self.record = Some(record);
        if self.stage == Stage::Comparing {
            self.pass();
        }
    }

    pub(super) const fn progress(&self) -> CheckProgress {
        match self.stage {
            Stage::Running => {
                CheckProgress::Passed { offset: self.start, settled_before: self.settled_before }
            }
            Stage::Rewinding { knows_log_start: false, .. } => CheckProgress::NeedsLogStart,
            Stage::Unchecked | Stage::Comparing | Stage::Rewinding { .. } => CheckProgress::Waiting,
        }
    }

    /// Has the position 0 saved. Otherwise a backup from before the first message would have nothing to compare.
    pub(super) const fn start_at_beginning(&mut self) {
        self.savable = Some(0);
    }

    /// The epoch has read from `first`, and has dispatched the messages below `end`.
    pub(super) fn observe_dispatch(&mut self, first: i64, end: i64, is_enforced: bool) {
        if self.stage != Stage::Running {
            return;
        }
        // Without a usable offset, the client has chosen where to start.
        if self.start.is_none_or(|start| first < start) {
            self.start = Some(first);
            self.commit = None;
            self.settled_before = 0;
            self.savable = self.savable.filter(|savable| *savable <= first);
            if let Some(record) = &mut self.record {
                record.lower_to(first);
                record.floor = first;
                record.until = 0;
            }
        }
        // The mode may have changed at any time since the previous call.
        if !std::mem::replace(&mut self.was_enforced, is_enforced) || !is_enforced {
            self.unenforced_end = self.unenforced_end.max(end);
        }
        if let Some(record) = &mut self.record {
            record.floor = record.floor.max(self.unenforced_end);
        }
    }

    /// Continues under another name of the same log, for which the store has no position yet.
    pub(super) fn rename_log(&mut self, log: &str) {
        log.clone_into(&mut self.log);
        self.record = None;
        self.is_compared = false;
        self.last_saved = None;
        self.synced_at = None;
    }

    /// Returns the record that a commit of `offset` would carry.
    pub(super) const fn record_at(&self, offset: i64) -> Option<CommitRecord> {
        match self.stage {
            Stage::Rewinding { record, from, knows_log_start: true, .. } if from == offset => Some(record),
            _ => self.record,
        }
    }

    /// Returns the offset that must be committed although nothing was settled. `record` is what a commit of the group's
    /// offset would carry.
    pub(super) fn due_commit(&self, record: Option<CommitRecord>) -> Option<i64> {
        match self.stage {
            Stage::Rewinding { from, knows_log_start: true, .. } => Some(from),
            Stage::Running if record.is_some() => {
                let commit = self.commit.filter(|commit| commit.is_own && commit.record != record)?;
                Some(commit.offset)
            }
            _ => None,
        }
    }

    pub(super) fn prepare_commit(&mut self, offset: i64, now: Timestamp) {
        let previous = self.offset();
        if let Some(record) = self.record.as_mut().filter(|_| self.stage == Stage::Running) {
            record.advance(previous, offset, now);
        }
    }

    pub(super) fn confirm_commit(&mut self, offset: i64, sent: Option<CommitRecord>) {
        if let Stage::Rewinding { record, from, knows_log_start: true, .. } = self.stage
            && from == offset
        {
            self.stage = Stage::Running;
            self.record = Some(record);
            self.start = Some(from);
        }
        if self.stage == Stage::Running {
            self.commit = Some(GroupOffset { offset, is_own: true, record: sent });
            self.savable = Some(offset);
        }
    }

    pub(super) fn unsaved(&self) -> Option<i64> {
        self.savable.filter(|_| self.stage == Stage::Running && self.savable != self.last_saved)
    }

    pub(super) const fn record_save(&mut self, offset: i64, synced_at: Duration) {
        self.last_saved = Some(offset);
        self.synced_at = Some(synced_at);
    }

    /// Puts the last save into the record, once a crash of the store would not lose it.
    pub(super) fn observe_sync(&mut self, now: Duration) {
        if self.synced_at.take_if(|at| *at <= now).is_some()
            && let Some((record, saved)) = self.record.as_mut().zip(self.last_saved)
        {
            record.saved = record.saved.max(saved);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "7.40@a,0,0,0,0";
    const REWOUND: &str = "7.25@b,0,0,0,0,50";

    fn check(partition: &mut Partition, offset: i64, record: &str) {
        let commit = GroupOffset { offset, is_own: true, record: CommitRecord::parse(record) };
        partition.begin_check(Some(commit), 0, Timestamp::MIN);
    }

    /// Returns a partition that has been told to go back from 50 to 25.
    fn rewinding() -> Partition {
        let mut partition = Partition::new("topic", "log", 0);
        check(&mut partition, 50, OLD);
        let record = CommitRecord::parse(REWOUND).unwrap();
        let decision = Decision { action: Action::Reread { from: 25 }, record, is_lost: true, gap: None };
        partition.apply(&decision, Some(25));
        partition.stage = Stage::Rewinding { record, from: 25, is_lost: true, knows_log_start: true };
        partition
    }

    #[test]
    fn rewound_record_goes_only_with_the_rewound_offset() {
        let mut partition = rewinding();
        assert_eq!(
            [25, 51].map(|offset| partition.record_at(offset)),
            [REWOUND, OLD].map(CommitRecord::parse)
        );
        partition.confirm_commit(51, CommitRecord::parse(OLD));
        assert_eq!((partition.progress(), partition.unsaved()), (CheckProgress::Waiting, None));
        partition.confirm_commit(25, CommitRecord::parse(REWOUND));
        assert_eq!(partition.progress(), CheckProgress::Passed { offset: Some(25), settled_before: 50 });
    }

    #[test]
    fn end_of_a_reread_survives_a_failover_before_its_commit_is_confirmed() {
        let mut partition = rewinding();
        partition.end_epoch();
        check(&mut partition, 25, REWOUND);
        assert_eq!(partition.record.unwrap().until, 50);
    }

    #[test]
    fn offset_beyond_the_end_of_the_log_marks_no_message() {
        let mut partition = Partition::new("topic", "log", 0);
        check(&mut partition, 1000, OLD);
        partition.pass();
        assert_eq!(partition.progress(), CheckProgress::Passed { offset: Some(1000), settled_before: 0 });
        partition.observe_dispatch(10, 11, true);
        assert_eq!((partition.record.unwrap().saved, partition.unsaved()), (10, None));
    }
}
