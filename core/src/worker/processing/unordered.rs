//! Processes unordered deliveries concurrently. One call to the store claims a message for every free handler slot,
//! and another stores all finished outcomes.
//!
//! Handlers share tasks, but are not polled in one loop, which would serialize those that compute or block.
//!
//! [`dispatch`] waits for capacity. It then starts a [`batch`] for a batch handler or a shared transaction, and a
//! [`claim_group`] for any other handler. The key gate acquires capacity itself, and calls
//! [`run_concurrently`](Unordered::run_concurrently) directly.

mod batch;
mod claim_group;
mod dispatch;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;

use self::claim_group::{ClaimGroup, HandlerSlot};
use super::pipeline::{PendingOutcome, Pipeline};
use super::task_queues::TaskQueues;
use crate::flow::admission::control::Admission;
use crate::flow::claim::{self, Claimed, NoLease, Starting, Subject};
use crate::flow::disposition::{Disposition, Later};
use crate::flow::{self, Completion, Handled, IsolationPermit, Order};
use crate::worker::exit::Exit;
use crate::worker::handover::release_claims_of_stored;
use crate::worker::state::Shared;
use crate::worker::state::fair_semaphore::PartitionShare;
use crate::worker::state::in_flight::InFlight;
use crate::worker::state::slow_lanes::SLOW_HANDLER;
use crate::worker::state::ticket::Resume;
use crate::worker::state::wait_state::Wait;
use crate::worker::tasks::Spawner;
use crate::worker::wait::{key_release_token, wait};

/// The maximum numbers of claims and of outcomes in one call to the store.
pub(in crate::worker) const MAX_CLAIM_BATCH: usize = 256;
const MAX_WRITE_BATCH: usize = 1024;
/// How long the dispatcher, once it has a slot, waits for more. This applies to stores on which each claim call is
/// expensive.
pub(in crate::worker) const SLOT_LINGER: Duration = Duration::from_millis(4);
/// The queue of the deliveries that can join a batch.
const BATCH_QUEUE: usize = 0;
/// The first of the queues for all other deliveries.
const SINGLES_QUEUE: usize = 1;
/// After this time, a task yields before it runs the next handler.
const TIME_SLICE: Duration = Duration::from_micros(500);
/// The result of a message whose content is not loaded. It is loaded and decoded after its wait.
const NOT_LOADED: Handled =
    Handled::Decided(Disposition::Later { why: Later::NotYet, retry_after: Duration::ZERO });

