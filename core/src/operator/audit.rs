//! The audit log, which records who did what, when and why. An action is logged before it is carried out.

pub(crate) mod groups;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use self::groups::Covered;
use super::erase::Redaction;
use super::{Operator, Result};
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::outcome::truncate_reason;
use crate::store::system_tables::{Row, Table};

/// The number of entries that are retained.
const MAX_ENTRIES: u64 = 10_000;

const AUDIT_LOG: Table<AuditRow> = Table::new("audit");

/// A row of the log. Its JSON is a stored format.
#[derive(Serialize, Deserialize)]
struct AuditRow {
    #[serde(flatten)]
    entry: AuditEntry,
    /// The number that a redacted entry had at first, which preserves its position.
    #[serde(skip_serializing_if = "Option::is_none")]
    replaces: Option<u64>,
    /// Present if the action concerned several messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    covered: Option<Covered>,
}

/// Returns "1 dead letter", "2 dead letters" and so on.
pub(super) fn count_dead_letters(count: usize) -> String {
    format!("{count} dead letter{}", if count == 1 { "" } else { "s" })
}

/// The person or program that requests a change, and their reason.
///
/// # Examples
///
/// ```
/// use einmal::MemoryStore;
/// use einmal::operator::{Actor, Operator};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let operator = Operator::new(MemoryStore::default());
/// let actor = Actor::new("ada", "the customer cancelled the order");
/// operator.record(&actor, "refund", "order 4711".into(), None).await?;
/// assert_eq!(operator.audit(10).await?[0].actor.who, "ada");
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Actor {
    /// The name that the person gave, or the user who is logged in to the web page.
    pub who: String,
    /// The reason, which can be empty.
    pub why: String,
}

impl Actor {
    /// Creates an actor. Both texts are truncated to 512 bytes.
    pub fn new(who: impl Into<String>, why: impl Into<String>) -> Self {
        Self { who: truncate_reason(who.into()), why: truncate_reason(why.into()) }
    }
}

/// An entry in the audit log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AuditEntry {
    /// The time of the action, by the clock of the machine that requested it.
    pub at: Timestamp,
    /// Who requested the action, and why.
    #[serde(flatten)]
    pub actor: Actor,
    /// The name of the action, such as `redrive` or `forget`.
    pub action: String,
    /// A description of the action.
    pub what: String,
    /// The key, if the action concerned a single message.
    pub key: Option<DedupKey>,
}

impl Operator {
    /// Writes an entry to the audit log and to the process's log. Tools use it for their own actions, such as viewing
    /// a payload.
    ///
    /// # Errors
    /// When the store fails.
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
        self.append_audit_covering(actor, action, what, key, None).await
    }

    /// Also stores which messages the action `covered`, so that their histories can show it.
    pub(super) async fn append_audit_covering(
        &self,
        actor: &Actor,
        action: &str,
        what: String,
        key: Option<&DedupKey>,
        covered: Option<Covered>,
    ) -> Result<(), StoreError> {
        let Actor { who, why } = actor;
        let shown = key.map(tracing::field::display);
        tracing::info!(?who, ?why, action, ?what, key = shown, "operator action");
        if self.has_queue() {
            let actor = actor.clone();
            let action = action.to_owned();
            let key = key.cloned();
            let entry = AuditEntry { at: self.now(), actor, action, what, key };
            AUDIT_LOG.append(&self.store, &AuditRow { entry, replaces: None, covered }).await?;
            self.store.trim(AUDIT_LOG.queue(), MAX_ENTRIES).await?;
        }
        Ok(())
    }

    /// Returns the last `limit` entries, newest first. The log retains 10,000.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn audit(&self, limit: usize) -> Result<Vec<AuditEntry>> {
        Ok(self.audit_for(None, limit).await?)
    }

    pub(super) async fn audit_for(
        &self,
        key: Option<&DedupKey>,
        limit: usize,
    ) -> Result<Vec<AuditEntry>, StoreError> {
        let by_position = |row: Row<AuditRow>| {
            row.value.map(|stored| (stored.replaces.unwrap_or(row.number), stored.entry))
        };
        let mut entries = BTreeMap::new();
        entries.extend(AUDIT_LOG.read(&self.store).await?.into_iter().filter_map(by_position));
        let newest_first = entries.into_values().rev();
        Ok(newest_first.filter(|entry| key.is_none() || entry.key.as_ref() == key).take(limit).collect())
    }

    pub(super) async fn redact_audit(&self, redaction: &mut Redaction<'_>) -> Result<(), StoreError> {
        for Row { number, value, .. } in AUDIT_LOG.read(&self.store).await? {
            let Some(AuditRow { mut entry, replaces, covered }) = value else { continue };
            let is_about_erased = entry.key.as_ref().is_some_and(|key| redaction.covers(key));
            let is_changed = redaction.description(&mut entry.what, is_about_erased)
                | redaction.actor(&mut entry.actor)
                | entry.key.take_if(|key| redaction.is_in_key(key)).is_some();
            if is_changed && redaction.count_log_entry() {
                AUDIT_LOG
                    .replace(
                        &self.store,
                        number,
                        &AuditRow { entry, replaces: replaces.or(Some(number)), covered },
                    )
                    .await?;
            }
        }
        Ok(())
    }
}
