//! Reports how full a queue of jobs is, as a gauge and with a warning at half of its limit.
//!
//! This is deliberately not a health issue: a server that is taken out of service would accept no work at all.

use std::sync::atomic::{AtomicBool, Ordering};

use super::Bound;
use crate::names;
use crate::store::queue::QueueName;

/// The fill ratio at which the warning is logged.
const WARN_AT: f64 = 0.5;
/// Once the ratio has fallen below this value, the warning can be logged again.
const RECOVERED_AT: f64 = 0.4;

#[derive(Debug)]
pub(crate) struct FillLevel {
    limit: Bound,
    has_warned: AtomicBool,
}

impl FillLevel {
    pub(crate) const fn new(limit: Bound) -> Self {
        Self { limit, has_warned: AtomicBool::new(false) }
    }

    #[allow(clippy::cast_precision_loss, reason = "it is a ratio")]
    pub(crate) fn update(&self, queue: &QueueName, (waiting, bytes): (u64, u64)) {
        let filled =
            (waiting as f64 / self.limit.messages as f64).max(bytes as f64 / self.limit.bytes as f64);
        metrics::gauge!(names::QUEUE_FILLED, "destination" => queue.label()).set(filled);
        if filled < RECOVERED_AT {
            self.has_warned.store(false, Ordering::Relaxed);
        } else if filled >= WARN_AT && !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                queue = queue.as_str(),
                waiting,
                bytes,
                bound = ?self.limit,
                "the queue is at least half full, and will refuse work when it is full: run more handlers, or raise its `bound`"
            );
        }
    }
}
