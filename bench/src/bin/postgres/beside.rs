//! Einmal's store beside `pgbench`, on one server and in turns.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use einmal::DedupStore;
use einmal::claim::ClaimAnswer;
use einmal_bench::keys::{done, request};
use einmal_bench::{Spread, now, rate};
use einmal_postgres::PostgresStore;
use rand::seq::SliceRandom;

use crate::{driver, pgbench};
use einmal_bench::postgres::Server;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Args {
    /// Callers at once.
    #[arg(long, value_delimiter = ',', default_values_t = Self::default().clients)]
    clients: Vec<usize>,
    /// Messages in a call of Einmal's.
    #[arg(long, value_delimiter = ',', default_values_t = Self::default().batches)]
    batches: Vec<usize>,
    /// Medians and ranges are over these.
    #[arg(long, default_value_t = Self::default().rounds)]
    rounds: usize,
    /// How long each cell is measured.
    #[arg(long, default_value_t = Self::default().seconds)]
    seconds: u64,
    /// Keys that are done before, for the repeats.
    #[arg(long, default_value_t = Self::default().known)]
    known: u64,
    /// Each sync takes so many microseconds longer than on this disk, for both: 1000 is a disk on a network.
    #[arg(long, default_value_t = Self::default().sync_delay)]
    sync_delay: u32,
}

impl Default for Args {
    fn default() -> Self {
        Self {
            clients: vec![1, 64],
            batches: vec![1, 32, 256],
            rounds: 3,
            seconds: 3,
            known: 100_000,
            sync_delay: 0,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum What {
    /// New keys, each claimed and completed.
    Fresh,
    /// Keys that are done.
    Repeats,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Who {
    Pgbench,
    /// The same statements through the store's driver.
    Driver,
    /// The store, one by one, with `durable_claims` off.
    OneSync,
    /// The store, in batches of so many.
    Ours(usize),
}

/// One thing that is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cell {
    what: What,
    clients: usize,
    who: Who,
}

impl Cell {
    fn all(clients: &[usize], batches: &[usize]) -> Vec<Self> {
        let ours = || batches.iter().copied().map(Who::Ours);
        let all = || [Who::Pgbench, Who::Driver, Who::OneSync].into_iter().chain(ours());
        let of = |what| {
            let each = move |&clients| all().map(move |who| Self { what, clients, who });
            clients.iter().flat_map(each)
        };
        of(What::Fresh).chain(of(What::Repeats)).collect()
    }

    fn name(self) -> String {
        let Self { what, clients, who } = self;
        let who = match who {
            Who::Ours(batch) => format!("Einmal, batches of {batch}"),
            Who::OneSync => "Einmal, `durable_claims(false)`".to_owned(),
            Who::Pgbench => "by hand".to_owned(),
            Who::Driver => "by hand through the store's driver".to_owned(),
        };
        let what = match what {
            What::Fresh => "new",
            What::Repeats => "repeats",
        };
        format!("{what}, {clients} at once, {who}")
    }

    /// The least that it should be of the bare one's.
    const fn target(self) -> Option<f64> {
        match (self.what, self.who) {
            (What::Fresh, Who::Ours(1)) => Some(0.8),
            (What::Fresh, Who::Ours(256)) => Some(5.0),
            (What::Repeats, Who::Ours(1)) => Some(0.7),
            _ => None,
        }
    }
}

pub(crate) async fn run(args: &Args, dir: &Path) -> Result<()> {
    let server = Server::start(dir, args.sync_delay)?;
    println!("{}. {args:?}\n", server.told().await?);
    let (store, one_sync) = (server.store(true).await?, server.store(false).await?);
    pgbench::prepare(&server, args.known).await?;
    done(&store, 0..args.known, 1000, true, None).await?;
    let next = Arc::new(AtomicU64::new(args.known));
    let mut cells: Vec<(Cell, Vec<f64>)> =
        Cell::all(&args.clients, &args.batches).into_iter().map(|cell| (cell, Vec::new())).collect();
    for round in 0..args.rounds {
        // None always follows the same other one, whose writes the disk may still be at.
        let mut turns: Vec<&mut (Cell, Vec<f64>)> = cells.iter_mut().collect();
        turns.shuffle(&mut rand::rng());
        for (cell, rates) in turns {
            pgbench::make_even(&server).await?;
            let known = (cell.what == What::Repeats).then_some(args.known);
            let measured = match cell.who {
                Who::Pgbench => pgbench::run(&server, cell.clients, args.seconds, known)?,
                Who::Driver => driver::run(&server, cell.clients, args.seconds, known).await?,
                Who::OneSync => ours(&one_sync, cell.clients, 1, args.seconds, known, &next).await?,
                Who::Ours(batch) => ours(&store, cell.clients, batch, args.seconds, known, &next).await?,
            };
            eprintln!("round {round}, {}: {measured:.0}/s", cell.name());
            rates.push(measured);
        }
    }
    tell(&cells);
    Ok(())
}

fn tell(cells: &[(Cell, Vec<f64>)]) {
    println!("| what | messages/s: median [range] | ÷ by hand | target | |\n|---|---|---|---|---|");
    for (cell, rates) in cells {
        let bare = cells.iter().find(|(other, _)| *other == Cell { who: Who::Pgbench, ..*cell });
        let ratios =
            bare.into_iter().flat_map(|(_, bare)| rates.iter().zip(bare).map(|(ours, bare)| ours / bare));
        let (Some(rate), Some(ratio)) = (Spread::of(rates.iter().copied()), Spread::of(ratios)) else {
            continue;
        };
        let ratio_told = if cell.who == Who::Pgbench { String::new() } else { ratio.text(2) };
        let (target, verdict) = match cell.target() {
            Some(least) => (format!("≥ {least}"), if ratio.median >= least { "met" } else { "**unmet**" }),
            None => (String::new(), ""),
        };
        println!("| {} | {} | {ratio_told} | {target} | {verdict} |", cell.name(), rate.text(0));
    }
}

/// Messages a second of so many callers, each of which waits for the answer to its batch.
async fn ours(
    store: &PostgresStore,
    clients: usize,
    batch: usize,
    seconds: u64,
    known: Option<u64>,
    next: &Arc<AtomicU64>,
) -> Result<f64> {
    let (began, time) = (now(), Duration::from_secs(seconds));
    let callers: Vec<_> = (0..clients)
        .map(|_| {
            let (store, next) = (store.clone(), Arc::clone(next));
            tokio::spawn(async move {
                let mut count = 0;
                while began.elapsed() < time {
                    match known {
                        Some(known) => repeats(&store, known, batch).await?,
                        None => {
                            let first = next.fetch_add(batch as u64, Ordering::Relaxed);
                            fresh(&store, first, batch).await?;
                        }
                    }
                    count += batch as u64;
                }
                anyhow::Ok(count)
            })
        })
        .collect();
    let mut count = 0;
    for caller in callers {
        count += caller.await??;
    }
    Ok(rate(count, began.elapsed().as_secs_f64()))
}

async fn fresh(store: &PostgresStore, first: u64, batch: usize) -> Result<()> {
    done(store, first..first + batch as u64, batch, true, None).await
}

async fn repeats(store: &PostgresStore, known: u64, batch: usize) -> Result<()> {
    let requests = (0..batch).map(|_| request(rand::random_range(0..known), true)).collect::<Result<_>>()?;
    for answer in store.claim_many(requests).await {
        ensure!(matches!(answer?, ClaimAnswer::Completed(_)), "a key that is done was not answered so");
    }
    Ok(())
}
