//! Processes unordered deliveries concurrently. One call to the store claims a message for every free handler slot,
//! and another stores all finished outcomes.
//!
//! Handlers share tasks, but are not polled in one loop, which would serialize those that compute or block.

mod batch;

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::OwnedSemaphorePermit;

use self::batch::{Batch, Slot};
use super::key_gate::Resume;
use super::ordering::{LaneId, Lanes};
use super::pipeline::{PendingOutcome, Pipeline};
use super::slow_lanes::SLOW_HANDLER;
use super::task_queues::TaskQueues;
use super::turns::{Granted, Turn};
use crate::clock::timeout;
use crate::flow::admission::control::Admission;
use crate::flow::claim::{self, Claimed, NoLease, Subject};
use crate::flow::disposition::Disposition;
use crate::flow::{self, Completion, Handled, Lease, Order, Place, RunPermit};
use crate::worker::Shared;
use crate::worker::intake::in_flight::InFlight;
use crate::worker::lifecycle::tasks::Spawner;
use crate::worker::stored::handover::{hand_over, release_stored};
use crate::worker::wait::{key_release_token, settle_or_wait};

/// The maximum numbers of claims and of outcomes in one call to the store.
pub(in crate::worker) const MAX_CLAIM_BATCH: usize = 256;
const MAX_WRITE_BATCH: usize = 1024;
/// How often deliveries that wait for a slot are checked, and dropped if their assignment is closing. The revocation
/// of a partition waits until its deliveries are gone.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// How long the dispatcher, once it has a slot, waits for more. This applies to stores on which each claim call is
/// expensive.
pub(in crate::worker) const SLOT_LINGER: Duration = Duration::from_millis(4);
/// After this time, a task yields before it runs the next handler.
const TIME_SLICE: Duration = Duration::from_micros(500);

pub(in crate::worker) struct Unordered {
    shared: Arc<Shared>,
    tasks: Spawner,
    /// The deliveries that wait for a slot. Each is identified already, or cheap to identify. All are in queue 0,
    /// unless `competes_with_lanes` is set.
    ready: TaskQueues<usize, InFlight>,
    /// Set if lanes wait for the same slots. Each message then gets its own queue, because a shared queue would get
    /// only one lane's share of the slots.
    competes_with_lanes: bool,
    /// The outcomes that wait for the writer.
    outcomes: TaskQueues<(), PendingOutcome>,
}

/// If the worker is dropped, the outcomes that the writer has not taken yet are stored in the background.
impl Drop for Unordered {
    fn drop(&mut self) {
        let mut unstored = Vec::new();
        self.outcomes.take(&(), usize::MAX, |pending| unstored.push(pending.into()));
        flow::write::background::store(&self.shared.flow, Order::Any, unstored);
    }
}

impl Unordered {
    pub(in crate::worker) fn new(
        shared: Arc<Shared>,
        tasks: Spawner,
        competes_with_lanes: bool,
    ) -> Arc<Self> {
        let competes_with_lanes = competes_with_lanes && shared.batch.is_none();
        Arc::new(Self {
            shared,
            tasks,
            competes_with_lanes,
            ready: TaskQueues::new(),
            outcomes: TaskQueues::new(),
        })
    }

    pub(in crate::worker) fn receive(self: &Arc<Self>, mut items: Vec<InFlight>) {
        let identifier = &self.shared.flow.identifier;
        let is_slow_to_identify = |item: &mut InFlight| !identifier.is_cheap(&item.message.delivery);
        items.extract_if(.., is_slow_to_identify).for_each(|item| self.prepare(item, None));
        self.enqueue(items);
    }

    /// Spawns a task in which `item` waits if it has to, is identified, and is then queued for a slot.
    fn prepare(self: &Arc<Self>, mut item: InFlight, mut wait_reason: Option<Disposition>) {
        let this = Arc::clone(self);
        let mut key_released = key_release_token(&self.shared, &item.message);
        self.tasks.spawn(async move {
            loop {
                if let Some(wait_reason) = wait_reason {
                    let wait_reason = match hand_over(&this.shared, &mut item, wait_reason, Order::Any).await
                    {
                        Ok(result) => return item.settle_stored(result),
                        Err(wait_reason) => wait_reason,
                    };
                    if item.ticket.is_some() {
                        return item.return_to_gate(Resume::InLane(Some(wait_reason)));
                    }
                    let Some(again) =
                        settle_or_wait(&this.shared, item, wait_reason, key_released.take(), Order::Any)
                            .await
                    else {
                        return;
                    };
                    item = again;
                    if !item.load().await {
                        return;
                    }
                }
                match item.identify().await {
                    Ok(()) => return this.enqueue([item]),
                    Err(unsettled) => wait_reason = Some(Disposition::Unsettled(unsettled)),
                }
            }
        });
    }

