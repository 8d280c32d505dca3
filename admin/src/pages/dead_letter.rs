//! The page for a single dead letter, which can also reveal its payload and header values.

use einmal::Delivery;
use einmal::operator::{Actor, DeadLetterInfo, DeadLetterKind};
use maud::{Markup, html};

use crate::actions::dead_letters::{DeadLetterAction, buttons};
use crate::components::{cell, facts, message_link, table};
use crate::context::{PageResult, RequestContext};
use crate::filter;
use crate::problem::Problem;
use crate::text::{count, long_text, number, payload_block, relative_time_and_date, short_text};

const MAX_HEADERS: usize = 200;

/// Shows the dead letter without its payload and header values.
pub(crate) async fn show(context: RequestContext) -> PageResult {
    Ok(page(&context, &find(&context).await?, false))
}

/// Shows the payload and header values. This is a POST because it writes to the audit log. If that write fails,
/// nothing is shown.
pub(crate) async fn reveal(context: RequestContext) -> PageResult {
    context.require_payload_access()?;
    let dead_letter = find(&context).await?;
    let (actor, what) = (
        Actor::new(&context.access.who, ""),
        format!("payload and headers of dead letter {}", dead_letter.id),
    );
    context.operator().record(&actor, "look", what, dead_letter.key.as_ref()).await?;
    Ok(page(&context, &dead_letter, true))
}

async fn find(context: &RequestContext) -> Result<DeadLetterInfo, Problem> {
    let dead_letter = context.operator().dead_letters(&filter::read(context)?, 1).await?.pop();
    dead_letter.ok_or_else(|| {
        Problem::missing("This dead letter was not found. It may have been redriven or archived.")
    })
}

fn page(
    context: &RequestContext,
    dead_letter: &DeadLetterInfo,
    is_revealed: bool,
) -> axum::response::Response {
    let (params, now) = (filter::for_dead_letter(dead_letter), context.operator().now());
    let title = if dead_letter.is_archived { "Archived dead letter" } else { "Dead letter" };
    let needs_id = matches!(dead_letter.kind, DeadLetterKind::NeedsId | DeadLetterKind::Foreign)
        && !dead_letter.is_archived;
    let body = html! {
        .heading {
            h1 { (title) }
            @if context.can_operate() {
                p.buttons { @if needs_id { (DeadLetterAction::Archive.button(&params, "")) } @else { (buttons(&params, "")) } }
            }
        }
        section.card {
            (facts([
                ("Message", dead_letter.key.as_ref().map(message_link)),
                ("Scope", Some(short_text(&dead_letter.scope))),
                ("Reason", Some(short_text(&dead_letter.reason))),
                ("Error", dead_letter.error.as_ref().map(long_text)),
                ("Attempts", Some(cell(number(dead_letter.attempts)))),
                ("Redrives", Some(cell(number(dead_letter.redrives)))),
                ("Previous failure", dead_letter.failed_before.as_ref().map(long_text)),
                ("Source position", dead_letter.position.as_ref().map(short_text)),
                ("First claimed", dead_letter.first_at.map(|at| relative_time_and_date(at, now))),
                ("Dead-lettered", Some(relative_time_and_date(dead_letter.at, now))),
                ("Dead letter ID", Some(html! { span.id { (short_text(&dead_letter.id)) } })),
            ]))
        }
        @if needs_id && context.can_operate() {
            form.card action="move" {
                h2 { "Redrive with an ID" }
                p { "This message has no ID. Assign one that no other message has or will have." }
                @for (name, value) in [("action", "redrive"), ("scope", &dead_letter.scope), ("letter", &dead_letter.id), ("limit", "1")] {
                    input type="hidden" name=(name) value=(value);
                }
                .fields {
                    label { "Message ID" input name="as_id" required maxlength="255" autocapitalize="off"; }
                    p.buttons { button.primary { "Redrive…" } }
                }
            }
        }
        section.card #content {
            h2 { "Headers and payload" }
            @match &dead_letter.delivery {
                None => p.empty { "The dead letter cannot be read." },
                Some(delivery) if is_revealed => (full_content(delivery)),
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
    context.page(title, "letters", &body)
}

fn redacted_content(delivery: &Delivery) -> Markup {
    let headers = delivery.headers();
    let names = html! { ul.chips { @for (name, _) in headers.iter().take(MAX_HEADERS) { li { (short_text(&**name)) } } } };
    let size =
        delivery.payload().map_or_else(|| "none".to_owned(), |bytes| count(bytes.len() as u64, "byte"));
    facts([("Headers", (!headers.is_empty()).then_some(names)), ("Payload", Some(cell(size)))])
}

fn full_content(delivery: &Delivery) -> Markup {
    let headers = delivery.headers();
    let rows = headers.iter().take(MAX_HEADERS).map(|(name, value)| {
        [short_text(&**name), value.as_ref().map_or_else(|| html! { span.quiet { "no value" } }, long_text)]
    });
    html! {
        (table(["Header", "Value"], rows, "The message has no headers."))
        @if headers.len() > MAX_HEADERS { p.quiet { "Showing only the first of " (count(headers.len() as u64, "header")) "." } }
        @if let Some(key) = delivery.key() { h3 { "Record key" } p.id { (long_text(key)) } }
        h3 { "Payload" }
        @match delivery.payload() { Some(payload) => (payload_block(payload)), None => p.empty { "The message has no payload." } }
    }
}
