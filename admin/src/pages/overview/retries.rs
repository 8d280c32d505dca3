//! The overview's groups of retrying messages. They show an error hours before it causes a dead letter.

use std::cmp::Reverse;

use einmal::Timestamp;
use einmal::operator::{Retries, RetryCounts, RetryGroup};
use maud::{Html, html};

use crate::components::{cell, table};
use crate::pages::queue::retries::next_attempt;
use crate::params::Params;
use crate::text::{number, short_text};

const MAX_GROUPS: usize = 5;
/// Outside a consumer's queue, a store may stop counting the held messages of a key at this number.
const MAX_COUNTED: u64 = 100;

pub(super) fn render(queues: &[Retries], now: Timestamp) -> Html {
    let mut groups: Vec<(&RetryCounts, &RetryGroup)> = Vec::new();
    for retries in queues {
        groups.extend(retries.groups.iter().map(|group| (&retries.counts, group)));
    }
    groups.sort_by_key(|(_, group)| (group.error.is_none(), Reverse(group.count)));
    let rows = groups.iter().take(MAX_GROUPS).map(|(counts, group)| row(counts, group, now));
    html! {
        (table(["Error", "Queue", "#Messages", "#Held", "#Next attempt"], rows, "No message waits for a retry."))
        @if groups.len() > MAX_GROUPS {
            p.quiet { "There are " (number(groups.len() as u64)) " groups. " a href="queues" { "View the queues" } }
        }
    }
}

fn row(counts: &RetryCounts, group: &RetryGroup, now: Timestamp) -> [Html; 5] {
    let link = Params::new("queue", &counts.queue).with("group", &group.id).link("queue");
    let about = if counts.is_estimate { "about " } else { "" };
    let may_be_capped = group.held >= MAX_COUNTED && !counts.queue.starts_with("consumer:");
    let about_held = if may_be_capped { "at least " } else { about };
    [
        html! { a href=(link) { (short_text(group.cause())) } },
        short_text(&counts.queue),
        cell(format!("{about}{}", number(group.count))),
        cell(format!("{about_held}{}", number(group.held))),
        next_attempt(group, now),
    ]
}
