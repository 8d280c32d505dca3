//! The messages that a worker holds, with their receipts and deadlines. This decides which calls are due, and does no
//! I/O. Times are readings of the monotonic clock.
//!
//! Invariants:
//!
//! - A broker's deadline is extended from receipt until the message is settled.
//!   Tested by `running_and_queued_messages_outlast_three_deadlines_without_a_redelivery`.
//! - A message is never extended or requeued after its deadline.
//!   Tested by `message_is_neither_extended_nor_requeued_after_its_deadline_has_passed`.
//! - A receipt is never extended or requeued after its message's claim was lost.
//!   Tested by `receipt_is_neither_extended_nor_requeued_after_its_lease_was_lost`.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::client::{PullError, PullErrorKind, Pulled, Receipt, Subscription};
use super::demand::Load;
use crate::worker::ClaimWatch;
use crate::worker::state::lane_id::LaneId;

/// The latest delivery of a message.
pub(super) struct Grant {
    pub(super) receipt: Receipt,
    /// From this time on, another worker may have the message.
    deadline_at: Duration,
    /// From this time on, no extension or requeue is started.
    pub(super) expires_at: Duration,
    extend_at: Duration,
    /// See [`Subscription::max_hold`].
    hold_ends_at: Duration,
    delivery_count: Option<u32>,
    extension_error: Option<PullError>,
    is_expiry_counted: bool,
    /// The latest claim in the store. A lost claim is never replaced, so only a redelivery ends its effect.
    claim: Option<ClaimWatch>,
}

impl Grant {
    fn new(pulled: &Pulled, subscription: &Subscription, at: Duration) -> Self {
        let mut grant = Self {
            receipt: Arc::clone(&pulled.receipt),
            deadline_at: at,
            expires_at: at,
            extend_at: at,
            hold_ends_at: subscription
                .max_hold
                .map_or(Duration::MAX, |max| at.saturating_add(max - max / 500)),
            delivery_count: pulled.delivery.attempt_hint(),
            extension_error: None,
            is_expiry_counted: false,
            claim: None,
        };
        grant.restart(subscription.deadline, at);
        grant
    }

    fn is_claim_lost(&self) -> bool {
        self.claim.as_ref().is_some_and(ClaimWatch::is_lost)
    }

    /// Returns whether the receipt may still be extended or requeued.
    fn is_usable(&self, now: Duration) -> bool {
        now < self.expires_at && !self.is_claim_lost()
    }

    /// The last tenth of the deadline is left for a call to reach the broker.
    fn restart(&mut self, deadline: Duration, at: Duration) {
        self.deadline_at = at.saturating_add(deadline);
        self.expires_at = self.deadline_at - deadline / 10;
        self.extend_at = at.saturating_add(deadline / 3);
        self.extension_error = None;
    }
}

struct Message {
    broker_id: Arc<str>,
    grant: Grant,
    lane: Option<LaneId>,
    size: usize,
    received_at: Duration,
    /// A requeue waits for an extension in flight, which could otherwise overwrite its delay.
    is_extending: bool,
}

/// The entries of one call.
pub(super) struct Batch<T> {
    pub(super) entries: Vec<T>,
    /// The time until the earliest deadline. A client that is still connecting by then must not send the call.
    pub(super) time_left: Duration,
}

impl<T> Batch<T> {
    const fn new() -> Self {
        Self { entries: Vec::new(), time_left: Duration::MAX }
    }

    fn push(&mut self, entry: T, grant: &Grant, now: Duration) {
        self.entries.push(entry);
        self.time_left = self.time_left.min(grant.deadline_at.saturating_sub(now));
    }

    fn non_empty(self) -> Option<Self> {
        (!self.entries.is_empty()).then_some(self)
    }
}

/// What [`Held::sweep`] has found.
#[derive(Default)]
pub(super) struct Sweep {
    pub(super) expired: usize,
    pub(super) newly_expired: u64,
    pub(super) on_last_delivery: usize,
    pub(super) extension_error: Option<PullError>,
}

