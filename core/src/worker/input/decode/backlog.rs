//! The messages of one partition behind a message that waits for its decoder. As in a blocked lane, they are
//! [offloaded](crate::worker::wait::offload) if their broker can read them again, so that other partitions get the capacity.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::{mpsc, watch};

use super::{Events, Head, ended, split};
use crate::activity::STALL_AFTER;
use crate::clock::timeout;
use crate::message::delivery::Delivery;
use crate::worker::quota::Amount;
use crate::worker::source::Assignment;
use crate::worker::source::erased::{AnyAck, ErasedIncoming};
use crate::worker::state::Shared;
use crate::worker::state::budget::BlockCause;
use crate::worker::state::content::Content;
use crate::worker::wait::offload::{OFFER_INTERVAL, OFFLOAD_AFTER};

/// How many offloaded messages are requested ahead of their turn.
const READ_AHEAD: usize = 32;

pub(super) struct Backlog {
    shared: Arc<Shared>,
    arrivals: mpsc::UnboundedReceiver<Waiting>,
    queue: VecDeque<Waiting>,
    /// Whether the first messages are being read again. Later ones must then leave them the adapter's capacity.
    is_refetching: bool,
    next_offer_at: Duration,
}

impl Backlog {
    pub(super) fn new(shared: Arc<Shared>, arrivals: mpsc::UnboundedReceiver<Waiting>) -> Self {
        let next_offer_at = shared.flow.clock.monotonic() + OFFLOAD_AFTER;
        Self { shared, arrivals, queue: VecDeque::new(), is_refetching: false, next_offer_at }
    }

    /// Returns `None` when the partition is no longer paused.
    pub(super) async fn next_head(&mut self) -> Option<Head> {
        if self.queue.is_empty() {
            let next = self.arrivals.recv().await?;
            self.queue.push_back(next);
        }
        self.is_refetching = false;
        for next in self.queue.iter_mut().take(READ_AHEAD) {
            if let Content::Offloaded(offloaded) = &mut next.content {
                offloaded.request();
                self.is_refetching = true;
            }
        }
        Some(self.queue.pop_front()?.decode(Arc::clone(&self.shared)).boxed())
    }

    /// Use this in `select!` alongside the head's work.
    pub(super) async fn offload_while_blocked(&mut self) -> Infallible {
        let clock = Arc::clone(&self.shared.flow.clock);
        let blocked_at = clock.monotonic() + OFFLOAD_AFTER;
        loop {
            let first_to_offer = tokio::select! {
                biased;
                Some(arrived) = self.arrivals.recv() => {
                    self.queue.push_back(arrived);
                    self.queue.len() - 1
                }
                () = clock.sleep(self.next_offer_at.saturating_sub(clock.monotonic())) => {
                    self.next_offer_at = clock.monotonic() + OFFER_INTERVAL;
                    0
                }
            };
            let needed_soon = match clock.monotonic() >= blocked_at {
                true => 0,
                false if self.is_refetching => READ_AHEAD,
                false => continue,
            };
            let _ = self.queue.iter_mut().skip(first_to_offer.max(needed_soon)).rev().all(Waiting::offload);
        }
    }
}

/// A message that is not decoded yet.
pub(super) struct Waiting {
    content: Content,
    assignment: Assignment,
    ack: Box<dyn AnyAck>,
    charge: Charge,
}

impl Waiting {
    pub(super) fn new(
        ErasedIncoming { delivery, assignment, ack, .. }: ErasedIncoming,
        charge: Charge,
    ) -> Self {
        Self { content: Content::Undecoded(delivery), assignment, ack, charge }
    }

    /// Offers the content to the adapter, and returns whether the message is offloaded now.
    fn offload(&mut self) -> bool {
        if self.content.is_only_at_broker() {
            return true;
        }
        let Some(refetch) = self.ack.supports_offload().then(|| self.ack.offer_offload()).flatten() else {
            return false;
        };
        self.content.offload(refetch);
        self.charge.set(Amount::default());
        true
    }

    async fn decode(self, shared: Arc<Shared>) -> (Events, Charge) {
        let Self { content, assignment, ack, mut charge } = self;
        let delivery = tokio::select! {
            biased;
            () = ended(&shared, &assignment) => None,
            delivery = load(&shared, content, &mut charge) => delivery,
        };
        let Some(delivery) = delivery else { return (Events::new(), charge) };
        (split(shared, ErasedIncoming { delivery, stored: None, assignment, ack }).await, charge)
    }
}

/// Returns `None` if the broker no longer has the message.
async fn load(shared: &Shared, content: Content, charge: &mut Charge) -> Option<Delivery> {
    let position = content.position().clone();
    let mut offloaded = match content {
        Content::Loaded(delivery) | Content::Undecoded(delivery) => return Some(delivery),
        Content::Offloaded(offloaded) => offloaded,
    };
    if timeout(&*shared.flow.clock, STALL_AFTER, offloaded.fetch()).await.is_none() {
        let reason = format!("{position} can't be decoded until it is fetched again from its broker");
        let _issue = shared.budget.hold(BlockCause::IdLookup).with_reason(reason);
        offloaded.fetch().await;
    }
    let delivery = offloaded.fetched()?.clone();
    charge.set(Amount::of_one(delivery.size()));
    Some(delivery)
}

/// A message's share of what all backlogs hold in memory.
pub(super) struct Charge {
    total: watch::Sender<Amount>,
    amount: Amount,
}

impl Charge {
    pub(super) fn new(total: &watch::Sender<Amount>, size: usize) -> Self {
        let mut charge = Self { total: total.clone(), amount: Amount::default() };
        charge.set(Amount::of_one(size));
        charge
    }

    fn set(&mut self, amount: Amount) {
        let before = std::mem::replace(&mut self.amount, amount);
        self.total.send_modify(|total| *total = *total - before + amount);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(Amount::default());
    }
}
