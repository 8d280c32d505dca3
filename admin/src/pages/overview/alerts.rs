//! The alerts at the top of the overview. Each names something that needs attention, and links to the next step.

use einmal::__private::{stopped_consumers, stops_nothing};
use einmal::Timestamp;
use einmal::operator::{Pause, Queue, Redrive, WorkerStatus, error_heading};
use maud::{Html, html};

use super::endpoints::still_running;
use super::workers::by_scope;
use crate::context::RequestContext;
use crate::pages::queues::{dead_letter_count, is_unattended};
use crate::params::Params;
use crate::text::{count, long_text, relative_time, short_text};

pub(super) fn pauses(
    context: &RequestContext,
    pauses: &[Pause],
    redrives: &[Redrive],
    status: Option<&WorkerStatus>,
) -> Html {
    html! {
        @for pause in pauses {
            .notice.warn data-alert="paused" {
                p {
                    @if let Some(parts) = status.and_then(|status| still_running(status, &pause.scope)) {
                        strong { (short_text(pause.scope.as_str())) " is only partly paused." } " " (parts) " "
                    } @else if status.is_some_and(|status| stops_nothing(status, &pause.scope)) {
                        strong { "The pause of " (short_text(pause.scope.as_str())) " stops nothing at present." }
                        " No running worker has this scope. Workers that start later will be paused, but outbox "
                        "destinations can't be paused. "
                    } @else {
                        strong { (short_text(pause.scope.as_str())) " is paused." } " "
                    }
                    @if redrives.iter().any(|one| !one.state.has_ended() && pause.holds_queue(&one.queue)) {
                        strong { "Its redrive runs when you resume it." } " "
                    }
                    "Paused " (relative_time(pause.since, context.operator().now())) " by " (short_text(&pause.actor.who))
                    @if !pause.actor.why.is_empty() { ": " (short_text(&pause.actor.why)) }
                }
                @if context.can_operate() {
                    a.button href=(Params::new("scope", pause.scope.as_str()).link("resume")) { "Resume…" }
                }
            }
        }
    }
}

pub(super) fn workers(status: &WorkerStatus, now: Timestamp) -> Html {
    let stopped = stopped_consumers(status).chunk_by(|a, b| a.scope == b.scope).filter_map(<[_]>::first);
    html! {
        @for consumer in stopped {
            .notice.bad data-alert="stopped" {
                p { strong { "A consumer of " (short_text(consumer.scope.as_str())) " has stopped:" } " " (long_text(&consumer.reason)) }
            }
        }
        @for (scope, reports) in by_scope(&status.reports) {
            @if let Some(retries) = reports.iter().find_map(|one| one.retries.as_ref()) {
                .notice.warn data-alert="retrying" {
                    p { strong { "Messages of " (short_text(scope.as_str())) " wait in the store:" } " " (retries.to_string()) "." }
                    a.button href=(Params::new("queue", &retries.queue).link("queue")) { @if retries.retrying > 0 { "See the retries" } @else { "See the queue" } }
                }
            }
            @if let Some(breaker) = reports.iter().filter_map(|one| one.breaker.as_ref()).min_by_key(|one| one.since) {
                .notice.bad data-alert="breaker" {
                    p {
                        strong { "The circuit breaker of " (short_text(scope.as_str())) " is open." }
                        " It opened " (relative_time(breaker.since, now))
                        ", and messages wait until a trial attempt succeeds. Error: " (short_text(&*error_heading(&breaker.error)))
                    }
                }
            }
        }
    }
}

pub(super) fn queues(queues: &[Queue], paused: &[&str]) -> Html {
    let dead: u64 = queues.iter().map(dead_letter_count).sum();
    let unattended = queues.iter().filter(|queue| is_unattended(queue, paused)).count() as u64;
    html! {
        @if dead > 0 {
            .notice.bad data-alert="dead" {
                p {
                    strong { (count(dead, "message")) " failed." }
                    " Each is stored as a dead letter. When its cause is fixed, a redrive runs it again."
                }
                a.button href="letters" { "See the errors" }
            }
        }
        @if unattended > 0 {
            .notice.warn data-alert="unattended" {
                p { strong { "Messages are due in " (count(unattended, "queue")) " that no worker or relay reads." } }
                a.button href="queues" { "See the queues" }
            }
        }
    }
}
