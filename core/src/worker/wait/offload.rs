//! Frees the capacity of deliveries that only wait, if their broker can read them again.
//!
//! Only the content is dropped. The [`InFlight`] stays where it is, with its ack, identity, ordering key, arrival time
//! and wait state, so that order, counters and stall detection are unaffected.

use std::convert::Infallible;
use std::time::Duration;

use crate::cancellation::Stop;
use crate::worker::state::Shared;
use crate::worker::state::content::Content;
use crate::worker::state::in_flight::InFlight;

/// Shorter waits are not worth a second fetch.
pub(in crate::worker) const OFFLOAD_AFTER: Duration = Duration::from_secs(1);
/// How often waiting deliveries are offered to their adapter.
pub(in crate::worker) const OFFER_INTERVAL: Duration = Duration::from_millis(250);
/// How often an unfinished refetch is recorded as the reason for a lack of progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Returns for how long a batch may run until the deliveries behind it are offloaded. They return in pieces, which would
/// break up the next batches, so a batch handler's ordinary calls don't count, however slow they are.
pub(in crate::worker) fn offload_delay(shared: &Shared) -> Duration {
    OFFLOAD_AFTER
        + if shared.has_batch_handler() { shared.flow.batches.window.batch_time() } else { Duration::ZERO }
}

impl InFlight {
    pub(in crate::worker) fn can_offload(&self) -> bool {
        self.ack.as_ref().is_some_and(|ack| ack.supports_offload())
    }

    /// Offers the content to the adapter, and returns whether the delivery is offloaded now.
    pub(in crate::worker) fn offload(&mut self) -> bool {
        if self.content.is_only_at_broker() {
            return true;
        }
        if self.wait_state.as_ref().is_some_and(|wait_state| wait_state.is_in_outage()) {
            return false;
        }
        let Some(refetch) = self.ack.as_mut().and_then(|ack| ack.offer_offload()) else { return false };
        if !self.is_offloaded() {
            self.shared.budget.record_offloaded(self.budget_index);
        }
        self.content.offload(refetch);
        self.wait_state.iter_mut().for_each(|wait_state| wait_state.record_offloaded(&self.shared));
        true
    }

    /// After `delay`, offers the content until the adapter accepts. Use it in `select!` alongside a wait.
    pub(in crate::worker) async fn offload_after(&mut self, delay: Duration) -> Infallible {
        self.shared.flow.clock.sleep(delay).await;
        while !self.offload() {
            self.shared.flow.clock.sleep(OFFER_INTERVAL).await;
        }
        std::future::pending().await
    }

    /// Returns whether the content was requested and has not arrived yet.
    pub(in crate::worker) fn is_loading(&mut self) -> bool {
        !self.content.is_only_at_broker() && !self.try_load()
    }

    /// Requests the content if it is offloaded, and returns whether it is in memory now.
    pub(in crate::worker) fn try_load(&mut self) -> bool {
        let Content::Offloaded(offloaded) = &mut self.content else { return true };
        offloaded.request();
        // Another message must not get this one's identity.
        let Some(delivery) = offloaded.fetched().filter(|fetched| offloaded.is_same(fetched)) else {
            return false;
        };
        self.shared.budget.record_loaded(self.budget_index, delivery);
        self.content = Content::new(&self.shared.flow, delivery.clone());
        true
    }

    /// Waits until the content is in memory. Returns `false` if the delivery must be dropped instead, because it is
    /// closing or its broker no longer has it. This is cancel safe.
    pub(in crate::worker) async fn load(&mut self) -> bool {
        let flow = &self.shared.flow;
        let closing = Stop(&self.assignment.closing, Some(&self.shared.closing));
        while let Content::Offloaded(offloaded) = &mut self.content {
            tokio::select! {
                biased;
                () = closing.requested() => return false,
                () = offloaded.fetch() => break,
                () = flow.clock.sleep(REPORT_INTERVAL) => {}
            }
            let position = self.content.position();
            flow.client
                .activity
                .record_setback(format!("{position} waits to be fetched again from its broker").into());
        }
        self.try_load()
    }
}
