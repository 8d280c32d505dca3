//! The page for a single message: its state, its steps, its error, its dead letters and its audit entries.

use einmal::__private::{WaitingMessages, entry_of, find_waiting, group_actions, is_cancelled};
use einmal::Timestamp;
use einmal::operator::{
    AuditEntry, Key, KeyHistory, Operator, PastRedrive, StepInfo, StoredMessage, error_heading,
};
use einmal::store::State;
use maud::{Html, html};

use super::{audit, content, dead_letter, dead_letters, held_keys, keys, queue, search};
use crate::actions::decide;
use crate::components::{cell, facts, table, with_progress};
use crate::context::{PageResult, RequestContext};
use crate::filter;
use crate::params::Params;
use crate::problem::Problem;
use crate::text::{count, long_text, number, reason_label, relative_time_and_date, short_text};

const MAX_AUDIT_ENTRIES: usize = 20;
const MAX_SEARCHED_AUDIT_ENTRIES: usize = 10_000;

pub(crate) async fn show(context: RequestContext) -> PageResult {
    with_progress(context, render).await
}

async fn render(context: RequestContext) -> PageResult {
    let key = context.key()?;
    let operator = context.operator();
    let waiting = match operator.key(&key).await? {
        Some(_) => WaitingMessages::default(),
        None => find_waiting(operator, Some(key.scope()), key.id(), false).await?,
    };
    let history = waiting.history(operator, &key).await?;
    let group_actions = group_actions(operator, &key, &history).await?;
    let redrives = operator.past_redrives(&key).await?;
    let now = operator.now();
    let params = Params::for_key(&key);
    // The buttons act on the dead letter that a redrive would run, or else on the newest one.
    let current = history.letters.iter().max_by_key(|dead_letter| {
        (history.redrivable.as_ref() == Some(&dead_letter.id), !dead_letter.is_archived, dead_letter.at)
    });
    let title = html! { "Message " span.id { (short_text(key.id().as_str())) } };
    let heading = match current {
        Some(current) => dead_letter::heading(&context, &title, current).await?,
        None => html! { h1 { (title) } },
    };
    let entry = history.stored.as_ref().and_then(entry_of);
    let is_outgoing = history.key.is_none()
        && (entry.is_some_and(|entry| entry.key.is_none())
            || current.is_some_and(|current| current.key.is_none()));
    let queue_name =
        history.stored.as_ref().map(|stored| &stored.queue).or(current.map(|current| &current.queue));
    let held = match queue_name {
        Some(name) => held_keys::held_by_message(&context, name, &key).await?,
        None => html! {},
    };
    let missing = explain_missing_dead_letter(operator, &history).await?;
    let body = html! {
        (heading)
        @if let Some(explanation) = missing { p.notice.warn { (explanation) } }
        section.card #key {
            h2 { "Current state" }
            @match &history.key {
                Some(key) => (key_details(key)),
                None if is_outgoing => p { "This is an outbox message for " (short_text(key.scope().as_str())) "." },
                None if entry.is_some() => p { "This job was sent through the outbox, and has not run yet." },
                None => p.empty {
                    "There is no record of this message in the scope " (short_text(key.scope().as_str())) ". "
                    @if current.is_some() { "It was forgotten, or its retention has expired." }
                    @else if !waiting.unread_queues.is_empty() {
                        "It may wait in a queue that is too long to search here. "
                        code { "einmal get --all-scopes" } " reads all of it."
                    }
                    @else {
                        "If this is a message's ID, that message never arrived, was forgotten, or its retention has expired. "
                        @if context.access.payloads { "An ordering key has no record, and Find shows it only while it is held." }
                        @else { (search::keys_not_searched()) }
                    }
                },
            }
        }
        (steps_card(&history.steps, history.key.as_ref().map_or(now, |key| key.now), current.is_some()))
        @if let Some(stored) = &history.stored { (stored_card(&context, stored)) }
        (held)
        @if let Some(current) = current {
            (dead_letter::errors::card(current))
            section.card {
                .heading {
                    h2 { "Dead letters" }
                    a href={ (filter::for_dead_letter(current).link("letter")) "#content" } { "Headers and payload" }
                }
                (dead_letters::excerpt(&history.letters, &params, now))
            }
        }
        section.card {
            h2 { "Operator actions on this message only" }
            (audit::list(history.audit.get(..MAX_AUDIT_ENTRIES).unwrap_or(&history.audit), now))
            @if history.audit.len() > MAX_AUDIT_ENTRIES { p.buttons { a.button href=(params.link("audit")) { "View all" } } }
        }
        @if !group_actions.is_empty() {
            section.card #group-actions {
                h2 { "Actions on groups that may have included this message" }
                (audit::list(&group_actions, now))
            }
        }
        (redrives_card(&redrives, now))
        @if context.can_operate() && !is_outgoing { (decide::card(&key, &history)) }
    };
    Ok(context.page("Message", "keys", &body))
}

