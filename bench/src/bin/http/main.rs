//! What the layer for `Idempotency-Key` costs: one axum handler, bare and behind it.
//!
//! - Each cell has a server in a process of its own, with a new store, and clients in this process, on one thread. Client
//!   and server share the machine's cores, so that a rate is what both cost together; the server's own CPU is told beside.
//! - The cells of a round take turns, and are compared within their round.
//! - `fresh`: every request has a new key. `known`: every request is a repeat, whose answer is the stored one.
//! - A cell counts only if every answer was the one that it had to be, and the handler ran once for each key. Any other is
//!   void, and said to be.
//! - With `--accepted` it measures another thing: a 202 beside a kept response.

mod accepted;
mod load;
mod million;
mod server;
mod table;

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use einmal_bench::machine::Machine;
use einmal_bench::{figures, rate};
use einmal_services::Service;
use load::{Clients, Keys, Told};
use server::{Done, Subject};
use table::{Line, Table};

/// For all cells, the bare one too.
#[cfg(feature = "http")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Debug, Parser)]
#[command(about = "What the layer for Idempotency-Key costs, beside the same axum handler bare")]
struct Args {
    /// Seconds that a cell is measured for. It runs for a quarter of a second before.
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Rounds; medians and ranges are over these.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// How many clients there are at once.
    #[arg(long, value_delimiter = ',', default_value = "1,64")]
    connections: Vec<usize>,
    /// What answers.
    #[arg(long, value_delimiter = ',', default_value = "bare,memory,sled,fjall,postgres")]
    subjects: Vec<Subject>,
    /// Which keys are sent.
    #[arg(long, value_delimiter = ',', default_value = "fresh,known")]
    keys: Vec<Kind>,
    /// So many distinct keys go through a layer first, in a process of its own, and must leave nothing. 0: none.
    #[arg(long, default_value_t = 1_000_000)]
    million: u64,
    /// Only the time to a 202, beside that to a kept response of the same subject, with fresh keys.
    #[arg(long)]
    accepted: bool,
    /// With `--accepted`: so many requests a second for both answers, and not as many as can be.
    #[arg(long, requires = "accepted", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Where the stores lie. It must be on a disk.
    #[arg(long, default_value_os_t = einmal_bench::scratch())]
    dir: PathBuf,
    /// Serves this subject only: what this program starts itself with.
    #[arg(long, hide = true)]
    serve: Option<Subject>,
    /// Only the distinct keys.
    #[arg(long, hide = true)]
    only_million: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Kind {
    Fresh,
    Known,
}

/// Keys that all repeats are of.
const KNOWN: u64 = 10_000;

const WARM_UP: Duration = Duration::from_millis(250);

fn main() -> Result<()> {
    let args = Args::parse();
    if let Some(subject) = args.serve {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
        return runtime.block_on(server::serve(subject, args.accepted, &args.dir));
    }
    if args.only_million {
        return million::run(args.million);
    }
    std::fs::create_dir_all(&args.dir)?;
    println!("{}\n", Machine::look(&args.dir)?.text());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if args.accepted {
        return runtime.block_on(accepted::measure(&args));
    }
    if args.million > 0 {
        let mut command = Command::new(std::env::current_exe()?);
        let status = command.arg("--only-million").args(["--million", &args.million.to_string()]).status()?;
        ensure!(status.success(), "the distinct keys left something behind: {status}");
    }
    runtime.block_on(measure(&args))
}

fn is_there(subject: &Subject) -> bool {
    subject.is_built() && (*subject != Subject::Postgres || Service::Postgres.address().is_some())
}

async fn measure(args: &Args) -> Result<()> {
    let mut table = Table::default();
    let (subjects, missing): (Vec<_>, Vec<_>) = args.subjects.iter().copied().partition(is_there);
    for round in 0..args.rounds {
        for connections in &args.connections {
            for kind in &args.keys {
                // What comes first in one round comes last in the next.
                let mut subjects = subjects.clone();
                if round % 2 == 1 {
                    subjects.reverse();
                }
                for subject in subjects {
                    let told = cell(args, subject, *connections, *kind).await;
                    let name = format!(
                        "round {round}, {connections} connections, {kind:?} keys, {}",
                        subject.what()
                    );
                    match &told {
                        Ok(line) => eprintln!("{name}: {:.0}/s, p99 {:.0} µs", line.per_second, line.p99_us),
                        Err(why) => eprintln!("{name}: VOID: {why:#}"),
                    }
                    table.add(round, (*connections, *kind, subject), told.ok());
                }
            }
        }
    }
    print!("{}", table.text());
    for subject in missing {
        println!("\nNot measured: {}.", subject.what());
    }
    if subjects.contains(&Subject::Postgres) {
        server::clean(false).await?;
    }
    Ok(())
}

/// One subject under one load.
async fn cell(args: &Args, subject: Subject, connections: usize, kind: Kind) -> Result<Line> {
    if subject == Subject::Postgres {
        server::clean(true).await?;
    }
    let place = tempfile::tempdir_in(&args.dir)?;
    let server = Server::start(subject, false, place.path())?;
    let mut clients = Clients::connect(server.address, connections).await?;
    let (is_bare, time) = (subject == Subject::Bare, Duration::from_secs_f64(args.seconds));
    let (keys, mut sent) = match kind {
        Kind::Fresh => (Keys::fresh(u64::MAX), 0),
        Kind::Known => {
            // By many: one would take longer for it than the cell does.
            let mut many = Clients::connect(server.address, 64).await?;
            let first = many.run(&Keys::fresh(KNOWN), Duration::MAX).await?;
            (Keys::known(KNOWN, !is_bare), first.answered)
        }
    };
    sent += clients.run(&keys, WARM_UP).await?.answered;
    let before = server.done().await?;
    let Told { answered, seconds, p50_us, p99_us } = clients.run(&keys, time).await?;
    let after = server.done().await?;
    sent += answered;
    let unique = if kind == Kind::Known { KNOWN } else { sent };
    let handled = if is_bare { sent } else { unique };
    ensure!(
        (after.handled, after.unique) == (handled, unique),
        "{sent} requests with {unique} keys, and the handler ran {} times for {} keys",
        after.handled,
        after.unique
    );
    let cpu = after.cpu_seconds.zip(before.cpu_seconds).map(|(after, before)| after - before);
    let cpu_us = cpu.map_or(0.0, |seconds| seconds * 1e6 / rate(answered, 1.0));
    figures::note(&format!("http {subject:?}"), rate(answered, seconds))?;
    Ok(Line { per_second: rate(answered, seconds), p50_us, p99_us, cpu_us })
}

/// Killed when it is dropped.
struct Server {
    child: Child,
    address: SocketAddr,
    _redis: Option<einmal_services::redis::Server>,
}

impl Server {
    fn start(subject: Subject, accepts: bool, dir: &std::path::Path) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("--serve").arg(subject.to_possible_value().context("no name")?.get_name());
        command.args(accepts.then_some("--accepted"));
        let redis = subject.is_on_redis().then(|| einmal_bench::redis::start(dir)).transpose()?;
        command.envs(redis.iter().map(|redis| (server::REDIS, redis.address())));
        let mut child = command.arg("--dir").arg(dir).stdout(Stdio::piped()).spawn()?;
        let mut line = String::new();
        if let Some(stdout) = child.stdout.take() {
            BufReader::new(stdout).read_line(&mut line)?;
        }
        match line.trim().parse() {
            Ok(address) => Ok(Self { child, address, _redis: redis }),
            Err(_) => {
                child.kill()?;
                Err(anyhow::anyhow!("the server did not start: {}", child.wait()?))
            }
        }
    }

    async fn done(&self) -> Result<Done> {
        serde_json::from_slice(&load::get(self.address, "/done").await?)
            .context("the server's count can't be read")
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
