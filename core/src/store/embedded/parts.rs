//! Long results, in parts beside their record.
//!
//! Neither database is made for large values, and sled never frees them. So a result that is longer than a part is
//! written in entries of its own, in the batch that makes its record durable, and goes in the batch that takes the
//! record away. What needs no result reads the record alone.

use bytes::{Bytes, BytesMut};

use super::disk::{Batch, Disk};
use super::record;
use crate::claim::{Phase, Record};
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::outcome::{Outcome, StoredResult};

/// The longest part, in bytes.
pub(super) const PART: usize = 8 * 1024;

/// The version of a record whose result is in parts. Behind it stands their number.
const IN_PARTS: u8 = 2;

/// A record as the disk keeps it.
#[derive(Debug)]
pub(super) struct Stored {
    record: Vec<u8>,
    /// Only a long one.
    result: Bytes,
}

impl Stored {
    pub(super) fn of(record: &Record) -> Result<Self, StoreError> {
        let Phase::Completed(Outcome { result: StoredResult::Kept(result), at, attempt }) = &record.phase
        else {
            return Ok(Self { record: record::encode_record(record)?, result: Bytes::new() });
        };
        if result.len() <= PART {
            return Ok(Self { record: record::encode_record(record)?, result: Bytes::new() });
        }
        let without = Outcome { result: StoredResult::Kept(Bytes::new()), at: *at, attempt: *attempt };
        let record = Record { phase: Phase::Completed(without), ..record.clone() };
        let front = vec![IN_PARTS, number(result)];
        Ok(Self { record: record::append(front, &record)?, result: result.clone() })
    }

    pub(super) fn len(&self) -> usize {
        self.record.len() + self.result.len()
    }
}

fn number(result: &[u8]) -> u8 {
    // The longest result has 128.
    u8::try_from(result.len().div_ceil(PART)).unwrap_or(u8::MAX)
}

/// Replaces what the disk has of a key, a record with so many parts, by `stored`.
pub(super) fn stage(batch: &mut Batch, key: &DedupKey, before: u8, stored: Option<Stored>) {
    let Stored { record, result } = match stored {
        Some(stored) => stored,
        None => {
            batch.insert(record::record_key(key), None);
            (0..before).for_each(|at| drop(batch.insert(record::part_key(key, at), None)));
            return;
        }
    };
    batch.insert(record::record_key(key), Some(record));
    for (at, part) in (0..).zip(result.chunks(PART)) {
        batch.insert(record::part_key(key, at), Some(part.to_vec()));
    }
    (number(&result)..before).for_each(|at| drop(batch.insert(record::part_key(key, at), None)));
}

/// The record of these bytes, without a long result, and how many parts that has; `None` when they are none of ours.
pub(super) fn decode(bytes: &[u8]) -> Option<(Record, u8)> {
    match bytes {
        [IN_PARTS, parts, record @ ..] => Some((record::decode(record)?, *parts)),
        record => Some((record::decode(record)?, 0)),
    }
}

/// Puts the long result back into its record. False when a part of it is missing.
pub(super) fn join(
    disk: &dyn Disk,
    key: &DedupKey,
    record: &mut Record,
    parts: u8,
) -> Result<bool, StoreError> {
    let mut whole = BytesMut::with_capacity(usize::from(parts) * PART);
    for at in 0..parts {
        let Some(part) = disk.get(&record::part_key(key, at))? else { return Ok(false) };
        whole.extend_from_slice(&part);
    }
    if let Phase::Completed(Outcome { result: result @ StoredResult::Kept(_), .. }) = &mut record.phase
        && parts > 0
    {
        *result = StoredResult::Kept(whole.freeze());
    }
    Ok(true)
}
