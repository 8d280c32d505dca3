//! What the flow knows about a delivery: its identity, its order, and the queue entry that it came from, if any.
//!
//! The delivery itself is not part of a [`Message`], because a worker drops the content of messages that wait. Whatever
//! claims or runs a message takes a [`LoadedMessage`].
//!
//! Invariant: A delivery is identified once, before its claim.
//! Tested by `every_message_runs_when_the_id_source_works_only_once_per_delivery`.

use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use futures_util::FutureExt;

use super::Flow;
use super::claim::stand_in;
use super::execution::batch::routes::Sharing;
use super::ordering::{LaneKind, OrderingKey};
use crate::handler::Run;
use crate::message::delivery::Delivery;
use crate::message::fingerprint::Fingerprint;
use crate::message::id::DedupKey;
use crate::message::identify::{Identified, Identity, NoId, NotNow};
use crate::message::stand_in::{StandInId, StandInKey};
use crate::store::queue::History;
use crate::store::queued_entry::QueuedEntry;

pub(crate) struct Message {
    order: OrderingKey,
    tracks_origin: bool,
    /// Whether no worker runs it, so that its sender or the user's code decides when it is tried again.
    pub(crate) is_retried_by_caller: bool,
    /// Set only once. `None` until the ID lookup has responded.
    identified: Option<Identified>,
    stand_in: StandIn,
    /// See [`adopt_fingerprint`](Self::adopt_fingerprint).
    adopted_fingerprint: OnceLock<Box<Fingerprint>>,
    /// Cached, because choosing a route can parse the payload.
    sharing: OnceLock<Sharing>,
    /// `None` for a delivery from a broker or a caller.
    queued: Option<Arc<QueuedEntry>>,
    /// Whether this delivery was already counted, by `Observe` mode or as unusable.
    observed: AtomicBool,
    /// Whether this process has tried to handle the delivery.
    tried: AtomicBool,
    /// Whether a run under a provisional claim may have been interrupted. The store has no record of that.
    interrupted: AtomicBool,
    /// Whether a try of this delivery has failed or was postponed, with durable retries.
    was_deferred: AtomicBool,
    /// Whether its last try took long to fail.
    failed_slowly: AtomicBool,
    /// Why the handler has first rejected this delivery.
    pub(crate) rejection: OnceLock<Box<str>>,
    /// The history of a message from a broker, between its failure and its handover.
    retry_history: Mutex<Option<Box<History>>>,
}

/// A message together with its delivery, which is in memory and decoded.
#[derive(Clone, Copy)]
pub(crate) struct LoadedMessage<'a> {
    pub(crate) state: &'a Message,
    pub(crate) delivery: &'a Delivery,
}

impl Deref for LoadedMessage<'_> {
    type Target = Message;

    fn deref(&self) -> &Message {
        self.state
    }
}

impl LoadedMessage<'_> {
    /// Returns what the message's route means for a shared transaction.
    pub(crate) fn sharing(self, router: &dyn Run) -> Sharing {
        *self.state.sharing.get_or_init(|| Sharing::new(router, self.delivery))
    }
}

/// How a message relates to a [stand-in ID](stand_in).
enum StandIn {
    /// It has none, but gets one if it turns out to need one.
    None,
    /// It was stored under this one, and has yet to be identified again.
    Stored(Box<StandInKey>),
    /// Its identity is one, because of this problem.
    Assigned(Box<str>),
}

impl Message {
    pub(crate) const fn new(order: OrderingKey) -> Self {
        Self {
            order,
            tracks_origin: true,
            is_retried_by_caller: false,
            identified: None,
            stand_in: StandIn::None,
            adopted_fingerprint: OnceLock::new(),
            sharing: OnceLock::new(),
            queued: None,
            retry_history: Mutex::new(None),
            observed: AtomicBool::new(false),
            tried: AtomicBool::new(false),
            was_deferred: AtomicBool::new(false),
            failed_slowly: AtomicBool::new(false),
            rejection: OnceLock::new(),
            interrupted: AtomicBool::new(false),
        }
    }

