//! Tells by which date a message expires on a device whose clock can be wrong.
//!
//! A device without a clock battery starts with an old date, and learns the true one later. An expiry time is a date, so
//! a stored message would outlive it at first, and the correction would expire all messages that had arrived meanwhile.
//! A date is known to be wrong if it is earlier than the store's last write before this start.

#![cfg_attr(
    not(any(feature = "sled", feature = "fjall")),
    allow(dead_code, reason = "only embedded stores know their last write")
)]

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::time::{StoreTime, build_date};
use crate::clock::Timestamp;

/// A smaller change of the date is drift.
const MIN_STEP: Duration = Duration::from_secs(1);
const MAX_PERIODS: usize = 64;

/// The date with which an expiry time is compared, in place of the system's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Date {
    /// The date at which the message arrived, plus the time since then.
    Elapsed(Timestamp),
    /// The true date is unknown, but is not earlier than this.
    AtLeast(Timestamp),
}

/// The end of a period in which the date did not step.
#[derive(Clone, Copy, Debug)]
struct Period {
    store_time: Timestamp,
    date: Timestamp,
}

impl Period {
    /// Returns the date that this period's clock shows at `store_time`.
    fn date_at(self, store_time: Timestamp) -> Timestamp {
        let micros = self.date.as_micros().saturating_add(store_time.as_micros());
        Timestamp::from_micros(micros.saturating_sub(self.store_time.as_micros()))
    }

    /// Returns whether the date has only drifted, in either direction, between this period and `later`.
    fn is_continued_by(self, later: Self) -> bool {
        let expected = self.date_at(later.store_time);
        let difference = expected.as_micros().abs_diff(later.date.as_micros());
        Duration::from_micros(difference) < MIN_STEP
    }
}

#[derive(Debug)]
pub(crate) struct Dates {
    time: StoreTime,
    /// The store time of this start, and the earliest date that it can have had.
    opened: Period,
    periods: Mutex<VecDeque<Period>>,
}

impl Dates {
    /// Call this when the store opens.
    pub(super) fn new(time: StoreTime) -> Self {
        let mark = time.mark();
        // The true date can't precede the last write, or the build of this program.
        let earliest_date = mark.highest_wall.max(build_date());
        let opened = Period { store_time: mark.store_time, date: earliest_date };
        Self { time, opened, periods: Mutex::default() }
    }

    /// Call this for every write, so that each message's arrival falls into the right period.
    pub(crate) fn observe(&self) {
        drop(self.read_clock());
    }

    fn read_clock(&self) -> (Period, MutexGuard<'_, VecDeque<Period>>) {
        let mut periods = self.periods.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Period { store_time: self.time.now(), date: self.time.clock().wall() };
        let continues_last_period = periods.back().is_some_and(|last| last.is_continued_by(now));
        if continues_last_period {
            // Only the end of a period is stored, and `now` is its new end.
            periods.pop_back();
        } else if periods.len() >= MAX_PERIODS {
            periods.pop_front();
        }
        periods.push_back(now);
        (now, periods)
    }

    /// Returns `None` if the system's date applies to a message that was first stored at the store time `arrived_at`.
    /// `sent_at` is the start of its time to live, if another machine's clock has set that.
    pub(crate) fn for_message(&self, arrived_at: Timestamp, sent_at: Option<Timestamp>) -> Option<Date> {
        let (now, periods) = self.read_clock();
        let is_wrong_now = now.date < self.opened.date;
        let is_from_earlier_run = arrived_at <= self.opened.store_time;
        if is_from_earlier_run {
            // The length of the downtime is unknown, so only the time since this start is certain to have passed.
            let earliest_date = self.opened.date_at(now.store_time);
            return is_wrong_now.then_some(Date::AtLeast(earliest_date));
        }
        let arrival_period = periods.iter().find(|period| period.store_time >= arrived_at)?;
        let arrival_date = arrival_period.date_at(arrived_at);
        let was_wrong_at_arrival = arrival_date < self.opened.date;
        if !was_wrong_at_arrival && !is_wrong_now {
            return None;
        }
        // A message can't arrive before it was sent, so a later date from its sender is closer to the truth.
        let start = sent_at.map_or(arrival_date, |sent_at| sent_at.max(arrival_date));
        // Store time does not step, so a correction of the date does not count as time in the store.
        let time_in_store = now.store_time.since(arrived_at);
        Some(Date::Elapsed(start.after(time_in_store)))
    }
}
