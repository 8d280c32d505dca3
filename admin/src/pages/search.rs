//! The search page, which finds a message by ID in one scope or in all scopes.

use std::collections::BTreeSet;

use axum::response::{IntoResponse, Redirect};
use einmal::__private::{WaitingMessages, find_waiting};
use einmal::DedupKey;
use einmal::operator::Filter;
use einmal::store::RecordQuery;
use maud::html;

use super::{dead_letters, keys};
use crate::components::{field, message_link, with_progress};
use crate::context::{PageResult, RequestContext};
use crate::params::Params;
use crate::problem::Problem;
use crate::text::short_text;

/// One more than is listed, which shows whether there are more.
const MAX_DEAD_LETTERS: usize = dead_letters::EXCERPT_SIZE + 1;

pub(crate) async fn show(context: RequestContext) -> PageResult {
    with_progress(context, render).await
}

async fn render(context: RequestContext) -> PageResult {
    let context = crate::filter::normalize(context).await?;
    let redirect_to =
        |key: &DedupKey| Ok(Redirect::to(&Params::for_key(key).link("message")).into_response());
    let id = context.id("id")?.ok_or_else(|| Problem::invalid("Enter a message ID."))?;
    // A space can be part of an ID, so the trimmed ID is searched only if the given one has no match.
    let trimmed = Some(id.as_str().trim()).filter(|trimmed| !trimmed.is_empty() && *trimmed != id.as_str());
    let trimmed_search =
        trimmed.map(|trimmed| context.query.only(&["scope"]).with("id", trimmed).link("search"));
    if let Some(scope) = context.scope()? {
        let key = DedupKey::new(scope, id);
        if let Some(link) = &trimmed_search
            && context.operator().key(&key).await?.is_none()
        {
            return Ok(Redirect::to(link).into_response());
        }
        return redirect_to(&key);
    }
    // Both searches share one time limit, so that the page responds within a second.
    let began = context.operator().now();
    // Search dead letters too, because they outlive their keys.
    let filter = Filter { ids: vec![id.as_str().to_owned()], ..Filter::default() };
    let mut found = context.operator().dead_letters(&filter, MAX_DEAD_LETTERS).await?;
    found.extend(
        context.operator().dead_letters(&Filter { archived: true, ..filter }, MAX_DEAD_LETTERS).await?,
    );
    let query = RecordQuery { id: Some(id.clone()), ..RecordQuery::default() };
    let (mut keys, next_page_link) = keys::search_keys(&context, query, "search", began).await?;
    if keys.is_empty() && next_page_link.is_some() && context.query.get("after").is_none() {
        keys = context.operator().keys_in_known_scopes(&id).await?;
    }
    let is_first_page = context.query.get("after").is_none();
    let WaitingMessages { found: mut waiting, unread_queues, .. } = match is_first_page {
        true => find_waiting(context.operator(), None, &id, false).await?,
        false => WaitingMessages::default(),
    };
    waiting.retain(|(key, _)| keys.iter().all(|listed| listed.key != *key));

    // `None` stands for the dead letters without a key, which have no page to redirect to.
    let mut matches: BTreeSet<Option<&DedupKey>> = keys.iter().map(|listed| Some(&listed.key)).collect();
    matches.extend(found.iter().map(|dead_letter| dead_letter.key.as_ref()));
    matches.extend(waiting.iter().map(|(key, _)| Some(key)));
    let has_next_page = next_page_link.is_some();
    if let Some(link) = trimmed_search.filter(|_| matches.is_empty()) {
        return Ok(Redirect::to(&link).into_response());
    }
    let is_only_match = matches.len() == 1 && !has_next_page;
    if is_only_match && let Some(key) = matches.first().copied().flatten() {
        return redirect_to(key);
    }

    // The list of records shows this text if it is empty.
    let if_empty = if !waiting.is_empty() {
        "No record has this ID yet."
    } else if found.is_empty() {
        explain_no_match(has_next_page, !unread_queues.is_empty())
    } else if has_next_page {
        "Other scopes may have this ID too."
    } else {
        "Only dead letters have this ID."
    };
    let body = html! {
        h1 { "Search" }
        @if !found.is_empty() {
            section.card {
                h2 { "Dead letters" }
                (dead_letters::excerpt(&found, &context.query.only(&["id"]), context.operator().now()))
            }
        }
        @if !waiting.is_empty() {
            section.card #waiting {
                h2 { "Waiting in the store" }
                @for (key, stored) in &waiting { p { (message_link(key)) " waits in the queue " (short_text(&stored.queue)) "." } }
            }
        }
        section.card {
            form.fields action="search" {
                (field(&context.query, "id", "Message ID", ""))
                (field(&context.query, "scope", "Scope", "all"))
                p.buttons { button { "Find" } }
            }
            (keys::list(&keys, if_empty))
            (keys::page_links(&context, "search", next_page_link.as_deref(), keys.len()))
        }
    };
    Ok(context.page("Search", "", &body))
}

/// Says why nothing was found. An incomplete search comes first, because the message may then still exist.
const fn explain_no_match(has_next_page: bool, has_unread_queues: bool) -> &'static str {
    if has_next_page {
        "No match so far. Keep searching in rarely used scopes, or enter a scope."
    } else if has_unread_queues {
        "No match so far. Some queues are too long to search here, and `einmal get --all-scopes` reads all of them."
    } else {
        "No message has this ID. It never arrived, or its retention has expired."
    }
}
