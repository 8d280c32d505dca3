//! What is on the pretended disk.

use std::collections::{BTreeMap, BTreeSet};

use einmal::claim::Record;
use einmal::{DedupKey, Timestamp};

#[derive(Debug, Default)]
pub(super) struct DiskState {
    pub(super) table: BTreeMap<DedupKey, Record>,
    /// What a crash goes back to.
    pub(super) synced: BTreeMap<DedupKey, Record>,
    /// Keys whose new records wait for their sync.
    pub(super) pending: BTreeSet<DedupKey>,
    pub(super) damaged: BTreeSet<DedupKey>,
    /// Survives everything, as an epoch that is synced at open would see to.
    pub(super) last_fence: u64,
}

/// A decided settle on its way to the disk.
pub(super) type Write = (DedupKey, Record);

impl DiskState {
    /// What a purge may take away.
    pub(super) fn expired(&self, now: Timestamp) -> Vec<DedupKey> {
        let due =
            |(key, record): &(&DedupKey, &Record)| record.is_expired(now) && !self.pending.contains(*key);
        self.table.iter().filter(due).map(|(key, _)| key.clone()).collect()
    }
}
