//! What `max_bytes` means for a store in the original format, whose owner chose it under looser rules.
//!
//! Those rules refused only new IDs, only once the files had reached `max_bytes`, and only until another ID had
//! expired. Such a store keeps that capacity, so its headroom lies above the limit instead of below it.
//!
//! Invariant: A store in the original format takes at least as much work as it was sized for, if its disk has room.
//! Tested by `store_of_0_1_2_takes_as_much_as_it_did`.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use super::journal::Journal;

/// The looser rules noticed the limit up to 1 MiB of writes late, and each write goes to the log and to the database.
const TOLERANCE_BYTES: u64 = 2 << 20;
/// Another MiB could still be in its log. These writes are counted, because sled's file can grow by several times their
/// size.
const LATE_WRITE_BYTES: u64 = 2 << 20;

#[derive(Debug)]
pub(super) struct SoftLimit {
    max_bytes: u64,
    headroom: u64,
    /// What is left of [`LATE_WRITE_BYTES`] since the store was last below `max_bytes`.
    late_bytes: AtomicU64,
    /// The largest size that the store has been allowed to have, which is at least `max_bytes`.
    allowed_bytes: AtomicU64,
    saved_bytes: AtomicU64,
    /// Whether queued jobs are getting their IDs although the limit is reached. Any message may then be such a job.
    pub(super) is_draining_jobs: AtomicBool,
}

impl SoftLimit {
    pub(super) fn new(max_bytes: u64, headroom: u64) -> Self {
        Self {
            max_bytes,
            headroom,
            late_bytes: 0.into(),
            allowed_bytes: max_bytes.into(),
            saved_bytes: 0.into(),
            is_draining_jobs: false.into(),
        }
    }

    /// Records the store's size, and returns how many more bytes it takes before it refuses new IDs.
    pub(super) fn record_size(&self, used_bytes: u64) -> u64 {
        if used_bytes < self.max_bytes {
            self.late_bytes.store(LATE_WRITE_BYTES, Relaxed);
        }
        let late_bytes = self.late_bytes.load(Relaxed);
        if late_bytes > 0 {
            // The late writes must not use up the headroom.
            self.allow(used_bytes.saturating_sub(TOLERANCE_BYTES));
        }
        (self.max_bytes + TOLERANCE_BYTES).saturating_sub(used_bytes).max(late_bytes)
    }

    pub(super) fn count_written(&self, bytes: u64) {
        let _ = self.late_bytes.try_update(Relaxed, Relaxed, |left| Some(left.saturating_sub(bytes)));
    }

    pub(super) fn allow(&self, bytes: u64) {
        self.allowed_bytes.fetch_max(bytes, Relaxed);
    }

    /// Records the allowed size for the next process, if it has changed.
    pub(super) fn save(&self, journal: &Journal) {
        let allowed = self.allowed_bytes.load(Relaxed);
        if self.saved_bytes.swap(allowed, Relaxed) != allowed {
            // A failing disk is reported by the next write that matters.
            let _ = journal.record_allowed_bytes(allowed);
        }
    }

    /// Returns the size up to which queued jobs run and expired IDs are replaced. Without it, what their handlers write
    /// could grow for ever. It leaves room for a mass deletion, which grows the files first.
    pub(super) fn ceiling(&self) -> u64 {
        let allowed = self.allowed_bytes.load(Relaxed) + TOLERANCE_BYTES;
        allowed + allowed / 4 + self.headroom
    }
}
