//! The payloads that several stored events share, called *originals*.
//!
//! Each queue has a system table of them, which no worker takes from. An original is the placeholder of a blocked key
//! whose order hash comes from its content, so every store can already add it once and read it directly.
//!
//! A writer *touches* the original, by changing its progress note, before it stores an event that refers to it. A
//! removal first *seals* it with the cancellation flag, and gives up if that call shows a changed note. A writer that
//! finds the seal stores a copy instead.
//!
//! Invariant: An original that a writer has touched since it was found unused is not removed.
//! Tested by `removal_and_writer_never_both_succeed`.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::queue::{
    AcceptRequest, Entry, EntryId, EntryLocation, Handover, HandoverKind, History, Listed, NoteRequest,
    Progress, QueueName, Shard, Verdict,
};
use super::system_tables::{encoding_error, find};
use super::timed::TimedStore;
use crate::claim::Fence;
use crate::error::StoreError;
use crate::message::format::OriginalId;
use crate::message::id::{DedupKey, MessageId, Scope};

/// The size limit of a table. Beyond it, events get copies, which count towards their queue's limit.
const MAX_TABLE_BYTES: u64 = 1 << 30;
/// A table may use one of this many parts of an embedded store's `max_bytes`.
const DISK_PARTS: u64 = 8;
const SIZE_TTL: Duration = Duration::from_secs(1);
/// A writer stores its events within this time after its touch.
const WRITE_TIME: Duration = Duration::from_secs(60);
const PAGE_LEN: usize = 512;

/// What the users of a store share within one process.
#[derive(Default)]
pub(crate) struct Cache {
    /// Keeps the concurrent events of a message from each sending its payload.
    insertions: [tokio::sync::Mutex<()>; 32],
    /// When the size of each table was read, and that size with this process's later additions.
    sizes: tokio::sync::Mutex<HashMap<QueueName, (Duration, u64)>>,
    /// The events of a message are usually read one after another.
    last_read: Mutex<Option<(OriginalId, Bytes)>>,
}

/// One table of originals.
pub(crate) struct OriginalTable<'a> {
    pub(crate) store: &'a TimedStore,
    pub(crate) name: QueueName,
}

