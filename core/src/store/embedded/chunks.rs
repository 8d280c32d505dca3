//! Splits long results into chunks that are stored next to their record.
//!
//! Neither database is designed for large values, and sled never frees them. The chunks are written and deleted in
//! the same batch as their record. Operations that do not need the result read only the record.

use bytes::{Bytes, BytesMut};

use super::disk::{Batch, Disk};
use super::format::StoreFormat;
use super::{compact, encoding};
use crate::claim::{Phase, Record};
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::outcome::{Outcome, StoredResult};

/// The maximum size of a chunk, in bytes. Results up to this size are stored inline.
pub(super) const CHUNK_LEN: usize = 8 * 1024;

/// The version byte of a record whose result is chunked. The number of chunks follows it.
const CHUNKED_VERSION: u8 = 2;

/// What a write must know about the record on disk that it replaces.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stored {
    /// The number of result chunks.
    pub(super) chunks: u8,
    /// The [period](super::periods) in which the record is counted, unless it is in the expiry index.
    pub(super) period: Option<Timestamp>,
}

/// A record that is encoded for storage.
#[derive(Debug)]
pub(super) struct EncodedRecord {
    pub(super) record: Vec<u8>,
    /// The result if it must be chunked, and empty otherwise.
    result: Bytes,
}

impl EncodedRecord {
    pub(super) fn from_record(format: StoreFormat, record: &Record) -> Result<Self, StoreError> {
        let Phase::Completed(Outcome { result: StoredResult::Kept(result), at, attempt }) = &record.phase
        else {
            return Ok(Self { record: encode_inline(format, record)?, result: Bytes::new() });
        };
        if result.len() <= CHUNK_LEN {
            return Ok(Self { record: encode_inline(format, record)?, result: Bytes::new() });
        }
        let without_result = Outcome { result: StoredResult::Kept(Bytes::new()), at: *at, attempt: *attempt };
        let record = Record { phase: Phase::Completed(without_result), ..record.clone() };
        let header = vec![CHUNKED_VERSION, chunk_count(result)];
        Ok(Self { record: encoding::append(header, &record)?, result: result.clone() })
    }

    pub(super) fn len(&self) -> usize {
        self.record.len() + self.result.len()
    }
}

/// Encodes a record whose result is not chunked.
pub(super) fn encode_inline(format: StoreFormat, record: &Record) -> Result<Vec<u8>, StoreError> {
    let short = if format == StoreFormat::Compact { compact::encode_value(record) } else { None };
    short.map_or_else(|| encoding::encode_record(record), Ok)
}

fn chunk_count(result: &[u8]) -> u8 {
    // The longest allowed result has 128 chunks.
    u8::try_from(result.len().div_ceil(CHUNK_LEN)).unwrap_or(u8::MAX)
}

/// Adds the writes to `batch` that replace the record of `key` with `stored`, or delete the record if `stored` is
/// `None`. `old_chunks` is the number of chunks that the previous record has.
pub(super) fn stage(
    format: StoreFormat,
    batch: &mut Batch,
    key: &DedupKey,
    old_chunks: u8,
    stored: Option<EncodedRecord>,
) {
    let EncodedRecord { record, result } = match stored {
        Some(stored) => stored,
        None => {
            batch.insert(encoding::record_key(format, key), None);
            (0..old_chunks).for_each(|index| drop(batch.insert(encoding::chunk_key(key, index), None)));
            return;
        }
    };
    batch.insert(encoding::record_key(format, key), Some(record));
    for (index, chunk) in (0..).zip(result.chunks(CHUNK_LEN)) {
        batch.insert(encoding::chunk_key(key, index), Some(chunk.to_vec()));
    }
    (chunk_count(&result)..old_chunks)
        .for_each(|index| drop(batch.insert(encoding::chunk_key(key, index), None)));
}

/// Decodes a record without its chunked result, and returns it with the number of chunks. Returns `None` if the bytes
/// are invalid.
pub(super) fn decode(bytes: &[u8]) -> Option<(Record, u8)> {
    match bytes {
        [CHUNKED_VERSION, chunks, record @ ..] => Some((encoding::decode(record)?, *chunks)),
        record => Some((compact::decode_value(record).or_else(|| encoding::decode(record))?, 0)),
    }
}

/// Reads the chunks of a result and puts the result into `record`. Returns `false` if a chunk is missing.
pub(super) fn join(
    disk: &dyn Disk,
    key: &DedupKey,
    record: &mut Record,
    chunks: u8,
) -> Result<bool, StoreError> {
    let mut joined = BytesMut::with_capacity(usize::from(chunks) * CHUNK_LEN);
    for index in 0..chunks {
        let Some(chunk) = disk.get(&encoding::chunk_key(key, index))? else { return Ok(false) };
        joined.extend_from_slice(&chunk);
    }
    if let Phase::Completed(Outcome { result: result @ StoredResult::Kept(_), .. }) = &mut record.phase
        && chunks > 0
    {
        *result = StoredResult::Kept(joined.freeze());
    }
    Ok(true)
}
