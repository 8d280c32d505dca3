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

    /// Applies the policy for expired messages.
    fn check_expiry(&self, contexts: &[Context]) -> Result<(), Hold>;

    /// Waits for a slot. `has_started` says whether a part of the handler has already run.
    async fn acquire(&self, capacity: &TxCapacity, has_started: bool) -> Result<TxSlot, Hold>;
}

/// What a run needs to begin its transaction, and what came of that.
pub(super) struct TxStart<'a> {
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
        self.tx_start.slot = slot.map(OnceLock::from).unwrap_or_default();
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
        contexts.iter().try_for_each(|context| context.held().journal.begin_tx())?;
        let elapsed = self.pause();
        let deny = |hold| {
            self.resume(elapsed);
            self.tx_start.hold.get_or_init(|| hold);
            let reason = "the message was held back before its transaction, and no attempt is counted";
            StoreError::new(StoreErrorKind::Unavailable, reason).without_advice()
        };

        // 1. Get a slot, unless the run already has one.
        if self.slot().is_none()
            && let Some(capacity) = store.tx_capacity()
            && let Some(gate) = self.tx_start.gate
        {
            let slot = gate.acquire(capacity, self.has_started()).await.map_err(deny)?;
            self.tx_start.slot.get_or_init(|| slot);
        }
        if let Some(slot) = self.slot() {
            slot.record_run(&claim.key, self.clock.monotonic().saturating_sub(elapsed), self.limit);
        }

        // 2. Get a connection from the pool, and begin.
        let _waiting = self.activity.map(|activity| activity.waiting(Wait::Transaction));
        let deadline = self.limit.max(claim.rules.lease);
        let begin = async {
            if contexts.first().is_some_and(|first| first.held().provisional.is_some()) {
                return provisional::begin(store, contexts, self.limit).await;
            }
            let others: Vec<_> = contexts.iter().skip(1).map(Context::claim).collect();
            store.begin_for_many(claim, &others, self.limit).await
        };
        let begun = timeout(self.clock, deadline, begin).await;

        // 3. Check the message again, because even a run with a slot waits if the rest of the program holds the pool.
        let has_transaction = matches!(begun, Some(Ok(_)));
        if has_transaction && let Some(slot) = self.slot() {
            slot.record_transaction();
        }
        self.check_after_wait(contexts, has_transaction).map_err(deny)?;
        self.resume(elapsed);
        begun.unwrap_or_else(|| Err(timeout_error(deadline)))
    }

    /// Holds back a message that was paused or has expired while it waited. A handler that has started may finish.
    fn check_after_wait(&self, contexts: &[Context], has_transaction: bool) -> Result<(), Hold> {
        let Some(gate) = self.tx_start.gate else { return Ok(()) };
        if self.has_started() {
            return Ok(());
        }
        if self.slot().is_some() && gate.holds_back() {
            return Err(Hold::Readmit);
        }
        if has_transaction { gate.check_expiry(contexts) } else { Ok(()) }
    }
}
