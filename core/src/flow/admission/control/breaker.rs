//! [`CircuitBreaker`] and its state machine, which is pure: the caller passes in the monotonic time.
//!
//! ```text
//! closed ─failures in a row─▶ open ─a success─▶ resuming ─5 s─▶ closed
//!                              └─max_open─▶ open, and failed probes count as attempts
//! ```
//!
//! Invariant: An open circuit breaker counts no attempt, until `max_open` has passed.
//! Tested by `outage_with_plain_errors_loses_at_most_the_head_of_a_single_partition`.

use std::time::Duration;

use crate::error::{InvalidSetting, within};
use crate::message::id::DedupKey;
use crate::policy::Backoff;

/// The time before the first probe, and between probes once `max_open` has passed.
pub(super) const MIN_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// While the worker resumes, the number of messages that may have started doubles with each step.
const RESUME_STEP: Duration = Duration::from_millis(500);
const RESUME_STEPS: u32 = 10;

/// Stops [a worker](crate::worker::WorkerBuilder::circuit_breaker) from using up the attempts of good messages while
/// something that its handler depends on is unavailable. The handler only needs to return its errors with `?`.
///
/// The breaker opens after [several failures](Self::failures) in a row, of at least two different messages. Errors,
/// panics and timeouts are failures, and so is a transaction that the database refuses to commit.
///
/// A message that is rejected, parked, ignored, snoozed or waiting for an
/// [unavailable](crate::Failure::unavailable) dependency is neither a failure nor a success. A single poison message
/// never opens the breaker, and is dead-lettered as usual. Nor does [`retry_after`](crate::Failure::retry_after) open
/// it for a broker's message, because the handler has then chosen how long that one message waits.
///
/// While the breaker is open, no attempt is counted, and only one message at a time is started as a probe.
/// Messages that have not failed yet go first, as far as their order allows. After the first success, the worker
/// returns to its full speed within five seconds.
///
/// An open breaker degrades the worker's health, with the time and the last error. It does not fail readiness.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use einmal::MemoryStore;
/// use einmal::jobs::Jobs;
/// use einmal::worker::CircuitBreaker;
///
/// let breaker = CircuitBreaker::default().failures(3).max_probe_interval(Duration::from_secs(30));
/// let jobs = Jobs::builder(MemoryStore::default(), "emails").build()?;
/// let builder = jobs.worker().circuit_breaker(breaker);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct CircuitBreaker {
    failures: u32,
    max_probe_interval: Duration,
    max_open: Duration,
}

impl Default for CircuitBreaker {
    fn default() -> Self {
        Self { failures: 5, max_probe_interval: Duration::from_secs(10), max_open: Duration::from_secs(300) }
    }
}

impl CircuitBreaker {
    /// Sets how many failures in a row open the breaker, from 2 to 10,000. The default is 5. With more than the
    /// policy's `max_attempts`, an outage can dead-letter several messages before the breaker opens.
    pub const fn failures(mut self, failures: u32) -> Self {
        self.failures = failures;
        self
    }

    /// Sets the longest time between two probes, from 1 s to 1 h. The time starts at 1 s and doubles. The default is
    /// 10 s.
    pub const fn max_probe_interval(mut self, interval: Duration) -> Self {
        self.max_probe_interval = interval;
        self
    }

    /// Sets for how long an open breaker prevents attempts from being counted, from 1 s to 24 h. The default is 5 min.
    ///
    /// A run of poison messages looks like an outage, and must not block the worker for ever. So after this time, the
    /// worker probes once a second and counts each failure, until a handler succeeds. Poison messages then reach the
    /// dead-letter queue, and a longer outage dead-letters good messages only at that slow rate. To lose none, return
    /// [`Failure::unavailable`](crate::Failure::unavailable).
    ///
    /// If the breaker closes and the same messages open it again, the open times add up.
    pub const fn max_open(mut self, max_open: Duration) -> Self {
        self.max_open = max_open;
        self
    }

    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        let min = MIN_PROBE_INTERVAL;
        let hour = Duration::from_secs(3600);
        within("circuit_breaker.failures", &self.failures, 2..=10_000)?;
        within("circuit_breaker.max_probe_interval", &self.max_probe_interval, min..=hour)?;
        within("circuit_breaker.max_open", &self.max_open, min..=24 * hour)
    }
}

#[derive(Debug)]
enum State {
    Closed,
    Open {
        since: Duration,
        counts_from: Duration,
        next_probe: Duration,
        interval: Duration,
        last_error: String,
    },
    Resuming {
        since: Duration,
        started: usize,
    },
}

/// The failures since the last success.
#[derive(Debug)]
struct Streak {
    first: DedupKey,
    has_other_messages: bool,
    /// Whether one of the messages was already failing before the breaker last closed.
    has_old_message: bool,
    failures: u32,
}

/// Describes an open breaker.
#[derive(Debug)]
pub(crate) struct OpenBreaker {
    pub(crate) open_for: Duration,
    /// The time until failed probes count as attempts.
    pub(crate) counts_in: Duration,
    pub(crate) last_error: String,
}

