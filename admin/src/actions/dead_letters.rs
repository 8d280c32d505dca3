//! The actions on dead letters: redrive, archive, unarchive and delete. An action applies to exactly the dead letters
//! that the user confirmed. If the selection has changed since the confirmation page, nothing is done.

use einmal::operator::{Filter, Preview, RedriveOptions, Selection};
use maud::{Markup, html};

use super::{Confirmation, redirect_with_notice};
use crate::context::{PageResult, RequestContext};
use crate::filter;
use crate::params::Params;
use crate::problem::Problem;
use crate::text::{count, number, short_text};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeadLetterAction {
    Redrive,
    Archive,
    Unarchive,
    Delete,
}

impl DeadLetterAction {
    /// Returns the action's name in URLs, and its button label.
    const fn name_and_label(self) -> (&'static str, &'static str) {
        match self {
            Self::Redrive => ("redrive", "Redrive"),
            Self::Archive => ("archive", "Archive"),
            Self::Unarchive => ("unarchive", "Unarchive"),
            Self::Delete => ("delete", "Delete"),
        }
    }

    /// Returns the actions available for the dead letters that a filter selects.
    fn available_for(params: &Params) -> [Self; 2] {
        if params.get("archived").is_some() {
            [Self::Unarchive, Self::Delete]
        } else {
            [Self::Redrive, Self::Archive]
        }
    }

    pub(crate) fn button(self, params: &Params, suffix: &str) -> Markup {
        let (name, label) = self.name_and_label();
        let link = params.clone().with("action", name).link("move");
        html! { a.button.primary[self == Self::Redrive] id=(name) href=(link) { (label) (suffix) "…" } }
    }
}

pub(crate) fn buttons(params: &Params, suffix: &str) -> Markup {
    html! { @for action in DeadLetterAction::available_for(params) { (action.button(params, suffix)) } }
}

/// A parsed action request, with the dead letters that it currently selects.
struct ActionRequest {
    action: DeadLetterAction,
    filter: Filter,
    params: Params,
    options: RedriveOptions,
    selection: Selection,
}

impl ActionRequest {
    async fn read(context: &RequestContext) -> Result<Self, Problem> {
        let (filter, params) = filter::read_pinned(context)?;
        let is_requested =
            |action: &DeadLetterAction| Some(action.name_and_label().0) == context.query.get("action");
        let action = DeadLetterAction::available_for(&params).into_iter().find(is_requested);
        let action =
            action.ok_or_else(|| Problem::invalid("There is no such action for these dead letters."))?;
        let defaults = RedriveOptions::default();
        let options = RedriveOptions {
            rate: context.form.number("rate")?.unwrap_or(defaults.rate),
            max_failed: context.form.number("max_failed")?.unwrap_or(defaults.max_failed),
            as_id: context.id("as_id")?,
        };
        let selection = context.operator().select(&filter).await?;
        if selection.is_empty() {
            return Err(Problem::missing("No dead letter matches the filter any more. Nothing was done."));
        }
        Ok(Self { action, filter, params, options, selection })
    }

    async fn confirmation(self, context: &RequestContext) -> PageResult {
        let Self { action, filter, params, options, selection } = self;
        let effect = match action {
            DeadLetterAction::Redrive => {
                redrive_effect(&context.operator().preview(&selection, &options).await?, &options)
            }
            DeadLetterAction::Archive => {
                html! { p { "The dead letters move to the archive, and their keys stay failed. This can be undone." } }
            }
            DeadLetterAction::Unarchive => {
                html! { p { "The dead letters are restored from the archive. No handler runs." } }
            }
            DeadLetterAction::Delete => {
                html! { p.notice.bad { "The dead letters and their payloads are deleted permanently. This cannot be undone." } }
            }
        };
        let ((name, label), as_id) =
            (action.name_and_label(), context.query.get("as_id").unwrap_or_default());
        let confirmation = Confirmation {
            title: format!("{label} {}", count(selection.len() as u64, "dead letter")),
            effect: html! { (filter::chips(&filter)) (effect) },
            fields: html! { @if action == DeadLetterAction::Redrive { (redrive_fields(&options)) } },
            target: params.with("action", name).with("as_id", as_id).link("move"),
            digest: selection.digest(),
            cancel: filter::params(&context.query).link("letters"),
            is_destructive: action == DeadLetterAction::Delete,
        };
        Ok(confirmation.page(context))
    }
}

