//! [Offloads](crate::worker::offload) the deliveries behind a lane's head while the head is blocked.

use std::convert::Infallible;
use std::time::Duration;

use crate::clock::Clock;
use crate::worker::in_flight::InFlight;
use crate::worker::offload::OFFER_INTERVAL;
use crate::worker::ordering::LaneId;
use crate::worker::task_queues::TaskQueues;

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
    /// After `delay`, keeps calling `offer` for the deliveries in the queue and in `window`. Each round starts with the
    /// delivery that is needed last, and ends at the first refusal. Use it in `select!` alongside the head's work.
    pub(super) async fn offload_after(
        self,
        delay: Duration,
        window: &mut [InFlight],
        offer: fn(&mut InFlight) -> bool,
    ) -> Infallible {
        if !self.can_offload {
            return std::future::pending().await;
        }
        self.clock.sleep(delay).await;
        loop {
            let _ = self.queues.all_from_back(self.id, offer) && window.iter_mut().rev().all(offer);
            self.clock.sleep(OFFER_INTERVAL).await;
        }
    }
}
