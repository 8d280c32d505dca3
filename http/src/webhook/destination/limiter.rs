//! The state of each endpoint: its 410 response, and a fallback concurrency limit.
//!
//! Normally the relay limits each endpoint. The fallback applies if the destination is wrapped in another that does
//! not forward `Destination::max_per_address`.
//!
//! Each endpoint has a few permits. A message that waits for a permit occupies one of the relay's delivery slots. A
//! postponed message occupies none, but is delayed by at least the initial backoff. So a burst first waits briefly
//! for permits, and the remainder is postponed.
//!
//! Postponed messages get staggered retry times, at a rate that the endpoint can handle. If they all returned
//! together, most would be postponed repeatedly until they exceeded their maximum age.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::relay::{DeliveryPolicy, Undelivered};
use einmal::{Backoff, Clock};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::with_deadline;
use crate::outbound::url::Url;

/// Controls the size of the limiter map. When the map holds twice this many entries, idle limiters are evicted until
/// half this many remain. An evicted endpoint is at worst called a little early.
const MAX_IDLE_LIMITERS: usize = 10_000;
/// The maximum time for which messages wait for an endpoint's permits. It equals the interval at which the relay
/// polls for due messages.
const MAX_PERMIT_WAIT: Duration = Duration::from_secs(1);
/// The assumed latency of an endpoint until it has responded once.
const INITIAL_LATENCY: Duration = Duration::from_millis(200);
/// How long a 410 is remembered after `Endpoints::gone` succeeded. This allows for a cache in the user's lookup.
const GONE_RETENTION: Duration = Duration::from_secs(60);

/// The limiters of all endpoints, by name.
pub(super) struct Limiters {
    limiters: Mutex<HashMap<Box<str>, Arc<EndpointLimiter>>>,
    permits: usize,
    max_wait: Duration,
    backoff: Backoff,
    clock: Arc<dyn Clock>,
}

struct EndpointLimiter {
    permits: Arc<Semaphore>,
    state: Mutex<LimiterState>,
}

#[derive(Default)]
struct LimiterState {
    /// When a permit was last acquired.
    last_acquired_at: Duration,
    /// The number of messages that wait for a permit, and their shared deadline.
    waiters: (usize, Duration),
    /// Until this time, messages are postponed without waiting for a permit. It is set when a waiter times out.
    no_waiting_before: Duration,
    /// The moving average of the delivery time.
    latency: Option<Duration>,
    /// The retry time assigned to the most recently postponed message.
    last_retry_at: Duration,
    /// The end of the pause requested by `Retry-After`.
    paused_until: Duration,
    is_unavailable: bool,
    /// The digest of the URL that responded with 410, and the time at which the 410 is forgotten. That time is `None`
    /// until `Endpoints::gone` has succeeded.
    gone: Option<([u8; 32], Option<Duration>)>,
    /// When the 410 was received.
    gone_at: Duration,
}

/// Whether `Endpoints::gone` has succeeded for an endpoint that responded with 410.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Gone {
    Notified,
    NotNotified,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Limiters {
    pub(super) fn new(permits: usize, policy: &DeliveryPolicy, clock: Arc<dyn Clock>) -> Self {
        let max_wait = MAX_PERMIT_WAIT.min(policy.time_limit / 10);
        Self { limiters: Mutex::default(), permits, max_wait, backoff: policy.backoff, clock }
    }

    /// Returns a permit for a request that the relay has already counted against the endpoint's limit.
    pub(super) fn admit(&self, name: &str) -> EndpointPermit<'_> {
        EndpointPermit {
            limiters: self,
            limiter: self.limiter(name),
            since: self.clock.monotonic(),
            _permit: None,
        }
    }

    /// Acquires a permit for the endpoint `name`, or returns an error that postpones the message.
    pub(super) async fn acquire(&self, name: &str) -> Result<EndpointPermit<'_>, Undelivered> {
        let limiter = self.limiter(name);
        let permit = match Arc::clone(&limiter.permits).try_acquire_owned() {
            Ok(permit) => Some(permit),
            Err(_) => self.wait(&limiter).await,
        };
        let now = self.clock.monotonic();
        let mut state = lock(&limiter.state);
        let reason = match permit {
            _ if now < state.paused_until => "the endpoint requested a pause with `Retry-After`",
            Some(_) if state.is_unavailable && limiter.permits.available_permits() + 1 < self.permits => {
                "the endpoint is unavailable, and is being probed with another message"
            }
            None => "the endpoint is at its concurrency limit",
            Some(permit) => {
                state.last_acquired_at = now;
                drop(state);
                return Ok(EndpointPermit { limiters: self, limiter, since: now, _permit: Some(permit) });
            }
        };
        Err(Undelivered::postponed(reason).retry_after(self.schedule_retry(&mut state, now)))
    }

    /// Waits briefly for a permit, unless the endpoint is slow, unavailable or paused.
    async fn wait(&self, limiter: &EndpointLimiter) -> Option<OwnedSemaphorePermit> {
        let deadline = {
            let now = self.clock.monotonic();
            let mut state = lock(&limiter.state);
            let is_slow = now >= state.last_acquired_at + self.max_wait
                || state.latency.is_some_and(|it| it > self.max_wait);
            if is_slow || state.is_unavailable || now < state.no_waiting_before.max(state.paused_until) {
                return None;
            }
            let (waiting, until) = state.waiters;
            state.waiters = (waiting + 1, if waiting == 0 { now + self.max_wait } else { until });
            state.waiters.1
        };
        let _waiter = WaiterGuard(limiter);
        let permit =
            with_deadline(&*self.clock, deadline, Arc::clone(&limiter.permits).acquire_owned()).await;
        if permit.is_none() {
            lock(&limiter.state).no_waiting_before = self.clock.monotonic() + self.max_wait;
        }
        permit?.ok()
    }

    /// Returns the delay for the next postponed message. Retries are spaced at half the endpoint's rate, which leaves
    /// capacity for new messages.
    fn schedule_retry(&self, state: &mut LimiterState, now: Duration) -> Duration {
        let interval =
            2 * state.latency.unwrap_or(INITIAL_LATENCY) / u32::try_from(self.permits).unwrap_or(u32::MAX);
        // The relay never retries a message sooner than its initial backoff.
        let first = (now + self.backoff.initial).max(state.paused_until);
        state.last_retry_at = (state.last_retry_at + interval).clamp(first, first + self.backoff.max);
        state.last_retry_at - now
    }

    fn limiter(&self, name: &str) -> Arc<EndpointLimiter> {
        let mut limiters = lock(&self.limiters);
        if let Some(limiter) = limiters.get(name) {
            return Arc::clone(limiter);
        }
        if limiters.len() >= 2 * MAX_IDLE_LIMITERS {
            evict_idle(&mut limiters);
        }
        let limiter = Arc::new(EndpointLimiter {
            permits: Arc::new(Semaphore::new(self.permits)),
            state: Mutex::default(),
        });
        limiters.insert(name.into(), Arc::clone(&limiter));
        limiter
    }
}

