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
const MOST_LANES: usize = 10_000;
/// The longest that an endpoint has a line. The relay looks for what is due as often.
const PATIENCE: Duration = Duration::from_secs(1);
/// What a delivery is thought to take until one has been answered.
const FIRST_PACE: Duration = Duration::from_millis(200);
/// How long a 410 is remembered after the user was told, whose look-up may have a cache.
const GONE_FOR: Duration = Duration::from_secs(60);

pub(super) struct Lanes {
    lanes: Mutex<HashMap<Box<str>, Arc<Lane>>>,
    places: usize,
    patience: Duration,
    backoff: Backoff,
    clock: Arc<dyn Clock>,
}

struct Lane {
    places: Arc<Semaphore>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// When a place was last given.
    entered: Duration,
    /// How many wait for one, and until when they do.
    line: (usize, Duration),
    /// After a line has waited in vain, so that the rest of the backlog gets out of the way.
    no_line_before: Duration,
    /// What a delivery takes.
    pace: Option<Duration>,
    /// The time that the last postponed message was given.
    booked: Duration,
    /// By `Retry-After`.
    paused_until: Duration,
    is_away: bool,
    /// The URL that has answered 410, and until when that holds; without an end while the user is not told.
    gone: Option<([u8; 32], Option<Duration>)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Gone {
    Told,
    Untold,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Lanes {
    pub(super) fn new(places: usize, policy: &DeliveryPolicy, clock: Arc<dyn Clock>) -> Self {
        let patience = PATIENCE.min(policy.time_limit / 10);
        Self { lanes: Mutex::default(), places, patience, backoff: policy.backoff, clock }
    }

    /// A place at the endpoint `name`, or when to come back.
    pub(super) async fn enter(&self, name: &str) -> Result<Place<'_>, Undelivered> {
        let lane = self.lane(name);
        let permit = match Arc::clone(&lane.places).try_acquire_owned() {
            Ok(permit) => Some(permit),
            Err(_) => self.wait(&lane).await,
        };
        let (now, mut state) = (self.clock.monotonic(), lock(&lane.state));
        let why = match permit {
            _ if now < state.paused_until => "its endpoint has asked for a pause",
            Some(_) if state.is_away && lane.places.available_permits() + 1 < self.places => {
                "its endpoint is away, and is being tried with another message"
            }
            None => "its endpoint is busy with other messages",
            Some(permit) => {
                state.entered = now;
                drop(state);
                return Ok(Place { lanes: self, lane, since: now, _permit: permit });
            }
        };
        Err(Undelivered::postponed(why).retry_after(self.book(&mut state, now)))
    }

    async fn wait(&self, lane: &Lane) -> Option<OwnedSemaphorePermit> {
        let deadline = {
            let (now, mut state) = (self.clock.monotonic(), lock(&lane.state));
            let is_slow =
                now >= state.entered + self.patience || state.pace.is_some_and(|it| it > self.patience);
            if is_slow || state.is_away || now < state.no_line_before.max(state.paused_until) {
                return None;
            }
            let (waiting, until) = state.line;
            state.line = (waiting + 1, if waiting == 0 { now + self.patience } else { until });
            state.line.1
        };
        let _in_line = InLine(lane);
        let permit = until(&*self.clock, deadline, Arc::clone(&lane.places).acquire_owned()).await;
        if permit.is_none() {
            lock(&lane.state).no_line_before = self.clock.monotonic() + self.patience;
        }
        permit?.ok()
    }

    /// How long the next postponed message waits. At half of the endpoint's rate, which leaves room for new ones.
    fn book(&self, state: &mut State, now: Duration) -> Duration {
        let apart = 2 * state.pace.unwrap_or(FIRST_PACE) / u32::try_from(self.places).unwrap_or(u32::MAX);
        // The relay lets none come back before its first back-off.
        let first = (now + self.backoff.initial).max(state.paused_until);
        state.booked = (state.booked + apart).clamp(first, first + self.backoff.max);
        state.booked - now
    }

    fn lane(&self, name: &str) -> Arc<Lane> {
        let mut lanes = lock(&self.lanes);
        if let Some(lane) = lanes.get(name) {
            return Arc::clone(lane);
        }
        if lanes.len() >= 2 * MOST_LANES {
            forget(&mut lanes);
        }
        let lane = Arc::new(Lane { places: Arc::new(Semaphore::new(self.places)), state: Mutex::default() });
        lanes.insert(name.into(), Arc::clone(&lane));
        lane
    }
}

/// Keeps those that are in use, and of the others those that matter longest.
fn forget(lanes: &mut HashMap<Box<str>, Arc<Lane>>) {
    let matters_until = |lane: &Lane| {
        let state = lock(&lane.state);
        let gone = state.gone.map(|(_, until)| until.unwrap_or(Duration::MAX));
        state.entered.max(state.booked).max(state.paused_until).max(gone.unwrap_or_default())
    };
    let mut unused: Vec<_> = lanes.extract_if(|_, lane| Arc::strong_count(lane) == 1).collect();
    unused.sort_by_cached_key(|(_, lane)| std::cmp::Reverse(matters_until(lane)));
    lanes.extend(unused.into_iter().take(MOST_LANES / 2));
}

struct InLine<'a>(&'a Lane);

