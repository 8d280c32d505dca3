//! [`Lease`], the guard for a claim that this process holds. The claim is renewed for as long as the guard lives.
//!
//! What happens when the guard is dropped depends on how far the work has come:
//!
//! | state | on drop |
//! |---|---|
//! | a rejection or a dead letter's confirmation is not stored yet | It is stored in the background. |
//! | the claim is provisional | Nothing is written, because the store has no record of it. |
//! | the handler has not started | The claim is released in the background. |
//! | the handler has started | The claim expires, which tells the next attempt about the interruption. |

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;

use crate::cancellation::Signal;
use crate::claim::{Claim, Counters, Failing, Fence, SettleAnswer, SettleRequest, Stage, Token, Transition};
use crate::clock::{Clock, Timestamp};
use crate::error::StoreErrorKind;
use crate::flow::admission::control::Admission;
use crate::flow::execution::batch::BatchRole;
use crate::flow::execution::isolation::IsolationPermit;
use crate::flow::write::background::{self, Finished};
use crate::flow::{AttemptError, Flow, Leases, Order};
use crate::handler::{Context, HeldClaim, Journal, Provisional, Steps};
use crate::logs::repeats::log_repeated;
use crate::message::delivery::{Delivery, Position};
use crate::message::fingerprint::Fingerprint;
use crate::message::id::DedupKey;
use crate::mode::Mode;
use crate::outcome::{Outcome, StoredResult};
use crate::store::queue::{Entry, QueueChanges};
use crate::store::queued_entry::QueuedEntry;
use crate::store::tx_capacity::TxSlot;
use crate::task;

/// The timeout of a release, and the pause before it is retried.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// How far the work under a lease has come. It advances in the order of the variants, and can only go back from
/// `EffectPossible` to `Started`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    /// The store has yet to be told that the handler starts. It needs to know, so that a crash is attributed to this
    /// message.
    Unannounced,
    /// The handler may start without another call to the store.
    Ready,
    /// Work has started, and no effect is in doubt: the last run reported a failure, or its transaction was rolled back.
    Started,
    /// A handler has run and has not reported a failure, so its effect may have happened.
    EffectPossible,
}

/// A transition to write, and whether it ends the operation. If the message came from the store's queue, the final
/// write also removes its entry.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub(in crate::flow) transition: Transition,
    is_final: bool,
}

impl Write {
    /// Returns the release of a message that its handler ignored. Unlike other releases, it is final.
    pub(in crate::flow) const fn ignored() -> Self {
        Self { transition: Transition::Release { delay: Duration::ZERO }, is_final: true }
    }

    const fn is_ignored(&self) -> bool {
        self.is_final && matches!(self.transition, Transition::Release { .. })
    }
}

impl From<Transition> for Write {
    fn from(transition: Transition) -> Self {
        Self {
            is_final: matches!(transition, Transition::Complete { .. } | Transition::DeadLettered),
            transition,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) held: Arc<HeldClaim>,
    /// An attempt ends in the mode in which it began. An observed message without a key has `Off`.
    pub(in crate::flow) mode: Mode,
    /// The renewal table and this lease's index in it. `None` for a run without a claim.
    renewal: Option<(Arc<Leases>, usize)>,
    progress: Progress,
    /// The permission to run the handler, if this lease has it.
    pub(in crate::flow) permit: Option<IsolationPermit>,
    /// The slot of the transaction that the previous commit began for this lease. It is boxed, because every message
    /// moves its lease many times.
    pub(in crate::flow) tx_slot: Option<Box<TxSlot>>,
    /// Refunded if the lease ends before its handler has run.
    pub(in crate::flow) admission: Admission,
    pub(in crate::flow) batch_role: BatchRole,
    /// Where duplicates in the same batch find the outcome once it is durable.
    pub(in crate::flow) shared_outcome: Option<Arc<OnceLock<Outcome>>>,
    /// A rejection, a release or the confirmation of the dead letter, until the store has accepted or refused it.
    pub(in crate::flow) unstored_transition: Option<Box<(Arc<Flow>, Transition)>>,
    /// Whether the dead letter that is confirmed under this claim holds its ordering key.
    pub(in crate::flow) holds_key: bool,
    /// See [`Message::precedes_handover`](crate::flow::Message::precedes_handover).
    pub(in crate::flow) precedes_handover: bool,
    /// See [`Context::is_rebuilding`].
    pub(in crate::flow) is_rebuilding: bool,
    /// The time before which a Celery task does not run, and from which its deadline counts.
    pub(in crate::flow) eta: Option<Timestamp>,
    /// Whether the handler has failed only after a long time, as in a timeout.
    pub(in crate::flow) has_failed_slowly: bool,
    /// Why the handler has rejected the message, even if that counts as an ordinary failure.
    pub(in crate::flow) rejection: OnceLock<Box<str>>,
}

impl Lease {
    /// Starts renewing a claim whose request was sent at `sent_at`.
    pub(in crate::flow) fn new(
        leases: &Arc<Leases>,
        claim: Claim,
        position: Option<Position>,
        queued: Option<Arc<QueuedEntry>>,
        provisional: Option<Provisional>,
        mode: Mode,
        sent_at: Duration,
    ) -> Self {
        let lost = Signal::default();
        let journal = Journal::default();
        let held = Arc::new(HeldClaim { claim, position, lost, queued, provisional, journal });
        let renewal = Some((Arc::clone(leases), leases.insert(Arc::clone(&held), mode, sent_at)));
        let progress = if mode.is_enforced() && held.provisional.is_none() {
            Progress::Unannounced
        } else {
            Progress::Ready
        };
        Self::from_parts(held, mode, renewal, progress)
    }

