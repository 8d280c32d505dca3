//! Detects that a scope finds the IDs of a source in another way than before, so that a resent message has a new ID.
//!
//! The rules have a table of their own, because workers delete the rows of feeds that they read as equal.

use serde::{Deserialize, Serialize};

use super::Registry;
use super::feed::Feed;
use super::table::read_live;
use crate::check::{Finding, log_finding};
use crate::error::StoreError;
use crate::message::identify::IdRule;
use crate::store::system_tables::Table;
use crate::store::timed::TimedStore;

const ID_RULES: Table<UsedRule> = Table::new("id-rules");

/// The rule that a scope uses for one source. It is stored as JSON, so its field names must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UsedRule {
    scope: String,
    source: String,
    /// Distinguishes a topic from a queue of the same name.
    is_log: bool,
    rule: IdRule,
}

impl UsedRule {
    pub(super) fn new(feed: &Feed, rule: IdRule) -> Self {
        Self { scope: feed.scope.clone(), source: feed.source.clone(), is_log: feed.is_log, rule }
    }

    fn key(&self) -> (&str, &str, bool) {
        (&self.scope, &self.source, self.is_log)
    }

    /// Warns if the stored rule is different, and replaces it. The feed must have been written already.
    pub(super) async fn record(&self, store: &TimedStore, registry: &Registry) -> Result<(), StoreError> {
        let rows = ID_RULES.read(store).await?;
        let previous =
            rows.iter().filter_map(|row| row.value.as_ref()).rfind(|used| used.key() == self.key());
        if previous == Some(self) {
            return Ok(());
        }
        previous.into_iter().for_each(|previous| previous.warn_if_changed(&self.rule, registry));
        ID_RULES.append(store, self).await?;
        let feeds = read_live(store).await?;
        let has_feed =
            |used: &Self| feeds.iter().any(|feed| feed.scope == used.scope && feed.source == used.source);
        let is_obsolete = |used: &Self| used.key() == self.key() || !has_feed(used);
        let obsolete = rows.iter().filter(|row| row.value.as_ref().is_some_and(is_obsolete));
        ID_RULES.remove(store, &Vec::from_iter(obsolete.map(|row| row.number))).await
    }

    fn warn_if_changed(&self, current: &IdRule, registry: &Registry) {
        let Self { scope, rule, .. } = self;
        let found = format!(
            "the scope {scope:?} took its message IDs from {rule}, and now takes them from {current}. Unless both give \
             the same ID, a message that was handled before runs again if it is redelivered or resent"
        );
        if current.changes_ids_of(rule) && registry.is_new_warning(&found) {
            let fix =
                "restore the previous ID setting, or make sure that no earlier message can arrive again";
            log_finding!(Finding::warning("message IDs", found, fix), source = self.source);
        }
    }
}

/// Gives the warning before the first message, while it can still prevent the harm. It changes nothing.
pub(super) async fn warn_at_start(
    store: &TimedStore,
    registry: &Registry,
    current: &IdRule,
    is_consumed: impl Fn(&str, &str) -> bool,
) {
    let rows = ID_RULES.read(store).await.unwrap_or_default().into_iter().filter_map(|row| row.value);
    let rules: Vec<_> = rows.filter(|used| is_consumed(&used.scope, &used.source)).collect();
    // Some of them can belong to another consumer of the scope, whose source has the same name.
    if rules.iter().all(|used| current.changes_ids_of(&used.rule)) {
        rules.iter().for_each(|used| used.warn_if_changed(current, registry));
    }
}
