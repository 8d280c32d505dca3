//! The clock of the in-memory and embedded stores, which is immune to jumps of the machine's wall clock.
//!
//! A device may boot in 1970 and learn the date an hour later, or its clock may be set back. If expiry used the wall
//! clock, such a jump would expire every record immediately, or keep all records for years. The store therefore has
//! its own time: the last time it persisted, plus the monotonic time since it was opened.
//!
//! When the store is reopened, it adds its downtime according to the wall clock, provided that the wall clock is
//! plausible. A store that has never seen a plausible date cannot know its downtime, and adds nothing.
//!
//! Invariant: A jump of the wall clock expires or frees nothing in an embedded store. PostgreSQL and Redis use the
//! server's clock.
//! Tested by `wall_clock_jump_does_not_expire_a_lease`.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::clock::{Clock, Timestamp};

/// Returns the time at which this crate was built. Any earlier wall-clock time must be wrong.
pub(super) fn build_date() -> Timestamp {
    let seconds = env!("EINMAL_BUILD_DATE").parse().unwrap_or(0u64);
    Timestamp::from_micros(seconds.saturating_mul(1_000_000))
}

/// The clock state that a durable store persists, so that its [`StoreTime`] can resume after a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeMark {
    /// The store time when the mark was taken.
    pub store_time: Timestamp,
    /// A lower bound for the real time: the highest plausible wall-clock reading so far, plus the time elapsed since
    /// that reading. [`Timestamp::MIN`] if there has been no plausible reading.
    pub highest_wall: Timestamp,
}

/// A monotonic clock for a store that continues across restarts. Clones report the same time.
///
/// # Examples
///
/// ```
/// use std::sync::Arc;
///
/// use einmal::SystemClock;
/// use einmal::store::StoreTime;
///
/// let time = StoreTime::begin(Arc::new(SystemClock));
/// let mark = time.mark(); // Persist this with the store's writes.
///
/// let after_restart = StoreTime::resume(Arc::new(SystemClock), mark);
/// assert!(after_restart.now() >= mark.store_time);
/// ```
#[derive(Clone, Debug)]
pub struct StoreTime {
    clock: Arc<dyn Clock>,
    base: TimeMark,
    opened_at: Duration,
}

impl StoreTime {
    /// Starts the clock of a new store.
    #[must_use]
    pub fn begin(clock: Arc<dyn Clock>) -> Self {
        let wall = plausible_wall_time(&*clock);
        let store_time = wall.unwrap_or_else(build_date);
        Self::from_mark(clock, TimeMark { store_time, highest_wall: wall.unwrap_or_default() })
    }

    /// Resumes the clock of a store from the last `mark` that it persisted.
    #[must_use]
    pub fn resume(clock: Arc<dyn Clock>, mark: TimeMark) -> Self {
        let wall = plausible_wall_time(&*clock).unwrap_or(mark.highest_wall);
        let closed_for = match mark.highest_wall {
            Timestamp::MIN => Duration::ZERO,
            highest => wall.since(highest),
        };
        let base = TimeMark {
            store_time: mark.store_time.after(closed_for),
            highest_wall: wall.max(mark.highest_wall),
        };
        Self::from_mark(clock, base)
    }

    fn from_mark(clock: Arc<dyn Clock>, base: TimeMark) -> Self {
        let opened_at = clock.monotonic();
        Self { clock, base, opened_at }
    }

    /// Returns the current store time.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        self.base.store_time.after(self.open_for())
    }

    fn open_for(&self) -> Duration {
        self.clock.monotonic().saturating_sub(self.opened_at)
    }

    /// Returns the state to persist. A store can include it in a write that it makes anyway.
    #[must_use]
    pub fn mark(&self) -> TimeMark {
        // `highest_wall` must advance even while the wall clock is wrong. The store time already includes that
        // period, so it must not be added again as downtime once the wall clock is corrected.
        let reached = match self.base.highest_wall {
            Timestamp::MIN => Timestamp::MIN,
            highest => highest.after(self.open_for()),
        };
        let wall = plausible_wall_time(&*self.clock).unwrap_or_default();
        TimeMark { store_time: self.now(), highest_wall: wall.max(reached) }
    }

    /// Returns the underlying clock.
    #[must_use]
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }
}

