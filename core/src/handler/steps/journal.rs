//! [`Journal`], the state that the steps of one claim share, and the calls through which the flow takes part in it.
//!
//! Invariant: A handler can't succeed after a store failure or a broken rule in a step.
//! Tested by `handler_cannot_mistake_a_store_outage_for_a_declined_payment`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::Steps;
use super::call::doubt::Doubts;
use crate::error::{StoreError, StoreErrorKind};
use crate::flow::Leases;
use crate::handler::{Failure, HeldClaim};
use crate::message::fingerprint::Fingerprint;
use crate::store::step_value::StepState;
use crate::unwind::drop_caught;

/// Every claim has one. It allocates nothing until a step runs.
#[derive(Default)]
pub(crate) struct Journal(Mutex<State>);

#[derive(Default)]
pub(super) struct State {
    /// The renewal table and the lease's index in it, or `None` if steps are not recorded. The weak reference lets the
    /// store close while a handler's task still has its context.
    pub(super) lease: Option<(Weak<Leases>, usize)>,
    /// The monotonic time at which the store's response to the claim had arrived.
    pub(super) claimed_at: Duration,
    pub(super) fingerprint: Option<Fingerprint>,
    /// Lets concurrent steps share one read.
    pub(super) reading: Option<Arc<tokio::sync::Mutex<()>>>,
    /// `None` until the steps have been read.
    pub(super) entries: Option<BTreeMap<String, Entry>>,
    /// Whether a failover may have lost the entries of steps that have run.
    pub(super) may_lack_entries: bool,
    pub(super) revision: u32,
    pub(super) doubts: Option<Box<Doubts>>,
    pub(super) run: RunState,
}

/// The state of the current run. A claim has several runs after a transaction conflict or a failed batch.
#[derive(Default)]
pub(super) struct RunState {
    pub(super) number: u32,
    pub(super) has_ended: bool,
    pub(super) is_rebuilding: bool,
    pub(super) is_in_tx: bool,
    pub(super) calls: BTreeMap<String, Progress>,
    /// The steps whose function was called.
    pub(super) executed: BTreeSet<String>,
    pub(super) fault: Option<Box<Fault>>,
    /// The error of a write that is being retried, or of a call to a step's database if it never returns.
    pub(super) outage: Option<Box<StoreError>>,
}

#[derive(Clone)]
pub(super) struct Entry {
    pub(super) state: StepState,
    pub(super) outer: Vec<String>,
    pub(super) result: Bytes,
    pub(super) is_durable: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    /// The step's function has not started, or has ended.
    Open,
    /// The function is being polled.
    Executing,
    /// The function is waiting, in this task.
    Suspended(Option<tokio::task::Id>),
    /// The handler has received the result.
    Returned,
}

/// An error that is not the step's own. It ends the run's steps.
pub(super) enum Fault {
    Park(String),
    Store(StoreError),
    /// The database of a transactional step is unavailable.
    Database(String),
    /// That database has again failed in a way that the message can cause, which counts as an attempt.
    Recurring(String),
}

impl Fault {
    pub(super) fn to_failure(&self) -> Failure {
        match self {
            Self::Park(reason) => Failure::park(reason.as_str()),
            Self::Store(error) => error.clone().into(),
            Self::Database(cause) => Failure::unavailable(cause.as_str()),
            Self::Recurring(cause) => Failure::retry(cause.as_str()),
        }
    }
}

impl Journal {
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records steps in the store, under the lease at `index`.
    pub(crate) fn enable(&self, leases: &Arc<Leases>, index: usize, fingerprint: Option<Fingerprint>) {
        let mut state = self.lock();
        (state.lease, state.fingerprint) = (Some((Arc::downgrade(leases), index)), fingerprint);
        state.claimed_at = leases.client.clock.monotonic();
    }

    /// Records that any step without a result may have had its effect.
    pub(crate) fn distrust_missing_steps(&self) {
        self.lock().may_lack_entries = true;
    }

    pub(crate) fn fingerprint(&self) -> Option<Fingerprint> {
        self.lock().fingerprint
    }

    /// Starts a run of the handler, and returns its number.
    pub(crate) fn begin_run(&self, is_rebuilding: bool) -> u32 {
        let run = &mut self.lock().run;
        // A broken rule stays, because the new run may skip the step that broke it.
        let fault = run.fault.take().filter(|fault| matches!(**fault, Fault::Park(_)));
        *run = RunState { number: run.number.wrapping_add(1), is_rebuilding, fault, ..RunState::default() };
        run.number
    }

    pub(crate) fn end_run(&self) {
        self.lock().run.has_ended = true;
    }

    /// Returns the failure that replaces the handler's own, so that it can't mistake an outage for a declined payment.
    pub(crate) fn fault(&self) -> Option<Failure> {
        self.lock().run.fault.as_deref().map(Fault::to_failure)
    }

    /// Replaces the end of a run with its fault, even if the handler has dropped the step's error or panicked on it. A
    /// success would complete the message without the steps that were refused.
    pub(crate) fn overrule<T, Panic>(&self, end: &mut Option<Result<Result<T, Failure>, Panic>>) {
        if let Some(fault) = self.fault() {
            drop_caught(end.replace(Ok(Err(fault))));
        }
    }

