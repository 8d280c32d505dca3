//! The audit log page: who performed which action, when and why.

use einmal::Timestamp;
use einmal::operator::AuditEntry;
use maud::{Html, html};

use crate::components::{Pager, message_link, table};
use crate::context::{PageResult, RequestContext};
use crate::text::{date, long_text, relative_time, short_text};

const PAGE_SIZE: usize = 50;
/// The number of entries that the audit log retains.
const MAX_ENTRIES: usize = 10_000;

pub(crate) async fn show(context: RequestContext) -> PageResult {
    let page_size = if context.query.get("all").is_some() { MAX_ENTRIES } else { PAGE_SIZE };
    let pager = Pager::read(&context.query, "page", page_size)?;
    let key = context.query.get("id").map(|_| context.key()).transpose()?;
    let mut entries = context.operator().audit(MAX_ENTRIES).await?;
    entries.retain(|entry| key.is_none() || entry.key == key);
    let body = html! {
        h1 { "Audit log" @if let Some(key) = &key { " of " (message_link(key)) } }
        section.card {
            (list(pager.slice(&entries), context.operator().now()))
            (pager.links(entries.len(), &context.query.only(&["scope", "id"]), "audit", "main"))
        }
    };
    Ok(context.page("Audit log", "audit", &body))
}

pub(crate) fn list(entries: &[AuditEntry], now: Timestamp) -> Html {
    let rows = entries.iter().map(|entry| {
        [
            html! { strong { (short_text(action_label(&entry.action))) } },
            html! { (relative_time(entry.at, now)) small { time { (date(entry.at)) } } },
            short_text(&entry.actor.who),
            html! { (long_text(&entry.what)) @if let Some(key) = &entry.key { small { (message_link(key)) } } },
            html! { @if !entry.actor.why.is_empty() { (long_text(&entry.actor.why)) } },
        ]
    });
    table(["Action", "When", "Who", "What", "Why"], rows, "There are no audit entries.")
}

/// Returns the label of an action whose stored name does not explain itself.
fn action_label(action: &str) -> &str {
    match action {
        "look" => "view payload",
        "stop" => "stop redrive",
        "fail" => "mark as failed",
        "replace" => "replace payload",
        "unarchive" => "restore",
        other => other,
    }
}
