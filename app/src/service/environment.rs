//! The `EINMAL_` variables, through which an operator overrides a service's settings without rebuilding it.

mod names;
mod values;

use std::collections::BTreeSet;
use std::time::Duration;

use einmal::__private::Overrides;
use einmal::connect::unquoted;

use self::values::Value;

/// What a part of a service is, which decides the variables that apply to it.
#[derive(Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(all(feature = "api", feature = "webhook")), allow(dead_code))]
pub(crate) enum PartKind {
    Consumer,
    AcceptedWebhook,
    WaitingWebhook,
    Operations,
}

struct Variable {
    name: String,
    /// The normalized name of the part that it addresses; empty for all parts.
    target: String,
    value: Value,
    is_used: bool,
}

impl Variable {
    fn applies_to(&self, kind: PartKind) -> bool {
        match self.value {
            Value::Concurrency(_) | Value::RateLimit(_) => kind != PartKind::WaitingWebhook,
            Value::Retention(_) if kind == PartKind::Operations => false,
            // For a webhook, the variable without a scope is only a minimum.
            Value::Retention(_) => kind == PartKind::Consumer || !self.target.is_empty(),
            Value::JsonLogs(_) => false,
        }
    }
}

/// The variables of the process. Their problems are reported later, because the logs depend on them.
#[derive(Default)]
pub(crate) struct Variables {
    valid: Vec<Variable>,
    errors: Vec<String>,
    warnings: Vec<String>,
    /// The value of `EINMAL_ACCEPT`.
    pub(super) accepted: String,
    /// The normalized scopes of the parts so far.
    targets: BTreeSet<String>,
}

impl Variables {
    pub(super) fn from_process() -> Self {
        let mut variables = Self::default();
        for (name, text) in BTreeSet::from_iter(std::env::vars_os()) {
            variables.add(&name.to_string_lossy(), unquoted(&text.to_string_lossy()));
        }
        variables
    }

    fn add(&mut self, name: &str, text: &str) {
        let normalized = names::normalize(name);
        // Templates leave empty variables behind.
        let Some(rest) = normalized.strip_prefix("EINMAL_").filter(|_| !text.is_empty()) else { return };
        if names::is_service_link(rest, text) {
            return;
        }
        if rest == names::ACCEPT {
            return text.clone_into(&mut self.accepted);
        }
        let Some((parse, target)) = names::find(rest) else {
            return self.warnings.extend(names::warning(name, rest));
        };
        let value = match parse(text) {
            Ok(value) => value,
            Err(expected) => return self.errors.push(format!("{name} must be {expected}")),
        };
        if let Some(other) =
            self.valid.iter().find(|other| other.target == target && other.value.contradicts(value))
        {
            return self
                .errors
                .push(format!("{name} and {} have different values: set only one", other.name));
        }
        let is_used = matches!(value, Value::JsonLogs(_));
        self.valid.push(Variable { name: name.to_owned(), target: target.to_owned(), value, is_used });
    }

    pub(super) fn json_logs(&self) -> bool {
        self.valid.iter().any(|variable| variable.value == Value::JsonLogs(true))
    }

    /// Reports the variables that were found to be unknown or invalid since the last call.
    pub(super) fn check(&mut self) -> anyhow::Result<()> {
        self.warnings.drain(..).for_each(|warning| tracing::warn!("{warning}"));
        anyhow::ensure!(self.errors.is_empty(), self.errors.join("; "));
        Ok(())
    }

    /// Returns the overrides for the part with this scope. The variable that names it most precisely wins.
    pub(crate) fn overrides(&mut self, scope: &str, lease: Duration, kind: PartKind) -> Overrides {
        let full = names::normalize(scope);
        let short = names::normalize(scope.rsplit([':', '/']).next().unwrap_or(scope));
        let mut overrides = Overrides::default();
        let mut targets = vec!["", &short, &full];
        let mut too_short = None;
        targets.dedup();
        for target in targets {
            for variable in self
                .valid
                .iter_mut()
                .filter(|variable| variable.target == target && variable.applies_to(kind))
            {
                variable.is_used = true;
                let name = &variable.name;
                match variable.value {
                    Value::Retention(retention) if retention < lease => {
                        too_short = Some(format!("{name} must be at least {lease:?}, the lease of {scope}"));
                    }
                    Value::Concurrency(handlers) => overrides.concurrency = Some(handlers),
                    Value::RateLimit(limit) => overrides.rate_limit = Some(limit),
                    Value::Retention(retention) => (overrides.retention, too_short) = (Some(retention), None),
                    Value::JsonLogs(_) => {}
                }
            }
        }
        self.errors.extend(too_short);
        self.targets.insert(full);
        overrides
    }

    /// Returns the value of `EINMAL_RETENTION`, or zero. It is only a minimum for APIs and webhooks, whose retention
    /// covers the retries of their senders, and must not be shortened by a variable that was meant for consumers.
    #[cfg(any(feature = "api", feature = "webhook"))]
    pub(crate) fn min_retention(&mut self) -> Duration {
        let mut min = Duration::ZERO;
        for variable in self.valid.iter_mut().filter(|variable| variable.target.is_empty()) {
            if let Value::Retention(retention) = variable.value {
                variable.is_used = true;
                min = retention;
            }
        }
        min
    }

    /// Call this after all parts are built.
    pub(super) fn warn_of_unused(&self) {
        for Variable { name, .. } in self.valid.iter().filter(|variable| !variable.is_used) {
            tracing::warn!(
                scopes = ?self.targets,
                "{name} has no effect, because it names no scope of this service that has that setting"
            );
        }
    }
}
