//! Renders redrives and their progress, for the overview and for the stop confirmation.

use einmal::__private::explain_redrive_wait;
use einmal::operator::{Pause, Redrive, RedriveState};
use maud::{Html, html};

use crate::components::badge;
use crate::context::RequestContext;
use crate::params::Params;
use crate::text::{count, number, relative_time, short_text};

/// The maximum number of finished redrives that are shown.
const MAX_FINISHED: usize = 3;

pub(crate) fn in_progress(context: &RequestContext, redrives: &[Redrive], pauses: &[Pause]) -> Html {
    let open: Vec<_> = redrives.iter().filter(|redrive| !redrive.state.has_ended()).collect();
    html! {
        section.card #redrives hidden[open.is_empty()] {
            h2 { "Redrives in progress" }
            @for redrive in open { (summary(context, redrive, pauses, context.can_operate())) }
        }
    }
}

pub(crate) fn finished(context: &RequestContext, redrives: &[Redrive]) -> Html {
    let ended: Vec<_> =
        redrives.iter().filter(|redrive| redrive.state.has_ended()).take(MAX_FINISHED).collect();
    html! {
        section.card #finished hidden[ended.is_empty()] {
            h2 { "Finished redrives" }
            @for redrive in ended { (summary(context, redrive, &[], false)) }
        }
    }
}

pub(crate) fn summary(
    context: &RequestContext,
    redrive: &Redrive,
    pauses: &[Pause],
    offers_stop: bool,
) -> Html {
    let can_stop = matches!(redrive.state, RedriveState::Waiting | RedriveState::Running);
    let (tone, state, note) = match redrive.state {
        _ if can_stop && pauses.iter().any(|pause| pause.holds_queue(&redrive.queue)) => {
            ("warn", "paused", "The workers are paused. This redrive runs when you resume them.")
        }
        RedriveState::Waiting => {
            ("warn", "waiting", "Waiting for a worker for this scope, or for an earlier redrive.")
        }
        RedriveState::Running => ("busy", "running", explain_redrive_wait(redrive).unwrap_or_default()),
        RedriveState::Stopping => ("warn", "stopping", "No worker has seen the stop request yet."),
        RedriveState::Done if redrive.counts.under_way > 0 => {
            ("warn", "done", "Some messages had no outcome yet. They become dead letters again if they fail.")
        }
        RedriveState::Done if redrive.counts.failed > 0 && redrive.counts.done == 0 => {
            ("bad", "failed", "Every message that ran failed again, and is still a dead letter.")
        }
        RedriveState::Done if redrive.counts.failed > 0 || redrive.counts.refused > 0 => ("warn", "done", ""),
        RedriveState::Done => ("good", "done", ""),
        RedriveState::Halted => (
            "bad",
            "halted",
            "Too many messages failed again. They and the remaining messages are still dead letters.",
        ),
        _ => ("", "stopped", "The remaining messages are still dead letters."),
    };
    let counts = redrive.counts;
    let total = redrive.total as u64;
    let ended = total.saturating_sub(u64::from(counts.left) + u64::from(counts.under_way));
    // The results that need an explanation are rare, and are shown only if they occurred.
    let all = [
        ("done", "Succeeded", counts.done, None),
        ("failed", "Failed again", counts.failed, None),
        ("under-way", "In flight", counts.under_way, None),
        ("left", "Remaining", counts.left, None),
        ("answered", "Already completed", counts.answered, Some("did not have to run again")),
        ("refused", "Skipped", counts.refused, Some("still dead letters; open one to see why")),
        ("gone", "Handled elsewhere", counts.gone, Some("redriven or archived in the meantime")),
    ];
    html! {
        article.redrive id={ "redrive-" (redrive.id) } {
            .heading {
                h3 { (title(redrive)) " " (badge(tone, state)) }
                @if offers_stop && can_stop {
                    a.button href=(Params::new("redrive", &redrive.id).link("stop")) { "Stop…" }
                }
            }
            @if !redrive.state.has_ended() { progress max=(total) value=(ended) aria-label="Dead letters processed" {} }
            dl.counts {
                @for (name, text, dead_letters, meaning) in all {
                    div.quiet[dead_letters == 0].bad[name == "failed" && dead_letters > 0]
                        hidden[dead_letters == 0 && meaning.is_some()] {
                        dt { (text) } dd data-count=(name) { (number(dead_letters)) }
                        @if let Some(meaning) = meaning { dd.meaning { (meaning) } }
                    }
                }
            }
            @if !note.is_empty() { p { (note) } }
            p.quiet {
                "Redrive " span.id { (redrive.id) } " of " (count(total, "message")) " in " (short_text(&redrive.queue))
                " · requested " (relative_time(redrive.at, context.operator().now())) " by " (short_text(&redrive.actor.who))
                @if !redrive.actor.why.is_empty() { ": " (short_text(&redrive.actor.why)) }
            }
        }
    }
}

/// Names the errors of a redrive. A stored plan without a description has only its size.
pub(crate) fn title(redrive: &Redrive) -> Html {
    redrive.what.as_ref().map_or_else(|| short_text(count(redrive.total as u64, "dead letter")), short_text)
}
