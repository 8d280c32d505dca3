//! The page for a single dead letter, which can also reveal its payload and header values.

pub(super) mod errors;
mod payload;

use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::response::IntoResponse;
use einmal::Delivery;
use einmal::operator::{Actor, DeadLetterInfo, DeadLetterKind, Redrivability};
use maud::{Markup, html};

use crate::actions::dead_letters::DeadLetterAction;
use crate::components::{cell, facts, hidden_fields, message_link, table, with_progress};
use crate::context::{PageResult, RequestContext};
use crate::filter;
use crate::params::Params;
use crate::problem::Problem;
use crate::text::{count, long_text, number, reason_label, relative_time_and_date, short_text};

const MAX_HEADERS: usize = 200;

/// Shows the dead letter without its payload and header values.
pub(crate) async fn show(context: RequestContext) -> PageResult {
    with_progress(context, |context| async move { page(&context, &find(&context).await?, false).await }).await
}

/// Shows the payload and header values. This is a POST because it writes to the audit log. If that write fails,
/// nothing is shown.
pub(crate) async fn reveal(context: RequestContext) -> PageResult {
    context.require_payload_access()?;
    let dead_letter = find(&context).await?;
    audit(&context, &dead_letter, "look", "payload and headers").await?;
    page(&context, &dead_letter, true).await
}

/// Responds with the exact bytes of the payload, under the same conditions as [`reveal`].
///
/// The message determines neither the content type nor the file's extension, so that neither the browser nor the
/// desktop interprets the payload.
pub(crate) async fn download(context: RequestContext) -> PageResult {
    context.require_payload_access()?;
    let dead_letter = find(&context).await?;
    let payload = dead_letter.delivery.as_ref().and_then(Delivery::payload).cloned();
    let payload = payload.ok_or_else(|| Problem::missing("This dead letter has no payload."))?;
    audit(&context, &dead_letter, "download", "payload").await?;
    let id = dead_letter.key.as_ref().map_or(&*dead_letter.id, |key| key.id().as_str());
    let name: String = id.chars().take(64).map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).collect();
    let disposition = format!("attachment; filename=\"payload-{name}.bin\"");
    Ok(([(CONTENT_TYPE, "application/octet-stream"), (CONTENT_DISPOSITION, &*disposition)], payload)
        .into_response())
}

async fn audit(
    context: &RequestContext,
    dead_letter: &DeadLetterInfo,
    action: &str,
    part: &str,
) -> Result<(), Problem> {
    let actor = Actor::new(&context.access.who, "");
    let what = format!("{part} of dead letter {}", dead_letter.id);
    Ok(context.operator().record(&actor, action, what, dead_letter.key.as_ref()).await?)
}

async fn find(context: &RequestContext) -> Result<DeadLetterInfo, Problem> {
    let dead_letter = filter::operator(context)?.dead_letters(&filter::read(context)?, 1).await?.pop();
    dead_letter.ok_or_else(|| {
        Problem::missing("This dead letter was not found. It may have been redriven or archived.")
    })
}

/// Renders a page's title with the actions for `dead_letter`. Redrive is offered only if it would have an effect, and
/// the highlighted button is the next step towards running the message.
pub(super) async fn heading(
    context: &RequestContext,
    title: &Markup,
    dead_letter: &DeadLetterInfo,
) -> Result<Markup, Problem> {
    let state = context.operator().redrivability(dead_letter).await?;
    let params = filter::for_dead_letter(dead_letter);
    let [next_step, discard] = DeadLetterAction::available_for(&params);
    let can_run = matches!(state, Redrivability::Ready | Redrivability::NeedsId | Redrivability::Archived);
    Ok(html! {
        .heading {
            h1 { (title) }
            @if context.can_operate() {
                p.buttons {
                    @if can_run || matches!(state, Redrivability::Completed | Redrivability::IdReused) { (next_step.button(&params, "", can_run)) }
                    (discard.button(&params, "", false))
                }
            }
        }
        p.quiet { (state.explanation()) }
    })
}