    /// Returns a placeholder for a run without a claim, with attempt 1 and fencing token 0.
    pub(crate) fn unclaimed(flow: &Flow, key: DedupKey, position: Option<Position>, mode: Mode) -> Self {
        let claim = placeholder_claim(flow, key, Fence::default());
        let lost = Signal::default();
        let journal = Journal::default();
        let held = Arc::new(HeldClaim { claim, position, lost, queued: None, provisional: None, journal });
        Self::from_parts(held, mode, None, Progress::Started)
    }

    fn from_parts(
        held: Arc<HeldClaim>,
        mode: Mode,
        renewal: Option<(Arc<Leases>, usize)>,
        progress: Progress,
    ) -> Self {
        Self {
            held,
            mode,
            renewal,
            progress,
            permit: None,
            tx_slot: None,
            admission: Admission::default(),
            batch_role: BatchRole::Open,
            shared_outcome: None,
            unstored_transition: None,
            holds_key: false,
            precedes_handover: false,
            is_rebuilding: false,
            eta: None,
            has_failed_slowly: false,
            rejection: OnceLock::new(),
        }
    }

    pub(crate) fn claim(&self) -> &Claim {
        &self.held.claim
    }

    /// Creates the context for one run of the handler.
    pub(in crate::flow) fn context(&self, flow: &Flow, delivery: &Delivery) -> Context {
        Context::new(
            delivery.clone(),
            Arc::clone(&self.held),
            flow.outbox.clone(),
            self.mode,
            self.is_rebuilding,
        )
    }

    /// Lets the handler record steps for the content with this `fingerprint`. Outside `Enforce`, duplicates run too, so
    /// nothing is recorded.
    pub(in crate::flow) fn enable_steps(&self, fingerprint: Option<Fingerprint>) {
        if let Some((leases, index)) = self.renewal.as_ref().filter(|_| self.is_enforced()) {
            self.held.journal.enable(leases, *index, fingerprint);
        }
    }

    /// Creates the steps for one run of work that has no context.
    pub(crate) fn steps(&self) -> Steps {
        Steps::new(&self.held, self.held.journal.begin_run(self.is_rebuilding))
    }

    pub(crate) const fn is_claimed(&self) -> bool {
        self.renewal.is_some()
    }

    /// Returns whether the store has no record of this claim: see [`single_write`](super::single_write).
    pub(crate) fn is_provisional(&self) -> bool {
        self.held.provisional.is_some()
    }

    /// Ends a provisional claim. The caller becomes responsible for the key's lock in this process.
    pub(in crate::flow) fn end_without_unlocking(&mut self) {
        drop(self.held.take_begun());
        self.permit = None;
        self.renewal.take().into_iter().for_each(|(leases, index)| leases.remove(index));
    }

    pub(crate) const fn is_enforced(&self) -> bool {
        self.mode.is_enforced()
    }

    /// Returns whether the message came from the store's queue.
    pub(in crate::flow) fn is_queued(&self) -> bool {
        self.held.queued.is_some()
    }

    pub(in crate::flow) fn runs_in_isolation(&self) -> bool {
        self.claim().alone && self.is_enforced()
    }

    /// Returns whether the handler is due to run under `Enforce`, and need not run in isolation.
    pub(in crate::flow) fn runs_concurrently(&self) -> bool {
        self.is_enforced() && self.claim().stage == Stage::Run && !self.claim().alone
    }

    /// Returns whether the store has yet to be told that the handler starts.
    pub(in crate::flow) fn must_announce(&self) -> bool {
        self.progress == Progress::Unannounced
    }

    /// Hands over the permit with which the claim was requested. That request has already announced the start.
    pub(in crate::flow) fn grant_permit(&mut self, permit: IsolationPermit) {
        self.permit = Some(permit);
        if self.must_announce() {
            self.progress = Progress::Ready;
        }
    }

