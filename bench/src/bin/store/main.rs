//! Stores beside each other, without a broker: Einmal's, the disk below them, engines used by hand, and peers.
//!
//! - A cell is a subject, a way to use it, and what it is given. It runs in a process and a folder of its own, and
//!   ends at its time or its count. The cells take turns, and every other round goes backwards.
//! - What is measured is a consumer's path: claim, a handler that does nothing, complete durably, settle. Time and
//!   CPU count from before the first message until the last one is answered.
//! - A cell counts only if the handler ran once for each operation that was asked for, and every message was
//!   answered. Any other is void, and said to be.
//! - All that is reported comes from the raw file, line by line as it was measured. `--resume` goes on with one.

mod bare;
mod cell;
mod hand;
#[cfg(feature = "idempotent")]
mod idempotent_peer;
mod load;
mod meter;
#[cfg(feature = "mq-bridge")]
mod mq;
mod ours;
mod plan;
mod raw;
mod report;
mod results;
mod rounds;
mod run;
mod targets;

use std::path::PathBuf;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Result;
use clap::Parser;
use einmal_bench::machine::Machine;

use cell::Subject;
use plan::{Extent, Plan};
use raw::{Raw, Run};

/// Measures stores beside each other.
#[derive(Debug, Parser)]
struct Args {
    /// What the targets need, shorter: at most ten minutes on two cores.
    #[arg(long, conflicts_with = "grid")]
    quick: bool,
    /// What the targets need: at most a quarter of an hour.
    #[arg(long, conflicts_with_all = ["quick", "grid"])]
    targets: bool,
    /// Over one and ten million live keys, which take long to make. The report is written beside the raw results.
    #[arg(long, conflicts_with_all = ["quick", "targets", "grid"])]
    growth: bool,
    /// Every combination of ids, sizes, numbers in flight and subjects: hours.
    #[arg(long)]
    grid: bool,
    /// These subjects only, between commas.
    #[arg(long, value_delimiter = ',')]
    subjects: Vec<Subject>,
    /// Of the ids and the repeats; another one each time when not given.
    #[arg(long)]
    seed: Option<u64>,
    /// Goes on with the raw file of a run that was stopped. What it was told then holds.
    #[arg(long)]
    resume: Option<PathBuf>,
    /// Measures nothing more, and reports what the raw file has.
    #[arg(long, requires = "resume")]
    report: bool,
    /// Where the stores lie. It must be on a disk: on a RAM disk a sync means nothing.
    #[arg(long, default_value_os_t = einmal_bench::scratch())]
    dir: PathBuf,
    /// Where RESULTS.md and the folder `results` are written.
    #[arg(long, default_value_os_t = einmal_bench::home().join("../target/bench-results"))]
    out: PathBuf,
    /// One cell: what this program starts itself with.
    #[arg(long, hide = true)]
    job: Option<String>,
    #[arg(long, hide = true, requires = "job")]
    prepare: Option<PathBuf>,
}

fn main() -> Result<()> {
    let args = Args::parse();
    if let Some(job) = &args.job {
        return one(serde_json::from_str(job)?, args.prepare);
    }
    std::fs::create_dir_all(&args.dir)?;
    let results = args.out.join("results");
    std::fs::create_dir_all(&results)?;
    let path = match &args.resume {
        Some(path) => path.clone(),
        None => begin(&args, &results)?,
    };
    let mut raw = Raw::open(&path)?;
    if !args.report {
        eprintln!("raw results: {}; go on with --resume if this is stopped", path.display());
        rounds::run(&mut raw, &args.dir)?;
    }
    let report = report::Report::of(&raw, &path);
    std::fs::write(path.with_extension("json"), report.json()?)?;
    let markdown = match raw.run.plan.extent {
        Extent::Growth => path.with_extension("md"),
        _ => args.out.join("RESULTS.md"),
    };
    std::fs::write(markdown, report.markdown())?;
    print!("{}", report.verdicts());
    Ok(())
}

/// Runs one cell, or makes what it begins with, and says what came of it.
fn one(job: run::Job, prepare: Option<PathBuf>) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    // On a task: what runs on the thread that blocks here would be woken by another thread each time.
    let said = runtime.spawn(async move {
        anyhow::Ok(match prepare {
            Some(path) => serde_json::to_string(&run::prepare(&job, &path).await?)?,
            None => serde_json::to_string(&run::measure(&job).await?)?,
        })
    });
    println!("{}", runtime.block_on(said)??);
    Ok(())
}

#[allow(clippy::disallowed_methods, reason = "the date of a run")]
fn begin(args: &Args, results: &std::path::Path) -> Result<PathBuf> {
    let extent = match args {
        Args { quick: true, .. } => Extent::Quick,
        Args { targets: true, .. } => Extent::Targets,
        Args { growth: true, .. } => Extent::Growth,
        Args { grid: true, .. } => Extent::Grid,
        _ => Extent::Full,
    };
    let seed = args.seed.unwrap_or_else(rand::random);
    let git = Command::new("git").args(["describe", "--always", "--dirty"]).current_dir(&args.out).output();
    let commit = git.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
    let words = std::env::args().skip(1).collect::<Vec<_>>().join(" ");
    let run = Run {
        began: SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs(),
        command: format!("cargo xtask bench store {words}").trim().to_owned(),
        seed,
        commit: commit.unwrap_or_default(),
        machine: Machine::look(&args.dir)?,
        plan: Plan::new(extent, &args.subjects),
    };
    let kind = format!("{extent:?}").to_lowercase();
    let path = results.join(format!("{}-store-{kind}-{seed:x}.jsonl", report::date(run.began)));
    Raw::create(&path, run)?;
    Ok(path)
}
