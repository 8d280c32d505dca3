//! The actions on dead letters: redrive, archive, unarchive and delete. An action applies to exactly the dead letters
//! that the user confirmed. If the selection has changed since the confirmation page, nothing is done.

use einmal::__private::{
    describe_held_by_redrive, describe_overlapping_redrives, describe_overtaken, describe_release_by_archive,
    find_in_flight, old_keys, parked_again,
};
use einmal::operator::{Estimate, Filter, Preview, RedriveOptions, Selection};
use maud::{Html, html};

use super::{Confirmation, redirect_with_counts};
use crate::components::with_progress;
use crate::context::{PageResult, RequestContext};
use crate::filter;
use crate::pages::dead_letters::groups;
use crate::params::Params;
use crate::problem::Problem;
use crate::text::{count, long_text, number, short_text};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeadLetterAction {
    Redrive,
    Archive,
    Unarchive,
    Delete,
}

impl DeadLetterAction {
    /// Returns the action's name in URLs, and its button label.
    pub(crate) const fn name_and_label(self) -> (&'static str, &'static str) {
        match self {
            Self::Redrive => ("redrive", "Redrive"),
            Self::Archive => ("archive", "Archive"),
            Self::Unarchive => ("unarchive", "Restore"),
            Self::Delete => ("delete", "Delete"),
        }
    }

    /// Returns the actions available for the dead letters that a filter selects.
    pub(crate) fn available_for(params: &Params) -> [Self; 2] {
        if params.get("archived").is_some() {
            [Self::Unarchive, Self::Delete]
        } else {
            [Self::Redrive, Self::Archive]
        }
    }

    /// Returns the link to the action's confirmation page.
    pub(crate) fn link(self, params: &Params) -> String {
        params.clone().with("action", self.name_and_label().0).link("move")
    }

    pub(crate) fn button(self, params: &Params, suffix: &str, is_primary: bool) -> Html {
        let (name, label) = self.name_and_label();
        html! { a.button.primary[is_primary] id=(name) href=(self.link(params)) { (label) (suffix) "…" } }
    }
}

/// Selects the dead letters whose boxes are checked, or all that match the filter if the request has no check boxes.
async fn select(context: &RequestContext, filter: &Filter) -> Result<Selection, Problem> {
    let operator = filter::operator(context)?;
    let picks = context.query.all("pick");
    if picks.is_empty() {
        return match context.query.get("picked") {
            Some(_) => Err(Problem::invalid("Nothing is selected. Go back and check at least one box.")),
            None => Ok(operator.select(filter).await?),
        };
    }
    let selection = operator.select_ids(filter, &picks).await?;
    // A message without an ID gets the same dead-letter ID in every scope that fails on it.
    if selection.len() > picks.len() {
        return Err(Problem::invalid(
            "A selected message is a dead letter in several scopes. Filter by scope, and select it again.",
        ));
    }
    Ok(selection)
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
            include_expired: context.form.get("include_expired").is_some(),
            include_hooked: context.form.get("include_hooked").is_some(),
            include_unrecorded: context.form.get("include_unrecorded").is_some(),
        };
        let selection = select(context, &filter).await?;
        if selection.is_empty() {
            return Err(Problem::missing("No dead letter matches the filter any more. Nothing was done."));
        }
        Ok(Self { action, filter, params, options, selection })
    }

    async fn confirmation(self, context: &RequestContext) -> PageResult {
        let Self { action, filter, params, options, selection } = self;
        let mut fields = html! {};
        let effect = match action {
            DeadLetterAction::Redrive => {
                let warnings = redrive_warnings(context, &selection).await?;
                let estimate = context.operator().estimate(&selection, &options).await?;
                fields = redrive_fields(&options, &estimate.preview);
                let overtaken = describe_overtaken(context.operator(), &selection).await?;
                let held = describe_held_by_redrive(context.operator(), &selection).await?;
                html! {
                    (redrive_effect(&estimate, &options))
                    @if let Some(held) = held { p #held { (held) } }
                    @if let Some(overtaken) = overtaken { p.notice.warn { (overtaken) } }
                    (warnings)
                }
            }
            DeadLetterAction::Archive => {
                let redrives = context.operator().describe_pending_redrives(&selection).await?;
                let in_flight = find_in_flight(context.operator(), &selection).await?;
                let release = describe_release_by_archive(context.operator(), &selection).await?;
                html! {
                    @if let Some(found) = &in_flight { p.notice.warn { (long_text(&found.explanation)) } }
                    @if in_flight.as_ref().is_none_or(|found| found.count < selection.len()) {
                        p {
                            @if in_flight.is_some() { "The other" } @else { "The" }
                            " dead letters move to the archive and do not run. Nothing is deleted, and you can restore them later. "
                            (release)
                        }
                    }
                    @for redrive in redrives { p.notice.warn { (long_text(redrive)) } }
                }
            }
            DeadLetterAction::Unarchive => {
                html! { p { "The dead letters are restored from the archive. No handler runs." } }
            }
            DeadLetterAction::Delete => {
                html! {
                    p.notice.bad { "The dead letters, their payloads and their steps are deleted permanently. This cannot be undone." }
                    p {
                        "If a broker's dead-letter queue has copies, run " code { "einmal collect" }
                        " first, or it will import them later."
                    }
                    p {
                        "Their errors can remain in records and logs. To remove a customer's data, run "
                        code { "einmal erase" } "."
                    }
                }
            }
        };
        let (_, label) = action.name_and_label();
        let as_id = context.query.get("as_id").unwrap_or_default();
        // The list of errors already shows the scope, the reason and the group.
        let conditions = Filter { scope: None, reason: None, group: None, ..filter };
        let single = selection.groups().first().filter(|_| selection.len() == 1).map(|group| &group.example);
        let back = if single.is_some() && conditions.letter.is_some() { "letter" } else { "letters" };
        let confirmation = Confirmation {
            title: format!("{label} {}", count(selection.len() as u64, "dead letter")),
            effect: html! {
                @if let Some(key) = single.and_then(|single| single.key.as_ref()) {
                    p { "Message " strong.id { (short_text(key.id().as_str())) } }
                }
                h2 { "What failed" }
                (groups::summary(selection.groups()))
                @if single.is_none() { (filter::chips(&conditions, &params, &[])) }
                h2 { "What will happen" }
                (effect)
            },
            fields,
            target: action.link(&params.with("as_id", as_id).with_all("pick", context.query.all("pick"))),
            digest: selection.digest(),
            cancel: filter::params(&context.query).link(back),
            is_destructive: action == DeadLetterAction::Delete,
        };
        Ok(confirmation.page(context))
    }
}

