//! The dead-letter filter: parses it from a query string, and renders it as a row of small labels (chips) and as a
//! form.

use einmal::__private::find_scope;
use einmal::operator::time::{Zone, rfc3339};
use einmal::operator::{ContentFilter, DeadLetterInfo, Filter, Group, Operator};
use maud::{Html, html};

use crate::components::{field, hidden_fields};
use crate::context::RequestContext;
use crate::pages::dead_letters::group_title;
use crate::params::Params;
use crate::problem::Problem;
use crate::text::{REASONS, ZONE, date, reason_label, short_text};

const FILTER_PARAMS: [&str; 14] = [
    "archived",
    "scope",
    "reason",
    "error",
    "group",
    "id",
    "letter",
    "header",
    "value",
    "since",
    "until",
    "limit",
    "record_key",
    "payload",
];

/// The parameters that people type or paste. An ID is not among them, because a space can be part of it.
const TYPED_PARAMS: [&str; 8] =
    ["reason", "error", "header", "value", "since", "until", "record_key", "payload"];

/// Trims what was typed into a filter's form, and replaces the scope with the one that it names. The page's links
/// and actions then carry the exact values.
pub(crate) async fn normalize(mut context: RequestContext) -> Result<RequestContext, Problem> {
    for name in TYPED_PARAMS {
        let value = context.query.get(name).unwrap_or_default().trim().to_owned();
        context.query = context.query.with(name, value);
    }
    if let Some(given) = context.query.get("scope") {
        let scope = find_scope(context.operator(), given).await?;
        context.query = context.query.with("scope", scope);
    }
    Ok(context)
}

/// Trims the filter's ID, unless a dead letter has it with its spaces.
pub(crate) async fn trim_id(mut context: RequestContext) -> Result<RequestContext, Problem> {
    let Some(given) = context.query.get("id").filter(|id| id.trim() != *id).map(str::to_owned) else {
        return Ok(context);
    };
    if context.operator().dead_letters(&read(&context)?, 1).await?.is_empty() {
        context.query = context.query.with("id", given.trim());
    }
    Ok(context)
}

/// Returns the filter parameters of `query`.
pub(crate) fn params(query: &Params) -> Params {
    query.only(&FILTER_PARAMS)
}

/// Returns the filter parameters that select exactly this dead letter.
pub(crate) fn for_dead_letter(dead_letter: &DeadLetterInfo) -> Params {
    let params = Params::new("archived", if dead_letter.is_archived { "1" } else { "" });
    params.with("scope", &dead_letter.scope).with("letter", &dead_letter.id).with("limit", "1")
}

/// Returns an operator that applies the conditions on the record key and the payload, in addition to those of [`read`].
pub(crate) fn operator(context: &RequestContext) -> Result<Operator, Problem> {
    let content =
        context.query.get("record_key").into_iter().fold(ContentFilter::default(), ContentFilter::record_key);
    let content = context.query.get("payload").into_iter().fold(content, ContentFilter::payload_contains);
    if content != ContentFilter::default() {
        context.require_payload_access()?;
    }
    Ok(context.operator().matching(content))
}

pub(crate) fn read(context: &RequestContext) -> Result<Filter, Problem> {
    let query = &context.query;
    let now = context.operator().now();
    let text = |name| query.get(name).map(str::to_owned);
    let time = |name, parse: fn(Zone, &str, _) -> Result<_, _>| {
        let parsed = query.get(name).map(|text| parse(ZONE, text, now)).transpose();
        parsed.map_err(|error| Problem::invalid(format!("The time for \"{name}\" is invalid: {error}")))
    };
    if query.get("value").is_some() {
        // Filtering by a header value would let a user discover that value by guessing.
        context.require_payload_access()?;
        query
            .get("header")
            .ok_or_else(|| Problem::invalid("To filter by a value, also enter the header name."))?;
    }
    let since = time("since", Zone::parse)?;
    let until = time("until", Zone::parse_end)?;
    if until.is_some() && since > until {
        return Err(Problem::invalid("The time for \"since\" is later than the time for \"until\"."));
    }
    let reason_code = |reason: String| {
        let known = REASONS.iter().find(|(_, label, _)| label.eq_ignore_ascii_case(&reason));
        known.map_or(reason, |(code, ..)| (*code).to_owned())
    };
    Ok(Filter {
        scope: text("scope"),
        reason: text("reason").map(reason_code),
        error: text("error"),
        group: text("group"),
        ids: text("id").into_iter().collect(),
        letter: text("letter"),
        headers: text("header")
            .map(|name| (name, text("value").map(String::into_bytes)))
            .into_iter()
            .collect(),
        since,
        until,
        limit: query.number("limit")?,
        archived: query.get("archived").is_some(),
    })
}

