//! Limits retries and a consumer's stored messages to half of the worker, so that they leave room for new messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use super::{MAX_BATCH, MAX_BATCH_BYTES};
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

/// How much of the share is in use.
#[derive(Debug, Default)]
struct Usage {
    slots: AtomicUsize,
    messages: AtomicUsize,
    bytes: AtomicUsize,
    /// The slots that recent successes have earned. Each failure halves them.
    earned: AtomicUsize,
}

/// One slot of the share, and the capacity of the entries that run in it. Their acks hold it.
pub(super) struct Permit {
    usage: Arc<Usage>,
    amount: Amount,
    taken: Arc<TakenEntries>,
}

impl Permit {
    pub(super) fn record_result(&self, has_succeeded: bool) {
        let update = |earned: usize| Some(if has_succeeded { earned.saturating_add(1) } else { earned / 2 });
        let _ = self.usage.earned.fetch_update(Relaxed, Relaxed, update);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.usage.slots.fetch_sub(1, Relaxed);
        self.usage.messages.fetch_sub(self.amount.messages, Relaxed);
        self.usage.bytes.fetch_sub(self.amount.bytes, Relaxed);
        self.taken.changed.notify_one();
    }
}

pub(super) struct Share<'a> {
    shared: &'a Shared,
    taken: &'a Arc<TakenEntries>,
    usage: Arc<Usage>,
    contended_until: Duration,
    warm_at: Option<Duration>,
    /// When the entries so far would have started, at half of the rate limit.
    paid_until: Duration,
}

impl<'a> Share<'a> {
    pub(super) fn new(shared: &'a Shared, taken: &'a Arc<TakenEntries>) -> Self {
        let (usage, contended_until, warm_at, paid_until) = Default::default();
        Self { shared, taken, usage, contended_until, warm_at, paid_until }
    }

    pub(super) fn free_slots(&mut self) -> usize {
        let Shared { flow, slots, handlers, slow_lanes, .. } = self.shared;
        let now = flow.clock.monotonic();
        if slow_lanes.permits.iter().chain([&**slots]).any(|permits| permits.available_permits() == 0) {
            self.contended_until = now + CONTENTION_MEMORY;
        }
        let total = flow.schedule.connections.get().copied().flatten().unwrap_or(usize::MAX).min(*handlers);
        let half = total / 2;
        let earned = self.usage.earned.fetch_min(half, Relaxed).min(half);
        let limit = if flow.control.as_ref().is_some_and(|control| control.is_breaker_open()) {
            1
        } else if self.warm_at.is_none_or(|warm_at| now < warm_at) {
            (earned + 1).min(half)
        } else if now < self.contended_until {
            earned.max(total / CONTENDED_SHARE)
        } else {
            half
        };
        limit.max(1).saturating_sub(self.usage.slots.load(Relaxed))
    }

    /// Returns how much one take may return, or else how long the rate limit makes it wait.
    pub(super) fn room(&self) -> Result<Amount, Duration> {
        let limits = self.shared.budget.limits();
        let left = |limit: usize, used: &AtomicUsize| limit.div_ceil(2).saturating_sub(used.load(Relaxed));
        Ok(Amount {
            messages: left(limits.deliveries, &self.usage.messages).min(MAX_BATCH).min(self.allowance()?),
            bytes: left(limits.bytes, &self.usage.bytes).min(MAX_BATCH_BYTES),
        })
    }

    /// Allows half of the rate limit, and what new messages leave of the rest. Without that, a held key that uses most of
    /// the limit would never catch up.
    fn allowance(&self) -> Result<usize, Duration> {
        let (flow, now) = (&self.shared.flow, self.shared.flow.clock.monotonic());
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
            count => Ok(count.max(self.shared.batch.map_or(1, |(size, _)| size))),
        }
    }

    fn rate_interval(&self) -> Option<Duration> {
        self.shared.flow.control.as_ref()?.rate_interval()
    }

    pub(super) fn acquire(&mut self, amount: Amount) -> Arc<Permit> {
        let now = self.shared.flow.clock.monotonic();
        self.warm_at.get_or_insert(now + WARM_UP);
        // What was spare is free of charge.
        if let Some(interval) = self.rate_interval().filter(|_| self.paid_until < now + RATE_WINDOW) {
            let cost = interval.saturating_mul(u32::try_from(2 * amount.messages).unwrap_or(u32::MAX));
            self.paid_until = self.paid_until.max(now).saturating_add(cost);
        }
        self.usage.slots.fetch_add(1, Relaxed);
        self.usage.messages.fetch_add(amount.messages, Relaxed);
        self.usage.bytes.fetch_add(amount.bytes, Relaxed);
        Arc::new(Permit { usage: Arc::clone(&self.usage), amount, taken: Arc::clone(self.taken) })
    }
}