pub(in crate::worker) struct Unordered {
    shared: Arc<Shared>,
    tasks: Spawner,
    /// The deliveries that wait for a slot. Each is identified already, or cheap to identify.
    ready: TaskQueues<usize, InFlight>,
    /// Set if lanes wait for the same slots. Each message that joins no batch then gets its own queue, because a shared
    /// queue would get only one lane's share of the slots.
    competes_with_lanes: bool,
    /// The outcomes that wait for the writer, in a single queue.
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
        Arc::new(Self {
            shared,
            tasks,
            competes_with_lanes,
            ready: TaskQueues::new(),
            outcomes: TaskQueues::new(),
        })
    }

    pub(in crate::worker) fn receive(self: &Arc<Self>, mut items: Vec<InFlight>) {
        for item in items.extract_if(.., |item| !item.is_cheap_to_identify()) {
            self.wait_and_enqueue(item, None);
        }
        self.enqueue(items);
    }

    /// Spawns a task that identifies `item` and queues it for a slot. With an `exit`, it first takes that. If it must then
    /// wait, a message from the key gate returns to the gate, and any other waits in this task.
    fn wait_and_enqueue(self: &Arc<Self>, mut item: InFlight, mut exit: Option<Exit>) {
        let this = Arc::clone(self);
        let mut key_released = key_release_token(&self.shared, &item.message);
        self.tasks.spawn(async move {
            loop {
                if let Some(exit) = exit {
                    let reason = match exit.finish(&mut item, Order::Any).await {
                        Ok(settlement) => return item.settle(settlement),
                        Err(reason) => reason,
                    };
                    if item.ticket.is_some() {
                        return item.return_to_gate(Resume::InLane(Some(reason)));
                    }
                    let Some(again) = wait(&this.shared, item, reason, key_released.take(), Order::Any).await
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
                    Err(unsettled) => exit = Some(Exit::Wait(Wait::Unsettled(unsettled))),
                }
            }
        });
    }

    fn enqueue(self: &Arc<Self>, items: impl IntoIterator<Item = InFlight>) {
        let queue_of = |item: &InFlight| match item.runs_singly() {
            false => BATCH_QUEUE,
            true if self.competes_with_lanes => SINGLES_QUEUE + item.budget_index,
            true => SINGLES_QUEUE,
        };
        let new_queues = self.ready.push(items.into_iter().map(|item| (queue_of(&item), item)));
        for queue in new_queues {
            self.tasks.spawn(Arc::clone(self).dispatch(queue));
        }
    }

    /// Claims `items` in one call, without those whose assignment is closing. All of their handlers start immediately.
    async fn claim(
        self: &Arc<Self>,
        items: &mut Vec<InFlight>,
        admission: &mut Admission,
        permit: IsolationPermit,
    ) -> Vec<Claimed> {
        let flow = &self.shared.flow;
        items.retain(|item| !item.is_closing());
        for item in items.extract_if(.., |item| item.loaded().is_none()) {
            self.route_result(item, NOT_LOADED);
        }
        for item in &mut *items {
            item.try_identify();
        }
        let subjects: Vec<_> = items.iter().filter_map(InFlight::loaded).map(Subject::Message).collect();
        let starting = Starting { count: subjects.len(), permit };
        let mut claims = claim::many(flow, flow.mode.get(), &subjects, Order::Any, Some(starting)).await;
        release_claims_of_stored(&self.shared, items, &mut claims).await;
        admission.assign(&mut claims);
        for (item, claimed) in items.iter_mut().zip(&claims) {
            item.offer_claim(claimed);
        }
        claims
    }

    /// Claims `items` together, and runs the handler of each on one of `slots`.
    pub(in crate::worker) async fn run_concurrently(
        self: Arc<Self>,
        mut items: Vec<InFlight>,
        slots: OwnedSemaphorePermit,
        shares: Vec<PartitionShare>,
        mut admission: Admission,
        permit: IsolationPermit,
    ) {
        let claims = self.claim(&mut items, &mut admission, permit).await;
        let group = ClaimGroup::new(items, claims, slots, shares);
        self.run(Arc::new(group)).await;
    }

    /// Runs messages of `group` until all have been started.
    async fn run(self: Arc<Self>, group: Arc<ClaimGroup>) {
        let helper_count = group.register_task();
        for _ in 0..helper_count {
            self.spawn_helper(Arc::clone(&group));
        }
        let clock = &self.shared.flow.clock;
        let mut slice_start = clock.monotonic();
        let mut woke_another = false;
        while let Some((mut item, claimed, slot)) = group.next() {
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
            if let Some(ticket) = &mut item.ticket {
                ticket.was_slow = took >= SLOW_HANDLER;
            }
            match handled {
                // This task has nothing else to do, so it can become the writer.
                Handled::Succeeded(completion) if group.is_empty() => {
                    let needs_writer = self.queue_for_writer(item, completion);
                    if needs_writer {
                        self.run_writer().await;
                    }
                    return;
                }
                handled => woke_another |= self.route_result(item, handled),
            }
            if took > TIME_SLICE && !group.is_empty() {
                tokio::task::yield_now().await;
                slice_start = clock.monotonic();
            }
        }
    }

    fn spawn_helper(self: &Arc<Self>, group: Arc<ClaimGroup>) {
        self.tasks.spawn(Arc::clone(self).run(group));
    }

    async fn handle(
        &self,
        item: &mut InFlight,
        mut claimed: Claimed,
        mut slot: Option<HandlerSlot<'_>>,
    ) -> Handled {
        let Shared { flow, handler, .. } = &*self.shared;
        if matches!(claimed, Err(NoLease::Behind))
            && slot.is_some()
            && !flow.pause.is_paused()
            && let Some(message) = item.loaded()
        {
            // A duplicate of this message was being claimed, in this batch or another.
            claimed = Box::pin(claim::one(flow, flow.mode.get(), Subject::Message(message), None)).await;
            release_claims_of_stored(
                &self.shared,
                std::slice::from_mut(item),
                std::slice::from_mut(&mut claimed),
            )
            .await;
            item.offer_claim(&claimed);
        }
        item.record_claim(&claimed);
        let Some(message) = item.loaded() else { return NOT_LOADED };
        flow::handle(flow, &**handler, message, claimed, item.signals(), &mut slot).await
    }

    /// Passes on the result of `item`. Returns whether that may have woken another task.
    fn route_result(self: &Arc<Self>, item: InFlight, handled: Handled) -> bool {
        match handled {
            Handled::Succeeded(completion) => {
                let needs_writer = self.queue_for_writer(item, completion);
                if !needs_writer {
                    return false;
                }
                self.tasks.spawn(Arc::clone(self).run_writer());
            }
            Handled::Decided(disposition) => match Exit::new(&item, disposition) {
                Exit::Settle(settlement) => item.settle(settlement),
                exit => self.wait_and_enqueue(item, Some(exit)),
            },
            Handled::HeldBack if item.ticket.is_some() => item.return_to_gate(Resume::InLane(None)),
            Handled::HeldBack => self.enqueue([item]),
        }
        true
    }

    /// Queues the completion for the writer. Returns whether a writer task must be started.
    fn queue_for_writer(&self, item: InFlight, completion: Completion) -> bool {
        let pending = PendingOutcome::new(completion, Some(item));
        let new_queues = self.outcomes.push([((), pending)]);
        !new_queues.is_empty()
    }

    /// The writer task: stores outcomes and settles their deliveries until none is left.
    async fn run_writer(self: Arc<Self>) {
        let mut pipeline = Pipeline::new(&self.shared, Order::Any);
        while pipeline.len() > 0 || !self.outcomes.remove_if_empty(&()) {
            self.outcomes.take(&(), MAX_WRITE_BATCH - pipeline.len(), |pending| pipeline.push(pending));
            pipeline.step().await;
            for (item, reason) in pipeline.take_failed().await {
                self.wait_and_enqueue(item, Some(Exit::Wait(Wait::Unsettled(reason))));
            }
            tokio::task::coop::consume_budget().await;
        }
    }
}
