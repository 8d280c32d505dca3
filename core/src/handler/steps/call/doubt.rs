//! Doubts: the calls of [`Steps::run`] whose effect is unknown. The step's key makes another call safe only for as long
//! as the provider remembers it, so a doubt is stored with its date, in a `Failed` entry.
//!
//! A process that is killed stores nothing, so its claim uses one of two methods:
//!
//! - Soon after the first attempt, a call costs no write. An attempt that learns of an interruption puts the next
//!   unfinished steps in doubt since the first attempt.
//! - Later, that date would be far too early. From then on, and after an interruption, every call is [recorded in
//!   advance](RECORDS_CALLS), and its doubt is withdrawn if the provider refuses it.
//!
//! A call that this process interrupts, as in a shutdown, a timeout or a panic, is recorded before its claim ends.
//!
//! Invariant: A step is not called again once it has been in doubt for longer than the key's lifetime.
//! Tested by `interrupted_call_is_repeated_only_within_the_lifetime_of_its_key`.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

use super::{Call, Pending};
use crate::claim::Claim;
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::flow::Leases;
use crate::handler::steps::journal::{Entry, Fault, State};
use crate::handler::steps::transaction::store_time;
use crate::handler::{FailureKind, HeldClaim, Step, StepError, Steps};
use crate::store::queued_entry::EntryKind;
use crate::store::step_value::{Doubt, OLD_DOUBT, RECORDS_CALLS, StepState, StepValue};
use crate::store::steps::{StepWrite, StoredStep};

/// Calls cost no write during the first of this many parts of the key's lifetime, which is about an hour by default.
const LIFETIME_PARTS: u32 = 24;

/// What one claim knows about doubts, apart from its entries.
#[derive(Default)]
pub(in crate::handler::steps) struct Doubts {
    /// Whether an interrupted attempt may have been in any step that is opened now. That ends when a step succeeds,
    /// because the interrupted attempt had not got past that step.
    follows_interruption: bool,
    dates: Option<Dates>,
    /// The latest call of each step.
    calls: BTreeMap<String, SentCall>,
}

/// Times by the store's clock, which includes the downtime of an embedded store.
#[derive(Clone, Copy)]
struct Dates {
    first_attempt: Timestamp,
    now: Timestamp,
    /// The monotonic time that corresponds to `now`.
    read_at: Duration,
}

/// The doubt from before a call, and the doubt that the call itself would leave.
#[derive(Clone, Copy)]
pub(super) struct CallDoubts {
    earlier: Option<Doubt>,
    own: Doubt,
}

struct SentCall {
    doubts: CallDoubts,
    step: Step,
    is_refused: bool,
}

impl SentCall {
    fn doubt(&self) -> Option<Doubt> {
        let leaves_doubt = !self.is_refused && self.step.flags.has_read_key.load(Ordering::Relaxed);
        self.doubts.earlier.or(leaves_doubt.then_some(self.doubts.own))
    }
}

impl Entry {
    pub(super) fn doubt(&self) -> Option<Doubt> {
        Doubt::decode(self.state, &self.result)
    }
}

impl State {
    /// Finds out whether the `stored` steps account for the interruptions of `claim`.
    pub(super) fn load_doubts(&mut self, claim: &Claim, stored: &[StoredStep]) {
        let were_recorded =
            stored.iter().any(|step| step.fence >= claim.generation && step.revision >= RECORDS_CALLS);
        if were_recorded || claim.interrupted {
            self.record_calls_in_advance();
        }
        if claim.interrupted && !were_recorded {
            self.doubts.get_or_insert_default().follows_interruption = true;
        }
    }

    fn record_calls_in_advance(&mut self) {
        self.revision = self.revision.max(RECORDS_CALLS);
    }

    pub(super) fn note_success(&mut self) {
        if let Some(doubts) = &mut self.doubts {
            doubts.follows_interruption = false;
        }
    }

    /// Returns what the store must have for the step `name`, unless it has that already.
    fn missing_entry(&self, name: &str, call: &SentCall) -> Option<Entry> {
        let doubt = call.doubt();
        match self.entries.as_ref()?.get(name) {
            Some(entry) if entry.state != StepState::Failed => {
                (doubt.is_some() && !entry.is_durable).then(|| entry.clone())
            }
            Some(entry) if entry.is_durable && entry.doubt() == doubt => None,
            None if doubt.is_none() => None,
            _ => Some(Entry {
                state: StepState::Failed,
                outer: Vec::new(),
                result: encode(doubt),
                is_durable: false,
            }),
        }
    }

