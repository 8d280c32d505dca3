//! Enforces the time limit of one run of a handler.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use super::{Context, provisional};
use crate::activity::{Activity, Wait};
use crate::claim::Claim;
use crate::clock::{Clock, SystemClock, timeout};
use crate::error::{StoreError, StoreErrorKind, timeout_error};
use crate::store::transactional::TransactionalStore;
use crate::store::tx_capacity::{TxShare, TxSlot};

/// The timer of one run. It pauses while the handler waits for its transaction, because waiting for a connection
/// is not the message's fault.
pub struct AttemptTimer<'a> {
    clock: &'a dyn Clock,
    limit: Duration,
    /// When the measurement started; `None` while waiting for a transaction.
    started_at: Mutex<Option<Duration>>,
    activity: Option<&'a Activity>,
    share: Option<&'a TxShare>,
    slot: OnceLock<TxSlot>,
    /// Set if the handler starts with its transaction. Returns whether flow control holds it back.
    holds_back: Option<&'a (dyn Fn() -> bool + Sync)>,
    is_held_back: AtomicBool,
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
            share: None,
            slot: OnceLock::new(),
            holds_back: None,
            is_held_back: AtomicBool::new(false),
        }
    }

    /// Reports a long wait for a transaction to `activity` as a stall.
    pub(crate) const fn reporting_to(mut self, activity: &'a Activity) -> Self {
        self.activity = Some(activity);
        self
    }

    /// Passes on what the start of the run has acquired. Without a `slot`, a transaction takes one for `share`.
    pub(crate) fn with_slot(
        mut self,
        slot: Option<TxSlot>,
        share: &'a TxShare,
        holds_back: &'a (dyn Fn() -> bool + Sync),
    ) -> Self {
        self.share = Some(share);
        if let Some(slot) = slot {
            (self.slot, self.holds_back) = (slot.into(), Some(holds_back));
        }
        self
    }

    /// Returns whether the run ended before its handler started.
    pub(crate) fn is_held_back(&self) -> bool {
        self.is_held_back.load(Ordering::Relaxed)
    }

    pub(crate) fn into_slot(self) -> Option<TxSlot> {
        self.slot.into_inner()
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
        if let (None, Some(capacity), Some(share)) = (self.slot.get(), store.tx_capacity(), self.share) {
            let mut slot = capacity.request(share);
            let activity = self.activity.filter(|_| !slot.is_granted());
            let _waiting = activity.map(|activity| activity.waiting(Wait::Connection));
            slot.granted().await;
            self.slot.get_or_init(|| slot);
        }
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
        // Even a handler with a slot waits in the pool if the rest of the program holds the connections.
        if self.holds_back.is_some_and(|holds_back| holds_back()) {
            self.is_held_back.store(true, Ordering::Relaxed);
            let reason =
                "the handler did not start, because its worker is paused or its circuit breaker is open";
            return Err(StoreError::new(StoreErrorKind::Unavailable, reason).without_advice());
        }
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
