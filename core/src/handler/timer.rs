//! Enforces the time limit of one run of a handler.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::{Context, provisional};
use crate::activity::{Activity, Wait};
use crate::claim::Claim;
use crate::clock::{Clock, SystemClock, timeout};
use crate::error::{StoreError, timeout_error};
use crate::store::transactional::TransactionalStore;

/// The timer of one run. It pauses while the handler waits for its transaction, because waiting for a connection
/// is not the message's fault.
#[derive(Debug)]
pub struct AttemptTimer<'a> {
    clock: &'a dyn Clock,
    limit: Duration,
    /// When the measurement started; `None` while waiting for a transaction.
    started_at: Mutex<Option<Duration>>,
    activity: Option<&'a Activity>,
}

impl<'a> AttemptTimer<'a> {
    pub(crate) const fn new(clock: &'a dyn Clock, limit: Duration, started_at: Duration) -> Self {
        Self { clock, limit, started_at: Mutex::new(Some(started_at)), activity: None }
    }

    /// Reports a long wait for a transaction to `activity` as a stall.
    pub(crate) const fn reporting_to(mut self, activity: &'a Activity) -> Self {
        self.activity = Some(activity);
        self
    }

    /// Returns a timer that never expires.
    #[must_use]
    pub const fn none() -> Self {
        Self::new(&SystemClock, Duration::MAX, Duration::ZERO)
    }

    /// Awaits `run`, and returns `None` if the time limit is exceeded first.
    pub(crate) async fn run<F: Future>(&self, run: F) -> Option<F::Output> {
        tokio::select! {
            biased;
            output = run => Some(output),
            () = self.expired() => None,
        }
    }

    /// Begins a transaction for `contexts`, the first of which has `claim`, and pauses the timer meanwhile.
    pub(super) async fn begin<S: TransactionalStore>(
        &self,
        store: &S,
        claim: &Claim,
        contexts: &[Context],
    ) -> Result<S::Tx, StoreError> {
        let started_at = self.started_at().take();
        let elapsed = started_at.map_or(Duration::ZERO, |at| self.clock.monotonic().saturating_sub(at));
        let _waiting = self.activity.map(|activity| activity.waiting(Wait::Transaction));
        let deadline = self.limit.max(claim.rules.lease);
        let begin = async {
            if let Some(series) = contexts.first().and_then(|first| first.held().series()) {
                return provisional::begin(store, series, contexts, self.limit).await;
            }
            let others: Vec<_> = contexts.iter().skip(1).map(Context::claim).collect();
            store.begin_for_many(claim, &others, self.limit).await
        };
        let begun = timeout(self.clock, deadline, begin).await;
        *self.started_at() = Some(self.clock.monotonic().saturating_sub(elapsed));
        begun.unwrap_or_else(|| Err(timeout_error(deadline)))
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
