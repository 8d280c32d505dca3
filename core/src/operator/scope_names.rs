//! Finds the scope that an operator means by a name in a filter.

use super::{Filter, Operator, Period, Result};
use crate::message::id::Scope;
use crate::store::system_tables::queue_scope;

/// Returns the scope that `given` names. A scope with exactly that name takes precedence. Otherwise spaces around the
/// name are ignored, and it may be that of a consumer's queue, or that of a job queue without its prefix.
///
/// # Errors
/// When the store fails.
pub async fn find_scope(operator: &Operator, given: &str) -> Result<String> {
    let trimmed = given.trim();
    if !operator.has_queue() {
        return Ok(trimmed.to_owned());
    }
    let queues = operator.overview().await?.queues;
    let has_queue = |name: &str| queues.iter().any(|queue| queue_scope(&queue.name) == name);
    // Links name their scope exactly, and should not pay for the reads below.
    if has_queue(given) {
        return Ok(given.to_owned());
    }
    let mut known = operator.recent_scopes().await?;
    known.extend(operator.activity(Period::Day).await?.into_iter().map(|activity| activity.scope));
    let archived = operator.groups(&Filter { archived: true, ..Filter::default() }).await?;
    known.extend(archived.iter().filter_map(|group| Scope::stored(&group.scope)));
    let job_queue = format!("jobs:{trimmed}");
    let is_known = |name: &&str| has_queue(name) || known.iter().any(|scope| scope.as_str() == *name);
    let found = [given, trimmed, queue_scope(trimmed), job_queue.as_str()].into_iter().find(is_known);
    Ok(found.unwrap_or(trimmed).to_owned())
}
