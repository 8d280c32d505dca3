//! Accepts the name of a consumer's queue, `consumer:NAME`, in place of its scope.

use std::collections::BTreeSet;

use anyhow::Result;
use einmal::__private::find_scope;
use einmal::operator::{Filter, Operator, Period};
use einmal::store::RecordQuery;
use einmal::{DedupKey, Scope};

use crate::text::queue_scope;

/// Returns the scopes that have a queue or dead letters, or that processed messages during the last day.
async fn active(operator: &Operator) -> Result<BTreeSet<Scope>> {
    let queues = operator.overview().await?.queues;
    let activity = operator.activity(Period::Day).await?;
    let with_queue = queues.iter().filter_map(|queue| Scope::stored(queue_scope(&queue.name)));
    Ok(with_queue.chain(activity.into_iter().map(|activity| activity.scope)).collect())
}

/// Returns the active scopes, and the retired ones that may still have IDs.
pub(crate) async fn known(operator: &Operator) -> Result<BTreeSet<Scope>> {
    let mut known = active(operator).await?;
    known.extend(operator.recent_scopes().await?);
    Ok(known)
}

/// Returns the scopes that workers have registered, and those of a sample of the records.
pub(crate) async fn with_records(operator: &Operator) -> Result<BTreeSet<Scope>> {
    let sample = operator.keys(RecordQuery { limit: 1_000, ..RecordQuery::default() }).await?;
    let mut scopes = if operator.has_queue() { operator.recent_scopes().await? } else { BTreeSet::new() };
    scopes.extend(sample.keys.iter().map(|key| key.key.scope().clone()));
    Ok(scopes)
}

/// Returns false if the store is known to serve only jobs, webhooks, HTTP routes and the outbox.
pub(crate) async fn may_have_broker(operator: &Operator) -> Result<bool> {
    const BROKERLESS: [&str; 4] = ["jobs:", "webhook:", "http:", "outbox:"];
    let scopes = with_records(operator).await?;
    let is_brokerless = |scope: &Scope| BROKERLESS.iter().any(|prefix| scope.as_str().starts_with(prefix));
    Ok(scopes.is_empty() || !scopes.iter().all(is_brokerless))
}

/// Returns the scope that `given` refers to. A scope's own name can start with `consumer:` too, and takes precedence.
pub(crate) async fn resolve(operator: &Operator, given: Scope) -> Result<Scope> {
    let Some(short) = Scope::stored(queue_scope(given.as_str())).filter(|short| *short != given) else {
        return Ok(given);
    };
    let mut known = known(operator).await?;
    known.extend(operator.pauses().await?.into_iter().map(|pause| pause.scope));
    let archived = operator.groups(&Filter { archived: true, ..Filter::default() }).await?;
    known.extend(archived.iter().filter_map(|group| Scope::stored(&group.scope)));
    Ok(if known.contains(&short) && !known.contains(&given) { short } else { given })
}

/// Works like [`resolve`], and also trims the name and finds a job queue without its prefix. Only listings use this,
/// so that a script never changes a job queue that has the name of an idle destination.
pub(crate) async fn resolve_for_listing(operator: &Operator, given: Scope) -> Result<Scope> {
    let found = find_scope(operator, given.as_str()).await?;
    Ok(Scope::stored(&found).unwrap_or(given))
}

pub(crate) async fn resolve_key(operator: &Operator, key: DedupKey) -> Result<DedupKey> {
    let scope = resolve(operator, key.scope().clone()).await?;
    let is_literal = scope == *key.scope() || operator.key(&key).await?.is_some();
    Ok(if is_literal { key } else { DedupKey::new(scope, key.id().clone()) })
}

pub(crate) async fn resolve_filter(operator: &Operator, mut filter: Filter) -> Result<Filter> {
    if let Some(given) = filter.scope.as_deref().and_then(Scope::stored) {
        filter.scope = Some(resolve(operator, given).await?.as_str().to_owned());
    }
    Ok(filter)
}
