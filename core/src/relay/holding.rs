//! Stores the dead letters that [hold their keys](crate::operator::queues::outbox_holds).
//!
//! A dead letter is stored before its entry becomes a placeholder, because a placeholder without one is removed. After
//! a crash in between, the message is tried again, and can then have a duplicate dead letter.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;

use super::{RelayContext, Target};
use crate::error::StoreError;
use crate::operator::queues::outbox_holds::{hold_key, holding_dead_letter};
use crate::store::LocalState;
use crate::store::queue::{Entry, History, Taken, Verdict};

const MAX_CONCURRENT_WRITES: usize = 16;

/// Returns whether the new dead letters of `target` hold their keys.
pub(super) fn is_enabled(context: &RelayContext, target: &Target) -> bool {
    target.policy.dead_letter_holds_key
        && target.max_per_address.is_none()
        && !context.store.local_state().is_some_and(LocalState::is_unattended)
}

/// The dead letters that must be stored before the next verdicts, each with its reason and history.
#[derive(Default)]
pub(super) struct PendingDeadLetters(Mutex<Vec<(Entry, String, History)>>);

impl PendingDeadLetters {
    fn lock(&self) -> MutexGuard<'_, Vec<(Entry, String, History)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn clear(&self) {
        self.lock().clear();
    }

    /// Replaces a `verdict` that dead-letters `taken` with one that holds its key, if it should hold it.
    pub(super) fn intercept(
        &self,
        context: &RelayContext,
        target: &Target,
        taken: &Taken,
        verdict: Verdict,
    ) -> Verdict {
        match verdict {
            Verdict::Bury { reason, history } if is_enabled(context, target) => {
                let Some(entry) = holding_dead_letter(&target.queue, taken) else {
                    return Verdict::Bury { reason, history };
                };
                self.lock().push((entry, reason, history));
                hold_key()
            }
            verdict => verdict,
        }
    }

    /// Stores the dead letters. After an error, those that may not be stored remain pending.
    pub(super) async fn store(&self, context: &RelayContext, limit: Duration) -> Result<(), StoreError> {
        let queue = context.queue()?;
        loop {
            let batch: Vec<_> = {
                let mut pending = self.lock();
                let count = pending.len().min(MAX_CONCURRENT_WRITES);
                pending.drain(..count).collect()
            };
            if batch.is_empty() {
                return Ok(());
            }
            let writes = batch.into_iter().map(|dead_letter| async move {
                let (entry, reason, history) = dead_letter.clone();
                let result = context.call(limit, queue.bury(entry, reason, history)).await;
                result.inspect_err(|_| self.lock().push(dead_letter))
            });
            join_all(writes).await.into_iter().collect::<Result<(), _>>()?;
        }
    }
}
