//! The dispatcher task of one queue: waits for capacity, and starts as many ready deliveries as that allows.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;

use super::{BATCH_QUEUE, MAX_CLAIM_BATCH, SLOT_LINGER, Unordered};
use crate::clock::timeout;
use crate::flow::ordering::LaneKind;
use crate::worker::processing::run_capacity::RunCapacity;
use crate::worker::state::fair_semaphore::FairPermit;
use crate::worker::state::in_flight::InFlight;
use crate::worker::state::lane_id::LaneId;

/// How often deliveries that wait for a slot are checked, and dropped if their assignment is closing. The revocation
/// of a partition waits until its deliveries are gone.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);

impl Unordered {
    /// Runs until `queue` is empty.
    pub(super) async fn dispatch(self: Arc<Self>, queue: usize) {
        let mut ready = VecDeque::new();
        let mut sweep_at = self.shared.flow.clock.monotonic() + SWEEP_INTERVAL;
        loop {
            self.wait_for_full_batch(queue, &mut ready).await;
            let Some(mut capacity) = self.acquire_capacity(queue, &mut ready, &mut sweep_at).await else {
                if self.ready.remove_if_empty(&queue) { return } else { continue }
            };
            // After a run of poison messages, the newest untried message is the most likely to succeed.
            if capacity.admission.is_probe()
                && let Some(untried) = ready.iter().rposition(|item| !item.is_retry())
            {
                ready.swap(0, untried);
            }
            if queue == BATCH_QUEUE
                && let Some(batch) = self.shared.batch(self.shared.flow.mode.get())
            {
                let count = capacity.admission.extend_to_batch(batch.max_len.min(ready.len()));
                let items = ready.drain(..count).collect();
                self.tasks.spawn(Arc::clone(&self).run_as_batch(items, capacity));
                continue;
            }

            // The slots of several messages are merged, so the capacity is taken apart.
            let RunCapacity {
                handler_slot: FairPermit { share, permit: mut slots },
                batch_slot: _batch_slot,
                mut admission,
                isolation_permit,
                ..
            } = capacity;
            if self.shared.handler.commits_on_server() {
                self.wait_for_slots(ready.len()).await;
            }
            self.add_free_slots(&mut slots, ready.len());
            let count = admission.extend_to(slots.num_permits().min(ready.len()));
            let items = ready.drain(..count).collect();
            let shares = vec![share];
            // Run the last group in this task. Spawning would add latency for a message that arrives by itself.
            if ready.is_empty() && self.ready.remove_if_empty(&queue) {
                return self.run_concurrently(items, slots, shares, admission, isolation_permit).await;
            }
            let run = Arc::clone(&self).run_concurrently(items, slots, shares, admission, isolation_permit);
            self.tasks.spawn(run);
        }
    }

    /// Moves the deliveries that have arrived in `queue` to the dispatcher's own list.
    fn take_arrivals(&self, queue: usize, ready: &mut VecDeque<InFlight>) {
        self.ready.take(&queue, usize::MAX, |item| ready.push_back(item));
    }

    /// Waits until a batch handler's batch is full or its linger time has passed.
    async fn wait_for_full_batch(&self, queue: usize, ready: &mut VecDeque<InFlight>) {
        if queue != BATCH_QUEUE {
            return;
        }
        loop {
            self.take_arrivals(queue, ready);
            let batch_len = ready.len();
            let Some(first) = ready.front_mut() else { return };
            let has_waited = first.wait_for_batch(batch_len, &self.ready.arrived(&queue)).await;
            if !has_waited {
                return;
            }
        }
    }

    /// Waits for the capacity of one handler, and meanwhile drops deliveries whose assignment is closing. Returns `None`
    /// if no delivery is ready.
    async fn acquire_capacity(
        &self,
        queue: usize,
        ready: &mut VecDeque<InFlight>,
        sweep_at: &mut Duration,
    ) -> Option<RunCapacity> {
        let clock = &self.shared.flow.clock;
        self.take_arrivals(queue, ready);
        let partition = self.partition_of(ready.front()?);
        let mut acquire = pin!(async {
            let slots = &self.shared.fair_slots;
            let slot_queue = partition.and_then(|partition| slots.queue(&partition));
            let handler_slot = slots.acquire(slot_queue).await?;
            Some(RunCapacity::acquire_rest(&self.shared, handler_slot).await)
        });
        loop {
            let now = clock.monotonic();
            if *sweep_at <= now {
                ready.retain(|item| !item.is_closing());
                *sweep_at = now + SWEEP_INTERVAL;
            }
            let closing = ready.front()?.closing();
            tokio::select! {
                biased;
                capacity = &mut acquire => return capacity,
                () = closing.requested() => *sweep_at = now,
                () = async { clock.sleep(SWEEP_INTERVAL).await } => {}
            }
            self.take_arrivals(queue, ready);
        }
    }

    /// Returns the partition in whose queue `item` waits for a slot. Partitions have queues only under `order_by_key`.
    fn partition_of(&self, item: &InFlight) -> Option<LaneId> {
        if !self.shared.flow.order_rule.orders_by_key() {
            return None;
        }
        // All stored messages share the same queues, so the number of the run does not matter.
        let kind = if item.message.is_queued() { LaneKind::Run(0) } else { LaneKind::Partition };
        LaneId::new(kind, item.position())
    }

    /// Waits briefly for more slots. Under load they are freed one at a time, and each would cost the server a commit
    /// for its claim.
    async fn wait_for_slots(&self, ready_count: usize) {
        let wanted = ready_count.saturating_sub(1).min(self.shared.handlers / 2);
        let acquire = self.shared.slots.acquire_many(u32::try_from(wanted).unwrap_or_default());
        drop(timeout(&*self.shared.flow.clock, SLOT_LINGER, acquire).await);
    }

    /// Adds the slots that are free now to the first one, up to one for each ready delivery that a claim can include.
    fn add_free_slots(&self, slots: &mut OwnedSemaphorePermit, ready_count: usize) {
        let wanted = ready_count.min(MAX_CLAIM_BATCH).saturating_sub(1);
        let count = wanted.min(self.shared.slots.available_permits());
        let count = u32::try_from(count).unwrap_or_default();
        if let Ok(more) = Arc::clone(&self.shared.slots).try_acquire_many_owned(count) {
            slots.merge(more);
        }
    }
}
