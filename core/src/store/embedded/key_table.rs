//! Keys in memory: live claims, and keys whose write is on its way to the disk.
//!
//! Whatever is not here is on the disk, durable. A key's shard is locked over look-up, decision and change,
//! a read of the disk included, so that of two claims for one key the second sees the first.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

use super::journal::Slot;
use crate::claim::Record;
use crate::clock::Timestamp;
use crate::message::id::{DedupKey, KeyMap};

/// A power of two, many times the threads that a process has.
const SHARDS: usize = 64;

#[derive(Debug)]
pub(super) struct TableEntry {
    /// As everyone sees it. While a write is on its way this is still the record before it.
    pub(super) record: Record,
    /// The disk has a record of this key, this one or an older one, whose result has so many parts.
    pub(super) on_disk: Option<u8>,
    /// Where it is noted that the handler runs.
    pub(super) slot: Option<Slot>,
    pub(super) write: Option<Waiters>,
}

/// Those who wait for a key's write to end, well or badly. Dropped, it wakes them.
#[derive(Debug, Default)]
pub(super) struct Waiters(Vec<oneshot::Sender<()>>);

impl Waiters {
    pub(super) fn join(&mut self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        // Those who have gone again need no place.
        self.0.retain(|sender| !sender.is_closed());
        self.0.push(sender);
        receiver
    }
}

pub(super) type Shard = KeyMap<TableEntry>;

#[derive(Debug)]
pub(super) struct KeyTable {
    shards: Vec<Mutex<Shard>>,
    /// Stands in for a shard that is not there, which does not happen.
    spare: Mutex<Shard>,
}

impl KeyTable {
    pub(super) fn new() -> Self {
        let shards = std::iter::repeat_with(Mutex::default).take(SHARDS).collect();
        Self { shards, spare: Mutex::default() }
    }

    pub(super) fn lock(&self, key: &DedupKey) -> MutexGuard<'_, Shard> {
        // The middle of the hash: a shard's own places are chosen by both its ends.
        let index = usize::try_from((key.hash() >> 32) % SHARDS as u64).unwrap_or_default();
        lock(self.shards.get(index).unwrap_or(&self.spare))
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = MutexGuard<'_, Shard>> {
        self.shards.iter().map(lock)
    }

    /// At most `limit` keys with no write on its way that `predicate` wants.
    pub(super) fn find(&self, limit: usize, predicate: impl Fn(&Record) -> bool) -> Vec<(DedupKey, Record)> {
        let mut found = Vec::new();
        for shard in self.shards() {
            let matching = shard.iter().filter(|(_, entry)| entry.write.is_none() && predicate(&entry.record));
            found.extend(
                matching.take(limit - found.len()).map(|(key, entry)| (key.clone(), entry.record.clone())),
            );
            if found.len() == limit {
                break;
            }
        }
        found
    }

    pub(super) fn expired(&self, limit: usize, now: Timestamp) -> Vec<DedupKey> {
        self.find(limit, |record| record.is_expired(now)).into_iter().map(|(key, _)| key).collect()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Nothing panics between two changes that belong together.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
