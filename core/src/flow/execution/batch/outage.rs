//! Keeps the batches of a batch handler together through a *total outage*, which begins when many messages have failed
//! since the last success, and ends with the next success.
//!
//! Meanwhile, waits end at common times, and an ordinary error of a batch counts as `unavailable`. A run of poison
//! messages looks the same, so a batch with a message that has not failed by itself is still bisected, up to a limit.
//!
//! The messages that have failed in the outage are *excused*: they go on sharing calls, until they fail alone or with
//! an ordinary error after it. This is not durable, so in another process, a message with a failed attempt runs alone.
//!
//! Invariants:
//!
//! - A total outage costs few calls, and so does its backlog.
//!   Tested by `backlog_of_an_outage_drains_in_few_calls`.
//! - A message that has failed alone while others succeeded stays alone.
//!   Tested by `message_that_failed_while_others_succeeded_stays_alone`.
//! - A run of poison messages hardly delays the good ones behind it.
//!   Tested by `good_messages_finish_promptly_behind_a_run_of_poison_messages`.
//! - The same poison messages never begin a second outage.
//!   Tested by `poison_messages_run_alone_once_another_message_has_succeeded`.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::refusal::is_too_old;
use super::{BatchMember, BatchRole, CONFLICT, has_succeeded};
use crate::claim::{Claim, Failing};
use crate::flow::claim::NoLease;
use crate::flow::{AttemptError, Flow};
use crate::handler::{Effects, Failure, FailureKind};
use crate::message::id::DedupKey;
use crate::unwind::drop_caught;

/// This many messages must fail without a success in between. Fewer may be poison messages.
const MIN_FAILED: usize = 32;
/// A batch up to this size is the last step of a bisection.
const MAX_LAST_STEP: usize = 3;
/// Without a success, this many batches with a new message are bisected in each period. Each costs two calls, and
/// isolates about one message.
const MAX_BISECTIONS: u32 = 256;
const BISECTION_PERIOD: Duration = Duration::from_secs(60);
/// Waits end at multiples of one, two, four or this many seconds.
const MAX_STEP_SECONDS: u64 = 8;
/// For how long after an outage its backlog is assumed to drain.
const DRAIN_TIME: Duration = Duration::from_secs(30);
const MAX_MESSAGES: usize = 100_000;

#[derive(Debug, Default)]
pub(crate) struct TotalOutage {
    hasher: RandomState,
    state: Mutex<State>,
}

/// What the failure of a message was due to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Outage,
    Message,
}

/// Messages are the hashes of their keys. A collision only changes which messages share a call.
#[derive(Debug, Default)]
struct State {
    /// The messages that have failed since the last success, except those that were known to be at fault.
    failed: HashSet<u64>,
    /// The known causes, for messages that have not succeeded since.
    causes: HashMap<u64, Cause>,
    was_last_call_successful: bool,
    drains_until: Duration,
    /// The batches that were bisected in the current period, which a success ends too.
    bisections: u32,
    period_ends_at: Duration,
}

impl State {
    fn is_on(&self) -> bool {
        self.failed.len() >= MIN_FAILED
    }

    fn may_bisect(&self, now: Duration) -> bool {
        self.bisections < MAX_BISECTIONS || now >= self.period_ends_at
    }

    fn record_bisection(&mut self, now: Duration) {
        if now >= self.period_ends_at {
            self.bisections = 0;
            self.period_ends_at = now + BISECTION_PERIOD;
        }
        self.bisections = self.bisections.saturating_add(1);
    }

    fn excuses(&self, message: u64) -> bool {
        match self.causes.get(&message) {
            Some(cause) => *cause == Cause::Outage,
            None => self.is_on() && self.failed.contains(&message),
        }
    }

    /// A message that still fails after its outage is probably poison. If it counted towards another outage, a run of
    /// them would begin one after every success.
    fn withdraw_excuse(&mut self, message: u64) {
        if !self.is_on()
            && let Some(cause) = self.causes.get_mut(&message)
        {
            *cause = Cause::Message;
        }
    }

    fn record_failure(&mut self, message: u64, is_alone: bool, has_failed_attempts: bool) {
        let follows_success = std::mem::take(&mut self.was_last_call_successful);
        let cause = self.causes.get(&message).copied();
        let is_at_fault = cause.map_or(has_failed_attempts, |cause| cause == Cause::Message);
        if is_at_fault || self.failed.len() >= MAX_MESSAGES || !self.failed.insert(message) {
            return;
        }
        if is_alone && !self.is_on() && (follows_success || cause == Some(Cause::Outage)) {
            self.causes.insert(message, Cause::Message);
        }
    }

