//! Renders why a dead letter failed: the chain of causes, and the errors of earlier attempts.

use einmal::operator::{DeadLetterInfo, error_chain, error_heading};
use maud::{Html, html};

use crate::components::{cell, table};
use crate::text::{date, explain_reason, long_text, reason_label, short_text};

pub(crate) fn card(dead_letter: &DeadLetterInfo) -> Html {
    let (last, earlier) = match dead_letter.failed_attempts.split_last() {
        Some((last, earlier)) if last.attempt == dead_letter.attempts => (Some(last), earlier),
        _ => (None, &*dead_letter.failed_attempts),
    };
    let rows = earlier.iter().rev().map(|failed| {
        [
            cell(format!("Attempt {}", failed.attempt)),
            chain(&failed.chain),
            html! { time { (date(failed.at)) } },
        ]
    });
    html! {
        section.card #error {
            h2 { "Error" }
            (chain(last.map_or(dead_letter.error.as_slice(), |last| &last.chain)))
            p.quiet {
                @match explain_reason(&dead_letter.reason) {
                    "" => (short_text(reason_label(&dead_letter.reason))),
                    explanation => (explanation),
                }
            }
            @if dead_letter.attempts > 1 || !earlier.is_empty() {
                h3 #attempts { "Earlier attempts" }
                (table(["Attempt", "Error", "When"], rows, "The errors of earlier attempts were not recorded."))
            }
            @if let Some(error) = &dead_letter.failed_before { h3 { "Before its last redrive" } p { (long_text(&*error_heading(error))) } }
        }
    }
}

fn chain(errors: &[String]) -> Html {
    html! {
        ol.chain {
            @for (depth, error) in error_chain(errors).enumerate() {
                li { @if depth > 0 { span.quiet { "Caused by: " } } (long_text(&*error)) }
            }
        }
    }
}
