//! Deliveries that are processed in order.
//!
//! A lane claims a run of messages from its head and stops at the first that must wait: it holds no claim
//! behind one that waits, so that two lanes with copies of each other's messages can't block each other, and
//! few behind slow ones. It runs one handler after the other; an outcome may be on its way to the disk while
//! the next handler runs.

mod batch_size;
mod failure_streak;

use std::collections::VecDeque;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{join, join_all};

use self::batch_size::BatchSize;
use self::failure_streak::FailureStreak;
use super::Shared;
use super::in_flight::InFlight;
use super::ordering::LaneId;
use super::pipeline::{Done, Pipeline};
use super::task_queues::TaskQueues;
use super::wait::{local_claim, settle_or_wait};
use crate::claim::Failing;
use crate::clock::timeout;
use crate::flow::claim::{self, Claimed, Subject, Unclaimed};
use crate::flow::disposition::{Disposition, Later};
use crate::flow::{self, Caller, Handled, Lease, AttemptError, Order, RunPermit, SHORT_TIMEOUT, batch};
use crate::message::delivery::Position;
use crate::mode::Mode;

/// Processes a lane until nothing waits for it.
pub(super) async fn process(shared: Arc<Shared>, queues: Arc<TaskQueues<LaneId, InFlight>>, id: LaneId) {
    let depth = shared.batch.map_or(shared.flow.policy.pipeline(), |(max, _)| max);
    let arrived = queues.arrived(&id);
    let mut lane = Lane {
        shared: &shared,
        window: VecDeque::new(),
        claims: Vec::new().into_iter(),
        depth,
        batch_size: BatchSize::new(depth),
        pipeline: Pipeline::new(&shared, Order::Strict),
        mode: shared.flow.mode.get(),
        streak: FailureStreak::default(),
    };
    loop {
        queues.take(&id, depth.saturating_sub(lane.window.len()), |item| lane.window.push_back(item));
        let (have, mut waits) = (lane.window.len(), None);
        if let Some(head) = lane.window.front_mut() {
            if !lane.pipeline.during(head.wait_for_batch(have, &arrived)).await {
                waits = lane.advance().await;
            }
        } else if lane.pipeline.len() > 0 {
            tokio::select! {
                biased;
                () = lane.pipeline.step() => {}
                () = arrived.notified() => {}
            }
        } else if queues.end(&id) {
            return;
        }
        if waits.is_some() || lane.pipeline.is_broken() {
            Box::pin(lane.wait(waits)).await;
        }
    }
}

/// Its methods return why the window's head must wait. They end early when the pipeline is broken.
struct Lane<'a> {
    shared: &'a Shared,
    /// Taken from the lane's queue and not answered, in order.
    window: VecDeque<InFlight>,
    /// The claims of the current batch whose messages have not had their turn yet.
    claims: std::vec::IntoIter<Claimed>,
    /// The most that are claimed at once, and the most outcomes on their way.
    depth: usize,
    batch_size: BatchSize,
    pipeline: Pipeline<'a>,
    /// Of what is in the pipeline.
    mode: Mode,
    streak: FailureStreak,
}

/// If the worker is dropped, the results of a finished batch handler are stored along with the pipeline's outcomes.
impl Drop for Lane<'_> {
    fn drop(&mut self) {
        for completion in self.claims.as_mut_slice().iter_mut().filter_map(batch::take_done) {
            self.pipeline.push(Done::new(completion, None));
        }
    }
}

