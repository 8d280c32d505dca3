//! [`InFlight`], a delivery that the worker has received and not settled yet.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use super::content::Content;
use super::counters::FinalResult;
use super::handovers::HandoverState;
use super::ticket::KeyTicket;
use super::wait_state::WaitState;
use crate::activity::Wait;
use crate::cancellation::Stop;
use crate::claim::Stage;
use crate::flow;
use crate::flow::claim::Claimed;
use crate::flow::disposition::{Later, Unsettled};
use crate::flow::execution::batch::BatchMember;
use crate::flow::execution::batch::routes::Sharing;
use crate::flow::ordering::{HeldKey, Lanes};
use crate::flow::{LoadedMessage, Message};
use crate::message::delivery::Position;
use crate::store::queue::MAX_RUN;
use crate::store::queued_entry::EntryKind;
use crate::worker::source::erased::{AnyAck, ErasedIncoming};
use crate::worker::source::{Assignment, ClaimWatch};
use crate::worker::state::BatchLimits;
use crate::worker::state::Shared;

/// How long a batch waits for the other entries that were taken from the store with its first.
const RUN_LINGER: Duration = Duration::from_millis(10);

/// A message with its ack and its share of the budget. If it is dropped without being settled, it is counted as
/// unsettled.
pub(in crate::worker) struct InFlight {
    pub(in crate::worker) message: Message,
    pub(in crate::worker) content: Content,
    pub(in crate::worker) wait_state: Option<Box<WaitState>>,
    /// Whether the store has granted a claim for a run since the delivery last waited.
    pub(in crate::worker) was_claimed: bool,
    pub(in crate::worker) handover: HandoverState,
    pub(in crate::worker) assignment: Assignment,
    pub(in crate::worker) ack: Option<Box<dyn AnyAck>>,
    /// The latest claim, if the ack watches it.
    watched: Option<ClaimWatch>,
    pub(in crate::worker) shared: Arc<Shared>,
    pub(in crate::worker) received_at: Duration,
    /// When the linger time of its batch begins: when it was received, or when its wait in a total outage has ended.
    pub(in crate::worker) lingers_from: Duration,
    pub(in crate::worker) budget_index: usize,
    /// Set while it runs together with the messages of other keys.
    pub(in crate::worker) ticket: Option<KeyTicket>,
    /// How often it has returned from its key's own lane to join a throttled batch.
    pub(in crate::worker) rejoins: u8,
    /// How many waits it has ended in its key's own lane while an outage excused it.
    pub(in crate::worker) excused_waits: u32,
}

impl InFlight {
    /// Registers the deliveries that have arrived, and decides their order. Those from a broker are decoded already.
    pub(in crate::worker) fn receive(
        shared: &Arc<Shared>,
        lanes: Lanes,
        arrived: &mut Vec<ErasedIncoming>,
    ) -> Vec<Self> {
        let received_at = shared.flow.clock.monotonic();
        let indexes = shared.budget.register(received_at, arrived.iter().map(|incoming| &incoming.delivery));
        shared.counters.record_received(arrived.len() as u64);
        let item = |(ErasedIncoming { delivery, stored, assignment, ack }, budget_index)| {
            let message = match stored {
                Some(stored) => *stored,
                None => Message::new(shared.flow.order_rule.apply(lanes, &delivery)),
            };
            let content = Content::new(&shared.flow, delivery);
            let shared = Arc::clone(shared);
            Self {
                message,
                content,
                wait_state: None,
                was_claimed: false,
                handover: HandoverState::default(),
                assignment,
                ack: Some(ack),
                watched: None,
                shared,
                received_at,
                lingers_from: received_at,
                budget_index,
                ticket: None,
                rejoins: 0,
                excused_waits: 0,
            }
        };
        arrived.drain(..).zip(indexes).map(item).collect()
    }

    pub(in crate::worker) fn position(&self) -> &Position {
        self.content.position()
    }

    pub(in crate::worker) const fn held_key(&self) -> HeldKey {
        self.message.order().held
    }

