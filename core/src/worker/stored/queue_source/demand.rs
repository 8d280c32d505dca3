//! Decides how many entries a member of a pool takes: one for each handler that could start now, and a prefetch that
//! hides the store's latency while jobs are quick.
//!
//! If takes are slow, as when each waits for a sync that the server makes once a second, their size limits the rate.
//! The worker then briefly lets its jobs finish before the next take, which it would otherwise spend on the first free
//! slot, and doubles the prefetch.
//!
//! Invariant: Any worker with a free slot takes the next due job.
//! Tested by `no_job_worker_idles_while_a_job_that_it_can_run_is_due`.

use std::collections::BTreeSet;
use std::time::Duration;

use super::MAX_BATCH;
use crate::clock::timeout;
use crate::store::queue::Taken;
use crate::store::taken_entries::TakenEntries;
use crate::worker::Shared;

/// An entry that has waited for a slot for this long, beyond a batch's linger time, is handed back.
const MAX_SLOT_WAIT: Duration = Duration::from_millis(500);
/// How often that is checked.
pub(super) const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// How long before its admission an entry is taken, so that the store's latency does not lower a rate limit.
const LEAD_TIME: Duration = Duration::from_millis(50);
/// A take is slow if it outlasts the work that a worker usually prefetches.
const SLOW_TAKE: Duration = Duration::from_millis(250);
/// How often the slots are checked while the next take lingers. The end of a handler sends no notification.
const LINGER_CHECK_INTERVAL: Duration = Duration::from_millis(25);

pub(super) struct Demand<'a> {
    shared: &'a Shared,
    taken: &'a TakenEntries,
    sweep_at: Duration,
    /// Until when the next take may wait for more free slots. It is set only if the last take was slow.
    linger_until: Option<Duration>,
    /// The entries that have served as probes of the open circuit breaker.
    probed: BTreeSet<u64>,
}

/// What the worker needs next.
#[derive(Clone, Copy)]
pub(super) enum Need {
    Entries(usize),
    /// One entry, with which the open circuit breaker probes.
    Probe,
    /// Nothing until a slot is free.
    Slot,
    /// Nothing until the worker is resumed.
    Resumption,
    /// Nothing until an entry starts, or this time has passed.
    Time(Duration),
}

impl<'a> Demand<'a> {
    pub(super) const fn new(shared: &'a Shared, taken: &'a TakenEntries) -> Self {
        Self { shared, taken, sweep_at: Duration::ZERO, linger_until: None, probed: BTreeSet::new() }
    }

    /// Records that a take has returned. Call it before the entries can start.
    pub(super) fn record_take(&mut self, began: Duration) {
        let now = self.shared.flow.clock.monotonic();
        let took = now.saturating_sub(began);
        self.linger_until = (took >= SLOW_TAKE).then(|| now + MAX_SLOT_WAIT.min(took / 2));
        if self.linger_until.is_some() {
            // This opens a new window. The old one has expired, so the next starts would be discarded with it.
            self.taken.pace(now);
        }
    }

    /// Withdraws the entries that did not start promptly. Decoding does not count, because every worker would repeat
    /// it, and entries that are slow to decode would never start.
    pub(super) fn sweep(&mut self) {
        let now = self.shared.flow.clock.monotonic();
        let linger = self.shared.batch.map_or(Duration::ZERO, |batch| batch.linger);
        if let Some(cutoff) = now.checked_sub(MAX_SLOT_WAIT + linger).filter(|_| now >= self.sweep_at)
            && !self.taken.has_decoded_since(cutoff)
        {
            self.taken.withdraw_unstarted(cutoff);
            self.sweep_at = now + SWEEP_INTERVAL / 2;
        }
    }

    pub(super) fn need(&self) -> Need {
        let Shared { flow, slots, handlers, .. } = self.shared;
        let now = flow.clock.monotonic();
        let control = flow.control.as_ref();
        if flow.pause.is_paused() {
            return Need::Resumption;
        }
        let (unstarted, recent_starts) = self.taken.pace(now);
        let free = slots.available_permits();
        let per_slot = self.shared.uniform_batch_len().unwrap_or(1);
        let allowance = control.map_or(Ok(usize::MAX), |control| control.allowance(now + LEAD_TIME));
        let startable = free.min(allowance.unwrap_or(0)).saturating_mul(per_slot);
        if control.is_some_and(|control| control.is_breaker_open()) {
            if startable > 0 && unstarted == 0 {
                return Need::Probe;
            }
        } else {
            let busy = handlers.saturating_sub(free);
            // A few long jobs must not delay every take.
            let is_working = unstarted >= per_slot || busy > handlers / 4;
            if is_working && self.linger_until.is_some_and(|until| now < until) {
                return Need::Time(LINGER_CHECK_INTERVAL);
            }
            // Only starts beyond those that still occupy a slot show that jobs are quick.
            let quick_starts = |busy: usize| recent_starts.saturating_sub(busy.saturating_mul(per_slot));
            let prefetch = match self.linger_until {
                Some(_) => quick_starts(busy).saturating_mul(2),
                None => quick_starts(busy.max(1)),
            };
            let missing = startable.saturating_add(prefetch).saturating_sub(unstarted);
            // The prefetch is refilled when half of it is used, because each call has a fixed cost.
            if missing > prefetch / 2 || missing >= MAX_BATCH {
                return Need::Entries(missing.min(MAX_BATCH));
            }
        }
        match allowance {
            Ok(_) if unstarted == 0 && free == 0 => Need::Slot,
            _ => Need::Time(allowance.err().unwrap_or(SWEEP_INTERVAL)),
        }
    }

    /// Waits until `need` may have changed, or the next sweep is due.
    pub(super) async fn wait(&self, need: Need) {
        let Shared { flow, slots, .. } = self.shared;
        let max = if let Need::Time(time) = need { time.min(SWEEP_INTERVAL) } else { SWEEP_INTERVAL };
        let is_met = async {
            match need {
                Need::Slot => drop(slots.acquire().await),
                Need::Resumption => flow.pause.resumed().await,
                _ => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = self.taken.changed.notified() => {}
            _ = timeout(&*flow.clock, max, is_met) => {}
        }
    }

    /// Keeps one of `entries`, and hands back the others. After a run of poison messages, the newest entry that has
    /// not been a probe is the most likely to succeed.
    pub(super) fn select_probe(&mut self, entries: &mut Vec<Taken>) {
        if entries.len() > 1 {
            self.taken.request_hand_back();
        }
        // Only the first entry of a run may start.
        entries.dedup_by_key(|taken| taken.place.order);
        let numbers: BTreeSet<_> = entries.iter().map(|taken| taken.place.number).collect();
        self.probed = if numbers.is_subset(&self.probed) { BTreeSet::new() } else { &self.probed & &numbers };
        let probe = numbers.into_iter().rfind(|number| self.probed.insert(*number));
        entries.retain(|taken| Some(taken.place.number) == probe);
    }
}
