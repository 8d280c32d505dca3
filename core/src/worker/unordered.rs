//! Deliveries that need no order. As many as there are free slots are claimed in one call, and run side by side. All
//! that are done are stored in one call.

mod batch;

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;

use self::batch::{Batch, Slot};
use super::Shared;
use super::item::Item;
use super::pipeline::{Done, Pipeline};
use super::queues::Queues;
use super::source::Ack;
use super::tasks::Spawner;
use super::wait::settle_or_wait;
use crate::flow::claim::{self, Claimed, Subject, Unclaimed};
use crate::flow::disposition::Disposition;
use crate::flow::{self, Handled, Order, RunPermit};

/// The most in one call.
const MOST_CLAIMED: usize = 256;
const MOST_STORED: usize = 1024;
/// So often what waits for a slot is looked through: a partition that is given up waits for its deliveries.
const SWEEP_EVERY: Duration = Duration::from_millis(250);
/// After so long a task leaves its thread to the others, before it runs the next handler.
const TIME_SLICE: Duration = Duration::from_micros(500);

pub(super) struct Unordered<A: Ack> {
    shared: Arc<Shared>,
    tasks: Spawner,
    /// Waiting for a slot. Each is identified, or cheap to identify.
    ready: Queues<(), Item<A>>,
    /// Waiting for the writer.
    done: Queues<(), Done<A>>,
}

impl<A: Ack> Unordered<A> {
    pub(super) fn new(shared: Arc<Shared>, tasks: Spawner) -> Arc<Self> {
        Arc::new(Self { shared, tasks, ready: Queues::new(), done: Queues::new() })
    }

    pub(super) fn receive(self: &Arc<Self>, mut items: Vec<Item<A>>) {
        let identifier = &self.shared.flow.identifier;
        let takes_time = |item: &mut Item<A>| !identifier.is_cheap(&item.message.delivery);
        items.extract_if(.., takes_time).for_each(|item| self.prepare(item, None));
        self.enqueue(items);
    }

    /// On a task of its own `item` waits, if it must, and is identified. Then it is ready.
    fn prepare(self: &Arc<Self>, mut item: Item<A>, mut waits: Option<Disposition>) {
        let this = Arc::clone(self);
        self.tasks.spawn(async move {
            loop {
                if let Some(waits) = waits {
                    let Some(again) = settle_or_wait(&this.shared, item, waits, Order::Any).await else {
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

    fn enqueue(self: &Arc<Self>, items: impl IntoIterator<Item = Item<A>>) {
        for () in self.ready.push(items.into_iter().map(|item| ((), item))) {
            self.tasks.spawn(Arc::clone(self).dispatch());
        }
    }

    /// Makes batches of what is ready, as slots are free.
    async fn dispatch(self: Arc<Self>) {
        let (mut ready, mut sweep_at) = (VecDeque::new(), self.shared.flow.clock.monotonic() + SWEEP_EVERY);
        loop {
            let Some((mut slots, permit)) = self.slot(&mut ready, &mut sweep_at).await else {
                if self.ready.end(&()) { return } else { continue }
            };
            let more =
                ready.len().min(MOST_CLAIMED).saturating_sub(1).min(self.shared.slots.available_permits());
            if let Ok(more) =
                Arc::clone(&self.shared.slots).try_acquire_many_owned(u32::try_from(more).unwrap_or_default())
            {
                slots.merge(more);
            }
            let items = ready.drain(..slots.num_permits().min(ready.len())).collect();
            let batch = Arc::clone(&self).claim(items, slots, permit);
            if ready.is_empty() && self.ready.end(&()) {
                return batch.await;
            }
            self.tasks.spawn(batch);
        }
    }

    /// Waits for a slot, and drops meanwhile what is not wanted any more. `None` when nothing is ready.
    async fn slot(
        &self,
        ready: &mut VecDeque<Item<A>>,
        sweep_at: &mut Duration,
    ) -> Option<(OwnedSemaphorePermit, RunPermit)> {
        let Shared { flow, slots, .. } = &*self.shared;
        let mut slot = pin!(async {
            Some((Arc::clone(slots).acquire_owned().await.ok()?, RunPermit::among_others().await))
        });
        loop {
            self.ready.take(&(), usize::MAX, |item| ready.push_back(item));
            let now = flow.clock.monotonic();
            if *sweep_at <= now {
                ready.retain(|item| !item.is_closing());
                *sweep_at = now + SWEEP_EVERY;
            }
            let no_start = ready.front()?.no_start();
            tokio::select! {
                biased;
                slot = &mut slot => return slot,
                () = no_start.asked() => *sweep_at = now,
                () = async { flow.clock.sleep(SWEEP_EVERY).await } => {}
            }
        }
    }

    async fn claim(self: Arc<Self>, mut items: Vec<Item<A>>, slots: OwnedSemaphorePermit, permit: RunPermit) {
        let flow = &self.shared.flow;
        items.retain(|item| !item.is_closing());
        for item in &mut items {
            item.message.try_identify(&flow.identifier);
        }
        let subjects: Vec<_> = items.iter().map(|item| Subject::Message(&item.message)).collect();
        let claims = claim::many(flow, flow.mode.get(), &subjects, Order::Any, Some(permit)).await;
        self.run(Arc::new(Batch::new(items, claims, slots))).await;
    }

    /// Runs messages of `batch` until none is left to start.
    async fn run(self: Arc<Self>, batch: Arc<Batch<A>>) {
        (0..batch.join()).for_each(|_| self.help(Arc::clone(&batch)));
        let clock = &self.shared.flow.clock;
        let mut since = clock.monotonic();
        while let Some((item, claimed, slot)) = batch.next() {
            self.run_one(item, claimed, slot).await;
            if clock.monotonic().saturating_sub(since) > TIME_SLICE && !batch.is_empty() {
                tokio::task::yield_now().await;
                since = clock.monotonic();
            }
        }
    }

    fn help(self: &Arc<Self>, batch: Arc<Batch<A>>) {
        self.tasks.spawn(Arc::clone(self).run(batch));
    }

    async fn run_one(self: &Arc<Self>, mut item: Item<A>, mut claimed: Claimed, slot: Slot<'_, A>) {
        let Shared { flow, handler, .. } = &*self.shared;
        if let Err(Unclaimed::Behind) = claimed {
            // A copy of it was on its way, in this batch or another.
            claimed =
                Box::pin(claim::one(flow, flow.mode.get(), Subject::Message(&item.message), None)).await;
        }
        if claimed.is_ok() {
            item.claimed();
        }
        let stop = item.stop();
        match flow::handle(flow, &**handler, &item.message, claimed, stop, &mut Some(slot)).await {
            Handled::Done(completion) => {
                for () in self.done.push([((), Done { completion, item: Some(item) })]) {
                    self.tasks.spawn(Arc::clone(self).store());
                }
            }
            Handled::Decided(Disposition::Settle(settled)) => item.settle(&settled),
            Handled::Decided(waits) => self.prepare(item, Some(waits)),
        }
    }

    /// Stores and settles until nothing is left.
    async fn store(self: Arc<Self>) {
        let mut pipeline = Pipeline::new(&self.shared, Order::Any);
        while pipeline.len() > 0 || !self.done.end(&()) {
            self.done.take(&(), MOST_STORED - pipeline.len(), |done| pipeline.push(done));
            pipeline.step().await;
            for (item, why) in pipeline.take_failed().await {
                self.prepare(item, Some(Disposition::Unsettled(why)));
            }
            tokio::task::coop::consume_budget().await;
        }
    }
}
