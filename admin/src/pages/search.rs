//! The search page, which finds a message by its ID, or what holds an ordering key, in one scope or in all scopes.

use std::collections::{BTreeSet, HashMap};

use axum::response::{IntoResponse, Redirect, Response};
use einmal::__private::{HeldKey, WaitingMessages, find_held_keys, find_holders, find_waiting};
use einmal::operator::{DeadLetterInfo, Filter, Key};
use einmal::store::RecordQuery;
use einmal::{DedupKey, MessageId};
use maud::{Html, html};

use super::{dead_letters, held_keys, keys};
use crate::components::{field, message_link, with_progress};
use crate::context::{PageResult, RequestContext};
use crate::params::Params;
use crate::problem::Problem;
use crate::text::short_text;

/// One more than is listed, which shows whether there are more.
const MAX_DEAD_LETTERS: usize = dead_letters::EXCERPT_SIZE + 1;

/// What a search in all scopes has found.
struct Findings {
    records: Vec<Key>,
    /// The holders of those records that are held.
    holders: HashMap<DedupKey, DedupKey>,
    /// The link that continues the search for records, if it is incomplete.
    next_page_link: Option<String>,
    dead_letters: Vec<DeadLetterInfo>,
    /// The messages that wait in the store, without those that are among `records`.
    waiting: WaitingMessages,
}

pub(crate) async fn show(context: RequestContext) -> PageResult {
    with_progress(context, render).await
}

async fn render(context: RequestContext) -> PageResult {
    let context = crate::filter::normalize(context).await?;
    let id = context.id("id")?.ok_or_else(|| Problem::invalid("Enter a message ID or an ordering key."))?;
    // A space can be part of an ID, so the trimmed ID is searched only if the given one has no match.
    let trimmed_search = link_to_trimmed_search(&context, &id);

    let scope = context.scope()?;
    // The search for an ordering key reads many entries, and a message's own page lists what it holds.
    if let Some(key) = scope.clone().map(|scope| DedupKey::new(scope, id.clone()))
        && context.operator().key(&key).await?.is_some()
    {
        return Ok(redirect_to_message(&key));
    }
    // Like the filter for record keys, this search would let a user discover a key by guessing.
    let held = if context.access.payloads && context.query.get("after").is_none() {
        find_held_keys(context.operator(), scope.as_ref(), id.as_str()).await?
    } else {
        Vec::new()
    };
    if !held.is_empty() {
        let findings = search_all_scopes(&context, &id).await?;
        return Ok(context.page("Search", "", &results(&context, &findings, &held)));
    }

    if let Some(scope) = scope {
        let key = DedupKey::new(scope, id);
        if let Some(link) = &trimmed_search {
            return Ok(Redirect::to(link).into_response());
        }
        return Ok(redirect_to_message(&key));
    }

    let findings = search_all_scopes(&context, &id).await?;
    if let Some(link) = &trimmed_search
        && findings.is_empty()
    {
        return Ok(Redirect::to(link).into_response());
    }
    if let Some(key) = findings.only_match() {
        return Ok(redirect_to_message(key));
    }
    Ok(context.page("Search", "", &results(&context, &findings, &[])))
}

/// Returns the link to a search for `id` without the whitespace around it, if that is another ID.
fn link_to_trimmed_search(context: &RequestContext, id: &MessageId) -> Option<String> {
    let trimmed = id.as_str().trim();
    if trimmed.is_empty() || trimmed == id.as_str() {
        return None;
    }
    Some(context.query.only(&["scope"]).with("id", trimmed).link("search"))
}

fn redirect_to_message(key: &DedupKey) -> Response {
    Redirect::to(&Params::for_key(key).link("message")).into_response()
}

