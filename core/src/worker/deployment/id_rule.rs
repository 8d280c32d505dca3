//! Refuses a scope that finds its message IDs in another way than the rules that `process_state/origins` has recorded.

use std::collections::BTreeSet;

use crate::check::hazard::{Hazard, HazardKind};
use crate::message::identify::IdRule;
use crate::process_state::LocalState;
use crate::process_state::hazards::{CheckError, check_confirmed};
use crate::process_state::origins::StoredFeeds;
use crate::process_state::origins::id_rules::{ID_RULES, UsedRule, describe_change};
use crate::store::timed::TimedStore;

/// Checks the rule of a starting consumer or webhook, and stores it if it is a confirmed change.
pub(super) async fn check(
    store: &TimedStore,
    local: &LocalState,
    scope: &str,
    current: &IdRule,
    is_source: impl Fn(&str) -> bool,
) -> Result<(), CheckError> {
    let rows = ID_RULES.read(store).await?.into_iter().filter_map(|row| row.value);
    let mut known: Vec<_> = rows.filter(|used| used.scope == scope && is_source(&used.source)).collect();
    if known.iter().all(|used| used.rule == *current) {
        return Ok(());
    }
    let feeds = StoredFeeds::read(store).await?;
    known.retain(|used| feeds.has_feed(&used.scope, &used.source));
    let Some(found) = describe_change(&Vec::from_iter(&known), current) else { return Ok(()) };
    let repair = "Restore the previous ID setting, unless no earlier message can arrive again".to_owned();
    let hazard = Hazard { kind: HazardKind::IdRule, name: scope.to_owned(), found, repair };
    check_confirmed(local, &hazard, store.clock.wall()).map_err(CheckError::Hazard)?;
    let sources: BTreeSet<_> = known.into_iter().map(|used| (used.source, used.is_log)).collect();
    for (source, is_log) in sources {
        let confirmed = UsedRule { scope: scope.to_owned(), source, is_log, rule: current.clone() };
        ID_RULES.append(store, &confirmed).await?;
    }
    Ok(())
}
