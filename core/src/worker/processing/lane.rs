//! A lane processes its deliveries in order, one handler at a time. An outcome can be in flight to the store while
//! the next handler runs.
//!
//! A lane claims a batch of messages from its head, and stops at the first message that must wait. It holds no claims
//! behind that message, because two lanes that contain duplicates of each other's messages could otherwise deadlock.
//! If handlers are slow, the batches shrink, so that few claims are held ahead of their runs.
//!
//! With durable retries, a message that must wait [moves into the store](crate::worker::handover), and the lane continues.
//!
//! A batch does not stop at a duplicate or a skipped message, because that would cost a round trip for each one.
//!
//! [`process`] repeats a [`turn`], whose last stage is in [`run`], and waits whenever the head must.
//!
//! Invariant: The durable outcomes of a lane are a prefix of it, unless a batch handler continues after a failure.
//! Tested by `durable_outcomes_are_a_prefix_of_their_lane`.

mod backlog;
mod batch_size;
mod caller;
mod deferred;
mod failure_streak;
pub(in crate::worker) mod mixed;
mod next_move;
mod run;
mod turn;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use self::backlog::Backlog;
use self::batch_size::BatchSize;
use self::deferred::Waiting;
use self::failure_streak::FailureStreak;
use self::turn::Interrupted;
use super::key_gate::prefers_lane;
use super::pipeline::{PendingOutcome, Pipeline};
use super::task_queues::TaskQueues;
use crate::flow::Order;
use crate::flow::claim::Claimed;
use crate::flow::disposition::Later;
use crate::flow::execution::batch;
use crate::flow::ordering::HeldKey;
use crate::mode::Mode;
use crate::worker::state::Shared;
use crate::worker::state::handovers::KeyState;
use crate::worker::state::handovers::calls::MAX_CALL_LEN;
use crate::worker::state::in_flight::InFlight;
use crate::worker::state::lane_id::LaneId;
use crate::worker::state::ticket::KeyTicket;
use crate::worker::state::wait_state::Wait;
use crate::worker::wait::offload::OFFLOAD_AFTER;
use crate::worker::wait::{key_release_token, wait};

/// A key that the [key gate](super::key_gate) has given a lane of its own.
pub(in crate::worker) struct GatedKey {
    /// Returns the key to the gate when the lane ends.
    pub(in crate::worker) ticket: KeyTicket,
    /// Why the key's first message must wait before its first turn.
    pub(in crate::worker) first_wait: Option<Box<Wait>>,
}

