//! Processes unordered deliveries concurrently. One call claims a message for every free slot, and one call stores
//! all finished outcomes.

mod batch;

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;

use self::batch::{Batch, Slot};
use super::Shared;
use super::in_flight::InFlight;
use super::pipeline::{Done, Pipeline};
use super::task_queues::TaskQueues;
use super::tasks::Spawner;
use super::wait::{local_claim, settle_or_wait};
use crate::clock::timeout;
use crate::flow::claim::{self, Claimed, Subject, Unclaimed};
use crate::flow::disposition::Disposition;
use crate::flow::{self, Completion, Handled, Order, RunPermit};

/// The maximum number of keys in one call.
const MAX_CLAIM_BATCH: usize = 256;
const MAX_WRITE_BATCH: usize = 1024;
/// How often deliveries that wait for a slot are checked for a closing assignment. A partition that is being revoked
/// waits for its deliveries.
const SWEEP_EVERY: Duration = Duration::from_millis(250);
/// How long a free slot waits for more free slots, on stores where each claim call is expensive.
const SLOTS_WAIT: Duration = Duration::from_millis(4);
/// After this time, a task yields before it runs the next handler.
const TIME_SLICE: Duration = Duration::from_micros(500);

pub(super) struct Unordered {
    shared: Arc<Shared>,
    tasks: Spawner,
    /// The deliveries that wait for a slot. Each is identified already, or cheap to identify.
    ready: TaskQueues<usize, InFlight>,
    /// Set if lanes wait for the same slots. Each message then gets its own queue, because a shared queue would get
    /// only one lane's share of the slots.
    competes_with_lanes: bool,
    /// The outcomes that wait for the writer.
    done: TaskQueues<(), Done>,
}

/// If the worker is dropped, the outcomes that the writer has not taken yet are stored in the background.
impl Drop for Unordered {
    fn drop(&mut self) {
        let mut unstored = Vec::new();
        self.done.take(&(), usize::MAX, |done| unstored.push(done.into()));
        flow::background::store(&self.shared.flow, Order::Any, unstored);
    }
}

impl Unordered {
    pub(super) fn new(shared: Arc<Shared>, tasks: Spawner, competes_with_lanes: bool) -> Arc<Self> {
        let competes_with_lanes = competes_with_lanes && shared.batch.is_none();
        Arc::new(Self {
            shared,
            tasks,
            competes_with_lanes,
            ready: TaskQueues::new(),
            done: TaskQueues::new(),
        })
    }

    pub(super) fn receive(self: &Arc<Self>, mut items: Vec<InFlight>) {
        let identifier = &self.shared.flow.identifier;
        let takes_time = |item: &mut InFlight| !identifier.is_cheap(&item.message.delivery);
        items.extract_if(.., takes_time).for_each(|item| self.prepare(item, None));
        self.enqueue(items);
    }

