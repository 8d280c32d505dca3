//! The last stage of a [turn](super::turn): runs the claimed messages in order, and passes their outcomes to the
//! pipeline.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::caller::LaneCaller;
use super::failure_streak::FailureStreak;
use super::mixed::SPLIT_AFTER;
use super::next_move::{Facts, HeadClaim, Move, next_move};
use super::{Lane, Role};
use crate::flow::claim::{Claimed, NoLease};
use crate::flow::execution::batch;
use crate::flow::{self, BatchSlot, Handled, Order};
use crate::store::queued_entry::EntryKind;
use crate::worker::exit::{Exit, Settlement};
use crate::worker::next_step::Step;
use crate::worker::processing::pipeline::PendingOutcome;
use crate::worker::state::Shared;
use crate::worker::state::in_flight::InFlight;
use crate::worker::state::wait_state::Wait;
use crate::worker::wait::offload::offload_delay;

/// Why the head of a lane is not finished.
pub(super) enum Blocked {
    Waiting(Wait),
    /// It needs a new admission or a new claim.
    TurnEnds,
}

impl Lane<'_> {
    /// Handles the claimed messages in order, until the turn's time is used up. `has_pending_outcomes` says whether
    /// outcomes were in flight during the claim. Returns why the head must wait, if it must.
    pub(super) async fn run(
        &mut self,
        has_pending_outcomes: bool,
        mut batch_slot: Option<BatchSlot>,
    ) -> Option<Wait> {
        let in_batches = self.in_batches();
        let began = self.shared.flow.clock.monotonic();
        let mut any_ran = has_pending_outcomes;
        let mut handled_count = 0;
        let mut split_at = (self.role == Role::Mixed).then(|| began + SPLIT_AFTER);
        // A batch handler may always be slow, whereas the handlers in a shared transaction should be quick.
        let mut may_split = split_at.is_some() && !self.shared.has_batch_handler();
        loop {
            if may_split && self.check_split(split_at) {
                break;
            }
            let claimed = self.claims.as_slice().first()?;
            let head = self.deliveries.front();
            let facts = Facts {
                claim: HeadClaim::new(claimed, in_batches),
                must_release: head.is_some_and(|head| must_release(head, claimed)),
                has_handled_any: handled_count > 0,
                any_ran,
                pending: self.pipeline.len(),
                depth: self.depth,
                has_failed_write: self.pipeline.has_failed_write(),
            };
            match next_move(facts) {
                Move::End => return None,
                Move::FlushAndEnd => break,
                Move::DrainTo(max) => {
                    self.pipeline.drain_to(max).await;
                    continue;
                }
                Move::JoinOriginal => {
                    self.join_original()?;
                    handled_count += 1;
                    continue;
                }
                Move::RunBatch => {
                    let is_healthy = self.run_batch(split_at.as_mut(), batch_slot.as_mut()).await;
                    may_split |= !is_healthy;
                    if may_split && self.check_split(split_at) {
                        break;
                    }
                    any_ran = true;
                }
                Move::Run => any_ran = true,
                Move::Dispose => {}
            }
            let blocked = match self.gather_deferred() {
                0 => self.run_head().await,
                count => Box::pin(self.defer(count)).await,
            };
            match blocked {
                Some(Blocked::Waiting(wait_reason)) => return Some(wait_reason),
                Some(Blocked::TurnEnds) => break,
                None => {}
            }
            handled_count += 1;
            // After slow handlers, store their outcomes before starting anything else.
            if !self.record_progress(began, handled_count) {
                break;
            }
        }
        self.pipeline.drain_to(0).await;
        None
    }

    /// Adapts the size of the next claim to a turn that `began` at this time. Returns whether the turn may go on.
    fn record_progress(&mut self, began: Duration, handled_count: usize) -> bool {
        if !self.mode.is_enforced() || self.in_batches() || self.may_finish_run() {
            return true;
        }
        let took = self.shared.flow.clock.monotonic().saturating_sub(began);
        self.batch_size.record_progress(took, handled_count)
    }

    /// Passes the head to the pipeline, behind its original. Returns `None` if the original is not there.
    fn join_original(&mut self) -> Option<()> {
        let Err(NoLease::Duplicate(outcome)) = self.claims.as_slice().first()? else { return None };
        let head = self.deliveries.pop_front()?;
        if let Some(head) = self.pipeline.push_duplicate(head, Arc::clone(outcome)) {
            self.deliveries.push_front(head);
            return None;
        }
        drop(self.claims.next()?);
        Some(())
    }

    /// Runs a batch that starts with the head, and leaves each result in its claim. Returns `false` if anything failed.
    async fn run_batch(
        &mut self,
        split_at: Option<&mut Duration>,
        batch_slot: Option<&mut BatchSlot>,
    ) -> bool {
        let Shared { flow, handler, .. } = self.shared;
        let members = self.deliveries.iter_mut().zip(self.claims.as_mut_slice());
        let members = members.take_while(|(item, claimed)| !must_release(item, claimed));
        let members = members.map_while(|(item, claimed)| item.batch_member(claimed)).collect();
        let run = Box::pin(batch::run(flow, &**handler, members, Order::Strict, split_at, batch_slot));
        let offloading = self.backlog.offload_after(offload_delay(self.shared), &mut [], InFlight::offload);
        tokio::select! {
            biased;
            is_healthy = run => is_healthy,
            never = offloading => match never {},
        }
    }

    /// Records and returns whether it is too late to call the handler for the head.
    fn check_split(&mut self, split_at: Option<Duration>) -> bool {
        self.must_split = split_at.is_some_and(|at| {
            self.claims.as_slice().first().is_some_and(batch::awaits_run)
                && self.shared.flow.clock.monotonic() >= at
        });
        self.must_split
    }

    /// Returns whether this is a run of stored messages that delays nobody. Every new run starts with a full batch, so
    /// ending that early would cost each run a release and another claim.
    fn may_finish_run(&self) -> bool {
        let Some(head) = self.deliveries.front() else { return false };
        let is_stored = head.message.queued().is_some_and(|entry| entry.kind == EntryKind::Stored);
        is_stored && !head.is_closing() && self.shared.has_enough_handlers.load(Relaxed)
    }

    /// Handles the head with its claim, and then either settles it or passes its outcome to the pipeline.
    async fn run_head(&mut self) -> Option<Blocked> {
        let in_batches = self.in_batches();
        let Self { shared, deliveries, backlog, claims, pipeline, streak, mode, .. } = self;
        let mut claimed = claims.next()?;
        let (head, behind) = deliveries.make_contiguous().split_first_mut()?;
        // A batch handler may have run the messages behind the head already.
        let behind = if in_batches { &mut [] } else { behind };
        head.record_claim(&claimed);
        let Some(message) = head.loaded() else { return Some(Blocked::TurnEnds) };
        let signals = head.signals();
        let delays_others = &AtomicBool::new(false);
        let mut caller = LaneCaller {
            delays_others,
            shared,
            later_claims: claims.as_mut_slice(),
            pipeline,
            streak,
            mode: *mode,
            position: message.delivery.position(),
        };
        let handled = match batch::take_completion(&mut claimed) {
            Some(completion) => Handled::Succeeded(completion),
            None => tokio::select! {
                biased;
                handled = flow::handle(&shared.flow, &*shared.handler, message, claimed, signals, &mut caller) => handled,
                never = backlog.during_attempt(shared, message, behind, delays_others) => match never {},
            },
        };
        match handled {
            Handled::Succeeded(mut completion) => {
                *streak = FailureStreak::default();
                let mut item = deliveries.pop_front();
                if let Some(settlement) = Settlement::observed(&mut completion) {
                    item.take()?.settle(settlement);
                }
                pipeline.push(PendingOutcome::new(completion, item));
            }
            // The turn goes on if the head leaves. Ending it would discard the results that a batch has left for other
            // keys, and a run of failures would claim each message many times.
            Handled::Decided(disposition) => {
                let exit = Exit::new(head, disposition);
                if exit.may_block_key() && !pipeline.drain_to(0).await {
                    return Some(Blocked::TurnEnds);
                }
                let settlement = match exit.finish(head, Order::Strict).await {
                    Ok(settlement) => settlement,
                    Err(wait_reason) => return Some(Blocked::Waiting(wait_reason)),
                };
                if let Some(settled) = settlement.outcome() {
                    streak.record_settled(settled);
                }
                deliveries.pop_front()?.settle(settlement);
            }
            Handled::HeldBack => return Some(Blocked::TurnEnds),
        }
        None
    }
}

/// Returns whether `item` must give up its claim, because it was offloaded or its key has become held since.
fn must_release(item: &InFlight, claimed: &Claimed) -> bool {
    match item.next_step() {
        Step::Load => true,
        Step::Follow => batch::awaits_run(claimed),
        _ => false,
    }
}
