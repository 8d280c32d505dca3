//! Step 1: claims the keys of a batch in one call to the store.

pub(super) mod lease;
pub(super) mod renewal;
pub(crate) mod single_write;
pub(crate) mod stored_content;
pub(super) mod takeovers;
pub(super) mod unclaimed;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use self::single_write::{ClaimKind, traceable};
use super::disposition::{Later, Settled};
use super::execution::batch::BatchRole;
use super::outcome::retries::plan;
use super::{Flow, IsolationPermit, Lease, Message, Order, modes};
use crate::claim::{Claim, ClaimAnswer, ClaimRequest, Phase, Stage, Token};
use crate::error::StoreError;
use crate::message::delivery::Position;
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
    /// The lease ended when a [batch](super::execution::batch) committed the message's outcome. Only the acknowledgement is left.
    SettledByBatch(Settled),
    /// The key is claimed elsewhere, or its next attempt is not due. The claim can be tried again after this time.
    Wait(Later, Duration),
    /// The claim was not tried: an earlier message in the order is blocked, or the key is held in this process.
    Behind,
    /// The message has no key, or the mode does not call the store.
    StoreNotCalled,
    Error(StoreError),
}

/// The work that a claim is for.
#[derive(Clone, Copy)]
pub(crate) enum Subject<'a> {
    Message(&'a Message),
    /// A call of `Idempotent::run`, which has no message.
    Work(&'a Identity),
}

impl<'a> Subject<'a> {
    fn identity(self) -> Option<&'a Identity> {
        match self {
            Self::Message(message) => message.identity(),
            Self::Work(identity) => Some(identity),
        }
    }

    pub(super) fn key(self) -> Option<&'a DedupKey> {
        self.identity().map(|identity| &identity.key)
    }

    pub(super) const fn message(self) -> Option<&'a Message> {
        if let Self::Message(message) = self { Some(message) } else { None }
    }

    fn queued(self) -> Option<&'a Arc<QueuedEntry>> {
        self.message()?.queued()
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

