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

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use crate::clock::timeout;
use crate::flow::Flow;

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

/// All times are monotonic.
#[derive(Debug, Default)]
struct State {
    /// `None` while only the worker's concurrency limits the batches.
    limit: Option<usize>,
    /// Zero if the handler has no window.
    concurrency: usize,
    is_shrunk: bool,
    shrunk_at: Duration,
    paused_until: Duration,
    /// Snoozes are due to throttling if snoozed messages have succeeded when they ran again. Otherwise they are due to
    /// certain keys if a call has succeeded just after others had snoozed again.
    throttled_until: Duration,
    keys_blamed_until: Duration,
    snoozed_again_at: Option<Duration>,
    /// The waiting batches by the number of their arrival, each with its earliest start.
    waiting: BTreeMap<u64, Duration>,
    /// The running batches by the number of their start, each with the time and whether it has called the handler.
    running: BTreeMap<u64, (Duration, bool)>,
    last_number: u64,
    last_ended: u64,
    /// The first batch after this number runs by itself, to show whether the slow ones were queueing.
    probe_after: Option<u64>,
    /// The average time of a batch that does not queue, and the longest time of the last few.
    usual: Option<Duration>,
    recent: Option<Duration>,
}

impl State {
    fn blames_keys(&self, now: Duration) -> bool {
        (self.throttled_until..self.keys_blamed_until).contains(&now)
    }

    fn batch_time(&self) -> Duration {
        self.recent.unwrap_or(MAX_PAUSE).saturating_mul(2)
    }

    /// Returns when each running batch becomes overdue and stops counting, so that one that hangs blocks no other.
    fn counted(&self, now: Duration) -> impl Iterator<Item = Duration> {
        let time = self.batch_time().max(MAX_PAUSE);
        self.running.values().map(move |(began, _)| began.saturating_add(time)).filter(move |end| now < *end)
    }

    /// Returns when the batch of this `arrival` may start, or should ask again.
    fn opens_at(&self, arrival: u64, now: Duration) -> Duration {
        if self.waiting.range(..arrival).any(|(_, earliest)| *earliest <= now) {
            return now + MAX_PAUSE;
        }
        let is_full = self.limit.is_some_and(|limit| self.counted(now).count() >= limit);
        let has_room_at = if is_full { self.counted(now).min() } else { None };
        self.paused_until.max(has_room_at.max(self.waiting.get(&arrival).copied()).unwrap_or_default())
    }

    fn shrink(&mut self, flow: &Flow, limit: usize, cause: &str, now: Duration) {
        (self.limit, self.shrunk_at) = (Some(limit.max(1)), now);
        if !std::mem::replace(&mut self.is_shrunk, true) {
            tracing::info!(scope = %flow.identifier.scope, "fewer batches run concurrently, because {cause}");
        }
    }

    fn check_queue(&mut self, flow: &Flow, now: Duration) {
        let Some(usual) = self.usual.filter(|_| self.probe_after.is_none()) else { return };
        let mut calls = self.running.range(self.last_ended..).filter(|(_, (_, has_called))| *has_called);
        let is_slow = |began| now.saturating_sub(began) > 2 * usual + MIN_SLOW;
        if calls.nth(QUEUE_LEN - 1).is_some_and(|(_, (began, _))| is_slow(*began)) {
            self.shrink(flow, 1, "they take much longer than usual", now);
            self.probe_after = Some(self.last_number);
        }
    }

