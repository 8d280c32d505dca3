//! Divides a worker among retries, ordinary stored messages and new messages.
//!
//! Retries are confined to half of the slots. Ordinary runs wait for the same slots as the broker's lanes, so their
//! number only decides how those are shared while both have a backlog.
//!
//! Invariant: A stored message that has never failed can use the same capacity as a new one.
//! Tested by `busy_consumer_catches_up_after_any_incident`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use tokio::sync::Notify;

use super::look_ahead::LookAhead;
use super::next::Kind;
use super::{MAX_BATCH, MAX_BATCH_BYTES, POLL_BACKOFF};
use crate::clock::timeout;
use crate::store::taken_entries::TakenEntries;
use crate::worker::Shared;
use crate::worker::quota::Amount;

/// While all slots are busy, failing retries get only one slot in this many.
const CONTENDED_SHARE: usize = 16;
/// How long the slots still count as busy. Handlers that end together free them for a moment.
const CONTENTION_MEMORY: Duration = Duration::from_secs(2);
/// How long the first handlers have to reveal the size of their connection pool.
const WARM_UP: Duration = Duration::from_millis(200);
/// How far ahead entries are taken under a rate limit.
const RATE_WINDOW: Duration = Duration::from_millis(50);

/// After a run of this length, a pause for other workers costs little.
const LONG_RUN: Duration = Duration::from_secs(1);
const SATURATION_CHECK_INTERVAL: Duration = Duration::from_millis(25);

#[derive(Debug, Default)]
struct InUse {
    slots: AtomicUsize,
    messages: AtomicUsize,
    bytes: AtomicUsize,
}

impl InUse {
    fn amount(&self) -> Amount {
        Amount { messages: self.messages.load(Relaxed), bytes: self.bytes.load(Relaxed) }
    }
}

/// How much of the share is in use.
#[derive(Debug, Default)]
struct Usage {
    retries: InUse,
    ordinary: InUse,
    /// The slots that recent successful retries have earned. Each failure halves them.
    earned: AtomicUsize,
    /// Whether an ordinary run has been long since the last take.
    had_long_run: AtomicBool,
    has_enough_handlers: Arc<AtomicBool>,
    freed: Notify,
}

impl Usage {
    fn of(&self, kind: Kind) -> &InUse {
        if kind == Kind::Ordinary { &self.ordinary } else { &self.retries }
    }
}

/// One slot of the share, and the capacity of the entries that run in it. Their acks hold it.
pub(super) struct Permit {
    usage: Arc<Usage>,
    kind: Kind,
    amount: Amount,
    taken: Arc<TakenEntries>,
}

impl Permit {
    pub(super) fn delays_no_other(&self) -> bool {
        self.usage.has_enough_handlers.load(Relaxed)
    }

    /// Records the end of an attempt, for an entry that was taken `elapsed` ago.
    pub(super) fn record_result(&self, has_succeeded: bool, elapsed: Duration) {
        if self.kind == Kind::Ordinary {
            return self.usage.had_long_run.store(elapsed > LONG_RUN, Relaxed);
        }
        let update = |earned: usize| Some(if has_succeeded { earned.saturating_add(1) } else { earned / 2 });
        let _ = self.usage.earned.try_update(Relaxed, Relaxed, update);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let in_use = self.usage.of(self.kind);
        in_use.slots.fetch_sub(1, Relaxed);
        in_use.messages.fetch_sub(self.amount.messages, Relaxed);
        in_use.bytes.fetch_sub(self.amount.bytes, Relaxed);
        self.usage.freed.notify_one();
        self.taken.changed.notify_one();
    }
}

#[derive(Clone, Copy)]
pub(super) struct FreeSlots {
    pub(super) retries: usize,
    pub(super) ordinary: usize,
}