async fn page(context: &RequestContext, dead_letter: &DeadLetterInfo, is_revealed: bool) -> PageResult {
    let params = filter::for_dead_letter(dead_letter);
    let now = context.operator().now();
    let title = if dead_letter.is_archived { "Archived dead letter" } else { "Dead letter" };
    let needs_id = matches!(dead_letter.kind, DeadLetterKind::NeedsId | DeadLetterKind::Foreign)
        && !dead_letter.is_archived
        || context.operator().redrivability(dead_letter).await? == Redrivability::IdReused;
    let heading = heading(context, &cell(title), dead_letter).await?;
    let body = html! {
        (heading)
        section.card {
            (facts([
                ("Message", dead_letter.key.as_ref().map(message_link)),
                ("Scope", Some(short_text(&dead_letter.scope))),
                ("Reason", Some(short_text(reason_label(&dead_letter.reason)))),
                ("Attempts", Some(cell(number(dead_letter.attempts)))),
                ("Redriven", (dead_letter.redrives > 0).then(|| cell(count(dead_letter.redrives.into(), "time")))),
                ("Received from", dead_letter.position.as_ref().map(short_text)),
                ("First attempt", dead_letter.first_at.map(|at| relative_time_and_date(at, now))),
                ("Dead-lettered", Some(relative_time_and_date(dead_letter.at, now))),
                ("Dead letter ID", Some(html! { span.id { (short_text(&dead_letter.id)) } })),
            ]))
        }
        (errors::card(dead_letter))
        @if needs_id && context.can_operate() {
            form.card action="move" {
                h2 { "Redrive with an ID" }
                p { "If the worker cannot find an ID in this message, assign one that no other message has or will have." }
                (hidden_fields(&params.clone().with("action", "redrive")))
                .fields {
                    label { "Message ID" input name="as_id" required maxlength="255" autocapitalize="off"; }
                    p.buttons { button { "Redrive…" } }
                }
            }
        }
        section.card #content {
            h2 { "Headers and payload" }
            @match &dead_letter.delivery {
                None => p.empty { "The dead letter cannot be read." },
                Some(delivery) if is_revealed => (full_content(delivery, context.form.get("view"), &params)),
                Some(delivery) => {
                    (redacted_content(delivery))
                    @if context.access.payloads {
                        form.row method="post" action={ (params.link("look")) "#content" } {
                            button #look { "Show values and payload" }
                            span.quiet { "Viewing them is recorded in the audit log." }
                        }
                    } @else { p.quiet { "You do not have permission to view the payload or header values." } }
                }
            }
        }
    };
    Ok(context.page(title, "letters", &body))
}

fn redacted_content(delivery: &Delivery) -> Markup {
    let headers = delivery.headers();
    let names = html! { ul.chips { @for (name, _) in headers.iter().take(MAX_HEADERS) { li { (short_text(&**name)) } } } };
    let size =
        delivery.payload().map_or_else(|| "none".to_owned(), |bytes| count(bytes.len() as u64, "byte"));
    facts([("Headers", (!headers.is_empty()).then_some(names)), ("Payload", Some(cell(size)))])
}

fn full_content(delivery: &Delivery, view: Option<&str>, params: &Params) -> Markup {
    let headers = delivery.headers();
    let rows = headers.iter().take(MAX_HEADERS).map(|(name, value)| {
        [short_text(&**name), value.as_ref().map_or_else(|| html! { span.quiet { "no value" } }, long_text)]
    });
    html! {
        (table(["Header", "Value"], rows, "The message has no headers."))
        @if headers.len() > MAX_HEADERS { p.quiet { "Showing only the first of " (count(headers.len() as u64, "header")) "." } }
        @if let Some(key) = delivery.key() { h3 { "Record key" } p.id { (long_text(key)) } }
        @match delivery.payload() {
            Some(bytes) => (payload::viewer(bytes, view, params)),
            None => p.empty { "The message has no payload." },
        }
    }
}
