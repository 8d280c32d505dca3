//! What an adapter hands to the worker, and how the worker hands it back.

use std::time::Duration;

use async_trait::async_trait;
use tokio_util::sync::CancellationToken;

use crate::flow::disposition::Settled;
use crate::message::delivery::Delivery;

/// The right to settle one delivery with its broker. Used up by settling, so that nothing is settled twice;
/// dropped, the delivery is unsettled and will be delivered again.
#[async_trait]
pub trait Ack: Send + 'static {
    /// Settles the delivery: its outcome is durable. Best effort and without waiting: an ack that is lost
    /// means another delivery, which the stored outcome answers.
    fn settle(self);

    /// The same, told what became of it: for a broker whose producers wait for a reply.
    fn settle_as(self, settled: &Settled)
    where
        Self: Sized,
    {
        let _ = settled;
        self.settle();
    }

    /// Gives the delivery back to its broker, which delivers it again after about `delay`: `true` once the broker
    /// has confirmed that, and the delivery is settled by it. Asked of deliveries that need no order and would
    /// otherwise wait in memory for long.
    ///
    /// `false`, the default, where a broker can't do that, or has not confirmed it: the delivery stays with the
    /// worker.
    async fn return_later(&mut self, delay: Duration) -> bool {
        let _ = delay;
        false
    }

    /// The same after an attempt that has just failed, for a broker that counts failures. Copies, and deliveries that
    /// came too early, are not given back by this.
    async fn return_failed(&mut self, delay: Duration) -> bool {
        self.return_later(delay).await
    }
}

/// The span for which an adapter may deliver from a partition or queue, and settle what it delivered.
///
/// Cloning gives another handle of the same span.
#[derive(Clone, Debug, Default)]
pub struct Assignment {
    /// Cancelled when nothing more should be started: what runs may end and be settled.
    pub closing: CancellationToken,
    /// Cancelled when nothing can be settled any more: what runs is cancelled.
    pub lost: CancellationToken,
}

/// A delivery with the right to settle it.
#[derive(Debug)]
pub struct Incoming<A> {
    /// The message.
    pub delivery: Delivery,
    /// The span in which it can be settled.
    pub assignment: Assignment,
    /// The right to settle it.
    pub ack: A,
}

/// Where a worker gets its deliveries from.
#[async_trait]
pub trait Source: Send {
    /// The right to settle one delivery.
    type Ack: Ack;

    /// The next delivery; `None` when there will be none any more.
    ///
    /// The worker stops asking while it is at a bound, or while its store fails: a source must then hold
    /// back its broker without giving up its membership.
    ///
    /// # Cancel safety
    /// No delivery may be lost when the future is dropped.
    async fn next(&mut self) -> Option<Incoming<Self::Ack>>;
}

#[async_trait]
impl<A: Ack> Source for tokio::sync::mpsc::Receiver<Incoming<A>> {
    type Ack = A;

    async fn next(&mut self) -> Option<Incoming<A>> {
        self.recv().await
    }
}
