//! A reference model of the claim state machine, written independently from its specification. It tracks a key's
//! owner, counters and pending dead letter, and predicts the response to each call.

use std::time::Duration;

use einmal::claim::{
    Claim, ClaimRequest, Counters, Failing, Fence, ForceAnswer, ForgetAnswer, Refusal, Stage, Standing,
    Token, Transition,
};
use einmal::{FailReason, StoredResult, Timestamp};

/// The maximum size of a stored result in this test, in bytes.
pub(crate) const MAX_RESULT: usize = 4;

/// The history and current state of a key.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) generation: u64,
    pub(crate) content: Option<u8>,
    pub(crate) failures: u32,
    pub(crate) interruptions: u32,
    pub(crate) crashes: u32,
    pub(crate) expires_at: Timestamp,
    pub(crate) state: ModelState,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ModelState {
    Running { owner: Owner, until: Timestamp, started: bool, alone: bool },
    Waiting { not_before: Timestamp },
    PublishingDeadLetter { owner: Owner, until: Timestamp, reason: FailReason },
    DeadLetterPending { reason: FailReason },
    Done { result: StoredResult, attempt: u32 },
    DeadLettered { reason: FailReason },
}

/// The two tokens that a write must present to prove ownership.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Owner {
    pub(crate) token: Token,
    pub(crate) fence: u64,
}