    /// Returns whether this ends an outage.
    fn record_success(&mut self, messages: impl Iterator<Item = u64>, now: Duration) -> bool {
        let was_on = self.is_on();
        let failed = std::mem::take(&mut self.failed);
        // Messages that end as dead letters or in another worker are never removed.
        if self.causes.len() >= MAX_MESSAGES {
            self.causes.clear();
        }
        if was_on {
            self.drains_until = now + DRAIN_TIME;
            for message in failed {
                self.causes.entry(message).or_insert(Cause::Outage);
            }
        }
        if !self.causes.is_empty() {
            for message in messages {
                self.causes.remove(&message);
            }
        }
        self.was_last_call_successful = true;
        self.period_ends_at = now;
        was_on
    }
}

impl TotalOutage {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_on(&self) -> bool {
        self.lock().is_on()
    }

    /// Returns whether there is an outage, or one has just ended.
    pub(crate) fn is_recent(&self, now: Duration) -> bool {
        let state = self.lock();
        state.is_on() || now < state.drains_until
    }

    /// Returns whether the message with this `key` has failed, but only in an outage.
    pub(crate) fn excuses(&self, key: &DedupKey) -> bool {
        self.lock().excuses(self.hasher.hash_one(key))
    }

    /// During an outage, lengthens a wait that begins `now`, so that it ends together with others.
    pub(crate) fn align(&self, delay: Duration, now: Duration) -> Duration {
        if self.is_on() { aligned(delay, now) } else { delay }
    }

    /// Records a call in which a message has succeeded. `keys` includes the messages that have failed in it, which
    /// lose their excuse.
    pub(in crate::flow) fn record_success<'a>(
        &self,
        flow: &Flow,
        keys: impl IntoIterator<Item = &'a DedupKey>,
    ) {
        let messages = keys.into_iter().map(|key| self.hasher.hash_one(key));
        let has_ended = self.lock().record_success(messages, flow.clock.monotonic());
        if has_ended {
            tracing::info!(scope = %flow.identifier.scope, "a call of the batch handler has succeeded again");
        }
    }

    /// Records the `error` of a message in a call without any success.
    pub(in crate::flow) fn record_error(
        &self,
        flow: &Flow,
        claim: &Claim,
        error: &AttemptError,
        is_alone: bool,
    ) {
        let is_ordinary = matches!(error, AttemptError::Failed { failing: Failing::Retry { .. }, .. });
        if is_ordinary || matches!(error, AttemptError::Unavailable { .. }) {
            self.record_failure(flow, claim, is_alone, is_ordinary);
        }
    }

    fn record_failure(&self, flow: &Flow, claim: &Claim, is_alone: bool, is_ordinary: bool) {
        // In a shared transaction, each message has a call of its own anyway.
        if !flow.batches.window.is_in_use() {
            return;
        }
        let has_begun = {
            let mut state = self.lock();
            let was_on = state.is_on();
            let message = self.hasher.hash_one(&claim.key);
            if is_ordinary {
                state.withdraw_excuse(message);
            }
            state.record_failure(message, is_alone, claim.counters.failures > 0);
            state.is_on() && !was_on
        };
        if has_begun {
            tracing::info!(
                scope = %flow.identifier.scope,
                "{MIN_FAILED} messages in a row have failed, so most batches are retried whole until a call succeeds"
            );
        }
    }
}

/// Short delays have short steps, so that they stay short.
fn aligned(delay: Duration, now: Duration) -> Duration {
    let step = 1_u64 << delay.as_secs().clamp(1, MAX_STEP_SECONDS).ilog2();
    let due_at = now.saturating_add(delay);
    let seconds = due_at.as_secs().saturating_add(u64::from(due_at.subsec_nanos() > 0));
    Duration::from_secs(seconds.div_ceil(step).saturating_mul(step)).saturating_sub(now)
}

