//! The actions on a group of retrying messages: retry them now, or dead-letter them now.

use einmal::__private::{describe_release_by_group, is_destination};
use einmal::operator::RetryAction;
use maud::html;

use super::queue_entry::RELAY_PAUSE;
use super::{Confirmation, redirect_with_counts};
use crate::components::{cell, facts};
use crate::context::{PageResult, RequestContext};
use crate::pages::queues::pause_notice;
use crate::params::Params;
use crate::problem::Problem;
use crate::text::{long_text, number, short_text};

const fn path(action: RetryAction) -> &'static str {
    match action {
        RetryAction::RetryNow => "retry-group",
        RetryAction::DeadLetter => "dead-letter-group",
    }
}

fn target(context: &RequestContext) -> Result<(&str, &str), Problem> {
    let both = context.query.get("queue").zip(context.query.get("group"));
    both.ok_or_else(|| Problem::invalid("A queue and a group are required."))
}

/// Returns whether `queue` is a destination's, and refuses to dead-letter a whole group of such a queue.
async fn check_destination(
    context: &RequestContext,
    queue: &str,
    action: RetryAction,
) -> Result<bool, Problem> {
    let is_destination = is_destination(context.operator(), queue).await?;
    if is_destination && action == RetryAction::DeadLetter {
        return Err(Problem::invalid(
            "A destination's messages are dead-lettered one at a time. Nothing was done.",
        ));
    }
    Ok(is_destination)
}

pub(crate) async fn confirm(context: RequestContext, action: RetryAction) -> PageResult {
    context.actor()?;
    let (queue, id) = target(&context)?;
    let is_destination = check_destination(&context, queue, action).await?;
    let retries = context.operator().retries(queue).await?;
    let group = retries.groups.iter().find(|group| group.id == id);
    let group =
        group.ok_or_else(|| Problem::missing("No message has this error any more. Nothing was done."))?;
    let pause = pause_notice(&context, queue).await?;
    let about = if retries.counts.is_estimate { "about " } else { "" };
    let facts = facts([
        ("Queue", Some(short_text(queue))),
        ("Error", Some(long_text(group.cause()))),
        (
            "Messages",
            Some(html! { (about) (number(group.count)) ", and any that fail this way before you confirm" }),
        ),
        ("Held behind them", Some(cell(number(group.held)))),
    ]);
    let list = Params::new("queue", queue);
    let is_destructive = action == RetryAction::DeadLetter;
    let release = if is_destructive {
        Some(describe_release_by_group(context.operator(), queue, Some(id)).await?)
    } else {
        None
    };
    let confirmation = Confirmation {
        title: format!("{} these messages now", if is_destructive { "Dead-letter" } else { "Retry" }),
        effect: html! {
            (facts)
            (pause)
            p { (action.effect()) }
            @if let Some(release) = release { p { (release) } }
            @if is_destination { p { (RELAY_PAUSE) } }
        },
        fields: html! {},
        cancel: list.link("queue"),
        target: list.with("group", id).link(path(action)),
        // A group changes constantly during an incident, so a digest would never match.
        digest: String::new(),
        is_destructive,
    };
    Ok(confirmation.page(&context))
}

pub(crate) async fn execute(context: RequestContext, action: RetryAction) -> PageResult {
    let actor = context.actor()?;
    let (queue, group) = target(&context)?;
    check_destination(&context, queue, action).await?;
    let result = context.operator().change_retries(queue, Some(group), action, &actor).await?;
    let counts = Params::new("n", result.changed.to_string()).with("left", result.skipped.to_string());
    Ok(redirect_with_counts(&Params::new("queue", queue).link("queue"), path(action), counts))
}
