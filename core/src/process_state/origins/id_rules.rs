//! Detects that a scope finds the IDs of a source in another way than before, so that a resent message has a new ID.
//!
//! A rule is recorded once it has found an ID, or when an operator has confirmed it. Earlier rules stay for as long as
//! their source has IDs in the store, so that a replica of the previous version can restart.
//!
//! The rules have a table of their own, because workers delete the rows of feeds that they read as equal.

use serde::{Deserialize, Serialize};

use super::feed::Feed;
use super::{Registry, StoredFeeds};
use crate::check::{Finding, log_finding};
use crate::error::StoreError;
use crate::message::identify::IdRule;
use crate::store::system_tables::Table;
use crate::store::timed::TimedStore;

pub(crate) const ID_RULES: Table<UsedRule> = Table::new("id-rules");

/// The rule that a scope uses for one source. It is stored as JSON, so its field names must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UsedRule {
    pub(crate) scope: String,
    pub(crate) source: String,
    /// Distinguishes a topic from a queue of the same name.
    pub(crate) is_log: bool,
    pub(crate) rule: IdRule,
}

impl UsedRule {
    pub(super) fn new(feed: &Feed, rule: IdRule) -> Self {
        Self { scope: feed.scope.clone(), source: feed.source.clone(), is_log: feed.is_log, rule }
    }

    fn key(&self) -> (&str, &str, bool) {
        (&self.scope, &self.source, self.is_log)
    }

    /// Stores this rule, and warns if it is a change that no start check has stopped. The feed must have been written.
    pub(super) async fn record(&self, store: &TimedStore, registry: &Registry) -> Result<(), StoreError> {
        let rows = ID_RULES.read(store).await?;
        let known = rows.iter().filter_map(|row| row.value.as_ref());
        let known: Vec<_> = known.filter(|used| used.key() == self.key()).collect();
        if known.contains(&self) {
            return Ok(());
        }
        if let Some(found) =
            describe_change(&known, &self.rule).filter(|found| registry.is_new_warning(found))
        {
            let fix =
                "restore the previous ID setting, or make sure that no earlier message can arrive again";
            log_finding!(Finding::warning("message IDs", found, fix), source = self.source);
        }
        ID_RULES.append(store, self).await?;
        let feeds = StoredFeeds::read(store).await?;
        let is_obsolete = |used: &Self| !feeds.has_feed(&used.scope, &used.source);
        let obsolete = rows.iter().filter(|row| row.value.as_ref().is_some_and(is_obsolete));
        ID_RULES.remove(store, &Vec::from_iter(obsolete.map(|row| row.number))).await
    }
}

/// Returns `None` if `current` gives the same IDs as any of the `known` rules.
pub(crate) fn describe_change(known: &[&UsedRule], current: &IdRule) -> Option<String> {
    let is_change = known.iter().all(|used| current.changes_ids_of(&used.rule));
    let UsedRule { scope, rule, .. } = known.last().filter(|_| is_change)?;
    Some(format!(
        "the scope {scope:?} took its message IDs from {rule}, and now takes them from {current}. Unless both give the \
         same ID, a message that was handled before runs again if it is redelivered or resent"
    ))
}