pub(super) struct Held {
    pub(super) subscription: Subscription,
    pub(super) load: Load,
    /// The settled deliveries whose acknowledgements are not sent yet.
    pub(super) acks: VecDeque<Grant>,
    /// The settled deliveries whose acknowledgements are sent again after the next sweep.
    pub(super) failed_acks: Vec<Grant>,
    /// Numbered in the order of their receipt.
    messages: BTreeMap<u64, Message>,
    numbers: HashMap<Arc<str>, u64>,
    last_number: u64,
    due_extensions: VecDeque<u64>,
    /// The messages to requeue, each with the time of its redelivery.
    requeues: BTreeMap<u64, Duration>,
    /// The unordered messages that the worker has dropped while it shuts down.
    dropped: Vec<u64>,
}

impl Held {
    pub(super) fn new() -> Self {
        Self {
            // Nothing is held before the first subscription replaces this one.
            subscription: Subscription::new(Duration::MAX),
            load: Load::default(),
            acks: VecDeque::new(),
            failed_acks: Vec::new(),
            messages: BTreeMap::new(),
            numbers: HashMap::new(),
            last_number: 0,
            due_extensions: VecDeque::new(),
            requeues: BTreeMap::new(),
            dropped: Vec::new(),
        }
    }

    /// Returns the number of messages that are held and will not be requeued.
    pub(super) fn kept_count(&self) -> usize {
        self.messages.len().saturating_sub(self.requeues.len())
    }

    pub(super) fn unsent_acks(&self) -> usize {
        self.acks.len() + self.failed_acks.len()
    }

    /// Registers a delivery and returns its message's number, and whether the message is new. For a message that is held
    /// already, it only replaces the receipt.
    pub(super) fn receive(&mut self, pulled: &Pulled, lane: Option<LaneId>, at: Duration) -> (u64, bool) {
        let grant = Grant::new(pulled, &self.subscription, at);
        if let Some(number) = self.numbers.get(&pulled.broker_id)
            && let Some(Message { grant: held, .. }) = self.messages.get_mut(number)
        {
            // Concurrent fetches can return out of order.
            if grant.delivery_count >= held.delivery_count {
                *held = Grant { claim: held.claim.take().filter(|claim| !claim.is_lost()), ..grant };
            }
            return (*number, false);
        }
        let broker_id = Arc::clone(&pulled.broker_id);
        let size = pulled.delivery.size();
        self.last_number += 1;
        self.load.add(lane.as_ref(), size);
        self.numbers.insert(Arc::clone(&broker_id), self.last_number);
        let message = Message { broker_id, grant, lane, size, received_at: at, is_extending: false };
        self.messages.insert(self.last_number, message);
        (self.last_number, true)
    }

    pub(super) fn watch_claim(&mut self, number: u64, claim: &ClaimWatch) {
        if let Some(Message { grant, .. }) = self.messages.get_mut(&number)
            && !grant.is_claim_lost()
        {
            grant.claim = Some(claim.clone());
        }
    }

    fn remove(&mut self, number: u64) -> Option<Message> {
        let message = self.messages.remove(&number)?;
        self.numbers.remove(&message.broker_id);
        self.load.remove(message.lane.as_ref(), message.size);
        Some(message)
    }

    /// Queues the acknowledgement. That is safe with an expired receipt too, because the outcome is durable.
    pub(super) fn settle(&mut self, number: u64, now: Duration) {
        if let Some(message) = self.remove(number) {
            self.load.record_settled(message.received_at, now);
            self.acks.push_back(message.grant);
        }
    }

    /// Schedules a redelivery for the time `at`, unless the remaining deliveries are needed for crashes and restarts.
    pub(super) fn try_requeue(&mut self, number: u64, at: Duration) -> bool {
        let count = self.messages.get(&number).and_then(|message| message.grant.delivery_count);
        let has_spare = |max: u32| count.is_some_and(|count| count < max.div_ceil(2));
        let is_allowed = self.subscription.max_deliveries.is_none_or(has_spare);
        self.requeues.extend(is_allowed.then_some((number, at)));
        is_allowed
    }

