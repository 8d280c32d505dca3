//! Remembers why recently redriven messages had failed, because a redrive removes the dead letter and resets the key.
//!
//! The log is only informative, so it is written in batches, and a crash or a store error loses the last batch.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::operator::erase::Redaction;
use crate::operator::{Actor, Operator, Result};
use crate::store::system_tables::{Row, Table};

const LOG: Table<Batch> = Table::new("redriven");
const MAX_BATCHES: u64 = 100;
/// A batch is written when it reaches this length or age, and when its redrive ends.
const BATCH_LEN: usize = 256;
const BATCH_AGE: Duration = Duration::from_secs(5);
pub(in crate::operator) const MAX_CAUSE_CHARS: usize = 200;

/// A redrive of one message, returned by [`Operator::past_redrives`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct PastRedrive {
    /// The [ID](super::Redrive::id) of the redrive.
    pub id: String,
    /// When the redrive was requested.
    pub at: Timestamp,
    /// Who requested it, and why.
    #[serde(flatten)]
    pub actor: Actor,
    /// When the message had failed, if that is known.
    pub failed_at: Option<Timestamp>,
    /// The reason and error of that failure, truncated to 200 characters.
    pub cause: String,
}

/// A row of the log. Its JSON is a stored format.
#[derive(Serialize, Deserialize)]
struct Batch {
    id: String,
    at: Timestamp,
    actor: Actor,
    messages: Vec<LogEntry>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct LogEntry {
    key: DedupKey,
    failed_at: Option<Timestamp>,
    cause: String,
}

impl LogEntry {
    pub(super) fn new(key: DedupKey, failed_at: Option<Timestamp>, cause: &str) -> Self {
        Self { key, failed_at, cause: cause.chars().take(MAX_CAUSE_CHARS).collect() }
    }
}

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

impl Operator {
    /// Returns the known redrives of the message `key` and the failures that preceded them, oldest first.
    ///
    /// Up to about 25,000 recently redriven messages are known.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn past_redrives(&self, key: &DedupKey) -> Result<Vec<PastRedrive>> {
        let find = |Batch { id, at, actor, messages }| {
            let LogEntry { failed_at, cause, .. } = messages.into_iter().find(|entry| entry.key == *key)?;
            Some(PastRedrive { id, at, actor, failed_at, cause })
        };
        let mut all: Vec<_> =
            LOG.read(&self.store).await?.into_iter().filter_map(|row| find(row.value?)).collect();
        // A redacted batch is at the end of the table.
        all.sort_by_key(|past| past.at);
        Ok(all)
    }

    /// Removes the entries of erased messages, and redacts the plans of their redrives.
    pub(in crate::operator) async fn redact_redrives(
        &self,
        redaction: &mut Redaction<'_>,
    ) -> Result<(), StoreError> {
        let mut changed = Vec::new();
        let mut affected = Vec::new();
        for Row { number, value, .. } in LOG.read(&self.store).await? {
            let Some(mut batch) = value else { continue };
            let len = batch.messages.len();
            batch.messages.retain(|LogEntry { key, cause, .. }| {
                if redaction.is_in_text(cause) {
                    redaction.keys.insert(key.clone());
                }
                !redaction.covers(key)
            });
            let is_affected = batch.messages.len() < len;
            affected.extend(is_affected.then(|| batch.id.clone()));
            if (redaction.actor(&mut batch.actor) || is_affected) && redaction.count_log_entry() {
                changed.push((number, batch));
            }
        }
        // Only the log connects messages to plans, so it changes last.
        self.redact_plans(redaction, &affected).await?;
        for (number, batch) in changed {
            LOG.replace(&self.store, number, &batch).await?;
        }
        Ok(())
    }
}
