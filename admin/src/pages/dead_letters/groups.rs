//! Renders groups of dead letters and their variants. A group's text is true of all its dead letters: no single
//! example stands for it.

use einmal::__private::Followers;
use einmal::Timestamp;
use einmal::operator::{DeadLetterKind, Group, Variant};
use maud::{Html, html};

use crate::actions::dead_letters::DeadLetterAction;
use crate::context::RequestContext;
use crate::filter;
use crate::params::Params;
use crate::text::{count, date, explain_reason, long_text, number, reason_label, relative_time};

/// The number of groups that a confirmation page names.
const MAX_IN_SUMMARY: usize = 10;

pub(crate) fn group_link(group: &Group) -> String {
    narrow(Params::default(), group).link("letters")
}

/// Renders the most specific error that all dead letters of the group have.
pub(crate) fn group_title(group: &Group) -> Html {
    long_text(match (group.error.as_deref(), &*group.variants) {
        (None, _) => "Various other errors",
        (Some(""), _) => reason_label(&group.reason),
        (_, [only]) if only.count == group.count => &only.error,
        (Some(pattern), _) => pattern,
    })
}

/// Returns the variants that say more than the group's title.
fn variants(group: &Group) -> &[Variant] {
    match &*group.variants {
        [only] if only.count == group.count && group.error.is_some() => &[],
        variants => variants,
    }
}

fn narrow(params: Params, group: &Group) -> Params {
    let params = params.with("scope", &group.scope).with("reason", &group.reason);
    group.id.iter().fold(params, |params, id| params.with("group", id))
}

/// Adjusts the filter's limit, if it has one, to a row's `count`. The old limit would select more than the row shows.
fn limit_to(params: Params, count: u64) -> Params {
    if params.get("limit").is_some() { params.with("limit", count.to_string()) } else { params }
}

/// Renders a group with its buttons. `is_only` says that no other group matches the filter, and `held` counts
/// the messages behind its dead letters.
pub(super) fn row(context: &RequestContext, group: &Group, is_only: bool, held: Followers) -> Html {
    let current = filter::params(&context.query);
    let now = context.operator().now();
    // The filter may name a variant, and the group's ID would widen it.
    let params = if is_only && current.get("group").is_some() { current } else { narrow(current, group) };
    let is_split = context.query.get("split").is_some();
    let own = group.id.as_ref().map(|_| limit_to(params.clone(), group.count));
    html! {
        article.group {
            .cause {
                span.number { (number(group.count)) }
                div {
                    h3 {
                        @if let Some(own) = &own { a href=(own.link("letters")) { (group_title(group)) } }
                        @else { (group_title(group)) }
                    }
                    small { (origin(group)) }
                    @if held.count > 0 || held.is_minimum {
                        small.held { "Held behind them: " @if held.is_minimum { "at least " } (count(held.count, "message")) }
                    }
                    (occurrences(group.first_at, group.last_at, now))
                    @if own.is_none() && is_split { small { "To act on these, filter by their error or select them in the list below." } }
                }
                // No filter selects exactly the catch-all group, so its errors need rows of their own.
                @if own.is_none() && !is_split {
                    p.buttons { a.button.split-group href=(params.clone().with("split", "1").link("letters")) { "Show each error" } }
                }
                @if let (Some(own), true) = (&own, context.can_operate()) { (buttons(group, own)) }
            }
            @if !variants(group).is_empty() {
                ul.variants aria-label="Variants of this error" {
                    @for variant in variants(group) {
                        @let params = limit_to(params.clone().with("group", &variant.id), variant.count);
                        li.cause {
                            span.number { (number(variant.count)) }
                            div {
                                a href=(params.link("letters")) { (long_text(&variant.error)) }
                                (occurrences(variant.first_at, variant.last_at, now))
                            }
                        }
                    }
                    @if group.other_variants > 0 {
                        li.cause.quiet { span.number { (number(group.other_variants)) } div { "with other values" } }
                    }
                }
            }
        }
    }
}

fn buttons(group: &Group, params: &Params) -> Html {
    let can_redrive = group.example.kind != DeadLetterKind::Unreadable;
    html! {
        p.buttons {
            @for action in DeadLetterAction::available_for(params) {
                @let ((name, label), is_redrive) = (action.name_and_label(), action == DeadLetterAction::Redrive);
                @if can_redrive || !is_redrive {
                    a class={ "button " (name) "-group" @if is_redrive { " primary" } } href=(action.link(params)) { (label) "…" }
                }
            }
        }
    }
}

fn origin(group: &Group) -> Html {
    html! {
        (long_text(&group.scope)) " · "
        span title=(explain_reason(&group.reason)) { (long_text(reason_label(&group.reason))) }
    }
}

fn occurrences(first: Timestamp, last: Timestamp, now: Timestamp) -> Html {
    html! {
        small {
            @for (label, at) in [("First seen ", first), ("Last seen ", last)] {
                span.seen { (label) (relative_time(at, now)) span.date { " (" (date(at)) ")" } } " "
            }
        }
    }
}

/// Renders the errors of a selection with their counts, for a confirmation page.
pub(crate) fn summary(groups: &[Group]) -> Html {
    let omitted: u64 = groups.iter().skip(MAX_IN_SUMMARY).map(|group| group.count).sum();
    html! {
        dl.preview #errors {
            @for group in groups.iter().take(MAX_IN_SUMMARY) {
                dt { (number(group.count)) }
                dd {
                    strong { (group_title(group)) }
                    small { (origin(group)) }
                    @for variant in variants(group) { small { (number(variant.count)) " × " (long_text(&variant.error)) } }
                    @if group.other_variants > 0 { small { (number(group.other_variants)) " with other values" } }
                }
            }
            @if omitted > 0 { dt { (number(omitted)) } dd { "with other errors" } }
        }
    }
}
