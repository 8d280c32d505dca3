//! Type-erased sources and acks, so that the worker is compiled once in this crate instead of once per source type.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::source::{Ack, Assignment, Incoming, Source};
use crate::flow::Message;
use crate::flow::disposition::{Later, Settled};

/// An [`Incoming`] whose ack is boxed.
pub(crate) struct Arrived {
    pub(super) message: Message,
    pub(super) assignment: Assignment,
    pub(super) ack: Box<dyn AnyAck>,
}

fn erase(Incoming { delivery, assignment, ack }: Incoming<impl Ack>) -> Arrived {
    Arrived { message: Message::new(delivery), assignment, ack: Box::new(ack) }
}

pub(super) trait AnyAck: Send {
    fn settle(self: Box<Self>, settled: &Settled);

    fn release(&mut self, reason: Later, delay: Duration) -> BoxFuture<'_, bool>;
}

impl<A: Ack> AnyAck for A {
    fn settle(self: Box<Self>, settled: &Settled) {
        self.settle_as(settled);
    }

    fn release(&mut self, reason: Later, delay: Duration) -> BoxFuture<'_, bool> {
        if reason == Later::Failed { self.return_failed(delay) } else { self.return_later(delay) }
    }
}

pub(super) trait AnySource: Send {
    fn next(&mut self) -> BoxFuture<'_, Option<Arrived>>;

    /// Like `next`, but returns `None` instead of waiting.
    fn try_next(&mut self) -> Option<Option<Arrived>>;
}

impl<S: Source> AnySource for S {
    fn next(&mut self) -> BoxFuture<'_, Option<Arrived>> {
        Box::pin(Source::next(self).map(|next| next.map(erase)))
    }

    fn try_next(&mut self) -> Option<Option<Arrived>> {
        Some(Source::next(self).now_or_never()?.map(erase))
    }
}
impl AnySource for tokio::sync::mpsc::Receiver<Arrived> {
    fn next(&mut self) -> BoxFuture<'_, Option<Arrived>> {
        Box::pin(self.recv())
    }

    fn try_next(&mut self) -> Option<Option<Arrived>> {
        self.recv().now_or_never()
    }
}
