//! Checks whether the worker's scope is new on its topic or queue, as it is after a consumer group was renamed.

#![allow(dead_code, reason = "a build can lack some or all brokers")]

use anyhow::Result;
use einmal::check::{Finding, Severity};
use einmal::operator::Operator;

const CHECK: &str = "scope";

#[derive(clap::Args)]
pub(super) struct ScopeArgs {
    /// The worker's scope, if it is not the Kafka group or the NATS consumer.
    #[arg(long, global = true, value_name = "NAME")]
    scope: Option<String>,
    /// The worker is an additional consumer, so it is meant to handle messages that others have handled.
    #[arg(long, global = true)]
    new_scope: bool,
}

/// What a worker consumes, according to the flags of its broker.
#[derive(Default)]
pub(super) struct Subscription {
    /// The scopes that the worker can have by default. It is empty if the program usually chooses the scope.
    pub(super) scopes: Vec<String>,
    pub(super) sources: Vec<SourceName>,
}

pub(super) enum SourceName {
    Exact(String),
    Prefix(String),
    /// A Kafka topic pattern.
    Pattern,
}

impl Subscription {
    pub(super) fn from_queue(queue: &str) -> Self {
        Self { scopes: Vec::new(), sources: vec![SourceName::Exact(queue.to_owned())] }
    }
}

pub(super) fn unchecked(reason: impl std::fmt::Display) -> Finding {
    Finding::unchecked(CHECK, format!("a renamed consumer was not looked for: {reason:#}"), "")
}

pub(super) async fn check(
    operator: &Operator,
    args: &ScopeArgs,
    subscription: Option<Subscription>,
) -> Result<Vec<Finding>> {
    let scopes = args.scopes(subscription.as_ref());
    let sources = subscription.unwrap_or_default().sources;
    if sources.is_empty() || scopes.is_empty() {
        let reason = if sources.is_empty() {
            "no stream, queue or Kafka topic was given"
        } else {
            "pass the worker's --scope"
        };
        return Ok([operator.check_shared_origins().await?, vec![unchecked(reason)]].concat());
    }
    let mut findings = Vec::new();
    for source in &sources {
        let mut candidates = Vec::new();
        for scope in &scopes {
            candidates.push(match source {
                SourceName::Exact(name) => operator.check_scope(scope, |stored| stored == name).await?,
                SourceName::Prefix(start) => {
                    operator.check_scope(scope, |stored| stored.starts_with(start)).await?
                }
                SourceName::Pattern => unchecked("name each topic of the pattern with --topic"),
            });
        }
        findings.extend(
            candidates.into_iter().min_by_key(|finding| finding.severity).map(|finding| args.adapt(finding)),
        );
    }
    findings.dedup();
    Ok(findings)
}

impl ScopeArgs {
    /// Returns the scopes that the worker can have.
    pub(super) fn scopes(&self, subscription: Option<&Subscription>) -> Vec<String> {
        let defaults = || subscription.map(|subscription| subscription.scopes.clone()).unwrap_or_default();
        self.scope.clone().map_or_else(defaults, |scope| vec![scope])
    }

    fn adapt(&self, mut finding: Finding) -> Finding {
        match (finding.severity, &mut finding.fix) {
            (Severity::Warning, _) if self.new_scope => return Finding::passed(CHECK, finding.found),
            (Severity::Warning, Some(fix)) => {
                fix.push_str(", and passes with --new-scope. If the worker sets its scope, pass --scope")
            }
            _ => {}
        }
        finding
    }
}
