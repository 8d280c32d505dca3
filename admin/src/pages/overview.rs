//! The overview page: throughput, workers, queues, redrives and dead letters. It uses only cheap queries, because
//! `live.js` polls it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use einmal::operator::{OperatorError, Overview, Queue, Report};
use maud::{Markup, html};

use super::redrives;
use crate::components::{badge, cell, table};
use crate::context::{PageResult, RequestContext};
use crate::params::Params;
use crate::text::{count, date, format_seconds, long_text, number, short_text};

/// How long the initial page load waits for worker reports. The first reports take two seconds to arrive, so the page
/// is shown without them, and `live.js` fetches them with `?wait=1`.
const WORKER_REPORT_TIMEOUT: Duration = Duration::from_millis(250);

pub(crate) async fn show(context: RequestContext) -> PageResult {
    let operator = context.operator();
    let report_timeout =
        if context.query.get("wait").is_some() { Duration::from_secs(10) } else { WORKER_REPORT_TIMEOUT };
    let workers = tokio::time::timeout(report_timeout, operator.workers()).await.ok();
    // Read redrives first, so that the counts no longer include the dead letters of a redrive that is shown as done.
    let (redrives, overview) = (operator.redrives().await?, operator.overview().await?);
    let reports = workers.as_ref().and_then(|workers| workers.as_deref().ok());
    let body = html! {
        .heading {
            h1 { "Overview" }
            p.buttons { span #stale role="status" {} button #pause hidden { "Pause updates" } }
        }
        #live {
            (figures(&overview, reports))
            section.card #redrives hidden[redrives.is_empty()] { h2 { "Redrives" } (redrives::list(&context, &redrives)) }
            section.card #reasons { h2 { "Dead letters by reason" } (reasons(&overview)) }
            section.card #workers { h2 { "Workers" } (self::workers(workers.as_ref())) }
            section.card #queues { h2 { "Queues in the store" } (queues(&overview.queues)) }
            p.quiet {
                "Store: " (overview.store)
                @if let Some(records) = overview.records { " · " (count(records, "stored ID")) }
                @if let Some(bytes) = overview.bytes_on_disk { " · " (number(bytes.div_ceil(1 << 20))) " MiB on disk" }
                " · " (count(overview.archived, "archived dead letter")) " · as of " (date(operator.now()))
            }
        }
    };
    Ok(context.page("Overview", "overview", &body))
}

fn dead_letter_count(queue: &Queue) -> u64 {
    queue.dead_letters.values().sum()
}

/// Renders the row of key figures at the top of the page.
fn figures(overview: &Overview, reports: Option<&[Report]>) -> Markup {
    let from_reports = |text: fn(&[Report]) -> String| reports.map_or_else(|| "…".to_owned(), text);
    let queues = &overview.queues;
    let throughput = from_reports(|all| rate(all.iter().map(|one| one.per_second).sum()));
    let in_flight = from_reports(|all| number(all.iter().map(|one| one.in_flight).sum::<u64>()));
    let waiting = number(queues.iter().map(|queue| queue.waiting).sum::<u64>());
    let oldest = format_seconds(queues.iter().filter_map(|queue| queue.oldest_seconds).reduce(f64::max));
    let dead: u64 = queues.iter().map(dead_letter_count).sum();
    let all = [
        ("throughput", "Throughput", throughput, "messages per second"),
        ("in-flight", "In flight", in_flight, "in the workers"),
        ("waiting", "Waiting", waiting, "in the store's queues"),
        ("oldest", "Oldest waiting", oldest, "in the store's queues"),
        ("dead", "Dead letters", number(dead), "outside the archive"),
    ];
    html! {
        dl.figures {
            @for (id, name, value, note) in all {
                .card.bad[id == "dead" && dead > 0] { dt { (name) } dd.value id=(id) { (value) } dd.quiet { (note) } }
            }
        }
    }
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the value is only displayed, and the cast saturates"
)]
fn rate(per_second: f64) -> String {
    number(per_second.round() as u64)
}

