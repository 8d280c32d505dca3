//! Decides whether a batch that snoozes or is `unavailable` as a whole is searched, or waits as a whole.

use std::time::Duration;

use super::searches::Search;
use super::{BatchMember, Ran};
use crate::clock::timeout;
use crate::flow::{Flow, Message, Order, Starter};
use crate::handler::{Failure, FailureKind};
use crate::store::queued_entry::EntryKind;

/// Returns whether the failure of a whole batch counts no attempt, so that it can apply to each of its messages.
pub(super) fn is_refusal(failure: &Failure) -> bool {
    matches!(failure.kind, FailureKind::Unavailable | FailureKind::Unsupported | FailureKind::Snooze(_))
        && failure.store_error().is_none()
}

/// Returns whether `batch` has only messages of one ordering key, which wait for each other.
pub(super) fn has_one_key(batch: &[&mut BatchMember<'_>], order: Order) -> bool {
    let is_of = |first: &Message| batch.iter().all(|member| member.message.shares_ordering_key(first));
    order == Order::Strict && batch.first().is_some_and(|first| is_of(first.message))
}

/// Marks the messages of a batch that waits as a whole, if throttling explains that it was `unavailable`.
pub(super) fn mark_throttled(flow: &Flow, batch: &mut [&mut BatchMember<'_>], ran: &Ran) {
    if matches!(ran.effects.results.first(), Some(Err(Failure { kind: FailureKind::Unavailable, .. }))) {
        let now = flow.clock.monotonic();
        for lease in batch.iter_mut().filter_map(|member| member.claimed.as_mut().ok()) {
            lease.was_throttled = flow.throttling.explains_refusal(&lease.claim().key, now);
        }
    }
}

/// The call of a batch that was refused.
pub(super) struct Refusal {
    pub(super) is_snooze: bool,
    pub(super) is_half: bool,
    pub(super) call_time: Duration,
    pub(super) order: Order,
    pub(super) search: Search,
}

impl Refusal {
    /// Returns `true` if the batch is to run again in halves. Otherwise it returns when the batch may free its slot.
    pub(super) async fn decide(self, flow: &Flow, batch: &[&mut BatchMember<'_>]) -> bool {
        let (Some(first), now) = (batch.first(), flow.clock.monotonic()) else { return false };
        let (has_one_key, entry) = (has_one_key(batch, self.order), first.message.queued());
        let runs = batch.chunk_by(|one, next| {
            self.order == Order::Strict && one.message.shares_ordering_key(next.message)
        });
        let has_failed_keys_only =
            flow.throttling.were_all_refused(runs.filter_map(|run| run.first()?.message.key()));
        flow.throttling.record_refusal(first.message.key().filter(|_| has_one_key), now);
        // A handler that snoozes has asked not to be called yet. But its messages return from the store together, so
        // one that always snoozes would hold the others until `max_age`.
        let has_waited = entry.is_some_and(|entry| entry.run.lane.is_some() || entry.history().postponed > 0);
        if (!self.is_snooze || (has_waited && !has_one_key))
            && (self.is_half || flow.throttling.allows_search(now))
            && flow.searches.allows(self.search, now, self.call_time, has_failed_keys_only)
        {
            return true;
        }
        if !self.is_half {
            flow.throttling.extend_pause(now);
            // Stored messages pause before they are taken, where they can add up to fuller batches.
            if entry.is_none_or(|entry| entry.kind != EntryKind::Stored) {
                pause(flow, first.starter, flow.throttling.pause(now)).await;
            }
        }
        false
    }
}

/// Waits until a throttling dependency should accept the next call of a bisection.
pub(in crate::flow::execution) async fn pause_for_search(flow: &Flow, starter: Starter<'_>) {
    pause(flow, starter, flow.throttling.pause_for_search(flow.clock.monotonic())).await;
}

/// Lets a worker's batch wait for `time`, or until its messages are closing.
async fn pause(flow: &Flow, starter: Starter<'_>, time: Duration) {
    if let Starter::Worker(closing) = starter
        && !time.is_zero()
    {
        let _scheduled = flow.client.activity.progressing();
        timeout(&*flow.clock, time, closing.requested()).await;
    }
}