    /// Spawns a task in which `item` waits if it has to, is identified, and is then queued for a slot.
    fn prepare(self: &Arc<Self>, mut item: InFlight, mut waits: Option<Disposition>) {
        let (this, mut duplicate) = (Arc::clone(self), local_claim(&self.shared, &item.message));
        self.tasks.spawn(async move {
            loop {
                if let Some(waits) = waits {
                    let Some(again) =
                        settle_or_wait(&this.shared, item, waits, duplicate.take(), Order::Any).await
                    else {
                        return;
                    };
                    item = again;
                }
                match item.identify().await {
                    Ok(()) => return this.enqueue([item]),
                    Err(unsettled) => waits = Some(Disposition::Unsettled(unsettled)),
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

    /// Forms batches of ready deliveries as slots become free.
    async fn dispatch(self: Arc<Self>, queue: usize) {
        let (mut ready, mut sweep_at) = (VecDeque::new(), self.shared.flow.clock.monotonic() + SWEEP_EVERY);
        loop {
            self.fill(queue, &mut ready).await;
            let Some((mut slots, permit)) = self.slot(queue, &mut ready, &mut sweep_at).await else {
                if self.ready.end(&queue) { return } else { continue }
            };
            if let Some((max, _)) = self.shared.batch(self.shared.flow.mode.get()) {
                let items = ready.drain(..max.min(ready.len())).collect();
                self.tasks.spawn(Arc::clone(&self).run_as_batch(items, slots, permit));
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
            let items = ready.drain(..slots.num_permits().min(ready.len())).collect();
            // Run the last batch in this task. Spawning would add latency for a message that arrives by itself.
            if ready.is_empty() && self.ready.end(&queue) {
                return self.run_concurrently(items, slots, permit).await;
            }
            self.tasks.spawn(Arc::clone(&self).run_concurrently(items, slots, permit));
        }
    }

    /// Waits until a batch handler's batch is full or its linger time has passed.
    async fn fill(&self, queue: usize, ready: &mut VecDeque<InFlight>) {
        while self.shared.batch.is_some() {
            self.ready.take(&queue, usize::MAX, |item| ready.push_back(item));
            let (have, Some(first)) = (ready.len(), ready.front_mut()) else { return };
            if !first.wait_for_batch(have, &self.ready.arrived(&queue)).await {
                return;
            }
        }
    }

    /// Waits briefly for more slots. Under load they are freed one at a time, and each would cost the server a commit
    /// for its claim.
    async fn wait_for_slots(&self, ready: usize) {
        let more = u32::try_from(ready.saturating_sub(1).min(self.shared.handlers / 2)).unwrap_or_default();
        drop(timeout(&*self.shared.flow.clock, SLOTS_WAIT, self.shared.slots.acquire_many(more)).await);
    }

    /// Waits for a slot, and meanwhile drops deliveries whose assignment is closing. Returns `None` if no delivery is
    /// ready.
    async fn slot(
        &self,
        queue: usize,
        ready: &mut VecDeque<InFlight>,
        sweep_at: &mut Duration,
    ) -> Option<(OwnedSemaphorePermit, RunPermit)> {
        let Shared { flow, slots, .. } = &*self.shared;
        let mut slot =
            pin!(async { Some((Arc::clone(slots).acquire_owned().await.ok()?, RunPermit::shared().await)) });
        loop {
            self.ready.take(&queue, usize::MAX, |item| ready.push_back(item));
            let now = flow.clock.monotonic();
            if *sweep_at <= now {
                ready.retain(|item| !item.is_closing());
                *sweep_at = now + SWEEP_EVERY;
            }
            let closing = ready.front()?.closing();
            tokio::select! {
                biased;
                slot = &mut slot => return slot,
                () = closing.requested() => *sweep_at = now,
                () = async { flow.clock.sleep(SWEEP_EVERY).await } => {}
            }
        }
    }

    async fn claim(&self, items: &mut Vec<InFlight>, permit: RunPermit) -> Vec<Claimed> {
        let flow = &self.shared.flow;
        items.retain(|item| !item.is_closing());
        for item in &mut *items {
            item.message.try_identify(flow);
        }
        let subjects: Vec<_> = items.iter().map(|item| Subject::Message(&item.message)).collect();
        claim::many(flow, flow.mode.get(), &subjects, Order::Any, Some((permit, subjects.len()))).await
    }

    /// Passes `items` to a batch handler or a shared transaction.
    async fn run_as_batch(
        self: Arc<Self>,
        mut items: Vec<InFlight>,
        _slot: OwnedSemaphorePermit,
        permit: RunPermit,
    ) {
        let Shared { flow, handler, .. } = &*self.shared;
        let claims = self.claim(&mut items, permit).await;
        let mut left: Vec<_> = items.into_iter().zip(claims).collect();
        loop {
            // Before any await, so that no finished result is lost if this task is dropped.
            for (item, mut claimed) in std::mem::take(&mut left) {
                match flow::batch::take_done(&mut claimed) {
                    Some(completion) => _ = self.end(item, Handled::Done(completion)),
                    None => left.push((item, claimed)),
                }
            }
            // Messages that need no handler are finished first, so that they don't wait for one.
            for (mut item, claimed) in std::mem::take(&mut left) {
                if let Err(
                    Unclaimed::Behind
                    | Unclaimed::Wait(..)
                    | Unclaimed::Completed(_)
                    | Unclaimed::Committed(_),
                ) = claimed
                {
                    let handled = self.handle(&mut item, claimed, None).await;
                    self.end(item, handled);
                } else {
                    left.push((item, claimed));
                }
            }
            let open = left.iter_mut().filter(|(_, claimed)| flow::batch::is_open(claimed));
            let members: Vec<_> = open.map(|(item, claimed)| item.member(claimed)).collect();
            if members.is_empty() {
                break;
            }
            flow::batch::run(flow, &**handler, members, Order::Any).await;
        }
        for (mut item, claimed) in left {
            let handled = self.handle(&mut item, claimed, None).await;
            self.end(item, handled);
        }
    }

    async fn run_concurrently(
        self: Arc<Self>,
        mut items: Vec<InFlight>,
        slots: OwnedSemaphorePermit,
        permit: RunPermit,
    ) {
        let claims = self.claim(&mut items, permit).await;
        self.run(Arc::new(Batch::new(items, claims, slots))).await;
    }

    /// Runs messages of `batch` until all have been started.
    async fn run(self: Arc<Self>, batch: Arc<Batch>) {
        (0..batch.join()).for_each(|_| self.help(Arc::clone(&batch)));
        let clock = &self.shared.flow.clock;
        let (mut since, mut woke_another) = (clock.monotonic(), false);
        while let Some((mut item, claimed, slot)) = batch.next() {
            woke_another |= slot.freed_others;
            if claimed.is_ok() && std::mem::take(&mut woke_another) {
                // Tokio's LIFO slot pins the most recently woken task to this thread, even while a handler blocks it.
                // This empty task displaces the writer, the dispatcher or the intake from that slot, because all
                // other tasks depend on them.
                tokio::spawn(async {});
            }
            match self.handle(&mut item, claimed, Some(slot)).await {
                // This task has nothing else to do, so it can become the writer.
                Handled::Done(completion) if batch.is_empty() => {
                    if self.needs_writer(item, completion) {
                        self.store().await;
                    }
                    return;
                }
                handled => woke_another |= self.end(item, handled),
            }
            if clock.monotonic().saturating_sub(since) > TIME_SLICE && !batch.is_empty() {
                tokio::task::yield_now().await;
                since = clock.monotonic();
            }
        }
    }

    fn help(self: &Arc<Self>, batch: Arc<Batch>) {
        self.tasks.spawn(Arc::clone(self).run(batch));
    }

    async fn handle(&self, item: &mut InFlight, mut claimed: Claimed, mut slot: Option<Slot<'_>>) -> Handled {
        let Shared { flow, handler, .. } = &*self.shared;
        if let (Err(Unclaimed::Behind), Some(_)) = (&claimed, &slot) {
            // A duplicate of this message was being claimed, in this batch or another.
            claimed =
                Box::pin(claim::one(flow, flow.mode.get(), Subject::Message(&item.message), None)).await;
        }
        item.claimed(&claimed);
        let stop = item.stop();
        flow::handle(flow, &**handler, &item.message, claimed, stop, &mut slot).await
    }

    /// Passes on the result of `item`. Returns whether that may have woken another task.
    fn end(self: &Arc<Self>, item: InFlight, handled: Handled) -> bool {
        match handled {
            Handled::Done(completion) => {
                if !self.needs_writer(item, completion) {
                    return false;
                }
                self.tasks.spawn(Arc::clone(self).store());
            }
            Handled::Decided(Disposition::Settle(settled)) => item.settle(&settled),
            Handled::Decided(waits) => self.prepare(item, Some(waits)),
        }
        true
    }

    /// Queues the completion for the writer. Returns whether a writer task must be started.
    fn needs_writer(&self, item: InFlight, completion: Completion) -> bool {
        !self.done.push([((), Done::new(completion, Some(item)))]).is_empty()
    }

    /// The writer task: stores outcomes and settles their deliveries until none is left.
    async fn store(self: Arc<Self>) {
        let mut pipeline = Pipeline::new(&self.shared, Order::Any);
        while pipeline.len() > 0 || !self.done.end(&()) {
            self.done.take(&(), MAX_WRITE_BATCH - pipeline.len(), |done| pipeline.push(done));
            pipeline.step().await;
            for (item, reason) in pipeline.take_failed().await {
                self.prepare(item, Some(Disposition::Unsettled(reason)));
            }
            tokio::task::coop::consume_budget().await;
        }
    }
}
