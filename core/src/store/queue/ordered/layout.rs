//! The storage format of queues. Numbers in keys are big-endian. Each value is a version byte followed by postcard
//! data. In the table, "order" is the hash of an ordering key, and "number" is an entry's sequence number.
//!
//! | key | value |
//! |---|---|
//! | `qs` name | the queue's [`QueueCounters`] |
//! | `qn` ID | the progress of an accepted entry, and a hint that locates the entry |
//! | `qe` name length, name, followed by: | |
//! | `a` order, number | a blocked entry |
//! | `d` due time, number | a delayed entry |
//! | `j` ID, number | the due time and order of a waiting entry whose ID is indexed |
//! | `r` number | a ready entry |
//! | `x` number | a dead letter |
//! | `m` number / 512 | a raw block of the bitmap of dead letters |
//! | `p` original entry number, index | a chunk of a long body |
//! | `w` order | a blocked ordering key |

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use bytes::{Bytes, BytesMut};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Result;
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};
use crate::store::queue::{Entry, EntryId, History, QueueName};

/// The first byte of all queue keys.
pub(crate) const PREFIX: u8 = b'q';
pub(super) const COUNTERS_PREFIX: [u8; 2] = [PREFIX, b's'];
pub(super) const BLOCKED: u8 = b'a';
pub(super) const DELAYED: u8 = b'd';
pub(super) const BY_ID: u8 = b'j';
pub(super) const READY: u8 = b'r';
pub(super) const DEAD: u8 = b'x';
pub(super) const DEAD_BITMAP: u8 = b'm';
pub(super) const BLOCKED_KEY: u8 = b'w';
const CHUNK: u8 = b'p';

const VERSION: u8 = 1;
/// The size of a chunk. A longer body is split into chunks, because sled never frees large values. The chunks keep
/// their keys when the entry changes state.
const CHUNK_LEN: usize = 7 * 1024;

/// An ordered key-value map in which writes are immediately visible to reads.
pub(crate) trait Rows {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>>;

    /// Returns up to `limit` rows whose keys start with `prefix` and sort after `after`. The result is empty only if
    /// there are no more such rows.
    fn scan(&self, prefix: &[u8], after: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>>;

    /// Sets the value of `key`, or removes the key if `value` is `None`.
    fn set(&mut self, key: Vec<u8>, value: Option<Vec<u8>>);
}

impl Rows for BTreeMap<Vec<u8>, Bytes> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(Self::get(self, key).cloned())
    }

    fn scan(&self, prefix: &[u8], after: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>> {
        let found = self.range::<[u8], _>((Excluded(after.max(prefix)), Unbounded));
        let found = found.take_while(|(key, _)| key.starts_with(prefix)).take(limit);
        Ok(found.map(|(key, value)| (Bytes::copy_from_slice(key), value.clone())).collect())
    }

    fn set(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        match value {
            Some(value) => self.insert(key, value.into()),
            None => self.remove(&key),
        };
    }
}

/// The persisted counters of a queue.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct QueueCounters {
    /// The last entry number that was assigned.
    pub(super) last: u64,
    /// All ready entries have a higher number than this, so scans can start here.
    pub(super) ready_floor: u64,
    /// The number of ready entries.
    pub(super) ready: u64,
    /// The number of ready, blocked and delayed entries.
    pub(super) waiting: u64,
    /// The total size of the bodies of the waiting entries.
    pub(super) bytes: u64,
    /// The number of dead letters for each reason.
    pub(super) dead: BTreeMap<String, u64>,
    pub(super) dead_bytes: u64,
    /// The bitmap of dead letters is valid for the numbers below this. It is stored after the other fields. A version
    /// that does not maintain the bitmap ignores it there, and drops it when it changes the queue.
    #[serde(skip)]
    pub(super) bitmap_end: u64,
}

impl QueueCounters {
    pub(super) fn encode(&self) -> Result<Vec<u8>> {
        let tail = self.bitmap_end.to_be_bytes();
        encode(self, if self.bitmap_end == 0 { &[] } else { &tail })
    }

