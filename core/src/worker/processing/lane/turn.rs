//! The stages of one turn of a lane, in which it claims a batch from its head and runs it.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join, join_all};

use super::Lane;
use crate::clock::timeout;
use crate::flow::admission::control::Admission;
use crate::flow::claim::{self, Subject};
use crate::flow::disposition::Disposition;
use crate::flow::execution::batch;
use crate::flow::{Lease, Order, Place, RunPermit, SHORT_TIMEOUT};
use crate::worker::Shared;
use crate::worker::intake::in_flight::InFlight;
use crate::worker::processing::pipeline::PendingOutcome;
use crate::worker::processing::slow_lanes::SLOW_HANDLER;
use crate::worker::processing::turns::Granted;
use crate::worker::stored::handover::{hand_over_followers, release_stored};
use crate::worker::wait::offload::OFFLOAD_AFTER;

use self::Interrupted::{Flushed, HeadChanged, HeadWaits, Rejoins, WriteFailed};

/// Why a turn has ended early.
pub(super) enum Interrupted {
    /// The head has left the lane, or needs an earlier stage again.
    HeadChanged,
    /// The lane gave up its slot to store earlier outcomes first.
    Flushed,
    /// An earlier outcome was not stored, so its message becomes the head again.
    WriteFailed,
    HeadWaits(Disposition),
    /// The lane's key goes back to the gate, to run in a batch with other keys.
    Rejoins,
}

type Stage<T = ()> = Result<T, Interrupted>;

/// The capacity that a lane holds during its turn.
struct Slot {
    admission: Admission,
    place: Option<Place>,
    _handler: Option<Granted>,
    _slow_lane: Option<Granted>,
}

