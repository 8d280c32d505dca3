//! Loads and stores the [gaps](crate::store::timeline) in the store's time, and keeps the stored time recent.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::disk::{Batch, Disk};
use super::encoding::{self, EXPIRY, GAPS_KEY, PERIOD};
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::store::StoreTime;
use crate::store::queue::UNTIL_OUTCOME;
use crate::store::timeline::{Gap, Timeline};

/// How often an idle store writes its time. A full store is idle too, so on a device that restarts without a date,
/// its records would otherwise never expire.
const WRITE_INTERVAL: Duration = Duration::from_secs(300);
/// The interval doubles from this value, because a device may be switched on only briefly.
const FIRST_WRITE_INTERVAL: Duration = Duration::from_secs(30);
/// A shorter downtime is an ordinary restart, and always counts.
const MIN_GAP: Duration = WRITE_INTERVAL.saturating_mul(2);
/// Older gaps count, so that even a program that runs only briefly expires its records.
const MAX_GAPS: usize = 256;
/// An active gap makes purging more costly in all scopes, so one long retention must not keep it active for years.
const MAX_ACTIVE: Duration = Duration::from_secs(30 * 86_400);
const SEARCH_PRECISION: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Downtime {
    pub(super) timeline: Arc<Timeline>,
    has_written_gaps: AtomicBool,
    written_at: AtomicU64,
    opened_at: Timestamp,
}

impl Downtime {
    /// `closed_at` is the last stored time. Changes go into the `first` batch, which also has the new time.
    pub(super) fn open(
        disk: &dyn Disk,
        time: &StoreTime,
        closed_at: Option<Timestamp>,
        counts_downtime: bool,
        first: &mut Batch,
    ) -> Result<Self, StoreError> {
        let stored = disk.get(GAPS_KEY)?;
        let now = time.now();
        let mut gaps: Vec<Gap> = stored.as_deref().and_then(encoding::decode).unwrap_or_default();
        if let Some(start) = closed_at.filter(|at| now.since(*at) > MIN_GAP) {
            let mut active_until = now.after(longest_life(disk, start)?);
            for gap in gaps.iter_mut().filter(|gap| start < gap.active_until) {
                gap.active_until = now.after(gap.active_until.since(start));
                active_until = active_until.max(gap.active_until);
            }
            gaps.push(Gap { start, end: now, active_until });
            gaps.drain(..gaps.len().saturating_sub(MAX_GAPS));
        }
        let timeline = Arc::new(Timeline::new(time.clone(), gaps, counts_downtime));
        if counts_downtime && stored.is_some() {
            first.insert(GAPS_KEY.to_vec(), None);
        }
        let downtime =
            Self { timeline, has_written_gaps: false.into(), written_at: 0.into(), opened_at: now };
        downtime.stage(first, now)?;
        Ok(downtime)
    }

    /// Call this for every batch. A batch that can't be written ends the use of the store.
    pub(super) fn stage(&self, batch: &mut Batch, now: Timestamp) -> Result<(), StoreError> {
        self.written_at.store(now.as_micros(), Ordering::Relaxed);
        self.timeline.dates.observe();
        if let Some(gaps) = self.unwritten_gaps() {
            batch.insert(GAPS_KEY.to_vec(), Some(encoding::encode(&gaps)?));
            self.has_written_gaps.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    fn unwritten_gaps(&self) -> Option<&[Gap]> {
        self.timeline.ignored_gaps().filter(|_| !self.has_written_gaps.load(Ordering::Relaxed))
    }

    /// Returns whether a purge must write its batch even if it is empty.
    pub(super) fn needs_write(&self, now: Timestamp) -> bool {
        let written_at = Timestamp::from_micros(self.written_at.load(Ordering::Relaxed));
        let interval = written_at.since(self.opened_at).clamp(FIRST_WRITE_INTERVAL, WRITE_INTERVAL);
        now.since(written_at) >= interval || self.unwritten_gaps().is_some()
    }
}

/// Returns how long after `start` the last record expires, by a binary search of the expiry lists and the periods.
fn longest_life(disk: &dyn Disk, start: Timestamp) -> Result<Duration, StoreError> {
    // Interrupted claims are in neither, and need some time to be restored.
    let (mut low, mut high) = (Duration::from_secs(10), MAX_ACTIVE);
    // An import also lists accepted keys, which never expire.
    let never = start.after(UNTIL_OUTCOME / 2);
    while high.saturating_sub(low) > SEARCH_PRECISION {
        let middle = (low + high) / 2;
        let at = start.after(middle).as_micros().to_be_bytes();
        let has_later = |kind: u8| {
            let page = disk.scan(&[kind], &[&[kind][..], &at].concat(), 1);
            page.map(|page| page.iter().any(|(key, _)| encoding::due_at(key).is_some_and(|due| due < never)))
        };
        if has_later(EXPIRY)? || has_later(PERIOD)? {
            low = middle;
        } else {
            high = middle;
        }
    }
    Ok(high)
}