impl OriginalTable<'_> {
    fn entry_id(&self, order: u64) -> EntryId {
        EntryId::from_bytes(xxh3_128_with_seed(self.name.as_str().as_bytes(), order).to_be_bytes())
    }

    async fn note(&self, order: u64, request: NoteRequest) -> Result<Option<Progress>, StoreError> {
        self.store.call(self.store.queue_store()?.note(self.entry_id(order), request)).await
    }

    /// Returns whether an event may refer to the original, or `None` if it is not stored.
    pub(crate) async fn touch(&self, id: OriginalId) -> Result<Option<bool>, StoreError> {
        let now = self.store.clock.wall().as_micros().to_be_bytes();
        let note = NoteRequest::Write([now, rand::random()].concat().into());
        Ok(self.note(id.order(), note).await?.map(|progress| !progress.cancel))
    }

    /// Returns a value that every touch changes.
    pub(crate) async fn last_touch(&self, order: u64) -> Result<Bytes, StoreError> {
        Ok(self.note(order, NoteRequest::Read).await?.unwrap_or_default().note)
    }

    /// Returns how much longer the writer of `last_touch` may take to store its events.
    pub(crate) fn write_time_left(&self, last_touch: &[u8]) -> Duration {
        let touched_at = last_touch.first_chunk().copied().map_or(0, u64::from_be_bytes);
        let age = self.store.clock.wall().as_micros().saturating_sub(touched_at);
        WRITE_TIME.saturating_sub(Duration::from_micros(age))
    }

    /// Stores `payload` unless it is stored already, and returns whether an event may refer to it.
    pub(crate) async fn insert(&self, id: OriginalId, payload: &[u8]) -> Result<bool, StoreError> {
        let Some(queue) = self.store.queue() else { return Ok(false) };
        if let Some(is_usable) = self.touch(id).await? {
            return Ok(is_usable);
        }
        let local = self.store.local_state().cloned().unwrap_or_default();
        let [stripe, ..] = id.hash;
        let cache = local.originals();
        let Some(turn) = cache.insertions.get(usize::from(stripe) % cache.insertions.len()) else {
            return Ok(false);
        };
        let turn = turn.lock().await;
        if self.note(id.order(), NoteRequest::Read).await?.is_none() {
            let limit = local.disk().map_or(MAX_TABLE_BYTES, |disk| disk.max_bytes / DISK_PARTS);
            if !self.reserve(cache, id.len as u64, limit).await? {
                return Ok(false);
            }
            self.store
                .call(queue.hand_over(vec![self.request(id, payload).ok_or_else(encoding_error)?]))
                .await?;
        }
        drop(turn);
        Ok(self.touch(id).await? == Some(true))
    }

    fn request(&self, id: OriginalId, payload: &[u8]) -> Option<Handover> {
        let order = id.order();
        let delay = Duration::ZERO;
        let body = [&id.hash, payload].concat().into();
        let entry = Entry { queue: self.name.clone(), id: self.entry_id(order), order, delay, body };
        // A placeholder's key gets no record.
        let key =
            DedupKey::new(Scope::new("einmal:originals").ok()?, MessageId::new(entry.id.to_string()).ok()?);
        let request = AcceptRequest { key, fingerprint: None, failed_in: None, entry };
        Some(Handover { request, kind: HandoverKind::Placeholder, delay, history: History::default() })
    }

    async fn reserve(&self, cache: &Cache, bytes: u64, limit: u64) -> Result<bool, StoreError> {
        let mut sizes = cache.sizes.lock().await;
        let now = self.store.clock.monotonic();
        let (read_at, used) = match sizes.get(&self.name) {
            Some(&(read_at, used)) if now.abs_diff(read_at) < SIZE_TTL => (read_at, used),
            _ => (now, find(&self.store.all_counts().await?, &self.name).map_or(0, |counts| counts.bytes)),
        };
        let fits = used + bytes <= limit;
        sizes.insert(self.name.clone(), (read_at, if fits { used + bytes } else { used }));
        Ok(fits)
    }

    /// Returns the row of an original. Its body is the hash followed by the payload.
    async fn row(&self, order: u64) -> Result<Option<Listed>, StoreError> {
        let queue = self.store.queue_store()?;
        let first = self.store.call(queue.first_entries(&self.name, vec![order])).await?.pop();
        Ok(first.ok_or_else(super::missing_response)?.map(|first| first.listed))
    }

    /// Splits the body of a row into the original's ID and its payload.
    pub(crate) fn unpack(body: &Bytes) -> Option<(OriginalId, Bytes)> {
        let (&hash, payload) = body.split_first_chunk()?;
        Some((OriginalId { hash, len: payload.len() }, body.slice_ref(payload)))
    }

    pub(crate) async fn read(&self, id: OriginalId) -> Result<Option<Bytes>, StoreError> {
        let local = self.store.local_state().cloned().unwrap_or_default();
        let last_read = || local.originals().last_read.lock().unwrap_or_else(PoisonError::into_inner);
        let is_wanted = |(found, _): &(OriginalId, Bytes)| *found == id;
        let mut found = last_read().clone().filter(is_wanted);
        if found.is_none() {
            found = self.row(id.order()).await?.and_then(|row| Self::unpack(&row.body)).filter(is_wanted);
            last_read().clone_from(&found);
        }
        Ok(found.map(|(_, payload)| payload))
    }

    /// Returns the order hashes of all originals.
    pub(crate) async fn orders(&self) -> Result<Vec<u64>, StoreError> {
        let queue = self.store.queue_store()?;
        let mut all = Vec::new();
        let mut after = None;
        loop {
            let page = self.store.call(queue.blocked_keys(&self.name, after, PAGE_LEN)).await?;
            all.extend(page.orders);
            after = page.next;
            if after.is_none() {
                return Ok(all);
            }
        }
    }

    /// Removes an original, unless it was touched after `last_touch`. Returns whether it is gone.
    pub(crate) async fn remove(&self, order: u64, last_touch: &[u8]) -> Result<bool, StoreError> {
        // The number is read first, so that a late removal can't hit a later row with the same content.
        let Some(Listed { number, .. }) = self.row(order).await? else { return Ok(true) };
        if self.note(order, NoteRequest::Cancel).await?.unwrap_or_default().note != last_touch {
            return Ok(false);
        }
        let location = EntryLocation { shard: Shard { number: 0, fence: Fence::default() }, number, order };
        let removal = self.store.queue_store()?.finish_pooled(&self.name, vec![(location, Verdict::Done)]);
        self.store.call(removal).await.map(|()| true)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::store::timed::QUEUE_TIMEOUT;
    use crate::{MemoryStore, SystemClock};

    #[tokio::test]
    async fn removal_and_writer_never_both_succeed() {
        let store = TimedStore::new(Arc::new(MemoryStore::default()), Arc::new(SystemClock), QUEUE_TIMEOUT);
        let table = OriginalTable { store: &store, name: QueueName::new("einmal:originals:q").unwrap() };
        let id = OriginalId { hash: [7; 16], len: 2 };
        assert!(table.insert(id, b"[]").await.unwrap());
        let seen = table.last_touch(id.order()).await.unwrap();
        assert!(table.insert(id, b"[]").await.unwrap());
        assert!(!table.remove(id.order(), &seen).await.unwrap());
        assert_eq!(table.read(id).await.unwrap().unwrap(), "[]");

        assert!(!table.insert(id, b"[]").await.unwrap(), "it is sealed");
        assert!(table.remove(id.order(), &table.last_touch(id.order()).await.unwrap()).await.unwrap());
        assert!(table.orders().await.unwrap().is_empty());
        assert!(table.insert(id, b"[]").await.unwrap());
    }
}
