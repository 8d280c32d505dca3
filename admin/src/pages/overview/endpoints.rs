//! The overview's webhooks in wait mode and HTTP routes, whose handlers run without a worker.

use std::collections::BTreeSet;

use einmal::__private::{EndpointReport, endpoints_of, ignoring_pause};
use einmal::Scope;
use einmal::operator::{Pause, WorkerStatus};
use maud::{Html, html};

use crate::components::{badge, cell, table};
use crate::text::{long_text, number, short_text};

/// Names the parts of `scope` that ignore a pause, if it has any.
pub(crate) fn still_running(status: &WorkerStatus, scope: &Scope) -> Option<Html> {
    let kinds: BTreeSet<_> = ignoring_pause(status, scope).map(|endpoint| endpoint.kind.as_str()).collect();
    let kinds = Vec::from_iter(kinds).join(" and its ");
    let text = format!("Handlers keep running in its {kinds}, which can't be paused.");
    (!kinds.is_empty()).then(|| short_text(text))
}

pub(super) fn render(status: &WorkerStatus, pauses: &[Pause]) -> Html {
    let ignoring: Vec<_> = pauses.iter().flat_map(|pause| ignoring_pause(status, &pause.scope)).collect();
    let row = |endpoint: &EndpointReport| {
        let (tone, state) = match endpoint {
            _ if ignoring.contains(&endpoint) => ("bad", "running: can't be paused"),
            _ if pauses.iter().any(|pause| pause.scope == endpoint.scope) => ("warn", "paused"),
            _ if endpoint.issues.is_empty() => ("good", "running"),
            _ => ("warn", "degraded"),
        };
        [
            html! {
                (short_text(endpoint.scope.as_str()))
                small { (short_text(&endpoint.kind)) " on " (short_text(&endpoint.host)) ", pid " (endpoint.pid) }
            },
            html! { (badge(tone, state)) @for issue in &endpoint.issues { small { (long_text(issue)) } } },
            cell(number(endpoint.done)),
            cell(number(endpoint.failed_attempts)),
        ]
    };
    html! {
        @if !endpoints_of(status).is_empty() {
            section.card #endpoints {
                h2 { "HTTP endpoints" }
                (table(["Scope", "State", "#Succeeded", "#Failed"], endpoints_of(status).iter().map(row), ""))
            }
        }
    }
}
