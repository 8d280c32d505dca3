//! The crash-loop test: one poison message crashes each worker process, until the message is dead-lettered.

use std::collections::HashSet;
use std::fs::File;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, ExitStatus};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use einmal::claim::{Counters, Phase};
use einmal::{Clock, FailReason, SystemClock};

use crate::kafka::WAIT_TIMEOUT;
use crate::kill_test::KillTest;
use crate::poison::{CONCURRENT_HANDLERS, CrashKind, EXPECTED_CRASHES};
use crate::worker_files::lines;

/// The ID of the poison message. It has duplicates, both on its own partition and on another.
pub const POISON: &str = "m12";

const SIGABRT: i32 = 6;

/// A crash-loop test with one kind of crash.
#[derive(Debug)]
pub struct CrashLoop<'a> {
    kill_test: &'a KillTest,
    crash: CrashKind,
    interrupted: usize,
}

impl<'a> CrashLoop<'a> {
    /// Makes one of the messages a poison message, and slows the handlers down so that several run concurrently.
    ///
    /// # Errors
    /// If the control files can't be written.
    pub fn begin(kill_test: &'a KillTest, crash: CrashKind) -> Result<Self> {
        std::fs::write(kill_test.dir.poison(), format!("{POISON} {crash:?}"))?;
        std::fs::write(kill_test.dir.pause(), "10")?;
        Ok(Self { kill_test, crash, interrupted: 0 })
    }

    /// Runs one worker after another, as many as the poison message is allowed to crash.
    ///
    /// # Errors
    /// If a worker does not crash, or crashes for another reason.
    pub fn die(&mut self) -> Result<()> {
        for crash in 1..=EXPECTED_CRASHES {
            let stderr = self.kill_test.dir.0.join("stderr.log");
            let mut child = self.kill_test.spawn_with_log(None, Some(("off", File::create(&stderr)?)))?;
            // Keep standard input open, because the worker shuts down when it is closed.
            let _stdin = child.stdin.take();
            let status =
                wait_for_exit(&mut child).with_context(|| format!("crash {crash} of {:?}", self.crash))?;
            let stderr = std::fs::read_to_string(stderr)?;
            ensure!(status.signal() == Some(SIGABRT), "crash {crash}: {status}: {stderr}");
            ensure!(stderr.contains(self.crash.stderr_marker()), "crash {crash}: {stderr}");
            self.interrupted += self.kill_test.after(child.id())?;
        }
        Ok(())
    }

    /// Checks the state after a final worker has processed everything.
    ///
    /// The poison message must have started exactly [`EXPECTED_CRASHES`] times, first concurrently with other
    /// handlers and then in isolation, and must have failed as a crash loop. Every other message must have been
    /// processed once, with no failure or crash counted against it.
    ///
    /// # Errors
    /// If a check fails.
    pub async fn check(&self) -> Result<()> {
        let starts = self.kill_test.dir.read_starts()?;
        let poison_starts: Vec<_> = starts.iter().filter(|start| start.id == POISON).collect();
        let processes: HashSet<_> = poison_starts.iter().map(|start| start.pid).collect();
        ensure!(
            (poison_starts.len(), processes.len()) == (EXPECTED_CRASHES, EXPECTED_CRASHES),
            "starts of the poison message: {poison_starts:?}"
        );
        let crashes = lines(&self.kill_test.dir.crashes())?;
        ensure!(crashes.len() == EXPECTED_CRASHES, "{crashes:?}");
        for (crash, line) in (1..).zip(&crashes) {
            let mut fields = line.split(' ').skip(1).map(str::parse::<usize>);
            let (Some(Ok(attempt)), Some(Ok(others))) = (fields.next(), fields.next()) else {
                bail!("incomplete log line: {line}")
            };
            ensure!(attempt == crash, "attempt {attempt} at crash {crash}");
            let as_expected = if crash <= 2 { others >= CONCURRENT_HANDLERS } else { others == 0 };
            ensure!(as_expected, "{others} other handlers ran at crash {crash}");
        }
        for (id, record) in self.kill_test.records().await? {
            if id == POISON {
                let dead_lettered =
                    matches!(&record.phase, Phase::Failed(failed) if failed.reason == FailReason::CrashLoop);
                ensure!(dead_lettered, "the poison message: {}", record.phase_name());
                // Every crash is an interruption, but only the five in isolation count as crashes.
                let expected = Counters { failures: 0, interruptions: 7, crashes: 5 };
                ensure!(record.counters == expected, "the poison message: {:?}", record.counters);
                continue;
            }
            ensure!(matches!(record.phase, Phase::Completed(_)), "{id}: {}", record.phase_name());
            let Counters { failures, crashes, .. } = record.counters;
            ensure!(
                (failures, crashes) == (0, 0),
                "{id} has failures or crashes counted: {:?}",
                record.counters
            );
        }
        self.kill_test.all_done_once_except(&[POISON], self.interrupted)
    }
}

/// Waits until a worker exits.
///
/// # Errors
/// If the worker does not exit in time. It is then killed.
pub fn wait_for_exit(child: &mut Child) -> Result<ExitStatus> {
    let started = SystemClock.monotonic();
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        if SystemClock.monotonic() - started > WAIT_TIMEOUT {
            child.kill()?;
            bail!("the worker did not exit");
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}
