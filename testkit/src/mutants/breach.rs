//! The deliberate bugs that a mutant store can have, and the hooks that inject them.

use std::time::Duration;

use einmal::FailReason;
use einmal::claim::{Claim, ClaimRequest, Failing, Phase, Record, Rules, Transition, state};
use einmal::{DedupKey, MessageId, Scope, Timestamp};

/// A deliberate bug (a mutation) that makes a [`Disk`](super::Disk) store violate the store contract.
#[doc(alias = "Mutation", alias = "Bug")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Breach {
    /// No bug: the store follows the contract.
    None,
    /// Does not check the claim token or the fencing token, so any caller can write to a claimed key.
    ForgetsTheFence,
    /// Marks a key as completed when it is claimed, as a plain "seen" set does.
    MarksBeforeTheHandler,
    /// Records never expire.
    NeverExpires,
    /// Leases never expire.
    NeverLapses,
    /// An expired record remains visible until it is purged.
    ServesTheExpired,
    /// A purge ignores its limit.
    PurgesWithoutLimit,
    /// Treats the same key with different content as a duplicate.
    IgnoresTheFingerprint,
    /// Does not read and write atomically when claiming.
    ClaimsInTwoSteps,
    /// Acknowledges a write before it is synced.
    AnswersBeforeTheSync,
    /// Acknowledges a write after it is synced, but makes it visible to readers earlier.
    ShowsBeforeTheSync,
    /// Writes the outcomes of a group in reverse order.
    WritesTheLastFirst,
    /// Acknowledges a completion without writing it.
    DropsCompletions,
    /// Does not recognize the retry of a write that it has applied.
    ForgetsItsSettles,
    /// Does not recognize the retry of a claim that it has granted.
    ForgetsItsClaims,
    /// Loses all claims in a restart.
    ForgetsClaimsAtARestart,
    /// Restarts a key's fencing tokens at 1 whenever the key has no record.
    RestartsItsFences,
    /// Stores a failed attempt as completed, so that its redelivery is treated as a duplicate.
    TakesFailedForDone,
    /// Resets a key's counters when its claim is released.
    LosesCountersAtARelease,
    /// Counts an expired lease as an interruption even if the handler had not started.
    ChargesInnocents,
    /// Marks a pending dead letter as published.
    LosesDeadLetters,
    /// Stores results that exceed its declared size limit.
    KeepsAnyResult,
    /// Continues a [group](ClaimRequest::group) of requests after a request that should have stopped it.
    IgnoresGroups,
    /// Fails a whole batch because of one undecodable record.
    FailsAllForOne,
    /// Evicts unexpired records when it is full.
    EvictsTheLiving,
    /// Refuses new keys in all scopes when one scope is full.
    LetsAScopeShutOutAll,
    /// Keys records by message ID only, ignoring the scope.
    MixesScopes,
    /// Truncates long IDs.
    CutsLongIds,
    /// Acknowledges a renewal without writing it.
    RenewsNothing,
    /// Acknowledges the start of a handler without writing it.
    IgnoresTheStart,
    /// Never isolates a key, so it cannot distinguish a crash from an interruption.
    RunsNothingAlone,
    /// Ignores the limits on failures and crashes.
    NeverGivesUp,
    /// Ignores backoffs, so that a key can be claimed again immediately.
    IgnoresDelays,
    /// Does not extend a record's expiry when the record is written.
    TouchesNothing,
    /// Lets a second completion overwrite the first.
    KeepsTheLastResult,
    /// Forgets and forces keys that have a live claim.
    InterferesWithTheLiving,
    /// Uses the host's wall clock for leases and expiry.
    TrustsTheWallClock,
}

const FOREVER: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

impl Breach {
    /// All bugs, which is every variant except [`None`](Breach::None).
    pub const ALL: [Self; 36] = [
        Self::ForgetsTheFence,
        Self::MarksBeforeTheHandler,
        Self::NeverExpires,
        Self::NeverLapses,
        Self::ServesTheExpired,
        Self::PurgesWithoutLimit,
        Self::IgnoresTheFingerprint,
        Self::ClaimsInTwoSteps,
        Self::AnswersBeforeTheSync,
        Self::ShowsBeforeTheSync,
        Self::WritesTheLastFirst,
        Self::DropsCompletions,
        Self::ForgetsItsSettles,
        Self::ForgetsItsClaims,
        Self::ForgetsClaimsAtARestart,
        Self::RestartsItsFences,
        Self::TakesFailedForDone,
        Self::LosesCountersAtARelease,
        Self::ChargesInnocents,
        Self::LosesDeadLetters,
        Self::KeepsAnyResult,
        Self::IgnoresGroups,
        Self::FailsAllForOne,
        Self::EvictsTheLiving,
        Self::LetsAScopeShutOutAll,
        Self::MixesScopes,
        Self::CutsLongIds,
        Self::RenewsNothing,
        Self::IgnoresTheStart,
        Self::RunsNothingAlone,
        Self::NeverGivesUp,
        Self::IgnoresDelays,
        Self::TouchesNothing,
        Self::KeepsTheLastResult,
        Self::InterferesWithTheLiving,
        Self::TrustsTheWallClock,
    ];

