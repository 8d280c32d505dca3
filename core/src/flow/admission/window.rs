//! The window of a batch handler: how many of its batches may run concurrently.
//!
//! It starts at the worker's concurrency, and shrinks when batches snooze or queue. Messages then wait before their
//! batches are formed, and so fill them. Each call that succeeds at its first try widens the window by one.
//!
//! Invariants:
//!
//! - A backlog behind a throttling dependency drains in large batches, and with few refused calls.
//!   Tested by `throttled_backlog_drains_in_large_batches`.
//! - A handler that is merely slow keeps its rate. Tested by `handler_whose_times_vary_or_grow_keeps_its_rate`.
//! - So do the keys beside those that keep snoozing. Tested by `keys_beside_a_snoozing_tenant_keep_their_rate`.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use crate::clock::timeout;
use crate::flow::Flow;
use crate::message::id::Scope;

/// The longest pause after a snooze, and the least time after which a batch is overdue.
pub(in crate::flow) const MAX_PAUSE: Duration = Duration::from_secs(2);
/// A batch is slow after this time plus twice the usual time.
const MIN_SLOW: Duration = Duration::from_millis(100);
/// This many slow batches are a queue, unless a later batch has passed them, as it does if times merely vary.
const QUEUE_LEN: usize = 5;
/// For how long a shrinking, and what snoozes were due to, are remembered.
const MEMORY: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct Window {
    state: Mutex<State>,
    changed: Notify,
}

/// The rules of the window, without its waits. All times are monotonic.
#[derive(Debug, Default)]
struct State {
    /// `None` while only the worker's concurrency limits the batches.
    limit: Option<usize>,
    /// Zero if the handler has no window.
    concurrency: usize,
    /// Whether calls are scarce. This stays set for a while after the limit has gone.
    is_shrunk: bool,
    shrunk_at: Duration,
    paused_until: Duration,

    /// Until then, snoozes are due to throttling, because snoozed messages have succeeded when they ran again.
    throttled_until: Duration,
    /// Otherwise they are due to certain keys until then, because a call has succeeded just after others had snoozed
    /// again.
    keys_blamed_until: Duration,
    snoozed_again_at: Option<Duration>,

    /// The earliest start of each waiting batch, by the number of its arrival.
    waiting: BTreeMap<u64, Duration>,
    /// The running batches, by the number of their start.
    running: BTreeMap<u64, Running>,
    /// Arrivals and starts are numbered in one sequence.
    last_number: u64,
    /// The highest start number of a batch that has ended. The running batches before it have been passed.
    last_ended: u64,

    /// The first batch after this number runs by itself, to show whether the slow ones were queueing.
    probe_after: Option<u64>,
    /// The average time of a batch that does not queue.
    usual: Option<Duration>,
    /// The longest time of the last few batches.
    recent: Option<Duration>,
}

#[derive(Clone, Copy, Debug)]
struct Running {
    /// When it called the handler, or else when it got its slot.
    began: Duration,
    has_called: bool,
}

impl State {
    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn is_throttled(&self, now: Duration) -> bool {
        now < self.throttled_until
    }

    fn blames_keys(&self, now: Duration) -> bool {
        !self.is_throttled(now) && now < self.keys_blamed_until
    }

    fn batch_time(&self) -> Duration {
        self.recent.unwrap_or(MAX_PAUSE).saturating_mul(2)
    }

    /// Returns, for each batch that counts against the limit, when it becomes overdue. It stops counting then, so that
    /// a batch that hangs blocks no other.
    fn overdue_times(&self, now: Duration) -> impl Iterator<Item = Duration> {
        let allowed = self.batch_time().max(MAX_PAUSE);
        let times = self.running.values().map(move |batch| batch.began.saturating_add(allowed));
        times.filter(move |overdue_at| now < *overdue_at)
    }

    fn counted_batches(&self, now: Duration) -> usize {
        self.overdue_times(now).count()
    }

    /// Returns when the batch of this `arrival` may start, or should ask again.
    fn opens_at(&self, arrival: u64, now: Duration) -> Duration {
        let is_behind_another = self.waiting.range(..arrival).any(|(_, earliest)| *earliest <= now);
        if is_behind_another {
            return now + MAX_PAUSE;
        }
        let mut opens_at = self.paused_until;
        if let Some(&earliest) = self.waiting.get(&arrival) {
            opens_at = opens_at.max(earliest);
        }
        let is_full = self.limit.is_some_and(|limit| self.counted_batches(now) >= limit);
        if is_full && let Some(first_overdue_at) = self.overdue_times(now).min() {
            opens_at = opens_at.max(first_overdue_at);
        }
        opens_at
    }

