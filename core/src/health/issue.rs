//! Reports and clears one health issue.
//!
//! Einmal's crates select the issue by its kind. The methods of [`HealthCell`] that take a name are for users' own
//! issues, and `clippy.toml` disallows reporting through them in this workspace.

use std::borrow::Cow;
use std::fmt::Display;

use super::{HealthCell, Issue, IssueKind, IssueText, QueueIssueKind, Severity};
use crate::error::StoreError;
use crate::logs::early::retain_early_line;
use crate::logs::escape::escaped;

/// A handle to one issue of a [`HealthCell`], whether or not the issue is currently reported.
#[derive(Debug)]
#[must_use]
pub struct HealthIssue<'a> {
    health: &'a HealthCell,
    name: Cow<'a, str>,
}

impl HealthCell {
    /// Selects one of Einmal's own issues.
    #[doc(hidden)]
    pub fn issue(&self, kind: IssueKind) -> HealthIssue<'_> {
        self.named(kind.name())
    }

    pub(crate) fn queue_issue(
        &self,
        kind: QueueIssueKind,
        queue: &(impl Display + ?Sized),
    ) -> HealthIssue<'_> {
        self.named(format!("{} {queue}", kind.name()))
    }

    pub(super) fn named<'a>(&'a self, name: impl Into<Cow<'a, str>>) -> HealthIssue<'a> {
        HealthIssue { health: self, name: name.into() }
    }
}

impl HealthIssue<'_> {
    /// See [`HealthCell::fail_readiness`].
    pub fn fail_readiness(&self, reason: impl Into<IssueText>) {
        self.report(Severity::NotReady, reason.into());
    }

    /// See [`HealthCell::degrade`].
    pub fn degrade(&self, reason: impl Into<IssueText>) {
        let reason = reason.into();
        if self.report(Severity::Degraded, reason.clone()) {
            let reason = escaped(reason.into_detailed());
            // Users' log filters name this target.
            tracing::warn!(target: "einmal::health", issue = &*self.name, "{reason}");
            retain_early_line(tracing::Level::WARN, &reason);
        }
    }

    /// [`degrade`](Self::degrade) for callers that log the cause themselves.
    pub fn degrade_quietly(&self, reason: impl Into<IssueText>) {
        self.report(Severity::Degraded, reason.into());
    }

    /// Degrades the health while `source` has this issue. Whoever reported it there has logged it.
    pub(crate) fn copy_from(&self, source: &HealthCell) {
        match source.with_state(|state| state.issues.get(&*self.name).cloned()) {
            Some(issue) => self.degrade_quietly(issue.reason),
            None => self.clear(),
        }
    }

    /// See [`HealthCell::set_degraded`].
    pub fn set_degraded(&self, reason: Option<impl Into<IssueText>>) {
        match reason {
            Some(reason) => self.degrade(reason),
            None => self.clear(),
        }
    }

    /// See [`HealthCell::clear`].
    pub fn clear(&self) {
        self.health.with_state(|state| state.issues.remove(&*self.name));
    }

    /// See [`HealthCell::has_issue`].
    #[must_use]
    pub fn is_reported(&self) -> bool {
        self.health.has_issue(&self.name)
    }

    /// Reports a failed call to a store's queue, or clears the issue after a success. Only a fatal error is returned;
    /// any other becomes `None`.
    pub(crate) fn track_store_call<T>(&self, result: Result<T, StoreError>) -> Result<Option<T>, StoreError> {
        match result {
            Ok(value) => {
                self.clear();
                Ok(Some(value))
            }
            Err(error) if error.is_fatal() => Err(error),
            Err(error) => {
                if !self.is_reported() {
                    tracing::warn!(target: "einmal::health", %error, "the store failed; its queue waits for it");
                }
                self.fail_readiness(IssueText::from("the queue's store failed: ").then(&error));
                Ok(None)
            }
        }
    }

    /// Returns whether the issue is new. The reason is escaped, because it can quote a handler's error.
    fn report(&self, severity: Severity, reason: IssueText) -> bool {
        let issue = Issue { severity, reason: reason.escaped() };
        self.health.with_state(|state| state.issues.insert(self.name.to_string(), issue)).is_none()
    }
}
