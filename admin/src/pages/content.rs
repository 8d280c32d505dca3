//! The payload and header values of a dead letter or a waiting message.
//!
//! Showing them is a POST, because it writes to the audit log. If that write fails, nothing is shown.

mod payload;

use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::response::IntoResponse;
use einmal::__private::reveal_entry;
use einmal::Delivery;
use einmal::operator::Actor;
use maud::{Html, html};

use super::dead_letter;
use crate::components::{cell, facts, table};
use crate::context::{PageResult, RequestContext};
use crate::params::Params;
use crate::problem::Problem;
use crate::text::{count, long_text, short_text};

const MAX_HEADERS: usize = 200;

pub(crate) async fn reveal(context: RequestContext) -> PageResult {
    context.require_payload_access()?;
    let Some((queue, entry)) = waiting_message(&context) else { return dead_letter::reveal(&context).await };
    let (id, delivery) = read_waiting(&context, queue, entry, "look").await?;
    let list = Params::new("queue", queue);
    let body = html! {
        h1 { "Waiting message " span.id { (short_text(&id)) } }
        p.quiet { "It waits in the queue " a href=(list.link("queue")) { (short_text(queue)) } "." }
        section.card #content {
            h2 { "Headers and payload" }
            (full(&delivery, context.form.get("view"), &list.clone().with("entry", entry)))
        }
    };
    Ok(context.page("Waiting message", "queues", &body))
}

/// Responds with the exact bytes of the payload, under the same conditions as [`reveal`].
///
/// The message determines neither the content type nor the file's extension, so that neither the browser nor the
/// desktop interprets the payload.
pub(crate) async fn download(context: RequestContext) -> PageResult {
    context.require_payload_access()?;
    let (id, delivery) = match waiting_message(&context) {
        Some((queue, entry)) => read_waiting(&context, queue, entry, "download").await?,
        None => dead_letter::read_for_download(&context).await?,
    };
    let payload =
        delivery.payload().cloned().ok_or_else(|| Problem::missing("This message has no payload."))?;
    let name: String = id.chars().take(64).map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).collect();
    let disposition = format!("attachment; filename=\"payload-{name}.bin\"");
    Ok(([(CONTENT_TYPE, "application/octet-stream"), (CONTENT_DISPOSITION, &*disposition)], payload)
        .into_response())
}

/// Returns the queue and the entry's handle, unless the request is for a dead letter.
fn waiting_message(context: &RequestContext) -> Option<(&str, &str)> {
    context.query.get("queue").zip(context.query.get("entry"))
}

/// Returns the ID and the content of a waiting message, and records the access as `action`.
async fn read_waiting(
    context: &RequestContext,
    queue: &str,
    entry: &str,
    action: &str,
) -> Result<(String, Delivery), Problem> {
    let missing = || Problem::missing("The message is no longer in the queue, or cannot be read.");
    let entry = context.operator().entry(queue, entry).await?.ok_or_else(missing)?;
    let actor = Actor::new(&context.access.who, "");
    let delivery = reveal_entry(context.operator(), queue, &entry.handle, &actor, action).await?;
    Ok((entry.id, delivery.ok_or_else(missing)?))
}

/// Renders the button that shows the content of the message that `params` selects.
pub(super) fn reveal_button(context: &RequestContext, params: &Params) -> Html {
    html! {
        @if context.access.payloads {
            form.row method="post" action={ (params.link("look")) "#content" } {
                button #look { "Show values and payload" }
                span.quiet { "Viewing them is recorded in the audit log." }
            }
        } @else { p.quiet { "You do not have permission to view the payload or header values." } }
    }
}

pub(super) fn redacted(delivery: &Delivery) -> Html {
    let headers = delivery.headers();
    let names = html! { ul.chips { @for (name, _) in headers.iter().take(MAX_HEADERS) { li { (short_text(&**name)) } } } };
    let size =
        delivery.payload().map_or_else(|| "none".to_owned(), |bytes| count(bytes.len() as u64, "byte"));
    facts([("Headers", (!headers.is_empty()).then_some(names)), ("Payload", Some(cell(size)))])
}

pub(super) fn full(delivery: &Delivery, view: Option<&str>, params: &Params) -> Html {
    let headers = delivery.headers();
    let rows = headers.iter().take(MAX_HEADERS).map(|(name, value)| {
        [short_text(&**name), value.as_ref().map_or_else(|| html! { span.quiet { "no value" } }, long_text)]
    });
    let back = match params.get("entry") {
        Some(_) => params.only(&["queue"]).link("queue"),
        None => params.link("letter"),
    };
    html! {
        p { a #hide-payload href=(back) { "Hide the values and the payload" } }
        (table(["Header", "Value"], rows, "The message has no headers."))
        @if headers.len() > MAX_HEADERS { p.quiet { "Showing only the first of " (count(headers.len() as u64, "header")) "." } }
        @if let Some(key) = delivery.key() { h3 { "Record key" } p.id { (long_text(key)) } }
        @match delivery.payload() {
            Some(bytes) => (payload::viewer(bytes, view, params)),
            None => p.empty { "The message has no payload." },
        }
    }
}
