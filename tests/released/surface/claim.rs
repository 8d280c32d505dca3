use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::time::Duration;

use bytes::Bytes;
use einmal::claim::state::Change;
use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, Counters, Ended, EndedBy, Failing, Fence, ForceAnswer, ForgetAnswer,
    Phase, Record, Refusal, Rules, SettleAnswer, SettleRequest, Stage, Standing, Token, Verb, state,
};
use einmal::{DedupKey, FailReason, Failed, Fingerprint, Outcome, Timestamp};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::has;

pub fn claim() {
    let _: fn(u32, u32, u32) -> Counters =
        |failures, interruptions, crashes| Counters { failures, interruptions, crashes };
    let _: fn(&Counters) -> u32 = Counters::attempts;
    has!(Counters: Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, DeserializeOwned, Send, Sync, Unpin);

    let _: fn(Token, Fence, EndedBy) -> Ended = |token, fence, by| Ended { token, fence, by };
    has!(Ended: Copy, Clone, Debug, PartialEq, Eq, Serialize, DeserializeOwned, Send, Sync, Unpin);

    let _: fn(&EndedBy) = |it| match it {
        EndedBy::Complete | EndedBy::Retry | EndedBy::ForGood | EndedBy::DeadLettered | EndedBy::Release => {
            ()
        }
    };
    has!(EndedBy: Copy, Clone, Debug, PartialEq, Eq, Serialize, DeserializeOwned, Send, Sync, Unpin);

    let _: fn(Token, Timestamp, Stage, bool, bool) -> Phase = |token, lease_until, stage, started, alone| {
        Phase::InProgress { token, lease_until, stage, started, alone }
    };
    let _: fn(Timestamp) -> Phase = |not_before| Phase::Released { not_before };
    let _: fn(FailReason) -> Phase = Phase::Owed;
    let _: fn(Outcome) -> Phase = Phase::Completed;
    let _: fn(Failed) -> Phase = Phase::Failed;
    let _: fn(&Phase) = |it| match it {
        Phase::InProgress { token: _, lease_until: _, stage: _, started: _, alone: _ }
        | Phase::Released { not_before: _ }
        | Phase::Owed(_)
        | Phase::Completed(_)
        | Phase::Failed(_) => (),
    };
    has!(Phase: Clone, Debug, PartialEq, Eq, Serialize, DeserializeOwned, Send, Sync, Unpin);

    let _: fn(
        Phase,
        Option<Fingerprint>,
        Counters,
        Fence,
        Fence,
        Timestamp,
        Timestamp,
        Option<Ended>,
    ) -> Record = |phase, fingerprint, counters, generation, fence, first_at, expires_at, ended| Record {
        phase,
        fingerprint,
        counters,
        generation,
        fence,
        first_at,
        expires_at,
        ended,
    };
    let _: fn(&Record) -> &'static str = Record::phase_name;
    let _: fn(&Record, Timestamp) -> bool = Record::is_live;
    let _: fn(&Record, Timestamp) -> bool = Record::is_lapsed;
    let _: fn(&Record, Timestamp) -> bool = Record::is_expired;
    has!(Record: Clone, Debug, PartialEq, Eq, Serialize, DeserializeOwned, Send, Sync, Unpin);

    let _: fn() -> Token = Token::random;
    let _: fn([u8; 16]) -> Token = Token::from_bytes;
    let _: fn(&Token) -> &[u8; 16] = Token::as_bytes;
    has!(Token: Copy, Clone, Debug, PartialEq, Eq, Hash, Serialize, DeserializeOwned, Send, Sync, Unpin);

    let _: fn(u64) -> Fence = Fence::new;
    let _: fn(Fence) -> u64 = Fence::get;
    has!(Fence: Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Display, Serialize, DeserializeOwned, Send, Sync, Unpin);

    let _: fn(Duration, Duration, u32, u32, Duration, usize) -> Rules =
        |lease, retention, max_failures, max_crashes, max_delay, max_result| Rules {
            lease,
            retention,
            max_failures,
            max_crashes,
            max_delay,
            max_result,
        };
    has!(Rules: Copy, Clone, Debug, PartialEq, Eq, Serialize, DeserializeOwned, Send, Sync, Unpin);

    let _: fn(FailReason) -> Stage = Stage::DeadLetter;
    let _: fn(&Stage) = |it| match it {
        Stage::Run | Stage::DeadLetter(_) => (),
    };
    has!(Stage: Clone, Debug, PartialEq, Eq, Serialize, DeserializeOwned, Send, Sync, Unpin);

    let _: fn(DedupKey, Token, Option<Fingerprint>, Rules, bool, Option<u32>) -> ClaimRequest =
        |key, token, fingerprint, rules, started, group| ClaimRequest {
            key,
            token,
            fingerprint,
            rules,
            started,
            group,
        };
    has!(ClaimRequest: Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(DedupKey, Token, Fence, Fence, Stage, Counters, bool, bool, Timestamp, Rules) -> Claim =
        |key, token, fence, generation, stage, counters, interrupted, alone, first_at, rules| Claim {
            key,
            token,
            fence,
            generation,
            stage,
            counters,
            interrupted,
            alone,
            first_at,
            rules,
        };
    let _: fn(&Claim) -> u32 = Claim::attempt;
    has!(Claim: Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(Claim) -> ClaimAnswer = ClaimAnswer::Acquired;
    let _: fn(Duration) -> ClaimAnswer = |retry_after| ClaimAnswer::InProgress { retry_after };
    let _: fn(Outcome) -> ClaimAnswer = ClaimAnswer::Completed;
    let _: fn(Failed) -> ClaimAnswer = ClaimAnswer::Failed;
    let _: fn(Timestamp, Duration) -> ClaimAnswer =
        |until, retry_after| ClaimAnswer::NotYet { until, retry_after };
    let _: fn(&ClaimAnswer) = |it| match it {
        ClaimAnswer::Acquired(_)
        | ClaimAnswer::InProgress { retry_after: _ }
        | ClaimAnswer::Completed(_)
        | ClaimAnswer::Failed(_)
        | ClaimAnswer::Conflict
        | ClaimAnswer::NotYet { until: _, retry_after: _ }
        | ClaimAnswer::Behind => (),
    };
    has!(ClaimAnswer: Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(Claim, Verb, Option<u32>) -> SettleRequest =
        |claim, verb, group| SettleRequest { claim, verb, group };
    has!(SettleRequest: Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(Option<Bytes>) -> Verb = |result| Verb::Complete { result };
    let _: fn(Failing) -> Verb = Verb::Fail;
    let _: fn(Duration) -> Verb = |delay| Verb::Release { delay };
    let _: fn(&Verb) = |it| match it {
        Verb::Started
        | Verb::Renew
        | Verb::Complete { result: _ }
        | Verb::Fail(_)
        | Verb::DeadLettered
        | Verb::Release { delay: _ } => (),
    };
    has!(Verb: Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(Duration) -> Failing = |delay| Failing::Retry { delay };
    let _: fn(FailReason) -> Failing = Failing::ForGood;
    let _: fn(&Failing) = |it| match it {
        Failing::Retry { delay: _ } | Failing::ForGood(_) => (),
    };
    has!(Failing: Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(Standing) -> SettleAnswer = SettleAnswer::Applied;
    let _: fn(Refusal) -> SettleAnswer = SettleAnswer::Refused;
    let _: fn(&SettleAnswer) = |it| match it {
        SettleAnswer::Applied(_) | SettleAnswer::Refused(_) => (),
    };
    has!(SettleAnswer: Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(Timestamp, Duration) -> Standing =
        |until, retry_after| Standing::Released { until, retry_after };
    let _: fn(FailReason) -> Standing = Standing::Owed;
    let _: fn(FailReason) -> Standing = Standing::OwedUnclaimed;
    let _: fn(&Standing) = |it| match it {
        Standing::Held
        | Standing::Completed
        | Standing::Released { until: _, retry_after: _ }
        | Standing::Owed(_)
        | Standing::OwedUnclaimed(_)
        | Standing::DeadLettered => (),
    };
    has!(Standing: Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&Refusal) = |it| match it {
        Refusal::Superseded | Refusal::TakenOver | Refusal::AlreadyEnded | Refusal::Behind => (),
    };
    has!(Refusal: Copy, Clone, Debug, PartialEq, Eq, Hash, Display, Send, Sync, Unpin);

    let _: fn(&ForgetAnswer) = |it| match it {
        ForgetAnswer::Forgotten
        | ForgetAnswer::Absent
        | ForgetAnswer::RefusedLive
        | ForgetAnswer::RefusedOwed => (),
    };
    has!(ForgetAnswer: Copy, Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(Fence) -> ForceAnswer = ForceAnswer::Forced;
    let _: fn(&ForceAnswer) = |it| match it {
        ForceAnswer::Forced(_) | ForceAnswer::Absent | ForceAnswer::RefusedLive => (),
    };
    has!(ForceAnswer: Copy, Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(Record) -> Change = Change::Put;
    let _: fn(&Change) = |it| match it {
        Change::Keep | Change::Put(_) | Change::Remove => (),
    };
    let _: fn(Change, &mut Option<Record>) = Change::apply_to;
    has!(Change: Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(Option<&Record>, &ClaimRequest, Timestamp, Fence) -> (Change, ClaimAnswer) = state::claim;

    let _: fn(Option<&Record>, &Claim, &Verb, Timestamp, usize) -> (Change, SettleAnswer) = state::settle;

    let _: fn(Option<&Record>, Timestamp) -> (Change, ForgetAnswer) = state::forget;

    let _: fn(Option<&Record>, Timestamp, Fence, Duration) -> (Change, ForceAnswer) = state::force;
}
