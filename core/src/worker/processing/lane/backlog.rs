//! [Offloads](crate::worker::wait::offload) the deliveries behind a lane's head while the head is blocked.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::clock::Clock;
use crate::flow::LoadedMessage;
use crate::worker::processing::task_queues::TaskQueues;
use crate::worker::state::Shared;
use crate::worker::state::blocked_partitions::DELAYED_AFTER;
use crate::worker::state::in_flight::InFlight;
use crate::worker::state::lane_id::LaneId;
use crate::worker::wait::offload::{OFFER_INTERVAL, OFFLOAD_AFTER};

/// The queue of one lane.
#[derive(Clone, Copy)]
pub(super) struct Backlog<'a> {
    pub(super) queues: &'a TaskQueues<LaneId, InFlight>,
    pub(super) id: &'a LaneId,
    pub(super) clock: &'a dyn Clock,
    /// Whether the lane's adapter can offload. If not, no timer is needed.
    pub(super) can_offload: bool,
}

impl Backlog<'_> {
    /// After `delay`, keeps calling `offer` for the deliveries in the queue and in `deliveries`. Each round starts with the
    /// delivery that is needed last, and ends at the first refusal. Use it in `select!` alongside the head's work.
    pub(super) async fn offload_after(
        self,
        delay: Duration,
        deliveries: &mut [InFlight],
        offer: fn(&mut InFlight) -> bool,
    ) -> Infallible {
        if !self.can_offload {
            std::future::pending::<!>().await;
        }
        self.clock.sleep(delay).await;
        loop {
            self.all_from_back(deliveries, offer);
            self.clock.sleep(OFFER_INTERVAL).await;
        }
    }

    /// Offloads the deliveries behind a slow attempt of `head`, and records whether it delays other keys. Both share
    /// one timer, which every attempt pays for.
    pub(super) async fn during_attempt(
        self,
        shared: &Shared,
        head: LoadedMessage<'_>,
        deliveries: &mut [InFlight],
        delays_others: &AtomicBool,
    ) -> Infallible {
        let Some(blocked) = shared.blocked_partitions.as_ref().filter(|_| !head.is_queued()) else {
            self.offload_after(OFFLOAD_AFTER, deliveries, InFlight::offload).await
        };
        self.clock.sleep(OFFLOAD_AFTER).await;
        let key = head.order().carried;
        loop {
            if self.can_offload {
                self.all_from_back(deliveries, InFlight::offload);
            }
            let now = self.clock.monotonic();
            if !self.all_from_back(deliveries, |item| {
                now < item.received_at + DELAYED_AFTER || item.message.order().carried == key
            }) {
                delays_others.store(true, Ordering::Relaxed);
                blocked.record(shared, head.delivery.position(), OFFER_INTERVAL);
            }
            self.clock.sleep(OFFER_INTERVAL).await;
        }
    }

    fn all_from_back(self, deliveries: &mut [InFlight], visit: impl Fn(&mut InFlight) -> bool) -> bool {
        self.queues.all_from_back(self.id, &visit) && deliveries.iter_mut().rev().all(visit)
    }
}
