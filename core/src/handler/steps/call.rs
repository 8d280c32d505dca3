//! [`Call`], one use of a step: its checks, and its reads and writes. Nothing here is generic, and the futures are
//! boxed, so that each step adds little to a handler's size and compile time.
//!
//! Invariant: A step's result is durable before the handler receives it.
//! Tested by `next_step_waits_until_the_result_is_stored`.

pub(super) mod doubt;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use self::doubt::CallDoubts;
use super::encode::Encoded;
use super::journal::{Entry, Fault, Progress, RunState};
use super::transaction::IN_TRANSACTION;
use super::{Step, StepError, Steps};
use crate::clock::jittered;
use crate::error::{StoreError, StoreErrorKind};
use crate::flow::Leases;
use crate::handler::{Failure, FailureKind};
use crate::logs::repeats::log_repeated;
use crate::policy::Backoff;
use crate::store::step_value::{StepState, StepValue, first_revision};
use crate::store::steps::{StepStore, StepWrite};

const MAX_NAME_LEN: usize = 255;
pub(super) const MAX_RESULT_BYTES: usize = 256 << 10;
const MAX_TOTAL_BYTES: usize = 4 << 20;
const MAX_STEPS: usize = 1000;
pub(crate) const KEY_LEN: usize = 32;
const WRITE_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(20), Duration::from_secs(1));
/// For how many leases a write is retried while renewals succeed. Some work has no time limit that would end it.
const MAX_WRITE_LEASES: u32 = 10;

type Pending<'a, T = ()> = BoxFuture<'a, Result<T, StepError>>;

pub(super) struct Call<'a> {
    steps: &'a Steps,
    pub(super) name: &'a str,
    /// Whether this call has reserved its name, and frees it when dropped.
    holds_name: bool,
    entry: Option<Entry>,
    has_recorded_start: bool,
    /// Set if the call can leave a doubt.
    doubts: Option<CallDoubts>,
}