/// Returns the filter with absolute times, ending no later than now, so that an action does not affect dead letters
/// that arrive after its confirmation page.
pub(crate) fn read_pinned(context: &RequestContext) -> Result<(Filter, Params), Problem> {
    let filter = read(context)?;
    let now = context.operator().now();
    // A confirmed action uses the end time from its confirmation page unchanged, even if that time seems to be in the
    // future. A process with a different clock may have rendered the page.
    let is_confirmed = context.form.get("digest").is_some();
    let until = filter.until.map_or(now, |until| if is_confirmed { until } else { until.min(now) });
    let since = filter.since.map(rfc3339).unwrap_or_default();
    let params = params(&context.query).with("since", since).with("until", rfc3339(until));
    Ok((Filter { until: Some(until), ..filter }, params))
}

/// Renders the conditions of the filter. `groups` are its matches, whose error is shown in place of a group's ID.
pub(crate) fn chips(filter: &Filter, params: &Params, groups: &[Group]) -> Html {
    let error = filter.group.as_ref().map(|_| match groups {
        [] => html! { "of a group without matches" },
        [group, others @ ..] => {
            html! { (group_title(group)) @if !others.is_empty() { " and similar errors" } }
        }
    });
    let header = filter.headers.first();
    let all = [
        ("scope", filter.scope.as_ref().map(short_text)),
        ("reason", filter.reason.as_deref().map(reason_label).map(short_text)),
        ("error contains", filter.error.as_ref().map(short_text)),
        ("error", error),
        ("ID", filter.ids.first().map(short_text)),
        ("dead letter", filter.letter.as_ref().map(short_text)),
        ("header", header.map(|(name, _)| short_text(name))),
        ("with the value", header.and_then(|(_, value)| value.as_ref()).map(short_text)),
        ("record key", params.get("record_key").map(short_text)),
        ("payload contains", params.get("payload").map(short_text)),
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

pub(crate) fn form(context: &RequestContext, is_open: bool) -> Html {
    let query = &context.query;
    let zone = ZONE.name(context.operator().now());
    html! {
        details.card open[is_open] {
            summary { "Filter" }
            form.fields action="letters" {
                (hidden_fields(&query.only(&["archived", "group", "letter"])))
                (field(query, "scope", "Scope", "consumer or queue name"))
                label { "Reason" input name="reason" value=[query.get("reason")] list="reason-codes" autocapitalize="off"; }
                datalist #reason-codes { @for (code, label, _) in REASONS { option value=(code) { (label) } } }
                (field(query, "error", "Error contains", ""))
                (field(query, "id", "Message ID", ""))
                (field(query, "header", "Has the header", ""))
                @if context.access.payloads {
                    (field(query, "value", "With the value", ""))
                    (field(query, "record_key", "Record key", ""))
                    (field(query, "payload", "Payload contains", ""))
                }
                (field(query, "since", &format!("Since ({zone})"), "2h ago, or 03:00"))
                (field(query, "until", &format!("Until ({zone})"), "2026-01-31 03:00"))
                (field(query, "limit", "Only the first", "such as 10"))
                p.buttons { button { "Apply" } }
            }
        }
    }
}