/// Evicts idle limiters, except those whose state stays relevant longest. Limiters in use are never evicted.
fn evict_idle(limiters: &mut HashMap<Box<str>, Arc<EndpointLimiter>>) {
    let relevant_until = |limiter: &EndpointLimiter| {
        let state = lock(&limiter.state);
        let gone = state.gone.map(|(_, until)| until.unwrap_or(Duration::MAX));
        state.last_acquired_at.max(state.last_retry_at).max(state.paused_until).max(gone.unwrap_or_default())
    };
    let mut unused: Vec<_> = limiters.extract_if(|_, limiter| Arc::strong_count(limiter) == 1).collect();
    unused.sort_by_cached_key(|(_, limiter)| std::cmp::Reverse(relevant_until(limiter)));
    limiters.extend(unused.into_iter().take(MAX_IDLE_LIMITERS / 2));
}

/// Decrements the number of waiters when dropped.
struct WaiterGuard<'a>(&'a EndpointLimiter);

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        lock(&self.0.state).waiters.0 -= 1;
    }
}

/// A permit for one request to an endpoint. The result of the request is recorded through it.
pub(super) struct EndpointPermit<'a> {
    limiters: &'a Limiters,
    limiter: Arc<EndpointLimiter>,
    since: Duration,
    _permit: Option<OwnedSemaphorePermit>,
}

impl EndpointPermit<'_> {
    fn state(&self) -> (Duration, MutexGuard<'_, LimiterState>) {
        (self.limiters.clock.monotonic(), lock(&self.limiter.state))
    }

    /// Records that the endpoint responded: updates its latency, and marks it as available.
    pub(super) fn record_response(&self) {
        let (now, mut state) = self.state();
        let took = now.saturating_sub(self.since);
        state.latency = Some(state.latency.map_or(took, |latency| (3 * latency + took) / 4));
        state.is_unavailable = false;
    }

    pub(super) fn mark_unavailable(&self) {
        self.state().1.is_unavailable = true;
    }

    pub(super) fn pause(&self, wait: Duration) {
        let (now, mut state) = self.state();
        state.paused_until = state.paused_until.max(now + wait);
    }

    /// Records that `url` responded with 410. Returns `false` if that was already known.
    pub(super) fn mark_gone(&self, url: &Url) -> bool {
        let is_new = self.gone(url).is_none();
        if is_new {
            let (now, mut state) = self.state();
            (state.gone, state.gone_at) = (Some((url.digest, None)), now);
        }
        is_new
    }

    /// Forgets a 410 that was received no later than `time`.
    pub(super) fn forget_gone_before(&self, time: Duration) {
        let mut state = lock(&self.limiter.state);
        if state.gone_at <= time {
            state.gone = None;
        }
    }

    pub(super) fn mark_notified(&self) {
        let (now, mut state) = self.state();
        state.gone = state.gone.map(|(url, _)| (url, Some(now + GONE_RETENTION)));
    }

    /// Returns whether `url` has responded with 410. A different URL under the same name counts as a new endpoint.
    pub(super) fn gone(&self, url: &Url) -> Option<Gone> {
        let (now, state) = self.state();
        match state.gone.filter(|(gone, _)| *gone == url.digest)?.1 {
            None => Some(Gone::NotNotified),
            Some(until) => (now < until).then_some(Gone::Notified),
        }
    }
}

#[cfg(test)]
mod tests {
    use einmal::SystemClock;

    use super::*;
    use crate::webhook::WebhookDestination;

    #[tokio::test]
    async fn eviction_bounds_limiters_and_keeps_paused_and_used_ones() {
        let limiters = Limiters::new(1, &WebhookDestination::POLICY, Arc::new(SystemClock));
        limiters.acquire("paused").await.unwrap().pause(Duration::from_secs(3600));
        let in_use = limiters.acquire("in use").await.unwrap();
        for number in 0..3 * MAX_IDLE_LIMITERS {
            limiters.acquire(&number.to_string()).await.unwrap();
        }
        assert!(lock(&limiters.limiters).len() <= 2 * MAX_IDLE_LIMITERS);
        assert!(limiters.acquire("paused").await.is_err());
        assert!(Arc::ptr_eq(&in_use.limiter, &limiters.limiter("in use")));
    }
}