    /// Returns `None` while the content is offloaded or undecoded.
    pub(in crate::worker) fn loaded(&self) -> Option<LoadedMessage<'_>> {
        Some(self.message.with(self.content.loaded()?))
    }

    pub(in crate::worker) const fn is_offloaded(&self) -> bool {
        self.content.is_offloaded()
    }

    /// Decodes the content, and determines the key and fingerprint, unless they are already known. Offloaded content
    /// stays as it is.
    pub(in crate::worker) async fn identify(&mut self) -> Result<(), Unsettled> {
        let flow = &self.shared.flow;
        let closing = Stop(&self.assignment.closing, Some(&self.shared.closing));
        if let Content::Undecoded(delivery) = &self.content {
            let decoded = Box::pin(flow::decode(flow, &mut self.message, delivery, closing)).await?;
            self.shared.budget.record_decoded(self.budget_index, &decoded);
            self.content = Content::Loaded(decoded);
        }
        let Some(delivery) = self.content.loaded() else { return Ok(()) };
        flow::identify(flow, flow.mode.get(), &mut self.message, delivery, closing).await?;
        self.wait_state.iter_mut().for_each(|wait_state| wait_state.record_identified());
        Ok(())
    }

    /// Identifies the message if that needs no wait. Returns whether it is loaded and identified now.
    pub(in crate::worker) fn try_identify(&mut self) -> bool {
        self.content.loaded().is_some_and(|delivery| self.message.try_identify(&self.shared.flow, delivery))
    }

    /// Returns whether it is loaded, and so cheap to identify that the task which claims it can do that.
    pub(in crate::worker) fn is_cheap_to_identify(&self) -> bool {
        let is_cheap = |delivery| self.shared.flow.identifier.is_cheap(delivery);
        self.content.loaded().is_some_and(is_cheap) && !self.message.awaits_real_id()
    }

    /// Lets the ack watch a granted claim.
    pub(in crate::worker) fn offer_claim(&mut self, claimed: &Claimed) {
        if let (Some(ack), Ok(lease)) = (&mut self.ack, claimed) {
            self.watched = Some(ClaimWatch(Arc::clone(&lease.held))).filter(|claim| ack.offer_claim(claim));
        }
    }

    /// A refused write can reveal the loss of the claim before any renewal does.
    pub(in crate::worker) fn record_unsettled(&self, reason: &Unsettled) {
        if let Some(ClaimWatch(held)) = self.watched.as_ref().filter(|_| !reason.leaves_claim()) {
            held.lost.raise();
        }
    }

    pub(in crate::worker) fn record_claim(&mut self, claimed: &Claimed) {
        self.was_claimed = claimed.as_ref().is_ok_and(|lease| lease.claim().stage == Stage::Run);
        if let (Some(wait_state), Ok(lease)) = (&mut self.wait_state, claimed) {
            wait_state.record_claim(&lease.claim().stage);
        }
    }

    /// Returns `None` unless it is loaded.
    pub(in crate::worker) fn batch_member<'a>(
        &'a mut self,
        claimed: &'a mut Claimed,
    ) -> Option<BatchMember<'a>> {
        self.record_claim(claimed);
        Some(BatchMember { claimed, message: self.loaded()?, stop: self.stop(), starter: self.starter() })
    }

    /// Returns how this message takes part in batches. While its route can't be read, it is expected to join one.
    pub(in crate::worker) fn sharing(&self) -> Sharing {
        let Shared { flow, handler, batch, .. } = &*self.shared;
        match batch {
            None => Sharing::Single,
            Some(batch) if !batch.is_routed => Sharing::Joins,
            Some(_) if self.message.is_skipped(flow) => Sharing::Skipped,
            Some(_) => match self.loaded() {
                Some(message) => message.sharing(&**handler),
                None => self.message.known_sharing().unwrap_or(Sharing::Joins),
            },
        }
    }

    /// Returns whether this message runs outside of any batch.
    pub(in crate::worker) fn runs_singly(&self) -> bool {
        self.sharing() == Sharing::Single
    }

    /// Lingers for more messages while the batch is not full. This delivery is the first of its `batch_len` messages.
    /// Returns whether it waited.
    pub(in crate::worker) async fn wait_for_batch(&mut self, batch_len: usize, arrived: &Notify) -> bool {
        let flow = &self.shared.flow;
        let closing = self.closing();
        let Some(BatchLimits { max_len: max, linger: wait, .. }) = self.shared.batch(flow.mode.get()) else {
            return false;
        };
        if batch_len >= max {
            return false;
        }
        // The store hands out a key's next entries only after these, so lingering would add none.
        let run = self.message.queued().filter(|entry| entry.run.lane.is_some());
        let wait = if run.is_some() { wait.min(RUN_LINGER) } else { wait };
        let left = (self.lingers_from + wait).saturating_sub(flow.clock.monotonic());
        if left.is_zero() {
            let is_full_run = batch_len >= MAX_RUN && run.is_some_and(|entry| entry.kind == EntryKind::Job);
            self.warn_if_capped(max, is_full_run);
            return false;
        }
        let _scheduled = flow.client.activity.progressing();
        tokio::select! {
            biased;
            () = arrived.notified() => true,
            () = flow.clock.sleep(left) => true,
            () = closing.requested() => false,
        }
    }

    /// Reports the limits that are not known in advance to keep a batch from reaching the size that the user has set.
    pub(in crate::worker) fn warn_if_capped(&self, max: usize, is_full_run: bool) {
        let Shared { flow, budget, small_batch_warning, .. } = &*self.shared;
        if !flow.batches.has_chosen_size || small_batch_warning.is_completed() {
            return;
        }
        let (in_flight, bytes, _) = budget.usage();
        let cause = if is_full_run {
            "ordered jobs and MQTT messages are read 32 for each key at a time: lower `batch`"
        } else if in_flight < max && bytes >= budget.limits().bytes {
            "fewer fit into `limits.bytes`: raise that limit, or lower `batch`"
        } else {
            return;
        };
        small_batch_warning.call_once(|| {
            tracing::warn!(scope = %flow.identifier.scope, "batches can't reach {max} messages, because {cause}");
        });
    }

    /// Returns the signal that no more work may start for this delivery.
    pub(in crate::worker) fn closing(&self) -> Stop<'_> {
        Stop(&self.assignment.closing, Some(&self.shared.closing))
    }

    pub(in crate::worker) fn starter(&self) -> flow::Starter<'_> {
        flow::Starter::Worker(self.closing())
    }

    pub(in crate::worker) fn signals(&self) -> flow::Signals<'_> {
        flow::Signals { starter: self.starter(), stop: self.stop() }
    }

    /// Returns whether this worker has tried the delivery before.
    pub(in crate::worker) const fn is_retry(&self) -> bool {
        self.wait_state.is_some()
    }

    /// Returns whether it has failed, but only in a total outage of a batch handler.
    pub(in crate::worker) fn is_excused(&self) -> bool {
        self.message.dedup_key().is_some_and(|key| self.shared.flow.batches.outage.excuses(key))
    }

    pub(in crate::worker) fn is_closing(&self) -> bool {
        self.closing().is_requested()
    }

    /// Returns the signal that running work for this delivery must end.
    pub(in crate::worker) fn cancellation(&self) -> Stop<'_> {
        Stop(&self.assignment.lost, Some(&self.shared.cancelled))
    }

    /// Returns the signal that stops a handler which is about to start.
    pub(in crate::worker) fn stop(&self) -> Stop<'_> {
        if self.is_closing() { self.closing() } else { self.cancellation() }
    }

    /// Requeues the delivery at its broker, to be redelivered after about `delay`. Returns whether the broker
    /// accepted that.
    pub(in crate::worker) async fn return_later(&mut self, reason: Later, delay: Duration) -> bool {
        // Under a new ID, its attempts would start again, and never end.
        let identify = &self.shared.flow.identifier.identify;
        let keeps_id = self.content.loaded().is_some_and(|delivery| identify.keeps_id_in_requeue(delivery));
        // An entry of the store needs its delay even if the rest of its run was handed back.
        let may_return = self.message.is_queued() || keeps_id && !self.assignment.closing.is_cancelled();
        let Some(ack) = self.ack.as_mut().filter(|_| may_return) else {
            return false;
        };
        let _waiting = self.shared.flow.client.activity.waiting(Wait::Requeue);
        let returned = ack.requeue(reason, delay).await;
        if returned {
            self.ack = None;
            self.shared.counters.record_result(if reason == Later::InProgress {
                FinalResult::InProgress
            } else {
                FinalResult::NotYet
            });
        }
        returned
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        if self.ack.is_some() {
            self.shared.counters.record_result(FinalResult::Unsettled);
        }
        self.shared.budget.free(self.budget_index);
    }
}
