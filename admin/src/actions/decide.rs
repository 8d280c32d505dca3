//! The actions on a single key: forget, force, fail and release.

use std::sync::mpsc;
use std::time::Duration;

use axum::http::StatusCode;
use einmal::__private::{
    decide_with_rerun, describe_decision, describe_release_by_entry, entry_of, is_cancelled, parse_duration,
    refusal_to_release, supports_reruns, with_warnings,
};
use einmal::DedupKey;
use einmal::operator::{Decided, Decision, Key, KeyHistory, StoredMessage};
use einmal::store::State;
use maud::{Html, html};

use super::{Confirmation, redirect_with_notice};
use crate::context::{PageResult, RequestContext};
use crate::pages::message::key_details;
use crate::params::Params;
use crate::problem::Problem;
use crate::text::{long_text, short_text};

const DEFAULT_FORCE_WINDOW: &str = "24h";
/// The duration in `Force` is a placeholder for the value entered in the form.
const ACTIONS: [Action; 4] = [
    Action { decision: Decision::Release, label: "Release" },
    Action { decision: Decision::Fail, label: "Fail" },
    Action { decision: Decision::Force(Duration::ZERO), label: "Force" },
    Action { decision: Decision::Forget, label: "Forget" },
];

#[derive(Clone, Copy)]
struct Action {
    decision: Decision,
    /// The text of the button.
    label: &'static str,
}

/// The action that a request asks for, and the key that it applies to.
struct Request {
    action: Action,
    key: DedupKey,
    /// The key's current record, if the store has one.
    record: Option<Key>,
    /// Where its message waits, if it is in the store.
    stored: Option<StoredMessage>,
}