/// Claims `subjects` and returns one result for each. In strict order, it stops after the first subject without a
/// key.
pub(crate) async fn many(
    flow: &Flow,
    mode: Mode,
    subjects: &[Subject<'_>],
    order: Order,
    starting: Option<Starting>,
) -> Vec<Claimed> {
    // A redriven message runs only under `Enforce`. It waits if the mode was switched after it was taken from the
    // queue.
    let must_wait = |subject: &Subject<'_>| !mode.is_enforced() && subject.queued().is_some();
    subjects.iter().filter_map(|subject| subject.queued()).for_each(|entry| entry.start());
    let claimable: Option<Vec<_>> = subjects
        .iter()
        .any(must_wait)
        .then(|| subjects.iter().filter(|subject| !must_wait(subject)).copied().collect());
    let claims = request_claims(flow, mode, claimable.as_deref().unwrap_or(subjects), order, starting).await;
    if claimable.is_none() {
        return claims;
    }
    let mut claims = claims.into_iter();
    let claimed = |subject| (!must_wait(subject)).then(|| claims.next()).flatten();
    let later = || Err(NoLease::Wait(Later::NotYet, Duration::from_secs(1)));
    subjects.iter().map(claimed).map(|claimed| claimed.unwrap_or_else(later)).collect()
}

async fn request_claims(
    flow: &Flow,
    mode: Mode,
    subjects: &[Subject<'_>],
    order: Order,
    starting: Option<Starting>,
) -> Vec<Claimed> {
    let first_keyless = subjects.iter().position(|subject| order == Order::Strict && subject.key().is_none());
    let subjects = first_keyless.and_then(|last| subjects.get(..=last)).unwrap_or(subjects);
    let handled = match (check_capacity(flow, mode, subjects).await, &flow.rebuilding) {
        (Ok(()), Some(rebuilding)) => Box::pin(rebuilding.find_handled(flow, mode, subjects)).await,
        (capacity, _) => capacity.map(|()| Vec::new()),
    };
    let handled = match handled {
        Ok(handled) => handled,
        Err(error) => return subjects.iter().map(|_| Err(NoLease::Error(error.clone()))).collect(),
    };
    // A queued message has its record already.
    if mode.is_enforced() && subjects.iter().any(|subject| subject.queued().is_none()) {
        flow.client.store.throttle().admit(&*flow.clock).await;
    }
    let permit_of = |index: usize| {
        starting.as_ref().filter(|starting| index < starting.count).map(|starting| &starting.permit)
    };

    let sent_at = flow.clock.monotonic();
    let mut requests = Vec::with_capacity(subjects.len());
    for (index, subject) in subjects.iter().enumerate() {
        let Some(Identity { key, fingerprint, .. }) = subject.identity().cloned() else { continue };
        // An observed run is never marked as started, so a crash in that mode is not counted against any message.
        let started = mode.is_enforced() && permit_of(index).is_some();
        let rules = plan::request_rules(flow, subject.queued().map(Arc::as_ref));
        requests.push(ClaimRequest {
            key,
            token: Token::random(),
            fingerprint,
            rules,
            started,
            group: order.group(),
        });
    }
    let single_write = flow
        .tx
        .single_write
        .as_ref()
        .filter(|_| mode.is_enforced() && subjects.iter().any(|subject| traceable(subject).is_some()));
    let mut kinds = Vec::new();
    let is_paused = || flow.pause.is_paused();
    let responses = match (modes::store_timeout(flow, mode), single_write) {
        (Some(limit), Some(single_write)) => {
            let count = requests.len();
            let look_up = flow.client.store.claim_through(requests, is_paused, |requests| {
                single_write.claim(flow, subjects, order, requests, &mut kinds)
            });
            Box::pin(flow.client.call_many(look_up, count, limit)).await
        }
        (Some(limit), None) => flow.client.claim(requests, is_paused, limit).await,
        (None, _) => Vec::new(),
    };

    let mut responses = responses.into_iter();
    let mut kinds = kinds.into_iter();
    let claimed = |(index, subject): (usize, &Subject<'_>)| {
        let response = subject.key().and_then(|_| responses.next()).ok_or(NoLease::StoreNotCalled);
        let claim = response.and_then(|response| granted(flow, response));
        let kind = kinds.next().unwrap_or_default();
        if claim.as_ref().is_ok_and(|claim| claim.fence == claim.generation) {
            flow.client.store.throttle().count_new_id();
        }
        let claimed = claim.map(|claim| new_lease(flow, mode, *subject, claim, kind, sent_at));
        let mut lease = modes::apply_to_claim(flow, mode, *subject, claimed)?;
        lease.is_rebuilding = handled.get(index) == Some(&true);
        if subject.queued().is_some_and(|entry| entry.has_other_source) {
            lease.batch_role = BatchRole::Single;
        }
        if let Some(permit) = permit_of(index)
            && lease.claim().stage == Stage::Run
            && !lease.runs_in_isolation()
        {
            lease.grant_permit(permit.clone());
        }
        Ok(lease)
    };
    let mut claims: Vec<_> = subjects.iter().enumerate().map(claimed).collect();
    if order == Order::Strict {
        link_duplicates(subjects, &mut claims);
    }
    claims
}

/// Applies backpressure: nothing is claimed while the outbox, or the backlog of unstored outcomes, is full.
async fn check_capacity(flow: &Flow, mode: Mode, subjects: &[Subject<'_>]) -> Result<(), StoreError> {
    if let Some(outbox) = &flow.outbox
        && let Err(error) = Box::pin(outbox.check_capacity()).await
        // A single duplicate still gets its stored outcome, because a caller may be waiting for it.
        && !(mode.is_enforced() && Box::pin(is_single_duplicate(flow, subjects)).await)
    {
        return Err(error);
    }
    if mode.is_enforced() { flow.client.store.writes().check_capacity() } else { Ok(()) }
}

async fn is_single_duplicate(flow: &Flow, subjects: &[Subject<'_>]) -> bool {
    let [only] = subjects else { return false };
    let Some(key) = only.key() else { return false };
    let record = flow.client.get(key).await.ok().flatten();
    record.is_some_and(|record| matches!(record.phase, Phase::Completed(_) | Phase::Failed(_)))
}

/// Links each duplicate to the claim in the same batch that blocks it, so that the duplicate gets the outcome without
/// another call to the store.
fn link_duplicates(subjects: &[Subject<'_>], claims: &mut [Claimed]) {
    for (index, subject) in subjects.iter().enumerate() {
        if let Some((earlier, [duplicate @ Err(NoLease::Wait(Later::InProgress, _)), ..])) =
            claims.split_at_mut_checked(index)
            && let Some(original) =
                earlier.iter_mut().flatten().rfind(|lease| Some(&lease.claim().key) == subject.key())
        {
            *duplicate = Err(NoLease::Duplicate(Arc::clone(original.shared_outcome.get_or_insert_default())));
        }
    }
}

/// Claims a single subject.
pub(crate) async fn one(
    flow: &Flow,
    mode: Mode,
    subject: Subject<'_>,
    permit: Option<IsolationPermit>,
) -> Claimed {
    let starting = permit.map(|permit| Starting { count: 1, permit });
    many(flow, mode, &[subject], Order::Any, starting).await.pop().unwrap_or(Err(NoLease::Behind))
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
    if matches!(kind, ClaimKind::Suspect) && claim.fence == claim.generation {
        subject.message().inspect(|message| message.mark_interrupted());
    }
    claim.interrupted |= subject.message().is_some_and(Message::was_interrupted);
    plan::set_failure_rules(flow, subject.queued().map(Arc::as_ref), &mut claim);
    let provisional = if let ClaimKind::Provisional(provisional) = kind { Some(provisional) } else { None };
    let position = subject.position();
    let queued = subject.queued().cloned();
    let lease = Lease::new(&flow.leases, claim, position, queued, provisional, mode, sent_at);
    lease.enable_steps(subject.identity().and_then(|identity| identity.fingerprint));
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
