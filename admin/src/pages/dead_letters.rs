//! The page that lists dead letters or the archive: groups by reason, and the first dead letters that match the
//! filter.

use einmal::Timestamp;
use einmal::operator::{DeadLetterInfo, Filter, Group};
use maud::{Markup, html};

use crate::actions::dead_letters::buttons;
use crate::components::{badge, cell, table};
use crate::context::{PageResult, RequestContext};
use crate::filter;
use crate::params::Params;
use crate::text::{count, number, relative_time, short_text};

const MAX_DEAD_LETTERS: usize = 50;
const MAX_GROUPS: usize = 200;

pub(crate) async fn show(context: RequestContext) -> PageResult {
    let (filter, params, now) =
        (filter::read(&context)?, filter::params(&context.query), context.operator().now());
    let groups = context.operator().groups(&filter).await?;
    let total: u64 = groups.iter().map(|group| group.count).sum();
    let is_narrowed = filter != Filter { archived: filter.archived, ..Filter::default() };
    let dead_letters = if is_narrowed {
        context.operator().dead_letters(&filter, MAX_DEAD_LETTERS).await?
    } else {
        Vec::new()
    };
    let suffix = if total == 1 { String::new() } else { format!(" all {}", number(total)) };
    let title = if filter.archived { "Archive" } else { "Dead letters" };
    let body = html! {
        .heading {
            h1 { (title) " " span.quiet #total { (number(total)) } }
            @if filter.archived { a href="letters" { "View dead letters" } }
            @else { a href="letters?archived=1" { "View the archive" } }
        }
        @if is_narrowed {
            .row { (filter::chips(&filter)) a href=(params.only(&["archived"]).link("letters")) { "Clear the filter" } }
        }
        (filter::form(&context))
        section.card #groups {
            .heading {
                h2 { "By reason" }
                @if total > 0 && context.can_operate() {
                    p.buttons { (buttons(&params, &suffix)) }
                }
            }
            (self::groups(&groups, &params, now))
            @if groups.len() > MAX_GROUPS {
                p.quiet { "Showing only the largest of " (count(groups.len() as u64, "group")) "." }
            }
        }
        @if !dead_letters.is_empty() {
            section.card #letters {
                h2 { "Matching dead letters" }
                (list(&dead_letters, now))
                @if total > dead_letters.len() as u64 {
                    p.quiet { "Showing the first " (dead_letters.len()) " of " (number(total)) ". Filter to see others." }
                }
            }
        }
    };
    Ok(context.page(title, "letters", &body))
}

fn groups(groups: &[Group], params: &Params, now: Timestamp) -> Markup {
    let rows = groups.iter().take(MAX_GROUPS).map(|group| {
        let group_params = params.clone().with("scope", &group.scope).with("reason", &group.reason);
        let link = group_params.with("group", group.id.clone().unwrap_or_default()).link("letters");
        [
            html! {
                a href=(link) { strong { (short_text(&group.reason)) } @match group.error.as_deref() {
                    Some("") => {}
                    Some(error) => { ": " (short_text(error)) }
                    None => ": other errors (opens all with this reason)",
                } }
            },
            short_text(&group.scope),
            cell(number(group.count)),
            relative_time(group.first_at, now),
            relative_time(group.last_at, now),
            link_to(&group.example),
        ]
    });
    table(
        ["Reason", "Scope", "#Dead letters", "First", "Last", "Example"],
        rows,
        "No dead letters match. Run einmal collect to import dead letters that exist only in a broker.",
    )
}

pub(crate) fn list(dead_letters: &[DeadLetterInfo], now: Timestamp) -> Markup {
    let rows = dead_letters.iter().map(|dead_letter| {
        [
            html! { (link_to(dead_letter)) @if dead_letter.is_archived { " " (badge("", "archived")) } },
            html! { (short_text(&dead_letter.reason)) @if let Some(error) = &dead_letter.error { ": " (short_text(error)) } },
            cell(number(dead_letter.attempts)),
            cell(number(dead_letter.redrives)),
            relative_time(dead_letter.at, now),
        ]
    });
    table(
        ["Dead letter", "Reason", "#Attempts", "#Redrives", "Dead-lettered"],
        rows,
        "The store has no dead letters for this message.",
    )
}

fn link_to(dead_letter: &DeadLetterInfo) -> Markup {
    html! {
        a.id href=(filter::for_dead_letter(dead_letter).link("letter")) {
            @match &dead_letter.key {
                Some(key) => (short_text(key.id().as_str())),
                None => { "dead letter " (short_text(dead_letter.id.chars().take(8).collect::<String>())) }
            }
        }
    }
}
