//! The operator's view of webhooks in `wait` mode and of HTTP routes, whose handlers run without a worker.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::erase::Redaction;
use super::grouping::Pattern;
use super::workers::{HOST, MAX_REPORT_AGE};
use super::{Obstacle, Operator, Result, WorkerStatus, stopped};
use crate::flow::Flow;
use crate::idempotent::Idempotent;
use crate::idempotent::erased::ErasedIdempotent;
use crate::message::id::Scope;
use crate::process_state::endpoints::{Endpoint, EndpointReport, REPORTS};

/// Reports the failures of a webhook in `wait` mode, in the same health cell as its unusable messages.
pub fn monitor_webhook(idempotent: &ErasedIdempotent) {
    let flow = &idempotent.flow;
    flow.origins.register(&flow.identifier.scope);
    flow.reports
        .endpoint
        .get_or_init(|| register(flow, flow.identifier.scope.clone(), "webhook in wait mode", false));
}

/// Returns the endpoint in which a layer records its runs. `queue` is that of its long-running operations, if any.
#[must_use]
pub fn monitor_routes<S>(idempotent: &Idempotent<S>, queue: Option<&str>) -> Arc<Endpoint> {
    let flow = &idempotent.flow;
    match queue.and_then(Scope::stored) {
        Some(scope) => register(flow, scope, "long-running operations", true),
        None => register(flow, flow.identifier.scope.clone(), "idempotent routes", false),
    }
}

fn register(flow: &Flow, scope: Scope, kind: &str, obeys_pause: bool) -> Arc<Endpoint> {
    let identity = EndpointReport {
        scope,
        kind: kind.to_owned(),
        host: HOST.clone(),
        pid: std::process::id(),
        obeys_pause,
        done: 0,
        failed_attempts: 0,
        issues: Vec::new(),
    };
    let store = Arc::clone(&flow.client.store);
    let health = flow.reports.unusable.health().clone();
    Endpoint::register(identity, store, health, |error| Pattern::new(error).group)
}

/// Returns the webhooks in `wait` mode and the HTTP routes, sorted by scope.
#[must_use]
pub fn endpoints_of(status: &WorkerStatus) -> &[EndpointReport] {
    &status.endpoints
}

/// Returns the endpoints that keep running the handlers of `scope` while it is [paused](Operator::pause).
pub fn ignoring_pause<'a>(
    status: &'a WorkerStatus,
    scope: &'a Scope,
) -> impl Iterator<Item = &'a EndpointReport> {
    // The queue of long-running operations has the same prefix as the callers of routes.
    let may_be_caller = status.reports.iter().all(|report| report.scope != *scope);
    status.endpoints.iter().filter(move |endpoint| {
        let name = endpoint.scope.as_str();
        let is_caller = may_be_caller && name.ends_with(':') && scope.as_str().starts_with(name);
        !endpoint.obeys_pause && (endpoint.scope == *scope || is_caller)
    })
}

/// Returns whether nothing that is known to run has `scope`, as when it names an outbox destination.
#[must_use]
pub fn stops_nothing(status: &WorkerStatus, scope: &Scope) -> bool {
    let has_worker = status.reports.iter().any(|report| report.scope == *scope);
    let has_endpoint = status.endpoints.iter().any(|endpoint| endpoint.scope == *scope);
    status.is_live && !has_worker && !has_endpoint && ignoring_pause(status, scope).next().is_none()
}

impl Operator {
    /// Returns the current reports, sorted by scope, without requesting any.
    pub(super) async fn endpoint_reports(&self) -> Result<Vec<EndpointReport>> {
        let rows = REPORTS.read(&self.store).await?;
        // If this user may not remove rows, the next process that reports does so.
        let _ = REPORTS.remove_expired(&self.store, &rows, MAX_REPORT_AGE).await;
        let current = rows.into_iter().filter(|row| row.age < MAX_REPORT_AGE).filter_map(|row| row.value);
        let last: BTreeMap<_, _> = current.map(|report| (report.process, report.endpoints)).collect();
        let mut endpoints: Vec<_> = last.into_values().flatten().collect();
        endpoints.sort_by(|a, b| a.scope.cmp(&b.scope));
        Ok(endpoints)
    }

    /// Removes the old reports that mention erased data, and finds the processes that still have it in memory.
    pub(super) async fn redact_endpoints(&self, redaction: &mut Redaction<'_>) -> Result<()> {
        for row in REPORTS.read(&self.store).await? {
            let mentions =
                |endpoint: &&EndpointReport| endpoint.issues.iter().any(|text| redaction.is_in_text(text));
            let found = row.value.iter().flat_map(|report| &report.endpoints).find(mentions);
            let Some(EndpointReport { kind, host, pid, .. }) = found else { continue };
            if row.age < MAX_REPORT_AGE {
                let holder = if kind == stopped::KIND { stopped::KIND } else { "HTTP endpoint" };
                redaction.leave(format!("{holder} in {host}:{pid}"), Obstacle::Worker);
            } else if redaction.count_log_entry() {
                REPORTS.remove(&self.store, &[row.number]).await?;
            }
        }
        Ok(())
    }
}
