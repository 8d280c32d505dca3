//! Finds a message by its id, in one scope or in all.

use std::collections::BTreeSet;

use axum::response::{IntoResponse, Redirect};
use einmal::DedupKey;
use einmal::operator::Filter;
use einmal::store::RecordQuery;
use maud::html;

use super::{keys, dead_letters};
use crate::params::Params;
use crate::components::field;
use crate::problem::Problem;
use crate::context::{PageResult, RequestContext};

const MAX_DEAD_LETTERS: usize = 50;

pub(crate) async fn show(context: RequestContext) -> PageResult {
    let to = |key: &DedupKey| Ok(Redirect::to(&Params::for_key(key).link("message")).into_response());
    let id = context.id("id")?.ok_or_else(|| Problem::invalid("An id is needed."))?;
    if let Some(scope) = context.scope()? {
        return to(&DedupKey::new(scope, id));
    }
    // A letter outlives its key.
    let filter = Filter { ids: vec![id.as_str().to_owned()], ..Filter::default() };
    let mut found = context.operator().letters(&filter, MAX_DEAD_LETTERS).await?;
    found.extend(context.operator().letters(&Filter { archived: true, ..filter }, MAX_DEAD_LETTERS).await?);
    let (keys, more) =
        keys::search_keys(&context, RecordQuery { id: Some(id), ..RecordQuery::default() }, "search").await?;

    let dead_letter_keys = found.iter().map(|dead_letter| dead_letter.key.as_ref());
    let all: BTreeSet<_> = keys.iter().map(|key| Some(&key.key)).chain(dead_letter_keys).collect();
    if let (Some(Some(key)), 1, None) = (all.first(), all.len(), &more) {
        return to(key);
    }
    let if_empty = match more {
        Some(_) => "None so far. With a scope it is found at once.",
        None if context.query.get("id").is_some_and(|id| id.trim() != id) => {
            "No key has this id, which begins or ends with a space."
        }
        None => "No key has this id. It never came, or its retention has ended.",
    };
    let body = html! {
        h1 { "Search" }
        section.card {
            form.fields action="search" {
                (field(&context.query, "id", "Message id", ""))
                (field(&context.query, "scope", "Scope", "all"))
                p.buttons { button { "Find" } }
            }
            (keys::list(&keys, if_empty))
            @if let Some(more) = more { (more) }
        }
        @if !found.is_empty() { section.card { h2 { "Dead letters" } (dead_letters::list(&found, context.operator().now())) } }
    };
    Ok(context.page("Search", "", &body))
}
