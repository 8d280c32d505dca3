//! The interface between an adapter and the worker: a [`Source`] yields deliveries, and an [`Ack`] settles each of
//! them.

pub(super) mod erased;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use crate::flow::disposition::Settled;
use crate::handler::HeldClaim;
use crate::message::delivery::Delivery;

/// Settles one delivery with its broker. Settling consumes the ack, so nothing is settled twice. If the ack is
/// dropped, the delivery stays unsettled and is redelivered.
#[async_trait]
pub trait Ack: Send + 'static {
    /// Settles the delivery, whose outcome is durable. This is best effort and must not block. A lost ack only causes
    /// a redelivery, which gets the stored outcome.
    fn settle(self);

    /// Like [`settle`](Self::settle), and also passes the delivery's result. Implement it for a broker whose
    /// producers wait for a reply.
    fn settle_as(self, settled: &Settled)
    where
        Self: Sized,
    {
        let _ = settled;
        self.settle();
    }

    /// Requeues the delivery, so that the broker redelivers it after about `delay`. The worker calls this for
    /// unordered deliveries that would otherwise wait in memory for a long time.
    ///
    /// Returns `true` once the broker has confirmed the requeue, which settles this delivery. With `false`, the
    /// delivery stays with the worker. The default implementation returns `false`.
    #[doc(alias = "requeue")]
    async fn return_later(&mut self, delay: Duration) -> bool {
        let _ = delay;
        false
    }

    /// Like [`return_later`](Self::return_later), after an attempt has just failed. Implement it for a broker that
    /// counts failures. It is not called for duplicates or for deliveries that arrive too early.
    async fn return_failed(&mut self, delay: Duration) -> bool {
        self.return_later(delay).await
    }

    /// Returns whether [durable retries](crate::worker::DurableRetries) may store the message and [`settle`](Self::settle) it
    /// before it has a result. Return `false` if its producer waits for a reply. The default is `true`.
    fn can_hand_over(&self) -> bool {
        true
    }

    /// Returns whether the adapter implements [`offload`](Self::offload). The default is `false`.
    fn can_offload(&self) -> bool {
        false
    }

    /// Offers to drop the content of a delivery that is only waiting. Implement it for a broker that can read a
    /// message again, and accept when capacity is short. With `None`, the worker repeats the offer later.
    ///
    /// An offloaded delivery stays unsettled and keeps its place in its lane. It no longer counts towards the worker's
    /// [`Limits`](crate::worker::Limits), so the adapter must limit how many it offloads, and must complete a [`Refetch`] only
    /// when the content fits into those limits. If it accepts another offer, the earlier `Refetch` is dropped.
    fn offload(&mut self) -> Option<Refetch> {
        None
    }

    /// Offers each claim that the store grants for this delivery, and returns whether the adapter watches it. Implement
    /// it for a broker at which a worker must stop holding a message once its claim is lost. The default is `false`.
    fn watch_claim(&mut self, claim: &ClaimWatch) -> bool {
        let _ = claim;
        false
    }
}

/// Shows whether the worker has lost a delivery's claim in the store. See [`Ack::watch_claim`].
///
/// # Examples
///
/// ```
/// fn may_extend_deadline(claim: Option<&einmal::worker::ClaimWatch>) -> bool {
///     claim.is_none_or(|claim| !claim.is_lost())
/// }
/// ```
#[derive(Clone)]
pub struct ClaimWatch(pub(in crate::worker) Arc<HeldClaim>);

impl ClaimWatch {
    /// Returns whether the lease has expired or was taken over. A claim that the worker has ended is not lost.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.0.lost.is_raised()
    }
}

impl std::fmt::Debug for ClaimWatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClaimWatch").field("is_lost", &self.is_lost()).finish()
    }
}

/// Reads an [offloaded](Ack::offload) delivery again. The worker first polls it when the delivery is about to run.
/// It returns `None` if the broker no longer has the message, and the worker then drops the ack.
///
/// # Examples
///
/// ```
/// use einmal::worker::Refetch;
///
/// # async fn read_from_log(offset: i64) -> Option<einmal::Delivery> { None }
/// let refetch: Refetch = Box::pin(read_from_log(4711));
/// ```
pub type Refetch = BoxFuture<'static, Option<Delivery>>;

/// The period during which an adapter owns a partition or queue, and can settle its deliveries.
///
/// Clones refer to the same assignment.
///
/// # Examples
///
/// ```
/// use einmal::worker::Assignment;
///
/// let assignment = Assignment::default();
/// // The broker announces a rebalance, so start no more handlers.
/// assignment.closing.cancel();
/// // Another consumer now owns the partition, so cancel the handlers that still run.
/// assignment.lost.cancel();
/// ```
#[derive(Clone, Debug, Default)]
pub struct Assignment {
    /// Cancelled when no more work should start. Running handlers may finish and be settled.
    pub closing: CancellationToken,
    /// Cancelled when nothing can be settled any more. Running handlers are cancelled.
    pub lost: CancellationToken,
}

/// A delivery together with its ack.
///
/// # Examples
///
/// ```
/// use einmal::worker::{Ack, Assignment, Incoming};
/// use einmal::{Delivery, Position};
/// use tokio::sync::oneshot;
///
/// struct Confirm(oneshot::Sender<()>);
///
/// impl Ack for Confirm {
///     fn settle(self) {
///         let _ = self.0.send(());
///     }
/// }
///
/// let (sender, confirmed) = oneshot::channel();
/// let delivery = Delivery::new(Position::in_queue("payments"), Some("100".into()));
/// let incoming = Incoming { delivery, assignment: Assignment::default(), ack: Confirm(sender) };
/// ```
#[derive(Debug)]
pub struct Incoming<A> {
    /// The message.
    pub delivery: Delivery,
    /// The assignment under which the delivery can be settled.
    pub assignment: Assignment,
    /// The ack that settles the delivery.
    pub ack: A,
}

/// A stream of deliveries for a worker.
#[async_trait]
pub trait Source: Send {
    /// The type that settles one delivery.
    type Ack: Ack;

    /// Returns the next delivery, or `None` when the source has ended.
    ///
    /// The worker stops calling this while it is at a limit or its store is unavailable. The source must then pause
    /// its broker without losing its group membership.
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
