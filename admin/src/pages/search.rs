//! Finds a message by its id, in one scope or in all.

use std::collections::BTreeSet;

use axum::response::{IntoResponse, Redirect};
use einmal::DedupKey;
use einmal::operator::Filter;
use einmal::store::RecordQuery;
use maud::html;

use super::{keys, letters};
use crate::params::Params;
use crate::parts::field;
use crate::problem::Problem;
use crate::visit::{Answer, Visit};

const LETTERS_MOST: usize = 50;

pub(crate) async fn show(visit: Visit) -> Answer {
    let to = |key: &DedupKey| Ok(Redirect::to(&Params::of_key(key).link("message")).into_response());
    let id = visit.id("id")?.ok_or_else(|| Problem::invalid("An id is needed."))?;
    if let Some(scope) = visit.scope()? {
        return to(&DedupKey::new(scope, id));
    }
    // A letter outlives its key.
    let filter = Filter { ids: vec![id.as_str().to_owned()], ..Filter::default() };
    let mut found = visit.operator().letters(&filter, LETTERS_MOST).await?;
    found.extend(visit.operator().letters(&Filter { archived: true, ..filter }, LETTERS_MOST).await?);
    let (keys, more) =
        keys::gather(&visit, RecordQuery { id: Some(id), ..RecordQuery::default() }, "search").await?;

    let of_letters = found.iter().map(|letter| letter.key.as_ref());
    let all: BTreeSet<_> = keys.iter().map(|key| Some(&key.key)).chain(of_letters).collect();
    if let (Some(Some(key)), 1, None) = (all.first(), all.len(), &more) {
        return to(key);
    }
    let if_empty = match more {
        Some(_) => "None so far. With a scope it is found at once.",
        None if visit.query.get("id").is_some_and(|id| id.trim() != id) => {
            "No key has this id, which begins or ends with a space."
        }
        None => "No key has this id. It never came, or its retention has ended.",
    };
    let body = html! {
        h1 { "Search" }
        section.card {
            form.fields action="search" {
                (field(&visit.query, "id", "Message id", ""))
                (field(&visit.query, "scope", "Scope", "all"))
                p.buttons { button { "Find" } }
            }
            (keys::list(&keys, if_empty))
            @if let Some(more) = more { (more) }
        }
        @if !found.is_empty() { section.card { h2 { "Dead letters" } (letters::list(&found, visit.operator().now())) } }
    };
    Ok(visit.page("Search", "", &body))
}
