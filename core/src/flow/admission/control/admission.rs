//! [`Admission`], the permission to claim and start messages.
//!
//! After the claim, each lease that is due to run carries its own part of the admission, and spends it when its handler
//! runs. Whatever is dropped unspent is refunded to the rate limit and the circuit breaker.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::MutexGuard;

use super::{Control, Reservation};
use crate::flow::claim::Claimed;
use crate::flow::execution::batch::awaits_run;
use crate::flow::{Flow, IsolationPermit};

/// The terms on which messages were admitted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Grant {
    /// Nothing limited the worker, so there is nothing to refund.
    #[default]
    Free,
    /// They count against the rate limit, or against a breaker that is resuming.
    Limited,
    /// The message is the probe of an open breaker.
    Probe,
}

/// The permission to claim and start messages. The default is that of a flow without limits.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    control: Option<Arc<Control>>,
    grant: Grant,
    /// The number of messages that are refunded on drop.
    unspent: usize,
    /// The size of a batch until its first run, which pays for all of its messages. If the rate limit held back the
    /// later runs, a bisection would never end.
    unstarted_batch: Option<Arc<AtomicUsize>>,
}

impl Admission {
    /// Waits until one message may start. This is cancel safe.
    pub(crate) async fn acquire(flow: &Flow) -> (Self, IsolationPermit) {
        loop {
            let admission = Self::wait(flow).await;
            if let Some(permit) = IsolationPermit::try_shared() {
                return (admission, permit);
            }
            // An isolated run can take minutes. An admission from before it would ignore a later pause, and all
            // waiting messages would start together, whatever the rate limit.
            drop(admission);
            drop(IsolationPermit::shared().await);
        }
    }

    async fn wait(flow: &Flow) -> Self {
        let Some(control) = &flow.control else {
            if flow.pause.is_paused() {
                let _scheduled = flow.client.activity.progressing();
                Box::pin(flow.pause.resumed()).await;
            }
            return Self::default();
        };
        let may_skip_queue = !control.has_waiters() && !flow.pause.is_paused();
        let grant = match may_skip_queue.then(|| control.try_admit()) {
            Some(Ok(grant)) => grant,
            _ => {
                let _scheduled = flow.client.activity.progressing();
                Box::pin(control.wait_for_grant(&flow.pause)).await
            }
        };
        Self { control: Some(Arc::clone(control)), grant, unspent: 1, unstarted_batch: None }
    }

    /// Waits for a lane's slot. While the breaker limits the worker, only one suspect lane may queue up for admission,
    /// so that a new message does not wait behind a whole run of poison messages. A lane is suspect if its head has
    /// been tried, or arrived before the breaker's last transition. The caller holds the guard until it is admitted.
    pub(crate) async fn queue_lane<F: Future>(
        flow: &Flow,
        is_retry: bool,
        received_at: Duration,
        acquire_slot: impl Fn() -> F,
    ) -> (Option<MutexGuard<'_, ()>>, F::Output) {
        let Some(control) = &flow.control else { return (None, acquire_slot().await) };
        let limits_since = || control.state().breaker.as_ref()?.limits_since(|| control.clock.monotonic());
        let is_suspect = || limits_since().is_some_and(|since| is_retry || received_at <= since);
        if !is_suspect() {
            let slot = acquire_slot().await;
            // The lanes of a failing burst are already waiting for their slots when the breaker opens.
            if !is_suspect() {
                return (None, slot);
            }
        }
        let guard = Box::pin(control.suspect_lane.lock()).await;
        (limits_since().map(|_| guard), acquire_slot().await)
    }

    pub(crate) fn is_probe(&self) -> bool {
        self.grant == Grant::Probe
    }

    /// Extends the admission from one message to at most `max`, without waiting. Returns the new number.
    pub(crate) fn extend_to(&mut self, max: usize) -> usize {
        self.extend(max, /* is_batch */ false)
    }

    /// Like [`extend_to`](Self::extend_to), for messages that start together in one batch.
    pub(crate) fn extend_to_batch(&mut self, max: usize) -> usize {
        self.extend(max, /* is_batch */ true)
    }

    fn extend(&mut self, max: usize, is_batch: bool) -> usize {
        let Some(control) = self.control.as_ref().filter(|_| max > 1) else { return max };
        let now = control.clock.monotonic();
        let mut state = control.state();
        if !state.is_open() {
            self.unspent += state.take(max - 1, is_batch, now).unwrap_or(0);
            self.unstarted_batch = (is_batch && state.limiter.is_some()).then(Arc::default);
        }
        self.unspent
    }

    /// Moves one message's part into each lease that is due to run. The rest, such as the parts of duplicates, is
    /// refunded now, so that other messages don't wait for these handlers.
    pub(crate) fn assign(&mut self, claims: &mut [Claimed]) {
        if self.grant == Grant::Free {
            return;
        }
        for lease in claims.iter_mut().filter(|claimed| awaits_run(claimed)).flatten() {
            lease.admission = self.split(1);
            self.unstarted_batch.iter().for_each(|size| _ = size.fetch_add(1, Ordering::Relaxed));
        }
        drop(self.split(self.unspent));
    }

    fn split(&mut self, count: usize) -> Self {
        let unspent = count.min(self.unspent);
        self.unspent -= unspent;
        Self {
            control: self.control.clone(),
            grant: self.grant,
            unspent,
            unstarted_batch: self.unstarted_batch.clone(),
        }
    }

    /// Reserves the start of this message or its batch under the rate limit, or returns `None` to hold it back.
    pub(in crate::flow) fn schedule_start(&self) -> Option<Reservation> {
        let count = self.unstarted_batch.as_ref().map_or(self.unspent, |size| size.load(Ordering::Relaxed));
        let Some(control) = self.control.as_ref().filter(|_| count > 0) else {
            return Some(Reservation::default());
        };
        let reservation = match &mut control.state().limiter {
            Some(limiter) => limiter.schedule_start(count, control.clock.monotonic())?,
            None => Reservation::default(),
        };
        self.unstarted_batch.iter().for_each(|size| size.store(0, Ordering::Relaxed));
        Some(reservation)
    }

    /// Records that the message has reached its handler, and returns how much that has spent.
    pub(in crate::flow) const fn spend(&mut self) -> usize {
        std::mem::replace(&mut self.unspent, 0)
    }

    /// Refunds the admission now, including what was `spent` on a handler that did not start after all.
    pub(in crate::flow) fn refund(&mut self, spent: usize) {
        self.unspent += spent;
        drop(self.split(self.unspent));
    }

    /// Takes a message that calls nothing out of its batch, so that it does not count against the rate limit.
    pub(in crate::flow) fn leave_batch(&mut self) {
        if let Some(size) = self.unstarted_batch.take() {
            size.store(size.load(Ordering::Relaxed).saturating_sub(1), Ordering::Relaxed);
            self.refund(0);
        }
    }

    /// Returns whether the worker was paused or its breaker has opened since, so that no further message may start.
    pub(in crate::flow) fn is_revoked(&self, flow: &Flow) -> bool {
        flow.pause.is_paused()
            || (!self.is_probe() && flow.control.as_deref().is_some_and(Control::is_breaker_open))
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        if let Some(control) = self.control.as_ref().filter(|_| self.unspent > 0 && self.grant != Grant::Free)
        {
            let mut state = control.state();
            state.limiter.iter_mut().for_each(|limiter| limiter.refund(self.unspent));
            state.breaker.iter_mut().for_each(|breaker| breaker.refund(self.unspent, self.is_probe()));
            control.changed.notify_one();
        }
    }
}
