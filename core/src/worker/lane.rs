//! A lane processes its deliveries in order, one handler at a time. An outcome can be in flight to the store while
//! the next handler runs.
//!
//! A lane claims a batch of messages from its head, and stops at the first message that must wait. It holds no claims
//! behind that message, because two lanes that contain duplicates of each other's messages could otherwise deadlock.
//! If handlers are slow, the batches shrink, so that few claims are held ahead of their runs.
//!
//! With durable retries, a message that must wait [moves into the store](super::handover), and the lane continues.
//!
//! A batch does not stop at a duplicate, because that would cost a round trip for each one.
//!
//! Invariant: The durable outcomes of a lane are a prefix of it, unless a batch handler continues after a failure.
//! Tested by `durable_outcomes_are_a_prefix_of_their_lane`.

mod backlog;
mod batch_size;
mod failure_streak;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join, join_all};

use self::backlog::Backlog;
use self::batch_size::BatchSize;
use self::failure_streak::FailureStreak;
use super::Shared;
use super::handover::{hand_over, hand_over_followers, release_stored};
use super::in_flight::InFlight;
use super::offload::OFFLOAD_AFTER;
use super::ordering::LaneId;
use super::pipeline::{PendingOutcome, Pipeline};
use super::slow_lanes::SLOW_HANDLER;
use super::task_queues::TaskQueues;
use super::wait::{key_release_token, settle_or_wait};
use crate::claim::Failing;
use crate::clock::timeout;
use crate::flow::claim::{self, Claimed, Subject, Unclaimed};
use crate::flow::control::Admission;
use crate::flow::disposition::{Disposition, Later};
use crate::flow::{self, AttemptError, Caller, Handled, Lease, Order, SHORT_TIMEOUT, batch};
use crate::message::delivery::Position;
use crate::mode::Mode;

/// How long a handler may run before the deferred commits ahead of it are confirmed without it.
const CONFIRM_AFTER: Duration = Duration::from_millis(100);

/// Processes a lane until it is empty.
pub(super) async fn process(shared: Arc<Shared>, queues: Arc<TaskQueues<LaneId, InFlight>>, id: LaneId) {
    let depth = shared.batch.map_or(shared.flow.policy.pipeline(), |(max, _)| max);
    let arrived = queues.arrived(&id);
    let mut lane = Lane {
        shared: &shared,
        window: VecDeque::new(),
        backlog: Backlog { queues: &queues, id: &id, clock: &*shared.flow.clock, can_offload: false },
        is_slow: shared.slow_lanes.contains(&id),
        claims: Vec::new().into_iter(),
        depth,
        batch_size: BatchSize::new(depth),
        pipeline: Pipeline::new(&shared, Order::Strict),
        mode: shared.flow.mode.get(),
        streak: FailureStreak::default(),
    };
    loop {
        queues.take(&id, depth.saturating_sub(lane.window.len()), |item| lane.window.push_back(item));
        let (batch_len, mut wait_reason) = (lane.window.len(), None);
        if let Some(head) = lane.window.front_mut() {
            lane.backlog.can_offload = head.can_offload();
            if !lane.pipeline.write_during(head.wait_for_batch(batch_len, &arrived)).await {
                wait_reason = lane.advance().await;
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
        if wait_reason.is_some() || lane.pipeline.has_failed_write() {
            Box::pin(lane.wait(wait_reason)).await;
        }
    }
}

/// Why the head of a lane is not finished.
enum Blocked {
    Waiting(Disposition),
    /// It needs a new admission.
    HeldBack,
}

/// The state of one lane. Its head is the first delivery in `window`.
///
/// A method that returns `Some(Disposition)` says why the head must wait. These methods return `None` early if a
/// write in the pipeline has failed.
struct Lane<'a> {
    shared: &'a Shared,
    /// The deliveries that were taken from the lane's queue and are not finished, in order.
    window: VecDeque<InFlight>,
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
}

/// If the worker is dropped, the results of a finished batch handler are stored along with the pipeline's outcomes.
impl Drop for Lane<'_> {
    fn drop(&mut self) {
        for completion in self.claims.as_mut_slice().iter_mut().filter_map(batch::take_completion) {
            self.pipeline.push(PendingOutcome::new(completion, None));
        }
    }
}

