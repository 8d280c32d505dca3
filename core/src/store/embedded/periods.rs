//! Expiry without an index, for completed records in the compact format on a database that can drop records itself.
//!
//! These records are only counted, in one row per scope and *period*, which is the second in which they expire. A purge
//! advances the *horizon*. A record whose period is at or before the horizon no longer exists, whether or not the
//! database has dropped it yet. The purge then subtracts the rows up to the horizon from the key counts.
//!
//! Rows, counts and horizon are written in the same atomic batches as the records. A scope's stored count is therefore
//! always the number of its existing records plus its rows at or before the horizon.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use super::compact;
use super::disk::{Batch, Disk};
use super::encoding::{self, HORIZON_KEY, PERIOD};
use super::engine::Engine;
use super::format::StoreFormat;
use super::key_table::KeyTable;
use super::open::decode_scope;
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::Scope;

/// The length of a period, which is part of the format.
const PERIOD_MICROS: u64 = 1_000_000;
const ROWS_PER_SCAN: usize = 64;

/// Returns whether such a store counts its completed records by period instead of indexing them.
pub(super) fn applies<E: Engine>(format: StoreFormat) -> bool {
    E::DROPS_EXPIRED && format == StoreFormat::Compact
}

/// Returns the end of the period of a record with a short value, and `None` for any other record.
pub(crate) fn of(value: &[u8]) -> Option<Timestamp> {
    let periods = compact::expires_at(value)?.as_micros().div_ceil(PERIOD_MICROS);
    Some(Timestamp::from_micros(periods.max(1).saturating_mul(PERIOD_MICROS)))
}

pub(super) fn read_horizon(disk: &dyn Disk) -> Result<Timestamp, StoreError> {
    let undecodable =
        || StoreError::new(StoreErrorKind::Corrupt, "the time of the last purge cannot be decoded");
    disk.get(HORIZON_KEY)?
        .map_or(Ok(Timestamp::MIN), |value| encoding::decode(&value).ok_or_else(undecodable))
}

fn row_key(period: Timestamp, scope: &str) -> Vec<u8> {
    [&[PERIOD][..], &period.as_micros().to_be_bytes(), scope.as_bytes()].concat()
}

/// Decodes a row into its period, its scope and its number of records.
pub(super) fn decode(key: &[u8], value: &[u8]) -> Option<(Timestamp, Scope, u64)> {
    Some((encoding::due_at(key)?, decode_scope(key.get(9..)?)?, encoding::decode(value)?))
}

/// The horizon of an open store. Only the writer changes it.
#[derive(Debug)]
pub(super) struct Periods {
    horizon: AtomicU64,
    /// No row is earlier. Scans start here, so that they do not step over deleted rows.
    first_row: AtomicU64,
}

impl Periods {
    pub(super) fn open(disk: &dyn Disk) -> Result<Self, StoreError> {
        Ok(Self { horizon: read_horizon(disk)?.as_micros().into(), first_row: 0.into() })
    }

    pub(super) fn has_passed(&self, period: Timestamp) -> bool {
        period.as_micros() <= self.horizon.load(Ordering::Acquire)
    }

    /// Returns whether a purge at `now` may find expired rows.
    pub(super) fn is_due(&self, now: Timestamp) -> bool {
        self.first_row.load(Ordering::Acquire) <= now.as_micros()
    }

    /// Takes up to `limit` records out of the rows that have expired, and stages the new horizon. Call this at most
    /// once per batch, after all of its records have been staged.
    pub(super) fn expire(
        &self,
        disk: &dyn Disk,
        changes: &mut PeriodChanges,
        mut limit: u64,
        now: Timestamp,
    ) -> Result<Vec<(Scope, u64)>, StoreError> {
        let mut expired = Vec::new();
        let mut after = row_key(Timestamp::from_micros(self.first_row.load(Ordering::Acquire)), "");
        let first_row = 'rows: loop {
            let page = disk.scan(&[PERIOD], &after, ROWS_PER_SCAN)?;
            let Some((last, _)) = page.last() else { break Timestamp::MAX };
            after = last.to_vec();
            for (key, value) in page {
                let Some((period, scope, stored)) = decode(&key, &value) else {
                    tracing::error!("a count of expiring records cannot be decoded and is left unchanged");
                    continue;
                };
                if period > now || limit == 0 {
                    break 'rows period;
                }
                let change = changes.rows.entry((period, scope.clone())).or_default();
                let count = stored.saturating_add_signed(*change);
                let taken = count.min(limit);
                (*change, limit) = (change.saturating_sub_unsigned(taken), limit - taken);
                expired.push((scope, taken));
                if !self.has_passed(period) {
                    changes.horizon = Some(period);
                }
                if taken < count {
                    break 'rows period;
                }
            }
        };
        self.first_row.store(first_row.as_micros(), Ordering::Release);
        Ok(expired)
    }

    /// Makes changes visible once they are durable.
    pub(super) fn publish(&self, changes: &PeriodChanges, table: &KeyTable) {
        if let Some(((period, _), _)) = changes.rows.iter().find(|(_, change)| **change > 0) {
            self.first_row.fetch_min(period.as_micros(), Ordering::AcqRel);
        }
        if let Some(horizon) = changes.horizon {
            // A record must not disappear between two reads under the lock of its key.
            let locks: Vec<_> = table.shards().collect();
            self.horizon.store(horizon.as_micros(), Ordering::Release);
            drop(locks);
        }
    }
}

/// The changes that one batch makes to the rows and the horizon.
#[derive(Debug, Default)]
pub(super) struct PeriodChanges {
    rows: BTreeMap<(Timestamp, Scope), i64>,
    horizon: Option<Timestamp>,
}

impl PeriodChanges {
    pub(super) fn add(&mut self, period: Timestamp, scope: &Scope, records: i64) {
        *self.rows.entry((period, scope.clone())).or_default() += records;
    }

    /// Adds the changes to the values on `disk`, and puts the results into `batch`.
    pub(super) fn stage(&self, disk: &dyn Disk, batch: &mut Batch) -> Result<(), StoreError> {
        for ((period, scope), change) in &self.rows {
            let key = row_key(*period, scope.as_str());
            let stored: u64 = disk.get(&key)?.and_then(|value| encoding::decode(&value)).unwrap_or_default();
            let count = stored.saturating_add_signed(*change);
            batch.insert(key, (count > 0).then(|| encoding::encode(&count)).transpose()?);
        }
        if let Some(horizon) = self.horizon {
            batch.insert(HORIZON_KEY.to_vec(), Some(encoding::encode(&horizon)?));
        }
        Ok(())
    }
}