    /// Returns the key under which the record of `key` is stored.
    pub(super) fn storage_key(self, key: &DedupKey) -> DedupKey {
        let mut scope = key.scope().clone();
        let mut id = key.id().clone();
        if self == Self::MixesScopes {
            scope = Scope::new("all").unwrap_or(scope);
        }
        if self == Self::CutsLongIds
            && let Some(start) = id.as_str().get(..200)
        {
            id = MessageId::new(start).unwrap_or(id);
        }
        DedupKey::new(scope, id)
    }

    /// Returns the rules that the store applies in place of `rules`.
    pub(super) const fn alter_rules(self, mut rules: Rules) -> Rules {
        match self {
            Self::NeverExpires => rules.retention = FOREVER,
            Self::NeverLapses => rules.lease = FOREVER,
            Self::NeverGivesUp => (rules.max_failures, rules.max_crashes) = (u32::MAX, u32::MAX),
            Self::IgnoresDelays => rules.max_delay = Duration::ZERO,
            _ => {}
        }
        rules
    }

    /// Alters a claim request before it is handled.
    pub(super) fn alter_request(self, mut request: ClaimRequest) -> ClaimRequest {
        request.rules = self.alter_rules(request.rules);
        if self == Self::IgnoresTheFingerprint {
            request.fingerprint = None;
        }
        request
    }

    /// Alters a record whenever it is read.
    pub(super) fn alter_after_read(self, mut record: Record, now: Timestamp) -> Record {
        if self == Self::ServesTheExpired && record.is_expired(now) {
            record.expires_at = Timestamp::MAX;
        }
        if self == Self::ChargesInnocents
            && record.is_lapsed(now)
            && let Phase::InProgress { started, .. } = &mut record.phase
        {
            *started = true;
        }
        if self == Self::ForgetsItsSettles {
            record.ended = None;
        }
        record
    }

    /// Alters a record before `forget` or `force` evaluates it.
    pub(super) fn alter_before_operator_call(self, mut record: Record) -> Record {
        if self == Self::InterferesWithTheLiving
            && let Phase::InProgress { lease_until, .. } = &mut record.phase
        {
            *lease_until = Timestamp::MIN;
        }
        record
    }

    /// Alters the record of a newly acquired key before it is written.
    pub(super) fn alter_after_acquire(self, mut record: Record, claim: &mut Claim, now: Timestamp) -> Record {
        if self == Self::MarksBeforeTheHandler {
            return with_transition(record, claim, &Transition::Complete { result: None }, now);
        }
        if self == Self::RunsNothingAlone {
            claim.alone = false;
            if let Phase::InProgress { alone, .. } = &mut record.phase {
                *alone = false;
            }
        }
        record
    }

    /// Alters the claim that a write presents.
    pub(super) fn alter_claim(self, mut claim: Claim, held: Option<&Record>) -> Claim {
        claim.rules = self.alter_rules(claim.rules);
        if self == Self::ForgetsTheFence
            && let Some(Record { phase: Phase::InProgress { token, .. }, fence, generation, .. }) = held
        {
            (claim.token, claim.fence, claim.generation) = (*token, *fence, *generation);
        }
        claim
    }

    /// Alters a record before `transition` is applied to it.
    pub(super) fn alter_before_transition(
        self,
        mut record: Record,
        claim: &Claim,
        transition: &Transition,
        now: Timestamp,
    ) -> Record {
        let ended_by_this_claim = record.ended.is_some_and(|ended| ended.token == claim.token);
        if self == Self::KeepsTheLastResult
            && ended_by_this_claim
            && !record.is_expired(now)
            && matches!((&record.phase, transition), (Phase::Completed(_), Transition::Complete { .. }))
        {
            record.phase = Phase::InProgress {
                token: claim.token,
                lease_until: Timestamp::MAX,
                stage: claim.stage.clone(),
                started: true,
                alone: false,
            };
        }
        record
    }

    /// Alters `new`, which is the result of applying `transition` to `old`, before it is written.
    pub(super) fn alter_after_transition(
        self,
        old: Option<&Record>,
        mut new: Record,
        claim: &Claim,
        transition: &Transition,
        now: Timestamp,
    ) -> Record {
        let Some(old) = old.cloned() else { return new };
        match (self, transition) {
            (Self::DropsCompletions, Transition::Complete { .. })
            | (Self::RenewsNothing, Transition::Renew)
            | (Self::IgnoresTheStart, Transition::Started) => old,
            (Self::TouchesNothing, _) => Record { expires_at: old.expires_at, ..new },
            (Self::TakesFailedForDone, Transition::Fail(Failing::Retry { .. })) => {
                with_transition(old, claim, &Transition::Complete { result: None }, now)
            }
            (Self::LosesDeadLetters, Transition::Fail(Failing::ForGood(FailReason::Rejected(_)))) => {
                with_transition(new, claim, &Transition::DeadLettered, now)
            }
            (Self::LosesCountersAtARelease, Transition::Release { .. }) => {
                new.counters = einmal::claim::Counters::default();
                new
            }
            _ => new,
        }
    }
}

/// Returns `record` after applying `transition` to it.
fn with_transition(record: Record, claim: &Claim, transition: &Transition, now: Timestamp) -> Record {
    let (change, _) = state::settle(Some(&record), claim, transition, now, usize::MAX);
    let mut slot = Some(record.clone());
    change.apply_to(&mut slot);
    slot.unwrap_or(record)
}
