//! What keeps one customer's endpoint from holding up the others: each has a lane with a few places.
//!
//! A message that waits for a place holds one of the relay's. One that is postponed holds none, and waits for at least the
//! first back-off. So a burst waits, for a moment. What is left then is postponed, each message to a time of its own, at a rate that
//! the endpoint can take: coming back all at once, most would be postponed again and again, until they are too old.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::relay::{DeliveryPolicy, Undelivered};
use einmal::{Backoff, Clock};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::endpoint::Url;
use super::until;

/// So many lanes that are not in use are remembered. Who is forgotten is called a little early, no more.
const MAX_IDLE_LIMITERS: usize = 10_000;
/// The longest that an endpoint has a line. The relay looks for what is due as often.
const MAX_PERMIT_WAIT: Duration = Duration::from_secs(1);
/// What a delivery is thought to take until one has been answered.
const INITIAL_LATENCY: Duration = Duration::from_millis(200);
/// How long a 410 is remembered after the user was told, whose look-up may have a cache.
const GONE_RETENTION: Duration = Duration::from_secs(60);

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
    /// When a place was last given.
    last_acquired_at: Duration,
    /// How many wait for one, and until when they do.
    waiters: (usize, Duration),
    /// After a line has waited in vain, so that the rest of the backlog gets out of the way.
    no_waiting_before: Duration,
    /// What a delivery takes.
    latency: Option<Duration>,
    /// The time that the last postponed message was given.
    last_retry_at: Duration,
    /// By `Retry-After`.
    paused_until: Duration,
    is_unavailable: bool,
    /// The URL that has answered 410, and until when that holds; without an end while the user is not told.
    gone: Option<([u8; 32], Option<Duration>)>,
}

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

    /// A place at the endpoint `name`, or when to come back.
    pub(super) async fn acquire(&self, name: &str) -> Result<EndpointPermit<'_>, Undelivered> {
        let limiter = self.limiter(name);
        let permit = match Arc::clone(&limiter.permits).try_acquire_owned() {
            Ok(permit) => Some(permit),
            Err(_) => self.wait(&limiter).await,
        };
        let (now, mut state) = (self.clock.monotonic(), lock(&limiter.state));
        let reason = match permit {
            _ if now < state.paused_until => "its endpoint has asked for a pause",
            Some(_) if state.is_unavailable && limiter.permits.available_permits() + 1 < self.permits => {
                "its endpoint is away, and is being tried with another message"
            }
            None => "its endpoint is busy with other messages",
            Some(permit) => {
                state.last_acquired_at = now;
                drop(state);
                return Ok(EndpointPermit { limiters: self, limiter, since: now, _permit: permit });
            }
        };
        Err(Undelivered::postponed(reason).retry_after(self.schedule_retry(&mut state, now)))
    }

    async fn wait(&self, limiter: &EndpointLimiter) -> Option<OwnedSemaphorePermit> {
        let deadline = {
            let (now, mut state) = (self.clock.monotonic(), lock(&limiter.state));
            let is_slow =
                now >= state.last_acquired_at + self.max_wait || state.latency.is_some_and(|it| it > self.max_wait);
            if is_slow || state.is_unavailable || now < state.no_waiting_before.max(state.paused_until) {
                return None;
            }
            let (waiting, until) = state.waiters;
            state.waiters = (waiting + 1, if waiting == 0 { now + self.max_wait } else { until });
            state.waiters.1
        };
        let _waiter = WaiterGuard(limiter);
        let permit = until(&*self.clock, deadline, Arc::clone(&limiter.permits).acquire_owned()).await;
        if permit.is_none() {
            lock(&limiter.state).no_waiting_before = self.clock.monotonic() + self.max_wait;
        }
        permit?.ok()
    }

    /// How long the next postponed message waits. At half of the endpoint's rate, which leaves room for new ones.
    fn schedule_retry(&self, state: &mut LimiterState, now: Duration) -> Duration {
        let interval = 2 * state.latency.unwrap_or(INITIAL_LATENCY) / u32::try_from(self.permits).unwrap_or(u32::MAX);
        // The relay lets none come back before its first back-off.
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
        let limiter = Arc::new(EndpointLimiter { permits: Arc::new(Semaphore::new(self.permits)), state: Mutex::default() });
        limiters.insert(name.into(), Arc::clone(&limiter));
        limiter
    }
}

/// Keeps those that are in use, and of the others those that matter longest.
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

struct WaiterGuard<'a>(&'a EndpointLimiter);

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        lock(&self.0.state).waiters.0 -= 1;
    }
}

/// The right to call an endpoint, and where its answer is noted.
pub(super) struct EndpointPermit<'a> {
    limiters: &'a Limiters,
    limiter: Arc<EndpointLimiter>,
    since: Duration,
    _permit: OwnedSemaphorePermit,
}

impl EndpointPermit<'_> {
    fn state(&self) -> (Duration, MutexGuard<'_, LimiterState>) {
        (self.limiters.clock.monotonic(), lock(&self.limiter.state))
    }

    pub(super) fn record_response(&self) {
        let (now, mut state) = self.state();
        let took = now.saturating_sub(self.since);
        state.latency = Some(state.latency.map_or(took, |latency| (3 * latency + took) / 4));
        state.is_unavailable = false;
    }

    pub(super) fn unavailable(&self) {
        self.state().1.is_unavailable = true;
    }

    pub(super) fn pause(&self, wait: Duration) {
        let (now, mut state) = self.state();
        state.paused_until = state.paused_until.max(now + wait);
    }

    /// `url` has answered 410. `false` when that was known.
    pub(super) fn mark_gone(&self, url: &Url) -> bool {
        let is_new = self.gone(url).is_none();
        if is_new {
            self.state().1.gone = Some((url.digest, None));
        }
        is_new
    }

    pub(super) fn mark_notified(&self) {
        let (now, mut state) = self.state();
        state.gone = state.gone.map(|(url, _)| (url, Some(now + GONE_RETENTION)));
    }

    /// Another URL under the same name is another endpoint.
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