impl<'a> Call<'a> {
    /// Reserves `name`, and looks up what is recorded for it.
    pub(super) fn open(steps: &'a Steps, name: &'a str) -> Pending<'a, Self> {
        Box::pin(async move {
            let mut call = Self::reserve(steps, name)?;
            call.load().await?;
            Ok(call)
        })
    }

    /// The first half of [`open`](Self::open), which does not call the store.
    pub(super) fn reserve(steps: &'a Steps, name: &'a str) -> Result<Self, StepError> {
        let mut call =
            Self { steps, name, holds_name: false, entry: None, has_recorded_start: false, doubts: None };
        call.reserve_name()?;
        Ok(call)
    }

    /// The second half of [`open`](Self::open).
    pub(super) async fn load(&mut self) -> Result<(), StepError> {
        self.read().await?;
        self.entry = self.look_up()?;
        // An earlier call under this claim was dropped during its write.
        if let Some(entry) = self.entry.clone().filter(|entry| !entry.is_durable) {
            self.write(entry.state, entry.result).await?;
        }
        Ok(())
    }

    fn reserve_name(&mut self) -> Result<(), StepError> {
        self.check_run()?;
        let name = self.name;
        let is_provisional = self.steps.held.provisional.is_some();
        if name.is_empty() || name.len() > MAX_NAME_LEN || name.contains(char::is_control) {
            return Err(self.fail(Fault::Park(format!(
                "the name of a step must have 1 to {MAX_NAME_LEN} bytes and no control characters, but it has {} bytes \
                 and starts with {:?}",
                name.len(),
                name.chars().take(40).collect::<String>()
            ))));
        }
        let problem = self.with_run(|run| {
            Some(if run.is_in_tx || is_provisional {
                "can't run in a transaction: run it before the transaction begins, for example in `prepare`"
            } else if IN_TRANSACTION.try_get().is_ok() {
                "can't run inside a transactional step, whose rollback it would survive: run it before or after that step"
            } else if run.is_rebuilding {
                "would repeat its effect in a rebuild: skip it if `Context::is_rebuilding` is true. If it writes the \
                 projection, make those writes instead in a transaction of your own that also inserts the message ID \
                 under a unique key, as the guide \"Rebuilding a projection\" shows. Then redrive the message"
            } else if run.calls.contains_key(name) {
                "has a name that was already used in this attempt: in a loop, add the item's ID to the name"
            } else {
                run.calls.insert(name.to_owned(), Progress::Open);
                return None;
            })
        });
        problem.flatten().map_or(Ok(()), |problem| Err(self.park(problem)))?;
        self.holds_name = true;
        Ok(())
    }

    /// Reads the key's steps, once for each claim.
    async fn read(&self) -> Result<(), StepError> {
        let journal = self.steps.journal();
        let reading = Arc::clone(journal.lock().reading.get_or_insert_default());
        let _reading = reading.lock().await;
        self.check_run()?;
        if journal.lock().entries.is_some() {
            return Ok(());
        }
        let Some(leases) = self.leases()? else { return Ok(()) };
        let client = &leases.client;
        let read = self.store(&leases)?.read_steps(&self.steps.held.claim.key);
        let stored = client.call(read, client.call_timeout()).await.map_err(|error| match error.kind() {
            StoreErrorKind::Undecodable => self.park(&format!("can't be read: {error}")),
            _ => self.fail(Fault::Store(error)),
        })?;
        let own = journal.fingerprint();
        let mut entries = BTreeMap::new();
        for step in &stored {
            let park = |problem| self.fail(Fault::Park(format!("the step {:?} {problem}", step.name)));
            let Some(StepValue { state, fingerprint, outer, result }) = StepValue::decode(&step.value) else {
                return Err(park(
                    "is stored in an unknown format: upgrade this worker, and redrive the message",
                ));
            };
            let is_other_content = own.zip(fingerprint).is_some_and(|(own, old)| old.contradicts(&own));
            if is_other_content && state != StepState::Failed {
                return Err(park(
                    "ran for a message with the same ID but different content: use a new ID, or remove the steps with \
                     `einmal forget`, after which all of them run again",
                ));
            }
            // If the ID has expired and is used again, a doubt is about another operation.
            let result = if is_other_content { Bytes::new() } else { result };
            entries.insert(step.name.clone(), Entry { state, outer, result, is_durable: true });
        }
        let mut state = journal.lock();
        state.entries = Some(entries);
        state.revision = state.revision.max(first_revision(&self.steps.held.claim));
        state.load_doubts(&self.steps.held.claim, &stored);
        Ok(())
    }

    /// Returns the step's entry. For a new step, it checks the limits, because a result can't be refused afterwards.
    fn look_up(&self) -> Result<Option<Entry>, StepError> {
        let state = self.steps.journal().lock();
        let Some(entries) = &state.entries else { return Ok(None) };
        if let Some(entry) = entries.get(self.name) {
            return Ok(Some(entry.clone()));
        }
        let is_new = |(name, progress): &(&String, &Progress)| {
            **progress != Progress::Returned && !entries.contains_key(*name)
        };
        let count = entries.len() + state.run.calls.iter().filter(is_new).count();
        let bytes: usize = entries.values().map(|entry| entry.result.len()).sum();
        drop(state);
        if count > MAX_STEPS || bytes >= MAX_TOTAL_BYTES {
            return Err(self.park(
                "did not run, because a message can have at most 1,000 steps and 4 MiB of results: split the work into jobs",
            ));
        }
        Ok(None)
    }

    fn state(&self) -> Option<StepState> {
        self.entry.as_ref().map(|entry| entry.state)
    }

    pub(super) const fn is_new(&self) -> bool {
        self.entry.is_none()
    }

    pub(super) fn is_done(&self) -> bool {
        matches!(self.state(), Some(StepState::Done | StepState::DoneWithoutResult))
    }

    pub(super) fn was_interrupted(&self) -> bool {
        self.state() == Some(StepState::Started)
    }

    /// Like [`was_interrupted`](Self::was_interrupted), but includes a doubt from when the step was repeatable.
    pub(super) fn may_have_happened(&self) -> bool {
        self.was_interrupted() || (!self.is_done() && self.known_doubt().is_some())
    }

    /// Stores the start that a failover may have lost. A redrive and an operator then find it as after a crash.
    pub(super) fn restore_lost_start(&mut self) -> Pending<'_> {
        Box::pin(async move {
            if self.may_be_lost() && !self.is_done() && !self.may_have_happened() {
                self.check_run()?;
                self.write(StepState::Started, Bytes::new()).await?;
            }
            Ok(())
        })
    }

    fn may_be_lost(&self) -> bool {
        self.steps.journal().lock().may_lack_entries
    }

    /// Returns what an interrupted step has stored with its start.
    pub(super) fn stored_start(&self) -> Option<Bytes> {
        self.entry.as_ref().filter(|_| self.was_interrupted()).map(|entry| entry.result.clone())
    }

    /// Returns what is stored with the step's state.
    pub(super) fn stored(&self) -> &[u8] {
        self.entry.as_ref().map_or(&[], |entry| &entry.result)
    }

    /// Returns the argument for the user's function, if that may still start.
    pub(super) fn step(&self) -> Result<Step, StepError> {
        // A step whose start is stored would be parked if it stopped because of another step.
        if !self.has_recorded_start {
            self.check_run()?;
        }
        // A process that was suspended can get here before its renewal task notices that the lease has expired.
        let lease = self.steps.journal().lock().lease.clone();
        if lease.is_some_and(|(leases, index)| {
            leases.upgrade().and_then(|leases| leases.remaining(index)).is_none()
        }) {
            return Err(self.lose_lease("expired"));
        }
        let key = self.steps.held.claim.key.downstream_key(self.name, KEY_LEN);
        Ok(Step { key: key.map_err(|error| StepError::new(error.into()))?, flags: Arc::default() })
    }

    pub(super) fn mark_executed(&self) {
        self.with_run(|run| run.executed.insert(self.name.to_owned()));
    }

    pub(super) fn enter(&self) {
        self.set_progress(Progress::Executing);
    }

    pub(super) fn leave(&self, has_ended: bool) {
        self.set_progress(if has_ended {
            Progress::Open
        } else {
            Progress::Suspended(tokio::task::try_id())
        });
    }

    fn set_progress(&self, progress: Progress) {
        self.with_run(|run| run.calls.get_mut(self.name).into_iter().for_each(|old| *old = progress));
    }

    /// Stores that the step starts, unless it is done.
    pub(super) fn record_start(&mut self) -> Pending<'_> {
        Box::pin(async move {
            if !self.is_done() {
                self.check_run()?;
                self.write(StepState::Started, Bytes::new()).await?;
                self.has_recorded_start = true;
            }
            Ok(())
        })
    }

    pub(super) fn record_result(&mut self, json: Encoded) -> Pending<'_> {
        Box::pin(async move {
            self.steps.journal().lock().note_success();
            let is_recorded = self.steps.journal().lock().lease.is_some();
            let problem = match json {
                Ok(json) if json.len() <= MAX_RESULT_BYTES || !is_recorded => {
                    return self.write(StepState::Done, json.into()).await;
                }
                Ok(json) => {
                    format!("is too large ({} bytes, and the limit is {MAX_RESULT_BYTES})", json.len())
                }
                Err(problem) => problem.to_owned(),
            };
            self.write(StepState::DoneWithoutResult, Bytes::new()).await?;
            Err(self.missing_result(&problem))
        })
    }

    /// Stores the doubt that `error` leaves, or withdraws the stored start if the step is known to have had no effect.
    pub(super) fn record_failure(&mut self, step: &Step, error: &StepError) -> Pending<'_> {
        let allows_retry = step.flags.allows_retry.load(Ordering::Relaxed);
        if self.doubts.is_some() {
            return self.record_doubt(error, allows_retry);
        }
        let may_retry = self.has_recorded_start && allows_retry;
        Box::pin(
            async move { if may_retry { self.write(StepState::Failed, Bytes::new()).await } else { Ok(()) } },
        )
    }

    /// Returns the JSON of a step that is done. A result that `is_unit` ignores what was stored.
    pub(super) fn result(&mut self, is_unit: bool) -> Result<Bytes, StepError> {
        self.check_run()?;
        self.set_progress(Progress::Returned);
        self.holds_name = false;
        match self.entry.take() {
            _ if is_unit => Ok(Bytes::from_static(b"null")),
            Some(Entry { state: StepState::Done, result, .. }) => Ok(result),
            _ => Err(self.missing_result("was too large or could not be serialized")),
        }
    }

    pub(super) async fn write(&mut self, state: StepState, result: Bytes) -> Result<(), StepError> {
        let outer: Vec<_> = self
            .with_run(|run| {
                let executing = run.calls.iter().filter(|(_, progress)| **progress == Progress::Executing);
                executing.map(|(name, _)| name.clone()).collect()
            })
            .unwrap_or_default();
        let entry = Entry { state, outer: outer.clone(), result: result.clone(), is_durable: false };
        self.entry = Some(entry.clone());
        let Some(leases) = self.leases()? else { return Ok(()) };
        let request = {
            let mut journal = self.steps.journal().lock();
            // A later run of this claim may already have used another result.
            if journal.run.number != self.steps.run {
                return Err(ended());
            }
            journal.entries.get_or_insert_default().insert(self.name.to_owned(), entry);
            journal.revision = journal.revision.saturating_add(1);
            let value = StepValue { state, fingerprint: journal.fingerprint, outer, result }.encode();
            StepWrite { name: self.name.to_owned(), revision: journal.revision, value }
        };
        self.send(&leases, request).await?;
        let journal = &mut *self.steps.journal().lock();
        if journal.run.number == self.steps.run
            && let Some(entry) = journal.entries.as_mut().and_then(|entries| entries.get_mut(self.name))
        {
            (entry.is_durable, journal.run.outage) = (true, None);
        }
        Ok(())
    }

    /// Retries the write during an outage, because giving up would repeat the step's effect.
    async fn send(&self, leases: &Leases, request: StepWrite) -> Result<(), StepError> {
        let client = &leases.client;
        let held = &self.steps.held;
        let store = self.store(leases)?;
        let deadline = client.clock.monotonic().saturating_add(client.lease.saturating_mul(MAX_WRITE_LEASES));
        let mut pause = WRITE_BACKOFF.initial;
        loop {
            let error = match client
                .call(store.write_step(&held.claim, request.clone()), client.call_timeout())
                .await
            {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(refusal)) => {
                    drop(client.count_refusal(refusal));
                    return Err(self.lose_lease(&refusal.to_string()));
                }
                Err(error) => error,
            };
            if !error.is_retryable() && !error.is_fatal() && self.is_done() {
                return Err(self.park(&format!("has run, but the store refused its result: {error}")));
            }
            if !error.is_retryable() || held.lost.is_raised() || client.clock.monotonic() >= deadline {
                return Err(self.fail(Fault::Store(error)));
            }
            if pause == WRITE_BACKOFF.initial {
                log_repeated!(warn, client.repeats, error;
                    key = %held.claim.key, step = self.name, %error, "a step could not be stored; retrying the write");
            }
            self.with_run(|run| run.outage = Some(Box::new(error)));
            client.clock.sleep(jittered(&*client.clock, pause, 0.5..1.0)).await;
            pause = WRITE_BACKOFF.after(pause);
        }
    }

    /// Returns `None` if steps are not recorded.
    pub(super) fn leases(&self) -> Result<Option<Arc<Leases>>, StepError> {
        let state = self.steps.journal().lock();
        state.lease.as_ref().map(|(leases, _)| leases.upgrade().ok_or_else(ended)).transpose()
    }

    fn store<'s>(&self, leases: &'s Leases) -> Result<&'s dyn StepStore, StepError> {
        leases.client.store.steps().ok_or_else(|| {
            let message = format!(
                "the step {:?} did not run, because the store ({}) does not support steps: implement \
                 `DedupStore::steps`, or forward it if the store wraps another",
                self.name,
                leases.client.store.capabilities().name
            );
            self.fail(Fault::Store(StoreError::new(StoreErrorKind::Misuse, message)))
        })
    }

    /// Applies `change` to the state of this call's run, unless that run has ended.
    fn with_run<T>(&self, change: impl FnOnce(&mut RunState) -> T) -> Option<T> {
        let run = &mut self.steps.journal().lock().run;
        (run.number == self.steps.run && !run.has_ended).then(|| change(run))
    }

    fn check_run(&self) -> Result<(), StepError> {
        let fault = self.with_run(|run| run.fault.as_deref().map(Fault::to_failure)).ok_or_else(ended)?;
        fault.map_or(Ok(()), |failure| Err(StepError::new(failure)))
    }

    pub(super) fn fail(&self, fault: Fault) -> StepError {
        let error = StepError::new(fault.to_failure());
        self.with_run(|run| {
            run.fault.get_or_insert_with(|| Box::new(fault));
        });
        error
    }

    pub(super) fn park(&self, problem: &str) -> StepError {
        self.fail(Fault::Park(format!("the step {:?} {problem}", self.name)))
    }

    fn lose_lease(&self, reason: &str) -> StepError {
        let message = format!("the lease was lost at the step {:?} ({reason})", self.name);
        tracing::warn!(key = %self.steps.held.claim.key, "{message}");
        self.steps.held.lost.raise();
        self.fail(Fault::Store(StoreError::new(StoreErrorKind::Unavailable, message)))
    }

    /// Logs an error of the user's function, which the handler may drop. The warning is left to the flow.
    pub(super) fn own_error(&self, failure: Failure) -> StepError {
        if matches!(failure.kind, FailureKind::Retry(_) | FailureKind::Reject(_) | FailureKind::Park(_)) {
            let cause = failure.chain().as_ref().map(ToString::to_string);
            tracing::info!(key = %self.steps.held.claim.key, step = self.name, cause, "a step failed");
        }
        StepError::new(failure)
    }

    /// Quotes no earlier error, because a later attempt may have had its effect without storing one.
    pub(super) fn unknown_effect(&self) -> StepError {
        let cause = match self.may_be_lost() {
            true => "has probably run, like any later step, before a failover lost its record",
            false => "was interrupted or failed",
        };
        self.park(&format!(
            "{cause}, and must not repeat: if it had no effect, run `einmal force` for this ID and redrive; if it had, \
             run `einmal complete-step`, or deploy a `run_or_recover` check and redrive without `force`"
        ))
    }

    fn missing_result(&self, problem: &str) -> StepError {
        self.park(&format!(
            "has run, but its result {problem}: make the step return `()` and redrive the message, or run all steps \
             again with `einmal forget`"
        ))
    }

    /// Omits the text of `error`, which can quote the result.
    pub(super) fn undecodable(&self, error: &serde_json::Error, type_name: &str) -> StepError {
        self.park(&format!(
            "has run, but its result can't be decoded as `{type_name}` (at byte {}): make that type accept the stored \
             JSON, or repeat `einmal complete-step` if that has stored it, and redrive the message",
            error.column()
        ))
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        if self.holds_name {
            self.with_run(|run| run.calls.remove(self.name));
        }
    }
}

fn ended() -> StepError {
    StepError::new(Failure::retry(
        "the handler has ended, so its steps can't run: await them before it returns",
    ))
}