impl Owner {
    pub(crate) fn from_claim(claim: &Claim) -> Self {
        Self { token: claim.token, fence: claim.fence.get() }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Model {
    pub(crate) operation: Option<Operation>,
    pub(crate) highest_fence: u64,
    /// The transition that last ended a claim, until another call changes the key.
    pub(crate) last_end: Option<(Owner, Transition)>,
}

/// The response that the model predicts for a claim request.
#[derive(Debug, PartialEq)]
pub(crate) enum Expected {
    Acquired { owner: Owner, generation: u64, stage: Stage, counters: Counters, alone: bool },
    InProgress(Duration),
    Completed(StoredResult, u32),
    Failed(FailReason),
    Conflict,
    NotYet(Duration),
}

impl Model {
    pub(crate) fn live_owner(&self, now: Timestamp) -> Option<Owner> {
        match self.operation.as_ref()?.state {
            ModelState::Running { owner, until, .. }
            | ModelState::PublishingDeadLetter { owner, until, .. }
                if now < until =>
            {
                Some(owner)
            }
            _ => None,
        }
    }

    /// Removes an expired record, unless its claim is still live.
    pub(crate) fn remove_if_expired(&mut self, now: Timestamp) {
        let expired = self.operation.as_ref().is_some_and(|operation| operation.expires_at <= now);
        if expired && self.live_owner(now).is_none() {
            (self.operation, self.last_end) = (None, None);
        }
    }

    pub(crate) fn claim(&mut self, request: &ClaimRequest, content: Option<u8>, now: Timestamp) -> Expected {
        self.remove_if_expired(now);
        let rules = &request.rules;
        let operation = self.operation.get_or_insert_with(|| Operation {
            generation: self.highest_fence + 1,
            content,
            failures: 0,
            interruptions: 0,
            crashes: 0,
            expires_at: now,
            state: ModelState::Waiting { not_before: now },
        });
        if content.is_some() && operation.content.is_some() && content != operation.content {
            return Expected::Conflict;
        }
        let mut dead_letter_reason = None;
        let mut retrying_owner = None;
        match &operation.state {
            ModelState::Done { result, attempt } => return Expected::Completed(result.clone(), *attempt),
            ModelState::DeadLettered { reason } => return Expected::Failed(reason.clone()),
            ModelState::Running { owner, .. } | ModelState::PublishingDeadLetter { owner, .. }
                if owner.token == request.token =>
            {
                retrying_owner = Some(*owner);
            }
            ModelState::Running { until, .. } | ModelState::PublishingDeadLetter { until, .. }
                if now < *until =>
            {
                return Expected::InProgress(until.since(now).min(rules.lease));
            }
            ModelState::Running { started, alone, .. } => {
                operation.interruptions += u32::from(*started);
                operation.crashes += u32::from(*started && *alone);
            }
            ModelState::Waiting { not_before } if now < *not_before => {
                return Expected::NotYet(not_before.since(now).min(rules.max_delay));
            }
            ModelState::Waiting { .. } => {}
            ModelState::PublishingDeadLetter { reason, .. } | ModelState::DeadLetterPending { reason } => {
                dead_letter_reason = Some(reason.clone())
            }
        }
        operation.content = operation.content.or(content);
        operation.expires_at = now.after(rules.retention.max(rules.lease));
        let lease_until = now.after(rules.lease);
        if let Some(owner) = retrying_owner {
            match &mut operation.state {
                ModelState::Running { until, .. } | ModelState::PublishingDeadLetter { until, .. } => {
                    *until = lease_until
                }
                _ => {}
            }
            return self.acquired(owner);
        }
        if operation.crashes >= rules.max_crashes {
            dead_letter_reason = dead_letter_reason.or(Some(FailReason::CrashLoop));
        } else if operation.failures >= rules.max_failures {
            dead_letter_reason = dead_letter_reason.or(Some(FailReason::Attempts));
        }
        self.highest_fence += 1;
        let owner = Owner { token: request.token, fence: self.highest_fence };
        operation.state = match dead_letter_reason {
            Some(reason) => ModelState::PublishingDeadLetter { owner, until: lease_until, reason },
            None => {
                let alone = operation.interruptions >= 2;
                ModelState::Running { owner, until: lease_until, started: request.started && !alone, alone }
            }
        };
        self.last_end = None;
        self.acquired(owner)
    }

    pub(crate) fn acquired(&self, owner: Owner) -> Expected {
        let operation = self.operation.as_ref().unwrap();
        let (stage, alone) = match &operation.state {
            ModelState::PublishingDeadLetter { reason, .. } => (Stage::DeadLetter(reason.clone()), false),
            ModelState::Running { alone, .. } => (Stage::Run, *alone),
            other => panic!("{other:?} has no owner"),
        };
        let counters = operation.counters();
        Expected::Acquired { owner, generation: operation.generation, stage, counters, alone }
    }

    /// Returns the key's state after the transition, or the reason why the transition must be refused.
    pub(crate) fn settle(
        &mut self,
        claim: &Claim,
        transition: &Transition,
        now: Timestamp,
    ) -> Result<Standing, Refusal> {
        self.remove_if_expired(now);
        let caller = Owner::from_claim(claim);
        let Some(operation) = &mut self.operation else { return Err(Refusal::Superseded) };
        if operation.generation != claim.generation.get() {
            return Err(Refusal::Superseded);
        }
        if self
            .last_end
            .as_ref()
            .is_some_and(|(owner, last)| *owner == caller && is_retry_of(last, transition))
            && let Some(standing) = operation.standing(now)
        {
            return Ok(standing);
        }
        let rules = &claim.rules;
        let held_until = now.after(rules.lease);
        let claimable_at = |delay: &Duration| now.after((*delay).min(rules.max_delay));
        let mut retention = rules.retention.max(rules.lease);
        let mut ends_claim = true;
        let state = match (&operation.state, transition) {
            (ModelState::Running { owner, started, alone, .. }, _) if *owner == caller => match transition {
                Transition::Started | Transition::Renew => {
                    ends_claim = false;
                    let started = *started || *transition == Transition::Started;
                    ModelState::Running { owner: caller, until: held_until, started, alone: *alone }
                }
                Transition::Complete { result } => ModelState::Done {
                    result: StoredResult::within(result.clone(), MAX_RESULT),
                    attempt: operation.failures + operation.interruptions + 1,
                },
                Transition::Fail(Failing::ForGood(reason)) => ModelState::PublishingDeadLetter {
                    owner: caller,
                    until: held_until,
                    reason: reason.clone(),
                },
                Transition::Fail(Failing::Retry { delay }) => {
                    operation.failures += 1;
                    if operation.failures >= rules.max_failures {
                        ModelState::PublishingDeadLetter {
                            owner: caller,
                            until: held_until,
                            reason: FailReason::Attempts,
                        }
                    } else {
                        ModelState::Waiting { not_before: claimable_at(delay) }
                    }
                }
                Transition::Release { delay } => ModelState::Waiting { not_before: claimable_at(delay) },
                Transition::DeadLettered => return Err(Refusal::AlreadyEnded),
            },
            (ModelState::PublishingDeadLetter { owner, reason, .. }, _) if *owner == caller => {
                match transition {
                    Transition::Renew => {
                        ends_claim = false;
                        ModelState::PublishingDeadLetter {
                            owner: caller,
                            until: held_until,
                            reason: reason.clone(),
                        }
                    }
                    Transition::DeadLettered => ModelState::DeadLettered { reason: reason.clone() },
                    Transition::Release { .. } => ModelState::DeadLetterPending { reason: reason.clone() },
                    Transition::Started | Transition::Complete { .. } | Transition::Fail(_) => {
                        return Err(Refusal::AlreadyEnded);
                    }
                }
            }
            _ if caller.fence < self.highest_fence => return Err(Refusal::TakenOver),
            _ => return Err(Refusal::AlreadyEnded),
        };
        if !matches!(state, ModelState::Running { .. } | ModelState::PublishingDeadLetter { .. }) {
            retention = rules.retention;
        }
        operation.state = state;
        operation.expires_at = now.after(retention);
        if !ends_claim {
            return Ok(Standing::Held);
        }
        self.last_end = Some((caller, transition.clone()));
        Ok(operation.standing(now).unwrap_or(Standing::Held))
    }

    pub(crate) fn forget(&mut self, now: Timestamp) -> ForgetAnswer {
        self.remove_if_expired(now);
        if self.live_owner(now).is_some() {
            return ForgetAnswer::RefusedLive;
        }
        match self.operation.as_ref().map(|operation| &operation.state) {
            None => ForgetAnswer::Absent,
            Some(ModelState::PublishingDeadLetter { .. } | ModelState::DeadLetterPending { .. }) => {
                ForgetAnswer::RefusedOwed
            }
            Some(_) => {
                (self.operation, self.last_end) = (None, None);
                ForgetAnswer::Forgotten
            }
        }
    }

    pub(crate) fn force(&mut self, now: Timestamp, retention: Duration) -> ForceAnswer {
        self.remove_if_expired(now);
        if self.live_owner(now).is_some() {
            return ForceAnswer::RefusedLive;
        }
        let Some(operation) = &mut self.operation else { return ForceAnswer::Absent };
        self.highest_fence += 1;
        *operation = Operation {
            generation: self.highest_fence,
            content: operation.content,
            failures: 0,
            interruptions: 0,
            crashes: 0,
            expires_at: now.after(retention),
            state: ModelState::Waiting { not_before: now },
        };
        self.last_end = None;
        ForceAnswer::Forced(Fence::new(self.highest_fence))
    }
}

impl Operation {
    pub(crate) fn counters(&self) -> Counters {
        let (failures, interruptions, crashes) = (self.failures, self.interruptions, self.crashes);
        Counters { failures, interruptions, crashes }
    }

    /// Returns the state that is reported to the caller of the last transition, or `None` while a handler holds the
    /// key.
    pub(crate) fn standing(&self, now: Timestamp) -> Option<Standing> {
        Some(match &self.state {
            ModelState::Running { .. } => return None,
            ModelState::Waiting { not_before } => {
                Standing::Released { until: *not_before, retry_after: not_before.since(now) }
            }
            ModelState::PublishingDeadLetter { reason, .. } => Standing::Owed(reason.clone()),
            ModelState::DeadLetterPending { reason } => Standing::OwedUnclaimed(reason.clone()),
            ModelState::Done { .. } => Standing::Completed,
            ModelState::DeadLettered { .. } => Standing::DeadLettered,
        })
    }
}

/// Returns whether one transition is a retry of the other. A different delay or reason still counts as a retry, and
/// gets the stored state as its response.
fn is_retry_of(one: &Transition, other: &Transition) -> bool {
    match (one, other) {
        (Transition::Complete { result: one }, Transition::Complete { result: other }) => {
            StoredResult::within(one.clone(), MAX_RESULT) == StoredResult::within(other.clone(), MAX_RESULT)
        }
        (Transition::Fail(one), Transition::Fail(other)) => {
            std::mem::discriminant(one) == std::mem::discriminant(other)
        }
        (Transition::Started | Transition::Renew, _) => false,
        _ => std::mem::discriminant(one) == std::mem::discriminant(other),
    }
}
