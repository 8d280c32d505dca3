//! From Kafka to one row a message in PostgreSQL: Einmal's inbox beside the loops that people write by hand.
//!
//! Three of ten messages are repeats: two follow their original closely, one comes much later. Each cell reads the whole
//! topic with a new group, into new tables. The cells take turns. Time and CPU count from the first message until all are
//! answered. A cell whose table does not have each id once ends the run.

mod by_hand;
mod floor;
mod ours;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use einmal::worker::Lanes;
use einmal_bench::postgres::Server;
use einmal_bench::{Spread, kafka, now, process, rate};
use einmal_services::Service;
use rdkafka::ClientConfig;

use by_hand::Loop;

const PARTITIONS: i32 = 6;
const SHARED: usize = 32;
const BATCH: usize = 100;
const BOOK: &str = "INSERT INTO public.booked VALUES ($1, $2)";
const BOOK_MANY: &str = "INSERT INTO public.booked SELECT * FROM unnest($1::text[], $2::bytea[])";

#[derive(Debug, Parser)]
#[command(about = "The inbox on PostgreSQL, beside loops written by hand")]
struct Args {
    /// Messages in the topic, with their repeats.
    #[arg(long, default_value_t = 200_000)]
    messages: u64,
    /// Medians and ranges are over these.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Only these cells. Each is compared with the first.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Cell>,
    /// Where the server's data lie. It must be on a disk.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Cell {
    /// by hand, a transaction a message
    Hand,
    /// the floor of a transaction a message
    Floor,
    /// Einmal, ordered
    Ordered,
    /// Einmal, unordered
    Unordered,
    /// the floor of shared transactions
    SharedFloor,
    /// Einmal, `shared_tx(32)`, ordered
    SharedOrdered,
    /// Einmal, `shared_tx(32)`, unordered
    SharedUnordered,
    /// by hand, 100 messages a transaction
    HandBatch,
    /// the floor of batches
    BatchFloor,
    /// Einmal, batches of 100, ordered
    BatchOrdered,
    /// Einmal, batches of 100, unordered
    BatchUnordered,
}

/// How handlers get their messages.
#[derive(Clone, Copy)]
enum Kind {
    Single,
    Shared,
    Batch,
}

/// Messages a second, and µs of CPU a message.
#[derive(Clone, Copy, Debug)]
struct Measured {
    rate: f64,
    worker: f64,
    server: f64,
}

/// What a cell works on.
struct Run<'a> {
    server: &'a Server,
    member: ClientConfig,
    topic: &'a str,
    messages: u64,
}

fn original(number: u64) -> u64 {
    match number % 10 {
        3 => number - 1,
        6 => number - 5,
        9 => original(number / 2),
        _ => number,
    }
}

fn main() -> Result<()> {
    let args = Args::parse();
    let brokers = Service::Kafka.address().context("there is no broker: run `cargo xtask bench inbox`")?;
    let server = Server::start(&args.dir, 0)?;
    let load = kafka::Load {
        messages: args.messages,
        size: 100,
        partitions: PARTITIONS,
        compression: "none",
        original,
    };
    let topic = kafka::topic(&load, &brokers)?;
    let measured = tokio::runtime::Runtime::new()?.block_on(table(&args, &server, &brokers, &topic));
    measured.and(kafka::delete(&brokers, &topic))
}