impl Lane<'_> {
    pub(super) async fn advance(&mut self) -> Stage {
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
        let (mut slot, permit) = self.acquire_slot().await?;
        let has_pending_outcomes = self.pipeline.len() > 0;
        self.claim(&mut slot.admission, permit).await?;
        if self.rejoins_after_takeover() {
            Box::pin(Lease::release_all(std::mem::take(&mut self.claims).flatten().collect())).await;
            return Err(Rejoins);
        }
        self.run_claims(has_pending_outcomes, slot.place.take()).await
    }

    /// Requests the offloaded deliveries of the next batch, and waits for the head.
    async fn load(&mut self) -> Stage {
        let clock = &*self.shared.flow.clock;
        let is_throttled = self.shared.flow.window.is_shrunk();
        // A head that is retried will probably block the lane again.
        let is_retry = self.deliveries.front().ok_or(HeadChanged)?.is_retry();
        let count = if is_retry && !is_throttled { 1 } else { self.batch_size.current() };
        self.deliveries.iter_mut().take(count).for_each(|item| _ = item.try_load());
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
        if is_throttled {
            // Deliveries return a few at a time, which would make for many small batches.
            let rest = join_all(self.deliveries.iter_mut().take(count).map(InFlight::load));
            self.pipeline.write_during(timeout(clock, OFFLOAD_AFTER, rest)).await;
        }
        self.deliveries.iter_mut().take(count).for_each(|item| _ = item.try_load());
        if self.split_after.is_some() {
            self.move_loaded_to_front();
        }
        Ok(())
    }

    /// Identifies the next messages. Lookups run concurrently, and finished outcomes are stored meanwhile.
    async fn identify(&mut self) -> Stage {
        let flow = &self.shared.flow;
        let count = self.loaded_count(self.batch_size.current());
        if self.deliveries.iter_mut().take(count).all(|item| item.message.try_identify(flow)) {
            return Ok(());
        }
        let mut next = self.deliveries.iter_mut().take(count).map(InFlight::identify);
        // Slow lookups must not delay the head. They are retried later, at the latest when their message is the head.
        let lookups =
            join(next.next().ok_or(HeadChanged)?, timeout(&*flow.clock, SHORT_TIMEOUT, join_all(next)));
        tokio::select! {
            biased;
            (head, _) = lookups => head.map_err(|reason| HeadWaits(Disposition::Unsettled(reason))),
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

    /// Waits until the head may start in the current mode.
    async fn acquire_slot(&mut self) -> Stage<(Slot, RunPermit)> {
        let Shared { flow, turns, slow_lanes, .. } = self.shared;
        let id = self.backlog.id;
        let slow_lane = match slow_lanes.permits.as_ref().filter(|_| self.is_slow) {
            Some(permits) => Box::pin(self.offload_during(permits.acquire(permits.queue(id)))).await?,
            None => None,
        };
        if self.pipeline.has_failed_write() {
            return Err(WriteFailed);
        }
        let head = self.deliveries.front().ok_or(HeadChanged)?;
        let closing = head.closing();
        let is_retry = head.is_retry();
        let received_at = head.received_at;
        let (handler, place, (admission, permit)) = tokio::select! {
            biased;
            acquired = async {
                let acquire = || turns.acquire(turns.queue(id));
                let (_turn, handler) = Admission::lane_turn(flow, is_retry, received_at, acquire).await;
                (handler, self.shared.enter_window().await, Admission::acquire(flow).await)
            } => acquired,
            () = closing.requested() => return Err(HeadChanged),
            () = self.pipeline.write_until_failure() => return Err(WriteFailed),
        };
        let slot = Slot { admission, place, _handler: handler, _slow_lane: slow_lane };
        let key = self.deliveries.front().filter(|head| !head.is_closing()).ok_or(HeadChanged)?.message.key();
        let mode = flow.mode.get();
        // If the mode has changed, first store the outcomes of the previous mode. In `Observe`, a duplicate also
        // waits for its original's outcome, so that it is counted as a duplicate.
        if mode != self.mode
            || (!mode.is_enforced() && key.is_some_and(|key| self.pipeline.contains_key(key)))
        {
            drop((slot, permit));
            self.pipeline.drain_to(0).await;
            self.mode = mode;
            return Err(Flushed);
        }
        Ok((slot, permit))
    }

    /// Claims as many messages from the head as are ready and admitted.
    async fn claim(&mut self, admission: &mut Admission, permit: RunPermit) -> Stage {
        let flow = &self.shared.flow;
        let in_batches = self.shared.batch(self.mode).is_some();
        let count = if self.mode.is_enforced() { self.batch_size.current() } else { 1 };
        let claimable = self.deliveries.iter().take(self.loaded_count(count)).take_while(|item| {
            !item.message.awaits_decoding(flow) && !item.awaits_handover() && !item.awaits_lookup()
        });
        let count @ 1.. = claimable.count() else { return Err(HeadChanged) };
        let count = admission.extend_to(count, in_batches);
        let subjects: Vec<_> =
            self.deliveries.iter().take(count).map(|item| Subject::Message(&item.message)).collect();
        let starting_count = if in_batches { count } else { usize::from(self.pipeline.len() < self.depth) };
        let permit = Some((permit, starting_count)).filter(|_| starting_count > 0);
        let mut claims =
            self.pipeline.write_during(claim::many(flow, self.mode, &subjects, Order::Strict, permit)).await;
        self.pipeline
            .write_during(release_stored(self.shared, self.deliveries.make_contiguous(), &mut claims))
            .await;
        admission.assign(&mut claims);
        self.deliveries.iter_mut().zip(&claims).for_each(|(item, claimed)| item.offer_claim(claimed));
        self.claims = claims.into_iter();
        Ok(())
    }

    /// Runs the claimed messages, and releases the claims that are left.
    async fn run_claims(&mut self, has_pending_outcomes: bool, place: Option<Place>) -> Stage {
        let flow = &self.shared.flow;
        let unclaimed_count = self.deliveries.len().saturating_sub(self.claims.len());
        let began = flow.clock.monotonic();
        let runnable_count = self.runnable_count();
        let wait_reason = self.run(has_pending_outcomes, place).await;
        self.record_speed(began, runnable_count.saturating_sub(self.runnable_count()));
        let mut claims = std::mem::take(&mut self.claims);
        self.must_split |= claims.as_slice().iter().any(batch::has_failed);
        // A batch handler may have continued after a failure. The messages that it completed must not run again.
        let mut index = self.deliveries.len().saturating_sub(unclaimed_count + claims.len());
        for claimed in claims.as_mut_slice() {
            match batch::take_completion(claimed) {
                Some(completion) => {
                    self.pipeline.push(PendingOutcome::new(completion, self.deliveries.remove(index)))
                }
                None => index += 1,
            }
        }
        self.pipeline.write_during(Lease::release_all(claims.flatten().collect())).await;
        if flow.defers_commits() {
            self.pipeline.drain_to(0).await;
        }
        wait_reason.map_or(Ok(()), |reason| Err(HeadWaits(reason)))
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
        std::mem::take(&mut self.awaits_other_claim)
            && self.shared.has_batch_handler()
            && self.pipeline.len() == 0
            && self
                .claims
                .as_slice()
                .first()
                .is_some_and(|head| batch::can_share_call(&self.shared.flow, head))
            && self.count_rejoin()
    }

    /// Returns whether the lane has followers, or its held keys are unknown. A paused worker leaves followers in the
    /// broker.
    fn needs_handover(&self) -> bool {
        self.shared.handover.is_some()
            && (self.deliveries.front().is_some_and(InFlight::awaits_held_keys)
                || (self.deliveries.iter().any(InFlight::awaits_handover)
                    && !self.shared.flow.pause.is_paused()))
    }

    fn is_head_ready(&self) -> bool {
        self.deliveries.front().is_some_and(|head| {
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
            && self.split_after.is_none()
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
