//! Conversion between the columns of the `records` table and the record types of `einmal`.

use std::time::Duration;

use einmal::claim::{ClaimAnswer, Counters, Ended, EndedBy, Fence, Phase, Record, Stage, Token};
use einmal::{FailReason, Failed, Fingerprint, Outcome, StoredResult, Timestamp};
use tokio_postgres::Row;

// The values of the `state` column. The first two are those of a claim, and the last two those of an outcome.
const RUNNING: i16 = 0;
/// Claimed in order to publish its dead letter.
const DEAD_LETTERING: i16 = 1;
const RELEASED: i16 = 2;
const DEAD_LETTER_PENDING: i16 = 3;
const COMPLETED: i16 = 4;
const FAILED: i16 = 5;

// The values of the `ended_by` column, which says how the last claim ended.
const BY_COMPLETION: i16 = 2;
const BY_RETRY: i16 = 3;
const BY_PERMANENT_FAILURE: i16 = 4;
const BY_DEAD_LETTER: i16 = 5;
const BY_RELEASE: i16 = 6;

/// The values that the XOR of two fingerprint versions can have if `Fingerprint::conflicts_with` compares them: 0 for
/// the same version, 32 for a version and its form with exact numbers, and 160 for that pair of the first custom version.
const COMPARABLE_VERSIONS: &str = "0, 32, 160";

/// Replaces the names of the values above with literals.
pub(crate) fn with_literals(sql: &str) -> String {
    let numbers = [
        ("@STATE_RUNNING", RUNNING),
        ("@STATE_DEAD_LETTERING", DEAD_LETTERING),
        ("@STATE_RELEASED", RELEASED),
        ("@STATE_COMPLETED", COMPLETED),
        ("@STATE_FAILED", FAILED),
        ("@ENDED_BY_COMPLETION", BY_COMPLETION),
    ];
    let sql = sql.replace("@COMPARABLE_VERSIONS", COMPARABLE_VERSIONS);
    numbers.iter().fold(sql, |sql, (name, number)| sql.replace(name, &number.to_string()))
}

// The bits of the `flags` column. `TOO_LONG` means that `data` holds only the length of the result. The bit 8 is
// ignored, and can't be reused, because rows of 0.1.10 may have it.
pub(crate) const STARTED: i16 = 1;
const ISOLATED: i16 = 2;
pub(crate) const TOO_LONG: i16 = 4;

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
    let mut bytes = Vec::with_capacity(size_of::<Fingerprint>());
    postcard::to_extend(fingerprint, &mut bytes).ok()?;
    Some(bytes)
}

pub(crate) fn encode_reason(reason: &FailReason) -> Option<Vec<u8>> {
    postcard::to_vec(reason).ok()
}

pub(crate) fn reason(bytes: Option<&[u8]>) -> Option<FailReason> {
    postcard::from_bytes(bytes?).ok()
}

/// The columns that a record and a claim response have in common.
#[derive(Debug)]
pub(crate) struct Columns<'a> {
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
            RUNNING => Some(Stage::Run),
            DEAD_LETTERING => reason(self.data).map(Stage::DeadLetter),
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
            COMPLETED => self.outcome().map(ClaimAnswer::Completed),
            FAILED => self.failed().map(ClaimAnswer::Failed),
            _ => None,
        }
    }

    fn phase(&self, token: Option<&[u8]>) -> Option<Phase> {
        Some(match self.state {
            RUNNING | DEAD_LETTERING => Phase::InProgress {
                token: Token::from_bytes(token?.try_into().ok()?),
                lease_until: self.until,
                stage: self.stage()?,
                started: self.flags & STARTED != 0,
                alone: self.is_isolated(),
            },
            RELEASED => Phase::Released { not_before: self.until },
            DEAD_LETTER_PENDING => Phase::Owed(reason(self.data)?),
            COMPLETED => Phase::Completed(self.outcome()?),
            FAILED => Phase::Failed(self.failed()?),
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
                BY_COMPLETION => EndedBy::Complete,
                BY_RETRY => EndedBy::Retry,
                BY_PERMANENT_FAILURE => EndedBy::ForGood,
                BY_DEAD_LETTER => EndedBy::DeadLettered,
                BY_RELEASE => EndedBy::Release,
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
