//! The actions on a job or a message in a queue: cancel it, dead-letter it, or run it now.

use axum::http::StatusCode;
use axum::response::Response;
use einmal::__private::{
    ONLY_COPY_WARNING, describe_release_by_entry, is_destination, is_only_copy, warning_to_run_now,
};
use einmal::operator::{EntryChange, QueueEntry, RetryAction, error_heading};
use maud::{Html, html};

use super::{Confirmation, redirect_with_notice};
use crate::components::facts;
use crate::context::{PageResult, RequestContext};
use crate::pages::queue;
use crate::pages::queues::pause_notice;
use crate::problem::Problem;
use crate::text::{long_text, short_text};

const OUTGOING_EFFECT: &str = "The message becomes a dead letter, which you can redrive later. The messages behind it \
     then leave before it. A delivery in flight may still arrive.";
/// What running a destination's message now can't end, because a relay has it only in its own memory.
pub(super) const RELAY_PAUSE: &str = "If the receiver has responded with Retry-After or 410, the relay's pause \
     continues until the time that its health issue or its log names, or until it restarts.";

pub(crate) async fn confirm_cancel(context: RequestContext) -> PageResult {
    let entry = find(&context).await?;
    let (queue, _) = target(&context)?;
    let is_only_copy = is_only_copy(queue, &entry);
    let (title, effect) = match entry.key {
        Some(_) if is_only_copy => ("Cancel and destroy this message", ONLY_COPY_WARNING),
        Some(_) => (
            "Cancel this job",
            "The job is removed, and no further attempt starts. If it is already running, it is asked to stop, and may still finish. Only a handler that awaits Context::cancel_requested notices the request.",
        ),
        None => ("Cancel this message", OUTGOING_EFFECT),
    };
    let steps = context.operator().steps_before_cancel(entry.key.as_ref()).await?.unwrap_or_default();
    let dead_letter = context.query.only(&queue::PARAMS).with("entry", &entry.handle).link("dead-letter");
    let release = describe_release_by_entry(context.operator(), queue, &entry.handle).await?;
    let effect = html! {
        (paragraph(format!("{effect} {steps}").trim_end()))
        (paragraph(&release))
        @if is_only_copy { p { "To keep it, " a #dead-letter-instead href=(dead_letter) { "dead-letter it instead" } "." } }
    };
    Ok(confirmation(&context, &entry, "cancel", title, &effect))
}

pub(crate) async fn confirm_run_now(context: RequestContext) -> PageResult {
    let entry = find(&context).await?;
    let title = match entry.key {
        Some(_) if entry.can_dead_letter => "Retry this message now",
        Some(_) => "Run this job now",
        None => "Send this message now",
    };
    let (queue, _) = target(&context)?;
    let pause = pause_notice(&context, queue).await?;
    let effect = html! {
        (pause)
        p { (warning_to_run_now(&entry).unwrap_or("The rest of its delay is skipped.")) }
        @if is_for_destination(&context).await? { p { (RELAY_PAUSE) } }
    };
    Ok(confirmation(&context, &entry, "run-now", title, &effect))
}

pub(crate) async fn confirm_dead_letter(context: RequestContext) -> PageResult {
    let entry = find(&context).await?;
    let effect = match entry.held_by {
        _ if is_for_destination(&context).await? => OUTGOING_EFFECT,
        Some(_) => {
            "It does not run, and becomes a dead letter when the earlier messages of its key have ended."
        }
        None => RetryAction::DeadLetter.effect(),
    };
    let (queue, _) = target(&context)?;
    let release = describe_release_by_entry(context.operator(), queue, &entry.handle).await?;
    let effect = html! { (paragraph(effect)) (paragraph(&release)) };
    Ok(confirmation(&context, &entry, "dead-letter", "Dead-letter this message", &effect))
}

pub(crate) async fn dead_letter(context: RequestContext) -> PageResult {
    let actor = context.actor()?;
    let (queue, entry) = target(&context)?;
    let notice = if is_for_destination(&context).await? { "cancel-in-flight" } else { "dead-letter" };
    respond(&context, context.operator().dead_letter_entry(queue, entry, &actor).await?, notice)
}

async fn is_for_destination(context: &RequestContext) -> Result<bool, Problem> {
    Ok(is_destination(context.operator(), target(context)?.0).await?)
}

fn paragraph(text: &str) -> Html {
    html! { p { (long_text(text)) } }
}

pub(crate) async fn cancel(context: RequestContext) -> PageResult {
    let actor = context.actor()?;
    let (queue, entry) = target(&context)?;
    let is_job = find(&context).await?.key.is_some();
    let change = context.operator().cancel_entry(queue, entry, &actor).await?;
    let notice = match change {
        EntryChange::Requested if is_job => "cancel-requested",
        EntryChange::Requested => "cancel-in-flight",
        _ => "cancel",
    };
    respond(&context, change, notice)
}

pub(crate) async fn run_now(context: RequestContext) -> PageResult {
    let actor = context.actor()?;
    let (queue, entry) = target(&context)?;
    respond(&context, context.operator().run_entry_now(queue, entry, &actor).await?, "run-now")
}

fn target(context: &RequestContext) -> Result<(&str, &str), Problem> {
    let both = context.query.get("queue").zip(context.query.get("entry"));
    both.ok_or_else(|| Problem::invalid("A queue and an entry are required."))
}

fn not_found() -> Problem {
    Problem::missing(
        "The message is no longer in the queue: it has finished or was cancelled. Nothing was done.",
    )
}

async fn find(context: &RequestContext) -> Result<QueueEntry, Problem> {
    context.actor()?;
    let (queue, entry) = target(context)?;
    context.operator().entry(queue, entry).await?.ok_or_else(not_found)
}

fn confirmation(
    context: &RequestContext,
    entry: &QueueEntry,
    path: &str,
    title: &str,
    effect: &Html,
) -> Response {
    let list = context.query.only(&queue::PARAMS);
    let facts = facts([
        ("Queue", list.get("queue").map(short_text)),
        ("ID", Some(queue::id(list.get("queue").unwrap_or_default(), entry))),
        ("State", Some(queue::state(entry, context.operator().now()))),
        ("Last error", entry.last_error.as_ref().map(|error| short_text(&*error_heading(error)))),
    ]);
    let confirmation = Confirmation {
        title: title.to_owned(),
        effect: html! { (facts) (effect) },
        fields: html! {},
        cancel: list.link("queue"),
        target: list.with("entry", &entry.handle).link(path),
        // No digest is needed, because the handle identifies this entry, and the action checks its state.
        digest: String::new(),
        is_destructive: path != "run-now",
    };
    confirmation.page(context)
}

fn respond(context: &RequestContext, change: EntryChange, notice: &str) -> PageResult {
    match change {
        EntryChange::Applied | EntryChange::Requested => {
            Ok(redirect_with_notice("queue", context.query.only(&queue::PARAMS), notice))
        }
        EntryChange::NotFound => Err(not_found()),
        EntryChange::Refused(reason) => Err(Problem::new(StatusCode::CONFLICT, "Nothing was done", reason)),
    }
}
