//! Measures a consumer on Redis with `appendfsync always` and with `everysec`.
//!
//! The consumer has the default settings and `order_by_key()`. Each message has its own key, and its handler has one step
//! that does nothing. Stored retries are messages that have failed before the consumer's start, which makes them all due.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Parser;
use einmal::worker::{Ack, Assignment, Incoming};
use einmal::{DedupStore, Delivery, Position};
use einmal_app::{Consumer, Failure, Service, State, Steps, handler};
use einmal_bench::{format_spread, now, rate, scratch_dir};
use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::redis::{Flavour, Server};
use tokio::sync::mpsc;

#[derive(Debug, Parser)]
#[command(about = "Measures new messages and stored retries with each `appendfsync` setting of Redis")]
struct Args {
    /// The number of messages in each measurement.
    #[arg(long, default_value_t = 200)]
    messages: u32,
    /// The number of rounds over which medians and ranges are taken.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
}

const POLL_INTERVAL: Duration = Duration::from_millis(5);

struct Counted(Arc<AtomicU64>);

impl Ack for Counted {
    fn settle(self) {
        self.0.fetch_add(1, Relaxed);
    }
}

async fn handle(steps: Steps, State(fails): State<bool>) -> Result<(), Failure> {
    if fails {
        return Err(Failure::retry("the API is down"));
    }
    Ok(steps.run("call", async |_| Ok::<_, Failure>(())).await?)
}

async fn waiting(store: &RedisStore) -> Result<u64> {
    let queues = store.queue().context("the store has no queue")?.look().await?;
    Ok(queues
        .iter()
        .filter(|counts| counts.queue.as_str().starts_with("consumer:"))
        .map(|counts| counts.waiting)
        .sum())
}

/// Consumes `count` new messages. Returns the seconds until they are settled, and unless they fail, until none waits.
async fn consume(store: &RedisStore, scope: &str, count: u32, fails: bool) -> Result<f64> {
    let settled = Arc::<AtomicU64>::default();
    let assignment = Assignment::default();
    let (sender, source) = mpsc::channel(count as usize + 1);
    for number in 0..count {
        let delivery =
            Delivery::new(Position::in_log(scope, 0, number.into()), Some(format!("[{number}]").into()));
        let delivery = delivery.with_key(Some(number.to_string().into()));
        let incoming =
            Incoming { delivery, assignment: assignment.clone(), ack: Counted(Arc::clone(&settled)) };
        sender.try_send(incoming).ok().context("the channel is full")?;
    }
    let consumer = Consumer::from_source(source, scope).id_at("/0").order_by_key();
    let service = Service::builder(store.clone()).consume(consumer, handler(handle).with_state(fails));
    let began = now();
    let (_service, running) = service.start().await?;
    while settled.load(Relaxed) < count.into() || (!fails && waiting(store).await? > 0) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let seconds = began.elapsed().as_secs_f64();
    running.run_until(async {}).await?;
    Ok(seconds)
}

/// Returns the rates of new messages and of stored retries.
async fn measure(args: &Args, setting: &str) -> Result<[f64; 2]> {
    let dir = tempfile::tempdir_in(scratch_dir())?;
    let program =
        Flavour::Redis.program().context("Redis is not installed: run `cargo xtask bench redis-syncs`")?;
    let mut server = Server::new(&program, dir.path(), &[&format!("appendfsync {setting}")])?;
    server.start()?;
    let store = RedisStore::connect(RedisConfig::new(server.address())?).await?;
    let new = consume(&store, "new", args.messages, false).await?;
    consume(&store, "retries", args.messages, true).await?;
    let retries = consume(&store, "retries", 0, false).await?;
    Ok([new, retries].map(|seconds| rate(args.messages.into(), seconds)))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args = Args::parse();
    std::fs::create_dir_all(scratch_dir())?;
    let mut rounds = Vec::new();
    for _ in 0..args.rounds {
        let [always_new, always_retries] = measure(&args, "always").await?;
        let [everysec_new, everysec_retries] = measure(&args, "everysec").await?;
        rounds.push(((always_new, everysec_new), (always_retries, everysec_retries)));
    }
    let (new, retries): (Vec<_>, Vec<_>) = rounds.into_iter().unzip();
    println!(
        "| per second, median [lowest to highest] | always | everysec | always ÷ everysec |\n|---|---|---|---|"
    );
    for (label, rates) in [("new messages", new), ("stored retries", retries)] {
        let always = format_spread(rates.iter().map(|(always, _)| *always), 0);
        let everysec = format_spread(rates.iter().map(|(_, everysec)| *everysec), 1);
        let ratio = format_spread(rates.iter().map(|(always, everysec)| always / everysec), 0);
        println!("| {label} | {always} | {everysec} | {ratio} |");
    }
    Ok(())
}