async fn search_all_scopes(context: &RequestContext, id: &MessageId) -> Result<Findings, Problem> {
    let operator = context.operator();
    let is_first_page = context.query.get("after").is_none();
    // The searches for dead letters and for records share one time limit, so that the page responds within a second.
    let began = operator.now();

    // Search dead letters too, because they outlive their keys.
    let mut filter = Filter { ids: vec![id.as_str().to_owned()], ..Filter::default() };
    let mut dead_letters = operator.dead_letters(&filter, MAX_DEAD_LETTERS).await?;
    filter.archived = true;
    let archived = operator.dead_letters(&filter, MAX_DEAD_LETTERS).await?;
    dead_letters.extend(archived);

    let query = RecordQuery { id: Some(id.clone()), ..RecordQuery::default() };
    let (mut records, next_page_link) = keys::search_keys(context, query, "search", began).await?;
    // If the time ran out without a match, try the scopes that are known to be in use.
    if is_first_page && records.is_empty() && next_page_link.is_some() {
        records = operator.keys_in_known_scopes(id).await?;
    }

    let mut waiting = if is_first_page {
        find_waiting(operator, None, id, false).await?
    } else {
        WaitingMessages::default()
    };
    waiting.found.retain(|(key, _)| records.iter().all(|record| record.key != *key));
    let holders = find_holders(operator, &records).await?;
    Ok(Findings { records, holders, next_page_link, dead_letters, waiting })
}

impl Findings {
    fn is_empty(&self) -> bool {
        self.records.is_empty() && self.dead_letters.is_empty() && self.waiting.found.is_empty()
    }

    /// Returns the key that all findings have, if the search is complete.
    fn only_match(&self) -> Option<&DedupKey> {
        if self.next_page_link.is_some() {
            return None;
        }
        let mut keys = BTreeSet::new();
        keys.extend(self.records.iter().map(|record| &record.key));
        keys.extend(self.waiting.found.iter().map(|(key, _)| key));
        for dead_letter in &self.dead_letters {
            // No message's page shows a dead letter without a key, so a redirect would hide it.
            let key = dead_letter.key.as_ref()?;
            keys.insert(key);
        }
        if keys.len() == 1 { keys.pop_first() } else { None }
    }

    /// Returns the text for an empty list of records. An incomplete search is mentioned before "no message", because
    /// the message may then still exist.
    fn explain_no_records(&self) -> &'static str {
        let has_dead_letters = !self.dead_letters.is_empty();
        let has_next_page = self.next_page_link.is_some();
        if !self.waiting.found.is_empty() {
            "The messages above have this ID."
        } else if has_dead_letters && has_next_page {
            "Other scopes may have this ID too."
        } else if has_dead_letters {
            "Only dead letters have this ID."
        } else if has_next_page {
            "No match so far. Keep searching in rarely used scopes, or enter a scope."
        } else if !self.waiting.unread_queues.is_empty() {
            "No match so far. Some queues are too long to search here, and `einmal get --all-scopes` reads all of them."
        } else {
            "No message has this ID. If it is a message's ID, that message never arrived, or its retention has expired."
        }
    }
}

/// Says what is known about the searched text as an ordering key, if nothing was found.
fn explain_ordering_key(context: &RequestContext) -> Html {
    let dead_letters = Params::new("record_key", context.query.get("id").unwrap_or_default()).link("letters");
    html! {
        p.quiet {
            @if context.access.payloads {
                "If this is an ordering key, nothing was found that holds it. "
                a href=(dead_letters) { "Search the dead letters for this key" }
            } @else { (keys_not_searched()) }
        }
    }
}

pub(super) fn keys_not_searched() -> Html {
    html! {
        "Ordering keys were not searched, because that needs the permission to view payloads. "
        code { "einmal serve --show-payloads" } " gives it."
    }
}

fn results(context: &RequestContext, findings: &Findings, held: &[HeldKey]) -> Html {
    html! {
        h1 { "Search" }
        @for key in held { (held_keys::search_result(context, key)) }
        @if !findings.dead_letters.is_empty() {
            section.card {
                h2 { "Dead letters" }
                (dead_letters::excerpt(&findings.dead_letters, &context.query.only(&["id"]), context.operator().now()))
            }
        }
        @if !findings.waiting.found.is_empty() {
            section.card #waiting {
                h2 { "Waiting in the store" }
                @for (key, stored) in &findings.waiting.found {
                    p { (message_link(key)) " waits in the queue " (short_text(&stored.queue)) "." }
                }
            }
        }
        section.card {
            form.fields action="search" {
                (field(&context.query, "id", "Message ID or ordering key", ""))
                (field(&context.query, "scope", "Scope", "all"))
                p.buttons { button { "Find" } }
            }
            @if held.is_empty() || !findings.records.is_empty() {
                (keys::list(&findings.records, &findings.holders, findings.explain_no_records()))
            }
            @if held.is_empty() && findings.is_empty() { (explain_ordering_key(context)) }
            (keys::page_links(context, "search", findings.next_page_link.as_deref(), findings.records.len()))
        }
    }
}
