//! The overview page: redrives, alerts and workers first, then the retries and dead letters by error, and the
//! charts. `live.js` polls it.

mod activity;
mod alerts;
pub(crate) mod endpoints;
mod errors;
mod last_redrive;
mod retries;
mod workers;

use std::time::Duration;

use einmal::__private::sample_all_retries;
use einmal::operator::{OperatorError, Overview, Period, Queue, Report};
use maud::{Html, html};
use tokio::time::timeout;

use super::queues::{dead_letter_count, may_have_holders, message_count};
use super::redrives;
use crate::chart::TimeAxis;
use crate::context::{PageResult, RequestContext};
use crate::text::{count, date, format_seconds, long_text, number};

/// How long a page load waits for the sections that can be slow: the first worker reports take two seconds, and dead
/// letters may have to be indexed. The page is shown without them, and `live.js` fetches them with `?wait=1`.
const LOAD_TIMEOUT: Duration = Duration::from_millis(400);
const REFRESH_TIMEOUT: Duration = Duration::from_secs(10);

/// The data of a section, or `None` if it did not arrive in time.
type Loaded<T> = Option<Result<T, OperatorError>>;

pub(crate) async fn show(context: RequestContext) -> PageResult {
    let operator = context.operator();
    let query = &context.query;
    let period = if query.get("period") == Some("day") { Period::Day } else { Period::Hour };
    let axis = TimeAxis::new(period, operator.now());
    let limit = if query.get("wait").is_some() { REFRESH_TIMEOUT } else { LOAD_TIMEOUT };
    // Read redrives first, so that the counts no longer include the dead letters of a redrive that is shown as done.
    let redrives = operator.redrives().await?;
    let snapshot = operator.snapshot();
    let (overview, pauses, status, retrying, groups, history, projection, failed_since) = tokio::join!(
        operator.overview(),
        operator.pauses(),
        timeout(limit, operator.worker_status()),
        timeout(limit, Box::pin(sample_all_retries(operator))),
        timeout(limit, Box::pin(errors::read(&snapshot, axis))),
        timeout(limit, operator.activity(period)),
        timeout(limit, operator.projection()),
        timeout(limit, Box::pin(last_redrive::failed_since(&snapshot, &redrives))),
    );
    let overview = overview?;
    let pauses = pauses?;
    let paused = super::queues::paused(operator, &overview.queues, &pauses).await?;
    let status = status.ok();
    let retrying = retrying.ok();
    let known_retries = retrying.as_ref().and_then(|retrying| retrying.as_deref().ok());
    let has_no_retries = known_retries.is_some_and(|all| all.iter().all(|queue| queue.groups.is_empty()));
    let queued = |queue: &Queue| match known_retries {
        Some(all) => Some(message_count(queue, all)),
        None => (!may_have_holders(queue)).then_some(queue.waiting),
    };
    let failed_since = failed_since.ok().and_then(Result::ok);
    let groups = groups.ok();
    let projection = projection.ok().and_then(Result::ok).flatten();
    let known_status = status.as_ref().and_then(|status| status.as_ref().ok());
    let reports = known_status.map(|status| &*status.reports);
    let body = html! {
        .heading {
            h1 { "Overview" }
            p.buttons { span #stale role="status" {} button.link #auto-refresh hidden { "Turn off auto-refresh" } }
        }
        #live {
            (redrives::in_progress(&context, &redrives, &pauses))
            #alerts {
                (last_redrive::alert(&redrives, operator.now(), failed_since, |name| {
                    overview.queues.iter().find(|queue| queue.name == name).and_then(queued)
                }))
                (alerts::pauses(&context, &pauses, &redrives, known_status))
                @if let Some(status) = known_status { (alerts::workers(status, operator.now())) }
                @if let Some(projection) = projection.as_ref().filter(|projection| !projection.fits()) {
                    .notice.warn data-alert="capacity" {
                        p { strong { "Capacity:" } " " (projection.finding().to_string()) "." }
                    }
                }
                (alerts::queues(&overview.queues, &paused))
            }
            (figures(&overview, reports, overview.queues.iter().map(queued).sum()))
            section.card #workers {
                h2 { "Workers" }
                (section(&context, &status, |status| workers::render(&context, status, &pauses, &overview.queues)))
            }
            @if let Some(status) = known_status { (endpoints::render(status, &pauses)) }
            section.card #retry-errors hidden[has_no_retries] {
                h2 { "Retries by error" }
                (section(&context, &retrying, |queues| retries::render(queues, operator.now())))
            }
            section.card #errors {
                .heading { h2 { "Dead letters by error" } (activity::periods(query, period, "errors")) }
                @if let Some(progress) = operator.indexing().filter(|_| groups.is_none()) { p { (progress) } }
                (section(&context, &groups, |groups| errors::render(groups, axis, operator.now())))
            }
            section.card #activity {
                .heading { h2 { "Activity" } (activity::periods(query, period, "activity")) }
                (section(&context, &history.ok(), |history| activity::render(query, history, axis)))
            }
            (redrives::finished(&context, &redrives))
            p.quiet {
                "Store: " (overview.store)
                @if let Some(records) = overview.records { " · " (count(records, "message ID")) }
                @if let Some(bytes) = overview.bytes_on_disk { " · " (number(bytes.div_ceil(1 << 20))) " MiB on disk" }
                @if let Some(projection) = &projection { " · heading for " (projection.to_string()) }
                " · " (count(overview.archived, "archived dead letter")) " · as of " (date(operator.now()))
            }
        }
    };
    Ok(context.page("Overview", "overview", &body))
}

fn section<T>(context: &RequestContext, data: &Loaded<T>, render: impl FnOnce(&T) -> Html) -> Html {
    let link = context.query.only(&activity::PARAMS).with("wait", "1").link("overview");
    match data {
        Some(Ok(data)) => render(data),
        Some(Err(error)) => {
            html! { p.notice.bad { "This section is unavailable: " (long_text(error.to_string())) } }
        }
        None => html! { p.empty { "Loading… " a href=(link) { "Reload" } } },
    }
}

/// Renders the row of key figures. `queued` is `None` until it is known.
fn figures(overview: &Overview, reports: Option<&[Report]>, queued: Option<u64>) -> Html {
    let from_reports = |text: fn(&[Report]) -> String| reports.map_or_else(|| "…".to_owned(), text);
    let queues = &overview.queues;
    let dead: u64 = queues.iter().map(dead_letter_count).sum();
    let waiting = queued.map_or_else(|| "…".to_owned(), number);
    let oldest = queues.iter().filter_map(|queue| queue.oldest_seconds).reduce(f64::max);
    let oldest = oldest.map(|_| format!("longest wait: {}", format_seconds(oldest)));
    let all = [
        ("dead", "Dead letters", number(dead), "failed messages"),
        ("throughput", "Throughput", from_reports(workers::throughput), "per second"),
        ("lag", "Consumer lag", from_reports(workers::lag), "waiting in the broker"),
        ("waiting", "Queued", waiting, oldest.as_deref().unwrap_or("retries, jobs and outbox")),
    ];
    html! {
        dl.figures {
            @for (id, name, value, note) in all {
                .card.bad[id == "dead" && dead > 0] { dt { (name) } dd.value id=(id) { (value) } dd.quiet { (note) } }
            }
        }
    }
}
