//! Finds the audit entries of actions on a message's group.
//!
//! An action can cover a million messages, so its entry names their groups instead of their IDs. A match therefore
//! means that the action may have included the message.

use serde::{Deserialize, Serialize};

use super::{AUDIT_LOG, AuditEntry, AuditRow};
use crate::clock::Timestamp;
use crate::message::id::DedupKey;
use crate::operator::{DeadLetterInfo, KeyHistory, Operator, Result, Selection};
use crate::store::system_tables::is_queue_of;

/// The most groups that one entry names.
const MAX_GROUPS: usize = 100;
/// The most entries that are returned for one message.
const MAX_ACTIONS: usize = 20;

/// The messages that an action on several of them applied to. Its JSON is a stored format.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::operator) struct Covered {
    /// The IDs of groups of dead letters.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    groups: Vec<String>,
    /// The queue whose waiting messages were changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    queue: Option<String>,
}

impl Covered {
    pub(in crate::operator) fn from_selection(selection: &Selection) -> Option<Self> {
        let groups = selection.groups().iter().filter_map(|group| group.id.clone()).take(MAX_GROUPS);
        (selection.len() > 1).then(|| Self { groups: groups.collect(), queue: None })
    }

    pub(in crate::operator) fn from_queue(queue: &str) -> Self {
        Self { groups: Vec::new(), queue: Some(queue.to_owned()) }
    }

    fn may_include(&self, key: &DedupKey, history: &KeyHistory, at: Timestamp) -> bool {
        if let Some(queue) = &self.queue {
            return is_queue_of(queue, key.scope()) && was_retrying(history, at);
        }
        let is_in_group = |dead_letter: &DeadLetterInfo| {
            self.groups.contains(&dead_letter.pattern().group_id(&dead_letter.scope, &dead_letter.reason))
        };
        history.letters.iter().any(|dead_letter| dead_letter.at <= at && is_in_group(dead_letter))
    }
}

/// Returns whether the message has failed, and was unfinished at the time `at`.
fn was_retrying(history: &KeyHistory, at: Timestamp) -> bool {
    let entry = history.stored.as_ref().and_then(|stored| stored.entry.as_ref());
    let has_error = entry.is_some_and(|entry| entry.last_error.is_some());
    let Some(key) = &history.key else {
        // An outbox message has no record.
        return has_error && entry.and_then(|entry| entry.since).is_some_and(|since| since <= at);
    };
    let has_failed = has_error || key.counters.failures > 0 || key.reason.is_some();
    has_failed && key.first_at <= at && key.ended_at.is_none_or(|ended_at| at <= ended_at)
}

/// Returns the actions on several messages that may have included the message with this `history`, newest first.
///
/// # Errors
/// When the store fails.
pub async fn group_actions(
    operator: &Operator,
    key: &DedupKey,
    history: &KeyHistory,
) -> Result<Vec<AuditEntry>> {
    let mut entries = Vec::new();
    for row in AUDIT_LOG.read(&operator.store).await? {
        if let Some(AuditRow { entry, covered: Some(covered), .. }) = row.value
            && covered.may_include(key, history, entry.at)
        {
            entries.push(entry);
        }
    }
    // A redacted entry is at the end of the table.
    entries.sort_by_key(|entry| entry.at);
    Ok(entries.into_iter().rev().take(MAX_ACTIONS).collect())
}
