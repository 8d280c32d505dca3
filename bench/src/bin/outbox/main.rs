//! The relay from fjall and from PostgreSQL into Kafka, and what it costs a handler to send.
//!
//! Messages have 100 bytes and 10,000 ordering keys. The topic has six partitions: workers read its beginning, and relays add to its end. Each figure gets a new store, and the
//! figures take turns.

mod handlers;
mod relay;

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::{Parser, ValueEnum};
use einmal::outbox::{Bound, Message, Outbox};
use einmal::{FjallConfig, FjallStore, Scope, Settings, TransactionalStore};
use einmal_bench::postgres::Server;
use einmal_bench::{Spread, kafka};
use einmal_postgres::PostgresStore;
use einmal_services::Service;
use tempfile::TempDir;

const KEYS: u64 = 10_000;

#[derive(Debug, Parser)]
#[command(about = "The relay into Kafka, and what it costs a handler to send")]
struct Args {
    /// Messages of one measurement of the relay.
    #[arg(long, default_value_t = 200_000)]
    messages: u64,
    /// Medians and ranges are over these.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Only these figures.
    #[arg(long, value_delimiter = ',', default_value = "rate,latency,handler,idle")]
    only: Vec<Figure>,
    /// Only these stores.
    #[arg(long, value_delimiter = ',', default_value = "fjall,postgres")]
    stores: Vec<Store>,
    /// How many wait for the figure `backlog`.
    #[arg(long, default_value_t = 10_000_000)]
    backlog: u64,
    /// Where the stores lie. It must be on a disk.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Figure {
    /// From commit to confirmation, while the messages are being stored.
    Rate,
    /// The same at 1,000 commits a second. On PostgreSQL nobody wakes the relay, as in a process of its own.
    Latency,
    /// A worker whose handler sends one message, beside the same without. No relay runs.
    Handler,
    /// A relay on a queue that has been emptied.
    Idle,
    /// A relay that works off a large backlog, beside a small one.
    Backlog,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Store {
    Fjall,
    Postgres,
}

/// Makes new stores of one kind.
trait Stores {
    const NAME: &str;
    type Store: TransactionalStore + Clone;

    /// A handle for the writers and one for the relay, and what must live as long.
    async fn make(&self) -> Result<([Self::Store; 2], Option<TempDir>)>;

    /// Seconds of CPU that a server has used.
    fn server_cpu(&self) -> Result<f64> {
        Ok(0.0)
    }
}

impl Stores for PathBuf {
    const NAME: &str = "fjall";
    type Store = FjallStore;

    async fn make(&self) -> Result<([FjallStore; 2], Option<TempDir>)> {
        let folder = tempfile::tempdir_in(self)?;
        let store = FjallStore::open(FjallConfig::new(folder.path())?).await?;
        Ok(([store.clone(), store], Some(folder)))
    }
}

impl Stores for Server {
    const NAME: &str = "PostgreSQL";
    type Store = PostgresStore;

    async fn make(&self) -> Result<([PostgresStore; 2], Option<TempDir>)> {
        let client = self.client().await?;
        client.batch_execute("DROP SCHEMA IF EXISTS einmal CASCADE").await?;
        client.batch_execute("CHECKPOINT").await?;
        Ok(([self.store(true).await?, self.store(true).await?], None))
    }

    fn server_cpu(&self) -> Result<f64> {
        self.cpu()
    }
}

/// Each figure's values, by its store and its name.
#[derive(Default)]
struct Table(BTreeMap<(&'static str, &'static str), Vec<f64>>);

impl Table {
    fn note<S: Stores>(&mut self, name: &'static str, value: f64) {
        eprintln!("{}, {name}: {value:.2}", S::NAME);
        self.0.entry((S::NAME, name)).or_default().push(value);
    }
}

fn outbox() -> Outbox {
    let bound = Bound { messages: u64::MAX, bytes: u64::MAX };
    Outbox::new(["out"]).destination("out", bound).total(bound)
}

fn settings() -> Result<Settings> {
    Ok(Settings::new(Scope::new("bench")?).outbox(outbox()))
}

fn message(number: u64) -> Message {
    Message::to("out").in_order_of((number % KEYS).to_string()).payload(&[b'x'; 100][..])
}

fn main() -> Result<()> {
    let args = Args::parse();
    let brokers = Service::Kafka.address().context("there is no broker: run `cargo xtask bench outbox`")?;
    let server = Server::start(&args.dir, 0)?;
    let load = kafka::Load {
        messages: args.messages,
        size: 100,
        partitions: 6,
        compression: "none",
        original: |number| number,
    };
    let topic = relay::Topic { name: kafka::topic(&load, &brokers)?, brokers };
    let measured = tokio::runtime::Runtime::new()?.block_on(async {
        let mut table = Table::default();
        for round in 0..args.rounds {
            for store in &args.stores {
                match store {
                    Store::Fjall => Box::pin(measure(&args, &args.dir, &topic, round, &mut table)).await?,
                    Store::Postgres => Box::pin(measure(&args, &server, &topic, round, &mut table)).await?,
                }
            }
        }
        println!("{}\n\n| store | | median [lowest to highest] |\n|---|---|---|", server.told().await?);
        for ((store, name), values) in table.0 {
            let spread = Spread::of(values).context("no rounds")?;
            println!("| {store} | {name} | {} |", spread.text(if spread.median < 100.0 { 2 } else { 0 }));
        }
        anyhow::Ok(())
    });
    measured.and(kafka::delete(&topic.brokers, &topic.name))
}

async fn measure<S: Stores>(
    args: &Args,
    stores: &S,
    topic: &relay::Topic,
    round: usize,
    table: &mut Table,
) -> Result<()> {
    for figure in &args.only {
        match figure {
            Figure::Rate => {
                table.note::<S>("relay, messages a second", relay::rate(stores, topic, args.messages).await?)
            }
            Figure::Latency => {
                table.note::<S>("relay, p99 at 1,000 a second, ms", relay::p99(stores, topic).await?)
            }
            Figure::Handler => handlers::measure(stores, topic, args.messages, round, table).await?,
            // These take long, and make their own rounds or need none.
            Figure::Idle if round == 0 => {
                table.note::<S>("idle relay, % of a core", relay::idle(stores, topic, args.messages).await?)
            }
            Figure::Backlog if round == 0 => relay::backlog(stores, topic, args, table).await?,
            Figure::Idle | Figure::Backlog => {}
        }
    }
    Ok(())
}
