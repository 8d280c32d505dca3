//! The audit log page: who performed which action, when and why.

use einmal::Timestamp;
use einmal::operator::AuditEntry;
use maud::{Markup, html};

use crate::components::{message_link, table};
use crate::context::{PageResult, RequestContext};
use crate::text::{date, long_text, relative_time, short_text};

const DEFAULT_LIMIT: usize = 200;
/// The number of entries that the audit log retains.
const MAX_ENTRIES: usize = 10_000;

pub(crate) async fn show(context: RequestContext) -> PageResult {
    let entries = context
        .operator()
        .audit(if context.query.get("all").is_some() { MAX_ENTRIES } else { DEFAULT_LIMIT })
        .await?;
    let body = html! {
        h1 { "Audit log" }
        section.card {
            (list(&entries, context.operator().now()))
            @if entries.len() == DEFAULT_LIMIT { p.buttons { a.button href="audit?all=1" { "Show all" } } }
        }
    };
    Ok(context.page("Audit log", "audit", &body))
}

pub(crate) fn list(entries: &[AuditEntry], now: Timestamp) -> Markup {
    let rows = entries.iter().map(|entry| {
        [
            html! { strong { (short_text(&entry.action)) } },
            html! { (relative_time(entry.at, now)) small { time { (date(entry.at)) } } },
            short_text(&entry.actor.who),
            html! { (long_text(&entry.what)) @if let Some(key) = &entry.key { small { (message_link(key)) } } },
            html! { @if !entry.actor.why.is_empty() { (long_text(&entry.actor.why)) } },
        ]
    });
    table(["Action", "When", "Who", "What", "Why"], rows, "There are no audit entries.")
}