/// Records a call that has left its results in the claims of `batch`.
pub(super) fn record_results(flow: &Flow, batch: &[&mut BatchMember<'_>]) {
    let outage = &flow.batches.outage;
    let has_success = batch.iter().any(|member| match &*member.claimed {
        Ok(lease) => has_succeeded(lease),
        Err(no_lease) => matches!(no_lease, NoLease::SettledByBatch(_)),
    });
    if has_success {
        return outage.record_success(flow, batch.iter().filter_map(|member| member.message.dedup_key()));
    }
    for lease in batch.iter().filter_map(|member| member.claimed.as_ref().ok()) {
        if let BatchRole::Ran(ran) = &lease.batch_role
            && let Err(error) = &**ran
        {
            outage.record_error(flow, lease.claim(), error, /* is_alone */ batch.len() == 1);
        }
    }
}

/// Records a batch that has failed as a whole, and is bisected. A large one says little, since one message can fail it.
/// The last step counts, because unordered messages run alone only after all halves of their batch.
pub(super) fn record_failed_batch(flow: &Flow, batch: &[&mut BatchMember<'_>], cause: &str) {
    if cause == CONFLICT {
        return;
    }
    let outage = &flow.batches.outage;
    if has_new_message(batch) {
        outage.lock().record_bisection(flow.clock.monotonic());
    }
    if batch.len() > MAX_LAST_STEP {
        return;
    }
    for lease in batch.iter().filter_map(|member| member.claimed.as_ref().ok()) {
        outage.record_failure(flow, lease.claim(), /* is_alone */ true, /* is_ordinary */ true);
    }
}

/// Returns whether `batch` has a message without a failed attempt.
fn has_new_message(batch: &[&mut BatchMember<'_>]) -> bool {
    batch.iter().any(|member| member.claimed.as_ref().is_ok_and(|lease| lease.claim().counters.failures == 0))
}

/// Returns whether an ordinary error of `batch` would count as `unavailable`. An old batch is bisected as usual, so that
/// each of its messages has run alone before its deadline.
pub(super) fn applies_to(flow: &Flow, batch: &[&mut BatchMember<'_>]) -> bool {
    let outage = &flow.batches.outage;
    if batch.len() < 2 || !outage.is_on() || is_too_old(flow, batch) {
        return false;
    }
    !has_new_message(batch) || !outage.lock().may_bisect(flow.clock.monotonic())
}

/// Makes a call `unavailable` as a whole, if it has returned nothing but ordinary errors.
pub(super) fn mark_unavailable(result: &mut Result<Effects, Failure>) {
    let is_ordinary =
        |failure: &Failure| failure.kind == FailureKind::Retry(None) && failure.store_error().is_none();
    if let Ok(Effects { results, tx: None, .. }) = result
        && results.iter().all(|result| result.as_ref().is_err_and(is_ordinary))
        && let Some(Err(failure)) = results.pop()
    {
        drop_caught(std::mem::replace(result, Err(failure)));
    }
    if let Err(failure) = result
        && is_ordinary(failure)
    {
        failure.kind = FailureKind::Unavailable;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANY: u64 = MIN_FAILED as u64;

    fn fail_alone(state: &mut State, messages: std::ops::Range<u64>, has_failed_attempts: bool) {
        messages.for_each(|message| state.record_failure(message, true, has_failed_attempts));
    }

    fn succeed(state: &mut State) -> bool {
        state.record_success([u64::MAX].into_iter(), Duration::ZERO)
    }

    #[test]
    fn retries_of_failing_messages_are_no_outage() {
        let mut state = State::default();
        for first in [0, MANY] {
            fail_alone(&mut state, first..first + MANY - 1, false);
            assert!(!succeed(&mut state));
        }
        fail_alone(&mut state, 0..2 * MANY - 1, true);
        assert!(!state.is_on() && !state.excuses(1));
    }

    #[test]
    fn outage_excuses_a_message_until_it_fails_alone_after_a_success() {
        let mut state = State::default();
        succeed(&mut state);
        fail_alone(&mut state, 0..MANY, false);
        assert!(succeed(&mut state));
        assert!(!state.excuses(0) && (1..MANY).all(|message| state.excuses(message)));

        fail_alone(&mut state, 1..3, true);
        state.record_failure(3, false, true);
        fail_alone(&mut state, MANY..2 * MANY, false);
        assert!(succeed(&mut state));
        assert_eq!([1, 2, 3].map(|message| state.excuses(message)), [false, false, true]);
    }

    #[test]
    fn waits_end_together_and_never_early() {
        let now = Duration::from_millis(100);
        for (delay, due_at) in [(0, 1), (900, 1), (2500, 4), (5000, 8), (9000, 16), (60_000, 64)] {
            assert_eq!(now + aligned(Duration::from_millis(delay), now), Duration::from_secs(due_at));
        }
    }
}
