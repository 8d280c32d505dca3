//! Decides how much garbage collection sled's file needs to stay level.
//!
//! sled visits one page of a sparse segment per ten writes, starting at the beginning of its file. Random keys need
//! several times as many visits, so it never reaches the later segments, where one unchanging page retains a whole
//! segment. Its background flusher cleans only one segment per period, which is not enough either.
//!
//! Extra writes cause more visits. Their number rises with the ratio of the file to its data, so the file stops
//! growing at the lowest effort that suffices.

/// A file can have this size whatever it holds, because sled reuses a segment only after it has written several more.
const BASE_FILE_BYTES: u64 = 16 << 20;
/// The bytes of file per byte of data up to which no extra writes are made.
pub(super) const NORMAL_RATIO: u64 = 4;
/// The extra writes per change for each multiple of the data by which the file is larger than that.
const WRITES_PER_EXCESS: u64 = 2;
/// A change adds a page to one segment, which ten writes pay for. The rest is for pages that move twice.
const MAX_WRITES_PER_CHANGE: u64 = 16;

/// An estimate of the size of all keys and values. It misses an interrupted flush, and writes that did not update it.
/// An estimate that is too low costs extra writes, and can let a [small store](super::small_store) use its headroom.
/// One that is too high allows a larger file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DataSize {
    pub(super) current: u64,
    /// The size for which the file has grown. What a drained backlog leaves is free space, and needs no cleaning.
    peak: u64,
}

impl DataSize {
    /// Decodes a saved estimate. Without one, the file is assumed to have its normal size.
    pub(super) fn restore(saved: Option<&[u8]>, file_bytes: u64) -> Self {
        match saved.unwrap_or_default().as_chunks() {
            ([current, peak], _) => {
                Self { current: u64::from_be_bytes(*current), peak: u64::from_be_bytes(*peak) }
            }
            _ => Self { current: file_bytes / NORMAL_RATIO, peak: 0 },
        }
    }

    pub(super) fn encode(self) -> Vec<u8> {
        [self.current.to_be_bytes(), self.peak.to_be_bytes()].concat()
    }

    pub(super) fn add(&mut self, growth: i64, file_bytes: u64) {
        self.current = self.current.saturating_add_signed(growth).min(file_bytes.max(BASE_FILE_BYTES));
        self.peak = self.peak.min(file_bytes / NORMAL_RATIO).max(self.current);
    }

    /// Returns the number of extra writes that `changes` inserts and removals must pay for.
    pub(super) fn cleaning_writes(self, changes: u64, file_bytes: u64) -> u64 {
        let excess = file_bytes.saturating_sub(BASE_FILE_BYTES + NORMAL_RATIO * self.peak);
        let writes = excess.saturating_mul(WRITES_PER_EXCESS * changes) / self.peak.max(1);
        writes.min(MAX_WRITES_PER_CHANGE * changes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn drained_backlog_needs_no_cleaning_until_the_file_grows() {
        let mut size = DataSize::restore(None, 0);
        size.add(1 << 30, 3 * GIB);
        size.add(-(1 << 30), 3 * GIB);
        assert_eq!(size.cleaning_writes(1000, 3 * GIB), 0);
        assert!(size.cleaning_writes(1000, 4 * GIB) > 2000);
    }
}
