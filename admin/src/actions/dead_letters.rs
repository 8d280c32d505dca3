//! Redrive, archive, unarchive and delete. They act on the letters that the question was about, or not at all.

use einmal::operator::{Filter, Preview, RedriveOptions, Selection};
use maud::{Markup, html};

use super::{Confirmation, done};
use crate::filter;
use crate::params::Params;
use crate::problem::Problem;
use crate::text::{count, number, short};
use crate::context::{PageResult, RequestContext};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeadLetterAction {
    Redrive,
    Archive,
    Unarchive,
    Delete,
}

impl DeadLetterAction {
    /// In a link, and on a button.
    const fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Redrive => ("redrive", "Redrive"),
            Self::Archive => ("archive", "Archive"),
            Self::Unarchive => ("unarchive", "Unarchive"),
            Self::Delete => ("delete", "Delete"),
        }
    }

    /// What can be done with the letters of a filter.
    fn offered(params: &Params) -> [Self; 2] {
        if params.get("archived").is_some() {
            [Self::Unarchive, Self::Delete]
        } else {
            [Self::Redrive, Self::Archive]
        }
    }

    pub(crate) fn button(self, params: &Params, suffix: &str) -> Markup {
        let (name, label) = self.names();
        let link = params.clone().with("action", name).link("move");
        html! { a.button.primary[self == Self::Redrive] id=(name) href=(link) { (label) (suffix) "…" } }
    }
}

pub(crate) fn buttons(params: &Params, suffix: &str) -> Markup {
    html! { @for action in DeadLetterAction::offered(params) { (action.button(params, suffix)) } }
}

struct ActionRequest {
    action: DeadLetterAction,
    filter: Filter,
    params: Params,
    options: RedriveOptions,
    selection: Selection,
}

impl ActionRequest {
    async fn read(context: &RequestContext) -> Result<Self, Problem> {
        let (filter, params) = filter::pinned(context)?;
        let is_requested = |action: &DeadLetterAction| Some(action.names().0) == context.query.get("action");
        let action = DeadLetterAction::offered(&params).into_iter().find(is_requested);
        let action = action.ok_or_else(|| Problem::invalid("There is no such action for these letters."))?;
        let defaults = RedriveOptions::default();
        let options = RedriveOptions {
            rate: context.form.number("rate")?.unwrap_or(defaults.rate),
            max_failed: context.form.number("max_failed")?.unwrap_or(defaults.max_failed),
            as_id: context.id("as_id")?,
        };
        let selection = context.operator().select(&filter).await?;
        if selection.is_empty() {
            return Err(Problem::missing("No letter matches any more. Nothing was done."));
        }
        Ok(Self { action, filter, params, options, selection })
    }

    async fn confirmation(self, context: &RequestContext) -> PageResult {
        let Self { action, filter, params, options, selection } = self;
        let effect = match action {
            DeadLetterAction::Redrive => redrive_effect(&context.operator().preview(&selection, &options).await?, &options),
            DeadLetterAction::Archive => {
                html! { p { "They are put out of sight, and their keys stay failed. This can be undone." } }
            }
            DeadLetterAction::Unarchive => html! { p { "They go back among the dead letters. Nothing runs." } },
            DeadLetterAction::Delete => {
                html! { p.notice.bad { "They are removed for good, with their payloads. This can't be undone." } }
            }
        };
        let ((name, label), as_id) = (action.names(), context.query.get("as_id").unwrap_or_default());
        let confirmation = Confirmation {
            title: format!("{label} {}", count(selection.len() as u64, "letter")),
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
    // In a task of its own: a browser that gives up must not end it half way.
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
                return Ok(done("overview", counts.with("left", started.left.to_string()), "redrive"));
            }
        };
        Ok(done("letters", params.only(&["archived"]).with("n", moved.to_string()), action.names().0))
    });
    let interrupted =
        |_| Problem::new(axum::http::StatusCode::INTERNAL_SERVER_ERROR, "Cut short", "The work did not end.");
    work.await.map_err(interrupted)?
}

fn redrive_effect(preview: &Preview, options: &RedriveOptions) -> Markup {
    let all = [
        ("run", preview.run, "will run again."),
        (
            "new",
            preview.run_as_new,
            "will run as new: no key is known, so nobody can tell whether they were done meanwhile.",
        ),
        ("answered", preview.answered, "were done meanwhile. They will be removed, and not run."),
        (
            "foreign",
            preview.foreign,
            "were given up by the broker. Their worker looks for their ids, and runs those that are not done.",
        ),
        ("resent", preview.resent, "will be sent to their destination again, all at once."),
        ("refused", preview.refused, "will stay: they were given back or forced before."),
        ("needs-id", preview.needs_id, "will stay: they have no id. Open one to give it an id."),
        ("unreadable", preview.unreadable, "will stay: they can't be read."),
        ("gone", preview.gone, "have just been taken away."),
    ];
    html! {
        @if let Some(id) = &options.as_id { p { "Under the id " strong.id { (short(id.as_str())) } } }
        dl.preview {
            @for (name, dead_letters, text) in all {
                @if dead_letters > 0 || name == "run" { dt data-count=(name) { (number(dead_letters)) } dd { (text) } }
            }
        }
        p.notice.warn { "Order is not kept: a letter runs after the messages that followed it, and beside new ones." }
        p.quiet { "Workers carry it out. It begins with 1 a second, then 10, and speeds up only while letters succeed." }
    }
}

fn redrive_fields(options: &RedriveOptions) -> Markup {
    html! {
        .fields {
            label {
                "Runs a second, at most"
                input type="number" name="rate" min="1" max="10000" value=(options.rate) required;
            }
            label {
                "Halt above this % failed"
                input type="number" name="max_failed" min="0" max="100" value=(options.max_failed) required;
            }
        }
    }
}