async fn table(args: &Args, server: &Server, brokers: &str, topic: &str) -> Result<()> {
    let cells = if args.only.is_empty() { Cell::value_variants() } else { &args.only };
    let mut rows = vec![Vec::new(); cells.len()];
    for round in 0..args.rounds {
        for (cell, row) in cells.iter().zip(&mut rows) {
            let run = Run { server, member: kafka::member(brokers, topic), topic, messages: args.messages };
            let measured = run.cell(*cell).await?;
            eprintln!("round {round}, {cell:?}: {measured:.0?}");
            row.push(measured);
        }
    }
    println!("{}\n", server.told().await?);
    println!(
        "| | messages a second | ÷ the first | µs of CPU a message: worker / server |\n|---|---|---|---|"
    );
    for (cell, row) in cells.iter().zip(&rows) {
        let of = |figure: fn(&Measured) -> f64| Spread::of(row.iter().map(figure)).context("no rounds");
        let ratios = row.iter().zip(rows.iter().flatten()).map(|(own, first)| own.rate / first.rate);
        println!(
            "| {} | {} | {} | {:.0} / {:.0} |",
            cell.to_possible_value().and_then(|value| value.get_help().cloned()).unwrap_or_default(),
            of(|one| one.rate)?.text(0),
            Spread::of(ratios).context("no rounds")?.text(2),
            of(|one| one.worker)?.median,
            of(|one| one.server)?.median,
        );
    }
    Ok(())
}

impl Run<'_> {
    async fn cell(&self, cell: Cell) -> Result<Measured> {
        let client = self.server.client().await?;
        let tables = "DROP SCHEMA IF EXISTS einmal CASCADE; DROP TABLE IF EXISTS public.booked, public.seen;
            CREATE TABLE public.booked (id text, payload bytea); CREATE TABLE public.seen (id text PRIMARY KEY)";
        client.batch_execute(tables).await?;
        // For its tables, which the floors write too.
        self.server.store(false).await?;
        client.batch_execute("CHECKPOINT").await?;
        let measured = match cell {
            Cell::Hand => by_hand::run(self, Loop::Plain(1)).await,
            Cell::HandBatch => by_hand::run(self, Loop::Plain(BATCH)).await,
            Cell::Floor => by_hand::run(self, Loop::Floor(Kind::Single)).await,
            Cell::SharedFloor => by_hand::run(self, Loop::Floor(Kind::Shared)).await,
            Cell::BatchFloor => by_hand::run(self, Loop::Floor(Kind::Batch)).await,
            Cell::Ordered => ours::run(self, Kind::Single, Lanes::Partition).await,
            Cell::Unordered => ours::run(self, Kind::Single, Lanes::None).await,
            Cell::SharedOrdered => ours::run(self, Kind::Shared, Lanes::Partition).await,
            Cell::SharedUnordered => ours::run(self, Kind::Shared, Lanes::None).await,
            Cell::BatchOrdered => ours::run(self, Kind::Batch, Lanes::Partition).await,
            Cell::BatchUnordered => ours::run(self, Kind::Batch, Lanes::None).await,
        }?;
        let ids = i64::try_from((0..self.messages).filter(|number| original(*number) == *number).count())?;
        let row = client.query_one("SELECT count(*), count(DISTINCT id) FROM public.booked", &[]).await?;
        let found: (i64, i64) = (row.get(0), row.get(1));
        ensure!(found == (ids, ids), "{cell:?} has {found:?} rows and ids, of {ids}");
        Ok(measured)
    }

    /// `progress` says whether a message has come, and how many are answered.
    async fn measure(&self, progress: impl Fn() -> (bool, u64)) -> Result<Measured> {
        let until = async |is_reached: &dyn Fn((bool, u64)) -> bool| {
            let (mut last, mut since) = (progress(), now());
            while !is_reached(last) {
                tokio::time::sleep(Duration::from_millis(5)).await;
                if std::mem::replace(&mut last, progress()) != last {
                    since = now();
                }
                ensure!(since.elapsed() < 2 * kafka::REQUEST, "it stands still at {} messages", last.1);
            }
            Ok((now(), process::cpu().unwrap_or_default(), self.server.cpu()?))
        };
        let first = until(&|(has_begun, _)| has_begun).await?;
        let last = until(&|(_, answered)| answered >= self.messages).await?;
        let each = |seconds| 1e6 / rate(self.messages, seconds);
        let rate = rate(self.messages, (last.0 - first.0).as_secs_f64());
        Ok(Measured { rate, worker: each(last.1 - first.1), server: each(last.2 - first.2) })
    }
}
