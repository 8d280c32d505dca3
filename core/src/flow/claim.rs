//! Step 1: claims the keys of a batch in one call to the store.

pub(crate) mod conflicts;
mod entries;
pub(super) mod lease;
pub(super) mod renewal;
pub(crate) mod single_write;
mod skipped;
pub(super) mod stand_in;
pub(crate) mod stored_content;
pub(super) mod takeovers;
pub(super) mod unclaimed;

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::join_all;

use self::entries::ClaimedEntries;
use self::single_write::{ClaimKind, traceable};
use super::disposition::{Later, Settled};
use super::execution::batch::BatchRole;
use super::outcome::retries::{first_attempt, plan};
use super::{Flow, IsolationPermit, Lease, LoadedMessage, Order, modes};
use crate::claim::{Claim, ClaimAnswer, ClaimRequest, Phase, Stage, Token};
use crate::error::StoreError;
use crate::message::delivery::Position;
use crate::message::fingerprint::Fingerprint;
use crate::message::format::celery;
use crate::message::id::DedupKey;
use crate::message::identify::Identity;
use crate::mode::Mode;
use crate::names;
use crate::outcome::{Failed, Outcome};
use crate::store::queued_entry::QueuedEntry;

/// The lease on one key, or the reason why there is none.
pub(crate) type Claimed = Result<Lease, NoLease>;

/// Why there is no lease to run a handler under: none was granted, or it has ended. Only `Error` is a failed call.
pub(crate) enum NoLease {
    Completed(Outcome),
    Failed(Failed),
    Conflict,
    /// The message duplicates an earlier one in its ordered batch. If that one completes, its outcome is put in this
    /// cell.
    Duplicate(Arc<OnceLock<Outcome>>),
    /// The lease ended when a [batch](super::execution::batch) committed the message's outcome, or the batch has skipped
    /// this duplicate. Only the acknowledgement is left.
    SettledByBatch(Settled),
    /// The key is claimed elsewhere, or its next attempt is not due. The claim can be tried again after this time.
    Wait(Later, Duration),
    /// The claim was not tried: an earlier message in the order is blocked, or the key is held in this process.
    Behind,
    /// The format or the tombstone policy skips the message. Like a duplicate, it is only settled.
    Skipped,
    /// The message has no key, or the mode does not call the store.
    StoreNotCalled,
    Error(StoreError),
}

/// The work that a claim is for.
#[derive(Clone, Copy)]
pub(crate) enum Subject<'a> {
    Message(LoadedMessage<'a>),
    /// A call of `Idempotent::run`, which has no message.
    Work(&'a Identity),
}

impl<'a> Subject<'a> {
    fn identity(self) -> Option<&'a Identity> {
        match self {
            Self::Message(message) => message.state.identity(),
            Self::Work(identity) => Some(identity),
        }
    }

    /// Returns the fingerprint for its claim and its steps.
    fn fingerprint(self) -> Option<Fingerprint> {
        match self {
            Self::Message(message) => message.fingerprint(),
            Self::Work(identity) => identity.fingerprint,
        }
    }

    pub(super) fn dedup_key(self) -> Option<&'a DedupKey> {
        self.identity().map(|identity| &identity.key)
    }

    pub(super) const fn message(self) -> Option<LoadedMessage<'a>> {
        if let Self::Message(message) = self { Some(message) } else { None }
    }

    fn is_skipped(self, flow: &Flow) -> bool {
        self.message().is_some_and(|message| message.is_skipped(flow))
    }

    fn queued(self) -> Option<&'a Arc<QueuedEntry>> {
        self.message()?.state.queued()
    }

    pub(super) fn position(self) -> Option<Position> {
        self.message().map(|message| message.delivery.position().clone())
    }
}

/// The leading subjects of a batch, whose handlers start immediately after the claim. Their claim requests also tell
/// the store that the handler has started, which saves a separate call.
pub(crate) struct Starting {
    pub(crate) count: usize,
    pub(crate) permit: IsolationPermit,
}

