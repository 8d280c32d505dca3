//! Who did what, when and why.

use einmal::Timestamp;
use einmal::operator::AuditEntry;
use maud::{Markup, html};

use crate::parts::{message_link, table};
use crate::text::{date, long, short, when};
use crate::visit::{Answer, Visit};

const FIRST: usize = 200;
/// All that the log keeps.
const ALL: usize = 10_000;

pub(crate) async fn show(visit: Visit) -> Answer {
    let entries = visit.operator().audit(if visit.query.get("all").is_some() { ALL } else { FIRST }).await?;
    let body = html! {
        h1 { "Audit log" }
        section.card {
            (list(&entries, visit.operator().now()))
            @if entries.len() == FIRST { p.buttons { a.button href="audit?all=1" { "Show all" } } }
        }
    };
    Ok(visit.page("Audit log", "audit", &body))
}

pub(crate) fn list(entries: &[AuditEntry], now: Timestamp) -> Markup {
    let rows = entries.iter().map(|entry| {
        [
            html! { strong { (short(&entry.action)) } },
            html! { (when(entry.at, now)) small { time { (date(entry.at)) } } },
            short(&entry.actor.who),
            html! { (long(&entry.what)) @if let Some(key) = &entry.key { small { (message_link(key)) } } },
            html! { @if !entry.actor.why.is_empty() { (long(&entry.actor.why)) } },
        ]
    });
    table(["Action", "When", "Who", "What", "Why"], rows, "Nothing is written down.")
}