    pub(in crate::flow) const fn has_started(&self) -> bool {
        matches!(self.progress, Progress::Started | Progress::EffectPossible)
    }

    /// Marks the work as started. From here on, dropping the lease no longer releases the claim.
    pub(crate) const fn start(&mut self) {
        if !self.has_started() {
            self.progress = Progress::Started;
        }
    }

    pub(in crate::flow) fn is_effect_possible(&self) -> bool {
        self.progress == Progress::EffectPossible
    }

    /// Records whether the run that has just started or ended may have had an effect.
    pub(in crate::flow) const fn set_effect_possible(&mut self, is_possible: bool) {
        self.progress = if is_possible { Progress::EffectPossible } else { Progress::Started };
    }

    /// Returns the timeline of the claim's times, if an embedded store has granted it.
    pub(in crate::flow) fn timeline(&self) -> Option<&crate::store::timeline::Timeline> {
        self.renewal.as_ref()?.0.client.store.timeline()
    }

    /// Passes a durable completion to the duplicates in the same batch. They get this process's time, not the store's.
    pub(in crate::flow) fn share_outcome(&self, result: Option<&Bytes>) {
        if let (Some(shared), Some((leases, _))) = (&self.shared_outcome, &self.renewal) {
            let result = StoredResult::within(result.cloned(), self.claim().rules.max_result);
            let at = leases.client.clock.wall();
            let attempt = self.claim().attempt();
            let _ = shared.set(Outcome { result, at, attempt });
        }
    }

    /// If the handler has rejected or parked the message, remembers that in the lease, so that it is stored even if
    /// the lease is dropped.
    pub(in crate::flow) fn retain_rejection(&mut self, flow: &Arc<Flow>, attempt_error: &AttemptError) {
        if let AttemptError::Failed { failing: Failing::ForGood(reason), error, .. } = attempt_error
            && self.is_enforced()
            && !self.is_provisional()
        {
            flow.dead_letters.note_last_attempt(self.claim(), reason, error.clone(), flow.clock.wall());
            self.unstored_transition =
                Some(Box::new((Arc::clone(flow), Transition::Fail(Failing::ForGood(reason.clone())))));
        }
    }

    /// Returns for how long the lease can still be relied on, or `None` if it was lost or not renewed in time.
    pub(in crate::flow) fn remaining(&self) -> Option<Duration> {
        let (leases, index) = self.renewal.as_ref()?;
        leases.remaining(*index)
    }

    pub(in crate::flow) fn request(&self, write: impl Into<Write>, group: Option<u32>) -> SettleRequest {
        let write = write.into();
        let mut claim = self.claim().clone();
        if self.holds_key && write.is_final {
            claim.rules.retention = crate::flow::outcome::retries::placeholder::RETENTION;
        } else if let Some(entry) = self.entry_removed_by(&write) {
            claim.rules.retention = entry.retention;
        } else if write.is_ignored() {
            // The record's fingerprint would turn a corrected message into a conflict. It is retained only for as long
            // as this write can be retried.
            claim.rules.retention = claim.rules.retention.min(claim.rules.lease);
        }
        SettleRequest { claim, verb: write.transition, group }
    }

    /// Returns the queue changes that are atomic with `write`: adding `outbox_entries`, and removing the entry that
    /// the message came from.
    pub(in crate::flow) fn queue_changes(
        &self,
        write: &Write,
        outbox_entries: Option<&Arc<[Entry]>>,
    ) -> Option<QueueChanges> {
        let done = self.entry_removed_by(write).map(|entry| (entry.queue.clone(), entry.place));
        (outbox_entries.is_some() || done.is_some())
            .then(|| QueueChanges { entries: outbox_entries.cloned().unwrap_or_default(), done })
    }

    fn entry_removed_by(&self, write: &Write) -> Option<&QueuedEntry> {
        self.held.queued.as_deref().filter(|entry| write.is_final && !(self.holds_key && entry.can_hold_key))
    }

    /// Returns the key, position and attempt for a log line.
    pub(in crate::flow) fn log_fields(&self) -> (&DedupKey, Option<impl tracing::Value>, u32) {
        (&self.claim().key, self.held.position.as_ref().map(tracing::field::display), self.claim().attempt())
    }

    /// Releases the claim without counting an attempt, so that the key is not blocked until the lease expires.
    pub(crate) async fn release(self) {
        // Rare paths are boxed to keep the future of every message small.
        Box::pin(Self::release_all(vec![self])).await;
    }

    /// Leaves the release to the background writer. Until the store responds, this process can't claim the key again.
    pub(in crate::flow) fn release_until_stored(&mut self, flow: &Arc<Flow>) {
        if self.may_be_released() {
            let release = Transition::Release { delay: Duration::ZERO };
            self.unstored_transition = Some(Box::new((Arc::clone(flow), release)));
        }
    }

