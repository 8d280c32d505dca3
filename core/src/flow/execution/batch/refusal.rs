//! Decides what happens to a batch that snoozes or is `unavailable` as a whole.
//!
//! A short snooze is spent in place, because a batch falls apart on its way through the store. A batch that snoozes
//! after it has waited may have a key that always does, so it is [searched](super::searches).
//!
//! Invariants:
//!
//! - No message runs before its snooze has ended, except in a search.
//!   Tested by `no_message_runs_before_its_snooze_has_ended`.
//! - The snooze of one key never dead-letters the message of another.
//!   Tested by `long_snooze_of_one_key_dead_letters_no_other`.

use std::time::Duration;

use super::BatchMember;
use super::searches::{RefusedCall, Search};
use crate::flow::admission::window::{MAX_PAUSE, Snooze};
use crate::flow::outcome::deferral::{self, MIN_SNOOZE};
use crate::flow::{BatchSlot, BatchState, Flow, Order, Starter};
use crate::handler::{Failure, FailureKind};

/// How often a batch waits in place and runs again unchanged.
const MAX_REPEATS: u32 = 3;

/// Returns whether the failure of a whole batch counts no attempt, so that it can apply to each of its messages.
pub(super) fn is_refusal(failure: &Failure) -> bool {
    matches!(failure.kind, FailureKind::Unavailable | FailureKind::Unsupported | FailureKind::Snooze(_))
        && failure.store_error().is_none()
}

/// The call of a batch that was refused.
pub(super) struct Refusal {
    /// `None` if it was `unavailable`.
    pub(super) snooze: Option<Duration>,
    pub(super) began: Duration,
    /// Whether the batch is a half of a bisected one.
    pub(super) is_from_bisection: bool,
    /// How often it has already waited in place and run again.
    pub(super) repeats: u32,
    pub(super) order: Order,
    pub(super) search: Search,
}

pub(super) enum Next {
    /// It has waited in place, and runs again.
    Repeat,
    Bisect,
    /// Each of its messages waits for the delay.
    Wait,
}

/// What the ordering keys of a refused batch say about the cause.
struct Keys {
    /// Whether the batch has a single key, so that bisecting it would free no other.
    is_single: bool,
    /// Whether the first message of each key has been refused before, in a call without other keys.
    were_all_refused: bool,
}

impl Refusal {
    /// Decides what happens next. If that needs a wait in place, it also waits.
    pub(super) async fn decide(
        self,
        flow: &Flow,
        batch: &[&mut BatchMember<'_>],
        batch_slot: Option<&mut BatchSlot>,
    ) -> Next {
        let Some(first) = batch.first() else { return Next::Wait };
        let BatchState { searches, window, .. } = &flow.batches;
        let now = flow.clock.monotonic();
        let call_time = now.saturating_sub(self.began);
        let keys = self.check_keys(flow, batch);
        if keys.is_single
            && let Some(key) = first.message.dedup_key()
        {
            searches.record_refusal(key);
        }
        let is_costly = self.snooze.is_some() && !window.blames_keys(now);
        let call = RefusedCall {
            ended_at: now,
            duration: call_time,
            has_failed_keys_only: keys.were_all_refused,
            is_costly,
        };
        // This can use up an allowance, so it is called only if a search would follow.
        let may_search = || searches.allows(self.search, call);

        let Some(delay) = self.snooze else {
            return if batch.len() > 1 && may_search() { Next::Bisect } else { Next::Wait };
        };
        let delay = delay.max(MIN_SNOOZE);
        let has_snoozed_before = self.is_from_bisection || self.repeats > 0 || keys.were_all_refused;
        let snooze = Snooze { began: self.began, delay, has_snoozed_before, has_one_key: keys.is_single };
        let may_be_throttled = batch_slot.is_some() && window.record_snooze(flow, snooze);

        // With `recover`, a crash during a wait in place would look like one in the handler.
        let may_wait_in_place =
            batch_slot.is_some() && (may_be_throttled || is_too_old(flow, batch)) && !flow.recovers();
        let may_repeat =
            may_wait_in_place && !self.is_from_bisection && self.repeats < MAX_REPEATS && delay <= MAX_PAUSE;
        // Half of the delay counts as having waited, because a handler may lengthen its snoozes.
        let has_waited = age(flow, batch) >= call_time + delay / 2;
        let next = if may_repeat && !is_too_old(flow, batch) {
            Next::Repeat
        } else if is_too_old(flow, batch) || (has_waited && !keys.is_single && may_search()) {
            Next::Bisect
        } else {
            return Next::Wait;
        };

        // Under throttling, halves that ran immediately would be refused too.
        if may_wait_in_place
            && let Some(batch_slot) = batch_slot
            && let Starter::Worker(closing) = first.starter
        {
            tokio::select! {
                biased;
                // Waiting could dead-letter every message of a batch that is too old.
                () = closing.requested() => return if is_too_old(flow, batch) { Next::Bisect } else { Next::Wait },
                () = batch_slot.wait(now + delay.min(MAX_PAUSE)) => {}
            }
        }
        next
    }

    fn check_keys(&self, flow: &Flow, batch: &[&mut BatchMember<'_>]) -> Keys {
        // Without an order, each message counts as a key of its own.
        let groups = batch.chunk_by(|one, next| {
            self.order == Order::Strict && one.message.order().held.is_same(next.message.order().held)
        });
        let is_single = groups.clone().count() == 1;
        let heads = groups.filter_map(|group| group.first()?.message.dedup_key());
        Keys { is_single, were_all_refused: flow.batches.searches.were_all_refused(heads) }
    }
}

/// Returns the age of the oldest message in `batch`.
fn age(flow: &Flow, batch: &[&mut BatchMember<'_>]) -> Duration {
    let leases = batch.iter().filter_map(|member| member.claimed.as_ref().ok());
    leases.map(|lease| deferral::age(&*flow.clock, lease)).max().unwrap_or_default()
}

/// Returns whether `batch` must be bisected now. At half of `max_age`, its healthy messages still have time to succeed
/// by themselves.
pub(super) fn is_too_old(flow: &Flow, batch: &[&mut BatchMember<'_>]) -> bool {
    batch.len() > 1 && age(flow, batch) >= flow.policy.max_age() / 2
}