#[derive(Debug)]
pub(super) struct Breaker {
    settings: CircuitBreaker,
    state: State,
    streak: Option<Streak>,
    /// When the breaker last closed, and how much of `max_open` was left. Without this, an occasional good message
    /// would keep a run of poison messages from ever being dead-lettered.
    last_close: Option<(Duration, Duration)>,
}

impl Breaker {
    pub(super) const fn new(settings: CircuitBreaker) -> Self {
        Self { settings, state: State::Closed, streak: None, last_close: None }
    }

    pub(super) const fn is_open(&self) -> bool {
        matches!(self.state, State::Open { .. })
    }

    /// Returns when the breaker opened or began to resume, unless the worker is back at its full speed.
    pub(super) fn limits_since(&self, now: impl FnOnce() -> Duration) -> Option<Duration> {
        match self.state {
            State::Closed => None,
            State::Open { since, .. } => Some(since),
            State::Resuming { since, .. } => (now() < since + RESUME_STEP * RESUME_STEPS).then_some(since),
        }
    }

    pub(super) fn describe_open(&self, now: Duration) -> Option<OpenBreaker> {
        let State::Open { since, counts_from, last_error, .. } = &self.state else { return None };
        let open_for = now.saturating_sub(*since);
        let counts_in = counts_from.saturating_sub(now);
        Some(OpenBreaker { open_for, counts_in, last_error: last_error.clone() })
    }

    /// Returns how many messages may start now, or else how long to wait for one.
    pub(super) fn available(&self, now: Duration) -> Result<usize, Duration> {
        match self.state {
            State::Closed => Ok(usize::MAX),
            State::Open { next_probe, .. } if now < next_probe => Err(next_probe - now),
            State::Open { .. } => Ok(1),
            State::Resuming { since, started } => {
                let elapsed = now.saturating_sub(since);
                let Some(step) = (1..=RESUME_STEPS).find(|step| elapsed < RESUME_STEP * *step) else {
                    return Ok(usize::MAX);
                };
                match (1_usize << step).saturating_sub(started) {
                    0 => Err(RESUME_STEP * step - elapsed),
                    count => Ok(count),
                }
            }
        }
    }

    /// Records that `count` messages start. Probes are timed from their start, so that a probe that hangs does not
    /// delay the next.
    pub(super) fn take(&mut self, count: usize, now: Duration) {
        match &mut self.state {
            State::Closed => {}
            State::Open { counts_from, next_probe, interval, .. } => {
                *interval =
                    Backoff::doubling(MIN_PROBE_INTERVAL, self.settings.max_probe_interval).after(*interval);
                *next_probe = (now + *interval).min(*counts_from).max(now + MIN_PROBE_INTERVAL);
            }
            State::Resuming { started, .. } => *started = started.saturating_add(count),
        }
    }

    /// Records that `count` messages did not reach the dependency after all. If one of them was a probe, the next
    /// probe is due immediately.
    pub(super) fn refund(&mut self, count: usize, was_probe: bool) {
        match &mut self.state {
            State::Open { next_probe, .. } if was_probe => *next_probe = Duration::ZERO,
            State::Resuming { started, .. } => *started = started.saturating_sub(count),
            State::Closed | State::Open { .. } => {}
        }
    }

    /// Returns whether this success has closed the breaker.
    pub(super) fn record_success(&mut self, now: impl FnOnce() -> Duration) -> bool {
        self.streak = None;
        let State::Open { counts_from, .. } = self.state else { return false };
        let now = now();
        self.last_close = Some((now, counts_from.saturating_sub(now)));
        self.state = State::Resuming { since: now, started: 0 };
        true
    }

    /// Returns whether this failure counts as an attempt. `age` is the time since the message was first claimed.
    pub(super) fn record_failure(
        &mut self,
        key: &DedupKey,
        age: Duration,
        error: &str,
        now: Duration,
    ) -> bool {
        if let State::Open { counts_from, last_error, .. } = &mut self.state {
            error.clone_into(last_error);
            return now >= *counts_from;
        }
        let new_streak =
            || Streak { first: key.clone(), has_other_messages: false, has_old_message: false, failures: 0 };
        let streak = self.streak.get_or_insert_with(new_streak);
        streak.failures = streak.failures.saturating_add(1);
        streak.has_other_messages |= streak.first != *key;
        let (closed_at, left) = self.last_close.unwrap_or((Duration::ZERO, self.settings.max_open));
        let closed_for = now.saturating_sub(closed_at);
        streak.has_old_message |= closed_for < age.min(self.settings.max_open);
        if streak.has_other_messages && streak.failures >= self.settings.failures {
            let interval = MIN_PROBE_INTERVAL;
            let last_error = error.to_owned();
            let counts_from = now + if streak.has_old_message { left } else { self.settings.max_open };
            self.state =
                State::Open { since: now, counts_from, next_probe: now + interval, interval, last_error };
        }
        !self.is_open()
    }
}
