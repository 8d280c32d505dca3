//! Remembers why recently redriven messages had failed, because a redrive removes the dead letter and resets the key.

use serde::{Deserialize, Serialize};

use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::operator::erase::Redaction;
use crate::operator::{Actor, Operator, Result};
use crate::store::system_tables::{Row, Table};

pub(crate) const LOG: Table<Batch> = Table::new("redriven");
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
pub(crate) struct Batch {
    pub(crate) id: String,
    pub(crate) at: Timestamp,
    pub(crate) actor: Actor,
    pub(crate) messages: Vec<LogEntry>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct LogEntry {
    pub(crate) key: DedupKey,
    failed_at: Option<Timestamp>,
    cause: String,
}

impl LogEntry {
    pub(super) fn new(key: DedupKey, failed_at: Option<Timestamp>, cause: &str) -> Self {
        Self { key, failed_at, cause: cause.chars().take(MAX_CAUSE_CHARS).collect() }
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
