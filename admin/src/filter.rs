//! The dead-letter filter: parses it from a query string, and renders it as a row of small labels (chips) and as a
//! form.

use std::time::{Duration, UNIX_EPOCH};

use einmal::Timestamp;
use einmal::operator::{DeadLetterInfo, Filter};
use maud::{Markup, html};

use crate::components::field;
use crate::context::RequestContext;
use crate::params::Params;
use crate::problem::Problem;
use crate::text::{date, rfc3339, short_text};

const FILTER_PARAMS: [&str; 12] = [
    "archived", "scope", "reason", "error", "group", "id", "letter", "header", "value", "since", "until",
    "limit",
];

/// Returns the filter parameters of `query`.
pub(crate) fn params(query: &Params) -> Params {
    query.only(&FILTER_PARAMS)
}

/// Returns the filter parameters that select exactly this dead letter.
pub(crate) fn for_dead_letter(dead_letter: &DeadLetterInfo) -> Params {
    let params = Params::new("archived", if dead_letter.is_archived { "1" } else { "" });
    params.with("scope", &dead_letter.scope).with("letter", &dead_letter.id).with("limit", "1")
}

pub(crate) fn read(context: &RequestContext) -> Result<Filter, Problem> {
    let (query, now) = (&context.query, context.operator().now());
    let text = |name| query.get(name).map(str::to_owned);
    let parse_time = |name| query.get(name).map(|text| parse_time(name, text.trim(), now)).transpose();
    if query.get("value").is_some() {
        // Filtering by a header value would let a user discover that value by guessing.
        context.require_payload_access()?;
        query
            .get("header")
            .ok_or_else(|| Problem::invalid("To filter by a value, also enter the header name."))?;
    }
    Ok(Filter {
        scope: text("scope"),
        reason: text("reason"),
        error: text("error"),
        group: text("group"),
        ids: text("id").into_iter().collect(),
        letter: text("letter"),
        headers: text("header")
            .map(|name| (name, text("value").map(String::into_bytes)))
            .into_iter()
            .collect(),
        since: parse_time("since")?,
        until: parse_time("until")?,
        limit: query.number("limit")?,
        archived: query.get("archived").is_some(),
    })
}

/// Returns the filter with absolute times, ending no later than now, so that an action does not affect dead letters
/// that arrive after its confirmation page.
pub(crate) fn read_pinned(context: &RequestContext) -> Result<(Filter, Params), Problem> {
    let (filter, now) = (read(context)?, context.operator().now());
    // A confirmed action uses the end time from its confirmation page unchanged, even if that time seems to be in the
    // future. A process with a different clock may have rendered the page.
    let is_confirmed = context.form.get("digest").is_some();
    let until = filter.until.map_or(now, |until| if is_confirmed { until } else { until.min(now) });
    let since = filter.since.map(rfc3339).unwrap_or_default();
    let params = params(&context.query).with("since", since).with("until", rfc3339(until));
    Ok((Filter { until: Some(until), ..filter }, params))
}

/// Parses an age such as `2h`, or a date and time in UTC.
fn parse_time(name: &str, text: &str, now: Timestamp) -> Result<Timestamp, Problem> {
    let micros = |span: Duration| u64::try_from(span.as_micros()).unwrap_or(u64::MAX);
    let age = humantime::parse_duration(text).ok().map(|age| now.as_micros().saturating_sub(micros(age)));
    let date = || {
        let date = humantime::parse_rfc3339_weak(text.trim_end_matches(" UTC")).ok()?;
        date.duration_since(UNIX_EPOCH).ok().map(micros)
    };
    age.or_else(date).map(Timestamp::from_micros).ok_or_else(|| {
        Problem::invalid(format!(
            "{name} must be an age such as 2h, or a time in UTC such as 2026-01-31 03:00:00"
        ))
    })
}

pub(crate) fn chips(filter: &Filter) -> Markup {
    let header = filter.headers.first();
    let all = [
        ("scope", filter.scope.as_ref().map(short_text)),
        ("reason", filter.reason.as_ref().map(short_text)),
        ("error contains", filter.error.as_ref().map(short_text)),
        ("group", filter.group.as_ref().map(short_text)),
        ("ID", filter.ids.first().map(short_text)),
        ("dead letter", filter.letter.as_ref().map(short_text)),
        ("header", header.map(|(name, _)| short_text(name))),
        ("with the value", header.and_then(|(_, value)| value.as_ref()).map(short_text)),
        ("since", filter.since.map(date).map(short_text)),
        ("until", filter.until.map(date).map(short_text)),
        ("the first", filter.limit.map(|limit| short_text(limit.to_string()))),
    ];
    html! {
        ul.chips {
            @for (name, value) in all { @if let Some(value) = value { li { span.quiet { (name) } " " (value) } } }
        }
    }
}

pub(crate) fn form(context: &RequestContext) -> Markup {
    let query = &context.query;
    html! {
        details.card {
            summary { "Filter" }
            form.fields action="letters" {
                @for name in ["archived", "group", "letter"] {
                    @if let Some(value) = query.get(name) { input type="hidden" name=(name) value=(value); }
                }
                (field(query, "scope", "Scope", ""))
                (field(query, "reason", "Reason", "such as attempts"))
                (field(query, "error", "Error contains", ""))
                (field(query, "id", "Message ID", ""))
                (field(query, "header", "Has the header", ""))
                @if context.access.payloads { (field(query, "value", "With the value", "")) }
                (field(query, "since", "Since", "2h, or a time in UTC"))
                (field(query, "until", "Until", "2026-01-31 03:00:00"))
                (field(query, "limit", "Only the first", "such as 10"))
                p.buttons { button { "Apply" } }
            }
        }
    }
}