impl Drop for InLine<'_> {
    fn drop(&mut self) {
        lock(&self.0.state).line.0 -= 1;
    }
}

/// The right to call an endpoint, and where its answer is noted.
pub(super) struct Place<'a> {
    lanes: &'a Lanes,
    lane: Arc<Lane>,
    since: Duration,
    _permit: OwnedSemaphorePermit,
}

impl Place<'_> {
    fn state(&self) -> (Duration, MutexGuard<'_, State>) {
        (self.lanes.clock.monotonic(), lock(&self.lane.state))
    }

    pub(super) fn answered(&self) {
        let (now, mut state) = self.state();
        let took = now.saturating_sub(self.since);
        state.pace = Some(state.pace.map_or(took, |pace| (3 * pace + took) / 4));
        state.is_away = false;
    }

    pub(super) fn away(&self) {
        self.state().1.is_away = true;
    }

    pub(super) fn pause(&self, wait: Duration) {
        let (now, mut state) = self.state();
        state.paused_until = state.paused_until.max(now + wait);
    }

    /// `url` has answered 410. `false` when that was known.
    pub(super) fn ends(&self, url: &Url) -> bool {
        let is_news = self.gone(url).is_none();
        if is_news {
            self.state().1.gone = Some((url.digest, None));
        }
        is_news
    }

    pub(super) fn told(&self) {
        let (now, mut state) = self.state();
        state.gone = state.gone.map(|(url, _)| (url, Some(now + GONE_FOR)));
    }

    /// Another URL under the same name is another endpoint.
    pub(super) fn gone(&self, url: &Url) -> Option<Gone> {
        let (now, state) = self.state();
        match state.gone.filter(|(gone, _)| *gone == url.digest)?.1 {
            None => Some(Gone::Untold),
            Some(until) => (now < until).then_some(Gone::Told),
        }
    }
}

#[cfg(test)]
mod tests {
    use einmal::SystemClock;

    use super::*;
    use crate::webhook::WebhookDestination;

    #[tokio::test]
    async fn lanes_are_bounded_and_those_that_matter_stay() {
        let lanes = Lanes::new(1, &WebhookDestination::POLICY, Arc::new(SystemClock));
        lanes.enter("paused").await.unwrap().pause(Duration::from_secs(3600));
        let in_use = lanes.enter("in use").await.unwrap();
        for number in 0..3 * MOST_LANES {
            lanes.enter(&number.to_string()).await.unwrap();
        }
        assert!(lock(&lanes.lanes).len() <= 2 * MOST_LANES);
        assert!(lanes.enter("paused").await.is_err());
        assert!(Arc::ptr_eq(&in_use.lane, &lanes.lane("in use")));
    }
}