    /// An ordered message stays until [`requeue_all`](Self::requeue_all), so that it can't overtake a running one.
    pub(super) fn record_dropped(&mut self, number: u64) {
        if self.messages.get(&number).is_some_and(|message| message.lane.is_none()) {
            self.dropped.push(number);
        }
    }

    pub(super) fn requeue_dropped(&mut self) {
        self.requeues.extend(self.dropped.drain(..).map(|number| (number, Duration::ZERO)));
    }

    /// Requeues every message while calls are still being sent. The worker must not start any of them afterwards.
    pub(super) fn give_up(&mut self) {
        for number in self.messages.keys() {
            self.requeues.entry(*number).or_default();
        }
    }

    pub(super) fn requeue_all(&mut self) {
        for (number, message) in &mut self.messages {
            message.is_extending = false;
            self.requeues.entry(*number).or_default();
        }
    }

    /// Finds the extensions that are due, and lets failed acknowledgements be sent again.
    pub(super) fn sweep(&mut self, now: Duration) -> Sweep {
        let mut sweep = Sweep::default();
        self.acks.extend(self.failed_acks.drain(..));
        let mut due = Vec::new();
        for (number, Message { grant, is_extending, .. }) in &mut self.messages {
            let is_last =
                self.subscription.max_deliveries.is_some_and(|max| grant.delivery_count >= Some(max));
            sweep.on_last_delivery += usize::from(is_last);
            sweep.extension_error = sweep.extension_error.or_else(|| grant.extension_error.clone());
            if *is_extending || grant.is_claim_lost() {
                continue;
            }
            if now >= grant.expires_at {
                sweep.expired += 1;
                sweep.newly_expired += u64::from(!std::mem::replace(&mut grant.is_expiry_counted, true));
            } else if now >= grant.extend_at {
                due.push((grant.expires_at, *number));
            }
        }
        due.sort_unstable();
        self.due_extensions = due.into_iter().map(|(_, number)| number).collect();
        sweep
    }

    /// Returns the next batch to extend, the most urgent first.
    pub(super) fn take_extensions(&mut self, now: Duration) -> Option<Batch<(u64, Receipt)>> {
        let mut batch = Batch::new();
        while batch.entries.len() < self.subscription.max_batch
            && let Some(number) = self.due_extensions.pop_front()
        {
            if let Some(Message { grant, is_extending, .. }) = self.messages.get_mut(&number)
                && grant.is_usable(now)
                && now.saturating_add(self.subscription.deadline) <= grant.hold_ends_at
            {
                *is_extending = true;
                batch.push((number, Arc::clone(&grant.receipt)), grant, now);
            }
        }
        batch.non_empty()
    }

    /// Records the result of an extension by `deadline`, which counts from before the request was sent.
    pub(super) fn record_extension(
        &mut self,
        (number, receipt): (u64, Receipt),
        result: Result<(), PullError>,
        deadline: Duration,
        sent_at: Duration,
    ) {
        let Some(Message { grant, is_extending, .. }) = self.messages.get_mut(&number) else { return };
        *is_extending = false;
        match result {
            _ if grant.receipt != receipt => {}
            Ok(()) => grant.restart(deadline, sent_at),
            Err(error) => {
                if error.kind() == PullErrorKind::Expired {
                    grant.expires_at = Duration::ZERO;
                }
                grant.extension_error = Some(error);
            }
        }
    }

    /// Removes and returns the next batch to requeue, in the order of receipt. Unusable receipts are only removed.
    pub(super) fn take_requeues(&mut self, now: Duration) -> Option<Batch<(Receipt, Duration)>> {
        let mut batch = Batch::new();
        let mut from = 0;
        while batch.entries.len() < self.subscription.max_batch
            && let Some((&number, &at)) = self.requeues.range(from..).next()
        {
            from = number + 1;
            if self.messages.get(&number).is_some_and(|message| message.is_extending) {
                continue;
            }
            self.requeues.remove(&number);
            if let Some(Message { grant, .. }) = self.remove(number)
                && grant.is_usable(now)
            {
                let delay = at.min(grant.hold_ends_at).saturating_sub(now);
                batch.push((Arc::clone(&grant.receipt), delay), &grant, now);
            }
        }
        batch.non_empty()
    }
}
