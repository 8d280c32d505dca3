//! Flow control: pauses, the circuit breaker and the rate limit decide when messages may start.
//!
//! A worker asks for an [`Admission`] before it claims, so a waiting message holds no claim and no run permit. The
//! admissions of messages that turn out not to run, such as duplicates, are refunded.

mod breaker;
mod pause;
mod rate;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use self::breaker::{Breaker, MIN_PROBE_INTERVAL, OpenBreaker};
use self::rate::Limiter;
use super::{AttemptError, Flow, Lease, deferral};
use crate::claim::Failing;
use crate::clock::{Clock, timeout};
use crate::error::InvalidSetting;

pub use breaker::CircuitBreaker;
pub(crate) use pause::PauseState;
pub use pause::PauseSwitch;
pub use rate::RateLimit;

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
            suspects_turn: tokio::sync::Mutex::default(),
            changed: Notify::new(),
            has_waiters: AtomicBool::new(false),
        })))
    }
}

#[derive(Debug)]
pub(crate) struct Control {
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    /// Waiters queue up here, so that they take turns and only the first needs a timer.
    turn: tokio::sync::Mutex<()>,
    /// See [`Admission::suspects_turn`].
    suspects_turn: tokio::sync::Mutex<()>,
    /// Wakes the first waiter when it may be admitted earlier than it had expected.
    changed: Notify,
    has_waiters: AtomicBool,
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

    /// Returns whether a message is waiting for its admission.
    pub(crate) fn has_waiters(&self) -> bool {
        self.has_waiters.load(Ordering::Relaxed)
    }

    pub(crate) fn open_breaker(&self) -> Option<OpenBreaker> {
        self.state().breaker.as_ref()?.describe_open(self.clock.monotonic())
    }

    pub(crate) fn is_breaker_open(&self) -> bool {
        self.state().is_open()
    }

    /// Returns how many messages the breaker and the rate limit would admit at the time `at`, or else how much longer
    /// the first has to wait.
    pub(crate) fn allowance(&self, at: Duration) -> Result<usize, Duration> {
        let State { breaker, limiter } = &*self.state();
        let by_breaker = breaker.as_ref().map_or(Ok(usize::MAX), |breaker| breaker.available(at))?;
        Ok(by_breaker.min(limiter.as_ref().map_or(Ok(usize::MAX), |limiter| limiter.available(at))?))
    }

    /// Admits one message and returns whether it is a probe, or returns how long to wait.
    fn try_admit(&self) -> Result<bool, Duration> {
        let (now, mut state) = (self.clock.monotonic(), self.state());
        state.take(1, false, now).map(|_| state.is_open())
    }

    /// Waits until one message is admitted, and returns whether it is a probe.
    async fn wait_for_turn(&self, pause: &PauseState) -> bool {
        let _turn = self.turn.lock().await;
        self.has_waiters.store(true, Ordering::Relaxed);
        let _waiting = scopeguard::guard((), |()| self.has_waiters.store(false, Ordering::Relaxed));
        loop {
            pause.resumed().await;
            match self.try_admit() {
                Ok(is_probe) => return is_probe,
                Err(wait) => _ = timeout(&*self.clock, wait, self.changed.notified()).await,
            }
        }
    }

    pub(super) fn record_success(&self, flow: &Flow) {
        let now = || self.clock.monotonic();
        if self.state().breaker.as_mut().is_some_and(|breaker| breaker.record_success(now)) {
            tracing::info!(scope = %flow.identifier.scope, "a handler succeeded, so the circuit breaker closes");
            self.changed.notify_one();
        }
    }

    /// Shows an unsuccessful run to the breaker. If the breaker is open, the failure is replaced by a delay that does
    /// not count as an attempt.
    pub(super) fn record_error(&self, lease: &Lease, attempt_error: &mut AttemptError) {
        let (key, now, mut state) = (&lease.claim().key, self.clock.monotonic(), self.state());
        let Some(breaker) = &mut state.breaker else { return };
        let (is_open, age) = (breaker.is_open(), deferral::age(&*self.clock, lease));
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
    }
}

/// The permission to claim and start messages. Without flow control, it is unlimited.
#[derive(Debug)]
pub(crate) struct Admission {
    control: Option<Arc<Control>>,
    is_probe: bool,
}

impl Admission {
    /// Waits until one message may start. This is cancel safe.
    pub(crate) async fn acquire(flow: &Flow) -> Self {
        let Some(control) = &flow.control else {
            if flow.pause.is_paused() {
                let _scheduled = flow.client.activity.progressing();
                Box::pin(flow.pause.resumed()).await;
            }
            return Self { control: None, is_probe: false };
        };
        let may_skip_queue = !control.has_waiters() && !flow.pause.is_paused();
        let is_probe = match may_skip_queue.then(|| control.try_admit()) {
            Some(Ok(is_probe)) => is_probe,
            _ => {
                let _scheduled = flow.client.activity.progressing();
                Box::pin(control.wait_for_turn(&flow.pause)).await
            }
        };
        Self { control: Some(Arc::clone(control)), is_probe }
    }

    /// While the breaker limits the worker, lets only one suspect lane queue up for admission, so that a new message
    /// does not wait behind a whole run of poison messages. A lane is suspect if its head has been tried, or arrived
    /// before the breaker's last transition. The caller holds the guard until it is admitted.
    pub(crate) async fn suspects_turn(
        flow: &Flow,
        is_retry: bool,
        received_at: Duration,
    ) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        let control = flow.control.as_ref()?;
        let limits_since = || control.state().breaker.as_ref()?.limits_since(|| control.clock.monotonic());
        limits_since().filter(|since| is_retry || received_at <= *since)?;
        let turn = Box::pin(control.suspects_turn.lock()).await;
        limits_since().map(|_| turn)
    }

    pub(crate) const fn is_probe(&self) -> bool {
        self.is_probe
    }

    /// Extends the admission from one message to at most `max`, without waiting. Returns the new number.
    pub(crate) fn extend_to(&self, max: usize, is_batch: bool) -> usize {
        let Some(control) = self.control.as_ref().filter(|_| max > 1) else { return max };
        let (now, mut state) = (control.clock.monotonic(), control.state());
        if state.is_open() { 1 } else { 1 + state.take(max - 1, is_batch, now).unwrap_or(0) }
    }

    /// Returns the admissions of messages whose handler does not run. They are counted only if there is flow control.
    pub(crate) fn refund(&self, count: impl FnOnce() -> usize) {
        let Some(control) = &self.control else { return };
        if let count @ 1.. = count() {
            let mut state = control.state();
            state.limiter.iter_mut().for_each(|limiter| limiter.refund(count));
            state.breaker.iter_mut().for_each(|breaker| breaker.refund(count, self.is_probe));
            control.changed.notify_one();
        }
    }

    /// Returns whether the worker was paused or its breaker has opened since, so that no further message may start.
    pub(crate) fn is_revoked(&self, flow: &Flow) -> bool {
        !self.is_probe
            && (flow.pause.is_paused() || self.control.as_deref().is_some_and(Control::is_breaker_open))
    }
}
