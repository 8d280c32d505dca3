//! Scans all entries of a database in key order, and skips ranges that are unreadable. Export and verify use it.

use crate::error::StoreError;
use crate::store::embedded::disk::{Disk, Entry};

const PAGE_SIZE: usize = 1000;

/// The maximum number of bytes that are appended to a key while searching for the end of a damaged range.
const MAX_DEPTH: usize = 64;

pub(super) struct Scanner<'a> {
    disk: &'a dyn Disk,
    after: Vec<u8>,
    limit: usize,
    /// One error for each unreadable range that was found.
    pub(super) gaps: Vec<StoreError>,
    /// Whether the scan ended early because nothing after a damaged range was readable.
    pub(super) gave_up: bool,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(disk: &'a dyn Disk) -> Self {
        Self { disk, after: Vec::new(), limit: PAGE_SIZE, gaps: Vec::new(), gave_up: false }
    }

    /// Returns the next page, or `None` at the end.
    ///
    /// If a page is unreadable, the page size is halved repeatedly, so that all entries up to the damage are read.
    pub(super) fn page(&mut self) -> Option<Vec<Entry>> {
        while !self.gave_up {
            match self.disk.scan(&[], &self.after, self.limit) {
                Ok(page) => {
                    let (last, _) = page.last()?;
                    self.after = last.to_vec();
                    // Grow back to the full page size after a gap.
                    self.limit = (self.limit * 2).min(PAGE_SIZE);
                    return Some(page);
                }
                Err(_) if self.limit > 1 => self.limit /= 2,
                Err(error) => {
                    self.gaps.push(error);
                    self.gave_up = !self.skip_damage();
                }
            }
        }
        None
    }

    /// Moves the cursor to the nearest readable key after a damaged range, and returns whether there is one.
    ///
    /// The search tries to scan from made-up keys, beginning with those that share the longest prefix with the last
    /// key that was read. When such a scan succeeds, the search tries longer keys that sort just before the
    /// successful key, to get closer to the end of the damage.
    fn skip_damage(&mut self) -> bool {
        for len in (0..=self.after.len()).rev() {
            let mut prefix = self.after.get(..len).unwrap_or_default().to_vec();
            let mut min_byte = self.after.get(len).map_or(0, |next| next.saturating_add(1));
            let mut nearest = None;
            for _ in 0..MAX_DEPTH {
                let Some(next) = self.first_readable(&prefix, min_byte) else { break };
                nearest = Some([&prefix[..], &[next]].concat());
                // The damaged range ends before `next`. Refine the search there, unless `next` was the first
                // candidate.
                let Some(before) = next.checked_sub(1).filter(|before| *before >= min_byte) else { break };
                prefix.push(before);
                min_byte = 0;
            }
            if let Some(nearest) = nearest {
                self.after = nearest;
                return true;
            }
        }
        false
    }

    /// Returns the lowest byte, from `min_byte` upwards, for which a scan after `prefix` plus that byte succeeds.
    fn first_readable(&self, prefix: &[u8], min_byte: u8) -> Option<u8> {
        (min_byte..=u8::MAX).find(|next| self.disk.scan(&[], &[prefix, &[*next]].concat(), 1).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ops::{Bound, Range};

    use bytes::Bytes;

    use super::*;
    use crate::error::StoreErrorKind;

    /// A disk with four-digit keys, of which some ranges are unreadable.
    #[derive(Debug)]
    struct DamagedDisk {
        entries: BTreeMap<Vec<u8>, Bytes>,
        damaged_ranges: Vec<Range<u32>>,
        unreadable: bool,
    }

    fn key(number: u32) -> Vec<u8> {
        format!("{number:04}").into_bytes()
    }

    impl Disk for DamagedDisk {
        fn get(&self, _: &[u8]) -> Result<Option<Bytes>, StoreError> {
            Ok(None)
        }
        fn scan(&self, _: &[u8], after: &[u8], limit: usize) -> Result<Vec<Entry>, StoreError> {
            let range = (Bound::Excluded(after.to_vec()), Bound::Unbounded);
            let found: Vec<_> = self.entries.range(range).take(limit).collect();
            let is_damaged = |entry: &Vec<u8>| {
                self.damaged_ranges.iter().any(|range| (key(range.start)..key(range.end)).contains(entry))
            };
            if self.unreadable || found.iter().any(|(entry, _)| is_damaged(entry)) {
                return Err(StoreError::new(StoreErrorKind::Corrupt, "a page is damaged"));
            }
            Ok(found.into_iter().map(|(key, value)| (Bytes::copy_from_slice(key), value.clone())).collect())
        }
        fn size(&self) -> Option<u64> {
            None
        }
    }

    /// Scans a disk with 5,000 keys, and returns the result of [`scan_all`].
    fn scan_with_damage(damaged_ranges: Vec<Range<u32>>) -> (usize, usize, bool) {
        let entries = (0..5000).map(|number| (key(number), Bytes::new())).collect();
        scan_all(&DamagedDisk { entries, damaged_ranges, unreadable: false })
    }

    /// Returns the number of entries read, the number of gaps, and whether the scanner gave up.
    fn scan_all(disk: &DamagedDisk) -> (usize, usize, bool) {
        let mut scanner = Scanner::new(disk);
        let mut read = Vec::new();
        while let Some(page) = scanner.page() {
            read.extend(page.into_iter().map(|(key, _)| key));
        }
        assert!(read.is_sorted() && read.windows(2).all(|two| two[0] != two[1]));
        (read.len(), scanner.gaps.len(), scanner.gave_up)
    }

    #[test]
    fn scanner_reads_the_entries_around_damaged_ranges() {
        let scan_with_one_gap = |damaged_ranges| scan_with_damage(std::iter::once(damaged_ranges).collect());
        assert_eq!(scan_with_damage(vec![]), (5000, 0, false));
        assert_eq!(scan_with_one_gap(1234..1235), (4999, 1, false));
        assert_eq!(scan_with_damage(vec![1500..1600, 3000..3001]), (4899, 2, false));
        assert_eq!(scan_with_one_gap(0..1), (4999, 1, false));
        assert_eq!(scan_with_one_gap(4321..5000), (4321, 1, false));
        assert_eq!(scan_with_one_gap(0..5000), (0, 1, false));
        assert_eq!(
            scan_all(&DamagedDisk { entries: BTreeMap::new(), damaged_ranges: vec![], unreadable: true }),
            (0, 1, true)
        );
    }
}
