//! Who did what, when and why. An action is written down before it is done.

use serde::{Deserialize, Serialize};

use crate::store::system_tables::Table;
use super::{Operator, Result};
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::outcome::cut;

/// So many entries are kept.
const MAX_ENTRIES: u64 = 10_000;

const AUDIT_LOG: Table<AuditEntry> = Table::new("audit");

/// Returns "1 dead letter", "2 dead letters" and so on.
pub(super) fn count_dead_letters(count: usize) -> String {
    format!("{count} dead letter{}", if count == 1 { "" } else { "s" })
}

/// Who asks for a change, and why.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Actor {
    /// As they say themselves, or the page's log-in does.
    pub who: String,
    /// Can be empty.
    pub why: String,
}

impl Actor {
    /// Each is cut to 512 bytes.
    pub fn new(who: impl Into<String>, why: impl Into<String>) -> Self {
        Self { who: cut(who.into()), why: cut(why.into()) }
    }
}

/// A line of the audit log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AuditEntry {
    /// When, by the clock of who asked.
    pub at: Timestamp,
    /// Who, and why.
    #[serde(flatten)]
    pub actor: Actor,
    /// A word, such as `redrive` or `forget`.
    pub action: String,
    /// More of it, in words.
    pub what: String,
    /// The message, where it was one.
    pub key: Option<DedupKey>,
}

impl Operator {
    /// Writes to the audit log, and to the process's log. For tools' own actions, such as a look at a payload.
    ///
    /// # Errors
    /// When the store failed.
    pub async fn record(
        &self,
        actor: &Actor,
        action: &str,
        what: String,
        key: Option<&DedupKey>,
    ) -> Result<()> {
        Ok(self.append_audit(actor, action, what, key).await?)
    }

    pub(super) async fn append_audit(
        &self,
        actor: &Actor,
        action: &str,
        what: String,
        key: Option<&DedupKey>,
    ) -> Result<(), StoreError> {
        let (Actor { who, why }, shown) = (actor, key.map(tracing::field::display));
        tracing::info!(?who, ?why, action, ?what, key = shown, "an operator acts");
        if self.has_queue() {
            let (actor, action, key) = (actor.clone(), action.to_owned(), key.cloned());
            AUDIT_LOG.append(&self.store, &AuditEntry { at: self.now(), actor, action, what, key }).await?;
            self.store.trim(AUDIT_LOG.queue(), MAX_ENTRIES).await?;
        }
        Ok(())
    }

    /// The last `limit` entries, the newest first. The log keeps 10,000.
    ///
    /// # Errors
    /// When the store failed.
    pub async fn audit(&self, limit: usize) -> Result<Vec<AuditEntry>> {
        Ok(self.audit_for(None, limit).await?)
    }

    pub(super) async fn audit_for(
        &self,
        key: Option<&DedupKey>,
        limit: usize,
    ) -> Result<Vec<AuditEntry>, StoreError> {
        let newest_first = AUDIT_LOG.read(&self.store).await?.into_iter().rev().filter_map(|row| row.value);
        Ok(newest_first.filter(|entry| key.is_none() || entry.key.as_ref() == key).take(limit).collect())
    }
}