    /// Creates a message that was read from the store's queue, where its identity was stored with it.
    pub(crate) fn from_queue(order: OrderingKey, identity: Identity, entry: Arc<QueuedEntry>) -> Self {
        let message = Self::new(order);
        match entry.stand_in.clone() {
            Some(key) => Self { stand_in: StandIn::Stored(Box::new(key)), queued: Some(entry), ..message },
            None => Self { identified: Some(Ok(identity)), queued: Some(entry), ..message },
        }
    }

    /// Pairs the message with its decoded `delivery`.
    pub(crate) const fn with<'a>(&'a self, delivery: &'a Delivery) -> LoadedMessage<'a> {
        LoadedMessage { state: self, delivery }
    }

    pub(crate) const fn order(&self) -> OrderingKey {
        self.order
    }

    /// Returns whether its whole partition or queue waits while it waits in its worker. The user's own loop may await
    /// each call, whatever its lanes are.
    pub(super) fn blocks_partition(&self, flow: &Flow) -> bool {
        !self.is_queued() && (flow.is_own_loop || self.order.lane == LaneKind::Partition)
    }

    /// For a caller that records the origin itself.
    pub(crate) fn without_origin_tracking(self) -> Self {
        Self { tracks_origin: false, ..self }
    }

    /// Determines the key and the fingerprint from the decoded `delivery`, unless they are already known.
    pub(crate) async fn identify(&mut self, flow: &Flow, delivery: &Delivery) -> Result<(), NotNow> {
        if let (StandIn::Stored(key), Some(entry)) = (&self.stand_in, &self.queued) {
            let _identifying = entry.ticket.decoding(&*flow.clock);
            let (identity, problem) = Box::pin(stand_in::identify_stored(flow, delivery, key, entry)).await?;
            self.identified = Some(Ok(identity));
            self.stand_in = problem.map_or(StandIn::None, |problem| StandIn::Assigned(problem.into()));
        }
        if self.identified.is_none() {
            let identifier = &flow.identifier;
            let track_origin = |id_has_source| {
                if self.tracks_origin {
                    flow.origins.observe_delivery(&identifier.scope, delivery, id_has_source);
                }
            };
            let identified = identifier.resolve(delivery, track_origin).await?;
            self.identified = Some(identified.or_else(|no_id| self.assign_stand_in(flow, delivery, no_id)));
        }
        Ok(())
    }

    fn assign_stand_in(&mut self, flow: &Flow, delivery: &Delivery, no_id: NoId) -> Identified {
        let no_id = flow.unless_skipped(delivery, no_id);
        let Some(identity) = stand_in::assign(flow, self.with(delivery), &no_id) else { return Err(no_id) };
        self.stand_in = StandIn::Assigned(no_id.to_string().into());
        Ok(identity)
    }

    /// Returns whether it was stored under a stand-in ID, so that it needs calls to the store to be identified.
    pub(crate) const fn awaits_real_id(&self) -> bool {
        matches!(self.stand_in, StandIn::Stored(_))
    }

    /// Returns why the message has no ID, if its identity is a stand-in.
    pub(crate) fn id_problem(&self) -> Option<&str> {
        if let StandIn::Assigned(problem) = &self.stand_in { Some(problem) } else { None }
    }

    pub(crate) fn stand_in_id(&self) -> Option<StandInId> {
        self.id_problem().and(self.dedup_key()).and_then(|key| StandInId::parse(key.id().as_str()))
    }

    /// Returns whether the search for its ID has ended, with or without one.
    pub(crate) const fn is_identified(&self) -> bool {
        self.identified.is_some()
    }

    /// Identifies the message if that needs no asynchronous lookup. Returns whether it is identified now.
    pub(crate) fn try_identify(&mut self, flow: &Flow, delivery: &Delivery) -> bool {
        if self.awaits_real_id() {
            return false;
        }
        if self.identified.is_none() && !flow.identifier.has_async_lookup() {
            let _ = self.identify(flow, delivery).now_or_never();
        }
        self.identified.is_some()
    }

    pub(crate) fn identity(&self) -> Option<&Identity> {
        self.identified.as_ref()?.as_ref().ok()
    }

