//! The results of checking a store or a broker.
//!
//! A worker checks its store and its broker when it starts, and logs what it finds. The function `check` of each
//! store's and adapter's crate returns the same [`Finding`]s without changing anything, and `einmal doctor` prints
//! them.

pub(crate) mod advisory;
pub(crate) mod hazard;

use std::fmt;

use serde::Serialize;

use crate::error::{StoreError, StoreErrorKind};

/// How serious a [`Finding`] is. The variants are ordered from the least to the most serious.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Severity {
    /// The check found no problem.
    Passed,
    /// The check could not be made, for example because the server hides a setting.
    Unchecked,
    /// A worker starts, but a guarantee or its speed suffers.
    Warning,
    /// A worker refuses to start, or can't work.
    Failed,
    /// The server did not respond. Trying again may help.
    Unreachable,
}

/// The result of one check. Its texts contain no secrets.
///
/// ```
/// use einmal::check::Finding;
///
/// let finding = Finding::warning("durability", "the server does not sync its log", "set `fsync = on`");
/// assert!(!finding.is_failure());
/// assert_eq!(finding.to_string(), "the server does not sync its log; set `fsync = on`");
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
#[must_use]
pub struct Finding {
    /// The name of the check, such as `permissions`. Several findings can have the same name.
    pub check: &'static str,
    /// How serious the finding is.
    pub severity: Severity,
    /// What the check found.
    pub found: String,
    /// What to do, or `None` if there is nothing to do or `found` already says it.
    pub fix: Option<String>,
}

impl Finding {
    fn new(check: &'static str, severity: Severity, found: String, fix: String) -> Self {
        Self { check, severity, found, fix: (!fix.is_empty()).then_some(fix) }
    }

    /// Reports that a check found no problem.
    pub fn passed(check: &'static str, found: impl Into<String>) -> Self {
        Self::new(check, Severity::Passed, found.into(), String::new())
    }

    /// Reports that a check could not be made. `fix` says how to allow it, or how to check by hand.
    pub fn unchecked(check: &'static str, found: impl Into<String>, fix: impl Into<String>) -> Self {
        Self::new(check, Severity::Unchecked, found.into(), fix.into())
    }

    /// Reports a problem that does not stop a worker.
    pub fn warning(check: &'static str, found: impl Into<String>, fix: impl Into<String>) -> Self {
        Self::new(check, Severity::Warning, found.into(), fix.into())
    }

    /// Reports a problem that stops a worker. `fix` may be empty if `found` includes it.
    pub fn failed(check: &'static str, found: impl Into<String>, fix: impl Into<String>) -> Self {
        Self::new(check, Severity::Failed, found.into(), fix.into())
    }

    /// Reports that the server did not respond, as the check `connection`.
    pub fn unreachable(found: impl Into<String>, fix: impl Into<String>) -> Self {
        Self::new("connection", Severity::Unreachable, found.into(), fix.into())
    }

    /// Reports a store's error, whose message includes the fix.
    pub fn from_store_error(check: &'static str, error: &StoreError) -> Self {
        let severity = match error.kind() {
            StoreErrorKind::Unavailable | StoreErrorKind::Locked | StoreErrorKind::Closed => {
                Severity::Unreachable
            }
            _ => Severity::Failed,
        };
        Self::new(check, severity, error.to_string(), String::new())
    }

    /// Returns whether a worker can't work while this finding holds.
    #[must_use]
    pub const fn is_failure(&self) -> bool {
        matches!(self.severity, Severity::Failed | Severity::Unreachable)
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.found)?;
        self.fix.iter().try_for_each(|fix| write!(f, "; {fix}"))
    }
}

/// Adds an unchecked finding for each of `checks` that has no finding, because an earlier problem prevented it.
///
/// ```
/// use einmal::check::{Finding, Severity, with_skipped};
///
/// let findings = with_skipped(vec![Finding::unreachable("no response", "")], &["connection", "version"]);
/// assert_eq!((findings[1].check, findings[1].severity), ("version", Severity::Unchecked));
/// ```
#[must_use]
pub fn with_skipped(mut findings: Vec<Finding>, checks: &[&'static str]) -> Vec<Finding> {
    for check in checks {
        if findings.iter().all(|finding| finding.check != *check) {
            findings.push(Finding::unchecked(check, "skipped because of an earlier finding", ""));
        }
    }
    findings
}

/// For adapters: logs a [`Finding`] at the level of its severity, with optional `tracing` fields. It is a macro so
/// that the event's target is the calling module, by which users filter their logs.
#[doc(hidden)]
#[macro_export]
macro_rules! log_finding {
    ($finding:expr $(, $($fields:tt)+)?) => {{
        let finding: &$crate::check::Finding = &$finding;
        let text = $crate::__private::escaped(finding);
        if finding.severity != $crate::check::Severity::Passed {
            let level = if finding.is_failure() { ::tracing::Level::ERROR } else { ::tracing::Level::WARN };
            $crate::__private::retain_early_line(level, &text);
        }
        if finding.is_failure() {
            ::tracing::error!(check = finding.check, $($($fields)+,)? "{}", text);
        } else if finding.severity == $crate::check::Severity::Passed {
            ::tracing::debug!(check = finding.check, $($($fields)+,)? "{}", text);
        } else {
            ::tracing::warn!(check = finding.check, $($($fields)+,)? "{}", text);
        }
    }};
}
pub(crate) use log_finding;