/// Processes a lane until it is empty. The lane of a `gated` key ends as soon as the key can run together with others
/// again.
pub(in crate::worker) async fn process(
    shared: Arc<Shared>,
    queues: Arc<TaskQueues<LaneId, InFlight>>,
    id: LaneId,
    gated: Option<GatedKey>,
) {
    let (ticket, mut first_wait) = match gated {
        Some(GatedKey { ticket, first_wait }) => (Some(ticket), first_wait),
        None => (None, None),
    };
    let is_gated = ticket.is_some();
    let role = if is_gated { Role::Gated } else { Role::Plain };
    let arrived = queues.arrived(&id);
    // The gate counts its keys itself.
    let _counted = if id.is_from_broker() && !is_gated { Some(count_broker_lane(&shared)) } else { None };
    let mut lane = Lane::new(&shared, &queues, &id, role);
    let mut last_turn_len = 0;
    loop {
        lane.fill();
        let len = lane.deliveries.len();
        let has_batches_of_one = lane.has_batches_of_one();
        let mut wait_reason = first_wait.take().map(|reason| *reason);
        if let Some(head) = lane.deliveries.front_mut() {
            last_turn_len = len;
            lane.backlog.can_offload = head.can_offload();
            // If the head has waited for its batch to fill, the next round takes the new deliveries first.
            let may_take_turn = wait_reason.is_none()
                && (has_batches_of_one
                    || !lane.pipeline.write_during(head.wait_for_batch(len, &arrived)).await);
            if may_take_turn {
                match lane.take_turn().await {
                    Err(Interrupted::HeadWaits(reason)) => wait_reason = Some(reason),
                    Err(Interrupted::Rejoins) => return lane.return_to_queue(),
                    Ok(())
                    | Err(Interrupted::HeadChanged | Interrupted::Flushed | Interrupted::WriteFailed) => {}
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

        // Here, each of the key's further messages would need a call of its own.
        let has_advanced = wait_reason.is_none() && lane.deliveries.len() < len && !lane.streak.has_begun();
        if is_gated && (lane.is_no_longer_needed(last_turn_len) || has_batches_of_one && has_advanced) {
            let is_stored = lane.pipeline.drain_to(0).await;
            if is_stored {
                return lane.return_to_queue();
            }
        }
        if wait_reason.is_some() || lane.pipeline.has_failed_write() {
            let why = match &wait_reason {
                Some(Wait::Later { why, .. }) if is_gated => Some(*why),
                _ => None,
            };
            lane.awaits_other_claim = why == Some(Later::InProgress);
            Box::pin(lane.wait(wait_reason)).await;
            if why.is_some_and(|why| lane.rejoins_batches(why)) {
                return lane.return_to_queue();
            }
        }
    }
}

/// Counts a lane with messages from the broker, until the result is dropped.
fn count_broker_lane(shared: &Shared) -> impl Send + '_ {
    shared.broker_lanes.fetch_add(1, Relaxed);
    scopeguard::guard(&shared.broker_lanes, |lanes| {
        lanes.fetch_sub(1, Relaxed);
    })
}

/// Whose messages a lane has, and when it ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    /// A partition, a queue, a key without a gate, or a run of stored messages. It ends when it is empty.
    Plain,
    /// A key of the gate. It ends when the key can run together with others again.
    Gated,
    /// One batch from several keys of the gate. It ends after [one turn](mixed).
    Mixed,
}

/// The state of one lane. Its *head* is the first of its `deliveries`.
struct Lane<'a> {
    shared: &'a Shared,
    role: Role,
    /// The deliveries that were taken from the lane's queue and are not finished, in order.
    deliveries: VecDeque<InFlight>,
    backlog: Backlog<'a>,
    is_slow: bool,
    /// The claims of the current batch whose messages have not been handled yet.
    claims: std::vec::IntoIter<Claimed>,
    /// Whether the messages of the current turn run outside of any batch. Behind a router, this changes between turns.
    runs_singly: bool,
    /// The maximum number of outcomes in flight, and of messages in a claim that is not for a batch.
    depth: usize,
    batch_size: BatchSize,
    pipeline: Pipeline<'a>,
    /// The mode in which the outcomes in the pipeline were claimed.
    mode: Mode,
    streak: FailureStreak,
    /// Whether its remaining keys must continue in their own lanes.
    must_split: bool,
    /// Whether it belongs to a key of the gate, and its head has waited for a claim that is held elsewhere.
    awaits_other_claim: bool,
    /// Whether it belongs to a key that has left the gate's batches while there was no total outage.
    was_split_before_outage: bool,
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
    fn new(shared: &'a Shared, queues: &'a TaskQueues<LaneId, InFlight>, id: &'a LaneId, role: Role) -> Self {
        let depth = shared.uniform_batch_len().unwrap_or(shared.flow.policy.pipeline());
        Self {
            shared,
            role,
            deliveries: VecDeque::new(),
            backlog: Backlog { queues, id, clock: &*shared.flow.clock, can_offload: false },
            is_slow: role != Role::Mixed && shared.slow_lanes.contains(id),
            claims: Vec::new().into_iter(),
            runs_singly: shared.batch.is_none(),
            depth,
            batch_size: BatchSize::new(depth),
            pipeline: Pipeline::new(shared, Order::Strict),
            mode: shared.flow.mode.get(),
            streak: FailureStreak::default(),
            must_split: false,
            awaits_other_claim: false,
            was_split_before_outage: role == Role::Gated
                && shared.batch.is_some()
                && !shared.flow.batches.outage.is_on(),
            deferred: Vec::new(),
        }
    }

    /// Returns whether a batch handler or a shared transaction takes the messages of the current turn.
    fn in_batches(&self) -> bool {
        !self.runs_singly && self.shared.batch(self.mode).is_some()
    }

    /// Returns whether each batch has one message, because all of the lane's messages hold the same key.
    fn has_batches_of_one(&self) -> bool {
        let holds_key = |head: &InFlight| !head.message.is_queued() && head.held_key() != HeldKey::None;
        self.shared.batches_have_distinct_keys() && self.deliveries.front().is_some_and(holds_key)
    }

    /// Returns the size of a batch, or 0 if the handler takes none.
    fn batch_len(&self) -> usize {
        self.shared.batch.map_or(0, |batch| batch.max_len)
    }

    /// Returns the most messages that the next claim can include, whatever their routes are.
    fn look_ahead(&self) -> usize {
        self.batch_size.current().max(self.batch_len())
    }

    /// Takes deliveries from the lane's queue, until the lane has as many as one claim or one handover can include.
    fn fill(&mut self) {
        self.fill_to(self.depth.max(self.batch_len()));
        if self.begins_with_follower() {
            self.fill_to(MAX_CALL_LEN);
        }
    }

    fn fill_to(&mut self, len: usize) {
        let Backlog { queues, id, .. } = self.backlog;
        let missing = len.saturating_sub(self.deliveries.len());
        queues.take(id, missing, |item| self.deliveries.push_back(item));
    }

    /// Returns whether the head is about to follow its key into the store. Each such call can wait for a sync, so it
    /// should take as many followers as possible.
    fn begins_with_follower(&self) -> bool {
        let is_next = |head: &InFlight| head.key_state() == KeyState::Held && !head.is_retry();
        self.deliveries.front().is_some_and(|head| is_next(head) && head.may_follow_into_store())
    }

    /// Puts the deliveries back in front of the lane's queue, from which the gate takes them.
    fn return_to_queue(&mut self) {
        let Backlog { queues, id, .. } = self.backlog;
        queues.put_back(id, std::mem::take(&mut self.deliveries));
    }

    /// Returns whether a gated key is healthy, and has so few messages that it is faster together with other keys.
    fn is_no_longer_needed(&self, last_turn_len: usize) -> bool {
        let Backlog { queues, id, .. } = self.backlog;
        self.deliveries.is_empty()
            && !self.streak.has_begun()
            && !prefers_lane(self.shared, queues.len(id).max(last_turn_len))
    }

    /// Finishes the pipeline, and puts back the deliveries whose outcomes were not stored, so that they are processed
    /// again in order. Returns why the first of them must wait.
    async fn put_back_unstored(&mut self) -> Option<Wait> {
        self.pipeline.drain_to(0).await;
        let mut wait_reason = None;
        for (item, reason) in self.pipeline.take_failed().await.into_iter().rev() {
            self.deliveries.push_front(item);
            wait_reason = Some(Wait::Unsettled(reason));
        }
        wait_reason
    }

    /// Waits until the head can be retried, which blocks the lane.
    async fn wait(&mut self, wait_reason: Option<Wait>) {
        let write_failure = self.put_back_unstored().await;
        let Some(wait_reason) = write_failure.or(wait_reason) else { return };
        let Some(head) = self.deliveries.pop_front() else { return };
        let delay = self.delay_before_offload(&head, &wait_reason);
        let key_released = key_release_token(self.shared, &head.message);
        let offloading =
            self.backlog.offload_after(delay, self.deliveries.make_contiguous(), InFlight::offload);
        let head = tokio::select! {
            biased;
            head = wait(self.shared, head, wait_reason, key_released, Order::Strict) => head,
            never = offloading => match never {},
        };
        if let Some(head) = head {
            self.deliveries.push_front(head);
        }
    }

    /// Returns how long the deliveries behind a waiting `head` stay in memory.
    fn delay_before_offload(&self, head: &InFlight, wait_reason: &Wait) -> Duration {
        match *wait_reason {
            Wait::Later { why: Later::NotYet | Later::Failed, retry_after }
                if retry_after >= OFFLOAD_AFTER =>
            {
                Duration::ZERO
            }
            // Many short waits block the lane as much as a long one.
            _ if head.is_retry() => {
                (head.received_at + OFFLOAD_AFTER).saturating_sub(self.shared.flow.clock.monotonic())
            }
            _ => OFFLOAD_AFTER,
        }
    }
}
