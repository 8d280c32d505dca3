//! An upper bound of the server's time. It limits the age of a transaction, whose type has no field for its start.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use einmal::Timestamp;
use tokio::time::Instant;

/// The time that the server last reported, and the moment at which that request was sent.
#[derive(Debug, Default)]
pub(super) struct ServerClock(Mutex<Option<(Timestamp, Instant)>>);

impl ServerClock {
    pub(super) fn record(&self, reported: Timestamp, sent_at: Instant) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some((reported, sent_at));
    }

    /// Returns the most time that can have passed since the server reported `earlier`.
    pub(super) fn max_time_since(&self, earlier: Timestamp) -> Duration {
        let last = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        last.map_or(Duration::MAX, |(reported, sent_at)| reported.after(sent_at.elapsed()).since(earlier))
    }
}
