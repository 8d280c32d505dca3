//! Dead letters and the archive: their groups, and the first of those that a filter matches.

use einmal::Timestamp;
use einmal::operator::{Filter, Group, Letter};
use maud::{Markup, html};

use crate::actions::letters::buttons;
use crate::filter;
use crate::params::Params;
use crate::parts::{badge, cell, table};
use crate::text::{count, number, short, when};
use crate::visit::{Answer, Visit};

const LETTERS_MOST: usize = 50;
const GROUPS_MOST: usize = 200;

pub(crate) async fn show(visit: Visit) -> Answer {
    let (filter, params, now) = (filter::read(&visit)?, filter::params(&visit.query), visit.operator().now());
    let groups = visit.operator().groups(&filter).await?;
    let total: u64 = groups.iter().map(|group| group.count).sum();
    let is_narrowed = filter != Filter { archived: filter.archived, ..Filter::default() };
    let letters =
        if is_narrowed { visit.operator().letters(&filter, LETTERS_MOST).await? } else { Vec::new() };
    let which = if total == 1 { String::new() } else { format!(" all {}", number(total)) };
    let title = if filter.archived { "Archive" } else { "Dead letters" };
    let body = html! {
        .heading {
            h1 { (title) " " span.quiet #total { (number(total)) } }
            @if filter.archived { a href="letters" { "To the dead letters" } }
            @else { a href="letters?archived=1" { "To the archive" } }
        }
        @if is_narrowed {
            .row { (filter::words(&filter)) a href=(params.only(&["archived"]).link("letters")) { "Clear the filter" } }
        }
        (filter::form(&visit))
        section.card #groups {
            .heading {
                h2 { "By reason" }
                @if total > 0 && visit.may_act() {
                    p.buttons { (buttons(&params, &which)) }
                }
            }
            (self::groups(&groups, &params, now))
            @if groups.len() > GROUPS_MOST {
                p.quiet { "These are the largest of " (count(groups.len() as u64, "group")) "." }
            }
        }
        @if !letters.is_empty() {
            section.card #letters {
                h2 { "Letters" }
                (list(&letters, now))
                @if total > letters.len() as u64 {
                    p.quiet { "These are the first " (letters.len()) " of " (number(total)) ". Filter to see others." }
                }
            }
        }
    };
    Ok(visit.page(title, "letters", &body))
}

fn groups(groups: &[Group], params: &Params, now: Timestamp) -> Markup {
    let rows = groups.iter().take(GROUPS_MOST).map(|group| {
        let of_group = params.clone().with("scope", &group.scope).with("reason", &group.reason);
        let link = of_group.with("group", group.id.clone().unwrap_or_default()).link("letters");
        [
            html! {
                a href=(link) { strong { (short(&group.reason)) } @match group.error.as_deref() {
                    Some("") => {}
                    Some(error) => { ": " (short(error)) }
                    None => ": other errors (opens all of this reason)",
                } }
            },
            short(&group.scope),
            cell(number(group.count)),
            when(group.first_at, now),
            when(group.last_at, now),
            link_to(&group.example),
        ]
    });
    table(
        ["Reason", "Scope", "#Letters", "First", "Last", "Example"],
        rows,
        "The store has no such letters. The command einmal collect brings in those that only a broker has.",
    )
}

pub(crate) fn list(letters: &[Letter], now: Timestamp) -> Markup {
    let rows = letters.iter().map(|letter| {
        [
            html! { (link_to(letter)) @if letter.is_archived { " " (badge("", "archived")) } },
            html! { (short(&letter.reason)) @if let Some(error) = &letter.error { ": " (short(error)) } },
            cell(number(letter.attempts)),
            cell(number(letter.redrives)),
            when(letter.at, now),
        ]
    });
    table(["Letter", "Reason", "#Attempts", "#Redrives", "Given up"], rows, "It has none in the store.")
}

fn link_to(letter: &Letter) -> Markup {
    html! {
        a.id href=(filter::of_letter(letter).link("letter")) {
            @match &letter.key {
                Some(key) => (short(key.id().as_str())),
                None => { "letter " (short(letter.id.chars().take(8).collect::<String>())) }
            }
        }
    }
}
