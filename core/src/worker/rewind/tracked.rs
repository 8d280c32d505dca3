//! [`TrackedPartition`], through which an adapter learns where a partition continues, and what its commits carry.

use std::sync::Weak;

use super::decision::{Gap, GapCause};
use super::partition::{CheckProgress, GroupOffset, Partition, Stage};
use super::record::CommitRecord;
use super::{StoreKind, reports};
use crate::store::positions::ReadLog;
use crate::worker::Shared;

/// One assignment of a partition, through the epochs that failovers begin. Dropping it releases the partition.
#[derive(Debug, Default)]
pub struct TrackedPartition {
    pub(super) worker: Weak<Shared>,
    pub(super) id: u64,
}

impl TrackedPartition {
    fn with<T>(&self, apply: impl FnOnce(&Shared, &mut Partition) -> T) -> Option<T> {
        let shared = self.worker.upgrade()?;
        let mut table = shared.partitions.table();
        Some(apply(&shared, table.by_id.get_mut(&self.id)?))
    }

    /// Like [`with`](Self::with), for a change after which the store must be read before it is compared again.
    fn with_new_version(&self, apply: impl FnOnce(&Shared, &mut Partition)) {
        let Some(shared) = self.worker.upgrade() else { return };
        let mut table = shared.partitions.table();
        let version = table.next_version();
        if let Some(partition) = table.by_id.get_mut(&self.id) {
            partition.version = version;
            apply(&shared, partition);
        }
        shared.partitions.changed.notify_one();
    }

    /// Requests the check of a new epoch, given the group's `commit`. `settled_end` follows the highest offset that the
    /// earlier epochs of this assignment have settled. `starts_at_beginning` says where the client starts without a
    /// commit.
    pub fn check(&self, commit: Option<GroupOffset>, settled_end: i64, starts_at_beginning: bool) {
        self.with_new_version(|shared, partition| {
            partition.begin_check(commit, settled_end, shared.flow.clock.wall());
            if commit.is_none() && starts_at_beginning {
                partition.start_at_beginning();
            }
            if !shared.flow.mode.get().is_enforced() || shared.partitions.store_kind() == StoreKind::Volatile
            {
                partition.pass();
            }
        });
    }

    /// Returns how far that check has come.
    #[must_use]
    pub fn progress(&self) -> CheckProgress {
        let passed = CheckProgress::Passed { offset: None, settled_before: 0 };
        self.with(|_, partition| partition.progress()).unwrap_or(passed)
    }

    /// Reports the first offset that the broker still has, which the check [needs](CheckProgress::NeedsLogStart).
    pub fn set_log_start(&self, log_start: i64) {
        let Some(shared) = self.worker.upgrade() else { return };
        let table = &mut *shared.partitions.table();
        let Some(partition) = table.by_id.get_mut(&self.id) else { return };
        let Stage::Rewinding { record, from: wanted, is_lost, knows_log_start: false } = partition.stage
        else {
            return;
        };
        let from = log_start.min(partition.offset()).max(wanted);
        partition.stage = Stage::Rewinding { record, from, is_lost, knows_log_start: true };
        if let Some(gap) = Gap::new(wanted..from, GapCause::Deleted).filter(|_| is_lost) {
            table.reported.report_gap(&shared, partition, &gap);
        }
        reports::log_reread(partition, from, is_lost);
    }

    /// Reports that the epoch has read from the offset `first`, and has dispatched the messages below `end`.
    pub fn observe_dispatch(&self, first: i64, end: i64) {
        self.with(|shared, partition| {
            partition.observe_dispatch(first, end, shared.flow.mode.get().is_enforced())
        });
    }

    /// Reports the name of the log, which changes when a broker gains topic IDs.
    pub fn set_log(&self, log: &str) {
        if self.with(|_, partition| partition.stage == Stage::Running && partition.log != log) == Some(true) {
            self.with_new_version(|_, partition| partition.rename_log(log));
        }
    }

    /// Returns an offset that must be committed unless a later one is due, because it is rewound or its record has
    /// changed.
    #[must_use]
    pub fn due_commit(&self) -> Option<i64> {
        self.with(|shared, partition| {
            let offset = partition.offset();
            let record = outgoing_record(shared, partition, offset);
            partition.due_commit(record)
        })?
    }

    /// Returns the record for a commit of `offset`.
    #[must_use]
    pub fn prepare_commit(&self, offset: i64) -> Option<CommitRecord> {
        self.with(|shared, partition| {
            partition.prepare_commit(offset, shared.flow.clock.wall());
            outgoing_record(shared, partition, offset)
        })?
    }

    /// Reports that the broker has confirmed a commit of the current epoch. The commit of an ended epoch may be from
    /// before a failover, and must not be reported.
    pub fn confirm_commit(&self, offset: i64, record: Option<CommitRecord>) {
        self.with(|shared, partition| {
            let until = partition.commit.and_then(|commit| commit.record).map_or(0, |record| record.until);
            if partition.stage == Stage::Running && (1..=offset).contains(&until) {
                reports::log_end_of_reread(partition, until);
            }
            partition.confirm_commit(offset, record);
            let log = ReadLog { id: partition.log.clone(), subjects: Vec::new() };
            shared.flow.positions.observe_read(&partition.source, log);
            shared.partitions.changed.notify_one();
        });
    }
}

impl Drop for TrackedPartition {
    fn drop(&mut self) {
        let Some(shared) = self.worker.upgrade() else { return };
        let by_id = &mut shared.partitions.table().by_id;
        match by_id.get_mut(&self.id) {
            Some(partition) if partition.unsaved().is_some() => partition.is_released = true,
            _ => drop(by_id.remove(&self.id)),
        }
    }
}

fn outgoing_record(shared: &Shared, partition: &mut Partition, offset: i64) -> Option<CommitRecord> {
    partition.observe_sync(shared.flow.clock.monotonic());
    let record = partition.record_at(offset)?;
    match shared.partitions.store_kind() {
        StoreKind::Server => Some(record),
        StoreKind::Embedded => Some(CommitRecord::short(record.generation, record.saved, None)),
        StoreKind::Volatile => None,
    }
}
