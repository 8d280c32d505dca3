//! Measures the cost of the `Idempotency-Key` layer, by running the same axum handler with and without the layer.
//!
//! - Each measurement starts a server with a new store in a child process. The clients run in this process, on one
//!   thread. Both share the machine's cores, so a rate reflects their combined cost. The server's CPU time is shown
//!   separately.
//! - The server configurations ("subjects") alternate, and are compared within each round.
//! - The benchmark fails unless every response is the expected one, and the handler ran once for each key.

mod clients;
mod server;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use clients::{Clients, Keys, LoadResult};
use einmal_bench::{figures, format_spread, micros_per_message, rate};
use server::{ServerStats, Subject};

/// The allocator for all subjects, including the bare handler.
#[cfg(feature = "http")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Debug, Parser)]
#[command(
    about = "Measures an axum handler behind the Idempotency-Key layer, compared with the bare handler"
)]
struct Args {
    /// The duration of each measurement in seconds, after a warm-up of 250 ms.
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// The number of rounds over which medians and ranges are taken.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// The numbers of concurrent connections.
    #[arg(long, value_delimiter = ',', default_value = "1,64")]
    connections: Vec<usize>,
    /// The servers to measure.
    #[arg(long, value_delimiter = ',', default_value = "bare,memory,sled,fjall")]
    subjects: Vec<Subject>,
    /// The kinds of keys to send.
    #[arg(long, value_delimiter = ',', default_value = "fresh,known")]
    keys: Vec<KeyKind>,
    /// The directory for the stores. It must be on a real disk.
    #[arg(long, default_value_os_t = einmal_bench::scratch_dir())]
    dir: PathBuf,
    /// Run the server for this subject. The benchmark passes this to its child processes.
    #[arg(long, hide = true)]
    serve: Option<Subject>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum KeyKind {
    /// Every request has a new key.
    Fresh,
    /// Every request is a duplicate, whose stored response is replayed.
    Known,
}

/// The number of distinct keys among the duplicates.
const KNOWN_KEYS: u64 = 10_000;
const WARM_UP: Duration = Duration::from_millis(250);

struct Measurement {
    rate: f64,
    p50_us: f64,
    p99_us: f64,
    /// The server's CPU time per request.
    cpu_us: f64,
}

fn main() -> Result<()> {
    let args = Args::parse();
    if let Some(subject) = args.serve {
        return tokio::runtime::Runtime::new()?.block_on(server::serve(subject, &args.dir));
    }
    std::fs::create_dir_all(&args.dir)?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(compare_subjects(&args))
}

/// Runs all rounds, and prints the table.
async fn compare_subjects(args: &Args) -> Result<()> {
    let mut results: BTreeMap<_, Vec<Measurement>> = BTreeMap::new();
    let mut subjects = args.subjects.clone();
    for round in 0..args.rounds {
        for &connections in &args.connections {
            for &kind in &args.keys {
                for &subject in &subjects {
                    let name =
                        format!("round {round}, {connections} connections, {kind:?} keys, {subject:?}");
                    let measurement =
                        measure(args, subject, connections, kind).await.context(name.clone())?;
                    eprintln!("{name}: {:.0}/s, p99 {:.0} µs", measurement.rate, measurement.p99_us);
                    figures::record(&format!("http {subject:?}"), measurement.rate)?;
                    results.entry((connections, kind, subject)).or_default().push(measurement);
                }
            }
        }
        // Reverse the order, so that no subject always runs first.
        subjects.reverse();
    }
    println!(
        "| connections | keys | server | requests per second | ÷ bare | p50, µs | p99, µs | server's µs of CPU |\n\
         |---|---|---|---|---|---|---|---|"
    );
    for (&(connections, kind, subject), rounds) in &results {
        let bare = results.get(&(connections, kind, Subject::Bare)).into_iter().flatten();
        println!(
            "| {connections} | {kind:?} | {subject:?} | {} | {} | {} | {} | {} |",
            format_spread(rounds.iter().map(|round| round.rate), 0),
            format_spread(rounds.iter().zip(bare).map(|(round, bare)| round.rate / bare.rate), 2),
            format_spread(rounds.iter().map(|round| round.p50_us), 0),
            format_spread(rounds.iter().map(|round| round.p99_us), 0),
            format_spread(rounds.iter().map(|round| round.cpu_us), 1),
        );
    }
    Ok(())
}

async fn measure(args: &Args, subject: Subject, connections: usize, kind: KeyKind) -> Result<Measurement> {
    let dir = tempfile::tempdir_in(&args.dir)?;
    let (_server, address) = ServerProcess::start(subject, dir.path())?;
    let stats = async || {
        let body = clients::get(address, "/stats").await?;
        serde_json::from_slice::<ServerStats>(&body).context("the server's statistics are invalid")
    };
    let mut clients = Clients::connect(address, connections).await?;
    let is_bare = subject == Subject::Bare;
    let (keys, mut sent) = match kind {
        KeyKind::Fresh => (Keys::fresh(u64::MAX), 0),
        KeyKind::Known => {
            // Store the keys over many connections. A single connection would take longer than the measurement.
            let mut loaders = Clients::connect(address, 64).await?;
            let loaded = loaders.run(&Keys::fresh(KNOWN_KEYS), Duration::MAX).await?;
            (Keys::known(KNOWN_KEYS, !is_bare), loaded.responses)
        }
    };
    sent += clients.run(&keys, WARM_UP).await?.responses;
    let before = stats().await?;
    let LoadResult { responses, seconds, p50_us, p99_us } =
        clients.run(&keys, Duration::from_secs_f64(args.seconds)).await?;
    let after = stats().await?;
    sent += responses;
    let unique = if kind == KeyKind::Known { KNOWN_KEYS } else { sent };
    ensure!(
        (after.handled, after.unique) == (if is_bare { sent } else { unique }, unique),
        "{sent} requests with {unique} keys were sent, but the handler ran {} times for {} keys",
        after.handled,
        after.unique
    );
    let cpu_us = micros_per_message(responses, after.cpu_seconds - before.cpu_seconds);
    Ok(Measurement { rate: rate(responses, seconds), p50_us, p99_us, cpu_us })
}

/// The server's process, which is killed on drop.
struct ServerProcess(Child);

impl ServerProcess {
    /// Starts the server, and reads its address from its standard output.
    fn start(subject: Subject, dir: &Path) -> Result<(Self, SocketAddr)> {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .arg("--serve")
            .arg(subject.to_possible_value().context("the subject has no name")?.get_name());
        let mut server = Self(command.arg("--dir").arg(dir).stdout(Stdio::piped()).spawn()?);
        let mut line = String::new();
        if let Some(stdout) = server.0.stdout.take() {
            BufReader::new(stdout).read_line(&mut line)?;
        }
        Ok((server, line.trim().parse().context("the server did not start")?))
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
