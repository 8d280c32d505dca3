//! Health reporting for workers, relays and stores: liveness, readiness, and issues that only degrade a component.

mod issue;
mod kinds;
mod text;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

pub use self::issue::HealthIssue;
pub use self::kinds::{IssueKind, QueueIssueKind};
pub use self::text::IssueText;
use crate::names;

/// The health of a worker or relay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    /// When false, only a restart helps. Use it for a liveness probe.
    pub live: bool,
    /// When false, this process can't process messages at the moment. Use it for a readiness probe.
    pub ready: bool,
    /// One sentence for each issue, the most severe first. It also lists the issues of a
    /// [degraded](Health::is_degraded) component. Einmal's reasons quote no handler, destination or message, so a probe
    /// without authentication can show them. The log and `einmal stats` have those details.
    pub reasons: Vec<String>,
}

impl Health {
    /// Whether the component is ready but has an issue that somebody should look into.
    #[must_use]
    pub const fn is_degraded(&self) -> bool {
        self.ready && !self.reasons.is_empty()
    }
}

/// How a health issue affects the probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Severity {
    Fatal,
    NotReady,
    Degraded,
}

impl Severity {
    const fn label(self) -> &'static str {
        match self {
            Self::Fatal => "fatal",
            Self::NotReady => "not_ready",
            Self::Degraded => "degraded",
        }
    }
}

#[derive(Clone, Debug)]
struct Issue {
    severity: Severity,
    reason: IssueText,
}

/// Where a worker, its adapter and its store report health issues. Clones share the same state.
///
/// # Examples
///
/// ```
/// use einmal::worker::HealthCell;
///
/// let health = HealthCell::default();
/// health.fail_readiness("prices", "the price list is still loading");
/// assert!(!health.read().ready);
///
/// health.clear("prices");
/// assert!(!health.has_issue("prices"));
/// ```
#[derive(Clone, Debug, Default)]
pub struct HealthCell(Arc<Mutex<HealthState>>);

#[derive(Debug, Default)]
struct HealthState {
    fatal: Option<IssueText>,
    issues: BTreeMap<String, Issue>,
    /// The cells of the stores that this component uses.
    included: Vec<HealthCell>,
    /// See [`HealthCell::set_lag`].
    lag: (Option<u64>, bool),
}

impl HealthCell {
    /// Reports an issue that only a restart fixes. The first such report is retained.
    pub fn fatal(&self, reason: impl Into<String>) {
        self.report_fatal(reason.into().into());
    }

    pub(crate) fn report_fatal(&self, reason: IssueText) {
        self.with_state(|state| {
            state.fatal.get_or_insert(reason.escaped());
        });
    }

    /// Reports that this process can't work at the moment, which fails readiness until `name` is
    /// [cleared](HealthCell::clear). For any other issue, use [`degrade`](HealthCell::degrade).
    ///
    /// `name` becomes a metric label, so it must not contain message IDs or other unbounded values.
    pub fn fail_readiness(&self, name: impl Into<String>, reason: impl Into<String>) {
        self.named(name.into()).fail_readiness(reason.into());
    }

    /// Reports an issue that needs attention but does not fail readiness, until `name` is
    /// [cleared](HealthCell::clear).
    ///
    /// The first report logs a warning, and later ones only update the reason. `name` becomes a metric label.
    pub fn degrade(&self, name: impl Into<String>, reason: impl Into<String>) {
        self.named(name.into()).degrade(reason.into());
    }

    /// Calls [`degrade`](HealthCell::degrade) if there is a `reason`, and otherwise [`clear`](HealthCell::clear).
    pub fn set_degraded(&self, name: &str, reason: Option<String>) {
        self.named(name).set_degraded(reason);
    }

    /// Removes an issue, because its cause is gone.
    pub fn clear(&self, name: &str) {
        self.named(name).clear();
    }

    /// The names of the issues that currently fail readiness.
    #[must_use]
    pub fn readiness_issues(&self) -> Vec<String> {
        let not_ready = self.issues().into_iter().filter(|(_, issue)| issue.severity == Severity::NotReady);
        not_ready.map(|(name, _)| name).collect()
    }

    /// Whether an issue with this name is currently reported, at any severity.
    #[must_use]
    pub fn has_issue(&self, name: &str) -> bool {
        self.issues().iter().any(|(reported, _)| reported == name)
    }

    /// The current health.
    #[must_use]
    pub fn read(&self) -> Health {
        self.read_as(IssueText::into_public)
    }

    /// For the reports to operators: the current health, with the errors and message IDs that [`read`](Self::read) omits.
    #[doc(hidden)]
    #[must_use]
    pub fn read_with_details(&self) -> Health {
        self.read_as(IssueText::into_detailed)
    }

