//! The page for a single dead letter, which can also reveal its payload and header values.

pub(super) mod errors;

use einmal::Delivery;
use einmal::operator::{Actor, DeadLetterInfo, DeadLetterKind, Redrivability};
use maud::{Html, html};

use super::{content, held_keys};
use crate::actions::dead_letters::DeadLetterAction;
use crate::components::{cell, facts, hidden_fields, message_link, with_progress};
use crate::context::{PageResult, RequestContext};
use crate::filter;
use crate::problem::Problem;
use crate::text::{count, number, reason_label, relative_time_and_date, short_text};

/// Shows the dead letter without its payload and header values.
pub(crate) async fn show(context: RequestContext) -> PageResult {
    with_progress(context, |context| async move { page(&context, &find(&context).await?, false).await }).await
}

/// Records the access, and shows the payload and header values.
pub(super) async fn reveal(context: &RequestContext) -> PageResult {
    let dead_letter = find(context).await?;
    audit(context, &dead_letter, "look", "payload and headers").await?;
    page(context, &dead_letter, true).await
}

/// Records the access, and returns the message with its ID.
pub(super) async fn read_for_download(context: &RequestContext) -> Result<(String, Delivery), Problem> {
    let dead_letter = find(context).await?;
    let delivery = dead_letter.delivery.clone().filter(|delivery| delivery.payload().is_some());
    let delivery = delivery.ok_or_else(|| Problem::missing("This dead letter has no payload."))?;
    audit(context, &dead_letter, "download", "payload").await?;
    let id = dead_letter.key.as_ref().map_or(&*dead_letter.id, |key| key.id().as_str());
    Ok((id.to_owned(), delivery))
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
        Problem::missing("This dead letter was not found. It may have been redriven, archived or deleted.")
    })
}

/// Renders a page's title with the actions for `dead_letter`. Redrive is offered only if it would have an effect, and
/// the highlighted button is the next step towards running the message.
pub(super) async fn heading(
    context: &RequestContext,
    title: &Html,
    dead_letter: &DeadLetterInfo,
) -> Result<Html, Problem> {
    let state = context.operator().redrivability(dead_letter).await?;
    let params = filter::for_dead_letter(dead_letter);
    let [next_step, discard] = DeadLetterAction::available_for(&params);
    let can_run = matches!(state, Redrivability::Ready | Redrivability::NeedsId | Redrivability::Archived);
    let steps = match &dead_letter.key {
        Some(key)
            if matches!(state, Redrivability::Ready | Redrivability::Expired)
                && matches!(dead_letter.reason.as_str(), "parked" | "too_old") =>
        {
            context.operator().steps(key).await?
        }
        _ => Vec::new(),
    };
    let explanation = match steps.iter().any(einmal::operator::StepInfo::has_unknown_effect) {
        true => {
            "A redrive parks this message again, unless you first force it or complete its unfinished step, or its handler now checks that step."
        }
        false => state.explanation(),
    };
    Ok(html! {
        .heading {
            h1 { (title) }
            @if context.can_operate() {
                p.buttons {
                    @if can_run || matches!(state, Redrivability::Completed | Redrivability::IdReused | Redrivability::Expired | Redrivability::Hooked | Redrivability::Unrecorded) { (next_step.button(&params, "", can_run)) }
                    (discard.button(&params, "", false))
                }
            }
        }
        p.quiet { (explanation) }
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
    let held = held_keys::held_by_dead_letter(context, dead_letter).await?;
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
        (held)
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
                Some(delivery) if is_revealed => (content::full(delivery, context.form.get("view"), &params)),
                Some(delivery) => {
                    (content::redacted(delivery))
                    (content::reveal_button(context, &params))
                }
            }
        }
    };
    Ok(context.page(title, "letters", &body))
}
