//! The attempt IDs of receives from a FIFO queue.
//!
//! If a response is lost, its messages block their groups for one visibility timeout. SQS returns them again to a
//! receive with the same `ReceiveRequestAttemptId`.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::claim::Token;
use einmal::{Clock, SystemClock};

/// How long SQS remembers an ID.
const MAX_LIFETIME: Duration = Duration::from_secs(300);

/// The IDs that have had no response, each with the time of its first use. A receive in flight holds a clone of its ID,
/// so there are no more IDs than concurrent receives.
#[derive(Default)]
pub(super) struct Attempts(Mutex<Vec<(Arc<str>, Duration)>>);

impl Attempts {
    fn ids(&self) -> MutexGuard<'_, Vec<(Arc<str>, Duration)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the ID of a receive that failed or was dropped within `lifetime` of its start, or else a new ID.
    pub(super) fn begin(&self, lifetime: Duration) -> Arc<str> {
        let mut ids = self.ids();
        let now = SystemClock.monotonic();
        ids.retain(|(_, at)| now < *at + lifetime.min(MAX_LIFETIME));
        if let Some((id, _)) = ids.iter().find(|(id, _)| Arc::strong_count(id) == 1) {
            return Arc::clone(id);
        }
        let id: Arc<str> = format!("{:032x}", u128::from_be_bytes(*Token::random().as_bytes())).into();
        ids.push((Arc::clone(&id), now));
        id
    }

    /// Records that SQS has responded.
    pub(super) fn finish(&self, id: &str) {
        self.ids().retain(|(other, _)| **other != *id);
    }
}
