//! Measures the Redis store, compared with hand-written deduplication on the bare client.
//!
//! Each measurement starts its own server with `appendfsync always`. The bare client pipelines all callers into one
//! connection. It sends `SET NX` and `SET` for a new key, and `GET` for a duplicate. It sends no `WAITAOF`, because
//! this server syncs every write before it responds. The two alternate, and are compared within each round. Every
//! response is checked.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use clap::Parser;
use einmal::claim::{ClaimAnswer, ClaimRequest, SettleAnswer, Token};
use einmal::{DedupKey, DedupStoreExt, MessageId, Policy, Scope};
use einmal_bench::{format_spread, now, rate, scratch_dir};
use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::redis::{Flavour, Server};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, cmd};

#[derive(Debug, Parser)]
#[command(about = "Measures the Redis store, compared with the bare client")]
struct Args {
    /// The duration of each measurement in seconds.
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// The number of rounds over which medians and ranges are taken.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// The number of concurrent callers.
    #[arg(long, default_value_t = 64)]
    callers: usize,
}

const RESULT: &[u8] = &[b'r'; 32];
const ID_BYTES: usize = 36;

/// The labels of the figures that [`measure`] returns.
const ROWS: [&str; 3] =
    ["new keys per second", "duplicates per second", "bytes per key, with a 36-byte ID and a 32-byte result"];

#[derive(Clone)]
enum Client {
    Bare(MultiplexedConnection),
    Store(RedisStore, Scope),
}

impl Client {
    /// Deduplicates the key with this number, and returns whether the key was new.
    async fn handle(&mut self, number: u64, is_duplicate: bool) -> Result<bool> {
        let id = format!("{number:0ID_BYTES$}");
        match self {
            Self::Bare(redis) if is_duplicate => {
                Ok(cmd("GET").arg(id).query_async::<Option<Vec<u8>>>(redis).await?.is_none())
            }
            Self::Bare(redis) => {
                let is_new =
                    cmd("SET").arg(&id).arg("").arg("NX").arg("EX").arg(30).query_async(redis).await?;
                cmd("SET").arg(&id).arg(RESULT).arg("EX").arg(86_400).exec_async(redis).await?;
                Ok(is_new)
            }
            Self::Store(store, scope) => {
                let key = DedupKey::new(scope.clone(), MessageId::new(id)?);
                let (token, rules) = (Token::random(), Policy::default().rules());
                let request =
                    ClaimRequest { key, token, fingerprint: None, rules, started: true, group: None };
                match store.claim(request).await? {
                    ClaimAnswer::Acquired(claim) => {
                        let response = store.complete(&claim, Some(Bytes::from_static(RESULT))).await?;
                        Ok(matches!(response, SettleAnswer::Applied(_)))
                    }
                    ClaimAnswer::Completed(_) => Ok(false),
                    other => bail!("unexpected response to a claim: {other:?}"),
                }
            }
        }
    }

    /// Sends new keys, or duplicates of the first `known_keys` keys. Returns the number of keys and their rate.
    async fn run(&self, args: &Args, known_keys: Option<u64>) -> Result<(u64, f64)> {
        let (next, began, duration) =
            (Arc::new(AtomicU64::new(0)), now(), Duration::from_secs_f64(args.seconds));
        let mut callers = tokio::task::JoinSet::new();
        for _ in 0..args.callers {
            let (mut client, next) = (self.clone(), Arc::clone(&next));
            callers.spawn(async move {
                while began.elapsed() < duration {
                    let number = next.fetch_add(1, Ordering::Relaxed) % known_keys.unwrap_or(u64::MAX);
                    let is_new = client.handle(number, known_keys.is_some()).await?;
                    ensure!(is_new == known_keys.is_none(), "key {number} got the wrong response");
                }
                Ok(())
            });
        }
        callers.join_all().await.into_iter().collect::<Result<()>>()?;
        let count = next.load(Ordering::Relaxed);
        Ok((count, rate(count, began.elapsed().as_secs_f64())))
    }
}

async fn measure(args: &Args, use_store: bool) -> Result<[f64; 3]> {
    let dir = tempfile::tempdir_in(scratch_dir())?;
    let program =
        Flavour::Redis.program().context("Redis is not installed: run `cargo xtask bench redis`")?;
    // A rewrite of the append-only file would disturb the measurement.
    let mut server = Server::new(&program, dir.path(), &["auto-aof-rewrite-percentage 0"])?;
    server.start()?;
    let config = AsyncConnectionConfig::new().set_response_timeout(None);
    let mut connection =
        redis::Client::open(server.address())?.get_multiplexed_async_connection_with_config(&config).await?;
    let client = if use_store {
        Client::Store(
            RedisStore::connect(RedisConfig::new(server.address())?).await?,
            Scope::new("payments")?,
        )
    } else {
        Client::Bare(connection.clone())
    };
    let bytes_when_empty = used_memory(&mut connection).await?;
    let (keys, new_rate) = client.run(args, None).await?;
    let (_, duplicate_rate) = client.run(args, Some(keys)).await?;
    Ok([new_rate, duplicate_rate, (used_memory(&mut connection).await? - bytes_when_empty) / keys as f64])
}

/// Returns the server's memory usage in bytes.
async fn used_memory(connection: &mut MultiplexedConnection) -> Result<f64> {
    let info: String = cmd("INFO").arg("memory").query_async(connection).await?;
    let bytes = info.lines().find_map(|line| line.strip_prefix("used_memory:"));
    Ok(bytes.context("the response to `INFO memory` has no `used_memory`")?.parse()?)
}

// The client uses one thread, which leaves the other core to the server.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args = Args::parse();
    std::fs::create_dir_all(scratch_dir())?;
    let (mut bare, mut store) = (Vec::new(), Vec::new());
    for round in 0..args.rounds {
        for use_store in [round % 2 == 1, round % 2 == 0] {
            let rounds = if use_store { &mut store } else { &mut bare };
            rounds.push(measure(&args, use_store).await?);
        }
    }
    println!("| median [lowest to highest] | bare client | store | store ÷ bare |\n|---|---|---|---|");
    for (index, label) in ROWS.into_iter().enumerate() {
        let [bare, store]: [Vec<f64>; 2] = [&bare, &store]
            .map(|rounds| rounds.iter().filter_map(|round| round.get(index).copied()).collect());
        let ratio = format_spread(store.iter().zip(&bare).map(|(store, bare)| store / bare), 2);
        println!("| {label} | {} | {} | {ratio} |", format_spread(bare, 0), format_spread(store, 0));
    }
    Ok(())
}
