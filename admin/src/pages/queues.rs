//! The page that lists the queues in the store: jobs, outbox destinations, and the waiting messages of consumers.

use einmal::operator::{Pause, Queue};
use maud::html;

use crate::components::{badge, cell, table};
use crate::context::{PageResult, RequestContext};
use crate::params::Params;
use crate::text::{format_seconds, number, short_text};

pub(crate) fn dead_letter_count(queue: &Queue) -> u64 {
    queue.dead_letters.values().sum()
}

fn is_paused(queue: &Queue, pauses: &[Pause]) -> bool {
    pauses.iter().any(|pause| pause.holds_queue(&queue.name))
}

/// Returns whether nobody reads a queue that has due messages and is not paused.
pub(crate) fn is_unattended(queue: &Queue, pauses: &[Pause]) -> bool {
    !queue.is_held && queue.oldest_seconds.is_some() && !is_paused(queue, pauses)
}

pub(crate) async fn show(context: RequestContext) -> PageResult {
    let (overview, pauses) = tokio::try_join!(context.operator().overview(), context.operator().pauses())?;
    let rows = overview.queues.iter().map(|queue| {
        [
            html! { a href=(Params::new("queue", &queue.name).link("queue")) { (short_text(&queue.name)) } },
            html! {
                @if is_paused(queue, &pauses) { (badge("warn", "paused")) }
                @else if is_unattended(queue, &pauses) { (badge("warn", "no worker or relay")) }
                @else if queue.is_held { (badge("good", "active")) }
                @else { (badge("", "idle")) }
            },
            cell(number(queue.waiting)),
            cell(format_seconds(queue.oldest_seconds)),
            cell(number(dead_letter_count(queue))),
        ]
    });
    let body = html! {
        h1 { "Queues" }
        p.quiet {
            "Jobs, outbox messages, and retrying, held or redriven messages wait in these queues in the store. "
            "Messages that wait in a broker appear as consumer lag on the overview."
        }
        section.card #queues {
            (table(["Queue", "State", "#Messages", "#Longest wait", "#Dead letters"], rows, "No queue has messages."))
        }
    };
    Ok(context.page("Queues", "queues", &body))
}
