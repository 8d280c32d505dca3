//! `einmal stats` and `einmal watch`: show the store's size, queues and workers, and the redrives that have not
//! ended.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Write};
use std::time::Duration;

use anyhow::Result;
use console::{Term, truncate_str};
use einmal::__private::{
    EndpointReport, StoppedConsumer, endpoints_of, ignoring_pause, sample_holders, stopped_consumers,
    stops_nothing,
};
use einmal::Timestamp;
use einmal::operator::{Overview, Pause, Projection, Queue, Redrive, Report, WorkerStatus};
use serde::Serialize;
use tokio::time::MissedTickBehavior;

use crate::args::GlobalArgs;
use crate::exit::Exit;
use crate::output::{json, outln, to_json};
use crate::store::{self, OpenMode, Store};
use crate::table::{Table, supports_ansi};
use crate::{pause, redrive, text};

#[derive(Serialize)]
struct Stats {
    address: String,
    at: Timestamp,
    #[serde(flatten)]
    overview: Overview,
    #[serde(flatten)]
    workers: Workers,
    projection: Option<Projection>,
    pauses: Vec<Pause>,
    destination_outages: BTreeMap<String, String>,
    /// The redrives that have not ended.
    redrives: Vec<Redrive>,
    /// Describes the dead letters that hold their keys.
    #[serde(skip)]
    holders: Vec<String>,
}

#[derive(Default, Serialize)]
pub(crate) struct Workers {
    /// The workers' status reports, or `None` if they are unavailable.
    #[serde(rename = "workers")]
    pub(crate) reports: Option<Vec<Report>>,
    /// Why the reports are unavailable or incomplete.
    #[serde(rename = "workers_error")]
    pub(crate) error: Option<String>,
    /// The webhooks in wait mode and the HTTP routes.
    endpoints: Vec<EndpointReport>,
    stopped_consumers: Vec<StoppedConsumer>,
    #[serde(skip)]
    pub(crate) status: Option<WorkerStatus>,
}

/// Reads the workers' status reports. A failure does not fail the command, which has other things to show.
pub(crate) async fn workers(store: &Store) -> Workers {
    const NOT_LIVE: &str =
        "Only recently active workers are shown: requesting live reports needs write access.";
    let unavailable = |reason: &str| Workers {
        reports: None,
        error: Some(format!("Worker reports are unavailable: {reason}.")),
        ..Workers::default()
    };
    if store.holds_files() {
        return Workers { reports: Some(Vec::new()), ..Workers::default() };
    }
    if !store.operator.has_queue() {
        return unavailable("this store has no queue");
    }
    match store.operator.worker_status().await {
        Ok(status) => Workers {
            reports: Some(status.reports.clone()),
            error: (!status.is_live).then(|| NOT_LIVE.to_owned()),
            endpoints: endpoints_of(&status).to_vec(),
            stopped_consumers: stopped_consumers(&status).to_vec(),
            status: Some(status),
        },
        Err(error) => unavailable(&text::error_chain(&error.into())),
    }
}

pub(crate) fn host_and_pid(report: &Report) -> String {
    format!("{}:{}", report.host, report.pid)
}

impl Stats {
    async fn read(store: &Store) -> Result<Self> {
        let workers = workers(store).await;
        let overview = store.operator.overview().await?;
        let mut redrives = store.operator.redrives().await?;
        redrives.retain(|redrive| !redrive.state.has_ended());
        let address = store.name.clone();
        let at = store.operator.now();
        let pauses = store.operator.pauses().await?;
        let projection = store.operator.projection().await?;
        let destination_outages = store.operator.destination_outages().await?;
        let may_hold =
            overview.queues.iter().filter(|queue| queue.waiting > 0 && !queue.dead_letters.is_empty());
        let names: Vec<_> = may_hold.map(|queue| queue.name.as_str()).collect();
        let holders = sample_holders(&store.operator, &names).await?;
        Ok(Self {
            address,
            at,
            overview,
            workers,
            projection,
            pauses,
            destination_outages,
            redrives,
            holders,
        })
    }