fn reasons(overview: &Overview) -> Markup {
    let mut sums = BTreeMap::<&str, u64>::new();
    for (reason, dead_letters) in overview.queues.iter().flat_map(|queue| &queue.dead_letters) {
        *sums.entry(reason).or_default() += dead_letters;
    }
    let mut sums: Vec<_> = sums.into_iter().filter(|(_, dead_letters)| *dead_letters > 0).collect();
    sums.sort_by_key(|(_, dead_letters)| Reverse(*dead_letters));
    let rows = sums.into_iter().map(|(reason, dead_letters)| {
        let link = html! { a href=(Params::new("reason", reason).link("letters")) { (short_text(reason)) } };
        [link, html! { span.quiet { (explain_reason(reason)) } }, cell(number(dead_letters))]
    });
    table(
        ["Reason", "Meaning", "#Dead letters"],
        rows,
        "There are no dead letters in the store. Run einmal collect to import those that exist only in a broker.",
    )
}

fn explain_reason(reason: &str) -> &'static str {
    match reason {
        "attempts" => "Every attempt failed.",
        "crash_loop" => "The process crashed repeatedly while handling the message.",
        "rejected" => "The handler rejected the message permanently.",
        "parked" => "The message was parked for manual review.",
        "conflict" => "The message ID was reused with different content.",
        "bad_id" => "The message has no valid ID.",
        "undecodable" => "The store's record of the key cannot be decoded.",
        "unreadable" => "The broker client cannot read the message.",
        "tombstone" => "The message has no payload.",
        "foreign" => "The broker or another program dead-lettered the message.",
        _ => "",
    }
}

fn workers(workers: Option<&Result<Vec<Report>, OperatorError>>) -> Markup {
    let reports = match workers {
        Some(Ok(reports)) => reports,
        Some(Err(error)) => {
            return html! { p.notice.bad { "Cannot get worker reports: " (long_text(error.to_string())) } };
        }
        None => {
            return html! { p.empty { "Worker reports are loading. " a href="overview?wait=1" { "Wait for them" } } };
        }
    };
    let rows = reports.iter().map(|report| {
        [
            html! { (short_text(report.scope.as_str())) small { (short_text(&report.host)) ", pid " (report.pid) } },
            html! {
                @if report.troubles.is_empty() { (badge("good", "ready")) }
                @else if report.degraded { (badge("warn", "degraded")) }
                @else { (badge("bad", "not ready")) }
                small { "mode " (short_text(&report.mode)) }
                @for issue in &report.troubles { small { (short_text(issue)) } }
            },
            cell(rate(report.per_second)),
            cell(number(report.in_flight)),
            cell(number(report.waiting)),
            cell(format_seconds(report.oldest_seconds)),
            cell(number(report.done)),
            cell(number(report.duplicates)),
            cell(number(report.dead_lettered)),
        ]
    });
    table(
        [
            "Scope",
            "State",
            "#Per second",
            "#In flight",
            "#Waiting",
            "#Oldest",
            "#Done",
            "#Duplicates",
            "#Dead-lettered",
        ],
        rows,
        "No worker is reporting. A redrive waits until a worker for its scope is running.",
    )
}

fn queues(queues: &[Queue]) -> Markup {
    let rows = queues.iter().map(|queue| {
        let state_badge = match (queue.is_held, queue.waiting) {
            (true, _) => badge("good", "being consumed"),
            (false, 0) => badge("", "idle"),
            (false, _) => badge("warn", "no consumer"),
        };
        let (waiting, oldest) = (number(queue.waiting), format_seconds(queue.oldest_seconds));
        [
            short_text(&queue.name),
            state_badge,
            cell(waiting),
            cell(oldest),
            cell(number(dead_letter_count(queue))),
        ]
    });
    table(["Queue", "State", "#Waiting", "#Oldest", "#Dead letters"], rows, "No queue has messages.")
}
