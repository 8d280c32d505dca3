//! Recognizes a large file that holds little data, which must not count as a full store.
//!
//! Routine [garbage collection](super::garbage) leaves small files to sled, so garbage can reach a low limit. Cleaning
//! frees those segments, but may not shrink the file: sled moves a dense segment away from the end of its file only if
//! it has more than five such segments. sled does not report its free segments. It uses all of them before it grows
//! the file, however, so a cleaned file has space until it grows.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::garbage::NORMAL_RATIO;
use super::open::SEGMENT;
use crate::store::embedded::disk::Surplus;

/// With more data, sled shrinks a cleaned file by itself.
const MAX_DATA_BYTES: u64 = 5 * SEGMENT as u64;
/// A cleaned file can need this size whatever it holds.
const MIN_NEEDED_BYTES: u64 = 6 * SEGMENT as u64;
/// This many steps of shrinking move every page of a small store, and free the segments that the pages have left.
const CLEANING_STEPS: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct SmallStore {
    data_bytes: AtomicU64,
    steps_since_growth: AtomicU64,
}

impl SmallStore {
    pub(super) fn set_data_bytes(&self, bytes: u64) {
        self.data_bytes.store(bytes, Relaxed);
    }

    pub(super) fn record_cleaning_step(&self) {
        self.steps_since_growth.fetch_add(1, Relaxed);
    }

    /// Records that a flush has grown the file. Growth by cleaning must not count, or cleaning might never end.
    pub(super) fn record_growth(&self) {
        self.steps_since_growth.store(0, Relaxed);
    }

    pub(super) fn surplus(&self, file_bytes: u64) -> Option<Surplus> {
        let data_bytes = Some(self.data_bytes.load(Relaxed)).filter(|bytes| *bytes <= MAX_DATA_BYTES)?;
        let needed_bytes = (NORMAL_RATIO * data_bytes).max(MIN_NEEDED_BYTES);
        let is_clean = self.steps_since_growth.load(Relaxed) >= CLEANING_STEPS;
        let surplus = if is_clean { Surplus::Free { needed_bytes } } else { Surplus::Garbage };
        (file_bytes > needed_bytes).then_some(surplus)
    }
}