    fn enqueue(self: &Arc<Self>, items: impl IntoIterator<Item = InFlight>) {
        let queued = |item: InFlight| (if self.competes_with_lanes { item.budget_index } else { 0 }, item);
        for queue in self.ready.push(items.into_iter().map(queued)) {
            self.tasks.spawn(Arc::clone(self).dispatch(queue));
        }
    }

    /// The dispatcher task of one queue: forms batches of ready deliveries as slots become free.
    async fn dispatch(self: Arc<Self>, queue: usize) {
        let mut ready = VecDeque::new();
        let mut sweep_at = self.shared.flow.clock.monotonic() + SWEEP_INTERVAL;
        loop {
            self.wait_for_full_batch(queue, &mut ready).await;
            let Some(((turn, mut slots), place, mut admission, permit)) =
                self.acquire_slot(queue, &mut ready, &mut sweep_at).await
            else {
                if self.ready.remove_if_empty(&queue) { return } else { continue }
            };
            // After a run of poison messages, the newest untried message is the most likely to succeed.
            if admission.is_probe()
                && let Some(untried) = ready.iter().rposition(|item| !item.is_retry())
            {
                ready.swap(0, untried);
            }
            if let Some((max, _)) = self.shared.batch(self.shared.flow.mode.get()) {
                let items = ready.drain(..admission.extend_to(max.min(ready.len()), true)).collect();
                self.tasks.spawn(Arc::clone(&self).run_as_batch(
                    items,
                    (turn, slots),
                    place,
                    admission,
                    permit,
                ));
                continue;
            }
            if self.shared.handler.commits_on_server() {
                self.wait_for_slots(ready.len()).await;
            }
            let more =
                ready.len().min(MAX_CLAIM_BATCH).saturating_sub(1).min(self.shared.slots.available_permits());
            if let Ok(more) =
                Arc::clone(&self.shared.slots).try_acquire_many_owned(u32::try_from(more).unwrap_or_default())
            {
                slots.merge(more);
            }
            let count = admission.extend_to(slots.num_permits().min(ready.len()), false);
            let items = ready.drain(..count).collect();
            // Run the last batch in this task. Spawning would add latency for a message that arrives by itself.
            if ready.is_empty() && self.ready.remove_if_empty(&queue) {
                return self.run_concurrently(items, slots, vec![turn], admission, permit).await;
            }
            self.tasks.spawn(Arc::clone(&self).run_concurrently(items, slots, vec![turn], admission, permit));
        }
    }

    /// Waits until a batch handler's batch is full or its linger time has passed.
    async fn wait_for_full_batch(&self, queue: usize, ready: &mut VecDeque<InFlight>) {
        while self.shared.batch.is_some() {
            self.ready.take(&queue, usize::MAX, |item| ready.push_back(item));
            let (batch_len, Some(first)) = (ready.len(), ready.front_mut()) else { return };
            if !first.wait_for_batch(batch_len, &self.ready.arrived(&queue)).await {
                return;
            }
        }
    }

    /// Waits briefly for more slots. Under load they are freed one at a time, and each would cost the server a commit
    /// for its claim.
    async fn wait_for_slots(&self, ready: usize) {
        let more = u32::try_from(ready.saturating_sub(1).min(self.shared.handlers / 2)).unwrap_or_default();
        drop(timeout(&*self.shared.flow.clock, SLOT_LINGER, self.shared.slots.acquire_many(more)).await);
    }

    /// Waits for a slot and an admission, and meanwhile drops deliveries whose assignment is closing. Returns `None` if
    /// no delivery is ready.
    async fn acquire_slot(
        &self,
        queue: usize,
        ready: &mut VecDeque<InFlight>,
        sweep_at: &mut Duration,
    ) -> Option<(Granted, Option<Place>, Admission, RunPermit)> {
        let Shared { flow, turns, order_rule, .. } = &*self.shared;
        self.ready.take(&queue, usize::MAX, |item| ready.push_back(item));
        let head = Some(&ready.front()?.message).filter(|_| order_rule.orders_by_key());
        let lane = head.and_then(|head| match head.queued() {
            Some(_) => Some(LaneId::of_run(0)),
            None => order_rule.lane_id(Lanes::Partition, &head.delivery),
        });
        let mut slot = pin!(async {
            let slot = turns.acquire(lane.and_then(|lane| turns.queue(&lane))).await?;
            let place = self.shared.enter_window().await;
            let (admission, permit) = Admission::acquire(flow).await;
            Some((slot, place, admission, permit))
        });
        loop {
            let now = flow.clock.monotonic();
            if *sweep_at <= now {
                ready.retain(|item| !item.is_closing());
                *sweep_at = now + SWEEP_INTERVAL;
            }
            let closing = ready.front()?.closing();
            tokio::select! {
                biased;
                slot = &mut slot => return slot,
                () = closing.requested() => *sweep_at = now,
                () = async { flow.clock.sleep(SWEEP_INTERVAL).await } => {}
            }
            self.ready.take(&queue, usize::MAX, |item| ready.push_back(item));
        }
    }