pub(crate) async fn confirm(context: RequestContext) -> PageResult {
    context.actor()?;
    ActionRequest::read(&context).await?.confirmation(&context).await
}

pub(crate) async fn execute(context: RequestContext) -> PageResult {
    let (actor, request) = (context.actor()?, ActionRequest::read(&context).await?);
    if context.form.get("digest") != Some(&request.selection.digest()) {
        return request.confirmation(&context).await;
    }
    // Run on a separate task, so that a browser disconnect cannot cancel the action halfway.
    let operator = context.operator().clone();
    let work = tokio::spawn(async move {
        let ActionRequest { action, params, options, selection, .. } = request;
        let moved = match action {
            DeadLetterAction::Archive => operator.archive(&selection, &actor).await?,
            DeadLetterAction::Unarchive => operator.unarchive(&selection, &actor).await?,
            DeadLetterAction::Delete => operator.delete(&selection, &actor).await?,
            DeadLetterAction::Redrive => {
                let started = operator.redrive(&selection, &options, &actor).await?;
                let planned = (selection.len() as u64).saturating_sub(started.resent + started.left);
                let counts = Params::new("n", planned.to_string()).with("resent", started.resent.to_string());
                return Ok(redirect_with_notice(
                    "overview",
                    counts.with("left", started.left.to_string()),
                    "redrive",
                ));
            }
        };
        Ok(redirect_with_notice(
            "letters",
            params.only(&["archived"]).with("n", moved.to_string()),
            action.name_and_label().0,
        ))
    });
    let interrupted = |_| {
        Problem::new(
            axum::http::StatusCode::INTERNAL_SERVER_ERROR,
            "Interrupted",
            "The action did not finish.",
        )
    };
    work.await.map_err(interrupted)?
}

/// Renders what a redrive would do, as one count for each kind of dead letter.
fn redrive_effect(preview: &Preview, options: &RedriveOptions) -> Markup {
    let all = [
        ("run", preview.run, "will run again."),
        (
            "new",
            preview.run_as_new,
            "will run as new messages: the store has no record of their keys, so they may already have been processed.",
        ),
        ("answered", preview.answered, "have already been processed. They will be removed without running."),
        (
            "foreign",
            preview.foreign,
            "were dead-lettered by the broker. A worker will extract their IDs and run those that are not yet processed.",
        ),
        ("resent", preview.resent, "will be sent to their destination again, without a rate limit."),
        ("refused", preview.refused, "will be skipped: they were already redriven or forced."),
        ("needs-id", preview.needs_id, "will be skipped: they have no ID. Open one to assign an ID."),
        ("unreadable", preview.unreadable, "will be skipped: they cannot be read."),
        ("gone", preview.gone, "no longer exist."),
    ];
    html! {
        @if let Some(id) = &options.as_id { p { "With the ID " strong.id { (short_text(id.as_str())) } } }
        dl.preview {
            @for (name, dead_letters, text) in all {
                @if dead_letters > 0 || name == "run" { dt data-count=(name) { (number(dead_letters)) } dd { (text) } }
            }
        }
        p.notice.warn { "Order is not preserved: a dead letter runs after the messages that followed it, and concurrently with new ones." }
        p.quiet { "Workers perform the redrive. It starts at 1 message per second, then 10, and speeds up only while messages succeed." }
    }
}

fn redrive_fields(options: &RedriveOptions) -> Markup {
    html! {
        .fields {
            label {
                "Maximum messages per second"
                input type="number" name="rate" min="1" max="10000" value=(options.rate) required;
            }
            label {
                "Halt above this failure rate (%)"
                input type="number" name="max_failed" min="0" max="100" value=(options.max_failed) required;
            }
        }
    }
}
