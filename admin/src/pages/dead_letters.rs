//! The page that lists the dead letters or the archive, in groups and individually.

pub(crate) mod groups;

use einmal::__private::{count_held_by_group, without_payloads};
use einmal::operator::{Actor, DeadLetterInfo, error_heading};
use einmal::{Delivery, Timestamp};
use maud::{Html, html};

pub(crate) use self::groups::{group_link, group_title};
use crate::actions::dead_letters::DeadLetterAction;
use crate::components::{Pager, badge, cell, hidden_fields, table, with_progress};
use crate::context::{PageResult, RequestContext};
use crate::filter;
use crate::params::Params;
use crate::text::{count, date, number, reason_label, relative_time, short_text};

const PAGE_SIZE: usize = 50;
const GROUPS_PER_PAGE: usize = 20;
/// The number of groups of one scope and reason, once the user has split up its catch-all group.
const MAX_SPLIT_GROUPS: usize = 1000;
/// The number of dead letters that the pages about one message ID list.
pub(crate) const EXCERPT_SIZE: usize = 20;

pub(crate) async fn show(context: RequestContext) -> PageResult {
    let result = with_progress(context.clone(), |context| render(context, false)).await;
    result.or_else(|problem| context.form_with_error(problem, "letters", &filter::form(&context, true)))
}

/// Shows the same page with the record keys. As with a payload, that is a POST, because it writes to the audit log.
pub(crate) async fn reveal_record_keys(context: RequestContext) -> PageResult {
    context.require_payload_access()?;
    Box::pin(render(context, true)).await
}

async fn render(context: RequestContext, shows_record_keys: bool) -> PageResult {
    let context = filter::trim_id(filter::normalize(context).await?).await?;
    let filter = filter::read(&context)?;
    let params = filter::params(&context.query);
    let pager = Pager::read(&context.query, "page", PAGE_SIZE)?;
    let group_pager = Pager::read(&context.query, "group_page", GROUPS_PER_PAGE)?;
    let operator = without_payloads(&filter::operator(&context)?).snapshot();
    let mut page = operator.dead_letter_page(&filter, pager.offset(usize::MAX), PAGE_SIZE).await?;
    if page.dead_letters.is_empty() && page.total > 0 {
        page = operator.dead_letter_page(&filter, pager.offset(page.total), PAGE_SIZE).await?;
    }
    let split = context.query.get("split");
    if split.is_some() {
        page.groups = operator.groups_up_to(&filter, MAX_SPLIT_GROUPS).await?;
    }
    let paging = params.clone().with("split", split.unwrap_or_default());
    let groups = page.groups;
    let held = Box::pin(count_held_by_group(&operator, &filter)).await?;
    let held_by = |id: Option<&String>| id.and_then(|id| held.get(id)).copied().unwrap_or_default();
    if shows_record_keys {
        let what = format!("record keys of {}", count(page.dead_letters.len() as u64, "dead letter"));
        operator.record(&Actor::new(&context.access.who, ""), "look", what, None).await?;
    }
    let has_record_keys = page.dead_letters.iter().any(|dead_letter| record_key(dead_letter).is_some());
    let this_page = paging.clone().with("page", context.query.get("page").unwrap_or_default());
    let total = page.total as u64;

    let is_narrowed = params.pairs().iter().any(|(name, _)| name != "archived");
    let suffix = if total == 1 { String::new() } else { format!(" all {}", number(total)) };
    let title = if filter.archived { "Archive" } else { "Dead letters" };
    let body = html! {
        .heading {
            h1 { (title) " " span.quiet #total { (number(total)) } }
            @if filter.archived { a href="letters" { "View dead letters" } }
            @else { a href="letters?archived=1" { "View the archive" } }
        }
        p.quiet {
            @if filter.archived { "These dead letters were set aside. Restore them before you redrive them." }
            @else {
                "These messages failed and are no longer retried. When the cause is fixed, redrive them to run them again. "
                "Archive those that should not run."
            }
        }
        @if is_narrowed {
            .row {
                (filter::chips(&filter, &params, &groups))
                a href=(params.only(&["archived"]).link("letters")) { "Clear the filter" }
            }
        }
        (filter::form(&context, false))
        section.card #groups {
            h2 { "By error" }
            @if groups.is_empty() {
                p.empty {
                    "No dead letters match."
                    @if !filter.archived { " Run einmal collect to import dead letters that exist only in a broker." }
                }
            }
            @for group in group_pager.slice(&groups) { (groups::row(&context, group, groups.len() == 1, held_by(group.id.as_ref()))) }
            (group_pager.links(groups.len(), &paging, "letters", "groups"))
        }
        @if !page.dead_letters.is_empty() {
            form.card #letters action="move" {
                .heading {
                    h2 { "Messages" }
                    @if context.can_operate() {
                        // These are never highlighted, because they can cover errors that are not fixed yet.
                        p.buttons {
                            @for action in DeadLetterAction::available_for(&params) { (action.button(&params, &suffix, false)) }
                        }
                    }
                }
                @if context.can_operate() { (selection_controls(&params)) }
                (list(&page.dead_letters, context.operator().now(), context.can_operate(), shows_record_keys))
                @if context.access.payloads && has_record_keys && !shows_record_keys {
                    .row {
                        button #record-keys formmethod="post" formaction={ (this_page.link("record-keys")) "#letters" } { "Show record keys" }
                        span.quiet { "Viewing them is recorded in the audit log." }
                    }
                }
                (pager.links(page.total, &paging, "letters", "letters"))
            }
        }
    };
    Ok(context.page(title, "letters", &body))
}

