//! The stored format of a record, and the format of the requests that the scripts read. Numbers are big-endian, and
//! times are doubles.
//!
//! | bytes | long format |
//! |---|---|
//! | 1 each | format (1), phase, flags (1 started, 2 isolated, 8 cancelled while waiting), the transition that ended the last claim |
//! | 2 each | failures, interruptions, crashes |
//! | 8 each | lease expiry, retry time or outcome time (by phase); record expiry; first claim time |
//! | 8 each | fencing token, generation, the ended claim's fencing token |
//! | 16, 33 | the ended claim's token, the fingerprint |
//! | the rest | the current claim's token if there is one, then the result or failure reason in postcard |
//!
//! An accepted record that was never claimed ends with a hint to its queue entry: see `lua/queue/amend.lua`. Every
//! release ignores the rest of a record in that phase, and drops it at the claim.
//!
//! Most keys are claimed once, and completed by that claim. Their counters are zero, and their fencing token equals
//! both their generation and their first claim time. They use a shorter format.
//!
//! | bytes | short format |
//! |---|---|
//! | 1 each | format (2), phase, flags (1 started, 4 has a fingerprint) |
//! | 8 each | lease expiry or outcome time (by phase), record expiry, fencing token |
//! | 16 | the claim's token |
//! | the rest | the result, then the fingerprint if there is one |

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::{Buf, BufMut};
use einmal::claim::{
    Claim, ClaimRequest, Counters, Ended, EndedBy, Failing, Fence, Phase, Record, SettleRequest, Stage,
    Token, Transition,
};
use einmal::store::queue::UNTIL_OUTCOME;
use einmal::{FailReason, Failed, Fingerprint, Outcome, StoredResult, Timestamp};

const LONG_FORMAT: u8 = 1;
const SHORT_FORMAT: u8 = 2;
const STARTED: u8 = 1;
const ISOLATED: u8 = 2;
const HAS_FINGERPRINT: u8 = 4;
const CANCELLED_WHILE_WAITING: u8 = 8;
const FINGERPRINT_LEN: usize = 33;

/// Converts a duration into the microseconds that a script adds to its clock.
#[allow(clippy::cast_precision_loss, reason = "200 years are below 2^53 microseconds")]
pub(crate) fn micros(time: Duration) -> f64 {
    time.min(UNTIL_OUTCOME).as_micros() as f64
}

#[allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "scripts only write non-negative integers"
)]
pub(crate) fn read_f64_as_u64(bytes: &mut &[u8]) -> Option<u64> {
    Some(bytes.try_get_f64().ok()? as u64)
}

pub(crate) fn array<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

/// Decodes a record. Returns `None` if it is corrupt or uses a newer format.
pub(crate) fn read(bytes: &[u8]) -> Option<Record> {
    match bytes.split_first()? {
        (&SHORT_FORMAT, mut rest) => read_short(&mut rest),
        (&LONG_FORMAT, mut rest) => read_long(&mut rest),
        _ => None,
    }
}

fn read_short(bytes: &mut &[u8]) -> Option<Record> {
    let [phase, flags] = array(bytes)?;
    let at = Timestamp::from_micros(read_f64_as_u64(bytes)?);
    let expires_at = Timestamp::from_micros(read_f64_as_u64(bytes)?);
    let fence = Fence::new(bytes.try_get_u64().ok()?);
    let token = Token::from_bytes(array(bytes)?);
    let fingerprint = match flags & HAS_FINGERPRINT {
        0 => None,
        _ => Some(postcard::from_bytes(bytes.split_off(bytes.len().checked_sub(FINGERPRINT_LEN)?..)?).ok()?),
    };
    let (phase, ended) = match phase {
        0 => {
            let started = flags & STARTED != 0;
            (Phase::InProgress { token, lease_until: at, stage: Stage::Run, started, alone: false }, None)
        }
        4 => (
            Phase::Completed(Outcome { result: postcard::from_bytes(bytes).ok()?, at, attempt: 1 }),
            Some(Ended { token, fence, by: EndedBy::Complete }),
        ),
        _ => return None,
    };
    let counters = Counters::default();
    let first_at = Timestamp::from_micros(fence.get());
    Some(Record { phase, fingerprint, counters, generation: fence, fence, first_at, expires_at, ended })
}

