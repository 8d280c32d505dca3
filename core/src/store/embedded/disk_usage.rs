//! What the files take on the disk, against the bound.
//!
//! The database decides when it writes and what it gives back, so its files are looked at, not reckoned: after so
//! much that was written, and again for each claim that was refused.
//!
//! That they are as large as they may be does not mean that there is no room: sled keeps what it has once taken,
//! and fills it again. So it is noted how many keys there were when the files grew last. While there are fewer, new
//! ones find their place in what is there; if they don't, the files grow, and from then on fewer are let in.
//!
//! A store is not copied into a smaller one while it runs: each outcome would have to go into two databases, and a
//! crash between two renames would leave no store.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use super::disk::Disk;
use crate::error::{StoreError, StoreErrorKind};

/// How much is written before the files are looked at again. The bound can be passed by this and by what is in
/// flight.
const MEASURE_EVERY_BYTES: u64 = 1 << 20;

#[derive(Debug)]
pub(super) struct DiskUsage {
    max_bytes: u64,
    used_bytes: AtomicU64,
    /// Keys when the files grew last.
    keys_at_last_growth: AtomicUsize,
    /// Written since the files were looked at.
    unmeasured_bytes: AtomicU64,
}

impl DiskUsage {
    pub(super) fn new(max_bytes: u64, disk: &dyn Disk, keys: usize) -> Self {
        let (used_bytes, keys_at_last_growth, unmeasured_bytes) = Default::default();
        let disk_usage = Self { max_bytes, used_bytes, keys_at_last_growth, unmeasured_bytes };
        disk_usage.measure(disk, keys);
        disk_usage
    }

    /// Where it can't be told, what was seen last holds.
    pub(super) fn measure(&self, disk: &dyn Disk, keys: usize) {
        self.unmeasured_bytes.store(0, Ordering::Relaxed);
        if let Some(used_bytes) = disk.size()
            && used_bytes > self.used_bytes.swap(used_bytes, Ordering::Relaxed)
        {
            self.keys_at_last_growth.store(keys, Ordering::Relaxed);
        }
    }

    pub(super) fn wrote(&self, bytes: usize, disk: &dyn Disk, keys: usize) {
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        if self.unmeasured_bytes.fetch_add(bytes, Ordering::Relaxed).saturating_add(bytes) >= MEASURE_EVERY_BYTES {
            self.measure(disk, keys);
        }
    }

    /// Whether there is room for one more than `keys`.
    pub(super) fn check(&self, keys: impl FnOnce() -> usize) -> Result<(), StoreError> {
        let (used_bytes, max) = (self.used_bytes.load(Ordering::Relaxed), self.max_bytes);
        if used_bytes < max || keys() < self.keys_at_last_growth.load(Ordering::Relaxed) {
            return Ok(());
        }
        let message = format!("max_bytes is reached: the files take {used_bytes} bytes of {max}");
        Err(StoreError::new(StoreErrorKind::Full, message))
    }
}
