//! Tracks the size of the store's files and enforces `max_bytes`.
//!
//! The database decides when to write and when to free space, so the size is measured instead of calculated. It is
//! measured after every MiB of writes, and after each refused claim.
//!
//! Files that have reached the limit can still have free space, because sled never shrinks its file but reuses it.
//! The store therefore remembers how many keys it had when the files last grew, and accepts new keys while it has
//! fewer. If those keys do not fit after all, the files grow again and the lower key count becomes the new threshold.
//!
//! A running store is never compacted by copying it. Every outcome would have to be written to two databases, and a
//! crash between the two renames would leave no store at all.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use super::disk::Disk;
use crate::error::{StoreError, StoreErrorKind};

/// The number of bytes written between measurements. The limit can be exceeded by this amount plus the writes in
/// flight.
const MEASURE_EVERY_BYTES: u64 = 1 << 20;

#[derive(Debug)]
pub(super) struct DiskUsage {
    max_bytes: u64,
    used_bytes: AtomicU64,
    /// The number of keys when the files last grew.
    keys_at_last_growth: AtomicUsize,
    /// The bytes written since the last measurement.
    unmeasured_bytes: AtomicU64,
}

impl DiskUsage {
    pub(super) fn new(max_bytes: u64, disk: &dyn Disk, keys: usize) -> Self {
        let (used_bytes, keys_at_last_growth, unmeasured_bytes) = Default::default();
        let disk_usage = Self { max_bytes, used_bytes, keys_at_last_growth, unmeasured_bytes };
        disk_usage.measure(disk, keys);
        disk_usage
    }

    /// Measures the files. If their size is unavailable, the previous measurement stays in effect.
    pub(super) fn measure(&self, disk: &dyn Disk, keys: usize) {
        self.unmeasured_bytes.store(0, Ordering::Relaxed);
        if let Some(used_bytes) = disk.size()
            && used_bytes > self.used_bytes.swap(used_bytes, Ordering::Relaxed)
        {
            self.keys_at_last_growth.store(keys, Ordering::Relaxed);
        }
    }

    /// Counts `bytes` as written, and measures the files if a measurement is due.
    pub(super) fn count_written(&self, bytes: usize, disk: &dyn Disk, keys: usize) {
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        if self.unmeasured_bytes.fetch_add(bytes, Ordering::Relaxed).saturating_add(bytes)
            >= MEASURE_EVERY_BYTES
        {
            self.measure(disk, keys);
        }
    }

    /// Returns a `Full` error if there is no space for another key. `keys` returns the current number of keys.
    pub(super) fn check_capacity(&self, keys: impl FnOnce() -> usize) -> Result<(), StoreError> {
        let (used_bytes, max) = (self.used_bytes.load(Ordering::Relaxed), self.max_bytes);
        if used_bytes < max || keys() < self.keys_at_last_growth.load(Ordering::Relaxed) {
            return Ok(());
        }
        let message =
            format!("max_bytes is reached: the store's files use {used_bytes} bytes, and the limit is {max}");
        Err(StoreError::new(StoreErrorKind::Full, message))
    }
}