impl Lane<'_> {
    /// Claims a batch from the window's head, and runs it.
    async fn advance(&mut self) -> Option<Disposition> {
        let Shared { flow, slots, .. } = self.shared;
        // What is done sets out now, so that the next claims are made while it is on its way.
        let _ = self.pipeline.step().now_or_never();
        // The broker delivers these to whoever has their partition next.
        self.window.retain(|item| !item.is_closing());
        if let Some(waits) = self.identify().await {
            return Some(waits);
        }
        let closing = self.window.front().filter(|_| !self.pipeline.is_broken())?.closing();
        let (slot, permit) = tokio::select! {
            biased;
            both = async { (slots.acquire().await, RunPermit::shared().await) } => both,
            () = closing.requested() => return None,
            () = self.pipeline.broken() => return None,
        };
        let (mode, key) =
            (flow.mode.get(), self.window.front().filter(|head| !head.is_closing())?.message.key());
        // What was claimed in another mode ends first. An observed repeat waits for its outcome, to be counted as one.
        if mode != self.mode || (!mode.is_enforced() && key.is_some_and(|key| self.pipeline.holds(key))) {
            drop((slot, permit));
            self.pipeline.drain_to(0).await;
            self.mode = mode;
            return None;
        }
        let count = if mode.is_enforced() { self.batch_size.now() } else { 1 };
        let subjects: Vec<_> =
            self.window.iter().take(count).map(|item| Subject::Message(&item.message)).collect();
        let starting = if self.shared.batch(mode).is_some() {
            count
        } else {
            usize::from(self.pipeline.len() < self.depth)
        };
        let permit = Some((permit, starting)).filter(|_| starting > 0);
        let any_ran = self.pipeline.len() > 0;
        let claims = self.pipeline.during(claim::many(flow, mode, &subjects, Order::Strict, permit)).await;
        let unclaimed = self.window.len().saturating_sub(claims.len());
        self.claims = claims.into_iter();
        let waits = self.run(any_ran).await;
        let mut claims = std::mem::take(&mut self.claims);
        // A batch handler can have gone on behind a failure. What it has done must not run again.
        let mut at = self.window.len().saturating_sub(unclaimed + claims.len());
        for claimed in claims.as_mut_slice() {
            match batch::take_done(claimed) {
                Some(completion) => self.pipeline.push(Done::new(completion, self.window.remove(at))),
                None => at += 1,
            }
        }
        // In one call, and before the lane waits.
        self.pipeline.during(Lease::release_all(claims.flatten().collect())).await;
        waits
    }

    /// Finds out what the next messages are. Look-ups go on side by side, and what is done is stored meanwhile.
    async fn identify(&mut self) -> Option<Disposition> {
        let (flow, count) = (&self.shared.flow, self.batch_size.now());
        if self.window.iter_mut().take(count).all(|item| item.message.try_identify(flow)) {
            return None;
        }
        let mut next = self.window.iter_mut().take(count).map(InFlight::identify);
        // What has no answer by then is asked again, at the latest as the head: it must not hold up this one.
        let all = join(next.next()?, timeout(&*flow.clock, SHORT_TIMEOUT, join_all(next)));
        tokio::select! {
            biased;
            (head, _) = all => head.err().map(Disposition::Unsettled),
            () = self.pipeline.broken() => None,
        }
    }

    /// Runs one after the other, for as long as a batch may take. `any_ran`: outcomes were on their way during its claim.
    async fn run(&mut self, mut any_ran: bool) -> Option<Disposition> {
        let (flow, in_batches) = (&self.shared.flow, self.shared.batch(self.mode).is_some());
        let (began, mut done) = (flow.clock.monotonic(), 0);
        loop {
            match self.claims.as_slice().first()? {
                Err(Unclaimed::Behind) if done > 0 => return None,
                // It may be a copy of what is on its way to the disk.
                Err(Unclaimed::Wait(Later::InProgress, _)) if any_ran => break,
                Err(Unclaimed::Duplicate(outcome)) if outcome.get().is_none() => {
                    if let Some(duplicate) = self.pipeline.push_duplicate(self.window.pop_front()?, Arc::clone(outcome))
                    {
                        self.window.push_front(duplicate);
                        return None;
                    }
                    self.claims.next();
                    done += 1;
                    continue;
                }
                Err(_) => {}
                claimed if in_batches && batch::is_open(claimed) => {
                    self.pipeline.drain_to(0).await.then_some(())?;
                    let members = self.window.iter_mut().zip(self.claims.as_mut_slice());
                    let members = members.map(|(item, claimed)| item.member(claimed)).collect();
                    Box::pin(batch::run(flow, &*self.shared.handler, members, Order::Strict)).await;
                    any_ran = true;
                }
                Ok(_) if self.pipeline.drain_to(self.depth.saturating_sub(1)).await => any_ran = true,
                Ok(_) => return None,
            }
            if let Some(waits) = self.run_head().await {
                return Some(waits);
            }
            done += 1;
            // What took long is stored before anything else begins.
            if self.mode.is_enforced()
                && !in_batches
                && !self.batch_size.has_time(flow.clock.monotonic().saturating_sub(began), done)
            {
                break;
            }
        }
        self.pipeline.drain_to(0).await;
        None
    }

    async fn run_head(&mut self) -> Option<Disposition> {
        let Self { shared, window, claims, pipeline, streak, mode, .. } = self;
        let (mut claimed, head) = (claims.next()?, window.front_mut()?);
        head.claimed(&claimed);
        let (message, stop) = (&head.message, head.stop());
        let mut caller = LaneCaller {
            shared,
            later: claims.as_mut_slice(),
            pipeline,
            streak,
            mode: *mode,
            position: message.delivery.position(),
        };
        let handled = match batch::take_done(&mut claimed) {
            Some(completion) => Handled::Done(completion),
            None => {
                flow::handle(&shared.flow, &*shared.handler, message, claimed, stop, &mut caller).await
            }
        };
        match handled {
            Handled::Done(mut completion) => {
                *streak = FailureStreak::default();
                let mut item = window.pop_front();
                if let Some(settled) = completion.finish_early() {
                    item.take()?.settle(&settled);
                }
                pipeline.push(Done::new(completion, item));
            }
            Handled::Decided(Disposition::Settle(settled)) => {
                streak.settled(&settled);
                window.pop_front()?.settle(&settled);
            }
            Handled::Decided(waits) => return Some(waits),
        }
        None
    }

    /// Waits for the head, which holds its lane. What could not be stored is put back first, to be processed again in order.
    async fn wait(&mut self, mut waits: Option<Disposition>) {
        self.pipeline.drain_to(0).await;
        for (item, reason) in self.pipeline.take_failed().await.into_iter().rev() {
            self.window.push_front(item);
            waits = Some(Disposition::Unsettled(reason));
        }
        if let Some(waits) = waits
            && let Some(head) = self.window.pop_front()
            && let duplicate = local_claim(self.shared, &head.message)
            && let Some(head) = settle_or_wait(self.shared, head, waits, duplicate, Order::Strict).await
        {
            self.window.push_front(head);
        }
    }
}

