//! Test binaries: which there are, and running them beside each other. Many of them wait, for a broker, a
//! death or the end of a lease, while `cargo test` runs one after the other.

use std::fs::File;
use std::io::{Read, Seek, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process_group};
use serde::Deserialize;

use crate::command::capture;
use crate::services::interrupt;

/// So many at once, and so many tests of each.
const AT_ONCE: usize = 3;
const THREADS: &str = "4";
/// These take longest, and begin first.
const LONG: &[&str] =
    &["amqp_faults", "amqp", "kafka", "power_loss", "chaos", "shared_store", "kill", "kafka_members"];
/// A binary that takes longer hangs: it is ended, and what it wrote is shown.
const MOST: Duration = Duration::from_secs(20 * 60);
const LOOK: Duration = Duration::from_millis(50);

/// A built test binary.
#[derive(Debug)]
pub(crate) struct Binary {
    target: String,
    program: PathBuf,
    /// Of its package: tests begin there, as with `cargo test`.
    folder: PathBuf,
}

/// What cargo says of each thing that it has built. It says more.
#[derive(Deserialize)]
struct Message {
    reason: String,
    manifest_path: Option<PathBuf>,
    target: Option<Target>,
    profile: Option<Profile>,
    executable: Option<PathBuf>,
}

#[derive(Deserialize)]
struct Target {
    name: String,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

/// Builds what `cargo test …` would run, and runs nothing.
pub(crate) fn build(command: &mut Command) -> Result<Vec<Binary>> {
    let said = capture(command.args(["--no-run", "--message-format=json-render-diagnostics"]))?;
    let mut binaries = Vec::new();
    for line in said.lines().filter(|line| line.starts_with('{')) {
        let message: Message = serde_json::from_str(line).context("what cargo said")?;
        binaries.extend(binary(message));
    }
    binaries.sort_by_key(|binary| LONG.iter().position(|long| *long == binary.target).unwrap_or(LONG.len()));
    Ok(binaries)
}

fn binary(message: Message) -> Option<Binary> {
    let is_test = message.reason == "compiler-artifact" && message.profile?.test;
    let folder = message.manifest_path?.parent()?.to_path_buf();
    is_test.then_some(Binary { target: message.target?.name, program: message.executable?, folder })
}

/// Runs test binaries beside each other, while others are still built.
pub(crate) struct Pool {
    waiting: Mutex<Receiver<Binary>>,
    failed: Mutex<Vec<String>>,
}

impl Pool {
    /// Runs what `feed` sends, each with what `with` adds to its command, until all has ended.
    ///
    /// # Errors
    /// That of `feed`, or the names of those that failed.
    pub(crate) fn run(
        feed: impl FnOnce(&Sender<Binary>) -> Result<()>,
        with: impl Fn(&mut Command) + Sync,
    ) -> Result<()> {
        let (sender, receiver) = mpsc::channel();
        let pool = Self { waiting: Mutex::new(receiver), failed: Mutex::default() };
        let fed = thread::scope(|scope| {
            for _ in 0..AT_ONCE {
                scope.spawn(|| pool.work(&with));
            }
            let fed = feed(&sender);
            drop(sender);
            fed
        });
        interrupt::check()?;
        let failed = pool.failed.into_inner().unwrap_or_else(PoisonError::into_inner);
        if !failed.is_empty() {
            bail!("tests failed: {}", failed.join("; "));
        }
        fed
    }

    fn work(&self, with: &impl Fn(&mut Command)) {
        loop {
            // Whoever waits for the next one holds the lock; the others wait for him.
            let next = self.waiting.lock().unwrap_or_else(PoisonError::into_inner).recv();
            let Ok(binary) = next else { return };
            if interrupt::raised() {
                return;
            }
            if let Err(error) = one(&binary, with) {
                let said = format!("{}: {error:#}", binary.target);
                self.failed.lock().unwrap_or_else(PoisonError::into_inner).push(said);
            }
        }
    }
}

/// Runs it to its end, and then shows in one piece what it wrote.
#[expect(clippy::disallowed_methods, reason = "what a test advances is the tests' own clock")]
fn one(binary: &Binary, with: &impl Fn(&mut Command)) -> Result<()> {
    let mut output = tempfile::tempfile()?;
    let mut command = Command::new(&binary.program);
    command.env("RUST_TEST_THREADS", THREADS);
    with(&mut command);
    command.current_dir(&binary.folder).env("CARGO_MANIFEST_DIR", &binary.folder);
    command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output.try_clone()?);
    // What it starts ends with it, also when it hangs.
    let mut child = command.process_group(0).spawn().with_context(|| binary.program.display().to_string())?;
    let began = Instant::now();
    let status = end(&mut child, began)?;
    show(binary, &mut output, began.elapsed())?;
    match status {
        None => bail!("it hung, and was ended"),
        Some(status) if !status.success() => bail!("{status}"),
        Some(_) => Ok(()),
    }
}

/// `None` when it had to be ended.
fn end(child: &mut Child, began: Instant) -> Result<Option<ExitStatus>> {
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        if interrupt::raised() || began.elapsed() > MOST {
            kill_process_group(Pid::from_child(child), Signal::KILL)?;
            child.wait()?;
            return Ok(None);
        }
        thread::sleep(LOOK);
    }
}

fn show(binary: &Binary, output: &mut File, took: Duration) -> Result<()> {
    let mut text = Vec::new();
    output.rewind()?;
    output.read_to_end(&mut text)?;
    let mut out = std::io::stdout().lock();
    let folder = binary.folder.file_name().map(Path::new).unwrap_or(&binary.folder).display();
    writeln!(out, "\n     Running {} of {folder}, {} s", binary.target, took.as_secs())?;
    out.write_all(&text)?;
    Ok(())
}
