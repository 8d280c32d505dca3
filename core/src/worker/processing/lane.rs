//! A lane processes its deliveries in order, one handler at a time. An outcome can be in flight to the store while
//! the next handler runs.
//!
//! A lane claims a batch of messages from its head, and stops at the first message that must wait. It holds no claims
//! behind that message, because two lanes that contain duplicates of each other's messages could otherwise deadlock.
//! If handlers are slow, the batches shrink, so that few claims are held ahead of their runs.
//!
//! With durable retries, a message that must wait [moves into the store](crate::worker::stored::handover), and the lane continues.
//!
//! A batch does not stop at a duplicate, because that would cost a round trip for each one.
//!
//! Invariant: The durable outcomes of a lane are a prefix of it, unless a batch handler continues after a failure.
//! Tested by `durable_outcomes_are_a_prefix_of_their_lane`.

mod backlog;
mod batch_size;
mod deferred;
mod failure_streak;
pub(in crate::worker) mod mixed;
mod next_move;
mod turn;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use self::backlog::Backlog;
use self::batch_size::BatchSize;
use self::deferred::Waiting;
use self::failure_streak::FailureStreak;
use self::next_move::{Facts, HeadClaim, Move, next_move};
use self::turn::Interrupted;
use super::key_gate::{Ticket, prefers_lane};
use super::ordering::LaneId;
use super::pipeline::{PendingOutcome, Pipeline};
use super::task_queues::TaskQueues;
use crate::claim::Failing;
use crate::flow::claim::{Claimed, NoLease};
use crate::flow::disposition::{Disposition, Later};
use crate::flow::execution::batch;
use crate::flow::{self, AttemptError, Caller, Handled, Lease, Order, Place};
use crate::message::delivery::Position;
use crate::mode::Mode;
use crate::store::queued_entry::EntryKind;
use crate::worker::Shared;
use crate::worker::intake::in_flight::InFlight;
use crate::worker::stored::handover::hand_over;
use crate::worker::wait::offload::{OFFLOAD_AFTER, offload_delay};
use crate::worker::wait::{key_release_token, settle_or_wait};

/// How long a handler may run before the deferred commits ahead of it are confirmed without it.
const CONFIRM_AFTER: Duration = Duration::from_millis(100);

/// Processes a lane until it is empty. The lane of a `gated` key may begin with a reason to wait, and it ends as soon as
/// the key can run together with others again.
pub(in crate::worker) async fn process(
    shared: Arc<Shared>,
    queues: Arc<TaskQueues<LaneId, InFlight>>,
    id: LaneId,
    gated: Option<(Ticket, Option<Box<Disposition>>)>,
) {
    let (ticket, mut first_wait) = gated.map_or((None, None), |(ticket, wait)| (Some(ticket), wait));
    let arrived = queues.arrived(&id);
    let _counted = (id.is_from_broker() && ticket.is_none()).then(|| {
        shared.broker_lanes.fetch_add(1, Relaxed);
        scopeguard::guard(&shared.broker_lanes, |lanes| _ = lanes.fetch_sub(1, Relaxed))
    });
    let mut lane = Lane::new(&shared, &queues, &id);
    let mut last_turn_len = 0;
    loop {
        queues.take(&id, lane.depth.saturating_sub(lane.deliveries.len()), |item| {
            lane.deliveries.push_back(item)
        });
        let batch_len = lane.deliveries.len();
        let mut wait_reason = first_wait.take().map(|reason| *reason);
        if let Some(head) = lane.deliveries.front_mut() {
            last_turn_len = batch_len;
            lane.backlog.can_offload = head.can_offload();
            if wait_reason.is_none()
                && !lane.pipeline.write_during(head.wait_for_batch(batch_len, &arrived)).await
            {
                match lane.advance().await {
                    Err(Interrupted::HeadWaits(reason)) => wait_reason = Some(reason),
                    Err(Interrupted::Rejoins) => {
                        return queues.put_back(&id, std::mem::take(&mut lane.deliveries));
                    }
                    _ => {}
                }
            }
            if !lane.deferred.is_empty() {
                wait_reason = Box::pin(lane.return_to_store()).await;
            }
        } else if lane.pipeline.len() > 0 {
            tokio::select! {
                biased;
                () = lane.pipeline.step() => {}
                () = arrived.notified() => {}
            }
        } else if queues.remove_if_empty(&id) {
            return;
        }
        if ticket.is_some()
            && lane.deliveries.is_empty()
            && !lane.streak.has_begun()
            && !prefers_lane(&shared, queues.len(&id).max(last_turn_len))
            && lane.pipeline.drain_to(0).await
        {
            return;
        }
        if wait_reason.is_some() || lane.pipeline.has_failed_write() {
            let is_deferred = matches!(wait_reason, Some(Disposition::Later { why: Later::NotYet, .. }));
            lane.awaits_other_claim = ticket.is_some()
                && matches!(wait_reason, Some(Disposition::Later { why: Later::InProgress, .. }));
            Box::pin(lane.wait(wait_reason)).await;
            if ticket.is_some() && is_deferred && lane.rejoins_batches() {
                return queues.put_back(&id, std::mem::take(&mut lane.deliveries));
            }
        }
    }
}

