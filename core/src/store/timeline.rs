//! The time of an embedded store, together with its *gaps*: the long downtimes that only the wall clock vouches for.
//!
//! A device without a clock battery may run with an old date and restart with the true one, which looks exactly like
//! downtime. The store's time includes each gap, so that delayed jobs are due on time and operators see real dates.
//! A store that ignores downtime leaves the gaps out wherever age makes it forget an ID or give up a message.
//!
//! Stored expiry times never change. While a gap is *active*, a record from before it is extended as it is read. It
//! stays active until those records have expired. A purge moves an extended record to a later place in the expiry index,
//! so that it delays no other record. Only the purging of records that have no index lags by the gap's length.

#![cfg_attr(
    not(any(feature = "sled", feature = "fjall")),
    allow(dead_code, reason = "only embedded stores have a timeline")
)]

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::dates::Dates;
use super::time::{StoreTime, plausible_wall_time};
use crate::claim::Record;
use crate::clock::Timestamp;

/// A downtime, in store time. The fields are part of the stored format.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Gap {
    pub(crate) start: Timestamp,
    pub(crate) end: Timestamp,
    pub(crate) active_until: Timestamp,
}

#[derive(Debug)]
pub(crate) struct Timeline {
    time: StoreTime,
    gaps: Vec<Gap>,
    counts_downtime: bool,
    pub(crate) dates: Dates,
}

impl Timeline {
    pub(crate) fn new(time: StoreTime, gaps: Vec<Gap>, counts_downtime: bool) -> Self {
        Self { dates: Dates::new(time.clone()), time, gaps, counts_downtime }
    }

    /// Returns `None` if downtime counts.
    pub(crate) fn ignored_gaps(&self) -> Option<&[Gap]> {
        (!self.counts_downtime).then_some(self.gaps.as_slice())
    }

    fn gaps(&self) -> impl Iterator<Item = &Gap> {
        self.ignored_gaps().into_iter().flatten()
    }

    /// Returns the total length of the gaps that ended after `since` and are active at `now`.
    fn lag(&self, since: Timestamp, now: Timestamp) -> Duration {
        let active = self.gaps().filter(|gap| since < gap.end && now < gap.active_until);
        active.map(|gap| gap.end.since(gap.start)).sum()
    }

    /// Extends the life of a record that was just read from disk.
    pub(crate) fn extend(&self, record: &mut Record) {
        if self.gaps.last().is_some_and(|gap| record.first_at < gap.end) && !record.is_accepted() {
            record.expires_at = record.expires_at.after(self.lag(record.first_at, self.time.now()));
        }
    }

    /// Returns when a record from `first_at` with the stored expiry time `expires_at` expires, unless another gap follows.
    pub(crate) fn end_of(&self, first_at: Timestamp, expires_at: Timestamp) -> Timestamp {
        let mut lag = self.lag(first_at, expires_at);
        let mut end = expires_at.after(lag);
        // The gaps become inactive in their order, and each then stops extending the record.
        for gap in self.gaps().filter(|gap| first_at < gap.end && expires_at < gap.active_until) {
            lag = lag.saturating_sub(gap.end.since(gap.start));
            end = end.min(expires_at.after(lag).max(gap.active_until));
        }
        end
    }

    /// Returns the stored expiry time up to which every record has expired at `now`, even if it is extended.
    pub(crate) fn purge_until(&self, now: Timestamp) -> Timestamp {
        before(now, self.lag(Timestamp::MIN, now))
    }

    /// Returns the time since the store time `at`, without the gaps.
    pub(crate) fn age_of(&self, at: Timestamp) -> Duration {
        let gaps = self.gaps().map(|gap| gap.end.since(gap.start.max(at))).sum();
        self.time.now().since(at).saturating_sub(gaps)
    }

    /// Takes the gaps out of an age in store time.
    pub(crate) fn without_gaps(&self, age: Duration) -> Duration {
        self.age_of(self.ago(age))
    }

    /// Returns the store time that lies `age` in the past.
    pub(crate) fn ago(&self, age: Duration) -> Timestamp {
        before(self.time.now(), age)
    }

    /// Converts the store time `at` to a date. The two differ permanently once the wall clock has been corrected.
    /// Either may be wrong, so this returns the earlier one.
    pub(crate) fn date_of(&self, at: Timestamp) -> Timestamp {
        let wall = plausible_wall_time(&**self.time.clock());
        wall.map_or(at, |wall| at.min(before(wall, self.time.now().since(at))))
    }
}

fn before(at: Timestamp, by: Duration) -> Timestamp {
    Timestamp::MIN.after(at.since(Timestamp::MIN).saturating_sub(by))
}
