//! Prints the findings of `einmal doctor`, and derives its exit code.

use anyhow::Result;
use console::style;
use einmal::check::{Finding, Severity};

use crate::exit::Exit;
use crate::output::outln;
use crate::text::{sanitize, sanitize_with_limit};

/// The findings name a worker's settings, which this command can't see. These phrases call for a flag.
const FLAGS: [(&str, &str); 11] = [
    ("a probe topic", "--probe-topic"),
    ("`wait_for_disk", "--wait-for-disk"),
    ("`aof_on_replicas", "--aof-on-replicas"),
    ("`wait_for_replicas", "--wait-for-replicas"),
    ("`sentinel_password", "--sentinel-password-file"),
    ("`tls_server_name", "--tls-server-name"),
    ("`placement", "--placement"),
    ("`pooler", "--pooler"),
    ("policy a longer retention", "--retention"),
    ("vhost, or let the worker declare it", "--declare"),
    ("can't parse blocks the queue", "--dead-letter-queue"),
];

/// A store or a broker that was checked.
#[derive(serde::Serialize)]
pub(super) struct Target {
    pub(super) kind: &'static str,
    pub(super) name: String,
    pub(super) findings: Vec<Finding>,
}

impl Target {
    /// Stands for a store or a broker that the command line does not name.
    pub(super) fn omitted(kind: &'static str, fix: &str) -> Self {
        let findings = vec![Finding::unchecked("all", format!("no {kind} was given"), fix)];
        Self { kind, name: "(not given)".to_owned(), findings }
    }
}

fn findings(targets: &[Target]) -> impl Iterator<Item = &Finding> {
    targets.iter().flat_map(|target| &target.findings)
}

fn count(targets: &[Target], severity: Severity) -> usize {
    findings(targets).filter(|finding| finding.severity == severity).count()
}

/// A failure takes precedence over an unreachable server, so that a pipeline retries only when that can help.
pub(super) fn exit(targets: &[Target], is_strict: bool) -> Exit {
    let has = |severity| count(targets, severity) > 0;
    if has(Severity::Failed) || is_strict && has(Severity::Warning) {
        Exit::NotDone
    } else if has(Severity::Unreachable) {
        Exit::Unavailable
    } else {
        Exit::Success
    }
}

fn flags(finding: &Finding) -> Vec<&'static str> {
    let text = finding.to_string();
    FLAGS.into_iter().filter(|(phrase, _)| text.contains(phrase)).map(|(_, flag)| flag).collect()
}

pub(super) fn print(targets: &[Target], stranded: u64) -> Result<()> {
    // Findings quote the servers' responses.
    let shown = |text: &str| sanitize_with_limit(text.as_bytes(), 4_000);
    let width = findings(targets).map(|finding| finding.check.len()).max().unwrap_or_default();
    for target in targets {
        outln!("{}: {}", target.kind, sanitize(&target.name));
        for finding in &target.findings {
            let label = match finding.severity {
                Severity::Passed => style("passed").green(),
                Severity::Unchecked => style("unchecked"),
                Severity::Warning => style("WARNING").yellow(),
                _ => style("FAILED").red(),
            };
            outln!("  {label:9}  {:width$}  {}", finding.check, shown(&finding.found));
            if let Some(fix) = &finding.fix {
                outln!("  {:9}  {:width$}  fix: {}", "", "", shown(fix));
            }
            let flags = flags(finding);
            if finding.severity != Severity::Passed && !flags.is_empty() {
                outln!("  {:9}  {:width$}  for this command: {}", "", "", flags.join(", "));
            }
        }
        outln!("");
    }
    let [passed, unchecked, warned] =
        [Severity::Passed, Severity::Unchecked, Severity::Warning].map(|severity| count(targets, severity));
    let failed = findings(targets).filter(|finding| finding.is_failure()).count();
    // These count as unchecked, so that they don't block the deployment that would run them.
    let stranded = match stranded {
        0 => String::new(),
        1 => " 1 stored message has no running consumer: see stored_messages.".to_owned(),
        _ => format!(" {stranded} stored messages have no running consumer: see stored_messages."),
    };
    outln!("{passed} passed, {unchecked} unchecked, {warned} with a warning, {failed} failed.{stranded}");
    Ok(())
}
