//! Follows redrives to their end, on standard error. They don't need this process.

use std::io::{self, Write};
use std::time::Duration;

use anyhow::{Result, bail};
use console::{Term, truncate_str};
use einmal::operator::{Redrive, RedriveCounts, RedriveState};
use einmal::{Clock, SystemClock};

use super::status::scope;
use crate::args::Global;
use crate::exit::Exit;
use crate::output::remark;
use crate::store::{self, Stay, Store};
use crate::table::is_smart;
use crate::text::{self, safe};

pub(super) const GOES_ON: &str = "Workers carry it out without this command. `einmal redrive status --wait` follows it, `einmal redrive stop` stops it.";

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// A worker that runs has seen a new redrive by then.
const SEEN_WITHIN: Duration = Duration::from_secs(3);
/// For so long the store can be away.
const PATIENCE: Duration = Duration::from_secs(600);
/// Where a line can't be drawn anew, there is one so often.
const LOG_EVERY: Duration = Duration::from_secs(5);

/// Keeps in `seen` how those with these `ids` stood last.
pub(super) async fn follow(
    global: &Global,
    store: &mut Store,
    ids: &[String],
    seen: &mut Vec<Redrive>,
) -> Result<Exit> {
    if ids.is_empty() {
        return Ok(Exit::Done);
    }
    let mut line = Line::default();
    let ended = tokio::select! {
        biased;
        Ok(()) = tokio::signal::ctrl_c() => None,
        ended = until_ended(global, store, ids, seen, &mut line) => Some(ended),
    };
    line.clear();
    if !matches!(ended, Some(Ok(()))) {
        remark!("The redrive goes on. {GOES_ON}");
    }
    ended.map_or(Ok(Exit::Left), |ended| ended.map(|()| verdict(seen)))
}

async fn until_ended(
    global: &Global,
    store: &mut Store,
    ids: &[String],
    seen: &mut Vec<Redrive>,
    line: &mut Line,
) -> Result<()> {
    let (mut answered, mut moved) = (SystemClock.monotonic(), SystemClock.monotonic());
    loop {
        let now = SystemClock.monotonic();
        match store.operator.redrives().await.map_err(anyhow::Error::from) {
            Ok(mut all) => {
                let running: Vec<_> = all
                    .iter()
                    .filter(|of| of.state == RedriveState::Running)
                    .map(|of| (of.queue.clone(), of.id.clone()))
                    .collect();
                all.retain(|redrive| ids.contains(&redrive.id));
                if all.len() < ids.len() {
                    bail!("the redrive is no longer in the store: see `einmal redrive status`");
                }
                (*seen, answered) = (all, now);
                let mut open = seen.iter().filter(|redrive| !redrive.state.has_ended()).peekable();
                if open.peek().is_none() {
                    return Ok(());
                }
                match open.find(|redrive| redrive.state != RedriveState::Running) {
                    Some(waiting) if now.saturating_sub(moved) > SEEN_WITHIN => {
                        line.note(match running.iter().find(|(queue, _)| *queue == waiting.queue) {
                            Some((_, earlier)) => format!("Waiting for the end of redrive {earlier}."),
                            None => format!(
                                "Waiting for a worker of \"{}\" on this store, in the mode Enforce.",
                                safe(scope(waiting))
                            ),
                        });
                    }
                    Some(_) => {}
                    None => (moved, line.noted) = (now, String::new()),
                }
                line.show(progress(seen), now);
            }
            Err(error) if Exit::of(&error) == Exit::Away && now.saturating_sub(answered) < PATIENCE => {
                line.note(format!("Waiting for the store: {}", text::error(&error)));
            }
            Err(error) => return Err(error),
        }
        if store.is_held() {
            // The worker that is needed could not start.
            line.clear();
            store.close().await?;
            *store = store::open(global, Stay::Long).await?;
            (answered, moved) = (SystemClock.monotonic(), SystemClock.monotonic());
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

fn progress(redrives: &[Redrive]) -> String {
    let sum = |of: fn(&RedriveCounts) -> u32| {
        redrives.iter().map(|redrive| u64::from(of(&redrive.counts))).sum::<u64>()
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
pub(super) fn verdict(redrives: &[Redrive]) -> Exit {
    let mut exit = Exit::Done;
    remark!("{}.", progress(redrives));
    for Redrive { id, state, counts, .. } in redrives {
        let left = text::letters(counts.left);
        match state {
            RedriveState::Halted => {
                remark!("Redrive {id} has halted: too many failed again. Not touched: {left}.")
            }
            RedriveState::Stopped => remark!("Redrive {id} was stopped. Not touched: {left}."),
            _ if counts.failed + counts.refused > 0 => {
                remark!("Redrive {id} has ended, but not all is done.")
            }
            _ => continue,
        }
        exit = Exit::Partly;
    }
    if exit == Exit::Partly {
        remark!("`einmal dead-letters` shows what is left.");
    }
    exit
}

/// The line of progress, and notes above it.
#[derive(Default)]
struct Line {
    shown: String,
    at: Option<Duration>,
    noted: String,
}

impl Line {
    fn show(&mut self, progress: String, now: Duration) {
        if progress == self.shown {
            return;
        }
        if is_smart(&io::stderr()) {
            let width = usize::from(Term::stderr().size().1).saturating_sub(1);
            drop(write!(io::stderr(), "\r{}\x1b[K", truncate_str(&progress, width, "")));
        } else if self.at.is_none_or(|at| now.saturating_sub(at) >= LOG_EVERY) {
            remark!("{progress}");
        } else {
            return;
        }
        (self.shown, self.at) = (progress, Some(now));
    }

    fn clear(&mut self) {
        if is_smart(&io::stderr()) && !std::mem::take(&mut self.shown).is_empty() {
            drop(write!(io::stderr(), "\r\x1b[K"));
        }
    }

    /// Once for as long as it holds.
    fn note(&mut self, note: String) {
        if note != self.noted {
            self.clear();
            remark!("{note}");
            self.noted = note;
        }
    }
}
