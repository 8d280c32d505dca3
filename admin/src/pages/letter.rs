//! One dead letter, and a look at its message.

use einmal::Delivery;
use einmal::operator::{Actor, Letter, LetterKind};
use maud::{Markup, html};

use crate::actions::letters::{Move, buttons};
use crate::filter;
use crate::parts::{cell, facts, message_link, table};
use crate::problem::Problem;
use crate::text::{block, count, long, number, short, when_exactly};
use crate::visit::{Answer, Visit};

const HEADERS_MOST: usize = 200;

pub(crate) async fn show(visit: Visit) -> Answer {
    Ok(page(&visit, &find(&visit).await?, false))
}

/// A POST, since it writes to the audit log. What can't be written down is not shown.
pub(crate) async fn look(visit: Visit) -> Answer {
    visit.needs_payloads()?;
    let letter = find(&visit).await?;
    let (actor, what) =
        (Actor::new(&visit.access.who, ""), format!("payload and headers of letter {}", letter.id));
    visit.operator().record(&actor, "look", what, letter.key.as_ref()).await?;
    Ok(page(&visit, &letter, true))
}

async fn find(visit: &Visit) -> Result<Letter, Problem> {
    let letter = visit.operator().letters(&filter::read(visit)?, 1).await?.pop();
    letter
        .ok_or_else(|| Problem::missing("This letter is not here any more. It may be redriven or archived."))
}

fn page(visit: &Visit, letter: &Letter, is_open: bool) -> axum::response::Response {
    let (params, now) = (filter::of_letter(letter), visit.operator().now());
    let title = if letter.is_archived { "Archived letter" } else { "Dead letter" };
    let needs_id = matches!(letter.kind, LetterKind::NeedsId | LetterKind::Foreign) && !letter.is_archived;
    let body = html! {
        .heading {
            h1 { (title) }
            @if visit.may_act() {
                p.buttons { @if needs_id { (Move::Archive.button(&params, "")) } @else { (buttons(&params, "")) } }
            }
        }
        section.card {
            (facts([
                ("Message", letter.key.as_ref().map(message_link)),
                ("Scope", Some(short(&letter.scope))),
                ("Reason", Some(short(&letter.reason))),
                ("Error", letter.error.as_ref().map(long)),
                ("Attempts", Some(cell(number(letter.attempts)))),
                ("Redrives", Some(cell(number(letter.redrives)))),
                ("Failed before", letter.failed_before.as_ref().map(long)),
                ("Came from", letter.position.as_ref().map(short)),
                ("First claimed", letter.first_at.map(|at| when_exactly(at, now))),
                ("Given up", Some(when_exactly(letter.at, now))),
                ("Letter", Some(html! { span.id { (short(&letter.id)) } })),
            ]))
        }
        @if needs_id && visit.may_act() {
            form.card action="move" {
                h2 { "Redrive under an id" }
                p { "It has no id of its own. Give it one that no other message has, or will have." }
                @for (name, value) in [("action", "redrive"), ("scope", &letter.scope), ("letter", &letter.id), ("limit", "1")] {
                    input type="hidden" name=(name) value=(value);
                }
                .fields {
                    label { "As id" input name="as_id" required maxlength="255" autocapitalize="off"; }
                    p.buttons { button.primary { "Redrive…" } }
                }
            }
        }
        section.card #content {
            h2 { "Headers and payload" }
            @match &letter.delivery {
                None => p.empty { "The letter can't be read." },
                Some(delivery) if is_open => (opened(delivery)),
                Some(delivery) => {
                    (closed(delivery))
                    @if visit.access.payloads {
                        form.row method="post" action={ (params.link("look")) "#content" } {
                            button #look { "Show values and payload" }
                            span.quiet { "Your look goes into the audit log." }
                        }
                    } @else { p.quiet { "You may not see the payload, or the values of headers." } }
                }
            }
        }
    };
    visit.page(title, "letters", &body)
}

fn closed(delivery: &Delivery) -> Markup {
    let headers = delivery.headers();
    let names = html! { ul.chips { @for (name, _) in headers.iter().take(HEADERS_MOST) { li { (short(&**name)) } } } };
    let size =
        delivery.payload().map_or_else(|| "none".to_owned(), |bytes| count(bytes.len() as u64, "byte"));
    facts([("Headers", (!headers.is_empty()).then_some(names)), ("Payload", Some(cell(size)))])
}

fn opened(delivery: &Delivery) -> Markup {
    let headers = delivery.headers();
    let rows = headers.iter().take(HEADERS_MOST).map(|(name, value)| {
        [short(&**name), value.as_ref().map_or_else(|| html! { span.quiet { "no value" } }, long)]
    });
    html! {
        (table(["Header", "Value"], rows, "It has no headers."))
        @if headers.len() > HEADERS_MOST { p.quiet { "These are the first of " (count(headers.len() as u64, "header")) "." } }
        @if let Some(key) = delivery.key() { h3 { "Record key" } p.id { (long(key)) } }
        h3 { "Payload" }
        @match delivery.payload() { Some(payload) => (block(payload)), None => p.empty { "It has none." } }
    }
}
