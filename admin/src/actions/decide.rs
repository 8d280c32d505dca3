//! The actions on a single key: forget, force, fail and release.

use std::sync::mpsc;
use std::time::Duration;

use axum::http::StatusCode;
use einmal::__private::{decide_with_rerun, is_cancelled, parse_duration, supports_reruns, with_warnings};
use einmal::DedupKey;
use einmal::operator::{Decided, Decision, Key};
use einmal::store::State;
use maud::{Markup, html};

use super::{Confirmation, redirect_with_notice};
use crate::context::{PageResult, RequestContext};
use crate::pages::message::key_details;
use crate::params::Params;
use crate::problem::Problem;
use crate::text::{long_text, short_text};

const DEFAULT_FORCE_WINDOW: &str = "24h";
/// The actions and their button labels. The duration in `Force` is a placeholder for the value entered in the form.
const DECISIONS: [(Decision, &str); 4] = [
    (Decision::Release, "Release"),
    (Decision::Fail, "Fail"),
    (Decision::Force(Duration::ZERO), "Force"),
    (Decision::Forget, "Forget"),
];

/// Renders the actions for a key. They are collapsed, because an operator usually wants a redrive instead. Release and
/// Fail are omitted if the key is completed or failed, or has no record.
pub(crate) fn card(key: &DedupKey, record: Option<&Key>) -> Markup {
    let has_ended = record.is_none_or(|record| matches!(record.state, State::Completed | State::Failed));
    html! {
        details.card #advanced {
            summary { "Advanced: change how the next delivery is handled" }
            p { "None of these actions runs the message. They apply only if it is delivered again." }
            dl.facts {
                @for (decision, label) in DECISIONS {
                    @if !has_ended || is_rerun(decision) {
                        dt { a.button id=(decision.name()) href=(link(key, decision)) { (label) "…" } }
                        dd { (decision.effect()) }
                    }
                }
            }
        }
    }
}

/// These decisions apply even without a record, because steps and their rows can outlive it.
const fn is_rerun(decision: Decision) -> bool {
    matches!(decision, Decision::Force(_) | Decision::Forget)
}

fn link(key: &DedupKey, decision: Decision) -> String {
    Params::for_key(key).with("action", decision.name()).link("decide")
}

/// Returns a digest of the key's state. The confirmation form carries it, so that the action is refused if the key
/// changed while the page was open.
fn digest(record: Option<&Key>) -> String {
    record.map_or_else(|| "absent".to_owned(), |record| format!("{:?}-{}", record.state, record.generation))
}

fn no_record() -> Problem {
    Problem::missing("The store has no record of this message. Nothing was done.")
}

async fn read(context: &RequestContext) -> Result<(Option<Key>, Decision, &'static str), Problem> {
    let found =
        DECISIONS.into_iter().find(|(decision, _)| Some(decision.name()) == context.query.get("action"));
    let (decision, label) = found.ok_or_else(|| Problem::invalid("There is no such action."))?;
    match context.operator().key(&context.key()?).await? {
        None if !is_rerun(decision) => Err(no_record()),
        record => Ok((record, decision, label)),
    }
}

async fn confirmation(
    context: &RequestContext,
    record: Option<&Key>,
    decision: Decision,
    label: &str,
) -> PageResult {
    let key = context.key()?;
    let state = record.map(|record| record.state);
    let steps = context.operator().steps(&key).await?;
    let confirmation = Confirmation {
        title: format!("{label} this message"),
        effect: html! {
            p.notice.warn { (decision.effect()) }
            @if let Some(effect) = decision.effect_on_steps(state, &steps) { p.notice.warn { (long_text(effect)) } }
            @if state == Some(State::Failed) && !record.is_some_and(is_cancelled) { p { "This does not run the message. To run it now, go back and choose Redrive." } }
            @match record {
                Some(record) => (key_details(record)),
                None => p {
                    "There is no record of " span.id { (short_text(key.id().as_str())) } " in the scope "
                    (short_text(key.scope().as_str())) "."
                    @if steps.is_empty() && supports_reruns(context.operator()) {
                        " If it has run before, its transactional step writes again."
                    }
                },
            }
        },
        fields: html! {
            @if let Decision::Force(_) = decision {
                label {
                    span { "If it is delivered within " small { "such as 30m or 2days" } }
                    input name="within" value=(context.form.get("within").unwrap_or(DEFAULT_FORCE_WINDOW)) required;
                }
            }
        },
        target: link(&key, decision),
        digest: digest(record),
        cancel: Params::for_key(&key).link("message"),
        is_destructive: decision != Decision::Release,
    };
    Ok(confirmation.page(context))
}

pub(crate) async fn confirm(context: RequestContext) -> PageResult {
    context.actor()?;
    let (record, decision, label) = read(&context).await?;
    confirmation(&context, record.as_ref(), decision, label).await
}

pub(crate) async fn execute(context: RequestContext) -> PageResult {
    let actor = context.actor()?;
    let (record, mut decision, label) = read(&context).await?;
    if context.form.get("digest") != Some(&digest(record.as_ref())) {
        return confirmation(&context, record.as_ref(), decision, label).await;
    }
    if let Decision::Force(within) = &mut decision {
        let given = parse_duration(context.form.get("within").unwrap_or(DEFAULT_FORCE_WINDOW)).ok();
        let given = given.filter(|within| !within.is_zero());
        *within = given.ok_or_else(|| Problem::invalid("Enter a duration such as 30m or 2days."))?;
    }
    let key = context.key()?;
    let (sender, receiver) = mpsc::channel();
    let operator =
        with_warnings(context.operator().clone(), move |warning| drop(sender.send(warning.to_owned())));
    let (decided, is_requested) = decide_with_rerun(&operator, &key, decision, &actor).await?;
    let warnings: Vec<_> = receiver.try_iter().collect();
    let params = Params::for_key(&key);
    match decided {
        Decided::Absent if !is_rerun(decision) => Err(no_record()),
        Decided::Absent if !is_requested => Err(Problem::missing(&format!(
            "The store has no record of this message, so its next delivery runs anyway. No request was stored to let \
             a transactional step write again. {}",
            warnings.join(" ")
        ))),
        Decided::Absent if warnings.is_empty() => Ok(redirect_with_notice("message", params, "rerun")),
        Decided::Done if warnings.is_empty() => Ok(redirect_with_notice("message", params, decision.name())),
        // A redirect can't carry free text. A reload repeats no change of a record, because its digest differs.
        Decided::Done | Decided::Absent => {
            let body = html! {
                section.card.narrow {
                    h1 { "The change was made" }
                    @for warning in &warnings { p.notice.warn role="alert" { (long_text(warning)) } }
                    p.buttons { a.button href=(params.link("message")) { "Show the message" } }
                }
            };
            Ok(context.page(label, "", &body))
        }
        Decided::Refused(reason) => {
            Err(Problem::new(StatusCode::CONFLICT, "Refused", format!("Nothing was changed: {reason}.")))
        }
    }
}
