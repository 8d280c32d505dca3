//! Shows the progress of redrives on standard error until they end. The redrives continue if this process exits.

use std::time::Duration;

use anyhow::{Result, bail};
use einmal::__private::explain_redrive_wait;
use einmal::operator::{Pause, Redrive, RedriveCounts, RedriveState};
use einmal::{Clock, SystemClock};

use crate::args::GlobalArgs;
use crate::exit::Exit;
use crate::output::errln;
use crate::store::{self, OpenMode, Store};
use crate::text::{self, sanitize};
use crate::{pause, progress};

pub(crate) const DETACHED_HINT: &str = "Workers execute it in the background. Follow it with `einmal redrive \
    status --wait`, or stop it with `einmal redrive stop`.";

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time within which a running worker picks up a new redrive. After it, the command explains the wait.
const PICKUP_TIME: Duration = Duration::from_secs(3);
/// How long a running redrive may go without an outcome before the command explains the wait.
const OUTCOME_TIME: Duration = Duration::from_secs(3);
/// How long the store may be unavailable before the command stops following.
const STORE_OUTAGE_TIMEOUT: Duration = Duration::from_secs(600);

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
    let ended = tokio::select! {
        biased;
        Ok(()) = tokio::signal::ctrl_c() => None,
        ended = until_ended(global, store, ids, latest) => Some(ended),
    };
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
) -> Result<()> {
    let mut last_response = SystemClock.monotonic();
    let mut last_running = SystemClock.monotonic();
    let mut last_outcome = SystemClock.monotonic();
    let mut note = Note::default();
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
                if count_ended(&all) != count_ended(latest) {
                    last_outcome = now;
                }
                (*latest, last_response) = (all, now);
                let mut open = latest.iter().filter(|redrive| !redrive.state.has_ended()).peekable();
                if open.peek().is_none() {
                    return Ok(());
                }
                // An outage is reported by the next poll.
                let mut pauses = store.operator.pauses().await.unwrap_or_default();
                pauses.retain(|pause| open.clone().any(|redrive| pause.holds_queue(&redrive.queue)));
                match open.find(|redrive| redrive.state != RedriveState::Running) {
                    _ if !pauses.is_empty() => {
                        last_running = now;
                        note.print(pauses.iter().map(describe_pause).collect::<Vec<_>>().join("\n"));
                    }
                    Some(waiting) if now.saturating_sub(last_running) > PICKUP_TIME => {
                        note.print(match running.iter().find(|(queue, _)| *queue == waiting.queue) {
                            Some((_, earlier)) => format!(
                                "Waiting for redrive {earlier}, which gives way when it has nothing left to start. To end \
                                 it sooner, run `einmal redrive stop {earlier}`."
                            ),
                            None => format!(
                                "Waiting for a worker with the scope \"{}\" that uses this store in Enforce mode.",
                                sanitize(text::queue_scope(&waiting.queue))
                            ),
                        });
                    }
                    Some(_) => {}
                    None => {
                        last_running = now;
                        let is_stalled = now.saturating_sub(last_outcome) > OUTCOME_TIME;
                        match latest.iter().find_map(explain_redrive_wait) {
                            Some(explanation) if is_stalled => note.print(explanation.to_owned()),
                            _ => note = Note::default(),
                        }
                    }
                }
                progress::update(describe_counts(latest));
            }
            Err(error)
                if Exit::for_error(&error) == Exit::Unavailable
                    && now.saturating_sub(last_response) < STORE_OUTAGE_TIMEOUT =>
            {
                note.print(format!("Waiting for the store: {}", text::error_chain(&error)));
            }
            Err(error) => return Err(error),
        }
        if store.holds_files() {
            // No worker can start while this process has the store open, so close it and wait for a worker's socket.
            store.close().await?;
            *store = store::open(global, OpenMode::LongRunning).await?;
            (last_response, last_running) = (SystemClock.monotonic(), SystemClock.monotonic());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(super) fn describe_pause(pause: &Pause) -> String {
    format!(
        "\"{}\" is paused, so the redrive waits for `{}`.",
        sanitize(pause.scope.as_str()),
        pause::resume_command(&pause.scope)
    )
}

/// Returns how many dead letters have a result.
fn count_ended(redrives: &[Redrive]) -> u64 {
    let ended = |Redrive { total, counts, .. }: &Redrive| {
        (*total as u64).saturating_sub(u64::from(counts.left + counts.under_way))
    };
    redrives.iter().map(ended).sum()
}

fn describe_counts(redrives: &[Redrive]) -> String {
    let sum = |count: fn(&RedriveCounts) -> u32| {
        redrives.iter().map(|redrive| u64::from(count(&redrive.counts))).sum::<u64>()
    };
    let total: u64 = redrives.iter().map(|redrive| redrive.total as u64).sum();
    let ended = count_ended(redrives);
    let others = [
        (sum(|counts| counts.answered), "already completed"),
        (sum(|counts| counts.failed), "failed again"),
        (sum(|counts| counts.refused), "skipped"),
        (sum(|counts| counts.gone), "handled elsewhere"),
        (sum(|counts| counts.under_way), "in flight"),
    ];
    let others: String = others
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, label)| format!(", {count} {label}"))
        .collect();
    format!("{ended} of {total}: {} succeeded{others}", sum(|counts| counts.done))
}

/// Prints the results of redrives that have ended, and returns the exit code for them.
pub(super) fn report_results(redrives: &[Redrive]) -> Exit {
    let mut exit = Exit::Success;
    errln!("{}.", describe_counts(redrives));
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
                errln!("Redrive {id} has ended, but some messages failed again or were skipped.")
            }
            _ if counts.under_way > 0 => errln!(
                "Redrive {id} has started all its messages, but some have no outcome yet. They continue to run, and \
                 become dead letters again if they fail."
            ),
            _ => continue,
        }
        exit = Exit::Partial;
    }
    if exit == Exit::Partial {
        errln!("Run `einmal dead-letters` to see the remaining dead letters.");
    }
    exit
}

/// The last explanation that was printed above the progress line.
#[derive(Default)]
struct Note(String);

impl Note {
    /// Prints `note` unless it is the same as the previous note.
    fn print(&mut self, note: String) {
        if note != self.0 {
            errln!("{note}");
            self.0 = note;
        }
    }
}