pub(super) fn plausible_wall_time(clock: &dyn Clock) -> Option<Timestamp> {
    Some(clock.wall()).filter(|wall| *wall >= build_date())
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use futures_util::future::BoxFuture;

    use super::*;

    #[derive(Debug)]
    /// A clock that holds the wall time and the monotonic time.
    struct ManualClock(Mutex<(Timestamp, Duration)>);

    impl Clock for ManualClock {
        fn wall(&self) -> Timestamp {
            self.0.lock().unwrap().0
        }
        fn monotonic(&self) -> Duration {
            self.0.lock().unwrap().1
        }
        fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
            Box::pin(std::future::pending())
        }
    }

    const HOUR: Duration = Duration::from_secs(3600);
    const YEAR_1970: Timestamp = Timestamp::MIN;

    fn clock(wall: Timestamp) -> Arc<ManualClock> {
        Arc::new(ManualClock(Mutex::new((wall, HOUR))))
    }

    fn today() -> Timestamp {
        build_date().after(24 * HOUR)
    }

    #[test]
    fn wall_clock_steps_while_open_are_ignored() {
        let clock = clock(today());
        let time = StoreTime::begin(Arc::<ManualClock>::clone(&clock));
        *clock.0.lock().unwrap() = (today().after(1000 * HOUR), 2 * HOUR);
        assert_eq!(time.now(), today().after(HOUR));
        *clock.0.lock().unwrap() = (YEAR_1970, 3 * HOUR);
        assert_eq!(time.now(), today().after(2 * HOUR));
    }

    #[test]
    fn downtime_is_added_only_when_the_wall_clock_is_plausible() {
        let mark = TimeMark { store_time: today(), highest_wall: today() };
        let open = |wall| StoreTime::resume(clock(wall), mark).now();
        assert_eq!(open(today().after(5 * HOUR)), today().after(5 * HOUR));
        assert_eq!(open(YEAR_1970), today(), "a date before the build date must be ignored");
        assert_eq!(open(build_date()), today(), "the store time must not go backwards");
    }

    #[test]
    fn wall_clock_step_while_open_is_not_counted_as_downtime() {
        let clock = clock(YEAR_1970);
        let time = StoreTime::begin(Arc::<ManualClock>::clone(&clock));
        assert_eq!(time.now(), build_date());
        assert_eq!(time.mark().highest_wall, Timestamp::MIN, "1970 is not stored");
        *clock.0.lock().unwrap() = (today().after(9000 * HOUR), 2 * HOUR);
        let mark = time.mark();
        assert_eq!(mark.store_time, build_date().after(HOUR));
        *clock.0.lock().unwrap() = (today().after(9001 * HOUR), HOUR);
        assert_eq!(StoreTime::resume(clock, mark).now(), build_date().after(2 * HOUR));
    }

    #[test]
    fn store_that_never_saw_a_plausible_date_adds_no_downtime() {
        let clock = clock(YEAR_1970);
        let time = StoreTime::begin(Arc::<ManualClock>::clone(&clock));
        clock.0.lock().unwrap().1 = 3 * HOUR;
        let mark = time.mark();
        *clock.0.lock().unwrap() = (today().after(9000 * HOUR), HOUR);
        let time = StoreTime::resume(Arc::<ManualClock>::clone(&clock), mark);
        assert_eq!(time.now(), build_date().after(2 * HOUR));
        assert_eq!(
            time.mark().highest_wall,
            today().after(9000 * HOUR),
            "the first plausible date must be stored"
        );
    }

    #[test]
    fn uptime_without_a_plausible_date_is_not_counted_twice() {
        let mark = TimeMark { store_time: today(), highest_wall: today() };
        let clock = clock(YEAR_1970);
        let time = StoreTime::resume(Arc::<ManualClock>::clone(&clock), mark);
        clock.0.lock().unwrap().1 = 21 * HOUR;
        let mark = time.mark();
        assert_eq!(
            mark,
            TimeMark { store_time: today().after(20 * HOUR), highest_wall: today().after(20 * HOUR) }
        );
        *clock.0.lock().unwrap() = (today().after(22 * HOUR), HOUR);
        assert_eq!(StoreTime::resume(clock, mark).now(), today().after(22 * HOUR));
    }
}