    fn record_time(&mut self, start: u64, time: Duration) {
        let usual = self.usual.unwrap_or(time);
        let recent = self.recent.unwrap_or(time);
        if self.probe_after.take_if(|number| start > *number).is_some() {
            self.usual = Some(usual.max(time));
            // If it is slow although nothing was ahead of it, the handler has simply become slower.
            self.limit = self.limit.filter(|_| time < recent / 2);
        } else if time <= usual || (self.limit.is_none() && start < self.last_ended) {
            // A batch that no other has passed may have queued, so it must not raise the average.
            self.usual = Some(usual - usual / 64 + time / 64);
        }
        (self.recent, self.last_ended) = (Some(time.max(recent - recent / 4)), self.last_ended.max(start));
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
            state.check_queue(flow, flow.clock.monotonic());
            (state.concurrency, state.last_number) = (concurrency, state.last_number + 1);
            state.last_number
        };
        let mut batch_slot = BatchSlot { flow: Arc::clone(flow), arrival, start: arrival, has_called: false };
        batch_slot.wait(Duration::ZERO).await;
        batch_slot
    }

    /// Records the success of a call that `began` at this time. `was_snoozed` says that it was refused before.
    pub(in crate::flow) fn record_success(&self, flow: &Flow, began: Duration, was_snoozed: bool) {
        let state = &mut *self.lock();
        let blamed_keys = state.blames_keys(began);
        if was_snoozed {
            state.throttled_until = began + MEMORY;
        } else if state.snoozed_again_at.is_some_and(|at| began < at + MAX_PAUSE) {
            state.keys_blamed_until = began + MEMORY;
        }
        // Snoozed calls go first after a pause. If they widened the window, every new call would be refused once.
        if began >= state.shrunk_at && !was_snoozed {
            state.limit = state.limit.map(|limit| limit + 1).filter(|limit| *limit < state.concurrency);
        }
        let has_recovered = state.limit.is_none() && began >= state.shrunk_at + MEMORY;
        if state.is_shrunk && (has_recovered || (state.blames_keys(began) && !blamed_keys)) {
            (state.limit, state.paused_until, state.is_shrunk) = (None, Duration::ZERO, false);
            tracing::info!(scope = %flow.identifier.scope, "batches run at their full concurrency again");
        }
        self.changed.notify_waiters();
    }

    /// Records a call that has snoozed as a whole. Returns whether that may be due to throttling.
    pub(in crate::flow) fn record_snooze(&self, flow: &Flow, snooze: Snooze) -> bool {
        let Snooze { began, delay, is_again, has_one_key } = snooze;
        let now = flow.clock.monotonic();
        let state = &mut *self.lock();
        state.snoozed_again_at = is_again.then_some(now).or(state.snoozed_again_at);
        let counts =
            if is_again { now < state.throttled_until && !has_one_key } else { !state.blames_keys(now) };
        // Calls that were in flight together count once.
        if counts && began >= state.shrunk_at && state.concurrency > 0 {
            if state.limit == Some(1) {
                state.paused_until = now + delay.min(MAX_PAUSE);
            }
            // One key says little, but with little traffic every call has one key.
            let in_flight = if has_one_key && now >= state.throttled_until {
                state.concurrency
            } else {
                state.counted(now).count()
            };
            let half = in_flight.min(state.limit.unwrap_or(usize::MAX)) / 2;
            state.shrink(flow, half, "a whole batch has snoozed", now);
        }
        counts || now < state.throttled_until
    }
}

/// A call that has snoozed as a whole.
#[derive(Clone, Copy)]
pub(in crate::flow) struct Snooze {
    pub(in crate::flow) began: Duration,
    pub(in crate::flow) delay: Duration,
    /// Whether it has snoozed before: unchanged, as part of a bisected batch, or each of its keys by itself.
    pub(in crate::flow) is_again: bool,
    pub(in crate::flow) has_one_key: bool,
}

/// Counts one batch against the window, from before its claim until its calls have ended.
#[derive(Debug)]
pub(crate) struct BatchSlot {
    flow: Arc<Flow>,
    arrival: u64,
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
            state.running.remove(&self.start).inspect(|_| window.changed.notify_waiters());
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
                    state.last_number += 1;
                    self.start = state.last_number;
                    state.running.insert(self.start, (now, self.has_called));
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
        let mut state = self.flow.batches.window.lock();
        if !std::mem::replace(&mut self.has_called, true) {
            // Its waits for flow control and for its claim say nothing about the handler.
            state.running.insert(self.start, (self.flow.clock.monotonic(), true));
        } else if !state.is_shrunk && state.running.remove(&self.start).is_some() {
            self.flow.batches.window.changed.notify_waiters();
        }
    }
}

impl Drop for BatchSlot {
    fn drop(&mut self) {
        let mut state = self.flow.batches.window.lock();
        if let Some((began, true)) = state.running.remove(&self.start) {
            state.record_time(self.start, self.flow.clock.monotonic().saturating_sub(began));
        }
        self.flow.batches.window.changed.notify_waiters();
    }
}