/// Why the head of a lane is not finished.
enum Blocked {
    Waiting(Disposition),
    /// It needs a new admission or a new claim.
    TurnEnds,
}

/// The state of one lane. Its head is the first delivery in `deliveries`.
struct Lane<'a> {
    shared: &'a Shared,
    /// The deliveries that were taken from the lane's queue and are not finished, in order.
    deliveries: VecDeque<InFlight>,
    backlog: Backlog<'a>,
    is_slow: bool,
    /// The claims of the current batch whose messages have not been handled yet.
    claims: std::vec::IntoIter<Claimed>,
    /// The maximum size of a claim batch, and the maximum number of outcomes in flight.
    depth: usize,
    batch_size: BatchSize,
    pipeline: Pipeline<'a>,
    /// The mode in which the outcomes in the pipeline were claimed.
    mode: Mode,
    streak: FailureStreak,
    /// For how long a [mixed] lane may call the handler.
    split_after: Option<Duration>,
    /// Whether its remaining keys must continue in their own lanes.
    must_split: bool,
    /// Whether it belongs to a key of the gate, and its head has waited for a claim that is held elsewhere.
    awaits_other_claim: bool,
    /// The messages that return to the store, or from a mixed lane to the gate, when the turn has ended.
    deferred: Vec<Waiting>,
}

/// If the worker is dropped, the results of a finished batch handler are stored along with the pipeline's outcomes.
impl Drop for Lane<'_> {
    fn drop(&mut self) {
        for completion in self.claims.as_mut_slice().iter_mut().filter_map(batch::take_completion) {
            self.pipeline.push(PendingOutcome::new(completion, None));
        }
    }
}

impl<'a> Lane<'a> {
    fn new(shared: &'a Shared, queues: &'a TaskQueues<LaneId, InFlight>, id: &'a LaneId) -> Self {
        let depth = shared.batch.map_or(shared.flow.policy.pipeline(), |(max, _)| max);
        Self {
            shared,
            deliveries: VecDeque::new(),
            backlog: Backlog { queues, id, clock: &*shared.flow.clock, can_offload: false },
            is_slow: shared.slow_lanes.contains(id),
            claims: Vec::new().into_iter(),
            depth,
            batch_size: BatchSize::new(depth),
            pipeline: Pipeline::new(shared, Order::Strict),
            mode: shared.flow.mode.get(),
            streak: FailureStreak::default(),
            split_after: None,
            must_split: false,
            awaits_other_claim: false,
            deferred: Vec::new(),
        }
    }

