//! The overview's workers: one row for each scope, however many workers it has, and the single workers on request.

use std::collections::{BTreeMap, BTreeSet};

use einmal::__private::{STORED_MESSAGES, StoppedConsumer, stopped_consumers};
use einmal::Scope;
use einmal::operator::{Pause, Queue, Report, WorkerStatus};
use maud::{Html, html};

use crate::components::{badge, cell, table};
use crate::context::RequestContext;
use crate::pages::queues::dead_letter_count;
use crate::params::Params;
use crate::text::{count, format_seconds, long_text, number, short_text};

/// The maximum number of health issues in the row of a scope.
const MAX_ISSUES: usize = 2;

pub(super) fn by_scope(reports: &[Report]) -> impl Iterator<Item = (&Scope, &[Report])> {
    reports.chunk_by(|a, b| a.scope == b.scope).filter_map(|reports| Some((&reports.first()?.scope, reports)))
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the value is only displayed, and the cast saturates"
)]
pub(super) fn throughput(reports: &[Report]) -> String {
    number(reports.iter().map(|report| report.per_second).sum::<f64>().round() as u64)
}

pub(super) fn lag(reports: &[Report]) -> String {
    let known = by_scope(reports).filter_map(|(_, reports)| Report::total_lag(reports));
    known.reduce(u64::saturating_add).map_or_else(|| "–".to_owned(), number)
}

pub(super) fn render(
    context: &RequestContext,
    status: &WorkerStatus,
    pauses: &[Pause],
    queues: &[Queue],
) -> Html {
    let is_paused = |scope: &Scope| pauses.iter().any(|pause| pause.scope == *scope);
    let dead_letters = |scope: &Scope| -> u64 {
        queues.iter().filter(|queue| queue.belongs_to(scope)).map(dead_letter_count).sum()
    };
    let mut scopes: Vec<_> = by_scope(&status.reports).collect();
    scopes.sort_by_key(|(scope, _)| dead_letters(scope) == 0);
    let scopes = scopes.into_iter().map(|(scope, reports)| {
        let (path, label) = if is_paused(scope) { ("resume", "Resume…") } else { ("pause", "Pause…") };
        [
            html! { (short_text(scope.as_str())) " " span.quiet { "· " (count(reports.len() as u64, "worker")) } },
            scope_state(reports, is_paused(scope)),
            cell(throughput(reports)),
            cell(number(reports.iter().map(|report| report.in_flight).sum::<u64>())),
            cell(lag(reports)),
            cell(number(dead_letters(scope))),
            html! {
                @if context.can_operate() { a.button href=(Params::new("scope", scope.as_str()).link(path)) { (label) } }
            },
        ]
    });
    let stopped = stopped_consumers(status).iter().map(|StoppedConsumer { scope, host, pid, .. }| {
        [
            html! { (short_text(scope.as_str())) small { (short_text(host)) ", pid " (pid) } },
            badge("bad", "stopped"),
            cell("–"),
            cell("–"),
            cell("–"),
            cell(number(dead_letters(scope))),
            html! {},
        ]
    });
    let workers = status.reports.iter().map(|report| worker_row(report, is_paused(&report.scope)));
    let if_empty = match status.is_live {
        true => "No worker is running. A redrive waits until a worker for its scope starts.",
        false => "No worker has processed a message recently.",
    };
    html! {
        (table(SCOPE_HEADINGS, stopped.chain(scopes), if_empty))
        @if !status.is_live {
            p.quiet { "The connection to the store is read-only, so idle workers are missing, and numbers can be a minute old." }
        }
        @if !status.reports.is_empty() {
            details { summary { "Show each worker" } (table(WORKER_HEADINGS, workers, "")) }
        }
    }
}

/// Returns the tone and the name of a worker's state.
fn state(report: &Report, is_scope_paused: bool) -> (&'static str, &'static str) {
    match (is_scope_paused, report.paused) {
        (true, true) => ("warn", "paused"),
        (true, false) => ("busy", "pausing"),
        (false, true) => ("busy", "resuming"),
        _ if report.paused_by_program => ("warn", "paused by its program"),
        _ if report.breaker.is_some() => ("bad", "circuit breaker open"),
        _ if report.troubles.is_empty() => ("good", "running"),
        _ if report.degraded => ("warn", "degraded"),
        _ => ("bad", "not ready"),
    }
}

/// Removes what the alert about stored messages already shows, with a button instead of the commands. The error and
/// the advice that follow the counts remain.
fn without_counts(issue: &str) -> Option<&str> {
    match issue.contains(STORED_MESSAGES) {
        true => issue.split_once(" lists them; ").map(|(_, rest)| rest),
        false => Some(issue),
    }
}

fn scope_state(reports: &[Report], is_paused: bool) -> Html {
    let mut states = BTreeMap::<_, usize>::new();
    for report in reports {
        *states.entry(state(report, is_paused)).or_default() += 1;
    }
    // An alert already explains a pause or an open circuit breaker. Other issues outlast a pause.
    let unexplained = reports.iter().filter(|report| report.breaker.is_none());
    let mut issues: BTreeSet<_> = unexplained.flat_map(|report| &report.troubles).collect();
    issues.retain(|issue| !is_paused || !issue.contains("the worker is paused"));
    let has_alert = reports.iter().any(|report| report.retries.is_some());
    let issues = issues
        .into_iter()
        .filter_map(|issue| if has_alert { without_counts(issue) } else { Some(issue.as_str()) });
    let modes: BTreeSet<_> =
        reports.iter().map(|report| &report.mode).filter(|mode| *mode != "enforce").collect();
    html! {
        @for ((tone, name), workers) in states {
            @if workers == reports.len() { (badge(tone, name)) } @else { (badge(tone, &format!("{workers} {name}"))) " " }
        }
        @if reports.iter().any(|report| report.paused && report.in_flight > 0) {
            small { "Messages in flight wait, unless they had started." }
        }
        @for mode in modes { small { "Duplicates run again: the mode is " (short_text(mode)) "." } }
        @for issue in issues.take(MAX_ISSUES) { small { (long_text(issue)) } }
    }
}

const SCOPE_HEADINGS: [&str; 7] =
    ["Scope", "State", "#Per second", "#In flight", "#Consumer lag", "#Dead letters", "#Actions"];
const WORKER_HEADINGS: [&str; 9] = [
    "Worker",
    "State",
    "#Per second",
    "#In flight",
    "#Awaiting retry",
    "#Oldest in flight",
    "#Succeeded",
    "#Duplicates",
    "#Dead-lettered",
];

fn worker_row(report: &Report, is_scope_paused: bool) -> [Html; 9] {
    let (tone, name) = state(report, is_scope_paused);
    [
        html! { (short_text(report.scope.as_str())) small { (short_text(&report.host)) ", pid " (report.pid) } },
        html! {
            (badge(tone, name))
            small { "mode " (short_text(&report.mode)) }
            @for issue in &report.troubles { small { (long_text(issue)) } }
        },
        cell(throughput(std::slice::from_ref(report))),
        cell(number(report.in_flight)),
        cell(number(
            report.waiting + report.retries.as_ref().map_or(0, |stored| stored.retrying + stored.ready),
        )),
        cell(format_seconds(report.oldest_seconds)),
        cell(number(report.done)),
        cell(number(report.duplicates)),
        cell(number(report.dead_lettered)),
    ]
}
