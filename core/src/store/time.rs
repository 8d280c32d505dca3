//! An embedded store's time: it goes on where it stopped, and no step of the machine's clock moves it.
//!
//! A device may boot in 1970 and learn the date an hour later, or be set back. If records were judged by
//! its wall clock, such a step would expire all of them at once or freeze them for years. So the store
//! keeps its own time: what it last wrote, plus what the monotonic clock has counted since it was opened.
//! At opening it adds how long it was closed, as far as the wall clock can be believed. A store that has never
//! seen a date can't know, and adds nothing.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::clock::{Clock, Timestamp};

/// No true time lies before the program was built.
fn build_date() -> Timestamp {
    let seconds = env!("EINMAL_BUILD_DATE").parse().unwrap_or(0u64);
    Timestamp::from_micros(seconds.saturating_mul(1_000_000))
}

/// What a durable store writes down of its time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeMark {
    /// The store's time.
    pub store_time: Timestamp,
    /// What the wall clock has reached at least: the highest time that was ever believed, and what has passed
    /// since it was read. [`Timestamp::MIN`] while no time was.
    pub highest_wall: Timestamp,
}

/// An embedded store's time. Cloning gives another reader of the same time.
#[derive(Clone, Debug)]
pub struct StoreTime {
    clock: Arc<dyn Clock>,
    base: TimeMark,
    opened_at: Duration,
}

impl StoreTime {
    /// The time of a store that has never been open before.
    #[must_use]
    pub fn begin(clock: Arc<dyn Clock>) -> Self {
        let wall = plausible_wall_time(&*clock);
        let store_time = wall.unwrap_or_else(build_date);
        Self::from_mark(clock, TimeMark { store_time, highest_wall: wall.unwrap_or_default() })
    }

    /// The time of a store that wrote `mark` when it was open last.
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

    /// The store's time now.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        self.base.store_time.after(self.open_for())
    }

    fn open_for(&self) -> Duration {
        self.clock.monotonic().saturating_sub(self.opened_at)
    }

    /// What to write down, with any change that is written anyway.
    #[must_use]
    pub fn mark(&self) -> TimeMark {
        // A clock that has lost the date, or is set back, goes on all the same. What has passed meanwhile is in
        // the store's time, and must not be added to it once more when the date is known again.
        let reached = match self.base.highest_wall {
            Timestamp::MIN => Timestamp::MIN,
            highest => highest.after(self.open_for()),
        };
        let wall = plausible_wall_time(&*self.clock).unwrap_or_default();
        TimeMark { store_time: self.now(), highest_wall: wall.max(reached) }
    }

    /// The clock below.
    #[must_use]
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }
}

fn plausible_wall_time(clock: &dyn Clock) -> Option<Timestamp> {
    Some(clock.wall()).filter(|wall| *wall >= build_date())
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use futures_util::future::BoxFuture;

    use super::*;

    #[derive(Debug)]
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
        assert_eq!(open(YEAR_1970), today(), "before the build date nothing is believed");
        assert_eq!(open(build_date()), today(), "a clock set back takes nothing away");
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
        assert_eq!(time.mark().highest_wall, today().after(9000 * HOUR), "from now on it does");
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