    fn shrink(&mut self, scope: &Scope, limit: usize, cause: &str, now: Duration) {
        self.limit = Some(limit.max(1));
        self.shrunk_at = now;
        if !self.is_shrunk {
            self.is_shrunk = true;
            tracing::info!(%scope, "fewer batches run concurrently, because {cause}");
        }
    }

    /// Shrinks the window to one batch, as a probe, if the running batches seem to queue at their dependency.
    fn check_queue(&mut self, scope: &Scope, now: Duration) {
        let Some(usual) = self.usual else { return };
        if self.probe_after.is_some() {
            return;
        }
        let not_passed = self.running.range(self.last_ended..).map(|(_, batch)| batch);
        let mut calls = not_passed.filter(|batch| batch.has_called);
        // The earlier ones have run for even longer.
        let Some(last_in_queue) = calls.nth(QUEUE_LEN - 1) else { return };
        if now.saturating_sub(last_in_queue.began) > 2 * usual + MIN_SLOW {
            self.shrink(scope, 1, "they take much longer than usual", now);
            self.probe_after = Some(self.last_number);
        }
    }

    /// Records that the batch with this `start` number has ended after `time`.
    fn record_time(&mut self, start: u64, time: Duration) {
        let usual = self.usual.unwrap_or(time);
        let recent = self.recent.unwrap_or(time);
        let is_probe = self.probe_after.is_some_and(|number| start > number);
        // A batch that no other has passed may have queued, so it must not raise the average.
        let may_raise_average = self.limit.is_none() && start < self.last_ended;
        if is_probe {
            self.probe_after = None;
            self.usual = Some(usual.max(time));
            // If it is slow although nothing was ahead of it, the handler has simply become slower.
            if time >= recent / 2 {
                self.limit = None;
            }
        } else if time <= usual || may_raise_average {
            self.usual = Some(usual - usual / 64 + time / 64);
        }
        self.recent = Some(time.max(recent - recent / 4));
        self.last_ended = self.last_ended.max(start);
    }

    fn record_success(&mut self, scope: &Scope, began: Duration, was_snoozed: bool) {
        let blamed_keys_before = self.blames_keys(began);
        if was_snoozed {
            self.throttled_until = began + MEMORY;
        } else if self.snoozed_again_at.is_some_and(|at| began < at + MAX_PAUSE) {
            self.keys_blamed_until = began + MEMORY;
        }
        // Snoozed calls go first after a pause. If they widened the window, every new call would be refused once.
        if began >= self.shrunk_at && !was_snoozed {
            self.widen();
        }
        let has_recovered = self.limit.is_none() && began >= self.shrunk_at + MEMORY;
        let has_begun_to_blame_keys = self.blames_keys(began) && !blamed_keys_before;
        if self.is_shrunk && (has_recovered || has_begun_to_blame_keys) {
            self.limit = None;
            self.paused_until = Duration::ZERO;
            self.is_shrunk = false;
            tracing::info!(%scope, "batches run at their full concurrency again");
        }
    }

    fn widen(&mut self) {
        if let Some(limit) = self.limit {
            let wider = limit + 1;
            self.limit = if wider < self.concurrency { Some(wider) } else { None };
        }
    }

    fn record_snooze(&mut self, scope: &Scope, snooze: Snooze, now: Duration) -> bool {
        let Snooze { began, delay, has_snoozed_before, has_one_key } = snooze;
        if has_snoozed_before {
            self.snoozed_again_at = Some(now);
        }
        let is_throttled = self.is_throttled(now);
        let suggests_throttling =
            if has_snoozed_before { is_throttled && !has_one_key } else { !self.blames_keys(now) };
        // Calls that were in flight together count once.
        if suggests_throttling && began >= self.shrunk_at && self.concurrency > 0 {
            if self.limit == Some(1) {
                self.paused_until = now + delay.min(MAX_PAUSE);
            }
            // One key says little, but with little traffic every call has one key.
            let in_flight =
                if has_one_key && !is_throttled { self.concurrency } else { self.counted_batches(now) };
            let half = in_flight.min(self.limit.unwrap_or(usize::MAX)) / 2;
            self.shrink(scope, half, "a whole batch has snoozed", now);
        }
        suggests_throttling || is_throttled
    }
}

impl Window {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(in crate::flow) fn is_in_use(&self) -> bool {
        self.lock().concurrency > 0
    }

    /// Returns whether calls are scarce, so that batches should be full. Both changes are logged.
    pub(crate) fn is_shrunk(&self) -> bool {
        self.lock().is_shrunk
    }

    /// Returns whether snoozes seem to be due to certain keys, so that the window ignores them.
    pub(in crate::flow) fn blames_keys(&self, now: Duration) -> bool {
        self.lock().blames_keys(now)
    }

