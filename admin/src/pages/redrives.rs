//! Renders redrives and their progress, for the overview and for the stop confirmation.

use einmal::operator::{Redrive, RedriveState};
use maud::{Markup, html};

use crate::components::badge;
use crate::context::RequestContext;
use crate::params::Params;
use crate::text::{count, number, relative_time, short_text};

/// The maximum number of ended redrives that are shown.
const MAX_ENDED: usize = 3;

pub(crate) fn list(context: &RequestContext, redrives: &[Redrive]) -> Markup {
    let (ended, open): (Vec<_>, Vec<_>) = redrives.iter().partition(|redrive| redrive.state.has_ended());
    html! {
        @for redrive in open.into_iter().chain(ended.into_iter().take(MAX_ENDED)) {
            (summary(context, redrive, context.can_operate()))
        }
    }
}

pub(crate) fn summary(context: &RequestContext, redrive: &Redrive, offers_stop: bool) -> Markup {
    let (tone, state, note) = match redrive.state {
        RedriveState::Waiting => {
            ("warn", "waiting", "Waiting for a worker for this scope, or for an earlier redrive.")
        }
        RedriveState::Running => ("busy", "running", ""),
        RedriveState::Stopping => ("warn", "stopping", "No worker has seen the stop request yet."),
        RedriveState::Done => ("good", "done", ""),
        RedriveState::Halted => {
            ("bad", "halted", "Stopped automatically, because too many messages failed again.")
        }
        _ => ("", "stopped", ""),
    };
    let (counts, total) = (redrive.counts, redrive.total as u64);
    let ended = total.saturating_sub(u64::from(counts.left) + u64::from(counts.under_way));
    let all = [
        ("done", "Ran", counts.done),
        ("answered", "Already processed", counts.answered),
        ("failed", "Failed again", counts.failed),
        ("refused", "Refused", counts.refused),
        ("gone", "Gone", counts.gone),
        ("under-way", "In flight", counts.under_way),
        ("left", "Remaining", counts.left),
    ];
    let can_stop = matches!(redrive.state, RedriveState::Waiting | RedriveState::Running);
    html! {
        article.redrive id={ "redrive-" (redrive.id) } {
            .heading {
                h3 { (count(total, "dead letter")) " from " (short_text(&redrive.queue)) " " (badge(tone, state)) }
                @if offers_stop && can_stop {
                    a.button href=(Params::new("redrive", &redrive.id).link("stop")) { "Stop…" }
                }
            }
            progress max=(total) value=(ended) aria-label="Dead letters processed" {}
            dl.counts {
                @for (name, text, dead_letters) in all {
                    div.quiet[dead_letters == 0].bad[name == "failed" && dead_letters > 0] {
                        dt { (text) } dd data-count=(name) { (number(dead_letters)) }
                    }
                }
            }
            @if !note.is_empty() { p { (note) } }
            p.quiet {
                span.id { (redrive.id) } " · " (relative_time(redrive.at, context.operator().now()))
                " by " (short_text(&redrive.actor.who))
                @if !redrive.actor.why.is_empty() { ": " (short_text(&redrive.actor.why)) }
            }
        }
    }
}