    /// Returns the fingerprint to send to the store.
    pub(crate) fn fingerprint(&self) -> Option<Fingerprint> {
        self.adopted_fingerprint.get().map(|adopted| **adopted).or(self.identity()?.fingerprint)
    }

    /// Replaces the fingerprint with that of the message's record, so that the store sees no conflict.
    pub(super) fn adopt_fingerprint(&self, stored: Fingerprint) {
        self.adopted_fingerprint.get_or_init(|| Box::new(stored));
    }

    pub(crate) fn dedup_key(&self) -> Option<&DedupKey> {
        self.identity().map(|identity| &identity.key)
    }

    /// Returns why the message has no key, once that is final.
    pub(super) fn no_id(&self) -> Option<&NoId> {
        self.identified.as_ref()?.as_ref().err()
    }

    /// Returns whether the format, the router or the tombstone policy is known to skip the message.
    pub(crate) fn is_skipped(&self, flow: &Flow) -> bool {
        self.no_id().is_some_and(|no_id| flow.identifier.is_skipped_tombstone(no_id))
    }

    /// Like [`LoadedMessage::sharing`], but returns `None` instead of reading the delivery.
    pub(crate) fn known_sharing(&self) -> Option<Sharing> {
        self.sharing.get().copied()
    }

    /// Call this when the delivery has been decoded again, which may change its route.
    pub(crate) fn forget_sharing(&mut self) {
        self.sharing = OnceLock::new();
    }

    pub(crate) const fn queued(&self) -> Option<&Arc<QueuedEntry>> {
        self.queued.as_ref()
    }

    pub(crate) const fn is_queued(&self) -> bool {
        self.queued.is_some()
    }

    /// Sets the history with which the message waits in the store.
    pub(super) fn set_retry_history(&self, history: History) {
        self.was_deferred.store(true, Ordering::Relaxed);
        match &self.queued {
            Some(entry) => *entry.history() = history,
            None => {
                *self.retry_history.lock().unwrap_or_else(PoisonError::into_inner) = Some(Box::new(history))
            }
        }
    }

    /// Returns the history that the last try of a message from a broker has left.
    pub(crate) fn take_retry_history(&self) -> Option<History> {
        self.retry_history.lock().unwrap_or_else(PoisonError::into_inner).take().map(|history| *history)
    }

    /// Returns whether this is a broker's delivery that has had no chance yet to move into the store.
    pub(super) fn precedes_handover(&self, flow: &Flow) -> bool {
        flow.retries.waits_in_store()
            && self.queued.is_none()
            && !self.is_retried_by_caller
            && !self.was_deferred.load(Ordering::Relaxed)
    }

    /// Records that a job is ready for its next attempt, so that it goes to another worker if it gets no slot here.
    pub(crate) fn wait_for_slot(&self) {
        self.queued.iter().for_each(|entry| entry.ticket.wait_for_slot(entry.store.clock.monotonic()));
    }

    /// Returns whether this is a job that this worker leaves to others.
    pub(crate) fn is_declined(&self) -> bool {
        self.queued.as_ref().is_some_and(|entry| entry.ticket.is_declined())
    }

    pub(super) fn set_failed_slowly(&self, was_slow: bool) {
        self.failed_slowly.store(was_slow, Ordering::Relaxed);
    }

    pub(super) fn has_failed_slowly(&self) -> bool {
        self.failed_slowly.load(Ordering::Relaxed)
    }

    pub(super) fn mark_tried(&self) {
        self.tried.store(true, Ordering::Relaxed);
    }

    pub(super) fn forget_try(&self) {
        self.tried.store(false, Ordering::Relaxed);
    }

    pub(super) fn was_tried(&self) -> bool {
        self.tried.load(Ordering::Relaxed)
    }

    pub(super) fn mark_interrupted(&self) {
        self.interrupted.store(true, Ordering::Relaxed);
    }

    pub(super) fn was_interrupted(&self) -> bool {
        self.interrupted.load(Ordering::Relaxed)
    }

    /// Returns `true` on the first call only, so that a delivery is counted once however often it is retried.
    pub(super) fn mark_observed(&self) -> bool {
        !self.observed.swap(true, Ordering::Relaxed)
    }
}
