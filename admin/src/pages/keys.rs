//! The page that lists messages by the state of their keys.

use std::collections::HashMap;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use einmal::__private::{find_holders, is_cancelled, waits_in_store};
use einmal::operator::{Key, error_heading};
use einmal::store::{RecordQuery, State};
use einmal::{DedupKey, Timestamp};
use maud::{Html, html};

use crate::components::{badge, cell, field, message_link, table};
use crate::context::{PageResult, RequestContext};
use crate::problem::Problem;
use crate::text::{number, reason_label, relative_time, short_text};

const PAGE_SIZE: usize = 100;
/// How long to scan a large store before showing the results so far.
const SEARCH_TIME: Duration = Duration::from_millis(500);

/// Each state with its name in URLs, its label, and the CSS class of its badge.
const STATES: [(State, &str, &str, &str); 6] = [
    (State::InProgress, "in_progress", "in progress", "busy"),
    (State::Interrupted, "interrupted", "interrupted", "warn"),
    (State::Released, "released", "waiting to run", "warn"),
    (State::Owed, "owed", "being dead-lettered", "bad"),
    (State::Failed, "failed", "failed", "bad"),
    (State::Completed, "completed", "completed", "good"),
];

pub(crate) async fn show(context: RequestContext) -> PageResult {
    let context = crate::filter::normalize(context).await?;
    let wanted = context.query.get("state").unwrap_or("in_progress");
    let state = STATES.iter().find(|(_, name, ..)| *name == wanted);
    let (state, ..) = state.ok_or_else(|| Problem::invalid("There is no such state."))?;
    let query = RecordQuery { scope: context.scope()?, state: Some(*state), ..RecordQuery::default() };
    let (keys, next_page_link) = search_keys(&context, query, "keys", context.operator().now()).await?;
    let holders = find_holders(context.operator(), &keys).await?;
    let body = html! {
        h1 { "Messages" }
        p.quiet { "Einmal records the state of each message ID, which is how it recognizes duplicates." }
        nav.pills aria-label="States" {
            @for (_, name, text, _) in STATES {
                a href=(context.query.only(&["scope"]).with("state", name).link("keys"))
                    aria-current=[(name == wanted).then_some("true")] { (text) }
            }
        }
        section.card {
            p { (self::state(*state)) " " (explain_state(*state)) }
            form.fields action="keys" {
                input type="hidden" name="state" value=(wanted);
                (field(&context.query, "scope", "Scope", "all"))
                p.buttons { button { "Apply" } }
            }
            (list(&keys, &holders, if next_page_link.is_some() { "No matches yet." } else { "No message is in this state." }))
            (page_links(&context, "keys", next_page_link.as_deref(), keys.len()))
        }
    };
    Ok(context.page("Messages", "keys", &body))
}

/// Returns a page of keys, and a link to the next page. It loops because a store may return many empty pages before a
/// match.
pub(crate) async fn search_keys(
    context: &RequestContext,
    query: RecordQuery,
    page: &str,
    began: Timestamp,
) -> Result<(Vec<Key>, Option<String>), Problem> {
    let after = context.query.get("after").map(|after| BASE64.decode(after)).transpose();
    let mut after = after.map_err(|_| Problem::invalid("This link is invalid."))?.map(Into::into);
    let mut keys = Vec::new();
    let end = began.after(SEARCH_TIME);
    loop {
        let found = context
            .operator()
            .keys(RecordQuery { after, limit: PAGE_SIZE - keys.len(), ..query.clone() })
            .await?;
        keys.extend(found.keys);
        after = found.next;
        if after.is_none() || keys.len() >= PAGE_SIZE || context.operator().now() >= end {
            break;
        }
    }
    let link = after.map(|after| context.query.clone().with("after", BASE64.encode(after)).link(page));
    Ok((keys, link))
}

/// Renders the links below a page of `len` keys. A store's cursor only moves forward, so there is no previous page.
pub(crate) fn page_links(context: &RequestContext, page: &str, next: Option<&str>, len: usize) -> Html {
    let first = context.query.get("after").map(|_| context.query.clone().with("after", "").link(page));
    html! {
        @if first.is_some() || next.is_some() {
            nav.pager aria-label="Pagination" {
                @if let Some(first) = first { a.button rel="first" href=(first) { "First" } }
                @if let Some(next) = next {
                    a.button href=(next) rel="next" { @if len < PAGE_SIZE { "Keep searching" } @else { "Next" } }
                }
            }
        }
    }
}

pub(crate) const fn explain_state(state: State) -> &'static str {
    match state {
        State::InProgress => "A worker is handling the message.",
        State::Interrupted => {
            "The worker stopped responding. Another worker takes over on the next delivery."
        }
        State::Released => {
            "The message is waiting for its next attempt, or behind an earlier message of its key."
        }
        State::Owed => "The message failed permanently, and its dead letter is not written yet.",
        State::Failed => {
            "The message has failed permanently or was cancelled, and is not retried automatically."
        }
        State::Completed => "The message was processed, and its duplicates are skipped.",
    }
}

/// Such a record does not say when its message runs, because its queue decides that.
pub(crate) fn is_due_in_store(key: &Key) -> bool {
    waits_in_store(key) && key.not_before <= Some(key.now)
}

/// The store records a cancelled job as failed, although nothing went wrong.
pub(crate) fn state_of(key: &Key) -> Html {
    if is_cancelled(key) { badge("", "cancelled") } else { state(key.state) }
}

fn state(state: State) -> Html {
    html! { @for (_, _, text, tone) in STATES.iter().filter(|(known, ..)| *known == state) { (badge(tone, text)) } }
}

/// `holders` has the holder of each key that is held.
pub(crate) fn list(keys: &[Key], holders: &HashMap<DedupKey, DedupKey>, if_empty: &str) -> Html {
    let rows = keys.iter().map(|key| {
        let details = html! {
            @if let Some(owner) = &key.owner { "worker " span.id { (short_text(owner)) } }
            @if let Some(until) = key.lease_until {
                @if until > key.now { ", lock expires " } @else { ", lock expired " } (relative_time(until, key.now))
            }
            @if let Some(holder) = holders.get(&key.key) { (super::queue::held_by(holder)) }
            @else if is_due_in_store(key) { "waits in the store" }
            @else if let Some(from) = key.not_before {
                "may run again " @if from > key.now { (relative_time(from, key.now)) } @else { "now" }
            }
            @if !is_cancelled(key) {
                @if let Some(reason) = key.reason { " " (reason_label(reason)) }
                @if let Some(detail) = &key.detail { ": " (short_text(&*error_heading(detail))) }
            }
            @if let (State::Completed, Some(at)) = (key.state, key.ended_at) { "done " (relative_time(at, key.now)) }
        };
        let scope = short_text(key.key.scope().as_str());
        let attempts = cell(number(key.counters.attempts()));
        [message_link(&key.key), scope, state_of(key), details, attempts, relative_time(key.first_at, key.now)]
    });
    table(["ID", "Scope", "State", "Details", "#Failed attempts", "Started"], rows, if_empty)
}
