//! A trial of which one message kills each worker, until it is given up: what has to be seen from outside.

use std::collections::HashSet;
use std::fs::File;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, ExitStatus};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use einmal::claim::{Counters, Phase};
use einmal::{Clock, FailReason, SystemClock};

use crate::kafka::PATIENCE;
use crate::poison::{CONCURRENT_HANDLERS, EXPECTED_CRASHES, Death};
use crate::trial::Trial;
use crate::witness::lines;

/// The poison: an original with copies, on its partition and on another.
pub const POISON: &str = "m12";

const SIGABRT: i32 = 6;

/// One trial of one death.
#[derive(Debug)]
pub struct CrashLoop<'a> {
    trial: &'a Trial,
    death: Death,
    interrupted: usize,
}

impl<'a> CrashLoop<'a> {
    /// Puts the poison among the trial's messages. Each handler takes some milliseconds, so that several run.
    ///
    /// # Errors
    /// When it can't be written down.
    pub fn begin(trial: &'a Trial, death: Death) -> Result<Self> {
        std::fs::write(trial.place.poison(), format!("{POISON} {death:?}"))?;
        std::fs::write(trial.place.pause(), "10")?;
        Ok(Self { trial, death, interrupted: 0 })
    }

    /// As many workers as the poison may kill, one after the other.
    ///
    /// # Errors
    /// When one of them lives on, or dies of something else.
    pub fn die(&mut self) -> Result<()> {
        for death in 1..=EXPECTED_CRASHES {
            let stderr = self.trial.place.0.join("said.log");
            let mut child = self.trial.spawn_telling(None, Some(("off", File::create(&stderr)?)))?;
            // Kept open: it would end with its standard input.
            let _stdin = child.stdin.take();
            let status = wait_for_exit(&mut child).with_context(|| format!("death {death} of {:?}", self.death))?;
            let stderr = std::fs::read_to_string(stderr)?;
            ensure!(status.signal() == Some(SIGABRT), "death {death}: {status}: {stderr}");
            ensure!(stderr.contains(self.death.stderr_marker()), "death {death}: {stderr}");
            self.interrupted += self.trial.after(child.id())?;
        }
        Ok(())
    }

    /// After the worker that survives: the poison has started so often and no more, in company and then alone,
    /// and is given up; its neighbours were processed once and are not charged.
    ///
    /// # Errors
    /// When that is not so.
    pub async fn check(&self) -> Result<()> {
        let starts = self.trial.place.read_starts()?;
        let poison_starts: Vec<_> = starts.iter().filter(|start| start.id == POISON).collect();
        let processes: HashSet<_> = poison_starts.iter().map(|start| start.pid).collect();
        ensure!((poison_starts.len(), processes.len()) == (EXPECTED_CRASHES, EXPECTED_CRASHES), "its starts: {poison_starts:?}");
        let deaths = lines(&self.trial.place.deaths())?;
        ensure!(deaths.len() == EXPECTED_CRASHES, "{deaths:?}");
        for (death, line) in (1..).zip(&deaths) {
            let mut fields = line.split(' ').skip(1).map(str::parse::<usize>);
            let (Some(Ok(attempt)), Some(Ok(others))) = (fields.next(), fields.next()) else {
                bail!("half a line: {line}")
            };
            ensure!(attempt == death, "attempt {attempt} at death {death}");
            let as_expected = if death <= 2 { others >= CONCURRENT_HANDLERS } else { others == 0 };
            ensure!(as_expected, "{others} others ran at death {death}");
        }
        for (id, record) in self.trial.records().await? {
            if id == POISON {
                let dead_lettered =
                    matches!(&record.phase, Phase::Failed(failed) if failed.reason == FailReason::CrashLoop);
                ensure!(dead_lettered, "the poison: {}", record.phase_name());
                let expected = Counters { failures: 0, interruptions: 7, crashes: 5 };
                ensure!(record.counters == expected, "the poison: {:?}", record.counters);
                continue;
            }
            ensure!(matches!(record.phase, Phase::Completed(_)), "{id}: {}", record.phase_name());
            let Counters { failures, crashes, .. } = record.counters;
            ensure!((failures, crashes) == (0, 0), "{id} is charged: {:?}", record.counters);
        }
        self.trial.all_done_once_except(&[POISON], self.interrupted)
    }
}

/// Waits until a worker ends by itself; kills it when it does not.
///
/// # Errors
/// See above.
pub fn wait_for_exit(child: &mut Child) -> Result<ExitStatus> {
    let started = SystemClock.monotonic();
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        if SystemClock.monotonic() - started > PATIENCE {
            child.kill()?;
            bail!("it lives on");
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}
