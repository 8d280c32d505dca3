//! The alert with the result of the last redrive, whose progress leaves the first screen when it ends.
//!
//! The messages that its dead letters have held run after it, and are not in its counts, so the alert links to them.

use std::time::Duration;

use einmal::Timestamp;
use einmal::operator::time::rfc3339;
use einmal::operator::{Filter, Operator, OperatorError, Redrive, RedriveState};
use maud::{Html, html};

use crate::params::Params;
use crate::text::{count, number};

/// How long after its start the result is shown, if the redrive succeeded and if it did not.
const SUCCESS_SHOWN_FOR: Duration = Duration::from_secs(3_600);
const FAILURE_SHOWN_FOR: Duration = Duration::from_secs(86_400);

/// The dead letters that a redrive's queue has got since its start.
#[derive(Default)]
pub(super) struct FailedSince {
    count: u64,
    /// Their scope, if they all have the same.
    scope: Option<String>,
}

fn recently_ended(redrives: &[Redrive], now: Timestamp) -> Option<&Redrive> {
    let last = redrives.iter().max_by_key(|redrive| redrive.at);
    last.filter(|last| last.state.has_ended() && now.since(last.at) < FAILURE_SHOWN_FOR)
}

pub(super) async fn failed_since(
    operator: &Operator,
    redrives: &[Redrive],
) -> Result<FailedSince, OperatorError> {
    let Some(redrive) = recently_ended(redrives, operator.now()) else { return Ok(FailedSince::default()) };
    let mut groups = operator.groups(&Filter { since: Some(redrive.at), ..Filter::default() }).await?;
    groups.retain(|group| group.example.queue == redrive.queue);
    let scope = groups.first().map(|first| first.scope.clone());
    Ok(FailedSince {
        count: groups.iter().map(|group| group.count).sum(),
        scope: scope.filter(|scope| groups.iter().all(|group| group.scope == *scope)),
    })
}

/// `failed` is `None` if it is not known yet, and `queued` counts the waiting messages of a queue.
pub(super) fn alert(
    redrives: &[Redrive],
    now: Timestamp,
    failed: Option<FailedSince>,
    queued: impl FnOnce(&str) -> Option<u64>,
) -> Html {
    let Some(Redrive { state, counts, at, total, queue, .. }) = recently_ended(redrives, now) else {
        return html! {};
    };
    let tone_of_success = match &failed {
        Some(FailedSince { count: 0, .. }) => "good",
        Some(_) => "warn",
        None => "",
    };
    let failed = failed.unwrap_or_default();
    let waiting = queued(queue).unwrap_or_default();
    let (tone, result, shown_for) = match state {
        RedriveState::Halted => ("bad", "halted, because too many messages failed again", FAILURE_SHOWN_FOR),
        RedriveState::Done if [counts.failed, counts.refused, counts.gone, counts.under_way] == [0; 4] => {
            (tone_of_success, "finished", SUCCESS_SHOWN_FOR)
        }
        RedriveState::Done => ("warn", "finished", FAILURE_SHOWN_FOR),
        _ => ("warn", "was stopped", SUCCESS_SHOWN_FOR),
    };
    let dead_letters = Params::new("scope", failed.scope.unwrap_or_default()).with("since", rfc3339(*at));
    html! {
        @if now.since(*at) < shown_for {
            div class={ "notice " (tone) } data-alert="redrive" {
                p {
                    strong { "The last redrive " (result) "." } " "
                    (number(counts.done.saturating_add(counts.answered))) " of " (count(*total as u64, "message"))
                    " completed, and " (number(counts.failed)) " failed again. "
                    @if counts.under_way > 0 { (number(counts.under_way)) " had no outcome yet. " }
                    @if counts.gone > 0 { (number(counts.gone)) " had already been redriven, archived or deleted. " }
                    a href="#finished" { "Details" }
                    @if failed.count > 0 {
                        " · " a #failed-since href=(dead_letters.link("letters")) {
                            "Failed in its queue since then: " (number(failed.count))
                        }
                    }
                    @if waiting > 0 {
                        " · " a #still-waiting href=(Params::new("queue", queue).link("queue")) {
                            "Still waiting in its queue: " (number(waiting))
                        }
                    }
                }
            }
        }
    }
}
