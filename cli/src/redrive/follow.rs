//! Shows the progress of redrives on standard error until they end. The redrives continue if this process exits.

use std::io::{self, Write};
use std::time::Duration;

use anyhow::{Result, bail};
use console::{Term, truncate_str};
use einmal::operator::{Redrive, RedriveCounts, RedriveState};
use einmal::{Clock, SystemClock};

use super::status::scope;
use crate::args::GlobalArgs;
use crate::exit::Exit;
use crate::output::errln;
use crate::store::{self, OpenMode, Store};
use crate::table::supports_ansi;
use crate::text::{self, sanitize};

pub(super) const DETACHED_HINT: &str = "Workers execute it in the background. Follow it with `einmal redrive \
    status --wait`, or stop it with `einmal redrive stop`.";

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time within which a running worker picks up a new redrive. After it, the command explains the wait.
const PICKUP_TIME: Duration = Duration::from_secs(3);
/// How long the store may be unavailable before the command stops following.
const STORE_OUTAGE_TIMEOUT: Duration = Duration::from_secs(600);
/// The time between progress lines when standard error is not a terminal that can redraw a line.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Waits until the redrives with these `ids` end, or until Ctrl-C. `latest` receives their last known state.
pub(super) async fn follow(
    global: &GlobalArgs,
    store: &mut Store,
    ids: &[String],
    latest: &mut Vec<Redrive>,
) -> Result<Exit> {
    if ids.is_empty() {
        return Ok(Exit::Success);
    }
    let mut line = ProgressLine::default();
    let ended = tokio::select! {
        biased;
        Ok(()) = tokio::signal::ctrl_c() => None,
        ended = until_ended(global, store, ids, latest, &mut line) => Some(ended),
    };
    line.clear();
    if !matches!(ended, Some(Ok(()))) {
        errln!("The redrive continues. {DETACHED_HINT}");
    }
    ended.map_or(Ok(Exit::Interrupted), |ended| ended.map(|()| report_results(latest)))
}

async fn until_ended(
    global: &GlobalArgs,
    store: &mut Store,
    ids: &[String],
    latest: &mut Vec<Redrive>,
    line: &mut ProgressLine,
) -> Result<()> {
    let (mut last_response, mut last_running) = (SystemClock.monotonic(), SystemClock.monotonic());
    loop {
        let now = SystemClock.monotonic();
        match store.operator.redrives().await.map_err(anyhow::Error::from) {
            Ok(mut all) => {
                let running: Vec<_> = all
                    .iter()
                    .filter(|redrive| redrive.state == RedriveState::Running)
                    .map(|redrive| (redrive.queue.clone(), redrive.id.clone()))
                    .collect();
                all.retain(|redrive| ids.contains(&redrive.id));
                if all.len() < ids.len() {
                    bail!("the redrive is no longer in the store: see `einmal redrive status`");
                }
                (*latest, last_response) = (all, now);
                let mut open = latest.iter().filter(|redrive| !redrive.state.has_ended()).peekable();
                if open.peek().is_none() {
                    return Ok(());
                }
                match open.find(|redrive| redrive.state != RedriveState::Running) {
                    Some(waiting) if now.saturating_sub(last_running) > PICKUP_TIME => {
                        line.note(match running.iter().find(|(queue, _)| *queue == waiting.queue) {
                            Some((_, earlier)) => format!("Waiting for redrive {earlier} to end."),
                            None => format!(
                                "Waiting for a worker with the scope \"{}\" that uses this store in Enforce mode.",
                                sanitize(scope(waiting))
                            ),
                        });
                    }
                    Some(_) => {}
                    None => (last_running, line.last_note) = (now, String::new()),
                }
                line.show(progress(latest), now);
            }
            Err(error)
                if Exit::for_error(&error) == Exit::Unavailable
                    && now.saturating_sub(last_response) < STORE_OUTAGE_TIMEOUT =>
            {
                line.note(format!("Waiting for the store: {}", text::error_chain(&error)));
            }
            Err(error) => return Err(error),
        }
        if store.holds_files() {
            // No worker can start while this process has the store open, so close it and wait for a worker's socket.
            line.clear();
            store.close().await?;
            *store = store::open(global, OpenMode::LongRunning).await?;
            (last_response, last_running) = (SystemClock.monotonic(), SystemClock.monotonic());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn progress(redrives: &[Redrive]) -> String {
    let sum = |count: fn(&RedriveCounts) -> u32| {
        redrives.iter().map(|redrive| u64::from(count(&redrive.counts))).sum::<u64>()
    };
    let total: u64 = redrives.iter().map(|redrive| redrive.total as u64).sum();
    let ended = total.saturating_sub(sum(|counts| counts.left + counts.under_way));
    format!(
        "{ended} of {total}: {} ran, {} already completed, {} failed again, {} refused, {} gone",
        sum(|counts| counts.done),
        sum(|counts| counts.answered),
        sum(|counts| counts.failed),
        sum(|counts| counts.refused),
        sum(|counts| counts.gone),
    )
}

/// Prints the results of redrives that have ended, and returns the exit code for them.
pub(super) fn report_results(redrives: &[Redrive]) -> Exit {
    let mut exit = Exit::Success;
    errln!("{}.", progress(redrives));
    for Redrive { id, state, counts, .. } in redrives {
        let left = text::count_dead_letters(counts.left);
        match state {
            RedriveState::Halted => {
                errln!(
                    "Redrive {id} has halted, because too many messages failed again. Not processed: {left}."
                )
            }
            RedriveState::Stopped => errln!("Redrive {id} was stopped. Not processed: {left}."),
            _ if counts.failed + counts.refused > 0 => {
                errln!("Redrive {id} has ended, but some messages failed again or were refused.")
            }
            _ => continue,
        }
        exit = Exit::Partial;
    }
    if exit == Exit::Partial {
        errln!("Run `einmal dead-letters` to see the remaining dead letters.");
    }
    exit
}

/// A progress line on standard error, with notes printed above it.
#[derive(Default)]
struct ProgressLine {
    shown: String,
    shown_at: Option<Duration>,
    last_note: String,
}

impl ProgressLine {
    fn show(&mut self, progress: String, now: Duration) {
        if progress == self.shown {
            return;
        }
        if supports_ansi(&io::stderr()) {
            let width = usize::from(Term::stderr().size().1).saturating_sub(1);
            drop(write!(io::stderr(), "\r{}\x1b[K", truncate_str(&progress, width, "")));
        } else if self.shown_at.is_none_or(|shown_at| now.saturating_sub(shown_at) >= LOG_INTERVAL) {
            errln!("{progress}");
        } else {
            return;
        }
        (self.shown, self.shown_at) = (progress, Some(now));
    }

    fn clear(&mut self) {
        if supports_ansi(&io::stderr()) && !std::mem::take(&mut self.shown).is_empty() {
            drop(write!(io::stderr(), "\r\x1b[K"));
        }
    }

    /// Prints `note` unless it is the same as the previous note.
    fn note(&mut self, note: String) {
        if note != self.last_note {
            self.clear();
            errln!("{note}");
            self.last_note = note;
        }
    }
}
