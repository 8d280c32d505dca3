//! The stages of one *turn* of a lane, in which it acquires capacity, claims messages from its head and runs them.

use std::collections::HashSet;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{OptionFuture, join, join_all};

use super::{Lane, Role};
use crate::clock::timeout;
use crate::error::StoreError;
use crate::flow::admission::control::Admission;
use crate::flow::claim::{self, Starting, Subject};
use crate::flow::disposition::Unsettled;
use crate::flow::execution::batch;
use crate::flow::execution::batch::routes::Sharing;
use crate::flow::{BatchSlot, IsolationPermit, Lease, Order, SHORT_TIMEOUT};
use crate::worker::handover::{
    find_free_keys, hand_over_followers, mark_free_keys, orders_to_look_up, release_claims_of_stored,
};
use crate::worker::next_step::Step;
use crate::worker::processing::pipeline::PendingOutcome;
use crate::worker::processing::run_capacity::RunCapacity;
use crate::worker::state::Shared;
use crate::worker::state::in_flight::InFlight;
use crate::worker::state::lane_id::LaneId;
use crate::worker::state::slow_lanes::SLOW_HANDLER;
use crate::worker::state::wait_state::Wait;
use crate::worker::wait::offload::OFFLOAD_AFTER;

use self::Interrupted::{Flushed, HeadChanged, HeadWaits, Rejoins, WriteFailed};

/// Why a turn has ended early.
pub(super) enum Interrupted {
    /// The head has left the lane, or needs an earlier stage again.
    HeadChanged,
    /// The lane gave up its capacity to store earlier outcomes first.
    Flushed,
    /// An earlier outcome was not stored, so its message becomes the head again.
    WriteFailed,
    HeadWaits(Wait),
    /// The lane's key goes back to the gate, to run in a batch with other keys.
    Rejoins,
}

type Stage<T = ()> = Result<T, Interrupted>;

