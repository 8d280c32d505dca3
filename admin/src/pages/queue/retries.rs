//! The retrying messages of a queue, grouped by error.

use einmal::__private::stranded_remedy;
use einmal::Timestamp;
use einmal::operator::{Retries, RetryGroup};
use maud::{Html, html};

use crate::components::{cell, table};
use crate::context::RequestContext;
use crate::params::Params;
use crate::text::{format_duration, number, relative_time, short_text};

const MAX_GROUPS: usize = 20;

pub(super) fn card(context: &RequestContext, retries: &Retries, is_destination: bool) -> Html {
    let Retries { counts, groups, .. } = retries;
    let now = context.operator().now();
    let row = |group: &RetryGroup| {
        let params = Params::new("queue", &counts.queue).with("group", &group.id);
        [
            html! { a href={ (params.link("queue")) "#entries" } { (short_text(group.cause())) } },
            cell(number(group.count)),
            cell(number(group.held)),
            cell(format_duration(now.since(group.since))),
            next_attempt(group, now),
            html! {
                @if context.can_operate() {
                    a.button href=(params.link("retry-group")) { "Retry now…" } " "
                    @if !is_destination { a.button href=(params.link("dead-letter-group")) { "Dead-letter now…" } }
                }
            },
        ]
    };
    let holders = Params::new("queue", &counts.queue).with("state", "holding").link("queue");
    let headings = ["Error", "#Messages", "#Held", "#Oldest", "#Next attempt", "#Actions"];
    html! {
        @if !groups.is_empty() || counts.ready + counts.holding > 0 {
            section.card #retries {
                .heading { h2 { @if groups.is_empty() { "Waiting messages" } @else { "Retries by error" } } span.quiet { (counts.to_string()) } }
                @if let Some(remedy) = stranded_remedy(counts) { p { "What to do: " (remedy) "." } }
                @if counts.holding > 0 {
                    p.buttons { a.button #holders href={ (holders) "#entries" } { "Show the holding dead letters" } }
                }
                @if !groups.is_empty() { (table(headings, groups.iter().take(MAX_GROUPS).map(row), "")) }
                @if groups.len() > MAX_GROUPS { p.quiet { "These are the largest of " (number(groups.len() as u64)) " groups." } }
                @if counts.is_estimate { p.quiet { "The numbers come from a sample, which can miss a rare error." } }
            }
        }
    }
}

/// A worker retries failed messages early to test whether their cause is gone, so their time is only a limit.
pub(crate) fn next_attempt(group: &RetryGroup, now: Timestamp) -> Html {
    if group.due_at <= now {
        return cell("now");
    }
    html! { @if group.error.is_some() { "At the latest " } (relative_time(group.due_at, now)) }
}