pub(crate) async fn confirm(context: RequestContext) -> PageResult {
    context.actor()?;
    with_progress(context, |context| async move {
        ActionRequest::read(&context).await?.confirmation(&context).await
    })
    .await
}

pub(crate) async fn execute(context: RequestContext) -> PageResult {
    with_progress(context, perform).await
}

async fn perform(context: RequestContext) -> PageResult {
    let actor = context.actor()?;
    let request = ActionRequest::read(&context).await?;
    if context.form.get("digest") != Some(&request.selection.digest()) {
        return request.confirmation(&context).await;
    }
    let operator = context.operator();
    let ActionRequest { action, params, options, selection, .. } = request;
    let moved = match action {
        DeadLetterAction::Archive => operator.archive(&selection, &actor).await?,
        DeadLetterAction::Unarchive => operator.unarchive(&selection, &actor).await?,
        DeadLetterAction::Delete => operator.delete(&selection, &actor).await?,
        DeadLetterAction::Redrive => {
            let started = operator.redrive(&selection, &options, &actor).await?;
            let left = started.left + started.unrecorded;
            let planned = (selection.len() as u64).saturating_sub(started.resent + left);
            let counts = Params::new("n", planned.to_string()).with("resent", started.resent.to_string());
            let counts = counts.with("left", left.to_string());
            return Ok(redirect_with_counts("overview", "redrive", counts));
        }
    };
    let list = params.only(&["archived"]).link("letters");
    let left = (selection.len() as u64).saturating_sub(moved);
    let counts = Params::new("n", moved.to_string()).with("left", left.to_string());
    Ok(redirect_with_counts(&list, action.name_and_label().0, counts))
}

/// Renders warnings about a selection that has several causes, whose workers are paused, or whose queue has a redrive.
async fn redrive_warnings(context: &RequestContext, selection: &Selection) -> Result<Html, Problem> {
    let groups = selection.groups();
    let mut pauses = context.operator().pauses().await?;
    pauses.retain(|pause| groups.iter().any(|group| pause.holds_queue(&group.example.queue)));
    let overlapping = describe_overlapping_redrives(context.operator(), selection).await?;
    Ok(html! {
        @for warning in overlapping { p.notice.warn { (long_text(warning)) } }
        @if groups.len() > 1 {
            p.notice.warn {
                "These dead letters belong to different groups. Unless every cause is fixed, go back and redrive one group."
            }
        }
        @for pause in pauses {
            p.notice.warn {
                strong { (short_text(pause.scope.as_str())) }
                " is paused. The redrive starts when you resume it on the overview."
            }
        }
    })
}