    fn lines(&self) -> Vec<String> {
        let Overview { store, records, bytes_on_disk, queues, archived, .. } = &self.overview;
        let dead_letter_count = |queue: &Queue| queue.dead_letters.values().sum::<u64>();
        let mut lines = vec![format!("store          {} ({store})", self.address)];
        lines.push(format!("time           {}", text::local_time(self.at)));
        lines.extend(records.map(|records| format!("message IDs    {records}")));
        lines.extend(bytes_on_disk.map(|bytes| format!("bytes on disk  {bytes}")));
        lines.extend(self.projection.as_ref().map(|projection| format!("steady size    {projection}")));
        lines.push(format!("dead letters   {}", queues.iter().map(dead_letter_count).sum::<u64>()));
        lines.push(format!("archived       {archived}"));

        let describe_pause = |pause: &Pause| {
            let resume = pause::resume_command(&pause.scope);
            match &self.workers.status {
                Some(status) if stops_nothing(status, &pause.scope) => {
                    format!("{} To remove the pause, run `{resume}`.", pause::describe_unused(pause))
                }
                _ => format!("{} To continue, run `{resume}`.", pause::describe(pause)),
            }
        };
        let pauses = self.pauses.iter().map(describe_pause).collect();
        let mut workers = worker_table(&self.workers, &self.pauses).lines();
        workers.extend(self.workers.stopped_consumers.iter().map(describe_stop));
        workers.extend(self.workers.error.clone());
        if workers.is_empty() && self.workers.endpoints.is_empty() {
            workers.push("No worker is reporting.".to_owned());
        }
        let too_large = self.projection.iter().filter(|projection| !projection.fits());
        let warning = too_large.map(|projection| format!("Warning: {}.", projection.finding())).collect();
        for part in [
            warning,
            pauses,
            queue_table(queues).lines(),
            self.holders
                .iter()
                .map(|holder| text::sanitize_with_limit(holder.as_bytes(), usize::MAX))
                .collect(),
            self.destination_outages.iter().map(|(name, error)| describe_outage(name, error)).collect(),
            workers,
            self.workers
                .status
                .iter()
                .flat_map(|status| endpoint_table(status, &self.pauses).lines())
                .collect(),
            redrive::table(&self.redrives, self.at).lines(),
        ] {
            lines.extend(part.first().map(|_| String::new()));
            lines.extend(part);
        }
        lines
    }
}

pub(crate) fn describe_outage(destination: &str, error: &str) -> String {
    let [destination, error] = [destination, error].map(text::sanitize);
    format!("The destination \"{destination}\" is down, so its messages wait: {error}")
}

/// The reason has its own line, because a table cell would cut off the remedy at its end.
fn describe_stop(StoppedConsumer { scope, host, pid, reason, .. }: &StoppedConsumer) -> String {
    let line = format!("The consumer of \"{scope}\" in {host}:{pid} has stopped: {reason}");
    text::sanitize_with_limit(line.as_bytes(), usize::MAX)
}

fn age(seconds: Option<f64>) -> String {
    seconds
        .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok())
        .map(text::short_duration)
        .unwrap_or_default()
}

pub(crate) fn queue_table(queues: &[Queue]) -> Table<4> {
    let cells = |queue: &Queue| {
        let reasons: Vec<_> =
            queue.dead_letters.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
        [queue.name.clone(), queue.waiting.to_string(), age(queue.oldest_seconds), reasons.join(", ")]
    };
    Table::new(["QUEUE", "WAITING", "OLDEST", "DEAD LETTERS"], queues.iter().map(cells))
}

fn worker_state(report: &Report, is_scope_paused: bool) -> &'static str {
    match report {
        Report { paused: true, .. } if is_scope_paused => "paused",
        _ if is_scope_paused => "pausing",
        Report { paused: true, .. } => "resuming",
        Report { paused_by_program: true, .. } => "paused by its program",
        Report { breaker: Some(_), .. } => "circuit breaker open",
        _ if report.troubles.is_empty() => "running",
        Report { degraded: true, .. } => "degraded",
        _ => "not ready",
    }
}