/// The messages around the head, at `position`.
struct LaneCaller<'a, 'b> {
    shared: &'a Shared,
    pipeline: &'a mut Pipeline<'b>,
    streak: &'a mut FailureStreak,
    mode: Mode,
    position: &'a Position,
    later: &'a mut [Claimed],
}

impl Caller for LaneCaller<'_, '_> {
    async fn cancelled(&mut self) {
        self.pipeline.broken().await;
    }

    fn next(&mut self) -> Option<&mut Lease> {
        let is_duplicate = |claimed: &Claimed| {
            matches!(claimed, Err(Unclaimed::Completed(_) | Unclaimed::Failed(_) | Unclaimed::Duplicate(_)))
        };
        self.later.iter_mut().find(|claimed| !is_duplicate(claimed))?.as_mut().ok()
    }

    async fn before_write(&mut self, failure: Option<&mut AttemptError>) -> bool {
        if !self.mode.is_enforced() {
            return true;
        }
        if let Some(AttemptError::Failed { failing: Failing::Retry { delay }, requested_delay, .. }) = failure {
            self.streak.failed(self.shared, self.position);
            *delay = requested_delay.unwrap_or_else(|| self.streak.shorten(*delay, &self.shared.flow.policy));
        }
        self.pipeline.drain_to(0).await
    }
}
