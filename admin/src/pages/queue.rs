//! The page of one queue: its waiting, scheduled and running messages.

pub(super) mod retries;

use axum::response::{IntoResponse, Redirect};
use einmal::__private::{find_scope, held_by_key, holding_dead_letter_key, is_destination};
use einmal::operator::{EntryState, Operator, QueueEntry, error_heading};
use einmal::{DedupKey, Scope, Timestamp};
use maud::{Html, html};

use crate::actions::dead_letters::DeadLetterAction;
use crate::components::{badge, cell, message_link, table};
use crate::context::{PageResult, RequestContext};
use crate::params::Params;
use crate::problem::Problem;
use crate::text::{format_duration, number, relative_time, short_text};

const PAGE_SIZE: usize = 50;

/// The query parameters that identify a page of the list. An action returns to that page.
pub(crate) const PARAMS: [&str; 4] = ["queue", "group", "state", "after"];

const STATES: [(Option<EntryState>, &str); 5] = [
    (None, "All"),
    (Some(EntryState::Waiting), "Waiting"),
    (Some(EntryState::Scheduled), "Scheduled"),
    (Some(EntryState::Running), "Running"),
    (Some(EntryState::Holding), "Holding"),
];

pub(crate) async fn show(context: RequestContext) -> PageResult {
    let query = &context.query;
    let now = context.operator().now();
    let queue = query.get("queue").ok_or_else(|| Problem::invalid("The name of a queue is required."))?;
    let (chosen, _) = STATES
        .into_iter()
        .find(|(state, _)| state.map(EntryState::as_str) == query.get("state"))
        .ok_or_else(|| Problem::invalid("The state must be waiting, scheduled, running or holding."))?;
    context.operator().watch_deliveries(queue).await?;
    let group = query.get("group");
    let retries = context.operator().retries(queue).await?;
    let is_destination = !retries.groups.is_empty() && is_destination(context.operator(), queue).await?;
    let page = match group {
        Some(group) => context.operator().group_entries(queue, group, query.get("after"), PAGE_SIZE).await?,
        None => context.operator().entries(queue, chosen, query.get("after"), PAGE_SIZE).await?,
    };
    if page.entries.is_empty()
        && let Some(found) = find_other_name(context.operator(), queue).await?
    {
        return Ok(Redirect::to(&query.only(&PARAMS).with("queue", found).link("queue")).into_response());
    }
    let rows = page.entries.iter().map(|entry| {
        [
            id(queue, entry),
            state(entry, now),
            cell(number(entry.failed_attempts)),
            entry.last_error.as_ref().map(|error| short_text(&*error_heading(error))).unwrap_or_default(),
            html! { @if context.can_operate() { (buttons(query, entry)) } },
        ]
    });
    let if_empty = match page.next {
        Some(_) => "No message in this part of the queue matches. Continue on the next page.",
        None => "No messages.",
    };
    let page_link = |after: &str| query.only(&PARAMS).with("after", after).link("queue");
    let pause = super::queues::pause_notice(&context, queue).await?;
    let body = html! {
        h1 { span.quiet { "Queue " } (short_text(queue)) }
        (pause)
        (retries::card(&context, &retries, is_destination))
        nav.pills aria-label="States" {
            @for (state, name) in STATES {
                a href=(Params::new("queue", queue).with("state", state.map_or("", EntryState::as_str)).link("queue"))
                    aria-current=[(state == chosen && group.is_none()).then_some("page")] { (name) }
            }
            @if group.is_some() { a href=(page_link("")) aria-current="page" { "One error" } }
        }
        section.card #entries {
            (table(["ID", "State", "#Failed attempts", "Last error", "#Actions"], rows, if_empty))
            p.buttons {
                @if query.get("after").is_some() { a.button href=(page_link("")) { "First page" } }
                @if let Some(next) = &page.next { a.button rel="next" href=(page_link(next)) { "Next page" } }
            }
        }
        p.quiet {
            "A waiting message is due, or held behind an earlier message of its key. "
            "A scheduled message is delayed, or waits for its next attempt. "
            "A holding dead letter blocks its key until it is redriven or archived."
        }
    };
    Ok(context.page("Queue", "queues", &body))
}

/// Returns the queue that `name` stands for, if it is a consumer's scope, or a job queue's name without the prefix.
async fn find_other_name(operator: &Operator, name: &str) -> Result<Option<String>, Problem> {
    let queues = operator.overview().await?.queues;
    if queues.iter().any(|queue| queue.name == name) {
        return Ok(None);
    }
    if let Some(scope) = Scope::stored(name.trim())
        && let Some(queue) = queues.into_iter().find(|queue| queue.belongs_to(&scope))
    {
        return Ok(Some(queue.name));
    }
    if name.contains(':') {
        return Ok(None);
    }
    let found = find_scope(operator, name).await?;
    Ok(found.starts_with("jobs:").then_some(found))
}

/// Links the entry's ID to its page. The scope of an outbox message is its queue.
pub(crate) fn id(queue: &str, entry: &QueueEntry) -> Html {
    let link = || Params::new("scope", queue).with("id", &entry.id).link("message");
    entry.key.as_ref().map_or_else(|| html! { a.id href=(link()) { (short_text(&entry.id)) } }, message_link)
}

pub(crate) fn state(entry: &QueueEntry, now: Timestamp) -> Html {
    let (tone, time) = match entry.state {
        // A retry has been due for a shorter time than it has waited.
        EntryState::Waiting => {
            ("", entry.since.map(|since| html! { "for " (format_duration(now.since(since))) }))
        }
        EntryState::Scheduled => {
            let label = if entry.last_error.is_some() { "due at the latest " } else { "due " };
            ("", entry.due_at.map(|at| html! { (label) (relative_time(at, now)) }))
        }
        EntryState::Running => ("busy", None),
        EntryState::Holding => return badge("warn", "holding dead letter"),
    };
    html! {
        (badge(tone, entry.state.as_str()))
        @if entry.cancel_requested { " " (badge("warn", "asked to stop")) }
        @if entry.dead_letter_pending { " " (badge("warn", "dead letter pending")) }
        @if let Some(holder) = held_by_key(entry) { " " (held_by(holder)) }
        @else if let Some(time) = time { " " span.quiet { (time) } }
    }
}

pub(crate) fn held_by(holder: &DedupKey) -> Html {
    html! { span.quiet { "held by " (message_link(holder)) } }
}

pub(crate) fn buttons(query: &Params, entry: &QueueEntry) -> Html {
    let params = query.only(&PARAMS).with("entry", &entry.handle);
    html! {
        @if let Some(key) = holding_dead_letter_key(entry) {
            a.button href=(DeadLetterAction::Redrive.link(&Params::for_key(key))) { "Redrive…" } " "
            a.button href=(DeadLetterAction::Archive.link(&Params::for_key(key))) { "Archive…" }
        }
        @if entry.can_run_now { a.button href=(params.link("run-now")) { "Run now…" } " " }
        @if entry.can_dead_letter { a.button href=(params.link("dead-letter")) { "Dead-letter…" } " " }
        @if entry.can_cancel { a.button href=(params.link("cancel")) { "Cancel…" } }
    }
}