fn selection_controls(params: &Params) -> Html {
    html! {
        .row {
            // Without `picked`, a form with no checked box would select everything that matches the filter.
            (hidden_fields(&params.clone().with("picked", "1")))
            // `live.js` shows this box, which does nothing without scripts.
            label.pick hidden { input #pick-all type="checkbox"; "Select this page" }
            p.buttons {
                @for (name, label) in DeadLetterAction::available_for(params).map(DeadLetterAction::name_and_label) {
                    button id={ (name) "-selected" } name="action" value=(name) { (label) " selected…" }
                }
            }
        }
    }
}

/// Lists the first of a message ID's dead letters. If there are more, it links to the lists that `params` selects.
pub(crate) fn excerpt(dead_letters: &[DeadLetterInfo], params: &Params, now: Timestamp) -> Html {
    html! {
        (list(dead_letters.get(..EXCERPT_SIZE).unwrap_or(dead_letters), now, false, false))
        @if dead_letters.len() > EXCERPT_SIZE {
            p.buttons {
                a.button href=(params.link("letters")) { "View all" }
                a.button href=(params.clone().with("archived", "1").link("letters")) { "View all archived" }
            }
        }
    }
}

fn record_key(dead_letter: &DeadLetterInfo) -> Option<&[u8]> {
    dead_letter.delivery.as_ref().and_then(Delivery::key).map(|key| &**key)
}

fn list(
    dead_letters: &[DeadLetterInfo],
    now: Timestamp,
    has_check_boxes: bool,
    shows_record_keys: bool,
) -> Html {
    let rows = dead_letters.iter().map(|dead_letter| {
        [
            html! {
                @if has_check_boxes {
                    label.pick { input type="checkbox" name="pick" value=(dead_letter.id); (link_to(dead_letter)) }
                } @else {
                    (link_to(dead_letter)) @if dead_letter.is_archived { " " (badge("", "archived")) }
                }
                @if let Some(key) = record_key(dead_letter).filter(|_| shows_record_keys) {
                    small { "Record key " span.id { (short_text(key)) } }
                }
            },
            short_text(&*error_heading(dead_letter.error.as_deref().unwrap_or(reason_label(&dead_letter.reason)))),
            short_text(&dead_letter.scope),
            cell(number(dead_letter.attempts)),
            html! { (relative_time(dead_letter.at, now)) small { time { (date(dead_letter.at)) } } },
        ]
    });
    table(
        ["Message", "Error", "Scope", "#Attempts", "Failed"],
        rows,
        "The store has no dead letters for this message.",
    )
}

fn link_to(dead_letter: &DeadLetterInfo) -> Html {
    html! {
        a.id href=(filter::for_dead_letter(dead_letter).link("letter")) {
            @match &dead_letter.key {
                Some(key) => (short_text(key.id().as_str())),
                None => { "dead letter " (short_text(dead_letter.id.chars().take(8).collect::<String>())) }
            }
        }
    }
}
