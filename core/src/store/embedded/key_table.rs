//! The in-memory table of active keys: keys that are claimed, and keys that have a write in flight.
//!
//! Any key that is not in this table is durable on disk, or does not exist. A key's shard stays locked while its
//! record is read, checked and changed, even if that takes a disk read. Of two concurrent claims, the second
//! therefore always sees the first.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

use super::chunks::Stored;
use super::journal::Slot;
use crate::claim::Record;
use crate::clock::Timestamp;
use crate::message::id::{DedupKey, KeyMap};

/// The number of shards: a power of two that is much larger than a typical number of threads.
const SHARDS: usize = 64;

#[derive(Debug)]
pub(super) struct TableEntry {
    /// The record that readers see. While a write is in flight, this is still the old record.
    pub(super) record: Record,
    /// `Some` if the key has a record on disk, which may be older.
    pub(super) on_disk: Option<Stored>,
    /// The journal slot with the handler's start marker.
    pub(super) slot: Option<Slot>,
    /// `Some` while the key has a write in flight.
    pub(super) write: Option<Waiters>,
}

/// The callers that wait for a key's write to succeed or fail. Dropping this value wakes them.
#[derive(Debug, Default)]
pub(super) struct Waiters(Vec<oneshot::Sender<()>>);

impl Waiters {
    pub(super) fn join(&mut self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        // Remove waiters that have been cancelled.
        self.0.retain(|sender| !sender.is_closed());
        self.0.push(sender);
        receiver
    }
}

pub(super) type Shard = KeyMap<TableEntry>;

#[derive(Debug)]
pub(super) struct KeyTable {
    shards: Vec<Mutex<Shard>>,
    /// The shard that `lock` would use if its index were out of range, which cannot happen. It avoids an index
    /// operation that could panic.
    spare: Mutex<Shard>,
}

impl KeyTable {
    pub(super) fn new() -> Self {
        let shards = std::iter::repeat_with(Mutex::default).take(SHARDS).collect();
        Self { shards, spare: Mutex::default() }
    }

    pub(super) fn lock(&self, key: &DedupKey) -> MutexGuard<'_, Shard> {
        // Use the middle bits of the hash, because each shard's hash map uses the high and low bits.
        let index = usize::try_from((key.hash() >> 32) % SHARDS as u64).unwrap_or_default();
        lock(self.shards.get(index).unwrap_or(&self.spare))
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = MutexGuard<'_, Shard>> {
        self.shards.iter().map(lock)
    }

    /// Returns up to `limit` keys whose record matches `predicate`, skipping keys that have a write in flight.
    pub(super) fn find(&self, limit: usize, predicate: impl Fn(&Record) -> bool) -> Vec<(DedupKey, Record)> {
        let mut found = Vec::new();
        for shard in self.shards() {
            let matching =
                shard.iter().filter(|(_, entry)| entry.write.is_none() && predicate(&entry.record));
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
    // A poisoned lock is safe to reuse, because no code can panic in the middle of an update.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
