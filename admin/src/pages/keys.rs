//! Keys, by their state.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use einmal::operator::Key;
use einmal::store::{RecordQuery, State};
use maud::{Markup, html};

use crate::components::{badge, cell, field, message_link, table};
use crate::problem::Problem;
use crate::text::{number, short, when};
use crate::context::{PageResult, RequestContext};

const PAGE: usize = 100;
/// For so long a large store is searched, before what was found is shown.
const SEARCH_TIME: Duration = Duration::from_secs(2);

/// With its name in a link, in words, and its tone.
const STATES: [(State, &str, &str, &str); 6] = [
    (State::InProgress, "in_progress", "in progress", "busy"),
    (State::Interrupted, "interrupted", "interrupted", "warn"),
    (State::Released, "released", "released", "warn"),
    (State::Owed, "owed", "letter owed", "bad"),
    (State::Failed, "failed", "failed", "bad"),
    (State::Completed, "completed", "completed", "good"),
];

pub(crate) async fn show(context: RequestContext) -> PageResult {
    let wanted = context.query.get("state").unwrap_or("in_progress");
    let state = STATES.iter().find(|(_, name, ..)| *name == wanted);
    let (state, ..) = state.ok_or_else(|| Problem::invalid("There is no such state."))?;
    let query = RecordQuery { scope: context.scope()?, state: Some(*state), ..RecordQuery::default() };
    let (keys, more) = search_keys(&context, query, "keys").await?;
    let body = html! {
        h1 { "Keys" }
        nav.pills aria-label="States" {
            @for (_, name, text, _) in STATES {
                a href=(context.query.only(&["scope"]).with("state", name).link("keys"))
                    aria-current=[(name == wanted).then_some("true")] { (text) }
            }
        }
        section.card {
            form.fields action="keys" {
                input type="hidden" name="state" value=(wanted);
                (field(&context.query, "scope", "Scope", "all"))
                p.buttons { button { "Apply" } }
            }
            (list(&keys, if more.is_some() { "None so far." } else { "No key is in this state." }))
            @if let Some(more) = more { (more) }
        }
    };
    Ok(context.page("Keys", "keys", &body))
}

/// A page of keys, and a link to what follows. A store may answer many empty pages before one that has any.
pub(crate) async fn search_keys(
    context: &RequestContext,
    query: RecordQuery,
    page: &str,
) -> Result<(Vec<Key>, Option<Markup>), Problem> {
    let after = context.query.get("after").map(|after| BASE64.decode(after)).transpose();
    let mut after = after.map_err(|_| Problem::invalid("This link is damaged."))?.map(Into::into);
    let (mut keys, end) = (Vec::new(), context.operator().now().after(SEARCH_TIME));
    loop {
        let found =
            context.operator().keys(RecordQuery { after, limit: PAGE - keys.len(), ..query.clone() }).await?;
        keys.extend(found.keys);
        after = found.next;
        if after.is_none() || keys.len() >= PAGE || context.operator().now() >= end {
            break;
        }
    }
    let link = after.map(|after| context.query.clone().with("after", BASE64.encode(after)).link(page));
    Ok((keys, link.map(|link| html! { p.buttons { a.button href=(link) { "Look further" } } })))
}

pub(crate) fn state(state: State) -> Markup {
    html! { @for (_, _, text, tone) in STATES.iter().filter(|(known, ..)| *known == state) { (badge(tone, text)) } }
}

pub(crate) fn list(keys: &[Key], if_empty: &str) -> Markup {
    let rows = keys.iter().map(|key| {
        let details = html! {
            @if let Some(owner) = &key.owner { "owner " span.id { (short(owner)) } }
            @if let Some(until) = key.lease_until {
                @if until > key.now { ", lease ends " } @else { ", lease ended " } (when(until, key.now))
            }
            @if let Some(from) = key.not_before {
                "may run again " @if from > key.now { (when(from, key.now)) } @else { "now" }
            }
            @if let Some(reason) = key.reason { " " (reason) }
            @if let Some(detail) = &key.detail { ": " (short(detail)) }
            @if let (State::Completed, Some(at)) = (key.state, key.ended_at) { "done " (when(at, key.now)) }
        };
        let (scope, attempts) = (short(key.key.scope().as_str()), cell(number(key.counters.attempts())));
        [message_link(&key.key), scope, state(key.state), details, attempts, when(key.first_at, key.now)]
    });
    table(["Id", "Scope", "State", "Details", "#Failed attempts", "Begun"], rows, if_empty)
}
