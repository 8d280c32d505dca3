//! Decodes the rows that the queue's SQL functions return. A decoder returns `None` if a column is missing or has the
//! wrong type.

use std::time::Duration;

use bytes::Bytes;
use einmal::store::queue::{
    Counts, EntryId, EntryLocation, FirstEntry, History, ListKind, Listed, Page, Progress, QueueName, Shard,
    ShardAssignment, ShardLease, Taken, TakenBatch,
};
use einmal::{StoreError, StoreErrorKind};
use tokio_postgres::Row;

use crate::record::fence;

/// The bits of an entry's `order` that give its shard.
const SHARD_MASK: u64 = 15;

/// The number by which `queue_list` identifies the dead-letter table.
const DEAD_LETTER_TABLE: i64 = 3;

/// Converts microseconds. A negative value, from an entry that is not due yet or a clock that went back, becomes
/// zero.
pub(super) fn duration(micros: i64) -> Duration {
    Duration::from_micros(u64::try_from(micros).unwrap_or(0))
}

pub(super) fn count(row: &Row, index: usize) -> Option<u64> {
    Some(u64::try_from(row.try_get::<_, i64>(index).ok()?).unwrap_or(0))
}

pub(super) fn counts(queue: QueueName, is_held: bool, row: &Row) -> Option<Counts> {
    let reasons: Vec<String> = row.try_get(3).ok()?;
    let dead_counts: Vec<i64> = row.try_get(4).ok()?;
    Some(Counts {
        queue,
        waiting: count(row, 0)?,
        bytes: count(row, 1)?,
        oldest: row.try_get::<_, Option<i64>>(2).ok()?.map(duration),
        dead: reasons.into_iter().zip(dead_counts.into_iter().map(i64::cast_unsigned)).collect(),
        dead_bytes: count(row, 5)?,
        is_held,
    })
}

/// Decodes a row of `queue_hold`. Shards beyond the holder's fair share are marked as surplus. These are always the
/// highest ones, so that every call marks the same shards.
pub(super) fn shard_assignment(queue: QueueName, row: &Row) -> Option<ShardAssignment> {
    let shards: Vec<i32> = row.try_get(7).ok()?;
    let fences: Vec<i64> = row.try_get(8).ok()?;
    let remaining: Vec<i64> = row.try_get(9).ok()?;
    let share = count(row, 10)?;
    let leases =
        (0..).zip(shards).zip(fences).zip(remaining).map(|(((index, shard), number), left)| ShardLease {
            shard: Shard { number: shard.cast_unsigned(), fence: fence(number) },
            left: duration(left),
            surplus: index >= share,
        });
    Some(ShardAssignment {
        leases: leases.collect(),
        due: row.try_get(6).ok()?,
        counts: counts(queue, true, row)?,
    })
}

pub(super) fn progress(row: &Row) -> Option<Progress> {
    Some(Progress { cancel: row.try_get(1).ok()?, note: Bytes::copy_from_slice(row.try_get(2).ok()?) })
}

/// Returns whether the row is only a marker that more entries exist.
fn is_more_marker(row: &Row) -> bool {
    matches!(row.try_get::<_, Option<&[u8]>>(2), Ok(None))
}

/// Decodes the leading columns, which `queue_take` and `queue_list` share.
fn entry(row: &Row) -> Option<Listed> {
    let count_u32 = |index| u32::try_from(count(row, index)?).ok();
    let last_error = row.try_get::<_, Option<&[u8]>>(6).ok()?;
    Some(Listed {
        number: count(row, 0)?,
        id: EntryId::from_bytes(row.try_get::<_, &[u8]>(1).ok()?.try_into().ok()?),
        body: Bytes::copy_from_slice(row.try_get(2).ok()?),
        age: duration(row.try_get(3).ok()?),
        history: History {
            failures: count_u32(4)?,
            postponed: count_u32(5)?,
            last_error: last_error.map(|text| String::from_utf8_lossy(text).into_owned()),
        },
        reason: None,
    })
}