fn worker_table(workers: &Workers, pauses: &[Pause]) -> Table<12> {
    let cells = |report: &Report| {
        // The workers of one queue all report its depth, so their lags must not be added up.
        let shared = if report.lag_is_shared { " (shared)" } else { "" };
        [
            report.scope.as_str().to_owned(),
            host_and_pid(report),
            worker_state(report, pauses.iter().any(|pause| pause.scope == report.scope)).to_owned(),
            format!("{:.0}", report.per_second),
            report.lag.map(|lag| format!("{lag}{shared}")).unwrap_or_default(),
            report.in_flight.to_string(),
            report.retries.as_ref().map_or_else(
                || text::blank_if_zero(report.waiting),
                |stored| format!("{} (shared)", report.waiting + stored.retrying + stored.ready),
            ),
            age(report.oldest_seconds),
            report.done.to_string(),
            report.duplicates.to_string(),
            report.dead_lettered.to_string(),
            report.troubles.join("; "),
        ]
    };
    let stopped_cells = |StoppedConsumer { scope, host, pid, .. }: &StoppedConsumer| {
        let mut cells =
            [scope.as_str().to_owned(), format!("{host}:{pid}"), "stopped".to_owned()].into_iter();
        std::array::from_fn(|_| cells.next().unwrap_or_default())
    };
    let headings = [
        "SCOPE",
        "WORKER",
        "STATE",
        "PER SECOND",
        "CONSUMER LAG",
        "IN FLIGHT",
        "AWAITING RETRY",
        "OLDEST",
        "SUCCEEDED",
        "DUPLICATES",
        "DEAD-LETTERED",
        "HEALTH ISSUES",
    ];
    let running = workers.reports.iter().flatten().map(cells);
    Table::new(headings, workers.stopped_consumers.iter().map(stopped_cells).chain(running))
}

fn endpoint_table(status: &WorkerStatus, pauses: &[Pause]) -> Table<7> {
    let ignoring: Vec<_> = pauses.iter().flat_map(|pause| ignoring_pause(status, &pause.scope)).collect();
    let cells = |endpoint: &EndpointReport| {
        let state = match endpoint {
            _ if ignoring.contains(&endpoint) => "running: can't be paused",
            _ if pauses.iter().any(|pause| pause.scope == endpoint.scope) => "paused",
            _ if endpoint.issues.is_empty() => "running",
            _ => "degraded",
        };
        [
            endpoint.scope.as_str().to_owned(),
            endpoint.kind.clone(),
            format!("{}:{}", endpoint.host, endpoint.pid),
            state.to_owned(),
            endpoint.done.to_string(),
            endpoint.failed_attempts.to_string(),
            endpoint.issues.join("; "),
        ]
    };
    let headings = ["SCOPE", "ENDPOINT", "PROCESS", "STATE", "SUCCEEDED", "FAILED", "HEALTH ISSUES"];
    Table::new(headings, endpoints_of(status).iter().map(cells))
}

pub(crate) async fn stats(global: &GlobalArgs) -> Result<Exit> {
    let stats = store::with_store(global, async |store| Stats::read(store).await).await?;
    if global.json {
        json(&stats)?;
    } else {
        outln!("{}", stats.lines().join("\n"));
    }
    Ok(Exit::Success)
}

pub(crate) async fn watch(global: &GlobalArgs) -> Result<Exit> {
    let store = store::open(global, OpenMode::LongRunning).await?;
    let mut seconds = tokio::time::interval(Duration::from_secs(1));
    seconds.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        seconds.tick().await;
        let lines = match Stats::read(&store).await {
            Ok(stats) if global.json => vec![to_json(&stats)?],
            Ok(stats) => stats.lines(),
            Err(error) if Exit::for_error(&error) != Exit::Unavailable => return Err(error),
            Err(error) if global.json => {
                let at = store.operator.now();
                let error = text::error_chain(&error);
                vec![to_json(&serde_json::json!({ "address": store.name, "at": at, "error": error }))?]
            }
            Err(error) => vec![format!("{} is unavailable: {}", store.name, text::error_chain(&error))],
        };
        let frame = match Term::stdout().size_checked() {
            _ if global.json => lines.concat() + "\n",
            // Draw over the previous frame, because clearing the screen first would flicker.
            Some((rows, columns)) if supports_ansi(&io::stdout()) => {
                let lines = lines.iter().take(usize::from(rows).saturating_sub(1));
                let width = usize::from(columns).saturating_sub(1);
                let lines: String = lines.map(|line| truncate_str(line, width, "") + "\x1b[K\n").collect();
                format!("\x1b[H{lines}\x1b[J")
            }
            _ => lines.join("\n") + "\n\n",
        };
        match io::stdout().write_all(frame.as_bytes()).and_then(|()| io::stdout().flush()) {
            // The reader has closed the pipe.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(Exit::Success),
            written => written?,
        }
    }
}
