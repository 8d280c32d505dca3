//! Type-erased sources and acks, so that the worker is compiled once in this crate instead of once per source type.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::{Ack, Assignment, ClaimWatch, Incoming, Refetch, Source};
use crate::flow::Message;
use crate::flow::disposition::{Later, Settled};
use crate::message::delivery::Delivery;

/// An [`Incoming`] whose ack is boxed.
pub(crate) struct ErasedIncoming {
    pub(in crate::worker) delivery: Delivery,
    /// Set for an entry of the store's queue, which has its identity and its order already.
    pub(in crate::worker) stored: Option<Box<Message>>,
    pub(in crate::worker) assignment: Assignment,
    pub(in crate::worker) ack: Box<dyn AnyAck>,
}

fn erase(Incoming { delivery, assignment, ack }: Incoming<impl Ack>) -> ErasedIncoming {
    ErasedIncoming { delivery, stored: None, assignment, ack: Box::new(ack) }
}

pub(in crate::worker) trait AnyAck: Send {
    fn settle(self: Box<Self>, settled: &Settled);

    fn settle_stored(self: Box<Self>);

    fn supports_handover(&self) -> bool;

    fn requeue(&mut self, reason: Later, delay: Duration) -> BoxFuture<'_, bool>;

    fn offer_claim(&mut self, claim: &ClaimWatch) -> bool;

    fn supports_offload(&self) -> bool {
        false
    }

    fn offer_offload(&mut self) -> Option<Refetch> {
        None
    }
}

impl<A: Ack> AnyAck for A {
    fn settle_stored(self: Box<Self>) {
        Ack::settle(*self);
    }

    fn supports_handover(&self) -> bool {
        self.can_hand_over()
    }

    fn settle(self: Box<Self>, settled: &Settled) {
        self.settle_as(settled);
    }

    fn requeue(&mut self, reason: Later, delay: Duration) -> BoxFuture<'_, bool> {
        if reason == Later::Failed { self.return_failed(delay) } else { self.return_later(delay) }
    }

    fn offer_claim(&mut self, claim: &ClaimWatch) -> bool {
        self.watch_claim(claim)
    }

    fn supports_offload(&self) -> bool {
        self.can_offload()
    }

    fn offer_offload(&mut self) -> Option<Refetch> {
        self.offload()
    }
}

pub(in crate::worker) trait AnySource: Send {
    fn next(&mut self) -> BoxFuture<'_, Option<ErasedIncoming>>;

    /// Like `next`, but returns `None` instead of waiting. `Some(None)` means that the source has ended.
    fn try_next(&mut self) -> Option<Option<ErasedIncoming>>;
}

impl<S: Source> AnySource for S {
    fn next(&mut self) -> BoxFuture<'_, Option<ErasedIncoming>> {
        Box::pin(Source::next(self).map(|next| next.map(erase)))
    }

    fn try_next(&mut self) -> Option<Option<ErasedIncoming>> {
        Some(Source::next(self).now_or_never()?.map(erase))
    }
}
impl AnySource for tokio::sync::mpsc::Receiver<ErasedIncoming> {
    fn next(&mut self) -> BoxFuture<'_, Option<ErasedIncoming>> {
        Box::pin(self.recv())
    }

    fn try_next(&mut self) -> Option<Option<ErasedIncoming>> {
        self.recv().now_or_never()
    }
}
