//! Writes the [log](crate::operator::redrive::log) of why redriven messages had failed.
//!
//! The log is only informative, so it is written in batches, and a crash or a store error loses the last batch.

use std::time::Duration;

use crate::clock::Timestamp;
use crate::operator::redrive::log::{Batch, LOG, LogEntry};
use crate::operator::{Actor, Operator};

const MAX_BATCHES: u64 = 100;
/// A batch is written when it reaches this length or age, and when its redrive ends.
const BATCH_LEN: usize = 256;
const BATCH_AGE: Duration = Duration::from_secs(5);

/// Collects the messages that one redrive has enqueued.
pub(super) struct LogWriter {
    batch: Batch,
    due_at: Option<Duration>,
}

impl LogWriter {
    pub(super) const fn new(id: String, at: Timestamp, actor: Actor) -> Self {
        Self { batch: Batch { id, at, actor, messages: Vec::new() }, due_at: None }
    }

    pub(super) fn push(&mut self, entry: LogEntry, now: Duration) {
        self.due_at.get_or_insert(now + BATCH_AGE);
        self.batch.messages.push(entry);
    }

    pub(super) fn is_due(&self, now: Duration) -> bool {
        self.batch.messages.len() >= BATCH_LEN || self.due_at.is_some_and(|at| at <= now)
    }

    pub(super) async fn flush(&mut self, operator: &Operator) {
        if self.due_at.take().is_none() {
            return;
        }
        let write = async {
            // An operator may have forgotten a message while its error waited here.
            let keys = self.batch.messages.iter().map(|entry| &entry.key).collect();
            let mut records = operator.records(keys).await?.into_iter();
            self.batch.messages.retain(|_| records.next().flatten().is_some());
            LOG.append(&operator.store, &self.batch).await?;
            operator.store.trim(LOG.queue(), MAX_BATCHES).await
        };
        if let Err(error) = write.await {
            tracing::warn!(%error, "the earlier errors of redriven messages could not be stored");
        }
        self.batch.messages.clear();
    }
}
