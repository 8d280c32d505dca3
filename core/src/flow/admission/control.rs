//! Flow control: pauses, the circuit breaker and the rate limit decide when messages may start.
//!
//! A worker asks for an [`Admission`] before it claims, so a waiting message holds no claim and no isolation permit.
//! The [start](crate::flow::execution::start) of its handler has the last word.

mod admission;
mod breaker;
mod pause;
mod rate;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use self::admission::Grant;
use self::breaker::{Breaker, MIN_PROBE_INTERVAL, OpenBreaker};
use self::rate::Limiter;
use crate::claim::Failing;
use crate::clock::{Clock, timeout};
use crate::error::InvalidSetting;
use crate::flow::outcome::deferral;
use crate::flow::{AttemptError, Flow, Lease};

pub(crate) use admission::Admission;
pub use breaker::CircuitBreaker;
pub(crate) use pause::PauseState;
pub use pause::PauseSwitch;
pub use rate::RateLimit;
pub(in crate::flow) use rate::Reservation;

/// The flow control that the user has chosen.
#[derive(Clone, Debug, Default)]
pub(crate) struct ControlSettings {
    pub(crate) breaker: Option<CircuitBreaker>,
    pub(crate) rate: Option<RateLimit>,
    pub(crate) pause: Option<PauseSwitch>,
}

impl ControlSettings {
    /// Returns `None` if neither a breaker nor a rate limit is set.
    pub(crate) fn build(self, clock: &Arc<dyn Clock>) -> Result<Option<Arc<Control>>, InvalidSetting> {
        let Self { breaker, rate, .. } = self;
        if breaker.is_none() && rate.is_none() {
            return Ok(None);
        }
        breaker.iter().try_for_each(CircuitBreaker::check)?;
        rate.iter().try_for_each(RateLimit::check)?;
        Ok(Some(Arc::new(Control {
            clock: Arc::clone(clock),
            state: Mutex::new(State { breaker: breaker.map(Breaker::new), limiter: rate.map(Limiter::new) }),
            turn: tokio::sync::Mutex::default(),
            suspect_lane: tokio::sync::Mutex::default(),
            changed: Notify::new(),
            has_waiters: AtomicBool::new(false),
            is_open: AtomicBool::new(false),
        })))
    }
}

#[derive(Debug)]
pub(crate) struct Control {
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    /// Waiters queue up here, so that they take turns and only the first needs a timer.
    turn: tokio::sync::Mutex<()>,
    /// See [`Admission::queue_lane`].
    suspect_lane: tokio::sync::Mutex<()>,
    /// Wakes the first waiter when it may be admitted earlier than it had expected.
    changed: Notify,
    has_waiters: AtomicBool,
    /// A copy of the breaker's state, written under its lock, so that a start needs no lock.
    is_open: AtomicBool,
}

#[derive(Debug)]
struct State {
    breaker: Option<Breaker>,
    limiter: Option<Limiter>,
}

impl State {
    fn is_open(&self) -> bool {
        self.breaker.as_ref().is_some_and(Breaker::is_open)
    }

    /// Admits from one to `max` messages, or returns how long to wait. A batch may overdraw the rate limit.
    fn take(&mut self, max: usize, is_batch: bool, now: Duration) -> Result<usize, Duration> {
        let mut count = max.min(self.breaker.as_ref().map_or(Ok(max), |breaker| breaker.available(now))?);
        if let Some(limiter) = &mut self.limiter {
            if !is_batch {
                count = count.min(limiter.available(now)?);
            }
            limiter.take(count, now);
        }
        self.breaker.iter_mut().for_each(|breaker| breaker.take(count, now));
        Ok(count)
    }
}

impl Control {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(in crate::flow) fn cancel_start(&self, reservation: &Reservation) {
        self.state().limiter.iter_mut().for_each(|limiter| limiter.cancel_start(reservation));
    }

    /// Returns the delay of a start that has waited since its reservation, or `None` to hold it back.
    pub(in crate::flow) fn reschedule_start(&self, reservation: &Reservation) -> Option<Duration> {
        let now = self.clock.monotonic();
        self.state()
            .limiter
            .as_mut()
            .map_or(Some(Duration::ZERO), |limiter| limiter.reschedule_start(reservation, now))
    }

    /// Returns the time between two messages at the rate limit.
    pub(crate) fn rate_interval(&self) -> Option<Duration> {
        self.state().limiter.as_ref().map(|limiter| limiter.interval)
    }