impl Lane<'_> {
    /// Claims a batch from the head of the window, and runs it.
    async fn advance(&mut self) -> Option<Disposition> {
        let Shared { flow, slots, slow_lanes, .. } = self.shared;
        // Start writing finished outcomes now, so that the write overlaps with the next claim.
        let _ = self.pipeline.step().now_or_never();
        // The broker redelivers these to the next owner of their partition.
        self.window.retain(|item| !item.is_closing());
        if self.window.iter().any(InFlight::is_offloaded) {
            Box::pin(self.load()).await?;
        }
        if let Some(wait_reason) = self.identify().await {
            return Some(wait_reason);
        }
        if self.needs_handover() {
            self.pipeline.drain_to(0).await.then_some(())?;
            let len = self.window.len();
            let wait_reason = Box::pin(hand_over_followers(self.shared, &mut self.window)).await;
            // The new head may have yet to be loaded or identified.
            if wait_reason.is_some() || (self.window.len() < len && !self.is_head_ready()) {
                return wait_reason;
            }
        }
        let slow_permit = match slow_lanes.permits.as_ref().filter(|_| self.is_slow) {
            Some(permits) => Some(Box::pin(self.offload_during(permits.acquire())).await?),
            None => None,
        };
        let head = self.window.front().filter(|_| !self.pipeline.has_failed_write())?;
        let (closing, is_retry, received_at) = (head.closing(), head.is_retry(), head.received_at);
        let (slot, (mut admission, permit)) = tokio::select! {
            biased;
            acquired = async {
                let (_turn, slot) = Admission::lane_turn(flow, is_retry, received_at, slots).await;
                (slot, Admission::acquire(flow).await)
            } => acquired,
            () = closing.requested() => return None,
            () = self.pipeline.write_until_failure() => return None,
        };
        let (mode, key) =
            (flow.mode.get(), self.window.front().filter(|head| !head.is_closing())?.message.key());
        // If the mode has changed, first store the outcomes of the previous mode. In `Observe`, a duplicate also
        // waits for its original's outcome, so that it is counted as a duplicate.
        if mode != self.mode
            || (!mode.is_enforced() && key.is_some_and(|key| self.pipeline.contains_key(key)))
        {
            drop((slot, slow_permit, admission, permit));
            self.pipeline.drain_to(0).await;
            self.mode = mode;
            return None;
        }
        let count = if mode.is_enforced() { self.batch_size.current() } else { 1 };
        let claimable = self
            .window
            .iter()
            .take(self.loaded_count(count))
            .take_while(|item| !item.message.awaits_decoding(flow) && !item.awaits_handover());
        let count @ 1.. = claimable.count() else { return None };
        let count = admission.extend_to(count, self.shared.batch(mode).is_some());
        let subjects: Vec<_> =
            self.window.iter().take(count).map(|item| Subject::Message(&item.message)).collect();
        let starting_count = if self.shared.batch(mode).is_some() {
            count
        } else {
            usize::from(self.pipeline.len() < self.depth)
        };
        let permit = Some((permit, starting_count)).filter(|_| starting_count > 0);
        let any_ran = self.pipeline.len() > 0;
        let mut claims =
            self.pipeline.write_during(claim::many(flow, mode, &subjects, Order::Strict, permit)).await;
        self.pipeline
            .write_during(release_stored(self.shared, self.window.make_contiguous(), &mut claims))
            .await;
        admission.assign(&mut claims);
        self.window.iter_mut().zip(&claims).for_each(|(item, claimed)| item.offer_claim(claimed));
        let unclaimed_count = self.window.len().saturating_sub(claims.len());
        self.claims = claims.into_iter();
        let (began, runnable_count) = (flow.clock.monotonic(), self.runnable_count());
        let wait_reason = self.run(any_ran).await;
        self.record_speed(began, runnable_count.saturating_sub(self.runnable_count()));
        let mut claims = std::mem::take(&mut self.claims);
        // A batch handler may have continued after a failure. The messages that it completed must not run again.
        let mut index = self.window.len().saturating_sub(unclaimed_count + claims.len());
        for claimed in claims.as_mut_slice() {
            match batch::take_completion(claimed) {
                Some(completion) => {
                    self.pipeline.push(PendingOutcome::new(completion, self.window.remove(index)))
                }
                None => index += 1,
            }
        }
        // Release the unused claims in one call, before the lane waits.
        self.pipeline.write_during(Lease::release_all(claims.flatten().collect())).await;
        if flow.defers_commits() {
            self.pipeline.drain_to(0).await;
        }
        wait_reason
    }

    /// Returns whether the window has followers, or its held keys are unknown. A paused worker leaves followers in the
    /// broker.
    fn needs_handover(&self) -> bool {
        self.shared.handover.is_some()
            && (self.window.front().is_some_and(InFlight::awaits_held_keys)
                || (self.window.iter().any(InFlight::awaits_handover) && !self.shared.flow.pause.is_paused()))
    }

    fn is_head_ready(&self) -> bool {
        self.window.front().is_some_and(|head| {
            !head.is_offloaded() && head.message.key().is_some() && !head.awaits_handover()
        })
    }

    /// Returns the number of granted claims whose messages have not been handled yet.
    fn runnable_count(&self) -> usize {
        self.claims.as_slice().iter().flatten().count()
    }

    /// Records that `run_count` messages were handled since `began`.
    fn record_speed(&mut self, began: Duration, run_count: usize) {
        let calls = if self.shared.batch(self.mode).is_some() { run_count.min(1) } else { run_count };
        let took = self.shared.flow.clock.monotonic().saturating_sub(began);
        if let Some(average) = took.checked_div(u32::try_from(calls).unwrap_or(u32::MAX))
            && self.is_slow != (average >= SLOW_HANDLER)
        {
            self.is_slow = !self.is_slow;
            self.shared.slow_lanes.record(self.backlog.id, self.is_slow);
        }
    }

    /// Returns how many deliveries in a row are in memory, from the head on and up to `max`.
    fn loaded_count(&self, max: usize) -> usize {
        self.window.iter().take(max).take_while(|item| !item.is_offloaded()).count()
    }

    /// Requests the offloaded deliveries of the next batch, and waits for the head. Returns `None` if it can't run.
    async fn load(&mut self) -> Option<()> {
        // A head that is retried will probably block the lane again.
        let count = if self.window.front()?.is_retry() { 1 } else { self.batch_size.current() };
        self.window.iter_mut().take(count).for_each(|item| _ = item.try_load());
        let (head, behind) = self.window.make_contiguous().split_first_mut()?;
        // The deliveries behind the head may hold the capacity that the head needs.
        let offer = |item: &mut InFlight| item.is_loading() || item.offload();
        let is_loaded = tokio::select! {
            biased;
            is_loaded = head.load() => is_loaded,
            () = self.pipeline.write_until_failure() => return None,
            never = self.backlog.offload_after(OFFLOAD_AFTER, behind, offer) => match never {},
        };
        if !is_loaded {
            self.window.pop_front();
            return None;
        }
        self.window.iter_mut().take(count).for_each(|item| _ = item.try_load());
        Some(())
    }

    /// Awaits `wait`, and offloads the backlog if that takes long. Returns `None` if the head can't run any more.
    async fn offload_during<T>(&mut self, wait: impl Future<Output = T>) -> Option<T> {
        let (head, behind) = self.window.make_contiguous().split_first_mut()?;
        let closing = head.closing();
        tokio::select! {
            biased;
            output = wait => Some(output),
            () = closing.requested() => None,
            () = self.pipeline.write_until_failure() => None,
            never = self.backlog.offload_after(OFFLOAD_AFTER, behind, InFlight::offload) => match never {},
        }
    }

    /// Identifies the next messages. Lookups run concurrently, and finished outcomes are stored meanwhile.
    async fn identify(&mut self) -> Option<Disposition> {
        let (flow, count) = (&self.shared.flow, self.loaded_count(self.batch_size.current()));
        if self.window.iter_mut().take(count).all(|item| item.message.try_identify(flow)) {
            return None;
        }
        let mut next = self.window.iter_mut().take(count).map(InFlight::identify);
        // Slow lookups must not delay the head. They are retried later, at the latest when their message is the head.
        let lookups = join(next.next()?, timeout(&*flow.clock, SHORT_TIMEOUT, join_all(next)));
        tokio::select! {
            biased;
            (head, _) = lookups => head.err().map(Disposition::Unsettled),
            () = self.pipeline.write_until_failure() => None,
        }
    }

    /// Handles the claimed messages in order, until the batch's time is used up. `any_ran` says whether outcomes were
    /// in flight during the claim.
    async fn run(&mut self, mut any_ran: bool) -> Option<Disposition> {
        let (flow, in_batches) = (&self.shared.flow, self.shared.batch(self.mode).is_some());
        let (began, mut handled_count) = (flow.clock.monotonic(), 0);
        let others = self.depth.saturating_sub(1);
        let max_pending =
            move |claimed: &Claimed| if in_batches && batch::can_join_batch(claimed) { 0 } else { others };
        loop {
            match self.claims.as_slice().first()? {
                _ if self.window.front().is_some_and(InFlight::is_offloaded) => break,
                claimed if self.window.front().is_some_and(|head| must_follow(head, claimed)) => break,
                Err(Unclaimed::Behind) if handled_count > 0 => return None,
                // It may be a duplicate of an outcome that is still in flight.
                Err(Unclaimed::Wait(Later::InProgress, _)) if any_ran => break,
                Err(Unclaimed::Duplicate(outcome)) if outcome.get().is_none() => {
                    if let Some(duplicate) =
                        self.pipeline.push_duplicate(self.window.pop_front()?, Arc::clone(outcome))
                    {
                        self.window.push_front(duplicate);
                        return None;
                    }
                    self.claims.next();
                    handled_count += 1;
                    continue;
                }
                Err(_) => {}
                claimed if self.pipeline.len() > max_pending(claimed) => {
                    let max = max_pending(claimed);
                    self.pipeline.drain_to(max).await;
                    continue;
                }
                Ok(_) if self.pipeline.has_failed_write() => return None,
                claimed if in_batches && batch::can_join_batch(claimed) => {
                    let members = self.window.iter_mut().zip(self.claims.as_mut_slice());
                    let members = members.take_while(|(item, claimed)| !must_follow(item, claimed));
                    let members = members.map(|(item, claimed)| item.batch_member(claimed)).collect();
                    let offloading = self.backlog.offload_after(OFFLOAD_AFTER, &mut [], InFlight::offload);
                    tokio::select! {
                        biased;
                        _ = Box::pin(batch::run(flow, &*self.shared.handler, members, Order::Strict)) => {}
                        never = offloading => match never {},
                    }
                    any_ran = true;
                }
                Ok(_) => any_ran = true,
            }
            match self.run_head().await {
                Some(Blocked::Waiting(wait_reason)) => return Some(wait_reason),
                Some(Blocked::HeldBack) => break,
                None => {}
            }
            handled_count += 1;
            // After slow handlers, store their outcomes before starting anything else.
            if self.mode.is_enforced()
                && !in_batches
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

    /// Handles the head with its claim, and then either settles it or passes its outcome to the pipeline.
    async fn run_head(&mut self) -> Option<Blocked> {
        let Self { shared, window, backlog, claims, pipeline, streak, mode, .. } = self;
        let (mut claimed, (head, behind)) = (claims.next()?, window.make_contiguous().split_first_mut()?);
        // A batch handler may have run the messages behind the head already.
        let behind = if shared.batch(*mode).is_some() { &mut [] } else { behind };
        head.record_claim(&claimed);
        let (message, signals) = (&head.message, (head.starter(), head.stop()));
        let mut caller = LaneCaller {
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
                never = backlog.offload_after(OFFLOAD_AFTER, behind, InFlight::offload) => match never {},
            },
        };
        match handled {
            Handled::Succeeded(mut completion) => {
                *streak = FailureStreak::default();
                let mut item = window.pop_front();
                if let Some(settled) = completion.finish_early() {
                    item.take()?.settle(&settled);
                }
                pipeline.push(PendingOutcome::new(completion, item));
            }
            Handled::Decided(Disposition::Settle(settled)) if !shared.needs_placeholder(&settled) => {
                streak.record_settled(&settled);
                window.pop_front()?.settle(&settled);
            }
            // The later claims are kept, so that a run of failures does not claim each message many times.
            Handled::Decided(wait_reason @ Disposition::Later { .. })
                if shared.handovers_for(head).is_some() =>
            {
                if !pipeline.drain_to(0).await {
                    return Some(Blocked::Waiting(wait_reason));
                }
                match Box::pin(hand_over(shared, head, wait_reason)).await {
                    Ok(result) => window.pop_front()?.settle_stored(result),
                    Err(wait_reason) => return Some(Blocked::Waiting(wait_reason)),
                }
            }
            Handled::Decided(wait_reason) => return Some(Blocked::Waiting(wait_reason)),
            Handled::HeldBack => return Some(Blocked::HeldBack),
        }
        None
    }

    /// Waits until the head can be retried, which blocks the lane. Deliveries whose outcomes were not stored are put
    /// back first, so that they are processed again in order.
    async fn wait(&mut self, mut wait_reason: Option<Disposition>) {
        self.pipeline.drain_to(0).await;
        for (item, reason) in self.pipeline.take_failed().await.into_iter().rev() {
            self.window.push_front(item);
            wait_reason = Some(Disposition::Unsettled(reason));
        }
        let Some(wait_reason) = wait_reason else { return };
        let Some(head) = self.window.pop_front() else { return };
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
        let offloading = self.backlog.offload_after(delay, self.window.make_contiguous(), InFlight::offload);
        let head = tokio::select! {
            biased;
            head = settle_or_wait(self.shared, head, wait_reason, key_released, Order::Strict) => head,
            never = offloading => match never {},
        };
        if let Some(head) = head {
            self.window.push_front(head);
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
            matches!(claimed, Err(Unclaimed::Completed(_) | Unclaimed::Failed(_) | Unclaimed::Duplicate(_)))
        };
        self.later_claims.iter_mut().find(|claimed| !is_duplicate(claimed))?.as_mut().ok()
    }

    async fn before_write(&mut self, failure: Option<&mut AttemptError>) -> bool {
        if !self.mode.is_enforced() {
            return true;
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
