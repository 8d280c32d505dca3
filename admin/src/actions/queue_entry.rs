//! The actions on a job or a message in a queue: cancel it, dead-letter it, or run it now.

use axum::http::StatusCode;
use axum::response::Response;
use einmal::operator::{EntryChange, QueueEntry, RetryAction, error_heading};
use maud::html;

use super::{Confirmation, redirect_with_notice};
use crate::components::facts;
use crate::context::{PageResult, RequestContext};
use crate::pages::queue;
use crate::problem::Problem;
use crate::text::{long_text, short_text};

pub(crate) async fn confirm_cancel(context: RequestContext) -> PageResult {
    let entry = find(&context).await?;
    let (title, effect) = match entry.key {
        Some(_) => (
            "Cancel this job",
            "The job is removed, and no further attempt starts. If it is already running, it is asked to stop, and may still finish.",
        ),
        None => (
            "Cancel this message",
            "The message becomes a dead letter, which you can redrive later. A delivery in flight may still arrive.",
        ),
    };
    let steps = context.operator().steps_before_cancel(entry.key.as_ref()).await?.unwrap_or_default();
    Ok(confirmation(&context, &entry, "cancel", title, format!("{effect} {steps}").trim_end()))
}

pub(crate) async fn confirm_run_now(context: RequestContext) -> PageResult {
    let entry = find(&context).await?;
    let title = match entry.key {
        Some(_) if entry.can_dead_letter => "Retry this message now",
        Some(_) => "Run this job now",
        None => "Send this message now",
    };
    Ok(confirmation(&context, &entry, "run-now", title, "The rest of its delay is skipped."))
}

pub(crate) async fn confirm_dead_letter(context: RequestContext) -> PageResult {
    let entry = find(&context).await?;
    let effect = match entry.held_by {
        Some(_) => {
            "It does not run, and becomes a dead letter when the earlier messages of its key have ended."
        }
        None => RetryAction::DeadLetter.effect(),
    };
    Ok(confirmation(&context, &entry, "dead-letter", "Dead-letter this message", effect))
}

pub(crate) async fn dead_letter(context: RequestContext) -> PageResult {
    let actor = context.actor()?;
    let (queue, entry) = target(&context)?;
    respond(&context, context.operator().dead_letter_entry(queue, entry, &actor).await?, "dead-letter")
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
    effect: &str,
) -> Response {
    let list = context.query.only(&queue::PARAMS);
    let facts = facts([
        ("Queue", list.get("queue").map(short_text)),
        ("ID", Some(queue::id(entry))),
        ("State", Some(queue::state(entry, context.operator().now()))),
        ("Last error", entry.last_error.as_ref().map(|error| short_text(&*error_heading(error)))),
    ]);
    let confirmation = Confirmation {
        title: title.to_owned(),
        effect: html! { (facts) p { (long_text(effect)) } },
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