/// Explains why a failed message has no dead letter, if it has none.
async fn explain_missing_dead_letter(
    operator: &Operator,
    history: &KeyHistory,
) -> Result<Option<&'static str>, Problem> {
    let failed = history.key.as_ref().filter(|key| key.state == State::Failed && !is_cancelled(key));
    let Some(failed) = failed.filter(|_| history.letters.is_empty()) else { return Ok(None) };
    let failed_at = failed.ended_at.unwrap_or(failed.first_at);
    let is_later_deletion = |entry: &AuditEntry| entry.action == "delete" && entry.at >= failed_at;
    if history.audit.iter().any(is_later_deletion) {
        return Ok(Some("This message failed, and an operator has deleted its dead letter."));
    }
    // The deletion of several dead letters does not record their IDs.
    let audit = operator.audit(MAX_SEARCHED_AUDIT_ENTRIES).await?;
    if audit.iter().any(|entry| is_later_deletion(entry) && entry.key.is_none()) {
        return Ok(Some(
            "This message failed, but its dead letter is not in the store. It may be among those that an operator \
             has deleted since, as the audit log shows.",
        ));
    }
    Ok(Some(
        "This message failed, but its dead letter is not in the store. If the broker's dead-letter queue has it, \
         import it with einmal collect. You can then redrive it here.",
    ))
}

fn stored_card(context: &RequestContext, stored: &StoredMessage) -> Html {
    let list = Params::new("queue", &stored.queue);
    let entry = entry_of(stored);
    html! {
        section.card #stored {
            h2 { "Waiting in the store" }
            (facts([
                ("Queue", Some(html! { a href=(list.link("queue")) { (short_text(&stored.queue)) } })),
                ("State", entry.map(|entry| queue::state(entry, context.operator().now()))),
                ("Last error", entry.and_then(|entry| entry.last_error.as_ref()).map(|error| long_text(&*error_heading(error)))),
            ]))
            @match entry {
                Some(entry) => {
                    @if context.can_operate() { p.buttons { (queue::buttons(&list, entry)) } }
                    (content::reveal_button(context, &list.clone().with("entry", &entry.handle)))
                }
                None => p.quiet { "The queue is too long to search here. " code { "einmal get --all-scopes" } " reads all of it." },
            }
        }
    }
}

/// Lists the redrives that ran the message, alone or with others. They outlast its dead letter.
fn redrives_card(redrives: &[PastRedrive], now: Timestamp) -> Html {
    let row = |redrive: &PastRedrive| {
        [
            relative_time_and_date(redrive.at, now),
            short_text(&redrive.actor.who),
            long_text(&*error_heading(&redrive.cause)),
            long_text(&redrive.actor.why),
        ]
    };
    html! {
        @if !redrives.is_empty() {
            section.card #past-redrives {
                h2 { "Redrives of this message" }
                (table(["When", "Who", "Earlier error", "Why"], redrives.iter().rev().map(row), ""))
            }
        }
    }
}

/// Renders nothing for a message without steps.
fn steps_card(steps: &[StepInfo], now: Timestamp, has_dead_letter: bool) -> Html {
    let row = |step: &StepInfo| {
        let since = relative_time_and_date(step.in_doubt_since.unwrap_or(step.at), now);
        [short_text(&step.name), cell(step.label()), since, short_text(&step.key)]
    };
    html! {
        @if !steps.is_empty() {
            section.card #steps {
                h2 { "Steps" }
                (table(["Step", "State", "Since", "Key"], steps.iter().map(row), ""))
                @if has_dead_letter && steps.iter().any(StepInfo::has_unknown_effect) {
                    p.notice.warn {
                        "A redrive alone does not repeat a started step, or one that has long been in doubt. If that "
                        "step had no effect, first choose Force under Advanced, or run " code { "einmal force" } ". "
                        "If it took effect, run " code { "einmal complete-step" } "."
                    }
                }
            }
        }
    }
}

pub(crate) fn key_details(key: &Key) -> Html {
    let time = |at: Option<_>| at.map(|at| relative_time_and_date(at, key.now));
    let if_any = |times: u32| (times > 0).then(|| cell(number(times)));
    let explanation = match is_cancelled(key) {
        true => "The message was cancelled. The store has no copy of it, and skips its duplicates.",
        false => keys::explain_state(key.state),
    };
    let reason = key.reason.filter(|_| !is_cancelled(key));
    let error = key.detail.as_ref().filter(|_| !is_cancelled(key));
    facts([
        ("ID", Some(html! { span.id { (short_text(key.key.id().as_str())) } })),
        ("Scope", Some(short_text(key.key.scope().as_str()))),
        ("State", Some(html! { (keys::state_of(key)) " " span.quiet { (explanation) } })),
        ("Reason", reason.map(reason_label).map(cell)),
        ("Error", error.map(|error| long_text(&*error_heading(error)))),
        ("Worker", key.owner.as_ref().map(short_text)),
        ("Locked until", time(key.lease_until)),
        ("May run again", time(key.not_before.filter(|_| !keys::is_due_in_store(key)))),
        ("Failed attempts", if_any(key.counters.failures)),
        ("Interruptions", if_any(key.counters.interruptions)),
        ("Crashes", if_any(key.counters.crashes)),
        ("Stored result", key.result_bytes.map(|bytes| cell(count(bytes, "byte")))),
        ("Started", time(Some(key.first_at))),
        ("Ended", time(key.ended_at)),
        ("Record expires", time(key.expires_at)),
    ])
}