/// Renders the actions for a key. They are collapsed, because an operator usually wants a redrive instead. Release and
/// Fail are omitted if the key is completed or failed, or has no record.
pub(crate) fn card(key: &DedupKey, history: &KeyHistory) -> Html {
    let has_ended =
        history.key.as_ref().is_none_or(|record| matches!(record.state, State::Completed | State::Failed));
    let refusal = refusal_to_release(history);
    html! {
        details.card #advanced {
            summary { "Advanced: change how the next delivery is handled" }
            @if history.stored.is_some() { p { "This message waits in the store, so these actions need no other delivery." } }
            @else { p { "None of these actions runs the message. They apply only if it is delivered again." } }
            dl.facts {
                @for Action { decision, label } in ACTIONS {
                    @if let Some(reason) = refusal.as_ref().filter(|_| decision == Decision::Release) {
                        dt { (label) }
                        dd { "This is not possible: " (long_text(reason)) "." }
                    } @else if !has_ended || is_rerun(decision) {
                        dt { a.button id=(decision.name()) href=(link(key, decision)) { (label) "…" } }
                        dd { (describe_decision(decision, history.stored.as_ref())) }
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
    match record {
        Some(record) => format!("{:?}-{}", record.state, record.generation),
        None => "absent".to_owned(),
    }
}

fn no_record() -> Problem {
    Problem::missing("The store has no record of this message. Nothing was done.")
}

fn refused(reason: &str) -> Problem {
    Problem::new(StatusCode::CONFLICT, "Refused", format!("Nothing was changed: {reason}."))
}

async fn read_request(context: &RequestContext) -> Result<Request, Problem> {
    let name = context.query.get("action");
    let action = ACTIONS.into_iter().find(|action| name == Some(action.decision.name()));
    let action = action.ok_or_else(|| Problem::invalid("There is no such action."))?;
    let key = context.key()?;
    let record = context.operator().key(&key).await?;
    if record.is_none() && !is_rerun(action.decision) {
        return Err(no_record());
    }
    let mut stored = None;
    if record.as_ref().is_some_and(|record| record.ended_at.is_none()) {
        let history = Box::pin(context.operator().history(&key)).await?;
        if let Some(reason) = refusal_to_release(&history).filter(|_| action.decision == Decision::Release) {
            return Err(refused(&reason));
        }
        stored = history.stored;
    }
    Ok(Request { action, key, record, stored })
}

/// Returns the form's text for how long a forced run stays possible.
fn force_window_text(context: &RequestContext) -> &str {
    context.form.get("within").unwrap_or(DEFAULT_FORCE_WINDOW)
}

fn force_window(context: &RequestContext) -> Result<Duration, Problem> {
    match parse_duration(force_window_text(context)) {
        Ok(window) if !window.is_zero() => Ok(window),
        _ => Err(Problem::invalid("Enter a duration such as 30m or 2days.")),
    }
}

/// Says how many held messages run when a message is failed, if it waits in the store.
async fn describe_release(context: &RequestContext, request: &Request) -> Result<Option<String>, Problem> {
    let Some(stored) = &request.stored else { return Ok(None) };
    let Some(entry) = entry_of(stored) else { return Ok(None) };
    Ok(Some(describe_release_by_entry(context.operator(), &stored.queue, &entry.handle).await?))
}

async fn confirmation(context: &RequestContext, request: &Request) -> PageResult {
    let Action { decision, label } = request.action;
    let key = &request.key;
    let record = request.record.as_ref();
    let state = record.map(|record| record.state);
    let steps = context.operator().steps(key).await?;
    let suggests_redrive = state == Some(State::Failed) && !record.is_some_and(is_cancelled);
    let release = if decision == Decision::Fail { describe_release(context, request).await? } else { None };
    let effect = html! {
        p.notice.warn { (describe_decision(decision, request.stored.as_ref())) }
        @if let Some(release) = release { p { (release) } }
        @if let Some(effect) = decision.effect_on_steps(state, &steps) {
            p.notice.warn { (long_text(effect)) }
        }
        @if suggests_redrive {
            p { "This does not run the message. To run it now, go back and choose Redrive." }
        }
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
    };
    let fields = html! {
        @if let Decision::Force(_) = decision {
            label {
                span { "If it is delivered within " small { "such as 30m or 2days" } }
                input name="within" value=(force_window_text(context)) required;
            }
        }
    };
    let confirmation = Confirmation {
        title: format!("{label} this message"),
        effect,
        fields,
        target: link(key, decision),
        digest: digest(record),
        cancel: Params::for_key(key).link("message"),
        is_destructive: decision != Decision::Release,
    };
    Ok(confirmation.page(context))
}

pub(crate) async fn confirm(context: RequestContext) -> PageResult {
    context.actor()?;
    let request = read_request(&context).await?;
    confirmation(&context, &request).await
}

pub(crate) async fn execute(context: RequestContext) -> PageResult {
    let actor = context.actor()?;
    let request = read_request(&context).await?;
    let current_digest = digest(request.record.as_ref());
    if context.form.get("digest") != Some(current_digest.as_str()) {
        return confirmation(&context, &request).await;
    }
    let decision = match request.action.decision {
        Decision::Force(_) => Decision::Force(force_window(&context)?),
        other => other,
    };

    let (sender, receiver) = mpsc::channel();
    let operator = with_warnings(context.operator().clone(), move |warning| {
        let _ = sender.send(warning.to_owned());
    });
    let (decided, is_rerun_requested) = decide_with_rerun(&operator, &request.key, decision, &actor).await?;
    let warnings: Vec<String> = receiver.try_iter().collect();

    let notice = match decided {
        Decided::Done => match decision {
            Decision::Release if request.stored.is_some() => "run-now",
            Decision::Fail if request.stored.is_some() => "dead-letter",
            Decision::Force(_) if request.stored.is_some() => "force-stored",
            _ => decision.name(),
        },
        Decided::Absent if !is_rerun(decision) => return Err(no_record()),
        Decided::Absent if !is_rerun_requested => return Err(no_rerun_requested(&warnings)),
        Decided::Absent => "rerun",
        Decided::Refused(reason) => return Err(refused(reason)),
    };
    if warnings.is_empty() {
        return Ok(redirect_with_notice("message", Params::for_key(&request.key), notice));
    }
    // A redirect can't carry free text. A reload repeats no change of a record, because its digest differs.
    Ok(context.page(request.action.label, "", &done_with_warnings(&request.key, &warnings)))
}

fn no_rerun_requested(warnings: &[String]) -> Problem {
    Problem::missing(&format!(
        "The store has no record of this message, so its next delivery runs anyway. No request was stored to let \
         a transactional step write again. {}",
        warnings.join(" ")
    ))
}

fn done_with_warnings(key: &DedupKey, warnings: &[String]) -> Html {
    html! {
        section.card.narrow {
            h1 { "The change was made" }
            @for warning in warnings { p.notice.warn role="alert" { (long_text(warning)) } }
            p.buttons { a.button href=(Params::for_key(key).link("message")) { "Show the message" } }
        }
    }
}