/// Decodes dead letters that were requested by number. A row without a reason stands for one that does not exist.
pub(super) fn dead_letters(rows: &[Row]) -> Option<Vec<Option<Listed>>> {
    let decode = |row: &Row| match row.try_get::<_, Option<String>>(7).ok()? {
        None => Some(None),
        reason => Some(Some(Listed { reason, ..entry(row)? })),
    };
    rows.iter().map(decode).collect()
}

pub(super) fn taken_batch(rows: &[Row]) -> Option<TakenBatch> {
    let mut taken_batch = TakenBatch { entries: Vec::with_capacity(rows.len()), more: false };
    for row in rows {
        if is_more_marker(row) {
            taken_batch.more = true;
            continue;
        }
        let Listed { number, id, body, age, history, .. } = entry(row)?;
        let order = row.try_get::<_, i64>(7).ok()?.cast_unsigned();
        let shard =
            Shard { number: u32::try_from(order & SHARD_MASK).ok()?, fence: fence(row.try_get(8).ok()?) };
        taken_batch.entries.push(Taken {
            place: EntryLocation { shard, number, order },
            id,
            body,
            age,
            history,
        });
    }
    Some(taken_batch)
}

/// Decodes the cursor at which a page starts: a table number, and three columns of that table's index.
pub(super) fn start(kind: ListKind, after: Option<&[u8]>) -> Result<Vec<i64>, StoreError> {
    let tables = if kind == ListKind::Dead {
        DEAD_LETTER_TABLE..=DEAD_LETTER_TABLE
    } else {
        0..=DEAD_LETTER_TABLE - 1
    };
    let Some(after) = after else { return Ok(vec![*tables.start(), i64::MIN, 0, 0]) };
    match after.as_chunks() {
        (cursor @ [table, _, _, _], []) if tables.contains(&i64::from_be_bytes(*table)) => {
            Ok(cursor.iter().copied().map(i64::from_be_bytes).collect())
        }
        _ => Err(StoreError::new(
            StoreErrorKind::Misuse,
            "invalid page cursor: pass the `next` value from a page of the same list, or none",
        )),
    }
}

/// The server reports a remaining delay as a negative age.
fn delay(row: &Row) -> Option<Duration> {
    Some(duration(row.try_get::<_, i64>(3).ok()?.saturating_neg()))
}

pub(super) fn entry_with_delay(row: &Row) -> Option<(Listed, Duration)> {
    entry(row).zip(delay(row))
}

/// Also returns the remaining delays.
pub(super) fn waiting_page(rows: &[Row]) -> Option<(Page, Vec<Duration>)> {
    let page = page(rows)?;
    let delays = rows.iter().take(page.entries.len()).map(delay).collect::<Option<_>>()?;
    Some((page, delays))
}

pub(super) fn page(rows: &[Row]) -> Option<Page> {
    let mut next = None;
    let mut rows = rows;
    if let [.., last, marker] = rows
        && is_more_marker(marker)
    {
        next = Some(last.try_get::<_, Vec<i64>>(8).ok()?.into_iter().flat_map(i64::to_be_bytes).collect());
        rows = rows.split_last()?.1;
    }
    let listed = |row: &Row| Some(Listed { reason: row.try_get(7).ok()?, ..entry(row)? });
    Some(Page { entries: rows.iter().map(listed).collect::<Option<_>>()?, next })
}

pub(super) fn first_entries(rows: &[Row]) -> Option<Vec<Option<FirstEntry>>> {
    let first = |row: &Row| {
        if row.try_get::<_, Option<i64>>(0).ok()?.is_none() {
            return Some(None);
        }
        Some(Some(FirstEntry {
            listed: entry(row)?,
            delay: duration(row.try_get(7).ok()?),
            followers: count(row, 8)?,
        }))
    };
    rows.iter().map(first).collect()
}
