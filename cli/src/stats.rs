//! `einmal stats` and `einmal watch`: show the store's size, queues and workers, and the redrives that have not
//! ended.

use std::io::{self, ErrorKind, Write};
use std::time::Duration;

use anyhow::Result;
use console::{Term, truncate_str};
use einmal::Timestamp;
use einmal::operator::{Overview, Queue, Redrive, Report};
use serde::Serialize;
use tokio::time::MissedTickBehavior;

use crate::args::GlobalArgs;
use crate::exit::Exit;
use crate::output::{json, outln, to_json};
use crate::store::{self, OpenMode, Store};
use crate::table::{Table, supports_ansi};
use crate::{redrive, text};

#[derive(Serialize)]
struct Stats {
    address: String,
    at: Timestamp,
    #[serde(flatten)]
    overview: Overview,
    /// The workers' status reports, or `None` if they can't be requested. `workers_error` then has the reason.
    workers: Option<Vec<Report>>,
    workers_error: Option<String>,
    /// The redrives that have not ended.
    redrives: Vec<Redrive>,
}

/// Returns the workers' status reports, or a message that explains why they are unavailable. That must not fail the
/// command: requesting reports needs write access, and the read-only commands must work without it.
pub(crate) async fn workers(store: &Store) -> Result<Vec<Report>, String> {
    if store.holds_files() {
        return Ok(Vec::new());
    }
    if !store.operator.has_queue() {
        return Err("Worker reports are unavailable: this store has no queue.".to_owned());
    }
    let workers = store.operator.workers().await;
    workers.map_err(|error| {
        format!(
            "Worker reports are unavailable (requesting them needs write access): {}",
            text::error_chain(&error.into())
        )
    })
}

pub(crate) fn host_and_pid(report: &Report) -> String {
    format!("{}:{}", report.host, report.pid)
}

impl Stats {
    async fn read(store: &Store) -> Result<Self> {
        let (workers, overview) = (workers(store).await, store.operator.overview().await?);
        let mut redrives = store.operator.redrives().await?;
        redrives.retain(|redrive| !redrive.state.has_ended());
        let (address, at, workers_error) =
            (store.name.clone(), store.operator.now(), workers.as_ref().err().cloned());
        Ok(Self { address, at, overview, workers: workers.ok(), workers_error, redrives })
    }

    fn lines(&self) -> Vec<String> {
        let Overview { store, records, bytes_on_disk, queues, archived, .. } = &self.overview;
        let dead_letter_count = |queue: &Queue| queue.dead_letters.values().sum::<u64>();
        let mut lines = vec![format!("store          {} ({store})", self.address)];
        lines.extend(records.map(|records| format!("records        {records}")));
        lines.extend(bytes_on_disk.map(|bytes| format!("bytes on disk  {bytes}")));
        lines.push(format!("dead letters   {}", queues.iter().map(dead_letter_count).sum::<u64>()));
        lines.push(format!("archived       {archived}"));

        let age = |seconds: Option<f64>| {
            seconds
                .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok())
                .map(text::short_duration)
                .unwrap_or_default()
        };
        let queues = queues.iter().map(|queue| {
            let reasons: Vec<_> =
                queue.dead_letters.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
            [queue.name.clone(), queue.waiting.to_string(), age(queue.oldest_seconds), reasons.join(", ")]
        });
        let queues = Table::new(["QUEUE", "WAITING", "OLDEST", "DEAD LETTERS"], queues).lines();

        let workers = self.workers.iter().flatten().map(|report| {
            [
                report.scope.as_str().to_owned(),
                host_and_pid(report),
                format!("{:.0}", report.per_second),
                report.in_flight.to_string(),
                report.waiting.to_string(),
                age(report.oldest_seconds),
                report.done.to_string(),
                report.duplicates.to_string(),
                report.dead_lettered.to_string(),
                match report.troubles.join("; ") {
                    issues if issues.is_empty() => "ready".to_owned(),
                    issues if report.degraded => format!("degraded: {issues}"),
                    issues => issues,
                },
            ]
        });
        let headings = [
            "SCOPE",
            "WORKER",
            "PER S",
            "IN FLIGHT",
            "WAITING",
            "OLDEST",
            "DONE",
            "DUPLICATES",
            "DEAD",
            "STATE",
        ];
        let mut workers = Table::new(headings, workers).lines();
        if workers.is_empty() {
            workers.push(self.workers_error.as_deref().unwrap_or("No worker is reporting.").to_owned());
        }
        for part in [queues, workers, redrive::table(&self.redrives, self.at).lines()] {
            lines.extend(part.first().map(|_| String::new()));
            lines.extend(part);
        }
        lines
    }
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
                let (at, error) = (store.operator.now(), text::error_chain(&error));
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
