//! The process that is measured. It prints a sample for each line on its standard input, and ends with that input.

use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use einmal::Stats;
use einmal_bench::{now, process};
use serde::{Deserialize, Serialize};

use crate::{Subject, latency, worker};

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Task {
    pub(crate) subject: Subject,
    pub(crate) dir: PathBuf,
    /// The server's URL. It is empty for an embedded store.
    pub(crate) address: String,
    pub(crate) retention: Duration,
    pub(crate) rate: Option<u32>,
    pub(crate) unordered: bool,
}

/// Counters since the start, and current sizes.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Sample {
    pub(crate) seconds: f64,
    pub(crate) settled: u64,
    pub(crate) latencies: Vec<u64>,
    pub(crate) cpu_seconds: f64,
    pub(crate) written_bytes: u64,
    pub(crate) stored: u64,
    /// The messages that were settled within the last retention.
    pub(crate) unexpired: u64,
    pub(crate) disk_bytes: u64,
    pub(crate) resident_kib: u64,
    pub(crate) peak_kib: u64,
    pub(crate) server_kib: u64,
}

/// The parent's handle. Dropping it kills the process with SIGKILL.
pub(crate) struct Child {
    process: std::process::Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Child {
    pub(crate) fn start(task: &Task) -> Result<Self> {
        // Unlike the program's path, this one stays valid if the program is rebuilt during a long run.
        let mut command = Command::new("/proc/self/exe");
        command.arg("--child").arg(serde_json::to_string(task)?);
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("starting the measured process, which needs Linux")?;
        let (input, output) =
            process.stdin.take().zip(process.stdout.take()).context("the child has no pipes")?;
        Ok(Self { process, input, output: BufReader::new(output) })
    }

    pub(crate) fn sample(&mut self) -> Result<Sample> {
        let mut line = String::new();
        if writeln!(self.input).is_err() || self.output.read_line(&mut line)? == 0 {
            bail!("the measured process ended with {}", self.process.wait()?);
        }
        Ok(serde_json::from_str(&line)?)
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        let _ = (self.process.kill(), self.process.wait());
    }
}

pub(crate) fn serve(task: &Task) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let store = runtime.block_on(worker::start(task))?;
    print_samples(|| Ok(runtime.block_on(store.stats())?))
}

/// Ends the process, because its load has ended, which should run until it is killed.
pub(crate) fn exit_early(result: impl std::fmt::Debug) {
    eprintln!("the load ended early: {result:?}");
    std::process::exit(1);
}

fn print_samples(stats: impl Fn() -> Result<Stats>) -> Result<()> {
    let began = now();
    for request in std::io::stdin().lines() {
        request?;
        let (stats, latencies) = (stats()?, latency::counts());
        let sample = Sample {
            seconds: began.elapsed().as_secs_f64(),
            settled: latencies.iter().sum(),
            latencies,
            cpu_seconds: process::cpu_seconds(),
            written_bytes: process::written_bytes().unwrap_or(0),
            stored: stats.keys,
            disk_bytes: stats.bytes_on_disk.unwrap_or(0),
            resident_kib: process::resident_kib().unwrap_or(0),
            peak_kib: process::peak_kib().unwrap_or(0),
            ..Sample::default()
        };
        println!("{}", serde_json::to_string(&sample)?);
    }
    Ok(())
}
