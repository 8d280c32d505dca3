//! Settles one entry of the store's queue, or returns it to the store to wait.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::oneshot;

use super::share::Permit;
use super::{InFlightEntries, RETRY_AFTER};
use crate::dead_letter::{DeadLetterReason, hook};
use crate::flow::disposition::Settled;
use crate::flow::outcome::retries::placeholder;
use crate::outcome::FailReason;
use crate::store::queue::Verdict;
use crate::store::queued_entry::QueuedEntry;
use crate::task;
use crate::worker::Ack;

/// After this time, the rest of a run is handed back. Behind slow handlers it would count as stalled, and keep other
/// keys from its slot.
const MAX_RUN_TIME: Duration = Duration::from_secs(2);
/// The limit while no other key needs the slot. A key loses time between its runs, and a busy key has little to spare.
const MAX_UNCONTENDED_RUN_TIME: Duration = Duration::from_secs(10);

/// If the ack is dropped while the entry still exists, the entry is taken again.
pub(super) struct QueueAck {
    pub(super) in_flight: Arc<InFlightEntries>,
    pub(super) entry: Arc<QueuedEntry>,
    pub(super) permit: Option<Arc<Permit>>,
    /// Whether later entries of its key may be waiting for the end of this one.
    pub(super) ends_run: bool,
    /// For a redriven job, the order hash of the key that its dead letter may hold.
    pub(super) order_held_by_dead_letter: Option<u64>,
    /// The delay with which the entry has returned to the store.
    pub(super) due_in: Option<Duration>,
    pub(super) is_finished: bool,
}

impl QueueAck {
    fn record_result(&self, has_succeeded: bool) {
        if let Some(permit) = &self.permit {
            permit.record_result(
                has_succeeded,
                self.entry.store.clock.monotonic().saturating_sub(self.entry.taken.0),
            );
        }
    }

    fn finish(&self, verdict: Verdict) -> oneshot::Receiver<()> {
        self.in_flight.finish((self.entry.place, verdict), self.entry.run.server)
    }

    pub(super) fn finish_in_background(self, verdict: Verdict) {
        let finished = self.finish(verdict);
        task::spawn(async move {
            let mut ack = self;
            ack.is_finished = finished.await.is_ok();
            if !ack.is_finished && !ack.entry.is_from_other_server() {
                // The entry is taken again when this ack is dropped.
                ack.in_flight.store.clock.sleep(RETRY_AFTER).await;
            }
        });
    }

    pub(super) fn dead_letter(self, reason: &str) {
        let history = self.entry.history().clone();
        self.finish_in_background(Verdict::Bury { reason: reason.to_owned(), history });
    }
}

#[async_trait]
impl Ack for QueueAck {
    fn settle(self) {
        self.finish_in_background(Verdict::Done);
    }

    fn settle_as(mut self, settled: &Settled) {
        if matches!(settled, Settled::Ran { .. }) {
            self.record_result(/* has_succeeded */ true);
            self.wake_held_key();
            if self.entry.history().failures > 0 {
                self.in_flight.schedule.record_recovery(self.entry.place.order);
            }
        }
        match settled {
            _ if self.entry.can_hold_key && placeholder::is_needed(settled) => self.hold_key(),
            // The write that stored the outcome has already removed the entry.
            Settled::Ran { .. }
            | Settled::Ignored
            | Settled::DeadLettered { reason: DeadLetterReason::Failed(_), .. } => self.is_finished = true,
            // After a resend, the entry may be the only copy of its dead letter, so it is dead-lettered again instead
            // of being removed.
            Settled::FailedBefore(failed) if failed.reason != FailReason::cancelled() => {
                let queue = self.entry.queue.as_str();
                let id = self.entry.id;
                let reason = failed.reason.code();
                tracing::error!(queue, %id, reason, "the message's ID has failed before, so it becomes a dead letter");
                if self.in_flight.has_dead_letter_hook && !failed.reason.is_by_operator() {
                    self.entry.history().last_error = Some(hook::DUPLICATE.to_owned());
                }
                self.dead_letter(reason);
            }
            _ => self.settle(),
        }
    }

    async fn return_later(&mut self, delay: Duration) -> bool {
        // A declined entry stays due, and is handed back when this ack is dropped.
        if self.entry.ticket.is_declined() || self.entry.is_from_other_server() {
            return true;
        }
        self.record_result(/* has_succeeded */ false);
        let history = self.entry.history().clone();
        self.is_finished = self.finish(Verdict::Wait { delay, history }).await.is_ok();
        self.due_in = self.is_finished.then_some(delay);
        self.is_finished
    }
}

impl Drop for QueueAck {
    fn drop(&mut self) {
        let InFlightEntries { store, taken, schedule, .. } = &*self.in_flight;
        let run = &self.entry.run;
        let is_uncontended = self.permit.as_ref().is_some_and(|permit| permit.delays_no_other());
        let limit = if is_uncontended { MAX_UNCONTENDED_RUN_TIME } else { MAX_RUN_TIME };
        let is_overdue = || run.started_at.get().is_some_and(|at| store.clock.monotonic() >= *at + limit);
        // The rest of the run must not overtake an entry that is still in the queue.
        if !self.is_finished || self.due_in.is_some() || is_overdue() {
            run.closing.cancel();
        }
        self.entry.ticket.end(self.is_finished);
        match self.due_in {
            // With a timer, this worker would always take the entry before its own consumer does.
            Some(_) if self.entry.has_other_source => {}
            Some(delay) => schedule.expect_due(delay),
            None if self.ends_run => {
                // A follower that is being stored right now is due immediately, but may miss the next take.
                schedule.end_quiet();
                taken.poll_now.notify_one();
            }
            None => {}
        }
    }
}
