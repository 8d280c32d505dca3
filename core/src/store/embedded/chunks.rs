//! Long results, in parts beside their record.
//!
//! Neither database is made for large values, and sled never frees them. So a result that is longer than a part is
//! written in entries of its own, in the batch that makes its record durable, and goes in the batch that takes the
//! record away. What needs no result reads the record alone.

use bytes::{Bytes, BytesMut};

use super::disk::{Batch, Disk};
use super::encoding;
use crate::claim::{Phase, Record};
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::outcome::{Outcome, StoredResult};

/// The longest part, in bytes.
pub(super) const CHUNK: usize = 8 * 1024;

/// The version of a record whose result is in parts. Behind it stands their number.
const CHUNKED_VERSION: u8 = 2;

/// A record as the disk keeps it.
#[derive(Debug)]
pub(super) struct EncodedRecord {
    record: Vec<u8>,
    /// Only a long one.
    result: Bytes,
}

impl EncodedRecord {
    pub(super) fn from_record(record: &Record) -> Result<Self, StoreError> {
        let Phase::Completed(Outcome { result: StoredResult::Kept(result), at, attempt }) = &record.phase
        else {
            return Ok(Self { record: encoding::encode_record(record)?, result: Bytes::new() });
        };
        if result.len() <= CHUNK {
            return Ok(Self { record: encoding::encode_record(record)?, result: Bytes::new() });
        }
        let without = Outcome { result: StoredResult::Kept(Bytes::new()), at: *at, attempt: *attempt };
        let record = Record { phase: Phase::Completed(without), ..record.clone() };
        let front = vec![CHUNKED_VERSION, chunk_count(result)];
        Ok(Self { record: encoding::append(front, &record)?, result: result.clone() })
    }

    pub(super) fn len(&self) -> usize {
        self.record.len() + self.result.len()
    }
}

fn chunk_count(result: &[u8]) -> u8 {
    // The longest result has 128.
    u8::try_from(result.len().div_ceil(CHUNK)).unwrap_or(u8::MAX)
}

/// Replaces what the disk has of a key, a record with so many parts, by `stored`.
pub(super) fn stage(batch: &mut Batch, key: &DedupKey, old_chunks: u8, stored: Option<EncodedRecord>) {
    let EncodedRecord { record, result } = match stored {
        Some(stored) => stored,
        None => {
            batch.insert(encoding::record_key(key), None);
            (0..old_chunks).for_each(|index| drop(batch.insert(encoding::chunk_key(key, index), None)));
            return;
        }
    };
    batch.insert(encoding::record_key(key), Some(record));
    for (index, chunk) in (0..).zip(result.chunks(CHUNK)) {
        batch.insert(encoding::chunk_key(key, index), Some(chunk.to_vec()));
    }
    (chunk_count(&result)..old_chunks).for_each(|index| drop(batch.insert(encoding::chunk_key(key, index), None)));
}

/// The record of these bytes, without a long result, and how many parts that has; `None` when they are none of ours.
pub(super) fn decode(bytes: &[u8]) -> Option<(Record, u8)> {
    match bytes {
        [CHUNKED_VERSION, chunks, record @ ..] => Some((encoding::decode(record)?, *chunks)),
        record => Some((encoding::decode(record)?, 0)),
    }
}

/// Puts the long result back into its record. False when a part of it is missing.
pub(super) fn join(
    disk: &dyn Disk,
    key: &DedupKey,
    record: &mut Record,
    chunks: u8,
) -> Result<bool, StoreError> {
    let mut joined = BytesMut::with_capacity(usize::from(chunks) * CHUNK);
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
