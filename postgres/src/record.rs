//! Conversion between the columns of the `records` table and the record types of `einmal`.

use std::time::Duration;

use einmal::claim::{ClaimAnswer, Counters, Ended, EndedBy, Fence, Phase, Record, Stage, Token};
use einmal::{FailReason, Failed, Fingerprint, Outcome, StoredResult, Timestamp};
use tokio_postgres::Row;

// The bits of the `flags` column. `TOO_LONG` means that `data` holds only the length of the result.
pub(crate) const STARTED: i16 = 1;
const ISOLATED: i16 = 2;
pub(crate) const TOO_LONG: i16 = 4;
/// The outcome may have been committed without waiting for the disk. Released versions ignore this bit.
pub(crate) const DEFERRED: i16 = 8;

/// The longest duration that is distinguished from forever: about 18,000 years.
const MAX_MICROS: i64 = 1 << 59;

pub(crate) fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).map_or(MAX_MICROS, |micros| micros.min(MAX_MICROS))
}

/// Converts a count, saturating, because PostgreSQL has no unsigned integers.
pub(crate) fn count_to_sql(number: u32) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}

pub(crate) fn time(micros: i64) -> Timestamp {
    Timestamp::from_micros(u64::try_from(micros).unwrap_or_default())
}

pub(crate) fn fence(number: i64) -> Fence {
    Fence::new(u64::try_from(number).unwrap_or_default())
}

pub(crate) fn fence_to_sql(fence: Fence) -> i64 {
    i64::try_from(fence.get()).unwrap_or(i64::MAX)
}

/// Encodes a fingerprint as it is stored: its version, then its digest.
pub(crate) fn encode_fingerprint(fingerprint: &Fingerprint) -> Option<Vec<u8>> {
    // A vector that grows byte by byte would be reallocated three times.
    postcard::to_extend(fingerprint, Vec::with_capacity(size_of::<Fingerprint>())).ok()
}

pub(crate) fn encode_reason(reason: &FailReason) -> Option<Vec<u8>> {
    postcard::to_stdvec(reason).ok()
}

pub(crate) fn reason(bytes: Option<&[u8]>) -> Option<FailReason> {
    postcard::from_bytes(bytes?).ok()
}

/// The columns that a record and a claim response have in common.
#[derive(Debug)]
pub(crate) struct Columns<'a> {
    /// The phase: 0 running, 1 publishing its dead letter, 2 released, 3 dead letter pending, 4 completed, 5 failed.
    state: i16,
    flags: i16,
    /// The end of the lease or of the retry delay, or the time of the outcome.
    pub(crate) until: Timestamp,
    pub(crate) generation: Fence,
    pub(crate) fence: Fence,
    pub(crate) first_at: Timestamp,
    pub(crate) counters: Counters,
    attempts: u32,
    data: Option<&'a [u8]>,
}

/// The columns that [`Columns::read`] expects, in its order.
pub(crate) const COLUMNS: &str = "t.state, t.flags, t.until, t.generation, t.fence, t.first_at, t.failures, \
     t.interruptions, t.crashes, t.attempts, t.data";

impl<'a> Columns<'a> {
    /// Reads the columns starting at index `first`. Returns `None` if a column is missing or has the wrong type,
    /// which means that the schema is not Einmal's.
    pub(crate) fn read(row: &'a Row, first: usize) -> Option<Self> {
        let count =
            |index: usize| -> Option<u32> { u32::try_from(row.try_get::<_, i32>(first + index).ok()?).ok() };
        Some(Self {
            state: row.try_get(first).ok()?,
            flags: row.try_get(first + 1).ok()?,
            until: time(row.try_get::<_, Option<i64>>(first + 2).ok()?.unwrap_or_default()),
            generation: fence(row.try_get(first + 3).ok()?),
            fence: fence(row.try_get(first + 4).ok()?),
            first_at: time(row.try_get(first + 5).ok()?),
            counters: Counters { failures: count(6)?, interruptions: count(7)?, crashes: count(8)? },
            attempts: u32::try_from(row.try_get::<_, Option<i32>>(first + 9).ok()?.unwrap_or_default())
                .ok()?,
            data: row.try_get(first + 10).ok()?,
        })
    }

    pub(crate) fn stage(&self) -> Option<Stage> {
        match self.state {
            0 => Some(Stage::Run),
            1 => reason(self.data).map(Stage::DeadLetter),
            _ => None,
        }
    }

    pub(crate) const fn is_isolated(&self) -> bool {
        self.flags & ISOLATED != 0
    }

    pub(crate) fn outcome(&self) -> Option<Outcome> {
        let result = match self.data {
            None => StoredResult::None,
            Some(len) if self.flags & TOO_LONG != 0 => {
                StoredResult::NotKept { len: u64::from_be_bytes(len.try_into().ok()?) }
            }
            Some(bytes) => StoredResult::Kept(bytes::Bytes::copy_from_slice(bytes)),
        };
        Some(Outcome { result, at: self.until, attempt: self.attempts })
    }

    pub(crate) fn failed(&self) -> Option<Failed> {
        Some(Failed { reason: reason(self.data)?, at: self.until, attempts: self.attempts })
    }

    /// Returns the claim response for a completed or failed record.
    pub(crate) fn final_response(&self) -> Option<ClaimAnswer> {
        match self.state {
            4 => self.outcome().map(ClaimAnswer::Completed),
            5 => self.failed().map(ClaimAnswer::Failed),
            _ => None,
        }
    }

    fn phase(&self, token: Option<&[u8]>) -> Option<Phase> {
        Some(match self.state {
            0 | 1 => Phase::InProgress {
                token: Token::from_bytes(token?.try_into().ok()?),
                lease_until: self.until,
                stage: self.stage()?,
                started: self.flags & STARTED != 0,
                alone: self.is_isolated(),
            },
            2 => Phase::Released { not_before: self.until },
            3 => Phase::Owed(reason(self.data)?),
            4 => Phase::Completed(self.outcome()?),
            5 => Phase::Failed(self.failed()?),
            _ => return None,
        })
    }
}

/// The columns that [`record`] expects after [`COLUMNS`], at the indexes 11 to 16.
pub(crate) const RECORD: &str = "t.expires_at, t.token, t.print, t.ended_token, t.ended_fence, t.ended_by";

/// Decodes a whole record from a row of [`COLUMNS`] and [`RECORD`]. Returns `None` if the row is invalid.
pub(crate) fn record(row: &Row) -> Option<Record> {
    let columns = Columns::read(row, 0)?;
    let bytes = |index: usize| row.try_get::<_, Option<&[u8]>>(index).ok();
    let fingerprint = match bytes(13)? {
        Some(fingerprint) => Some(postcard::from_bytes(fingerprint).ok()?),
        None => None,
    };
    let ended = match bytes(14)? {
        Some(token) => Some(Ended {
            token: Token::from_bytes(token.try_into().ok()?),
            fence: fence(row.try_get(15).ok()?),
            by: match row.try_get::<_, i16>(16).ok()? {
                2 => EndedBy::Complete,
                3 => EndedBy::Retry,
                4 => EndedBy::ForGood,
                5 => EndedBy::DeadLettered,
                6 => EndedBy::Release,
                _ => return None,
            },
        }),
        None => None,
    };
    Some(Record {
        phase: columns.phase(bytes(12)?)?,
        fingerprint,
        counters: columns.counters,
        generation: columns.generation,
        fence: columns.fence,
        first_at: columns.first_at,
        expires_at: time(row.try_get(11).ok()?),
        ended,
    })
}
