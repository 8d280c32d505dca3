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
use super::searches::Search;
use crate::flow::admission::window::{MAX_PAUSE, Snooze};
use crate::flow::outcome::deferral::{self, MIN_SNOOZE};
use crate::flow::{BatchSlot, Flow, Message, Order, Starter};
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
    pub(super) is_half: bool,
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

impl Refusal {
    pub(super) async fn decide(
        self,
        flow: &Flow,
        batch: &[&mut BatchMember<'_>],
        batch_slot: Option<&mut BatchSlot>,
    ) -> Next {
        let (Some(first), now) = (batch.first(), flow.clock.monotonic()) else { return Next::Wait };
        let waits_for = |one: &Message, next| self.order == Order::Strict && one.shares_ordering_key(next);
        let runs = batch.chunk_by(|one, next| waits_for(one.message, next.message));
        let has_one_key = runs.clone().count() == 1;
        let were_refused =
            flow.batches.searches.were_all_refused(runs.filter_map(|run| run.first()?.message.key()));
        first.message.key().filter(|_| has_one_key).inspect(|key| flow.batches.searches.record_refusal(key));
        let call_time = now.saturating_sub(self.began);
        let is_costly = self.snooze.is_some() && !flow.batches.window.blames_keys(now);
        let may_search =
            || flow.batches.searches.allows(self.search, now, call_time, were_refused, is_costly);
        let Some(delay) = self.snooze.map(|delay| delay.max(MIN_SNOOZE)) else {
            return if batch.len() > 1 && may_search() { Next::Bisect } else { Next::Wait };
        };
        let leases = || batch.iter().filter_map(|member| member.claimed.as_ref().ok());
        let age = || leases().map(|lease| deferral::age(&*flow.clock, lease)).max().unwrap_or_default();
        let is_again = self.is_half || self.repeats > 0 || were_refused;
        let snooze = Snooze { began: self.began, delay, is_again, has_one_key };
        let may_be_throttled = batch_slot.is_some() && flow.batches.window.record_snooze(flow, snooze);
        // Bisecting at half of `max_age` leaves the healthy messages time to succeed by themselves.
        let is_too_old = || batch.len() > 1 && age() >= flow.policy.max_age() / 2;
        // With `recover`, a crash during a wait in place would look like one in the handler.
        let batch_slot = batch_slot.filter(|_| (may_be_throttled || is_too_old()) && !flow.recovers());
        let may_repeat =
            batch_slot.is_some() && !self.is_half && self.repeats < MAX_REPEATS && delay <= MAX_PAUSE;
        // Half of the delay counts as having waited, because a handler may lengthen its snoozes.
        let has_waited = age() >= call_time + delay / 2;
        let next = if may_repeat && !is_too_old() {
            Next::Repeat
        } else if is_too_old() || (has_waited && !has_one_key && may_search()) {
            Next::Bisect
        } else {
            return Next::Wait;
        };
        // Under throttling, halves that ran immediately would be refused too.
        if let (Some(batch_slot), Starter::Worker(closing)) = (batch_slot, first.starter) {
            tokio::select! {
                biased;
                // Waiting could dead-letter every message of a batch that is too old.
                () = closing.requested() => return if is_too_old() { Next::Bisect } else { Next::Wait },
                () = batch_slot.wait(now + delay.min(MAX_PAUSE)) => {}
            }
        }
        next
    }
}