    async fn claim(
        &self,
        items: &mut Vec<InFlight>,
        admission: &mut Admission,
        permit: RunPermit,
    ) -> Vec<Claimed> {
        let flow = &self.shared.flow;
        items.retain(|item| !item.is_closing());
        for item in &mut *items {
            item.message.try_identify(flow);
        }
        let subjects: Vec<_> = items.iter().map(|item| Subject::Message(&item.message)).collect();
        let mut claims =
            claim::many(flow, flow.mode.get(), &subjects, Order::Any, Some((permit, subjects.len()))).await;
        release_stored(&self.shared, items, &mut claims).await;
        admission.assign(&mut claims);
        items.iter_mut().zip(&claims).for_each(|(item, claimed)| item.offer_claim(claimed));
        claims
    }

    /// Passes `items` to a batch handler or a shared transaction.
    async fn run_as_batch(
        self: Arc<Self>,
        mut items: Vec<InFlight>,
        _slot: Granted,
        mut place: Option<Place>,
        mut admission: Admission,
        permit: RunPermit,
    ) {
        let Shared { flow, handler, .. } = &*self.shared;
        let claims = self.claim(&mut items, &mut admission, permit).await;
        let mut remaining: Vec<_> = items.into_iter().zip(claims).collect();
        loop {
            // Before any await, so that no finished result is lost if this task is dropped.
            for (item, mut claimed) in std::mem::take(&mut remaining) {
                match flow::execution::batch::take_completion(&mut claimed) {
                    Some(completion) => _ = self.route_result(item, Handled::Succeeded(completion)),
                    None => remaining.push((item, claimed)),
                }
            }
            // Messages that need no handler are finished first, so that they don't wait for one.
            for (mut item, claimed) in std::mem::take(&mut remaining) {
                if let Err(
                    NoLease::Behind | NoLease::Wait(..) | NoLease::Completed(_) | NoLease::SettledByBatch(_),
                ) = claimed
                {
                    let handled = self.handle(&mut item, claimed, None).await;
                    self.route_result(item, handled);
                } else {
                    remaining.push((item, claimed));
                }
            }
            let open =
                remaining.iter_mut().filter(|(_, claimed)| flow::execution::batch::can_join_batch(claimed));
            let members: Vec<_> = open.map(|(item, claimed)| item.batch_member(claimed)).collect();
            if members.is_empty() {
                break;
            }
            flow::execution::batch::run(flow, &**handler, members, Order::Any, None, place.as_mut()).await;
        }
        // Messages that begin their waits in the store together are due together, and so share a batch again.
        let is_deferred = |(item, claimed): &mut (InFlight, Claimed)| {
            flow::execution::batch::is_deferred(claimed)
                && (item.message.is_queued() || item.may_move_into_store())
        };
        self.finish_together(remaining.extract_if(.., is_deferred).collect()).await;
        let mut held_back = Vec::new();
        let mut leases = Vec::new();
        let mut closing = Vec::new();
        for (mut item, claimed) in remaining {
            if flow::execution::batch::is_held_back(&claimed) {
                held_back.push(item);
                leases.extend(claimed);
            } else if item.is_closing() {
                closing.push((item, claimed));
            } else {
                // A revoked partition must not wait for the handlers behind its messages.
                self.finish_together(std::mem::take(&mut closing)).await;
                let handled = self.handle(&mut item, claimed, None).await;
                self.route_result(item, handled);
            }
        }
        // One by one, the releases of a large batch would delay a shutdown.
        self.finish_together(closing).await;
        if !held_back.is_empty() {
            Lease::release_all(leases).await;
            held_back.iter().for_each(|item| item.message.wait_for_slot());
            self.enqueue(held_back);
        }
    }

    /// Ends the claims of messages that make no further call of the handler, so that they share the store's writes.
    async fn finish_together(self: &Arc<Self>, mut items: Vec<(InFlight, Claimed)>) {
        while !items.is_empty() {
            let next = items.drain(..items.len().min(MAX_CLAIM_BATCH));
            let calls = next.map(|(mut item, claimed)| async {
                let handled = self.handle(&mut item, claimed, None).await;
                (item, handled)
            });
            for (item, handled) in join_all(calls).await {
                self.route_result(item, handled);
            }
        }
    }

