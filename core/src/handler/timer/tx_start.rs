//! Begins the transaction of a run: gets a connection, and checks that the message may still run after that wait.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;

use super::AttemptTimer;
use crate::activity::Wait;
use crate::claim::Claim;
use crate::clock::timeout;
use crate::error::{StoreError, StoreErrorKind, timeout_error};
use crate::handler::{Context, provisional};
use crate::store::transactional::TransactionalStore;
use crate::store::tx_capacity::{TxCapacity, TxSlot};

/// Why a run may not begin its transaction. No attempt is counted.
#[derive(Clone, Debug)]
pub(crate) enum Hold {
    /// The message needs a new admission.
    Readmit,
    /// The message must wait for this long.
    Postpone(Duration),
    /// A request got no connection in time.
    TimedOut(StoreError),
    /// A message of the run has expired, and must be dead-lettered.
    Expired,
}

/// The flow control of a run that is about to begin its transaction.
#[async_trait]
pub(crate) trait TxGate: Sync {
    /// Returns whether a pause or an open breaker holds the message back.
    fn holds_back(&self) -> bool;

    /// Checks that no failover has put lost messages before these.
    fn check_server(&self, contexts: &[Context]) -> Result<(), Hold>;

    /// Applies the policy for expired messages.
    fn check_expiry(&self, contexts: &[Context]) -> Result<(), Hold>;

    /// Waits for a slot. `has_started` says whether a part of the handler has already run.
    async fn acquire(&self, capacity: &TxCapacity, has_started: bool) -> Result<TxSlot, Hold>;
}

/// What a run needs to begin its transaction, and what came of that.
pub(super) struct TxStart<'a> {
    /// `None` for a run without flow control.
    gate: Option<&'a dyn TxGate>,
    /// The run's permission to hold a connection.
    slot: OnceLock<TxSlot>,
    /// Whether a part of the handler has run before the transaction.
    has_started: AtomicBool,
    /// Why the run was denied its transaction.
    hold: OnceLock<Hold>,
}

impl TxStart<'_> {
    pub(super) const fn new() -> Self {
        Self { gate: None, slot: OnceLock::new(), has_started: AtomicBool::new(false), hold: OnceLock::new() }
    }
}

impl<'a> AttemptTimer<'a> {
    /// Passes on what the start of the run has acquired. Without a `slot`, a transaction gets one from `gate`.
    pub(crate) fn with_slot(mut self, slot: Option<TxSlot>, gate: &'a dyn TxGate) -> Self {
        self.tx_start.slot = match slot {
            Some(slot) => OnceLock::from(slot),
            None => OnceLock::new(),
        };
        self.tx_start.gate = Some(gate);
        self
    }

    /// Records that the handler starts before its transaction, so that a pause or a shutdown lets it finish.
    pub fn mark_started(&self) {
        self.tx_start.has_started.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_started(&self) -> bool {
        self.tx_start.has_started.load(Ordering::Relaxed)
    }

    /// Returns why the run was denied its transaction. This overrides its result, which middleware can replace.
    pub(crate) fn hold(&self) -> Option<Hold> {
        self.tx_start.hold.get().cloned()
    }

    pub(crate) fn slot(&self) -> Option<&TxSlot> {
        self.tx_start.slot.get()
    }

    pub(crate) fn into_slot(self) -> Option<TxSlot> {
        self.tx_start.slot.into_inner()
    }

    /// Begins a transaction for `contexts`, the first of which has `claim`, and pauses the timer meanwhile.
    pub(in crate::handler) async fn begin<S: TransactionalStore>(
        &self,
        store: &S,
        claim: &Claim,
        contexts: &[Context],
    ) -> Result<S::Tx, StoreError> {
        for context in contexts {
            context.held().journal.begin_tx()?;
        }
        let elapsed = self.pause();

        // 1. Get a slot, unless the run already has one.
        if let Err(hold) = self.acquire_slot(store).await {
            return Err(self.deny(hold, elapsed));
        }
        if let Some(slot) = self.slot() {
            let started_at = self.clock.monotonic().saturating_sub(elapsed);
            slot.record_run(claim, started_at, self.limit);
        }

        // 2. Get a connection from the pool, and begin.
        let _waiting = self.activity.map(|activity| activity.waiting(Wait::Transaction));
        let max_wait = self.limit.max(claim.rules.lease);
        let begun = timeout(self.clock, max_wait, begin_in_store(store, claim, contexts, self.limit)).await;
        let has_transaction = matches!(begun, Some(Ok(_)));
        if has_transaction && let Some(slot) = self.slot() {
            slot.record_transaction();
        }

        // 3. Check the message again, because even a run with a slot waits if the rest of the program holds the pool.
        if let Err(hold) = self.check_after_wait(contexts, has_transaction) {
            return Err(self.deny(hold, elapsed));
        }
        self.resume(elapsed);
        begun.unwrap_or_else(|| Err(timeout_error(max_wait)))
    }

    /// Waits for a slot, if the run has none and the store limits its transactions.
    async fn acquire_slot<S: TransactionalStore>(&self, store: &S) -> Result<(), Hold> {
        if self.slot().is_some() {
            return Ok(());
        }
        let Some(capacity) = store.tx_capacity() else { return Ok(()) };
        let Some(gate) = self.tx_start.gate else { return Ok(()) };
        let slot = gate.acquire(capacity, self.has_started()).await?;
        self.tx_start.slot.get_or_init(|| slot);
        Ok(())
    }

    /// Holds back a message that was paused or has expired while it waited. Only a failover also holds back a
    /// handler that has started.
    fn check_after_wait(&self, contexts: &[Context], has_transaction: bool) -> Result<(), Hold> {
        let Some(gate) = self.tx_start.gate else { return Ok(()) };
        gate.check_server(contexts)?;
        if self.has_started() {
            return Ok(());
        }
        if self.slot().is_some() && gate.holds_back() {
            return Err(Hold::Readmit);
        }
        if has_transaction { gate.check_expiry(contexts) } else { Ok(()) }
    }

    /// Records why the run gets no transaction, resumes the timer, and returns the error that ends the run.
    fn deny(&self, hold: Hold, elapsed: Duration) -> StoreError {
        self.resume(elapsed);
        // If the run was denied before, the first reason stays.
        self.tx_start.hold.get_or_init(|| hold);
        let reason = "the message was held back before its transaction, and no attempt is counted";
        StoreError::new(StoreErrorKind::Unavailable, reason).without_advice()
    }
}

/// Begins the kind of transaction that the claims of `contexts` need. The first context has `claim`.
async fn begin_in_store<S: TransactionalStore>(
    store: &S,
    claim: &Claim,
    contexts: &[Context],
    time_limit: Duration,
) -> Result<S::Tx, StoreError> {
    let is_provisional = contexts.first().is_some_and(|first| first.held().provisional.is_some());
    if is_provisional {
        return provisional::begin(store, contexts, time_limit).await;
    }
    let other_claims: Vec<_> = contexts.iter().skip(1).map(Context::claim).collect();
    store.begin_for_many(claim, &other_claims, time_limit).await
}