fn read_long(bytes: &mut &[u8]) -> Option<Record> {
    let [phase, flags, ended_by] = array(bytes)?;
    let mut count = || bytes.try_get_u16().ok().map(u32::from);
    let counters = Counters { failures: count()?, interruptions: count()?, crashes: count()? };
    let mut time = || read_f64_as_u64(bytes).map(Timestamp::from_micros);
    let at = time()?;
    let expires_at = time()?;
    let first_at = time()?;
    let mut read_fence = || bytes.try_get_u64().ok().map(Fence::new);
    let fence = read_fence()?;
    let generation = read_fence()?;
    let ended_fence = read_fence()?;
    let ended_token = Token::from_bytes(array(bytes)?);
    let encoded = array::<FINGERPRINT_LEN>(bytes)?;

    let reason = |bytes: &[u8]| postcard::from_bytes::<FailReason>(bytes).ok();
    let phase = match phase {
        0 | 1 => {
            let token = Token::from_bytes(array(bytes)?);
            let stage = if phase == 0 { Stage::Run } else { Stage::DeadLetter(reason(bytes)?) };
            Phase::InProgress {
                token,
                lease_until: at,
                stage,
                started: flags & STARTED != 0,
                alone: flags & ISOLATED != 0,
            }
        }
        2 => Phase::Released { not_before: at },
        3 => Phase::Owed(reason(bytes)?),
        4 => Phase::Completed(Outcome {
            result: postcard::from_bytes(bytes).ok()?,
            at,
            attempt: counters.attempts() + 1,
        }),
        5 => {
            let reason = reason(bytes)?;
            // The counters do not include an attempt that failed permanently with a message.
            Phase::Failed(Failed {
                attempts: counters.attempts()
                    + u32::from(reason.detail().is_some() && flags & CANCELLED_WHILE_WAITING == 0),
                reason,
                at,
            })
        }
        _ => return None,
    };
    let transitions =
        [EndedBy::Complete, EndedBy::Retry, EndedBy::ForGood, EndedBy::DeadLettered, EndedBy::Release];
    let ended = match ended_by.checked_sub(1) {
        Some(index) => {
            Some(Ended { token: ended_token, fence: ended_fence, by: *transitions.get(usize::from(index))? })
        }
        None => None,
    };
    let fingerprint = if let [0, ..] = encoded { None } else { Some(postcard::from_bytes(&encoded).ok()?) };
    Some(Record { phase, fingerprint, counters, generation, fence, first_at, expires_at, ended })
}

pub(crate) fn encode_fingerprint(fingerprint: Option<&Fingerprint>) -> [u8; FINGERPRINT_LEN] {
    let mut bytes = [0; FINGERPRINT_LEN];
    // This cannot fail, because a version and a hash always fit.
    let _ = fingerprint.map(|fingerprint| postcard::to_slice(fingerprint, &mut bytes));
    bytes
}

/// An ID for one call. It separates that call's ordered groups from those of other calls that are merged into the
/// same script run.
#[derive(Clone, Copy)]
pub(crate) struct CallId(u32);

impl CallId {
    pub(crate) fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }

    fn put(self, group: Option<u32>, bytes: &mut Vec<u8>) {
        match group {
            Some(group) => {
                bytes.put_u8(1);
                [self.0, group].into_iter().for_each(|number| bytes.put_u32(number));
            }
            None => bytes.put_slice(&NO_GROUP),
        }
    }
}

/// The start of the argument for a key that is in no group.
pub(crate) const NO_GROUP: [u8; 9] = [0; 9];

/// The length of the prefix that claim arguments usually share, which is everything except the token and the
/// fingerprint.
pub(crate) const CLAIM_PREFIX_LEN: usize = 42;
/// The length of the prefix that write arguments usually share, which is everything before the fencing token.
pub(crate) const SETTLE_PREFIX_LEN: usize = 47;

pub(crate) fn put_claim(request: &ClaimRequest, call_id: CallId, bytes: &mut Vec<u8>) {
    let rules = &request.rules;
    call_id.put(request.group, bytes);
    bytes.put_u8(
        u8::from(request.started) * STARTED + u8::from(request.fingerprint.is_some()) * HAS_FINGERPRINT,
    );
    [rules.lease, rules.retention, rules.max_delay].into_iter().for_each(|time| bytes.put_f64(micros(time)));
    [rules.max_failures, rules.max_crashes].into_iter().for_each(|limit| bytes.put_u32(limit));
    bytes.put_slice(request.token.as_bytes());
    if request.fingerprint.is_some() {
        bytes.put_slice(&encode_fingerprint(request.fingerprint.as_ref()));
    }
}

pub(crate) fn put_settle(request: &SettleRequest, call_id: CallId, max_value: usize, bytes: &mut Vec<u8>) {
    let SettleRequest { claim: claim @ Claim { rules, .. }, verb: transition, group } = request;
    call_id.put(*group, bytes);
    let (number, delay) = match transition {
        Transition::Complete { .. } => (1, Duration::ZERO),
        Transition::Fail(Failing::Retry { delay }) => (2, *delay),
        Transition::Fail(Failing::ForGood(_)) => (3, Duration::ZERO),
        Transition::DeadLettered => (4, Duration::ZERO),
        Transition::Release { delay } => (5, *delay),
        Transition::Started => (6, Duration::ZERO),
        Transition::Renew => (7, Duration::ZERO),
    };
    // A first claim's generation equals its fencing token. It is left out, so that all first claims share one prefix.
    let is_first = claim.generation == claim.fence;
    bytes.put_slice(&[number, is_first.into()]);
    [rules.retention, rules.lease, delay.min(rules.max_delay)]
        .into_iter()
        .for_each(|time| bytes.put_f64(micros(time)));
    bytes.put_u32(rules.max_failures);
    bytes.put_u64(if is_first { 0 } else { claim.generation.get() });
    bytes.put_u64(claim.fence.get());
    bytes.put_slice(claim.token.as_bytes());
    // Writing to a `Vec` cannot fail.
    let _ = match transition {
        Transition::Complete { result } => {
            postcard::to_extend(&StoredResult::within(result.clone(), max_value.min(rules.max_result)), bytes)
        }
        Transition::Fail(Failing::ForGood(reason)) => postcard::to_extend(&reason.clone().cut(), bytes),
        _ => return,
    };
}
