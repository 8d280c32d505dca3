//! A filter of letters: read from a query, shown in words, and as a form.

use std::time::{Duration, UNIX_EPOCH};

use einmal::Timestamp;
use einmal::operator::{Filter, Letter};
use maud::{Markup, html};

use crate::params::Params;
use crate::components::field;
use crate::problem::Problem;
use crate::text::{date, exact, short};
use crate::context::RequestContext;

const FIELDS: [&str; 12] = [
    "archived", "scope", "reason", "error", "group", "id", "letter", "header", "value", "since", "until",
    "limit",
];

/// The part of `query` that is a filter.
pub(crate) fn params(query: &Params) -> Params {
    query.only(&FIELDS)
}

pub(crate) fn for_dead_letter(dead_letter: &Letter) -> Params {
    let params = Params::new("archived", if dead_letter.is_archived { "1" } else { "" });
    params.with("scope", &dead_letter.scope).with("letter", &dead_letter.id).with("limit", "1")
}

pub(crate) fn read(context: &RequestContext) -> Result<Filter, Problem> {
    let (query, now) = (&context.query, context.operator().now());
    let text = |name| query.get(name).map(str::to_owned);
    let time = |name| query.get(name).map(|text| time(name, text.trim(), now)).transpose();
    if query.get("value").is_some() {
        // Who can filter by a value can guess it.
        context.require_payload_access()?;
        query.get("header").ok_or_else(|| Problem::invalid("A value needs the name of its header."))?;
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
        since: time("since")?,
        until: time("until")?,
        limit: query.number("limit")?,
        archived: query.get("archived").is_some(),
    })
}

/// The filter with times that stand still, and that end now at the latest: letters that come later are not meant.
pub(crate) fn pinned(context: &RequestContext) -> Result<(Filter, Params), Problem> {
    let (filter, now) = (read(context)?, context.operator().now());
    // An answer keeps the time of its question, though another process with another clock may have asked that.
    let is_confirmed = context.form.get("digest").is_some();
    let until = filter.until.map_or(now, |until| if is_confirmed { until } else { until.min(now) });
    let since = filter.since.map(exact).unwrap_or_default();
    let params = params(&context.query).with("since", since).with("until", exact(until));
    Ok((Filter { until: Some(until), ..filter }, params))
}

fn time(name: &str, text: &str, now: Timestamp) -> Result<Timestamp, Problem> {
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
        ("scope", filter.scope.as_ref().map(short)),
        ("reason", filter.reason.as_ref().map(short)),
        ("error holds", filter.error.as_ref().map(short)),
        ("group", filter.group.as_ref().map(short)),
        ("id", filter.ids.first().map(short)),
        ("letter", filter.letter.as_ref().map(short)),
        ("header", header.map(|(name, _)| short(name))),
        ("with the value", header.and_then(|(_, value)| value.as_ref()).map(short)),
        ("since", filter.since.map(date).map(short)),
        ("until", filter.until.map(date).map(short)),
        ("the first", filter.limit.map(|limit| short(limit.to_string()))),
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
                (field(query, "error", "Error holds", ""))
                (field(query, "id", "Message id", ""))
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