impl Lane<'_> {
    pub(super) async fn take_turn(&mut self) -> Stage {
        // Start writing finished outcomes now, so that the write overlaps with the next claim.
        let _ = self.pipeline.step().now_or_never();
        // The broker redelivers these to the next owner of their partition.
        self.deliveries.retain(|item| !item.is_closing());
        if self.deliveries.iter().any(InFlight::is_offloaded) {
            Box::pin(self.load()).await?;
        }
        self.identify().await?;
        if self.needs_handover() {
            Box::pin(self.store_followers()).await?;
        }
        self.follow_route()?;
        let mut capacity = self.acquire_capacity().await?;
        if self.rejoins_for_outage() {
            return Err(Rejoins);
        }
        let has_pending_outcomes = self.pipeline.len() > 0;
        self.claim(&mut capacity.admission, capacity.isolation_permit).await?;
        if self.rejoins_after_takeover() {
            let leases = std::mem::take(&mut self.claims).flatten().collect();
            Box::pin(Lease::release_all(leases)).await;
            return Err(Rejoins);
        }
        self.run_claims(has_pending_outcomes, capacity.batch_slot.take()).await
    }

    /// Requests the offloaded deliveries of the next batch or handover, and waits for the head.
    async fn load(&mut self) -> Stage {
        let clock = &*self.shared.flow.clock;
        let has_rejoined =
            self.role == Role::Mixed && self.deliveries.front().is_some_and(InFlight::is_excused);
        let needs_full_batch = has_rejoined || self.shared.flow.batches.window.is_shrunk();
        // A head that is retried will probably block the lane again.
        let is_retry = self.deliveries.front().ok_or(HeadChanged)?.is_retry();
        let hands_over = self.begins_with_follower();
        let count = if hands_over {
            self.deliveries.len()
        } else if is_retry && !needs_full_batch {
            1
        } else {
            self.look_ahead()
        };
        self.try_load(count);
        let (head, behind) = self.deliveries.make_contiguous().split_first_mut().ok_or(HeadChanged)?;
        // The deliveries behind the head may hold the capacity that the head needs.
        let offer = |item: &mut InFlight| item.is_loading() || item.offload();
        let is_loaded = tokio::select! {
            biased;
            is_loaded = head.load() => is_loaded,
            () = self.pipeline.write_until_failure() => return Err(WriteFailed),
            never = self.backlog.offload_after(OFFLOAD_AFTER, behind, offer) => match never {},
        };
        if !is_loaded {
            self.deliveries.pop_front();
            return Err(HeadChanged);
        }
        if hands_over || needs_full_batch || self.shared.batches_have_distinct_keys() {
            // Deliveries return a few at a time, which would make for many small batches.
            let rest = join_all(self.deliveries.iter_mut().take(count).map(InFlight::load));
            self.pipeline.write_during(timeout(clock, OFFLOAD_AFTER, rest)).await;
        }
        self.try_load(count);
        if self.role == Role::Mixed {
            self.move_loaded_to_front();
        }
        Ok(())
    }

    /// Requests the first `count` deliveries if they are offloaded, and takes in those that have returned.
    fn try_load(&mut self, count: usize) {
        for item in self.deliveries.iter_mut().take(count) {
            item.try_load();
        }
    }

    /// Identifies the next messages. Lookups run concurrently, and finished outcomes are stored meanwhile.
    async fn identify(&mut self) -> Stage {
        let flow = &self.shared.flow;
        let count = self.loaded_count(self.look_ahead());
        if self.deliveries.iter_mut().take(count).all(InFlight::try_identify) {
            return Ok(());
        }
        let mut lookups = self.deliveries.iter_mut().take(count).map(InFlight::identify);
        let head_lookup = lookups.next().ok_or(HeadChanged)?;
        // Slow lookups must not delay the head. They are retried later, at the latest when their message is the head.
        let other_lookups = timeout(&*flow.clock, SHORT_TIMEOUT, join_all(lookups));
        tokio::select! {
            biased;
            (head, _) = join(head_lookup, other_lookups) => head.map_err(|reason| HeadWaits(Wait::Unsettled(reason))),
            () = self.pipeline.write_until_failure() => Err(WriteFailed),
        }
    }

    /// Moves the messages of held keys into the store.
    async fn store_followers(&mut self) -> Stage {
        if !self.pipeline.drain_to(0).await {
            return Err(WriteFailed);
        }
        let len = self.deliveries.len();
        match hand_over_followers(self.shared, &mut self.deliveries).await {
            Some(reason) => Err(HeadWaits(reason)),
            None if self.deliveries.len() < len && !self.is_head_ready() => Err(HeadChanged),
            None => Ok(()),
        }
    }

    /// Lets the route of the head decide whether this turn runs a batch.
    fn follow_route(&mut self) -> Stage {
        self.runs_singly = self.deliveries.front().ok_or(HeadChanged)?.runs_singly();
        // The gate could not read this route. In a mixed lane, the head would delay the other keys.
        if self.runs_singly && self.role == Role::Mixed { Err(HeadChanged) } else { Ok(()) }
    }

    /// Waits until the head may start in the current mode.
    async fn acquire_capacity(&mut self) -> Stage<RunCapacity> {
        let shared = self.shared;
        let slow_lane_slot = match &shared.slow_lanes.permits {
            Some(slots) if self.is_slow => {
                let slot = slots.acquire(slots.queue(self.backlog.id));
                Box::pin(self.offload_during(slot)).await?
            }
            _ => None,
        };
        if self.pipeline.has_failed_write() {
            return Err(WriteFailed);
        }
        let head = self.deliveries.front().ok_or(HeadChanged)?;
        let closing = head.closing();
        let mut capacity = tokio::select! {
            biased;
            capacity = queue_for_capacity(shared, self.backlog.id, head.is_retry(), head.received_at) => {
                capacity.ok_or(HeadChanged)?
            }
            () = closing.requested() => return Err(HeadChanged),
            () = self.pipeline.write_until_failure() => return Err(WriteFailed),
        };
        capacity.slow_lane_slot = slow_lane_slot;

        let head = self.deliveries.front().filter(|head| !head.is_closing()).ok_or(HeadChanged)?;
        let mode = shared.flow.mode.get();
        // In `Observe`, a duplicate waits for its original's outcome, so that it is counted as a duplicate.
        let awaits_original = !mode.is_enforced()
            && head.message.dedup_key().is_some_and(|key| self.pipeline.contains_key(key));
        // If the mode has changed, first store the outcomes of the previous mode.
        if mode != self.mode || awaits_original {
            drop(capacity);
            self.pipeline.drain_to(0).await;
            self.mode = mode;
            return Err(Flushed);
        }
        Ok(capacity)
    }

    /// Claims as many messages from the head as are ready and admitted.
    async fn claim(&mut self, admission: &mut Admission, permit: IsolationPermit) -> Stage {
        let ready_count = self.claimable_count();
        if ready_count == 0 {
            return Err(HeadChanged);
        }
        let in_batches = self.in_batches();
        let count = if in_batches {
            admission.extend_to_batch(ready_count)
        } else {
            admission.extend_to(ready_count)
        };
        let subjects: Vec<_> =
            self.deliveries.iter().take(count).map_while(InFlight::loaded).map(Subject::Message).collect();
        // Without batches, only the head can start immediately, and only if the pipeline can take its outcome.
        let starting_count = if in_batches { count } else { usize::from(self.pipeline.len() < self.depth) };
        let starting = Some(Starting { count: starting_count, permit }).filter(|starting| starting.count > 0);

        let claim = claim::many(&self.shared.flow, self.mode, &subjects, Order::Strict, starting);
        let orders = orders_to_look_up(self.deliveries.iter().take(count));
        let shared = self.shared;
        let closing = self.deliveries.front().ok_or(HeadChanged)?.closing();
        let lookup = (!orders.is_empty()).then(|| Box::pin(find_free_keys(shared, orders, closing)));
        let (mut claims, free_keys) =
            self.pipeline.write_during(join(claim, OptionFuture::from(lookup))).await;
        let checked = free_keys.map_or(Ok(()), |free_keys| self.check_keys(count, free_keys));
        // This comes first even if all claims are given up, because a stored message's record must not expire.
        let release = release_claims_of_stored(self.shared, self.deliveries.make_contiguous(), &mut claims);
        self.pipeline.write_during(release).await;
        if let Err(interrupted) = checked {
            let leases = claims.into_iter().flatten().collect();
            self.pipeline.write_during(Box::pin(Lease::release_all(leases))).await;
            return Err(interrupted);
        }
        admission.assign(&mut claims);
        for (item, claimed) in self.deliveries.iter_mut().zip(&claims) {
            item.offer_claim(claimed);
        }
        self.claims = claims.into_iter();
        Ok(())
    }

    /// Ends the turn unless the lookup has found the keys of the first `count` messages to be free.
    fn check_keys(&mut self, count: usize, free_keys: Result<HashSet<u64>, StoreError>) -> Stage {
        let free_keys = free_keys.map_err(|error| HeadWaits(Wait::Unsettled(Unsettled::Store(error))))?;
        mark_free_keys(&mut self.deliveries, &free_keys);
        let keeps_claim = |item: &InFlight| matches!(item.next_step(), Step::Claim | Step::ClaimAfterRefusal);
        if self.deliveries.iter().take(count).all(keeps_claim) { Ok(()) } else { Err(HeadChanged) }
    }

    /// Returns how many messages in a row, from the head on, the next claim may include.
    fn claimable_count(&self) -> usize {
        let max = match self.mode.is_enforced() {
            true if self.runs_singly => self.batch_size.current(),
            true => self.batch_len(),
            false => 1,
        };
        let ends_turn = if self.runs_singly { Sharing::Joins } else { Sharing::Single };
        let ready = self.deliveries.iter().take(max).take_while(|item| item.next_step().allows_claim());
        let ready = ready.take_while(|item| item.sharing() != ends_turn);
        if !self.shared.batches_have_distinct_keys() {
            return ready.count();
        }
        let mut keys = HashSet::new();
        ready.take_while(|item| item.held_key().hash().is_none_or(|key| keys.insert(key))).count()
    }

    /// Runs the claimed messages, and releases the claims that are left.
    async fn run_claims(&mut self, has_pending_outcomes: bool, batch_slot: Option<BatchSlot>) -> Stage {
        let flow = &self.shared.flow;
        let unclaimed_count = self.deliveries.len().saturating_sub(self.claims.len());
        let began = flow.clock.monotonic();
        let runnable_count = self.runnable_count();
        let wait_reason = self.run(has_pending_outcomes, batch_slot).await;
        let run_count = runnable_count.saturating_sub(self.runnable_count());
        self.record_speed(began, run_count);

        let mut claims = std::mem::take(&mut self.claims);
        self.must_split |= claims.as_slice().iter().any(batch::has_failed);
        // A batch handler may have continued after a failure. The messages that it completed must not run again.
        let mut index = self.deliveries.len().saturating_sub(unclaimed_count + claims.len());
        for claimed in claims.as_mut_slice() {
            match batch::take_completion(claimed) {
                Some(completion) => {
                    let item = self.deliveries.remove(index);
                    self.pipeline.push(PendingOutcome::new(completion, item));
                }
                None => index += 1,
            }
        }
        let unused_leases = claims.flatten().collect();
        self.pipeline.write_during(Lease::release_all(unused_leases)).await;
        match wait_reason {
            Some(reason) => Err(HeadWaits(reason)),
            None => Ok(()),
        }
    }

    /// Awaits `wait`, and offloads the backlog if that takes long.
    async fn offload_during<T>(&mut self, wait: impl Future<Output = T>) -> Stage<T> {
        let (head, behind) = self.deliveries.make_contiguous().split_first_mut().ok_or(HeadChanged)?;
        let closing = head.closing();
        tokio::select! {
            biased;
            output = wait => Ok(output),
            () = closing.requested() => Err(HeadChanged),
            () = self.pipeline.write_until_failure() => Err(WriteFailed),
            never = self.backlog.offload_after(OFFLOAD_AFTER, behind, InFlight::offload) => match never {},
        }
    }

    /// Returns whether the head has now got the claim that it waited for, and should join a batch of other keys. After a
    /// crash, every key waits for a lease at the same time, and would otherwise make a call of its own.
    fn rejoins_after_takeover(&mut self) -> bool {
        let has_waited = std::mem::take(&mut self.awaits_other_claim);
        if !has_waited || !self.shared.has_batch_handler() || self.pipeline.len() > 0 {
            return false;
        }
        let head = self.claims.as_slice().first();
        head.is_some_and(|head| batch::can_share_call(&self.shared.flow, head)) && self.count_rejoin()
    }

    /// Returns whether the lane has followers, or its held keys are unknown. A paused worker leaves followers in the
    /// broker.
    fn needs_handover(&self) -> bool {
        if self.shared.handover.is_none() {
            return false;
        }
        let first_step = self.deliveries.front().map(InFlight::first_step);
        if matches!(first_step, Some(Step::LoadHeldKeys | Step::LookUpKey)) {
            return true;
        }
        self.deliveries.iter().any(|item| item.next_step().is_handover())
            && !self.shared.flow.pause.is_paused()
    }

    fn is_head_ready(&self) -> bool {
        self.deliveries
            .front()
            .is_some_and(|head| head.message.dedup_key().is_some() && head.next_step().allows_claim())
    }

    /// Returns the number of granted claims whose messages have not been handled yet.
    fn runnable_count(&self) -> usize {
        self.claims.as_slice().iter().flatten().count()
    }

    /// Records that `run_count` messages were handled since `began`.
    fn record_speed(&mut self, began: Duration, run_count: usize) {
        let calls = if self.in_batches() { run_count.min(1) } else { run_count };
        let took = self.shared.flow.clock.monotonic().saturating_sub(began);
        if let Some(average) = took.checked_div(u32::try_from(calls).unwrap_or(u32::MAX))
            && self.role != Role::Mixed
            && self.is_slow != (average >= SLOW_HANDLER)
        {
            self.is_slow = !self.is_slow;
            self.shared.slow_lanes.record(self.backlog.id, self.is_slow);
        }
    }

    /// Returns how many deliveries in a row are in memory, from the head on and up to `max`.
    fn loaded_count(&self, max: usize) -> usize {
        self.deliveries.iter().take(max).take_while(|item| !item.is_offloaded()).count()
    }
}

/// Waits for a handler slot in the queue of the lane's partition, and then for the rest of its capacity. `is_retry` and
/// `received_at` describe the lane's head. It returns `None` only for a closed semaphore, and a worker closes none.
/// This is cancel safe.
async fn queue_for_capacity(
    shared: &Shared,
    lane: &LaneId,
    is_retry: bool,
    received_at: Duration,
) -> Option<RunCapacity> {
    let slots = &shared.fair_slots;
    let acquire_slot = || slots.acquire(slots.queue(lane));
    let (_suspect_guard, handler_slot) =
        Admission::queue_lane(&shared.flow, is_retry, received_at, acquire_slot).await;
    Some(RunCapacity::acquire_rest(shared, handler_slot?).await)
}