    #[cfg(any(feature = "sled", feature = "fjall"))]
    pub(super) fn decode(value: &[u8]) -> Result<Self> {
        let (counters, tail) = split(value)?;
        Ok(Self { bitmap_end: number(tail), ..counters })
    }
}

/// The stored form of an entry. A short body is stored inline, directly after these fields.
#[derive(Serialize, Deserialize)]
pub(super) struct Row<B = Bytes> {
    pub(super) id: EntryId,
    pub(super) order: u64,
    /// The time from which the entry's age is measured.
    pub(super) at: Timestamp,
    /// The length of the body.
    pub(super) len: u64,
    /// The entry number in the keys of the body's chunks, or `None` if the body is inline.
    chunked_under: Option<u64>,
    /// Whether the entry has a row for its progress note, as accepted entries do.
    pub(super) has_note: bool,
    pub(super) history: History,
    /// The reason for dead-lettering the entry, if it is a dead letter.
    pub(super) reason: Option<String>,
    #[serde(skip)]
    inline_body: B,
}

/// The information that is needed to remove an entry with an inline body without reading its row.
#[derive(Clone, Copy, Debug)]
pub(super) struct InlineEntry {
    pub(super) len: u64,
    /// The ID under which the entry's progress note is stored, if it has one.
    pub(super) note: Option<EntryId>,
}

/// Builds the keys of one queue. It holds their common prefix.
#[derive(Clone, Debug)]
pub(super) struct KeyBuilder(Vec<u8>);

impl KeyBuilder {
    pub(super) fn new(queue: &QueueName) -> Self {
        let name = queue.as_str().as_bytes();
        Self([&[PREFIX, b'e', u8::try_from(name.len()).unwrap_or(u8::MAX)], name].concat())
    }

    /// Returns the queue that `key` belongs to, and the byte that identifies the kind of row.
    #[cfg(any(feature = "sled", feature = "fjall"))]
    pub(super) fn parse(key: &[u8]) -> Option<(QueueName, u8)> {
        let [PREFIX, b'e', len, rest @ ..] = key else { return None };
        let (name, rest) = rest.split_at_checked(usize::from(*len))?;
        Some((QueueName::new(std::str::from_utf8(name).ok()?).ok()?, *rest.first()?))
    }

    pub(super) fn key(&self, kind: u8, numbers: &[u64]) -> Vec<u8> {
        let mut key = Vec::with_capacity(self.0.len() + 1 + 8 * numbers.len());
        key.extend_from_slice(&self.0);
        key.push(kind);
        numbers.iter().for_each(|number| key.extend_from_slice(&number.to_be_bytes()));
        key
    }

    /// Builds the row for a new entry. If the body is long, its chunks are written to `rows`.
    pub(super) fn row<'a>(
        &self,
        rows: &mut dyn Rows,
        entry: &'a Entry,
        number: u64,
        at: Timestamp,
    ) -> Row<&'a [u8]> {
        let &Entry { id, order, ref body, .. } = entry;
        let len = body.len() as u64;
        let chunked_under = (body.len() > CHUNK_LEN).then_some(number);
        for (count, chunk) in (0..).zip(body.chunks(CHUNK_LEN)).filter(|_| chunked_under.is_some()) {
            rows.set(self.key(CHUNK, &[number, count]), Some(chunk.to_vec()));
        }
        let inline_body = if chunked_under.is_some() { &[][..] } else { body };
        Row {
            id,
            order,
            at,
            len,
            chunked_under,
            has_note: false,
            history: History::default(),
            reason: None,
            inline_body,
        }
    }

    fn chunk_keys(&self, row: &Row) -> impl Iterator<Item = Vec<u8>> {
        let counts = 0..row.len.div_ceil(CHUNK_LEN as u64);
        row.chunked_under
            .into_iter()
            .flat_map(move |number| counts.clone().map(move |count| self.key(CHUNK, &[number, count])))
    }

    pub(super) fn body(&self, rows: &dyn Rows, row: &Row) -> Result<Bytes> {
        self.body_up_to(rows, row, usize::MAX)
    }

    /// Reads only the chunks that hold the first `max_len` bytes of a long body.
    pub(super) fn body_up_to(&self, rows: &dyn Rows, row: &Row, max_len: usize) -> Result<Bytes> {
        if row.chunked_under.is_none() {
            return Ok(row.inline_body.clone());
        }
        let mut body = BytesMut::new();
        for key in self.chunk_keys(row).take(max_len.div_ceil(CHUNK_LEN)) {
            body.extend_from_slice(&rows.get(&key)?.ok_or_else(undecodable_error)?);
        }
        body.truncate(max_len);
        Ok(body.freeze())
    }

    pub(super) fn remove_body(&self, rows: &mut dyn Rows, row: &Row) {
        self.chunk_keys(row).for_each(|key| rows.set(key, None));
    }
}