pub(super) struct Share<'a> {
    shared: &'a Shared,
    taken: &'a Arc<TakenEntries>,
    usage: Arc<Usage>,
    contended_until: Duration,
    warm_at: Option<Duration>,
    /// When the entries so far would have started, at half of the rate limit.
    paid_until: Duration,
    pub(super) look_ahead: LookAhead,
    pub(super) preferred: Kind,
    /// Whether the last take has left nothing due in the store.
    pub(super) was_drained: bool,
}

impl<'a> Share<'a> {
    pub(super) fn new(shared: &'a Shared, taken: &'a Arc<TakenEntries>) -> Self {
        Self {
            shared,
            taken,
            usage: Arc::new(Usage {
                has_enough_handlers: Arc::clone(&shared.has_enough_handlers),
                ..Usage::default()
            }),
            was_drained: false,
            contended_until: Duration::ZERO,
            warm_at: None,
            paid_until: Duration::ZERO,
            look_ahead: LookAhead::default(),
            preferred: Kind::Retry,
        }
    }

    /// Returns how many handlers can run concurrently.
    fn handlers(&self) -> usize {
        self.shared
            .flow
            .schedule
            .connections
            .get()
            .copied()
            .flatten()
            .unwrap_or(usize::MAX)
            .min(self.shared.handlers)
    }

    pub(super) fn runs(&self) -> usize {
        self.usage.retries.slots.load(Relaxed) + self.usage.ordinary.slots.load(Relaxed)
    }

    /// Returns whether another slow run would have to wait for a slot or a connection.
    fn is_saturated(&self) -> bool {
        let Shared { slots, handlers, slow_lanes, .. } = self.shared;
        handlers.saturating_sub(slots.available_permits()) >= self.handlers()
            || slow_lanes.permits.as_ref().is_some_and(|permits| permits.available_permits() == 0)
    }

    /// Returns whether another worker may have an idle handler for what this one would take.
    fn should_yield(&self) -> bool {
        self.shared.flow.client.store.capabilities().shared
            && self.is_saturated()
            && self.runs() + self.shared.broker_lanes.load(Relaxed) >= self.handlers()
    }

    /// Delays a take that would find nothing to start, unless a run ends.
    pub(super) async fn wait_for_demand(&mut self) {
        let slow_poll = (self.was_drained && self.should_yield()).then_some(POLL_BACKOFF.max);
        if let Some(pause) = self.look_ahead.pause.take().or(slow_poll) {
            timeout(&*self.shared.flow.clock, pause, self.usage.freed.notified()).await;
        }
    }

    /// Lets other workers take the keys that a saturated worker has handed back. It does not pause after short runs,
    /// which would limit their rate.
    pub(super) async fn yield_to_others(&self) {
        let clock = &*self.shared.flow.clock;
        if self.usage.had_long_run.swap(false, Relaxed) {
            let end = clock.monotonic() + POLL_BACKOFF.max;
            while self.should_yield() && clock.monotonic() < end {
                timeout(clock, SATURATION_CHECK_INTERVAL, self.usage.freed.notified()).await;
            }
        }
    }

    pub(super) fn free_slots(&mut self) -> FreeSlots {
        let flow = &self.shared.flow;
        let total = self.handlers();
        let now = flow.clock.monotonic();
        let half = total.div_ceil(2);
        if self.is_saturated() {
            self.contended_until = now + CONTENTION_MEMORY;
        }
        let earned = self.usage.earned.fetch_min(half, Relaxed).min(half);
        let broker_lanes = self.shared.broker_lanes.load(Relaxed);
        self.usage.has_enough_handlers.store(self.runs() + broker_lanes <= total, Relaxed);
        // The quarter hides the latency of a take.
        let ordinary = (total + total.div_ceil(4)).max(broker_lanes);
        let (retries, ordinary) = if flow.control.as_ref().is_some_and(|control| control.is_breaker_open()) {
            (1, 1)
        } else if self.warm_at.is_none_or(|warm_at| now < warm_at) {
            ((earned + 1).min(half), earned + 1)
        } else if now < self.contended_until {
            (earned.max(total / CONTENDED_SHARE), ordinary)
        } else {
            (earned.max(total / 2), ordinary)
        };
        FreeSlots {
            retries: retries.max(1).saturating_sub(self.usage.retries.slots.load(Relaxed)),
            ordinary: ordinary.saturating_sub(self.usage.ordinary.slots.load(Relaxed)),
        }
    }