    /// Handles the claimed messages in order, until the batch's time is used up. `any_ran` says whether outcomes were
    /// in flight during the claim. Returns why the head must wait, if it must.
    async fn run(&mut self, mut any_ran: bool, mut place: Option<Place>) -> Option<Disposition> {
        let flow = &self.shared.flow;
        let in_batches = self.shared.batch(self.mode).is_some();
        let began = flow.clock.monotonic();
        let mut handled_count = 0;
        let mut split_at = self.split_after.map(|limit| began + limit);
        // A batch handler may always be slow, whereas the handlers in a shared transaction should be quick.
        let mut may_split = split_at.is_some() && !self.shared.has_batch_handler();
        while !(may_split && self.check_split(split_at)) {
            let claimed = self.claims.as_slice().first()?;
            let head = self.deliveries.front();
            let facts = Facts {
                claim: HeadClaim::new(claimed, in_batches),
                must_release: head.is_some_and(|head| head.is_offloaded() || must_follow(head, claimed)),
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
                    may_split |= !self.run_batch(split_at.as_mut(), place.as_mut()).await;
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
            if self.mode.is_enforced()
                && !in_batches
                && !self.may_finish_run()
                && !self
                    .batch_size
                    .record_progress(flow.clock.monotonic().saturating_sub(began), handled_count)
            {
                break;
            }
        }
        self.pipeline.drain_to(0).await;
        None
    }

    /// Passes the head to the pipeline, behind its original. Returns `None` if the original is not there.
    fn join_original(&mut self) -> Option<()> {
        let Err(NoLease::Duplicate(outcome)) = self.claims.as_slice().first()? else { return None };
        if let Some(duplicate) =
            self.pipeline.push_duplicate(self.deliveries.pop_front()?, Arc::clone(outcome))
        {
            self.deliveries.push_front(duplicate);
            return None;
        }
        self.claims.next().map(drop)
    }

    /// Runs a batch that starts with the head, and leaves each result in its claim. Returns `false` if anything failed.
    async fn run_batch(&mut self, split_at: Option<&mut Duration>, place: Option<&mut Place>) -> bool {
        let Shared { flow, handler, .. } = self.shared;
        let members = self.deliveries.iter_mut().zip(self.claims.as_mut_slice());
        let members = members.take_while(|(item, claimed)| !must_follow(item, claimed));
        let members = members.map(|(item, claimed)| item.batch_member(claimed)).collect();
        let run = Box::pin(batch::run(flow, &**handler, members, Order::Strict, split_at, place));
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
        let entry =
            self.deliveries.front().filter(|head| !head.is_closing()).and_then(|head| head.message.queued());
        entry.is_some_and(|entry| entry.kind == EntryKind::Stored)
            && self.shared.has_enough_handlers.load(Relaxed)
    }

    /// Handles the head with its claim, and then either settles it or passes its outcome to the pipeline.
    async fn run_head(&mut self) -> Option<Blocked> {
        let Self { shared, deliveries, backlog, claims, pipeline, streak, mode, .. } = self;
        let mut claimed = claims.next()?;
        let (head, behind) = deliveries.make_contiguous().split_first_mut()?;
        // A batch handler may have run the messages behind the head already.
        let behind = if shared.batch(*mode).is_some() { &mut [] } else { behind };
        head.record_claim(&claimed);
        let message = &head.message;
        let signals = (head.starter(), head.stop());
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
                if let Some(settled) = completion.finish_early() {
                    item.take()?.settle(&settled);
                }
                pipeline.push(PendingOutcome::new(completion, item));
            }
            Handled::Decided(Disposition::Settle(settled)) if !shared.needs_placeholder(&settled) => {
                streak.record_settled(&settled);
                deliveries.pop_front()?.settle(&settled);
            }
            // The later claims are kept, so that a run of failures does not claim each message many times.
            Handled::Decided(wait_reason @ Disposition::Later { .. })
                if shared.handovers_for(head).is_some() =>
            {
                if !pipeline.drain_to(0).await {
                    return Some(Blocked::Waiting(wait_reason));
                }
                match Box::pin(hand_over(shared, head, wait_reason, Order::Strict)).await {
                    Ok(result) => deliveries.pop_front()?.settle_stored(result),
                    Err(wait_reason) => return Some(Blocked::Waiting(wait_reason)),
                }
            }
            Handled::Decided(wait_reason) => return Some(Blocked::Waiting(wait_reason)),
            Handled::HeldBack => return Some(Blocked::TurnEnds),
        }
        None
    }

    /// Finishes the pipeline, and puts back the deliveries whose outcomes were not stored, so that they are processed
    /// again in order. Returns why the first of them must wait.
    async fn put_back_unstored(&mut self) -> Option<Disposition> {
        self.pipeline.drain_to(0).await;
        let mut wait_reason = None;
        for (item, reason) in self.pipeline.take_failed().await.into_iter().rev() {
            self.deliveries.push_front(item);
            wait_reason = Some(Disposition::Unsettled(reason));
        }
        wait_reason
    }

    /// Waits until the head can be retried, which blocks the lane.
    async fn wait(&mut self, wait_reason: Option<Disposition>) {
        let Some(wait_reason) = self.put_back_unstored().await.or(wait_reason) else { return };
        let Some(head) = self.deliveries.pop_front() else { return };
        let delay = match wait_reason {
            Disposition::Later { why: Later::NotYet | Later::Failed, retry_after }
                if retry_after >= OFFLOAD_AFTER =>
            {
                Duration::ZERO
            }
            // Many short waits block the lane as much as a long one.
            _ if head.is_retry() => {
                (head.received_at + OFFLOAD_AFTER).saturating_sub(self.shared.flow.clock.monotonic())
            }
            _ => OFFLOAD_AFTER,
        };
        let key_released = key_release_token(self.shared, &head.message);
        let offloading =
            self.backlog.offload_after(delay, self.deliveries.make_contiguous(), InFlight::offload);
        let head = tokio::select! {
            biased;
            head = settle_or_wait(self.shared, head, wait_reason, key_released, Order::Strict) => head,
            never = offloading => match never {},
        };
        if let Some(head) = head {
            self.deliveries.push_front(head);
        }
    }
}

