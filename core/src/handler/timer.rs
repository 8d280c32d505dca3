//! Enforces the time limit of one run of a handler.
//!
//! The timer is the only state of a run that middleware and routers pass on to the handler. So it also carries what the
//! handler needs to begin its transaction, which is the job of `tx_start`.

mod tx_start;

use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use self::tx_start::TxStart;
pub(crate) use self::tx_start::{Hold, TxGate};
use crate::activity::{Activity, Wait};
use crate::clock::Clock;

/// The timer of one run. It pauses while the handler waits for its transaction, because waiting for a connection
/// is not the message's fault.
pub struct AttemptTimer<'a> {
    clock: &'a dyn Clock,
    limit: Duration,
    /// When the measurement started; `None` while waiting for a transaction.
    started_at: Mutex<Option<Duration>>,
    activity: Option<&'a Activity>,
    tx_start: TxStart<'a>,
}

impl fmt::Debug for AttemptTimer<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AttemptTimer").field("limit", &self.limit).finish_non_exhaustive()
    }
}

impl<'a> AttemptTimer<'a> {
    pub(crate) const fn new(clock: &'a dyn Clock, limit: Duration, started_at: Duration) -> Self {
        Self {
            clock,
            limit,
            started_at: Mutex::new(Some(started_at)),
            activity: None,
            tx_start: TxStart::new(),
        }
    }

    /// Reports a long wait for a transaction to `activity` as a stall.
    pub(crate) const fn reporting_to(mut self, activity: &'a Activity) -> Self {
        self.activity = Some(activity);
        self
    }

    /// Awaits `run`, and returns `None` if the time limit is exceeded first.
    pub(crate) async fn run<F: Future>(&self, run: F) -> Option<F::Output> {
        tokio::select! {
            biased;
            output = run => Some(output),
            () = self.expired() => None,
        }
    }

    /// Stops the timer, and returns the time that the run has used.
    fn pause(&self) -> Duration {
        let started_at = self.started_at().take();
        started_at.map_or(Duration::ZERO, |at| self.clock.monotonic().saturating_sub(at))
    }

    /// Restarts the timer at the `elapsed` time that [`pause`](Self::pause) has returned.
    fn resume(&self, elapsed: Duration) {
        *self.started_at() = Some(self.clock.monotonic().saturating_sub(elapsed));
    }

    /// Awaits a store call between the handlers of a batch. Unlike a slow handler, a slow call is reported as a stall.
    pub(super) async fn store_call<F: Future>(&self, call: F) -> F::Output {
        let _waiting = self.activity.map(|activity| activity.waiting(Wait::Store));
        call.await
    }

    async fn expired(&self) {
        loop {
            let elapsed = self
                .started_at()
                .map_or(Duration::ZERO, |started_at| self.clock.monotonic().saturating_sub(started_at));
            if elapsed >= self.limit {
                return;
            }
            self.clock.sleep(self.limit - elapsed).await;
        }
    }

    fn started_at(&self) -> MutexGuard<'_, Option<Duration>> {
        self.started_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
