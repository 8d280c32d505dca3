//! The [`Clock`] trait, the [`SystemClock`], [`Timestamp`], and helpers for timeouts and jitter. Einmal reads time
//! only through a clock, so that tests can control it.

pub(crate) mod duration;
pub(crate) mod retry_after;

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

/// A point in time, in microseconds since 1970-01-01T00:00:00Z.
///
/// Arithmetic saturates, so a broken clock can cause a wrong time but never a panic.
///
/// # Examples
///
/// ```
/// use std::time::{Duration, SystemTime};
///
/// use einmal::Timestamp;
///
/// let sent_at = Timestamp::from_micros(1_700_000_000_000_000);
/// let deadline = sent_at.after(Duration::from_secs(30));
/// assert_eq!(deadline.since(sent_at), Duration::from_secs(30));
/// assert_eq!(SystemTime::from(deadline), SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_030));
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Timestamp(u64);

impl Timestamp {
    /// The earliest representable timestamp.
    pub const MIN: Self = Self(0);
    /// The latest representable timestamp.
    pub const MAX: Self = Self(u64::MAX);

    /// Creates a timestamp from microseconds since the Unix epoch.
    #[must_use]
    pub const fn from_micros(micros: u64) -> Self {
        Self(micros)
    }

    /// Returns the microseconds since the Unix epoch.
    #[must_use]
    pub const fn as_micros(self) -> u64 {
        self.0
    }

    /// Returns the timestamp that is `by` later.
    #[must_use]
    pub fn after(self, by: Duration) -> Self {
        Self(self.0.saturating_add(micros(by)))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than this timestamp.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }
}

/// A timestamp after the year 9999 becomes the end of that year, which every platform and RFC 3339 can express.
impl From<Timestamp> for std::time::SystemTime {
    fn from(at: Timestamp) -> Self {
        const LATEST: Duration = Duration::from_secs(253_402_300_799);
        Self::UNIX_EPOCH + at.since(Timestamp::MIN).min(LATEST)
    }
}

/// Formats `at` for a log line or a health issue, to the second.
#[must_use]
pub fn format_utc(at: Timestamp) -> String {
    humantime::format_rfc3339_seconds(at.into()).to_string()
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// A source of time.
///
/// A clock has two readings. [`wall`](Clock::wall) gives the date, and an administrator can set it forwards or
/// backwards. [`monotonic`](Clock::monotonic) never goes backwards, and measures elapsed time.
pub trait Clock: fmt::Debug + Send + Sync + 'static {
    /// Returns the system's date and time. It may be wrong, and may jump in either direction.
    fn wall(&self) -> Timestamp;

    /// Returns the time since a fixed moment in this process. It never decreases.
    fn monotonic(&self) -> Duration;

    /// Returns a future that completes when [`monotonic`](Clock::monotonic) has advanced by `duration`. The future is
    /// safe to drop.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;

    /// Returns a random number from 0 to 1 that spreads retries and polls over time. A simulation derives it from a
    /// seed, so that a run can be reproduced.
    fn jitter(&self) -> f64 {
        rand::random()
    }
}

/// Multiplies `duration` by a random number in the range `factor`.
pub(crate) fn jittered(clock: &dyn Clock, duration: Duration, factor: Range<f64>) -> Duration {
    let factor = factor.start + (factor.end - factor.start) * clock.jitter();
    Duration::try_from_secs_f64(duration.as_secs_f64() * factor).unwrap_or(duration)
}

/// The system clock. It sleeps on Tokio's timer.
///
/// # Examples
///
/// ```
/// use std::sync::Arc;
///
/// use einmal::{MemoryConfig, MemoryStore, SystemClock};
///
/// let store = MemoryStore::new(MemoryConfig::default(), Arc::new(SystemClock));
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

#[allow(clippy::disallowed_methods, reason = "the only code that may read the system's time")]
impl Clock for SystemClock {
    fn wall(&self) -> Timestamp {
        let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        Timestamp(micros(since.unwrap_or_default()))
    }

    fn monotonic(&self) -> Duration {
        static START: std::sync::LazyLock<std::time::Instant> =
            std::sync::LazyLock::new(std::time::Instant::now);
        START.elapsed()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }
}

/// Awaits `future`, or returns `None` if it does not complete within `limit` on `clock`.
pub(crate) async fn timeout<F: Future>(clock: &dyn Clock, limit: Duration, future: F) -> Option<F::Output> {
    tokio::select! {
        biased;
        output = future => Some(output),
        // The timer is created lazily, because most futures complete on their first poll.
        () = async { clock.sleep(limit).await } => None,
    }
}
