//! Settles a message with several events when the last of them is durable. If any share of its ack is dropped, the
//! message is redelivered, and its finished events are then duplicates.
//!
//! Invariant: A message is settled only when all of its events are durable.
//! Tested by `message_is_settled_only_when_all_its_events_are_durable`.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::flow::disposition::{Later, Settled};
use crate::worker::source::ClaimWatch;
use crate::worker::source::erased::AnyAck;

/// Returns an ack for each of `count` events.
pub(in crate::worker) fn split(ack: Box<dyn AnyAck>, count: usize) -> Vec<Box<dyn AnyAck>> {
    if count == 1 {
        return vec![ack];
    }
    let supports_handover = ack.supports_handover();
    let whole = Arc::new(Mutex::new(Whole { ack: Some(ack), unsettled: count }));
    (0..count).map(|_| Box::new(Share { whole: Arc::clone(&whole), supports_handover }) as _).collect()
}

struct Whole {
    ack: Option<Box<dyn AnyAck>>,
    unsettled: usize,
}

/// It refuses whatever would affect the other events too: requeueing, offloading and watching a claim.
struct Share {
    whole: Arc<Mutex<Whole>>,
    supports_handover: bool,
}

impl Share {
    /// Returns the broker's ack if this is the last share.
    fn finish(self) -> Option<Box<dyn AnyAck>> {
        let mut whole = self.whole.lock().unwrap_or_else(PoisonError::into_inner);
        whole.unsettled -= 1;
        if whole.unsettled == 0 { whole.ack.take() } else { None }
    }
}

impl AnyAck for Share {
    fn settle(self: Box<Self>, settled: &Settled) {
        if let Some(ack) = self.finish() {
            ack.settle(settled);
        }
    }

    fn settle_stored(self: Box<Self>) {
        if let Some(ack) = self.finish() {
            ack.settle_stored();
        }
    }

    fn supports_handover(&self) -> bool {
        self.supports_handover
    }

    fn requeue(&mut self, _reason: Later, _delay: Duration) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(false))
    }

    fn offer_claim(&mut self, _claim: &ClaimWatch) -> bool {
        false
    }
}
