//! [`RateLimit`], and the generic cell rate algorithm (GCRA) that enforces it.
//!
//! The `governor` crate is not used, because it can't return the permit of a message that turns out to be a
//! duplicate, and because its waits would bypass the `Clock`.

use std::time::Duration;

use crate::error::{InvalidSetting, within};

/// How long a claimed message may wait for the rate limit. This absorbs the varying duration of claims.
const MAX_START_DELAY: Duration = Duration::from_millis(100);

/// The maximum rate at which [one worker](crate::worker::WorkerBuilder::rate_limit) passes messages to its handler.
///
/// Retries count against the limit. Duplicates don't, nor do the messages that a router skips. A batch counts as its
/// size: it starts as a whole, and the next one waits accordingly. A message waits before it is claimed, so the wait is
/// not part of its time limit.
///
/// A RabbitMQ consumer holds its prefetched messages, so the broker's consumer timeout (30 minutes by default) applies.
/// Choose a prefetch that your rate limit can process well within it, and keep a breaker's `max_open` below it.
///
/// # Examples
///
/// ```
/// use einmal::MemoryStore;
/// use einmal::jobs::Jobs;
/// use einmal::worker::RateLimit;
///
/// let jobs = Jobs::builder(MemoryStore::default(), "emails").build()?;
/// let builder = jobs.worker().rate_limit(RateLimit::per_second(50).burst(10));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, Eq)]
#[must_use]
pub struct RateLimit {
    messages: u32,
    period: Duration,
    burst: u32,
    is_burst_explicit: bool,
}

impl PartialEq for RateLimit {
    fn eq(&self, other: &Self) -> bool {
        (self.messages, self.period, self.burst) == (other.messages, other.period, other.burst)
    }
}

impl RateLimit {
    /// Allows `messages` per second, from 1 to 1,000,000.
    pub const fn per_second(messages: u32) -> Self {
        Self {
            messages,
            period: Duration::from_secs(1),
            burst: messages.div_ceil(10),
            is_burst_explicit: false,
        }
    }

    /// Allows `messages` per minute, from 1 to 1,000,000.
    pub const fn per_minute(messages: u32) -> Self {
        Self {
            messages,
            period: Duration::from_secs(60),
            burst: messages.div_ceil(600),
            is_burst_explicit: false,
        }
    }

    /// For `einmal-app`: allows `messages` in each `period`.
    #[doc(hidden)]
    pub fn per_period(messages: u32, period: Duration) -> Self {
        let burst = (u128::from(messages) * 100).div_ceil(period.as_millis().max(100));
        Self { messages, period, burst: u32::try_from(burst).unwrap_or(messages), is_burst_explicit: false }
    }

    pub(crate) fn describe(self) -> String {
        format!("{} per {:?}", self.messages, self.period)
    }

    /// Sets how many messages may start together after an idle time, from 1 to 1,000,000. The default is the number
    /// that the rate allows in 100 ms, rounded up.
    pub const fn burst(mut self, messages: u32) -> Self {
        (self.burst, self.is_burst_explicit) = (messages, true);
        self
    }

    /// Takes over the burst of `earlier`, if the user has set it.
    pub(crate) fn with_burst_of(self, earlier: Option<Self>) -> Self {
        earlier.filter(|earlier| earlier.is_burst_explicit).map_or(self, |earlier| self.burst(earlier.burst))
    }

    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        within("rate_limit", &self.messages, 1..=1_000_000)?;
        within("rate_limit.burst", &self.burst, 1..=1_000_000)
    }
}

/// The reserved start of `count` messages.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::flow) struct Reservation {
    pub(in crate::flow) delay: Duration,
    count: usize,
    until: Duration,
}

/// The state of a rate limit. All times are monotonic.
#[derive(Debug)]
pub(super) struct Limiter {
    pub(super) interval: Duration,
    /// How far `paid_until` may be ahead of the present.
    tolerance: Duration,
    /// The time at which the messages so far would have ended, had they been evenly spaced.
    paid_until: Duration,
    /// The same for the messages that have started. Admitted messages can pile up, for example behind a full pool.
    started_until: Duration,
    /// The same for those that piled up after their middleware had started.
    rescheduled_until: Duration,
}

impl Limiter {
    pub(super) fn new(limit: RateLimit) -> Self {
        let interval = limit.period / limit.messages.max(1);
        Self {
            interval,
            tolerance: interval.saturating_mul(limit.burst),
            paid_until: Duration::ZERO,
            started_until: Duration::ZERO,
            rescheduled_until: Duration::ZERO,
        }
    }

    /// Returns how many messages may start now, or else how long to wait for one.
    pub(super) fn available(&self, now: Duration) -> Result<usize, Duration> {
        let debt = self.due().saturating_sub(now);
        match self.tolerance.saturating_sub(debt).as_nanos() / self.interval.as_nanos().max(1) {
            0 => Err((debt + self.interval).saturating_sub(self.tolerance)),
            count => Ok(usize::try_from(count).unwrap_or(usize::MAX)),
        }
    }

    pub(super) fn take(&mut self, count: usize, now: Duration) {
        self.paid_until = self.due().max(now).saturating_add(self.cost(count));
    }

    /// Reserves the start of `count` messages, unless its delay would be too long.
    pub(super) fn schedule_start(&mut self, count: usize, now: Duration) -> Option<Reservation> {
        self.reserve_after(self.started_until, count, now).inspect(|next| self.started_until = next.until)
    }

    pub(super) fn reschedule_start(&mut self, earlier: &Reservation, now: Duration) -> Option<Duration> {
        if earlier.count == 0 {
            return Some(Duration::ZERO);
        }
        let next = self.reserve_after(self.rescheduled_until, earlier.count, now)?;
        self.rescheduled_until = next.until;
        Some(next.delay)
    }

    /// Only the latest reservation can be undone. Otherwise the next start would coincide with a later one.
    pub(super) fn cancel_start(&mut self, reservation: &Reservation) {
        if self.started_until == reservation.until {
            self.started_until = self.started_until.saturating_sub(self.cost(reservation.count));
        }
    }

    fn reserve_after(&self, until: Duration, count: usize, now: Duration) -> Option<Reservation> {
        let delay = (until.saturating_sub(now) + self.interval).saturating_sub(self.tolerance);
        let until = until.max(now).saturating_add(self.cost(count));
        (delay <= MAX_START_DELAY).then_some(Reservation { delay, count, until })
    }

    /// Returns `paid_until`, raised so that no message is admitted whose start would be held back.
    fn due(&self) -> Duration {
        self.paid_until.max(self.started_until.max(self.rescheduled_until).saturating_sub(MAX_START_DELAY))
    }

    pub(super) fn refund(&mut self, count: usize) {
        self.paid_until = self.paid_until.saturating_sub(self.cost(count));
    }

    fn cost(&self, count: usize) -> Duration {
        self.interval.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX))
    }
}
