//! Frees the capacity of deliveries that only wait, if their broker can read them again.
//!
//! Only the content is dropped. The [`InFlight`] stays where it is, with its ack, identity, arrival time and wait
//! state, so that order, counters and stall detection are unaffected.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{MaybeDone, maybe_done};

use crate::cancellation::Stop;
use crate::message::delivery::Delivery;
use crate::worker::Shared;
use crate::worker::input::source::Refetch;
use crate::worker::intake::in_flight::InFlight;
use crate::worker::processing::ordering::key_hash;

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

/// What is needed to restore an offloaded delivery.
pub(in crate::worker) struct Offloaded {
    refetch: MaybeDone<Refetch>,
    /// Whether `refetch` was polled, after which the adapter may hold the content again.
    is_requested: bool,
    size: usize,
    key_hash: Option<u64>,
}

impl InFlight {
    pub(in crate::worker) fn can_offload(&self) -> bool {
        self.ack.as_ref().is_some_and(|ack| ack.supports_offload())
    }

    pub(in crate::worker) const fn is_offloaded(&self) -> bool {
        self.offloaded.is_some()
    }

    /// Returns the delivery's [`key_hash`], even while it is offloaded.
    pub(in crate::worker) fn key_hash(&self) -> Option<u64> {
        self.offloaded
            .as_ref()
            .map_or_else(|| key_hash(&self.message.delivery), |offloaded| offloaded.key_hash)
    }

    /// Offers the content to the adapter, and returns whether the delivery is offloaded now.
    pub(in crate::worker) fn offload(&mut self) -> bool {
        if self.offloaded.as_ref().is_some_and(|offloaded| !offloaded.is_requested) {
            return true;
        }
        if self.wait_state.as_ref().is_some_and(|wait_state| wait_state.is_in_outage()) {
            return false;
        }
        let Some(refetch) = self.ack.as_mut().and_then(|ack| ack.offer_offload()) else { return false };
        let key_hash = self.key_hash();
        let size = match &self.offloaded {
            Some(offloaded) => offloaded.size,
            None => {
                let delivery = &mut self.message.delivery;
                let stub = Delivery::new(delivery.position().clone(), None).with_sent_at(delivery.sent_at());
                self.shared.budget.replace(self.budget_index, &stub, true);
                std::mem::replace(delivery, stub).size()
            }
        };
        self.offloaded =
            Some(Box::new(Offloaded { refetch: maybe_done(refetch), is_requested: false, size, key_hash }));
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
        self.offloaded.as_ref().is_some_and(|offloaded| offloaded.is_requested) && !self.try_load()
    }

    /// Requests the content if it is offloaded, and returns whether it is in memory now.
    pub(in crate::worker) fn try_load(&mut self) -> bool {
        let Some(offloaded) = &mut self.offloaded else { return true };
        offloaded.is_requested = true;
        // Without `unconstrained`, a task that has used up its Tokio budget would miss content that has arrived.
        let _ = tokio::task::coop::unconstrained(&mut offloaded.refetch).now_or_never();
        let MaybeDone::Done(Some(delivery)) = &offloaded.refetch else { return false };
        // After a log was truncated, the position can name another message, which must not get this one's identity.
        if (delivery.size(), delivery.sent_at()) != (offloaded.size, self.message.delivery.sent_at()) {
            return false;
        }
        self.shared.budget.replace(self.budget_index, delivery, false);
        self.message.delivery = delivery.clone();
        self.offloaded = None;
        true
    }

    /// Waits until the content is in memory. Returns `false` if the delivery must be dropped instead, because it is
    /// closing or its broker no longer has it. This is cancel safe.
    pub(in crate::worker) async fn load(&mut self) -> bool {
        let Some(offloaded) = &mut self.offloaded else { return true };
        let flow = &self.shared.flow;
        let closing = Stop(&self.assignment.closing, Some(&self.shared.closing));
        offloaded.is_requested = true;
        loop {
            tokio::select! {
                biased;
                () = closing.requested() => return false,
                () = &mut offloaded.refetch => break,
                () = flow.clock.sleep(REPORT_INTERVAL) => {}
            }
            let position = self.message.delivery.position();
            flow.client
                .activity
                .record_setback(format!("{position} waits to be fetched again from its broker").into());
        }
        self.try_load()
    }
}
