//! The consumers that have stopped at a hazard, in a process that is still running.
//!
//! Such a consumer has no loop any more, so the store's maintenance reports it as one of the process's
//! [endpoints](crate::process_state::endpoints). No version counts an endpoint as a worker, and the command of 0.3.0
//! shows its reason too.
//!
//! Invariant: A stopped consumer is reported, but not as a running worker.
//! Tested by `stopped_consumer_is_reported_until_its_scope_runs_again`.

use serde::Serialize;

use super::WorkerStatus;
use super::workers::HOST;
use crate::flow::Flow;
use crate::message::id::Scope;
use crate::process_state::endpoints::EndpointReport;

/// The `kind` of its [`EndpointReport`]. This is a stored format.
pub(super) const KIND: &str = "stopped consumer";

/// A consumer that has stopped before it lost messages or ran them again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct StoppedConsumer {
    /// Its scope.
    pub scope: Scope,
    /// The host name.
    pub host: String,
    /// The process ID on that host.
    pub pid: u32,
    /// What it has found, and how to repair or confirm that.
    pub reason: String,
}

impl From<EndpointReport> for StoppedConsumer {
    fn from(EndpointReport { scope, host, pid, issues, .. }: EndpointReport) -> Self {
        Self { scope, host, pid, reason: issues.join("; ") }
    }
}

/// Reports the consumer of `flow` as stopped, until this process builds another worker of its scope.
pub(crate) fn report_stopped(flow: &Flow, reason: &str) {
    flow.client.store.local().add_stopped_consumer(EndpointReport {
        scope: flow.identifier.scope.clone(),
        kind: KIND.to_owned(),
        host: HOST.clone(),
        pid: std::process::id(),
        // Otherwise 0.3.0 would say that its handlers keep running during a pause.
        obeys_pause: true,
        done: 0,
        failed_attempts: 0,
        issues: vec![reason.to_owned()],
    });
}

/// Returns the stopped consumers, sorted by scope.
#[must_use]
pub fn stopped_consumers(status: &WorkerStatus) -> &[StoppedConsumer] {
    &status.stopped
}
