//! The first page: how it stands now. It asks only what is cheap, since the script fetches it again and again.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use einmal::operator::{OperatorError, Overview, Queue, Report};
use maud::{Markup, html};

use super::redrives;
use crate::params::Params;
use crate::components::{badge, cell, table};
use crate::text::{count, date, long, number, seconds, short};
use crate::context::{PageResult, RequestContext};

/// Workers take two seconds to answer a first question. The page does not wait for that; its script does.
const WORKER_REPORT_TIMEOUT: Duration = Duration::from_millis(250);

pub(crate) async fn show(context: RequestContext) -> PageResult {
    let operator = context.operator();
    let within = if context.query.get("wait").is_some() { Duration::from_secs(10) } else { WORKER_REPORT_TIMEOUT };
    let workers = tokio::time::timeout(within, operator.workers()).await.ok();
    // Redrives first: when one is shown as done, its letters are gone from the counts.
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
                @if let Some(records) = overview.records { " · " (count(records, "remembered id")) }
                @if let Some(bytes) = overview.bytes_on_disk { " · " (number(bytes.div_ceil(1 << 20))) " MiB on disk" }
                " · " (count(overview.archived, "archived letter")) " · as of " (date(operator.now()))
            }
        }
    };
    Ok(context.page("Overview", "overview", &body))
}

fn dead(queue: &Queue) -> u64 {
    queue.dead_letters.values().sum()
}

fn figures(overview: &Overview, reports: Option<&[Report]>) -> Markup {
    let from_reports = |text: fn(&[Report]) -> String| reports.map_or_else(|| "…".to_owned(), text);
    let queues = &overview.queues;
    let throughput = from_reports(|all| rate(all.iter().map(|one| one.per_second).sum()));
    let in_flight = from_reports(|all| number(all.iter().map(|one| one.in_flight).sum::<u64>()));
    let waiting = number(queues.iter().map(|queue| queue.waiting).sum::<u64>());
    let oldest = seconds(queues.iter().filter_map(|queue| queue.oldest_seconds).reduce(f64::max));
    let dead: u64 = queues.iter().map(dead).sum();
    let all = [
        ("throughput", "Throughput", throughput, "messages a second"),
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
    reason = "it is only shown, and saturates"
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
        let link = html! { a href=(Params::new("reason", reason).link("letters")) { (short(reason)) } };
        [link, html! { span.quiet { (meaning(reason)) } }, cell(number(dead_letters))]
    });
    table(
        ["Reason", "Meaning", "#Letters"],
        rows,
        "There are no dead letters in the store. The command einmal collect brings in those that only a broker has.",
    )
}

fn meaning(reason: &str) -> &'static str {
    match reason {
        "attempts" => "It failed at each of its attempts.",
        "crash_loop" => "Its process died again and again while it ran.",
        "rejected" => "The handler refused it for good.",
        "parked" => "It was put aside for a person to decide.",
        "conflict" => "Its id came back with another content.",
        "bad_id" => "It has no usable id.",
        "undecodable" => "The store's record of its key can't be read.",
        "unreadable" => "The broker's client can't read it.",
        "tombstone" => "It has no payload.",
        "foreign" => "The broker or another program gave it up.",
        _ => "",
    }
}

fn workers(workers: Option<&Result<Vec<Report>, OperatorError>>) -> Markup {
    let reports = match workers {
        Some(Ok(reports)) => reports,
        Some(Err(error)) => {
            return html! { p.notice.bad { "They can't be asked: " (long(error.to_string())) } };
        }
        None => {
            return html! { p.empty { "They are being asked. " a href="overview?wait=1" { "Wait for them" } } };
        }
    };
    let rows = reports.iter().map(|report| {
        [
            html! { (short(report.scope.as_str())) small { (short(&report.host)) ", pid " (report.pid) } },
            html! {
                @if report.troubles.is_empty() { (badge("good", "ready")) }
                @else if report.degraded { (badge("warn", "degraded")) }
                @else { (badge("bad", "not ready")) }
                small { "mode " (short(&report.mode)) }
                @for issue in &report.troubles { small { (short(issue)) } }
            },
            cell(rate(report.per_second)),
            cell(number(report.in_flight)),
            cell(number(report.waiting)),
            cell(seconds(report.oldest_seconds)),
            cell(number(report.done)),
            cell(number(report.duplicates)),
            cell(number(report.dead_lettered)),
        ]
    });
    table(
        [
            "Scope",
            "State",
            "#A second",
            "#In flight",
            "#Waiting",
            "#Oldest",
            "#Done",
            "#Repeats",
            "#Given up",
        ],
        rows,
        "No worker answers. A redrive waits until one of its scope runs.",
    )
}

fn queues(queues: &[Queue]) -> Markup {
    let rows = queues.iter().map(|queue| {
        let taken = match (queue.is_held, queue.waiting) {
            (true, _) => badge("good", "being taken"),
            (false, 0) => badge("", "idle"),
            (false, _) => badge("warn", "nobody takes it"),
        };
        let (waiting, oldest) = (number(queue.waiting), seconds(queue.oldest_seconds));
        [short(&queue.name), taken, cell(waiting), cell(oldest), cell(number(dead(queue)))]
    });
    table(["Queue", "State", "#Waiting", "#Oldest", "#Dead letters"], rows, "No queue has messages.")
}