    fn missing_entries(&self) -> Vec<(String, Entry)> {
        let calls = self.doubts.iter().flat_map(|doubts| &doubts.calls);
        calls.filter_map(|(name, call)| Some((name.clone(), self.missing_entry(name, call)?))).collect()
    }
}

fn encode(doubt: Option<Doubt>) -> Bytes {
    doubt.map(Doubt::encode).unwrap_or_default()
}

impl Call<'_> {
    /// Parks the message if the step has been in doubt for too long. Otherwise prepares its call, unless it is done.
    pub(in crate::handler::steps) fn check_doubt(&mut self) -> Pending<'_> {
        Box::pin(async move {
            let Some(leases) = self.leases()?.filter(|_| !self.is_done()) else { return Ok(()) };
            let lifetime = leases.policy.key_lifetime();
            // This is read first, because a concurrent step can succeed during the next call to the store.
            let follows_interruption =
                self.steps.journal().lock().doubts.as_ref().is_some_and(|doubts| doubts.follows_interruption);
            let dates = self.dates(&leases).await?;
            let now = dates.now.after(leases.client.clock.monotonic().saturating_sub(dates.read_at));
            let since = self.known_doubt().map(|doubt| doubt.since);
            let since = since.or(follows_interruption.then_some(dates.first_attempt));
            let earlier = since.map(|since| Doubt::new(since, lifetime));
            if earlier.is_some_and(|doubt| doubt.is_old(now)) {
                self.store_doubt(earlier).await?;
                // Concurrent steps must store their doubts too, and none starts once the message is parked.
                tokio::task::yield_now().await;
                return Err(self.park(&format!(
                    "{OLD_DOUBT}, so another call could repeat its effect: ask the provider about the key that `einmal \
                     get` shows. If the call took effect, run `einmal complete-step`; if not, run `einmal redrive \
                     --call-again`, or `einmal force` for an HTTP request"
                )));
            }
            let own = Doubt::new(now, lifetime);
            let records_in_advance = self.steps.journal().lock().revision >= RECORDS_CALLS;
            if records_in_advance {
                self.check_run()?;
                self.store_doubt(earlier.or(Some(own))).await?;
                self.has_recorded_start = true;
            }
            self.doubts = Some(CallDoubts { earlier, own });
            Ok(())
        })
    }

    /// Returns the claim's dates. The first use also decides whether its calls are recorded in advance.
    async fn dates(&self, leases: &Leases) -> Result<Dates, StepError> {
        let journal = self.steps.journal();
        let known = journal.lock().doubts.as_ref().and_then(|doubts| doubts.dates);
        if let Some(dates) = known {
            return Ok(dates);
        }
        let now = store_time(self.steps, &leases.client.timed()).await;
        let now = now.map_err(|error| self.fail(Fault::Store(error)))?;
        let read_at = leases.client.clock.monotonic();
        let first_attempt = earliest_attempt(&self.steps.held, now, read_at);
        let mut state = journal.lock();
        let doubts = state.doubts.get_or_insert_default();
        let is_first_use = doubts.dates.is_none();
        let dates = *doubts.dates.get_or_insert(Dates { first_attempt, now, read_at });
        let lifetime = leases.policy.key_lifetime();
        let is_late = now.since(first_attempt) > lifetime / LIFETIME_PARTS;
        // Only the record would tell of a crash. It can expire about when the key does, and it counts no interruptions
        // of work without a message, such as a route's.
        let HeldClaim { claim, position, .. } = &*self.steps.held;
        let hides_crash = position.is_none() || claim.rules.retention / 2 < lifetime;
        if is_first_use && (is_late || hides_crash) {
            state.record_calls_in_advance();
        }
        Ok(dates)
    }

    /// Returns the doubt that is stored, or that an earlier call under this claim has left.
    pub(super) fn known_doubt(&self) -> Option<Doubt> {
        let state = self.steps.journal().lock();
        match state.doubts.as_ref().and_then(|doubts| doubts.calls.get(self.name)) {
            Some(call) => call.doubt(),
            None => self.entry.as_ref()?.doubt(),
        }
    }

    /// Writes the step's doubt, or that it has none, unless the store has that already.
    async fn store_doubt(&mut self, doubt: Option<Doubt>) -> Result<(), StepError> {
        if self.entry.as_ref().and_then(Entry::doubt) == doubt {
            return Ok(());
        }
        self.write(StepState::Failed, encode(doubt)).await
    }

    /// Remembers that the user's function is about to be called with `step`.
    pub(in crate::handler::steps) fn note_call(&self, step: &Step) {
        let Some(doubts) = self.doubts else { return };
        let call = SentCall { doubts, step: step.clone(), is_refused: false };
        self.steps.journal().lock().doubts.get_or_insert_default().calls.insert(self.name.to_owned(), call);
    }

    /// Stores the doubt that remains after the user's function has returned `error`.
    pub(super) fn record_doubt(&mut self, error: &StepError, allows_retry: bool) -> Pending<'_> {
        let is_refused = allows_retry
            || matches!(
                StepError::find(error).filter(|failure| !failure.leaves_doubt).map(|failure| &failure.kind),
                Some(
                    FailureKind::Unavailable
                        | FailureKind::Unsupported
                        | FailureKind::Reject(_)
                        | FailureKind::Snooze(_)
                        | FailureKind::Postpone(_)
                )
            );
        let mut state = self.steps.journal().lock();
        if let Some(call) = state.doubts.as_mut().and_then(|doubts| doubts.calls.get_mut(self.name)) {
            call.is_refused = is_refused;
        }
        drop(state);
        Box::pin(self.store_doubt(self.known_doubt()))
    }
}

