//! Follows redrives to their end, on standard error. They don't need this process.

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

pub(super) const DETACHED_HINT: &str = "Workers carry it out without this command. `einmal redrive status --wait` follows it, `einmal redrive stop` stops it.";

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A worker that runs has seen a new redrive by then.
const PICKUP_TIME: Duration = Duration::from_secs(3);
/// For so long the store can be away.
const STORE_OUTAGE_TIMEOUT: Duration = Duration::from_secs(600);
/// Where a line can't be drawn anew, there is one so often.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps in `latest` how those with these `ids` stood last.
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
        errln!("The redrive goes on. {DETACHED_HINT}");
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
                            Some((_, earlier)) => format!("Waiting for the end of redrive {earlier}."),
                            None => format!(
                                "Waiting for a worker of \"{}\" on this store, in the mode Enforce.",
                                sanitize(scope(waiting))
                            ),
                        });
                    }
                    Some(_) => {}
                    None => (last_running, line.last_note) = (now, String::new()),
                }
                line.show(progress(latest), now);
            }
            Err(error) if Exit::for_error(&error) == Exit::Unavailable && now.saturating_sub(last_response) < STORE_OUTAGE_TIMEOUT => {
                line.note(format!("Waiting for the store: {}", text::error_chain(&error)));
            }
            Err(error) => return Err(error),
        }
        if store.holds_files() {
            // The worker that is needed could not start.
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
        "{ended} of {total}: {} ran, {} were done meanwhile, {} failed again, {} refused, {} were gone",
        sum(|counts| counts.done),
        sum(|counts| counts.answered),
        sum(|counts| counts.failed),
        sum(|counts| counts.refused),
        sum(|counts| counts.gone),
    )
}

/// Says how those that have ended did.
pub(super) fn report_results(redrives: &[Redrive]) -> Exit {
    let mut exit = Exit::Success;
    errln!("{}.", progress(redrives));
    for Redrive { id, state, counts, .. } in redrives {
        let left = text::count_dead_letters(counts.left);
        match state {
            RedriveState::Halted => {
                errln!("Redrive {id} has halted: too many failed again. Not touched: {left}.")
            }
            RedriveState::Stopped => errln!("Redrive {id} was stopped. Not touched: {left}."),
            _ if counts.failed + counts.refused > 0 => {
                errln!("Redrive {id} has ended, but not all is done.")
            }
            _ => continue,
        }
        exit = Exit::Partial;
    }
    if exit == Exit::Partial {
        errln!("`einmal dead-letters` shows what is left.");
    }
    exit
}

/// The line of progress, and notes above it.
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

    /// Once for as long as it holds.
    fn note(&mut self, note: String) {
        if note != self.last_note {
            self.clear();
            errln!("{note}");
            self.last_note = note;
        }
    }
}