    /// Returns how much one take may return if `kept` stays free, or else how long the rate limit makes it wait. Stored
    /// messages get half of the worker's limits, and what new messages leave of the rest, except for the reserve.
    pub(super) fn room(&self, kept: Amount) -> Result<Amount, Duration> {
        let limits = self.shared.budget.limits();
        let (count, bytes, _) = self.shared.budget.usage();
        let left = |limit: usize, stored: usize, all: usize, kept: usize| {
            let spare = (limit - limit.div_ceil(8)).saturating_sub(all.max(stored));
            limit.div_ceil(2).saturating_sub(stored).max(spare).saturating_sub(kept.min(limit / 4))
        };
        let stored = self.usage.retries.amount() + self.usage.ordinary.amount();
        let messages = left(limits.deliveries, stored.messages, count, kept.messages);
        Ok(Amount {
            messages: messages.min(MAX_BATCH).min(self.allowance()?),
            bytes: left(limits.bytes, stored.bytes, bytes, kept.bytes).min(MAX_BATCH_BYTES),
        })
    }

    /// Returns how many more retries fit into their half of the worker's limits.
    pub(super) fn room_for_retries(&self) -> usize {
        let limits = self.shared.budget.limits();
        let used = self.usage.retries.amount();
        if used.bytes < limits.bytes.div_ceil(2) {
            limits.deliveries.div_ceil(2).saturating_sub(used.messages)
        } else {
            0
        }
    }

    /// Allows half of the rate limit, and what new messages leave of the rest. Without that, a held key that uses most of
    /// the limit would never catch up.
    fn allowance(&self) -> Result<usize, Duration> {
        let flow = &self.shared.flow;
        let now = self.shared.flow.clock.monotonic();
        let Some((control, interval)) = flow.control.as_ref().zip(self.rate_interval()) else {
            return Ok(usize::MAX);
        };
        let credit = (now + RATE_WINDOW).saturating_sub(self.paid_until.max(now));
        let own =
            usize::try_from(credit.as_nanos().div_ceil(2 * interval.as_nanos().max(1))).unwrap_or(usize::MAX);
        let is_spare = !control.has_waiters() && self.taken.pace(now).0 == 0;
        match own.max(if is_spare { control.allowance(now).unwrap_or(0) } else { 0 }) {
            0 => Err(interval / 4),
            // A batch may overdraw the limit.
            count => Ok(count.max(self.shared.uniform_batch_len().unwrap_or(1))),
        }
    }

    fn rate_interval(&self) -> Option<Duration> {
        self.shared.flow.control.as_ref()?.rate_interval()
    }

    pub(super) fn acquire(&mut self, kind: Kind, amount: Amount) -> Arc<Permit> {
        let now = self.shared.flow.clock.monotonic();
        self.warm_at.get_or_insert(now + WARM_UP);
        // What was spare is free of charge.
        if let Some(interval) = self.rate_interval().filter(|_| self.paid_until < now + RATE_WINDOW) {
            let cost = interval.saturating_mul(u32::try_from(2 * amount.messages).unwrap_or(u32::MAX));
            self.paid_until = self.paid_until.max(now).saturating_add(cost);
        }
        let in_use = self.usage.of(kind);
        in_use.slots.fetch_add(1, Relaxed);
        in_use.messages.fetch_add(amount.messages, Relaxed);
        in_use.bytes.fetch_add(amount.bytes, Relaxed);
        Arc::new(Permit { usage: Arc::clone(&self.usage), kind, amount, taken: Arc::clone(self.taken) })
    }
}