/// Returns a time that is not later than the message's first attempt. The record of a delayed job is much older.
fn earliest_attempt(held: &HeldClaim, now: Timestamp, monotonic_now: Duration) -> Timestamp {
    let first_at = held.claim.first_at;
    let Some(job) = held.queued.as_ref().filter(|entry| entry.kind == EntryKind::Job) else {
        return first_at;
    };
    // `QueuedEntry::age` would leave out the downtime, during which the provider forgets its keys too.
    let (taken_at, age) = job.taken;
    let age = age.saturating_add(monotonic_now.saturating_sub(taken_at));
    first_at.after(now.since(first_at).saturating_sub(age))
}

impl HeldClaim {
    /// Returns whether a step's call was interrupted, and the store does not know that yet.
    pub(crate) fn has_unrecorded_calls(&self) -> bool {
        !self.journal.lock().missing_entries().is_empty()
    }

    /// Stores what the interrupted calls have left. Call it when the handler has ended, and before its claim does.
    ///
    /// After an error, let the claim expire, so that the next attempt learns of an interruption.
    pub(crate) async fn record_interrupted_calls(&self, timeout: Duration) -> Result<(), StoreError> {
        let leases = self.journal.lock().lease.as_ref().and_then(|(leases, _)| leases.upgrade());
        let Some(client) = leases.as_ref().map(|leases| &leases.client) else { return Ok(()) };
        let Some(store) = client.store.steps() else { return Ok(()) };
        for write in self.final_writes() {
            match client.call(store.write_step(&self.claim, write), timeout).await {
                Err(error) if error.is_retryable() || error.is_fatal() => return Err(error),
                // A refusal means that the claim has ended, and no retry would cure any other error.
                Ok(_) | Err(_) => {}
            }
        }
        self.journal.lock().doubts = None;
        Ok(())
    }

    fn final_writes(&self) -> Vec<StepWrite> {
        let mut journal = self.journal.lock();
        let mut writes = Vec::new();
        for (name, Entry { state, outer, result, .. }) in journal.missing_entries() {
            journal.revision = journal.revision.saturating_add(1);
            let value = StepValue { state, fingerprint: journal.fingerprint, outer, result }.encode();
            writes.push(StepWrite { name, revision: journal.revision, value });
        }
        writes
    }
}

/// For adapters that release a claim themselves: first stores the doubts of the calls that were interrupted.
///
/// # Errors
/// When the store fails. Let the claim expire then.
pub async fn record_interrupted_calls(steps: &Steps) -> Result<(), StoreError> {
    steps.held.record_interrupted_calls(steps.held.claim.rules.lease).await
}
