//! What one worker knows about the messages that wait in the store. It only affects timing, so it is not durable.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use super::recent::RecentFailures;
use crate::clock::{Clock, jittered, timeout};
use crate::flow::Message;
use crate::process_state::poll::POLL_INTERVAL;
use crate::store::queue::History;

/// Later and further due times are found by polling.
const MAX_TIMER_DELAY: Duration = Duration::from_secs(60);
const MAX_TIMERS: usize = 4096;
/// How long a poll that found nothing due is trusted, in case no further one succeeds.
const QUIET_PERIOD: Duration = POLL_INTERVAL.saturating_mul(2);
/// All workers of a queue learn the same due time from their polls. This gives each a chance to be the first, which a
/// message needs if only some of them read its topic.
const MAX_JITTER: Duration = Duration::from_millis(250);
/// Failures are paced to one per interval, after a burst that is worth `FAILURE_BURST`.
const FAILURE_INTERVAL: Duration = Duration::from_millis(1);
const FAILURE_BURST: Duration = Duration::from_millis(250);
/// The most that a failed retry pauses for the failures of new messages.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The most failures that are logged above the debug level in one `LOG_WINDOW`.
const MAX_LOGGED: u32 = 20;
const LOG_WINDOW: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct Schedule {
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    recent: Mutex<RecentFailures>,
    /// Notified when a message begins to wait in the store.
    pub(crate) stored: Notify,
    /// Notified when the earliest due time changes.
    timer_changed: Notify,
    /// Notified when a message has failed, or a retry has succeeded.
    pub(crate) tried: Notify,
    /// How many handlers can have a connection. It is set when the first of them asks for one.
    pub(crate) connections: OnceLock<Option<usize>>,
}

/// All times are monotonic.
#[derive(Debug, Default)]
struct State {
    due: BTreeSet<Duration>,
    quiet_until: Duration,
    blocked_keys: u32,
    /// The successful retries that have not woken other keys yet.
    recoveries: usize,
    /// When the failures so far would have ended, had they been evenly spaced: those of new messages, and all.
    new_paced_until: Duration,
    all_paced_until: Duration,
    log_window_end: Duration,
    logged: u32,
}

impl Schedule {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            clock,
            state: Default::default(),
            recent: Default::default(),
            stored: Default::default(),
            timer_changed: Default::default(),
            tried: Default::default(),
            connections: Default::default(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn recent(&self) -> MutexGuard<'_, RecentFailures> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that `message` now blocks the key `order` for `delay`.
    pub(crate) fn record_wait(&self, order: u64, message: &Message, history: &History, delay: Duration) {
        self.recent().insert(order, message, history, delay, self.clock.monotonic());
        self.stored.notify_one();
    }

    /// Records that the store has just made an entry due after `delay`.
    pub(crate) fn expect_due(&self, delay: Duration) {
        if delay > MAX_TIMER_DELAY {
            return;
        }
        let at = self.clock.monotonic() + delay;
        let mut state = self.lock();
        state.due.insert(at);
        if state.due.len() > MAX_TIMERS {
            state.due.pop_last();
        }
        if state.due.first() == Some(&at) {
            self.timer_changed.notify_one();
        }
    }

    /// Records that, by the store's last poll, the queue's next entry is due after `next_due`.
    pub(crate) fn record_poll(&self, next_due: Duration) {
        let now = self.clock.monotonic();
        let quiet_until = if next_due.is_zero() { Duration::ZERO } else { now + QUIET_PERIOD };
        let was_quiet = now < std::mem::replace(&mut self.lock().quiet_until, quiet_until);
        // The next poll finds a later entry, and a source that was not quiet finds a due one itself.
        if next_due <= POLL_INTERVAL && (was_quiet || !next_due.is_zero()) {
            self.expect_due(next_due + jittered(&*self.clock, MAX_JITTER, 0.0..1.0));
        }
    }

    /// Returns whether nothing is due before [`next_due`](Self::next_due) says so, so that a take would be in vain.
    pub(crate) fn is_quiet(&self) -> bool {
        self.clock.monotonic() < self.lock().quiet_until
    }

    /// Records that entries may become due without a timer, until the next poll.
    pub(crate) fn end_quiet(&self) {
        self.lock().quiet_until = Duration::ZERO;
    }

    /// Waits until an expected entry is due. This is cancel safe, and for one caller at a time.
    pub(crate) async fn next_due(&self) {
        loop {
            let now = self.clock.monotonic();
            let first = self.lock().due.first().copied();
            match first {
                Some(at) if at <= now => {
                    let due = &mut self.lock().due;
                    *due = due.split_off(&(now + Duration::from_nanos(1)));
                    return;
                }
                Some(at) => _ = timeout(&*self.clock, at - now, self.timer_changed.notified()).await,
                None => self.timer_changed.notified().await,
            }
        }
    }

    /// Returns the store's last count, plus the first failures here since then.
    pub(crate) fn blocked_keys(&self) -> u32 {
        self.lock().blocked_keys
    }

    pub(crate) fn set_blocked_keys(&self, count: u64) {
        self.lock().blocked_keys = u32::try_from(count).unwrap_or(u32::MAX);
    }

    /// Records a failure, and returns how long its message must pause. Retries never make new messages pause.
    pub(in crate::flow) fn record_failure(&self, is_first: bool) -> Duration {
        let now = self.clock.monotonic();
        let mut state = self.lock();
        self.tried.notify_one();
        let burst_end = now + FAILURE_BURST;
        state.all_paced_until =
            state.all_paced_until.clamp(now, burst_end + MAX_RETRY_PAUSE) + FAILURE_INTERVAL;
        if !is_first {
            return state.all_paced_until.saturating_sub(burst_end);
        }
        state.blocked_keys = state.blocked_keys.saturating_add(1);
        state.new_paced_until = state.new_paced_until.max(now) + FAILURE_INTERVAL;
        state.new_paced_until.saturating_sub(burst_end)
    }

    pub(crate) fn record_recovery(&self, order: u64) {
        self.recent().record_recovery(order);
        let mut state = self.lock();
        state.recoveries = state.recoveries.saturating_add(1);
        self.tried.notify_one();
    }

    pub(crate) fn take_recoveries(&self) -> usize {
        std::mem::take(&mut self.lock().recoveries)
    }

    /// Limits the log lines about failures, because no circuit breaker limits the failures.
    pub(in crate::flow) fn may_log(&self) -> bool {
        let now = self.clock.monotonic();
        let mut state = self.lock();
        if now >= state.log_window_end {
            (state.log_window_end, state.logged) = (now + LOG_WINDOW, 0);
        }
        state.logged = state.logged.saturating_add(1);
        let logged = state.logged;
        drop(state);
        if logged == MAX_LOGGED + 1 {
            tracing::warn!("further failures are logged at the debug level, for up to {LOG_WINDOW:?}");
        }
        logged <= MAX_LOGGED
    }
}
