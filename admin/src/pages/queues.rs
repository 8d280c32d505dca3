//! The page that lists the queues in the store: jobs, outbox destinations, and the waiting messages of consumers.

use einmal::__private::{is_destination, sample_all_retries};
use einmal::operator::{Operator, Pause, Queue, Retries};
use maud::{Html, html};

use crate::components::{badge, cell, table};
use crate::context::{PageResult, RequestContext};
use crate::params::Params;
use crate::problem::Problem;
use crate::text::{format_seconds, number, short_text};

pub(crate) fn dead_letter_count(queue: &Queue) -> u64 {
    queue.dead_letters.values().sum()
}

/// Returns whether the store may count some dead letters of `queue` among its waiting messages.
pub(crate) fn may_have_holders(queue: &Queue) -> bool {
    queue.waiting > 0 && !queue.dead_letters.is_empty()
}

/// Counts the messages of `queue`, without the dead letters that hold their keys.
pub(crate) fn message_count(queue: &Queue, all_retries: &[Retries]) -> u64 {
    let retries = all_retries.iter().find(|retries| retries.counts.queue == queue.name);
    queue.waiting.saturating_sub(retries.map_or(0, |retries| retries.counts.holding))
}

/// Returns the names of the queues that a pause stops. A relay ignores a pause.
pub(crate) async fn paused<'a>(
    operator: &Operator,
    queues: &'a [Queue],
    pauses: &[Pause],
) -> Result<Vec<&'a str>, Problem> {
    let mut paused = Vec::new();
    for queue in queues.iter().filter(|queue| pauses.iter().any(|pause| pause.holds_queue(&queue.name))) {
        if !is_destination(operator, &queue.name).await? {
            paused.push(queue.name.as_str());
        }
    }
    Ok(paused)
}

/// Warns that nothing in `queue` runs, if a pause stops it.
pub(crate) async fn pause_notice(context: &RequestContext, queue: &str) -> Result<Html, Problem> {
    let pauses = context.operator().pauses().await?;
    let Some(pause) = pauses.iter().find(|pause| pause.holds_queue(queue)) else { return Ok(html! {}) };
    if is_destination(context.operator(), queue).await? {
        return Ok(html! {});
    }
    Ok(html! {
        p.notice.warn #paused {
            strong { (short_text(pause.scope.as_str())) " is paused." }
            " Nothing in this queue runs until the scope is resumed, even if it is due."
            @if context.can_operate() {
                " " a href=(Params::new("scope", pause.scope.as_str()).link("resume")) { "Resume…" }
            }
        }
    })
}

/// Returns whether nobody reads a queue that has due messages and is not `paused`.
pub(crate) fn is_unattended(queue: &Queue, paused: &[&str]) -> bool {
    !queue.is_held && queue.oldest_seconds.is_some() && !paused.contains(&&*queue.name)
}

pub(crate) async fn show(context: RequestContext) -> PageResult {
    let (overview, pauses) = tokio::try_join!(context.operator().overview(), context.operator().pauses())?;
    let paused = paused(context.operator(), &overview.queues, &pauses).await?;
    let retries = match overview.queues.iter().any(may_have_holders) {
        true => Box::pin(sample_all_retries(context.operator())).await?,
        false => Vec::new(),
    };
    let rows = overview.queues.iter().map(|queue| {
        [
            html! { a href=(Params::new("queue", &queue.name).link("queue")) { (short_text(&queue.name)) } },
            html! {
                @if paused.contains(&&*queue.name) { (badge("warn", "paused")) }
                @else if is_unattended(queue, &paused) { (badge("warn", "no worker or relay")) }
                @else if queue.is_held { (badge("good", "active")) }
                @else { (badge("", "idle")) }
            },
            cell(number(message_count(queue, &retries))),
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
