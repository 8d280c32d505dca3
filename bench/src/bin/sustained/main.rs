//! Measures a worker while its store grows, and then while IDs expire as fast as they arrive.
//!
//! IDs are random UUIDs, messages have 100 bytes, the handler is empty, and there is no broker. Each subject runs in a
//! child process, so that its memory is its own, and so that it can be killed under load.

mod child;
mod latency;
mod report;
mod server;
mod worker;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum, value_parser};
use einmal_bench::{now, process, scratch_dir};

use crate::child::{Child, Task};
use crate::report::{Reopened, Run};
use crate::server::Server;

#[derive(Debug, Parser)]
#[command(about = "Measures a worker while its store grows, and while IDs expire")]
struct Args {
    /// The retention in seconds.
    #[arg(long, default_value_t = 30, value_parser = value_parser!(u32).range(1..))]
    retention: u32,
    /// Chooses the retention so that the store holds about this many IDs, from `--rate` or from a short trial run.
    #[arg(long, conflicts_with = "retention")]
    ids: Option<u64>,
    /// The length of a run, in retentions. It may have a fraction. Expiry begins after the first.
    #[arg(long, default_value_t = 4.0)]
    retentions: f64,
    /// The messages per second. The default is as many as the worker accepts.
    #[arg(long, value_parser = value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Runs 64 handlers without any order, instead of six partitions in order.
    #[arg(long)]
    unordered: bool,
    /// The directory below which the stores are created.
    #[arg(long, default_value_os_t = scratch_dir())]
    dir: PathBuf,
    /// Leaves the files of an embedded store in place afterwards.
    #[arg(long)]
    keep: bool,
    /// What to measure.
    #[arg(default_values = ["fjall", "sled", "postgres", "redis"])]
    subjects: Vec<Subject>,
    #[arg(long, hide = true)]
    child: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize, serde::Deserialize)]
enum Subject {
    Fjall,
    Sled,
    Postgres,
    Redis,
}

/// The retention of the trial run of `--ids`, in seconds.
const TRIAL_RETENTION: u32 = 10;
const REOPEN_TIMEOUT: Duration = Duration::from_secs(1800);

fn main() -> Result<()> {
    let args = Args::parse();
    if let Some(task) = &args.child {
        return child::serve(&serde_json::from_str(task)?);
    }
    ensure!(args.retentions > 0.0, "--retentions must be above 0");
    std::fs::create_dir_all(&args.dir).with_context(|| args.dir.display().to_string())?;
    let mut runs = Vec::new();
    for &subject in &args.subjects {
        let run =
            retention(&args, subject).and_then(|seconds| measure(&args, subject, seconds, args.retentions));
        let run = run.with_context(|| format!("measuring {subject:?}"))?;
        report::print_table(std::slice::from_ref(&run));
        runs.push(run);
    }
    if runs.len() > 1 {
        report::print_table(&runs);
    }
    println!("\n{}", report::LEGEND);
    Ok(())
}

/// Returns the retention in seconds. A record's expiry is stored with it, so it must be known before the store fills.
fn retention(args: &Args, subject: Subject) -> Result<u32> {
    let Some(ids) = args.ids else { return Ok(args.retention) };
    let rate = match args.rate {
        Some(rate) => f64::from(rate),
        None => {
            println!("\nA trial run finds the retention for {ids} IDs.");
            measure(args, subject, TRIAL_RETENTION, 2.0)?.steady().map_or(0.0, |window| window.rate())
        }
    };
    let retention =
        Duration::try_from_secs_f64((ids as f64 / rate).ceil()).context("the trial run stalled")?;
    Ok(u32::try_from(retention.as_secs().max(1))?)
}

fn measure(args: &Args, subject: Subject, retention: u32, retentions: f64) -> Result<Run> {
    let dir =
        tempfile::Builder::new().prefix("sustained-").disable_cleanup(args.keep).tempdir_in(&args.dir)?;
    let mut server = Server::start(subject, &args.dir, dir.path())?;
    let task = Task {
        subject,
        dir: dir.path().to_owned(),
        address: server.as_ref().map(Server::address).unwrap_or_default(),
        retention: Duration::from_secs(retention.into()),
        rate: args.rate,
        unordered: args.unordered,
    };
    println!(
        "\n{subject:?}, with a retention of {retention} s, in {}\n{}",
        dir.path().display(),
        report::HEADING
    );
    let steps_per_retention = retention.div_ceil(20).max(5);
    let mut run = Run::new(subject, retention, steps_per_retention as usize);
    let mut child = Child::start(&task)?;
    run.push(sample(&mut child, server.as_ref(), dir.path())?);
    let (began, steps) = (now(), (retentions * f64::from(steps_per_retention)).ceil());
    for step in (1..u32::MAX).take_while(|step| f64::from(*step) <= steps) {
        std::thread::sleep((task.retention * step / steps_per_retention).saturating_sub(began.elapsed()));
        run.push(sample(&mut child, server.as_ref(), dir.path())?);
    }
    drop(child);
    run.reopened = Some(reopen(&task, server.as_mut())?);
    Ok(run)
}

fn sample(child: &mut Child, server: Option<&Server>, dir: &Path) -> Result<child::Sample> {
    let mut sample = child.sample()?;
    // The size of PostgreSQL's directory would mostly show its write-ahead log, so its own figure stays.
    if !matches!(server, Some(Server::Postgres(_))) {
        sample.disk_bytes = process::disk_bytes(dir);
    }
    if let Some(server) = server {
        let pid = server.pid()?;
        sample.cpu_seconds += process::family_cpu_seconds(pid);
        sample.server_kib = process::family_kib(pid);
    }
    Ok(sample)
}

/// Kills the server too, and measures the time until a new worker has acknowledged its first message.
fn reopen(task: &Task, server: Option<&mut Server>) -> Result<Reopened> {
    let began = now();
    server.map(Server::crash_and_restart).transpose()?;
    let mut child = Child::start(task)?;
    loop {
        let sample = child.sample()?;
        if sample.settled > 0 {
            return Ok(Reopened { seconds: began.elapsed().as_secs_f64(), peak_kib: sample.peak_kib });
        }
        ensure!(began.elapsed() < REOPEN_TIMEOUT, "the reopened store accepts no message");
        std::thread::sleep(Duration::from_millis(10));
    }
}