    /// Returns the store's error if a step is waiting to retry its write.
    pub(crate) fn outage(&self) -> Option<StoreError> {
        self.lock().run.outage.as_deref().cloned()
    }

    /// Refuses steps from now on, or fails if one is running.
    pub(crate) fn begin_tx(&self) -> Result<(), StoreError> {
        let run = &mut self.lock().run;
        let Some((name, _)) = run.calls.iter().find(|(_, progress)| **progress != Progress::Returned) else {
            run.is_in_tx = true;
            return Ok(());
        };
        let reason = format!(
            "the transaction can't begin while a step ({name:?}) is running, because a retry would skip the step's \
             writes: begin it after the last step"
        );
        run.fault.get_or_insert_with(|| Box::new(Fault::Park(reason.clone())));
        Err(StoreError::new(StoreErrorKind::Misuse, reason))
    }

    /// Returns whether the caller may be part of a step, and parks the message if so. Another task counts as such,
    /// because the step may have spawned it.
    pub(crate) fn refuses(&self, method: &str) -> bool {
        let run = &mut self.lock().run;
        let Some((name, _)) = run.calls.iter().find(|(_, progress)| match progress {
            Progress::Executing => true,
            Progress::Suspended(task) => *task != tokio::task::try_id(),
            Progress::Open | Progress::Returned => false,
        }) else {
            return false;
        };
        let reason = format!(
            "`{method}` was called while a step ({name:?}) was running, and would be lost if a retry skipped that \
             step: call it after the step"
        );
        run.fault.get_or_insert_with(|| Box::new(Fault::Park(reason)));
        true
    }
}

impl fmt::Debug for Journal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Journal")
    }
}

impl HeldClaim {
    /// Reports unused and unfinished steps, and starts to remove all of them. Call it once the completion is durable.
    pub(crate) fn complete_steps(&self) {
        let state = self.journal.lock();
        let Some(entries) = state.entries.as_ref().filter(|entries| !entries.is_empty()) else { return };
        let unused = entries.iter().filter(|(name, entry)| {
            matches!(entry.state, StepState::Done | StepState::DoneWithoutResult)
                && !state.run.calls.contains_key(*name)
                && entry.outer.iter().all(|outer| state.run.executed.contains(outer))
        });
        let unused: Vec<_> = unused.map(|(name, _)| name.clone()).take(10).collect();
        let started = entries.iter().filter(|(_, entry)| entry.state == StepState::Started);
        let started: Vec<_> = started.map(|(name, _)| name.clone()).take(10).collect();
        drop(state);
        if !started.is_empty() {
            tracing::warn!(
                key = %self.claim.key,
                steps = ?started,
                "the message completed with unfinished at-most-once steps; check whether they had their effect"
            );
        }
        if !unused.is_empty() {
            tracing::warn!(
                key = %self.claim.key,
                steps = ?unused,
                "the results of some steps were not used; if a step was renamed, it has run again"
            );
        }
        // An embedded store finishes on the first poll. Nothing waits for a server.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let mut removal = self.remove_steps();
            if (&mut removal).now_or_never().is_none() {
                runtime.spawn(removal);
            }
        }
    }

    /// Removes the steps of an operation that was ignored or cancelled, even if only an earlier attempt ran any.
    pub(crate) async fn discard_steps(&self) {
        let has_steps = self.journal.lock().entries.as_ref().map(|entries| !entries.is_empty());
        if has_steps.unwrap_or(self.claim.fence != self.claim.generation) {
            self.remove_steps().await;
        }
    }

    fn remove_steps(&self) -> BoxFuture<'static, ()> {
        let leases = self.journal.lock().lease.as_ref().and_then(|(leases, _)| leases.upgrade());
        let key = self.claim.key.clone();
        let fence = self.claim.fence;
        Box::pin(async move {
            let Some(client) = leases.as_ref().map(|leases| &leases.client) else { return };
            let Some(store) = client.store.steps() else { return };
            let removal = store.remove_steps(vec![(key.clone(), fence)]);
            if let Err(error) = client.call(removal, client.call_timeout()).await {
                tracing::debug!(%key, %error, "the steps could not be removed, and are left to the sweep");
            }
        })
    }
}

impl Steps {
    pub(crate) fn journal(&self) -> &Journal {
        &self.held.journal
    }

    /// For adapters: refuses steps until [`end_tx`](Self::end_tx) is called.
    ///
    /// # Errors
    /// When a step is running.
    #[doc(hidden)]
    pub fn begin_tx(&self) -> Result<(), StoreError> {
        self.journal().begin_tx()
    }

    /// For adapters: allows steps again after a rollback.
    #[doc(hidden)]
    pub fn end_tx(&self) {
        self.journal().lock().run.is_in_tx = false;
    }

    /// For adapters: returns the error if the store has failed in this run, or a `Misuse` if the handler is at fault.
    #[doc(hidden)]
    #[must_use]
    pub fn fault(&self) -> Option<StoreError> {
        self.journal().lock().run.fault.as_deref().map(|fault| match fault {
            Fault::Park(reason) | Fault::Recurring(reason) => {
                StoreError::new(StoreErrorKind::Misuse, reason.clone()).without_advice()
            }
            Fault::Store(error) => error.clone(),
            Fault::Database(cause) => {
                StoreError::new(StoreErrorKind::Unavailable, cause.clone()).without_advice()
            }
        })
    }
}
