//! A partitioned log, and the offsets and owners of its consumer group.

use std::time::Duration;

use einmal::__private::{CommitRecord, GroupOffset};

pub(super) const TOPIC: &str = "topic";
pub(super) const PARTITIONS: usize = 2;

#[derive(Default)]
pub(super) struct Broker {
    pub(super) partitions: [Partition; PARTITIONS],
    /// Until this time, commits are late, refused, or lose their responses.
    pub(super) is_flaky_until: Duration,
}

#[derive(Default)]
pub(super) struct Partition {
    /// The item at each offset.
    pub(super) log: Vec<usize>,
    /// The messages before this offset are deleted.
    pub(super) start: i64,
    pub(super) commit: Option<Commit>,
    /// The highest commit since a tool has last set the offset.
    pub(super) highest_commit: i64,
    /// Rises whenever an owner loses the partition. Only the current owner's commits are accepted.
    pub(super) generation: u64,
    pub(super) is_owned: bool,
    /// Whether the owner must give the partition up.
    pub(super) is_revoked: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Commit {
    pub(super) offset: i64,
    /// A tool's commit has none.
    pub(super) metadata: Option<String>,
    /// For the checks: the number of the server that was the primary when the check of this commit's epoch began.
    pub(super) checked_on: Option<usize>,
}

impl Commit {
    /// Returns the saved position that the metadata names.
    pub(super) fn saved(&self) -> Option<i64> {
        self.metadata.as_ref()?.split(['.', '@', ',']).nth(1)?.parse().ok()
    }
}

impl Partition {
    pub(super) const fn end(&self) -> i64 {
        self.log.len() as i64
    }

    pub(super) fn offset(&self) -> i64 {
        self.commit.as_ref().map_or(0, |commit| commit.offset)
    }

    pub(super) fn group_offset(&self) -> Option<GroupOffset> {
        let Commit { offset, metadata, .. } = self.commit.as_ref()?;
        let record = metadata.as_deref().and_then(CommitRecord::parse);
        Some(GroupOffset { offset: *offset, is_own: metadata.is_some(), record })
    }

    pub(super) fn is_being_reread(&self) -> bool {
        self.offset() < self.highest_commit
    }

    pub(super) const fn remove_owner(&mut self) {
        self.generation += 1;
        self.is_owned = false;
        self.is_revoked = false;
    }
}