/// Claims `subjects` and returns one result for each. In strict order, it stops after the first subject that has no
/// ID and is not skipped.
pub(crate) async fn many(
    flow: &Flow,
    mode: Mode,
    subjects: &[Subject<'_>],
    order: Order,
    starting: Option<Starting>,
) -> Vec<Claimed> {
    let mut first_attempts = Vec::new();
    for entry in subjects.iter().filter_map(|subject| subject.queued()) {
        entry.start();
        if first_attempt::applies(flow, entry) {
            first_attempts.push(first_attempt::load(flow, entry));
        }
    }
    join_all(first_attempts).await;
    // A redriven message runs only under `Enforce`. It waits if the mode was switched after it was taken from the
    // queue.
    let must_wait = |subject: &Subject<'_>| !mode.is_enforced() && subject.queued().is_some();
    let is_any_waiting = subjects.iter().any(must_wait);
    let claimable: Cow<'_, [Subject<'_>]> = if is_any_waiting {
        subjects.iter().filter(|subject| !must_wait(subject)).copied().collect()
    } else {
        Cow::Borrowed(subjects)
    };
    let claims = request_claims(flow, mode, &claimable, order, starting).await;
    if !is_any_waiting {
        return claims;
    }
    let mut claims = claims.into_iter();
    let claim_of = |subject: &Subject<'_>| {
        let claimed = if must_wait(subject) { None } else { claims.next() };
        claimed.unwrap_or(Err(NoLease::Wait(Later::NotYet, Duration::from_secs(1))))
    };
    subjects.iter().map(claim_of).collect()
}

/// Claims a single subject.
pub(crate) async fn one(
    flow: &Flow,
    mode: Mode,
    subject: Subject<'_>,
    permit: Option<IsolationPermit>,
) -> Claimed {
    let starting = permit.map(|permit| Starting { count: 1, permit });
    let mut claims = many(flow, mode, &[subject], Order::Any, starting).await;
    claims.pop().unwrap_or(Err(NoLease::Behind))
}

/// Waits until the store can take the claims, calls it, and turns each granted claim into a lease.
async fn request_claims(
    flow: &Flow,
    mode: Mode,
    subjects: &[Subject<'_>],
    order: Order,
    starting: Option<Starting>,
) -> Vec<Claimed> {
    let subjects = if order == Order::Strict { up_to_first_unusable(flow, subjects) } else { subjects };
    let fail_all = |error: StoreError| subjects.iter().map(|_| Err(NoLease::Error(error.clone()))).collect();
    if let Err(error) = check_capacity(flow, mode, subjects).await {
        return fail_all(error);
    }
    if let Err(error) = load_id_seeds(flow, mode).await {
        return fail_all(error);
    }
    // In a rebuild, this says for each subject whether the previous consumer has handled it.
    let mut were_handled = Vec::new();
    if let Some(rebuilding) = &flow.rebuilding {
        match Box::pin(rebuilding.find_handled(flow, mode, subjects)).await {
            Ok(handled) => were_handled = handled,
            Err(error) => return fail_all(error),
        }
    }
    // A queued message has its record already.
    if mode.is_enforced() && subjects.iter().any(|subject| subject.queued().is_none()) {
        flow.client.store.throttle().admit(&*flow.clock).await;
    }

    let sent_at = flow.clock.monotonic();
    // An observed run is never marked as started, so a crash in that mode is not counted against any message.
    let started_count = match &starting {
        Some(starting) if mode.is_enforced() => starting.count,
        _ => 0,
    };
    let requests = build_requests(flow, subjects, order, started_count);
    let mut kinds = Vec::new();
    let mut responses = call_store(flow, mode, subjects, order, requests, &mut kinds).await;
    let mut first_blocked = None;
    if responses.iter().any(|response| matches!(response, Ok(ClaimAnswer::Conflict)))
        && let Some(limit) = modes::store_timeout(flow, mode)
    {
        first_blocked =
            Box::pin(conflicts::claim_again(flow, subjects, &mut responses, started_count, limit)).await;
    }

    let mut responses = responses.into_iter();
    let mut kinds = kinds.into_iter();
    let to_lease = |(index, &subject): (usize, &Subject<'_>)| {
        let response = if subject.dedup_key().is_some() { responses.next() } else { None };
        let claim = match response {
            Some(response) => granted(flow, response),
            None if subject.is_skipped(flow) => Err(NoLease::Skipped),
            None => Err(NoLease::StoreNotCalled),
        };
        let kind = kinds.next().unwrap_or_default();
        if claim.as_ref().is_ok_and(is_first_claim) {
            flow.client.store.throttle().count_new_id();
        }
        let claimed = claim.map(|claim| new_lease(flow, mode, subject, claim, kind, sent_at));
        let mut lease = modes::apply_to_claim(flow, mode, subject, claimed)?;
        lease.eta = subject.message().and_then(|message| celery::eta(message.delivery));
        lease.is_rebuilding = were_handled.get(index) == Some(&true);
        if subject.queued().is_some_and(|entry| entry.has_other_source) {
            lease.batch_role = BatchRole::Single;
        }
        if let Some(starting) = &starting
            && index < starting.count
            && lease.claim().stage == Stage::Run
            && !lease.runs_in_isolation()
        {
            lease.grant_permit(starting.permit.clone());
        }
        Ok(lease)
    };
    let mut claims: Vec<_> = subjects.iter().enumerate().map(to_lease).collect();
    withdraw_entries_of_other_servers(subjects, &mut claims, order);
    if order == Order::Strict {
        if let Some(index) = first_blocked.filter(|_| mode.is_enforced()) {
            conflicts::release_behind(&mut claims, index);
        }
        link_duplicates(subjects, &mut claims);
    }
    if let Some(outbox) = flow.outbox.as_ref().filter(|_| mode.is_enforced())
        && claims
            .iter()
            .zip(subjects)
            .any(|(claimed, subject)| claimed.as_ref().is_ok_and(|lease| may_be_forced(lease, *subject)))
    {
        Box::pin(outbox.reload_id_seeds()).await;
    }
    claims
}

/// Hands back the entries that were taken before the server changed, and releases their claims.
///
/// An outcome removes its entry by number. That is safe on any server that has the claim, if the claim was made on the
/// entry's server, because a standby then has the entry too.
fn withdraw_entries_of_other_servers(subjects: &[Subject<'_>], claims: &mut [Claimed], order: Order) {
    for (index, subject) in subjects.iter().enumerate() {
        let Some(entry) = subject.queued().filter(|entry| entry.is_from_other_server()) else { continue };
        entry.run.closing.cancel();
        if let Some(claimed) = claims.get_mut(index) {
            *claimed = Err(NoLease::Wait(Later::NotYet, Duration::ZERO));
        }
        if order == Order::Strict {
            return conflicts::release_behind(claims, index);
        }
    }
}

/// Returns the subjects up to and including the first that has no ID and is not skipped. That message may have to wait,
/// and the store can't stop the claims behind it.
fn up_to_first_unusable<'a, 'b>(flow: &Flow, subjects: &'a [Subject<'b>]) -> &'a [Subject<'b>] {
    let is_unusable = |subject: &Subject<'_>| subject.dedup_key().is_none() && !subject.is_skipped(flow);
    let first_unusable = subjects.iter().position(is_unusable);
    first_unusable.and_then(|last| subjects.get(..=last)).unwrap_or(subjects)
}

