//! [`Content`], the part of a message in flight that a worker may drop and fetch again.

use futures_util::FutureExt;
use futures_util::future::{MaybeDone, maybe_done};

use crate::clock::Timestamp;
use crate::flow::Flow;
use crate::message::delivery::{Delivery, Position};
use crate::worker::source::Refetch;

/// Only loaded content can be claimed, run or stored.
pub(in crate::worker) enum Content {
    Loaded(Delivery),
    /// It lacks its view, as it does after it was stored or fetched again.
    Undecoded(Delivery),
    /// Only its broker has it.
    Offloaded(Box<Offloaded>),
}

/// What is needed to fetch a delivery again, and to recognize it.
pub(in crate::worker) struct Offloaded {
    position: Position,
    sent_at: Option<Timestamp>,
    size: usize,
    refetch: MaybeDone<Refetch>,
    /// Whether `refetch` was polled, after which the adapter may hold the content again.
    is_requested: bool,
}

impl Content {
    pub(in crate::worker) fn new(flow: &Flow, delivery: Delivery) -> Self {
        if flow.identifier.must_decode(&delivery) || delivery.unloaded_original().is_some() {
            Self::Undecoded(delivery)
        } else {
            Self::Loaded(delivery)
        }
    }

    pub(in crate::worker) fn position(&self) -> &Position {
        match self {
            Self::Loaded(delivery) | Self::Undecoded(delivery) => delivery.position(),
            Self::Offloaded(offloaded) => &offloaded.position,
        }
    }

    pub(in crate::worker) const fn loaded(&self) -> Option<&Delivery> {
        if let Self::Loaded(delivery) = self { Some(delivery) } else { None }
    }

    pub(in crate::worker) const fn is_offloaded(&self) -> bool {
        matches!(self, Self::Offloaded(_))
    }

    /// Returns whether neither the worker nor its adapter has the content in memory.
    pub(in crate::worker) const fn is_only_at_broker(&self) -> bool {
        matches!(self, Self::Offloaded(offloaded) if !offloaded.is_requested)
    }

    /// Drops the delivery, or the request for it, in exchange for `refetch`.
    pub(in crate::worker) fn offload(&mut self, refetch: Refetch) {
        let (sent_at, size) = match self {
            Self::Loaded(delivery) | Self::Undecoded(delivery) => (delivery.sent_at(), delivery.size()),
            Self::Offloaded(offloaded) => (offloaded.sent_at, offloaded.size),
        };
        let position = self.position().clone();
        let refetch = maybe_done(refetch);
        *self =
            Self::Offloaded(Box::new(Offloaded { position, sent_at, size, refetch, is_requested: false }));
    }
}

impl Offloaded {
    /// Asks the adapter for the delivery, without waiting for it.
    pub(in crate::worker) fn request(&mut self) {
        // Without `unconstrained`, a task that has used up its Tokio budget would miss content that has arrived.
        let _ = tokio::task::coop::unconstrained(self.fetch()).now_or_never();
    }

    /// Waits for the adapter's response. This is cancel safe.
    pub(in crate::worker) async fn fetch(&mut self) {
        self.is_requested = true;
        (&mut self.refetch).await;
    }

    /// Returns `None` until the adapter has responded, and if its broker no longer has the position.
    pub(in crate::worker) const fn fetched(&self) -> Option<&Delivery> {
        if let MaybeDone::Done(delivery) = &self.refetch { delivery.as_ref() } else { None }
    }

    /// After a log was truncated, the position can name another message.
    pub(in crate::worker) fn is_same(&self, fetched: &Delivery) -> bool {
        fetched.size() == self.size && fetched.sent_at() == self.sent_at
    }
}
