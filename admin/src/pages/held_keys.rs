//! Renders an ordering key that is held: the message or dead letter that holds it, and the messages behind that.

use einmal::__private::{HeldKey, find_held_by, holder_key};
use einmal::operator::{DeadLetterInfo, QueueEntry, error_heading};
use einmal::{DedupKey, Timestamp};
use maud::{Html, html};

use super::queue;
use crate::components::{facts, table};
use crate::context::RequestContext;
use crate::params::Params;
use crate::problem::Problem;
use crate::text::{count, long_text};

/// Renders a result of the search.
pub(super) fn search_result(context: &RequestContext, key: &HeldKey) -> Html {
    let HeldKey { holder, .. } = key;
    let now = context.operator().now();
    let list = Params::new("queue", &key.queue);
    html! {
        section.card.held-key {
            h2 { "This ordering key is held" }
            (facts([
                ("Held by", Some(queue::id(&key.queue, holder))),
                ("State", Some(queue::state(holder, now))),
                ("Last error", holder.last_error.as_ref().map(|error| long_text(&*error_heading(error)))),
                ("Queue", Some(html! { a href=(list.link("queue")) { (long_text(&key.queue)) } })),
            ]))
            @if context.can_operate() { p.buttons { (queue::buttons(&list, holder)) } }
            (held_messages(key, now))
        }
    }
}

/// Lists what the message with `key` holds in `queue`. It renders nothing if that holds no messages.
pub(super) async fn held_by_message(
    context: &RequestContext,
    queue: &str,
    key: &DedupKey,
) -> Result<Html, Problem> {
    let found = find_held_by(context.operator(), queue, key).await?;
    Ok(html! {
        @for held_key in &found {
            section.card.held-key {
                h2 { "Messages that it holds" }
                (held_messages(held_key, context.operator().now()))
            }
        }
    })
}

/// Works like [`held_by_message`] for a dead letter.
pub(super) async fn held_by_dead_letter(
    context: &RequestContext,
    dead_letter: &DeadLetterInfo,
) -> Result<Html, Problem> {
    match holder_key(dead_letter) {
        Some(key) => held_by_message(context, &dead_letter.queue, &key).await,
        None => Ok(html! {}),
    }
}

fn held_messages(key: &HeldKey, now: Timestamp) -> Html {
    let row = |entry: &QueueEntry| [queue::id(&key.queue, entry), queue::state(entry, now)];
    html! {
        p {
            "Held: " @if key.is_minimum { "at least " } (count(key.count, "message")) "."
            @if key.count > key.held.len() as u64 { " Not all of them are listed here." }
        }
        @if !key.held.is_empty() { (table(["ID", "State"], key.held.iter().map(row), "")) }
    }
}