/// Returns whether `item` must give up its claim, because its key is held.
fn must_follow(item: &InFlight, claimed: &Claimed) -> bool {
    item.is_follower() && batch::awaits_run(claimed)
}

/// Connects the flow of the head, which is at `position`, to the rest of its lane.
struct LaneCaller<'a, 'b> {
    shared: &'a Shared,
    pipeline: &'a mut Pipeline<'b>,
    streak: &'a mut FailureStreak,
    mode: Mode,
    position: &'a Position,
    /// Whether the attempt has delayed other keys of its partition.
    delays_others: &'a AtomicBool,
    later_claims: &'a mut [Claimed],
}

impl Caller for LaneCaller<'_, '_> {
    async fn cancelled(&mut self) {
        if self.shared.flow.defers_commits() && self.pipeline.is_accumulating() {
            self.shared.flow.clock.sleep(CONFIRM_AFTER).await;
        }
        self.pipeline.write_until_failure().await;
    }

    fn confirms_later(&mut self) -> bool {
        !self.pipeline.has_failed_write() && (self.pipeline.len() > 0 || self.next_lease().is_some())
    }

    fn next_lease(&mut self) -> Option<&mut Lease> {
        let is_duplicate = |claimed: &Claimed| {
            matches!(claimed, Err(NoLease::Completed(_) | NoLease::Failed(_) | NoLease::Duplicate(_)))
        };
        self.later_claims.iter_mut().find(|claimed| !is_duplicate(claimed))?.as_mut().ok()
    }

    async fn before_write(&mut self, failure: Option<&mut AttemptError>) -> bool {
        if !self.mode.is_enforced() {
            return true;
        }
        if matches!(failure, Some(AttemptError::Failed { .. } | AttemptError::Unavailable { .. }))
            && self.delays_others.load(Relaxed)
        {
            self.shared.blocked_partitions.iter().for_each(|blocked| blocked.record_failure(self.shared));
        }
        if let Some(AttemptError::Failed { failing: Failing::Retry { delay }, requested_delay, .. }) = failure
        {
            self.streak.record_failure(self.shared, self.position);
            *delay =
                requested_delay.unwrap_or_else(|| self.streak.cap_backoff(*delay, &self.shared.flow.policy));
        }
        self.pipeline.drain_to(0).await
    }
}
