//! Combines the health of all parts of a service.
//!
//! Invariant: Once its consumers have been ready, no outage of a broker takes a service out of its load balancer.
//! Tested by `broker_outage_fails_only_the_readiness_of_a_service_without_routes`.

use std::sync::atomic::{AtomicBool, Ordering};

use einmal::__private::{IssueKind, QueueIssueKind};
use einmal::worker::{Health, HealthCell};
use tokio_util::sync::CancellationToken;

use super::wiring::{STORE, Wiring};

/// The issues of a worker that come from its store or pool, or from its start.
const ALWAYS_COUNTED: [IssueKind; 5] = [
    IssueKind::Store,
    IssueKind::StoreWrites,
    IssueKind::ConnectionPool,
    IssueKind::StartCheck,
    IssueKind::Rebuild,
];
/// The issues of a job worker or relay that come from its store.
const ALWAYS_COUNTED_FOR_QUEUES: [QueueIssueKind; 4] =
    [QueueIssueKind::Relay, QueueIssueKind::Queue, QueueIssueKind::Hold, QueueIssueKind::Take];

/// What a part's readiness means for the requests that its service gets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// Requests may need it, as they need the store or a dependency of the application.
    Dependency,
    /// It must have been ready once, so that a wrong address stops a rollout.
    Consumer,
    /// Requests never wait for its destinations.
    Relay,
}

pub(crate) struct PartHealth {
    name: String,
    cell: HealthCell,
    role: Role,
    was_ready: AtomicBool,
}

impl PartHealth {
    pub(crate) fn new(name: impl Into<String>, cell: HealthCell, role: Role) -> Self {
        Self { name: name.into(), cell, role, was_ready: AtomicBool::new(false) }
    }

    fn lets_requests_in(&self, health: &Health) -> bool {
        // A full outbox stops the consumers of a new process too, and says nothing about their addresses.
        let waits_only_for_outbox = || self.cell.readiness_issues() == [IssueKind::FullOutbox.name()];
        if health.ready || self.role == Role::Consumer && health.live && waits_only_for_outbox() {
            self.was_ready.store(true, Ordering::Relaxed);
            return true;
        }
        let may_fail_alone = match self.role {
            Role::Dependency => false,
            Role::Consumer => self.was_ready.load(Ordering::Relaxed),
            Role::Relay => true,
        };
        may_fail_alone && health.live && !self.has_counted_issue()
    }

    fn has_counted_issue(&self) -> bool {
        // A consumer that unsubscribes during an outage of the store reports that under its broker's issue.
        self.cell.issue(IssueKind::StoreUnavailable).is_reported()
            || self.cell.readiness_issues().iter().any(|issue| is_always_counted(issue))
    }
}

/// An issue with any other name is a broker's, because a custom adapter chooses its own names.
fn is_always_counted(issue: &str) -> bool {
    let queue_kind = issue.split_once(' ').map(|(kind, _queue)| kind);
    ALWAYS_COUNTED.iter().any(|kind| kind.name() == issue)
        || ALWAYS_COUNTED_FOR_QUEUES.iter().any(|kind| Some(kind.name()) == queue_kind)
}

pub(super) struct Probes {
    parts: Vec<PartHealth>,
    stopping: CancellationToken,
    /// Whether a load balancer acts on the readiness.
    serves_http: bool,
}

impl Probes {
    pub(super) fn new(wiring: &mut Wiring, serves_http: bool) -> Self {
        Self { parts: std::mem::take(&mut wiring.health), stopping: wiring.stop.clone(), serves_http }
    }

    pub(super) fn read(&self) -> Health {
        let is_stopping = self.stopping.is_cancelled();
        let reasons = is_stopping.then(|| "the service is shutting down".to_owned()).into_iter().collect();
        let mut all = Health { live: true, ready: !is_stopping, reasons };
        let mut seen = Vec::new();
        for part @ PartHealth { name, cell, .. } in &self.parts {
            let health = cell.read();
            all.live &= health.live;
            all.ready &= if self.serves_http { part.lets_requests_in(&health) } else { health.ready };
            // Each worker repeats the issues of the store, which comes first.
            let is_new = |reason: &&String| !seen.contains(*reason);
            all.reasons
                .extend(health.reasons.iter().filter(is_new).map(|reason| format!("{name}: {reason}")));
            if name == STORE {
                seen = health.reasons;
            }
        }
        all
    }
}
