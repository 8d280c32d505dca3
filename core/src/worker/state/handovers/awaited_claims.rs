//! The claims that keep a message near its delivery limit from moving into the store, together with its followers.
//!
//! Until such a claim has ended, each further delivery only brings those messages closer to their limit.
//!
//! Invariant: A worker does not use up the deliveries of messages that wait for another replica's handler.
//! Tested by `next_reader_waits_for_the_handler_of_the_previous_one`.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::claim::Phase;
use crate::clock::Timestamp;
use crate::flow::Flow;
use crate::message::id::DedupKey;

/// Only [`AwaitedClaims::is_any_live`] removes keys, and not every adapter calls it.
const MAX_KEYS: usize = 1024;

/// The latest renewal of a claim that this worker has seen.
#[derive(Clone, Copy)]
struct Renewal {
    lease_until: Timestamp,
    seen_at: Duration,
}

#[derive(Default)]
pub(in crate::worker) struct AwaitedClaims(Mutex<HashMap<DedupKey, Option<Renewal>>>);

impl AwaitedClaims {
    fn lock(&self) -> MutexGuard<'_, HashMap<DedupKey, Option<Renewal>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(in crate::worker) fn record(&self, key: &DedupKey) {
        let mut claims = self.lock();
        if claims.len() < MAX_KEYS {
            claims.entry(key.clone()).or_default();
        }
    }

    /// Forgets the claims that have ended, and returns whether any is left.
    pub(in crate::worker) async fn is_any_live(&self, flow: &Flow) -> bool {
        let claims = self.lock().clone();
        for (key, previous) in claims {
            let phase = match flow.client.get(&key).await {
                Ok(record) => record.map(|record| record.phase),
                Err(error) if error.is_retryable() => return true,
                Err(_) => None,
            };
            let Some(Phase::InProgress { lease_until, .. }) = phase else {
                self.lock().remove(&key);
                continue;
            };
            let now = flow.clock.monotonic();
            let unchanged = previous.filter(|renewal| renewal.lease_until == lease_until);
            let renewal = unchanged.unwrap_or(Renewal { lease_until, seen_at: now });
            // The lease ends by the store's clock, so only the lack of renewals shows that its owner is gone.
            if now.saturating_sub(renewal.seen_at) > flow.policy.rules().lease {
                self.lock().remove(&key);
            } else {
                self.lock().insert(key, Some(renewal));
            }
        }
        !self.lock().is_empty()
    }
}