/// Renders what a redrive would do, as one count for each kind of dead letter.
fn redrive_effect(estimate: &Estimate, options: &RedriveOptions) -> Html {
    let preview = &estimate.preview;
    let runs_nothing =
        preview.run + preview.run_as_new + preview.foreign + preview.needs_id + preview.resent == 0;
    let all = [
        ("run", preview.run - parked_again(preview), "will run again."),
        (
            "parked-again",
            parked_again(preview),
            "will be parked again, unless the handler now uses run_or_recover: a step that must not repeat was interrupted, so force only the IDs for which it had no effect.",
        ),
        (
            "in-doubt",
            preview.in_doubt,
            "will be parked: a step has been in doubt for longer than its provider remembers a key. Run einmal complete-step for the calls that took effect, and einmal redrive --call-again for the rest.",
        ),
        (
            "new",
            preview.run_as_new,
            "will run as new: the store has no record of the ID, so the message may already have been processed.",
        ),
        (
            "answered",
            preview.answered,
            "will be removed without running: the message has already been processed.",
        ),
        (
            "id-reused",
            preview.id_reused,
            "will be skipped, or removed if a worker finds the same content: the ID has been used again.",
        ),
        (
            "foreign",
            preview.foreign,
            "came from the broker. A worker will extract the ID, and run the message unless it has been processed.",
        ),
        ("resent", preview.resent, "will be sent to the destination again, without a rate limit."),
        (
            "refused",
            preview.refused,
            "will be skipped: the message is already running again, or has a newer dead letter.",
        ),
        (
            "needs-id",
            preview.needs_id,
            "will be identified again: the ID is missing or used by a different message. A worker will run each new ID once.",
        ),
        ("expired", preview.expired, "will be skipped unless you include it below: the message has expired."),
        (
            "hooked",
            preview.hooked,
            "will be skipped unless you include it below: the consumer's on_dead_letter job may have undone its steps.",
        ),
        (
            "unrecorded",
            preview.unrecorded,
            "will be left out unless you include it below: it was imported without a record of its ID, so it may have been redriven long ago.",
        ),
        ("unreadable", preview.unreadable, "will be skipped: the dead letter cannot be read."),
        (
            "gone",
            preview.gone,
            "will be skipped: someone else has just redriven or archived the dead letter.",
        ),
    ];
    html! {
        @if let Some(id) = &options.as_id { p { "With the ID " strong.id { (short_text(id.as_str())) } ", under which all steps run" } }
        dl.preview {
            @for (name, dead_letters, text) in all {
                @if dead_letters > 0 || (name == "run" && runs_nothing) {
                    dt { @if !estimate.is_exact { small { "about " } } span data-count=(name) { (number(dead_letters)) } }
                    dd { (text) }
                }
            }
        }
        @if old_keys(preview) > 0 {
            p.notice.warn {
                "Older than key_lifetime, and without steps: " (number(old_keys(preview))) " of those that will run. "
                "Providers may have forgotten their idempotency keys, so a call that took effect under downstream_key can take effect again."
            }
        }
        @if !estimate.is_exact {
            p.quiet {
                "This is estimated from a sample of " (number(estimate.checked as u64)) ". The redrive checks every message."
            }
        }
        p.quiet { "Workers perform the redrive. It starts at 1 message per second, then 10, and speeds up only while messages succeed." }
    }
}

fn redrive_fields(options: &RedriveOptions, preview: &Preview) -> Html {
    // A dead letter is counted only under the first of these reasons, but the later ones may apply too.
    let has_unrecorded = preview.unrecorded > 0;
    let has_hooked = preview.hooked > 0 || has_unrecorded;
    let has_expired = preview.expired > 0 || has_hooked;
    html! {
        .fields {
            label {
                "Maximum messages per second"
                input type="number" name="rate" min="1" max="10000" value=(options.rate) required;
            }
            label {
                "Stop above this failure rate (%)"
                input type="number" name="max_failed" min="0" max="100" value=(options.max_failed) required;
            }
        }
        @if has_expired {
            label.pick { input type="checkbox" name="include_expired" value="1"; " Also run the messages that have expired" }
        }
        @if has_hooked {
            label.pick { input type="checkbox" name="include_hooked" value="1"; " Also run the dead letters that have made a job, without repeating their finished steps" }
        }
        @if has_unrecorded {
            label.pick { input type="checkbox" name="include_unrecorded" value="1"; " Also run the imported dead letters without a record, even if they have run before" }
        }
    }
}
