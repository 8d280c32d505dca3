//! Who did what, when and why. An action is written down before it is done.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::tables::{AUDIT, table};
use super::{Operator, Result};
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::outcome::cut;
use crate::store::queue::Which;

/// So many entries are kept.
const MOST: u64 = 10_000;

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
        let (Actor { who, why }, shown) = (actor, key.map(tracing::field::display));
        tracing::info!(?who, ?why, action, ?what, key = shown, "an operator acts");
        if self.has_queue() {
            let (actor, action, key) = (actor.clone(), action.to_owned(), key.cloned());
            self.append(AUDIT, &AuditEntry { at: self.now(), actor, action, what, key }).await?;
            self.trim(table(AUDIT), MOST).await?;
        }
        Ok(())
    }

    /// The last `limit` entries, the newest first. The log keeps 10,000.
    ///
    /// # Errors
    /// When the store failed.
    pub async fn audit(&self, limit: usize) -> Result<Vec<AuditEntry>> {
        Ok(self.audit_of(None, limit).await?)
    }

    pub(super) async fn audit_of(
        &self,
        key: Option<&DedupKey>,
        limit: usize,
    ) -> Result<Vec<AuditEntry>, StoreError> {
        let (mut rows, mut last) = (self.rows(table(AUDIT), Which::Dead), VecDeque::new());
        while let Some(row) = rows.next().await? {
            let entry = serde_json::from_slice::<AuditEntry>(&row.body).ok();
            if let Some(entry) = entry.filter(|entry| key.is_none() || entry.key.as_ref() == key) {
                last.push_front(entry);
                last.truncate(limit);
            }
        }
        Ok(last.into())
    }
}