/// Returns a request for each subject that has an ID. Those of the first `started_count` subjects are marked as started.
fn build_requests(
    flow: &Flow,
    subjects: &[Subject<'_>],
    order: Order,
    started_count: usize,
) -> Vec<ClaimRequest> {
    let mut requests = Vec::with_capacity(subjects.len());
    for (index, subject) in subjects.iter().enumerate() {
        let Some(Identity { key, .. }) = subject.identity() else { continue };
        let rules = plan::request_rules(flow, subject.queued().map(Arc::as_ref));
        requests.push(ClaimRequest {
            key: key.clone(),
            token: Token::random(),
            fingerprint: subject.fingerprint(),
            rules,
            started: index < started_count,
            group: order.group(),
        });
    }
    requests
}

/// Returns the store's response to each request, or no responses if the mode does not call the store. A single-write
/// inbox also adds the kind of each claim to `kinds`.
async fn call_store(
    flow: &Flow,
    mode: Mode,
    subjects: &[Subject<'_>],
    order: Order,
    requests: Vec<ClaimRequest>,
    kinds: &mut Vec<ClaimKind>,
) -> Vec<Result<ClaimAnswer, StoreError>> {
    let Some(limit) = modes::store_timeout(flow, mode) else { return Vec::new() };
    let is_paused = || flow.pause.is_paused();
    if let Some(single_write) = &flow.tx.single_write
        && mode.is_enforced()
        && subjects.iter().any(|subject| traceable(subject).is_some())
    {
        let count = requests.len();
        let look_up = flow.client.store.claim_through(requests, is_paused, |requests| {
            single_write.claim(flow, subjects, order, requests, kinds)
        });
        return Box::pin(flow.client.call_many(look_up, count, limit)).await;
    }
    if let Some(entries) = ClaimedEntries::new(subjects, &requests) {
        let count = requests.len();
        let claim =
            flow.client.store.claim_through(requests, is_paused, |requests| entries.claim(flow, requests));
        return Box::pin(flow.client.call_many(claim, count, limit)).await;
    }
    flow.client.claim(requests, is_paused, limit).await
}

/// Returns whether the key had no record before `claim`.
fn is_first_claim(claim: &Claim) -> bool {
    claim.fence == claim.generation
}

/// Applies backpressure: nothing is claimed while the outbox, or the backlog of unstored outcomes, is full.
async fn check_capacity(flow: &Flow, mode: Mode, subjects: &[Subject<'_>]) -> Result<(), StoreError> {
    let stored_at = || {
        let age = subjects.iter().filter_map(|subject| subject.queued()).map(|entry| entry.age()).max()?;
        Some(flow.clock.monotonic().saturating_sub(age))
    };
    if let Some(outbox) = &flow.outbox
        && let Err(error) = Box::pin(outbox.check_capacity()).await
        && !(error.is_job_limit() && outbox.awaiting_jobs.wait_for(stored_at()))
        // A single duplicate still gets its stored outcome, because a caller may be waiting for it.
        && !(mode.is_enforced() && Box::pin(is_single_duplicate(flow, subjects)).await)
    {
        return Err(error);
    }
    if mode.is_enforced() { flow.client.store.writes().check_capacity() } else { Ok(()) }
}

/// Makes sure that the handlers can give IDs to the messages that they send.
async fn load_id_seeds(flow: &Flow, mode: Mode) -> Result<(), StoreError> {
    match &flow.outbox {
        Some(outbox) if mode.is_enforced() => outbox.load_id_seeds().await,
        _ => Ok(()),
    }
}

/// Returns whether `lease` is for the first attempt of a delivery whose key already had a record, as after a `force`.
fn may_be_forced(lease: &Lease, subject: Subject<'_>) -> bool {
    let claim = lease.claim();
    !is_first_claim(claim) && claim.attempt() == 1 && subject.queued().is_none()
}

async fn is_single_duplicate(flow: &Flow, subjects: &[Subject<'_>]) -> bool {
    let [only] = subjects else { return false };
    let Some(key) = only.dedup_key() else { return false };
    let record = flow.client.get(key).await.ok().flatten();
    record.is_some_and(|record| matches!(record.phase, Phase::Completed(_) | Phase::Failed(_)))
}

/// Links each duplicate to the claim in the same batch that blocks it, so that the duplicate gets the outcome without
/// another call to the store.
fn link_duplicates(subjects: &[Subject<'_>], claims: &mut [Claimed]) {
    for (index, subject) in subjects.iter().enumerate() {
        let Some((earlier, [claimed, ..])) = claims.split_at_mut_checked(index) else { continue };
        if !matches!(claimed, Err(NoLease::Wait(Later::InProgress, _))) {
            continue;
        }
        let mut earlier_leases = earlier.iter_mut().flatten();
        if let Some(original) = earlier_leases.rfind(|lease| Some(&lease.claim().key) == subject.dedup_key())
        {
            let outcome = original.shared_outcome.get_or_insert_default();
            *claimed = Err(NoLease::Duplicate(Arc::clone(outcome)));
        }
    }
}

fn new_lease(
    flow: &Flow,
    mode: Mode,
    subject: Subject<'_>,
    mut claim: Claim,
    kind: ClaimKind,
    sent_at: Duration,
) -> Lease {
    // If the key had a record, that record knows about its interruptions.
    if matches!(kind, ClaimKind::Suspect)
        && is_first_claim(&claim)
        && let Some(message) = subject.message()
    {
        message.mark_interrupted();
    }
    let has_lost_outcome = subject.message().is_some_and(|message| message.delivery.marks().was_settled());
    claim.interrupted |=
        has_lost_outcome || subject.message().is_some_and(|message| message.was_interrupted());
    if let Some(message) = subject.message() {
        plan::set_failure_rules(flow, message, &mut claim);
    }
    let provisional = if let ClaimKind::Provisional(provisional) = kind { Some(provisional) } else { None };
    let position = subject.position();
    let queued = subject.queued().cloned();
    let mut lease = Lease::new(&flow.leases, claim, position, queued, provisional, mode, sent_at);
    lease.precedes_handover = subject.message().is_some_and(|message| message.precedes_handover(flow));
    lease.enable_steps(subject.fingerprint());
    if has_lost_outcome {
        lease.held.journal.distrust_missing_steps();
    }
    lease
}

/// Returns the claim in `response`, or why there is none.
pub(super) fn granted(flow: &Flow, response: Result<ClaimAnswer, StoreError>) -> Result<Claim, NoLease> {
    Err(match response {
        Ok(ClaimAnswer::Acquired(claim)) => {
            if flow.reports.takeovers.record(&claim) {
                metrics::counter!(names::TAKEN_OVER, "scope" => flow.client.scope_label.clone()).increment(1);
            }
            return Ok(claim);
        }
        Ok(ClaimAnswer::Completed(outcome)) => NoLease::Completed(outcome),
        Ok(ClaimAnswer::Failed(failed)) => NoLease::Failed(failed),
        Ok(ClaimAnswer::Conflict) => NoLease::Conflict,
        Ok(ClaimAnswer::InProgress { retry_after }) => NoLease::Wait(Later::InProgress, retry_after),
        Ok(ClaimAnswer::NotYet { retry_after, .. }) => NoLease::Wait(Later::NotYet, retry_after),
        Ok(ClaimAnswer::Behind) => NoLease::Behind,
        Err(error) => NoLease::Error(error),
    })
}
