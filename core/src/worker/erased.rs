//! Sources and acks without their types. So the worker is compiled once, here, and not again in each program for each source.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::source::{Ack, Incoming, Source};
use crate::flow::disposition::{Later, Settled};

pub(super) type Arrived = Incoming<Box<dyn AnyAck>>;

pub(super) fn erase(Incoming { delivery, assignment, ack }: Incoming<impl Ack>) -> Arrived {
    Incoming { delivery, assignment, ack: Box::new(ack) }
}

pub(super) trait AnyAck: Send {
    fn settle(self: Box<Self>, settled: &Settled);

    fn give_back(&mut self, why: Later, delay: Duration) -> BoxFuture<'_, bool>;
}

impl<A: Ack> AnyAck for A {
    fn settle(self: Box<Self>, settled: &Settled) {
        self.settle_as(settled);
    }

    fn give_back(&mut self, why: Later, delay: Duration) -> BoxFuture<'_, bool> {
        if why == Later::Failed { self.return_failed(delay) } else { self.return_later(delay) }
    }
}

pub(super) trait AnySource: Send {
    fn next(&mut self) -> BoxFuture<'_, Option<Arrived>>;

    /// `None` where it would have to wait.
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