    /// Returns whether another batch would start immediately.
    pub(crate) fn has_room(&self, now: Duration) -> bool {
        self.lock().opens_at(u64::MAX, now) <= now
    }

    /// Returns the time within which a running batch should end.
    pub(crate) fn batch_time(&self) -> Duration {
        self.lock().batch_time()
    }

    /// Waits until a batch of a worker with this `concurrency` may start. This is cancel safe.
    pub(crate) async fn enter(flow: &Arc<Flow>, concurrency: usize) -> BatchSlot {
        let arrival = {
            let mut state = flow.batches.window.lock();
            state.check_queue(&flow.identifier.scope, flow.clock.monotonic());
            state.concurrency = concurrency;
            state.next_number()
        };
        let mut batch_slot = BatchSlot { flow: Arc::clone(flow), arrival, start: arrival, has_called: false };
        batch_slot.wait(Duration::ZERO).await;
        batch_slot
    }

    /// Records the success of a call that `began` at this time. `was_snoozed` says that it was refused before.
    pub(in crate::flow) fn record_success(&self, flow: &Flow, began: Duration, was_snoozed: bool) {
        let mut state = self.lock();
        state.record_success(&flow.identifier.scope, began, was_snoozed);
        self.changed.notify_waiters();
    }

    /// Records a call that has snoozed as a whole. Returns whether that may be due to throttling.
    pub(in crate::flow) fn record_snooze(&self, flow: &Flow, snooze: Snooze) -> bool {
        let now = flow.clock.monotonic();
        self.lock().record_snooze(&flow.identifier.scope, snooze, now)
    }
}

/// A call that has snoozed as a whole.
#[derive(Clone, Copy)]
pub(in crate::flow) struct Snooze {
    pub(in crate::flow) began: Duration,
    pub(in crate::flow) delay: Duration,
    /// Whether it has snoozed before: unchanged, as part of a bisected batch, or each of its keys by itself.
    pub(in crate::flow) has_snoozed_before: bool,
    pub(in crate::flow) has_one_key: bool,
}

/// Counts one batch against the window, from before its claim until its calls have ended.
#[derive(Debug)]
pub(crate) struct BatchSlot {
    flow: Arc<Flow>,
    /// The number under which it waits, which it keeps through all of its waits.
    arrival: u64,
    /// The number under which it runs.
    start: u64,
    has_called: bool,
}

impl BatchSlot {
    /// Waits until the window has room, but at least until `earliest`. Younger batches can pass only before that time.
    pub(in crate::flow) async fn wait(&mut self, earliest: Duration) {
        let Flow { batches, clock, client, .. } = &*self.flow;
        let window = &batches.window;
        {
            let mut state = window.lock();
            state.waiting.insert(self.arrival, earliest);
            let was_running = state.running.remove(&self.start).is_some();
            if was_running {
                window.changed.notify_waiters();
            }
        }
        let _waiting = scopeguard::guard(self.arrival, |arrival| {
            window.lock().waiting.remove(&arrival);
            window.changed.notify_waiters();
        });
        loop {
            let changed = window.changed.notified();
            let now = clock.monotonic();
            let opens_at = {
                let state = &mut *window.lock();
                let opens_at = state.opens_at(self.arrival, now);
                if opens_at <= now {
                    self.start = state.next_number();
                    state.running.insert(self.start, Running { began: now, has_called: self.has_called });
                    return;
                }
                opens_at
            };
            let _scheduled = client.activity.progressing();
            timeout(&**clock, opens_at - now, changed).await;
        }
    }

    /// Records the start of a call that is no repetition. Several would look like one slow call, so the batch stops
    /// counting at the second, unless calls are scarce.
    pub(in crate::flow) fn record_call(&mut self) {
        let window = &self.flow.batches.window;
        let mut state = window.lock();
        if !self.has_called {
            self.has_called = true;
            // Its waits for flow control and for its claim say nothing about the handler.
            let began = self.flow.clock.monotonic();
            state.running.insert(self.start, Running { began, has_called: true });
        } else if !state.is_shrunk {
            let was_running = state.running.remove(&self.start).is_some();
            if was_running {
                window.changed.notify_waiters();
            }
        }
    }
}

impl Drop for BatchSlot {
    fn drop(&mut self) {
        let window = &self.flow.batches.window;
        let mut state = window.lock();
        if let Some(Running { began, has_called: true }) = state.running.remove(&self.start) {
            let time = self.flow.clock.monotonic().saturating_sub(began);
            state.record_time(self.start, time);
        }
        window.changed.notify_waiters();
    }
}