    pub(in crate::worker) async fn run_concurrently(
        self: Arc<Self>,
        mut items: Vec<InFlight>,
        slots: OwnedSemaphorePermit,
        turns: Vec<Turn>,
        mut admission: Admission,
        permit: RunPermit,
    ) {
        let claims = self.claim(&mut items, &mut admission, permit).await;
        self.run(Arc::new(Batch::new(items, claims, slots, turns))).await;
    }

    /// Runs messages of `batch` until all have been started.
    async fn run(self: Arc<Self>, batch: Arc<Batch>) {
        (0..batch.register_task()).for_each(|_| self.spawn_helper(Arc::clone(&batch)));
        let clock = &self.shared.flow.clock;
        let mut slice_start = clock.monotonic();
        let mut woke_another = false;
        while let Some((mut item, claimed, slot)) = batch.next() {
            woke_another |= slot.freed_others;
            if claimed.is_ok() && std::mem::take(&mut woke_another) {
                // Tokio's LIFO slot pins the most recently woken task to this thread, even while a handler blocks it.
                // This empty task displaces the writer, the dispatcher or the intake from that slot, because all
                // other tasks depend on them.
                tokio::spawn(async {});
            }
            let handled = self.handle(&mut item, claimed, Some(slot)).await;
            // A slice is so short that it counts as the time of its last handler.
            let took = clock.monotonic().saturating_sub(slice_start);
            item.ticket.iter_mut().for_each(|ticket| ticket.was_slow = took >= SLOW_HANDLER);
            match handled {
                // This task has nothing else to do, so it can become the writer.
                Handled::Succeeded(completion) if batch.is_empty() => {
                    if self.queue_for_writer(item, completion) {
                        self.run_writer().await;
                    }
                    return;
                }
                handled => woke_another |= self.route_result(item, handled),
            }
            if took > TIME_SLICE && !batch.is_empty() {
                tokio::task::yield_now().await;
                slice_start = clock.monotonic();
            }
        }
    }

    fn spawn_helper(self: &Arc<Self>, batch: Arc<Batch>) {
        self.tasks.spawn(Arc::clone(self).run(batch));
    }

    async fn handle(&self, item: &mut InFlight, mut claimed: Claimed, mut slot: Option<Slot<'_>>) -> Handled {
        let Shared { flow, handler, .. } = &*self.shared;
        if matches!(claimed, Err(NoLease::Behind)) && slot.is_some() && !flow.pause.is_paused() {
            // A duplicate of this message was being claimed, in this batch or another.
            claimed =
                Box::pin(claim::one(flow, flow.mode.get(), Subject::Message(&item.message), None)).await;
            release_stored(&self.shared, std::slice::from_mut(item), std::slice::from_mut(&mut claimed))
                .await;
            item.offer_claim(&claimed);
        }
        item.record_claim(&claimed);
        flow::handle(flow, &**handler, &item.message, claimed, (item.starter(), item.stop()), &mut slot).await
    }

    /// Passes on the result of `item`. Returns whether that may have woken another task.
    fn route_result(self: &Arc<Self>, item: InFlight, handled: Handled) -> bool {
        match handled {
            Handled::Succeeded(completion) => {
                if !self.queue_for_writer(item, completion) {
                    return false;
                }
                self.tasks.spawn(Arc::clone(self).run_writer());
            }
            Handled::Decided(Disposition::Settle(settled))
                if item.ticket.is_none() || !self.shared.needs_placeholder(&settled) =>
            {
                item.settle(&settled)
            }
            Handled::Decided(wait_reason) => self.prepare(item, Some(wait_reason)),
            Handled::HeldBack if item.ticket.is_some() => item.return_to_gate(Resume::InLane(None)),
            Handled::HeldBack => self.enqueue([item]),
        }
        true
    }

    /// Queues the completion for the writer. Returns whether a writer task must be started.
    fn queue_for_writer(&self, item: InFlight, completion: Completion) -> bool {
        !self.outcomes.push([((), PendingOutcome::new(completion, Some(item)))]).is_empty()
    }

    /// The writer task: stores outcomes and settles their deliveries until none is left.
    async fn run_writer(self: Arc<Self>) {
        let mut pipeline = Pipeline::new(&self.shared, Order::Any);
        while pipeline.len() > 0 || !self.outcomes.remove_if_empty(&()) {
            self.outcomes.take(&(), MAX_WRITE_BATCH - pipeline.len(), |pending| pipeline.push(pending));
            pipeline.step().await;
            for (item, reason) in pipeline.take_failed().await {
                self.prepare(item, Some(Disposition::Unsettled(reason)));
            }
            tokio::task::coop::consume_budget().await;
        }
    }
}