    /// Returns whether a message is waiting for its admission.
    pub(crate) fn has_waiters(&self) -> bool {
        self.has_waiters.load(Ordering::Relaxed)
    }

    pub(crate) fn open_breaker(&self) -> Option<OpenBreaker> {
        self.state().breaker.as_ref()?.describe_open(self.clock.monotonic())
    }

    pub(crate) fn is_breaker_open(&self) -> bool {
        self.is_open.load(Ordering::Relaxed)
    }

    /// Returns how many messages the breaker and the rate limit would admit at the time `at`, or else how much longer
    /// the first has to wait.
    pub(crate) fn allowance(&self, at: Duration) -> Result<usize, Duration> {
        let State { breaker, limiter } = &*self.state();
        let by_breaker = breaker.as_ref().map_or(Ok(usize::MAX), |breaker| breaker.available(at))?;
        Ok(by_breaker.min(limiter.as_ref().map_or(Ok(usize::MAX), |limiter| limiter.available(at))?))
    }

    /// Admits one message, or returns how long to wait.
    fn try_admit(&self) -> Result<Grant, Duration> {
        let now = self.clock.monotonic();
        let mut state = self.state();
        state.take(1, false, now)?;
        Ok(match &state.breaker {
            Some(breaker) if breaker.is_open() => Grant::Probe,
            Some(breaker) if state.limiter.is_none() && breaker.limits_since(|| now).is_none() => Grant::Free,
            _ => Grant::Limited,
        })
    }

    /// Waits until one message is admitted.
    async fn wait_for_grant(&self, pause: &PauseState) -> Grant {
        let _turn = self.turn.lock().await;
        self.has_waiters.store(true, Ordering::Relaxed);
        let _waiting = scopeguard::guard((), |()| self.has_waiters.store(false, Ordering::Relaxed));
        loop {
            pause.resumed().await;
            match self.try_admit() {
                Ok(grant) => return grant,
                Err(wait) => _ = timeout(&*self.clock, wait, self.changed.notified()).await,
            }
        }
    }

    pub(in crate::flow) fn record_success(&self, flow: &Flow) {
        let now = || self.clock.monotonic();
        let mut state = self.state();
        if state.breaker.as_mut().is_some_and(|breaker| breaker.record_success(now)) {
            self.is_open.store(false, Ordering::Relaxed);
            drop(state);
            tracing::info!(scope = %flow.identifier.scope, "a handler succeeded, so the circuit breaker closes");
            self.changed.notify_one();
        }
    }

    /// Shows an unsuccessful run to the breaker. If the breaker is open, the failure is replaced by a delay that does
    /// not count as an attempt.
    pub(in crate::flow) fn record_error(&self, lease: &Lease, attempt_error: &mut AttemptError) {
        let key = &lease.claim().key;
        let now = self.clock.monotonic();
        let mut state = self.state();
        let Some(breaker) = &mut state.breaker else { return };
        let is_open = breaker.is_open();
        let age = deferral::age(&*self.clock, lease);
        let mut counts = |error: &Option<String>| {
            breaker.record_failure(key, age, error.as_deref().unwrap_or("not given"), now)
        };
        match attempt_error {
            // Such a message backs off by itself. Opening the breaker would only hold up the messages that don't
            // need its dependency.
            AttemptError::Unavailable { error, .. } if is_open => _ = counts(error),
            // For a job, the breaker must open, because only then does this worker hand its jobs to others.
            AttemptError::Failed { requested_delay: Some(_), .. } if !is_open && !lease.is_queued() => {}
            AttemptError::Failed { failing: Failing::Retry { .. }, requested_delay, error } => {
                let is_counted = counts(&error.as_ref().map(|error| error.shortened()));
                if !is_counted && lease.is_enforced() {
                    let delay = requested_delay.unwrap_or(MIN_PROBE_INTERVAL);
                    *attempt_error = AttemptError::Postponed(delay.min(lease.claim().rules.max_delay));
                }
            }
            // The message has ended without showing whether the dependency works, so the next one may probe.
            AttemptError::Ignored | AttemptError::Failed { .. } if lease.is_enforced() => {
                breaker.refund(0, true);
                self.changed.notify_one();
            }
            _ => {}
        }
        self.is_open.store(breaker.is_open(), Ordering::Relaxed);
    }
}