impl<B: AsRef<[u8]>> Row<B> {
    pub(super) fn is_indexed(&self) -> bool {
        self.id.is_indexed() && !self.has_note
    }

    pub(super) fn put(&self, rows: &mut dyn Rows, key: Vec<u8>) -> Result<()> {
        rows.set(key, Some(encode(self, self.inline_body.as_ref())?));
        Ok(())
    }
}

impl Row {
    pub(super) fn as_inline(&self) -> Option<InlineEntry> {
        (self.chunked_under.is_none() && !self.is_indexed())
            .then(|| InlineEntry { len: self.len, note: self.has_note.then_some(self.id) })
    }

    pub(super) fn get(rows: &dyn Rows, key: &[u8]) -> Result<Option<Self>> {
        rows.get(key)?.as_ref().map(Self::read).transpose()
    }

    pub(super) fn read(value: &Bytes) -> Result<Self> {
        let (row, inline_body) = split(value)?;
        Ok(Self { inline_body: value.slice_ref(inline_body), ..row })
    }
}

/// Returns the number in the last eight bytes of a key.
pub(super) fn number(key: &[u8]) -> u64 {
    key.last_chunk().copied().map_or(0, u64::from_be_bytes)
}

pub(super) fn counters_key(queue: &QueueName) -> Vec<u8> {
    [&COUNTERS_PREFIX, queue.as_str().as_bytes()].concat()
}

pub(super) fn note_key(id: EntryId) -> Vec<u8> {
    [[PREFIX, b'n'].as_slice(), id.as_bytes()].concat()
}

/// Returns all rows under `prefix`, with the prefix removed from their keys.
pub(super) fn all(rows: &dyn Rows, prefix: &[u8]) -> Result<Vec<(Bytes, Bytes)>> {
    let mut all = Vec::new();
    let mut after = Bytes::new();
    loop {
        let page = rows.scan(prefix, &after, 1000)?;
        let Some((last, _)) = page.last() else { return Ok(all) };
        after = last.clone();
        all.extend(page.into_iter().map(|(key, value)| (key.slice(prefix.len()..), value)));
    }
}

/// Encodes `value`, preceded by the version byte and followed by the raw bytes `tail`.
pub(super) fn encode(value: &impl Serialize, tail: &[u8]) -> Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(64 + tail.len());
    bytes.push(VERSION);
    let encode_error =
        |error| StoreError::new(StoreErrorKind::Misuse, "a queue entry cannot be encoded").with_source(error);
    postcard::to_extend(value, &mut bytes).map_err(encode_error)?;
    bytes.extend_from_slice(tail);
    Ok(bytes)
}

#[cfg(any(feature = "sled", feature = "fjall"))]
pub(super) fn decode<T: DeserializeOwned>(value: &[u8]) -> Result<T> {
    split(value).map(|(value, _)| value)
}

pub(super) fn split<T: DeserializeOwned>(value: &[u8]) -> Result<(T, &[u8])> {
    value
        .strip_prefix(&[VERSION])
        .and_then(|rest| postcard::take_from_bytes(rest).ok())
        .ok_or_else(undecodable_error)
}

pub(super) fn undecodable_error() -> StoreError {
    StoreError::new(
        StoreErrorKind::Corrupt,
        "queue data is missing, damaged, or was written by a newer version of Einmal",
    )
}
