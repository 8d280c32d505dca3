//! One sample of the high watermarks, and the group's progress towards them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::clients::{Clients, Offsets, PartitionId, Ranges};
use crate::client::state::now;

/// How long a record that was found is assumed to exist, because compaction can remove it.
const READ_AGAIN_AFTER: Duration = Duration::from_secs(5);

pub(super) struct Sample {
    pub(super) topics: Vec<Arc<str>>,
    /// The partitions that have not passed their end yet.
    behind: BTreeMap<PartitionId, Progress>,
    /// Whether the last check has failed, which a deleted topic would cause permanently.
    has_failed: bool,
}

struct Progress {
    /// The offset at which the group would continue.
    position: i64,
    end: i64,
    /// Set when a record was found between the two. Until then, the log is not read again at the same position.
    blocked_until: Duration,
}

impl Sample {
    pub(super) fn take(clients: &Clients) -> Result<Self, String> {
        let partitions = clients.partitions()?;
        let topics: BTreeSet<_> = partitions.iter().map(|(topic, _)| Arc::clone(topic)).collect();
        // The first update lowers each end to its high watermark.
        let unknown = |id| (id, Progress { position: 0, end: i64::MAX, blocked_until: Duration::ZERO });
        let behind = partitions.into_iter().map(unknown).collect();
        let mut sample = Self { topics: topics.into_iter().collect(), behind, has_failed: false };
        sample.update(clients)?;
        Ok(sample)
    }

    pub(super) fn is_passed(&mut self, clients: &Clients) -> Result<bool, String> {
        let result = self.check(clients);
        self.has_failed = result.is_err();
        result
    }

    fn check(&mut self, clients: &Clients) -> Result<bool, String> {
        if self.has_failed {
            let existing = clients.partitions()?;
            self.behind.retain(|id, _| existing.contains(id));
        }
        let is_advancing = self.update(clients)?;
        if self.behind.is_empty() {
            return Ok(true);
        }
        // Reading would only fetch the group's backlog a second time.
        if is_advancing || self.behind.values().any(|progress| now() < progress.blocked_until) {
            return Ok(false);
        }
        self.has_only_gaps(clients)
    }

    fn partitions(&self) -> Vec<PartitionId> {
        self.behind.keys().cloned().collect()
    }

    /// Removes the partitions that have passed their end. Returns whether one of the others has moved.
    fn update(&mut self, clients: &Clients) -> Result<bool, String> {
        if self.behind.is_empty() {
            return Ok(false);
        }
        let partitions = self.partitions();
        // The offsets are read first, so that a valid one can't be above its high watermark.
        let committed = clients.committed(&partitions)?;
        let starts = clients.log_starts(&partitions)?;
        let high_watermarks = clients.high_watermarks(&partitions)?;
        let mut is_advancing = false;
        for (id, progress) in &mut self.behind {
            let start = offset_of(&starts, id)?;
            let high_watermark = offset_of(&high_watermarks, id)?;
            // The log is shorter if it was truncated, or if its topic was recreated.
            progress.end = progress.end.min(high_watermark);
            // Without an offset within the log, the group starts at the beginning.
            let valid = committed.get(id).copied().filter(|offset| (start..=high_watermark).contains(offset));
            let position = valid.unwrap_or(start);
            if position != progress.position {
                progress.position = position;
                progress.blocked_until = Duration::ZERO;
                is_advancing |= position < progress.end;
            }
        }
        self.behind.retain(|_, progress| progress.position < progress.end);
        Ok(is_advancing)
    }

    /// Returns whether no readable or undecided record is left before any end.
    fn has_only_gaps(&mut self, clients: &Clients) -> Result<bool, String> {
        let readable_ends = clients.readable_ends(&self.partitions())?;
        let mut unread: BTreeMap<Arc<str>, Ranges> = BTreeMap::new();
        for (id, progress) in &self.behind {
            let has_open_transaction = offset_of(&readable_ends, id)? < progress.end;
            if has_open_transaction {
                return Ok(false);
            }
            let (topic, partition) = id;
            unread.entry(Arc::clone(topic)).or_default().insert(*partition, progress.position..progress.end);
        }
        for (topic, ranges) in unread {
            if let Some(partition) = clients.find_record(&topic, ranges)? {
                if let Some(progress) = self.behind.get_mut(&(topic, partition)) {
                    progress.blocked_until = now() + READ_AGAIN_AFTER;
                }
                return Ok(false);
            }
            self.behind.retain(|(other, _), _| *other != topic);
        }
        Ok(true)
    }
}

fn offset_of(offsets: &Offsets, id: &PartitionId) -> Result<i64, String> {
    let (topic, partition) = id;
    offsets.get(id).copied().ok_or_else(|| format!("the broker returned no offset for {topic} [{partition}]"))
}