    fn read_as(&self, text: fn(IssueText) -> String) -> Health {
        let issues = self.issues();
        let worst = issues.first().map(|(_, issue)| issue.severity);
        let mut reasons: Vec<_> = issues.into_iter().map(|(_, issue)| text(issue.reason)).collect();
        reasons.dedup();
        Health {
            live: worst != Some(Severity::Fatal),
            ready: worst.is_none_or(|worst| worst == Severity::Degraded),
            reasons,
        }
    }

    /// Makes the issues of `store` part of this component's health.
    pub(crate) fn include(&self, store: &Self) {
        let is_store = |cell: &Self| Arc::ptr_eq(&cell.0, &store.0);
        self.with_state(|state| {
            if !is_store(self) && !state.included.iter().any(is_store) {
                state.included.push(store.clone());
            }
        });
    }

    /// All issues with their names, the most severe first.
    fn issues(&self) -> Vec<(String, Issue)> {
        let included = self.with_state(|state| state.included.clone());
        let mut issues: Vec<_> = [self].into_iter().chain(&included).flat_map(Self::own_issues).collect();
        issues.sort_by_key(|(_, issue)| issue.severity);
        issues
    }

    fn own_issues(&self) -> Vec<(String, Issue)> {
        self.with_state(|state| {
            let fatal = state.fatal.clone().map(|reason| {
                (IssueKind::Fatal.name().to_owned(), Issue { severity: Severity::Fatal, reason })
            });
            fatal.into_iter().chain(state.issues.clone()).collect()
        })
    }

    /// Sets the consumer lag that the worker reports to operators. It is not a health issue. `is_shared` is whether
    /// other workers count the same messages, as the consumers of one queue do.
    pub fn set_lag(&self, messages: Option<u64>, is_shared: bool) {
        self.with_state(|state| state.lag = (messages, is_shared));
    }

    pub(crate) fn lag(&self) -> (Option<u64>, bool) {
        self.with_state(|state| state.lag)
    }

    fn with_state<T>(&self, access: impl FnOnce(&mut HealthState) -> T) -> T {
        access(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Exports the issues of one component as the gauge [`names::HEALTH_ISSUE`]. Dropping it resets the gauges.
#[derive(Debug)]
pub(crate) struct HealthGauges {
    health: HealthCell,
    component: Arc<str>,
    exported: BTreeSet<(String, Severity)>,
}

impl HealthGauges {
    pub(crate) fn new(health: &HealthCell, component: impl Into<Arc<str>>) -> Self {
        Self { health: health.clone(), component: component.into(), exported: BTreeSet::new() }
    }

    /// Call this periodically, so that the gauges also reach a metrics recorder that is installed later.
    pub(crate) fn update(&mut self) {
        let issues = self.health.own_issues().into_iter();
        self.export(issues.map(|(name, issue)| (name, issue.severity)).collect());
    }

    fn export(&mut self, current: BTreeSet<(String, Severity)>) {
        for issue @ (name, severity) in current.union(&self.exported) {
            let component = Arc::clone(&self.component);
            let name = name.clone();
            metrics::gauge!(names::HEALTH_ISSUE, "component" => component, "issue" => name, "severity" => severity.label())
                .set(u8::from(current.contains(issue)));
        }
        self.exported = current;
    }
}

impl Drop for HealthGauges {
    fn drop(&mut self) {
        // An issue outlives the component that it stopped.
        let stops = [IssueKind::Fatal, IssueKind::Stopped].map(IssueKind::name);
        let lasting = self.health.own_issues().into_iter().filter(|(name, _)| stops.contains(&name.as_str()));
        self.export(lasting.map(|(name, issue)| (name, issue.severity)).collect());
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "users name their own issues")]
mod tests {
    use super::*;

    #[test]
    fn degraded_component_stays_ready_and_gives_its_reason() {
        let health = HealthCell::default();
        health.degrade("purge", "purging fails");
        assert_eq!(health.read(), Health { live: true, ready: true, reasons: vec!["purging fails".into()] });
        assert!(
            health.read().is_degraded() && health.has_issue("purge") && health.readiness_issues().is_empty()
        );
        health.fail_readiness("store", "the store fails");
        assert_eq!(health.read().reasons, ["the store fails", "purging fails"]);
        assert!(!health.read().ready && !health.read().is_degraded());
        ["store", "purge"].into_iter().for_each(|name| health.clear(name));
        assert_eq!(health.read(), Health { live: true, ready: true, reasons: Vec::new() });
    }

    #[test]
    fn issues_of_an_included_store_appear_once() {
        let worker = HealthCell::default();
        let store = HealthCell::default();
        worker.include(&store);
        worker.include(&store);
        store.fail_readiness("eviction", "the server evicts keys");
        assert_eq!(worker.readiness_issues(), ["eviction"]);
        store.clear("eviction");
        assert!(worker.read().ready);
    }
}