    /// Releases several claims in one call. It waits for the first try only; retries happen in the background.
    pub(crate) async fn release_all(all: Vec<Self>) {
        Self::release_retaining(all, None).await;
    }

    /// Like [`release_all`](Self::release_all), optionally with another retention for the records.
    pub(crate) async fn release_retaining(mut all: Vec<Self>, retention: Option<Duration>) {
        // Mark the leases as started. Otherwise dropping them would release their claims a second time.
        all.iter_mut().for_each(Self::start);
        let interrupted = all.iter().filter(|lease| lease.held.has_unrecorded_calls());
        let writes: Vec<_> =
            interrupted.map(|lease| Box::pin(lease.held.record_interrupted_calls(RELEASE_TIMEOUT))).collect();
        // A claim whose write fails is not released.
        join_all(writes).await;
        all.retain(Self::may_be_released);
        let Some((leases, _)) = all.first().and_then(|first| first.renewal.as_ref()) else { return };
        let release = |lease: &Self| {
            let mut request = lease.request(Transition::Release { delay: Duration::ZERO }, None);
            request.claim.rules.retention = retention.unwrap_or(request.claim.rules.retention);
            request
        };
        let client = &leases.client;
        let mut failed = Vec::new();
        let responses = client.write(all.iter().map(release).collect(), RELEASE_TIMEOUT).await;
        for (lease, response) in all.iter().zip(responses) {
            let (key, position, attempt) = lease.log_fields();
            match response {
                Ok(SettleAnswer::Applied(_)) => {}
                Ok(SettleAnswer::Refused(refusal)) => drop(client.count_refusal(refusal)),
                // One log line per claim would drown out the line that explains why the worker stops.
                Err(problem) if problem.kind() == StoreErrorKind::Poisoned => {}
                Err(problem) => {
                    log_repeated!(warn, client.repeats, problem;
                        %key, position, attempt, %problem, "a claim could not be released");
                    failed.extend(problem.is_retryable().then(|| release(lease)));
                }
            }
        }
        if !failed.is_empty() {
            let clock = Arc::clone(&client.clock);
            task::spawn(retry_releases(Arc::downgrade(leases), clock, client.lease, failed));
        }
    }

    /// Returns `false` if no claim is stored, if a transition is still to be stored, or if the claim must expire so
    /// that the next attempt learns of an interruption.
    fn may_be_released(&self) -> bool {
        let must_expire =
            |leases: &Leases| leases.tracks_interruptions && self.is_effect_possible() && self.is_enforced();
        self.unstored_transition.is_none()
            && !self.is_provisional()
            && !self.held.has_unrecorded_calls()
            && self.renewal.as_ref().is_some_and(|(leases, _)| !must_expire(leases))
    }

    /// Moves the claim into a new lease that outlives this one.
    fn successor(&mut self) -> Self {
        self.start();
        let mut successor =
            Self::from_parts(Arc::clone(&self.held), self.mode, self.renewal.take(), self.progress);
        successor.holds_key = self.holds_key;
        successor.precedes_handover = self.precedes_handover;
        successor
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Some(unstored_transition) = self.unstored_transition.take() {
            let (flow, transition) = *unstored_transition;
            background::store(&flow, Order::Any, [Finished::Failure(self.successor(), transition)]);
        } else if !self.has_started()
            && !self.is_provisional()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            task::spawn_on(&runtime, self.successor().release());
        } else if let Some((leases, index)) = self.renewal.take() {
            drop(self.held.take_begun());
            self.held.journal.end_run();
            leases.remove(index);
            leases.client.store.unlock(&self.claim().key);
        }
    }
}

/// Returns a claim that no store has granted.
pub(crate) fn placeholder_claim(flow: &Flow, key: DedupKey, fence: Fence) -> Claim {
    Claim {
        key,
        token: Token::random(),
        fence,
        generation: fence,
        stage: Stage::Run,
        counters: Counters::default(),
        interrupted: false,
        alone: false,
        first_at: flow.clock.wall(),
        rules: flow.policy.rules(),
    }
}

/// Retries failed releases until the claims have expired anyway. The weak reference lets a store close when nothing
/// else uses it.
async fn retry_releases(
    leases: Weak<Leases>,
    clock: Arc<dyn Clock>,
    lease: Duration,
    mut pending: Vec<SettleRequest>,
) {
    let expiry = clock.monotonic() + lease;
    while !pending.is_empty() && clock.monotonic() + RELEASE_TIMEOUT < expiry {
        clock.sleep(RELEASE_TIMEOUT).await;
        let Some(leases) = leases.upgrade() else { return };
        let mut responses = leases.client.write(pending.clone(), RELEASE_TIMEOUT).await.into_iter();
        pending.retain(|_| matches!(responses.next(), Some(Err(error)) if error.is_retryable()));
    }
}
