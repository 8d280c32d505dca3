//! The store on Redis beside the bare client, on a server of its own that syncs each write before it answers.
//!
//! The cells of a round take turns, and are compared within their round. Every answer is checked.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use clap::Parser;
use einmal::claim::{ClaimAnswer, ClaimRequest, SettleAnswer, Token};
use einmal::{DedupKey, DedupStoreExt, MessageId, Policy, Scope};
use einmal_bench::redis::{ByHand, Floor};
use einmal_bench::{Spread, now, rate};
use einmal_redis::{RedisConfig, RedisStore};

#[derive(Debug, Parser)]
#[command(about = "The store on Redis beside the bare client")]
struct Args {
    /// Seconds that a cell is measured for.
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Rounds; medians and ranges are over these.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// How many call at once.
    #[arg(long, default_value_t = 64)]
    callers: usize,
}

const RESULT: Bytes = Bytes::from_static(&[b'r'; 32]);
const ID_BYTES: usize = 36;

#[derive(Clone, Copy)]
enum Kind {
    Bare,
    Floor,
    Store,
}

#[derive(Clone)]
enum Subject {
    Bare(ByHand),
    Floor(Floor),
    Store(RedisStore, Scope),
}

impl Subject {
    /// Whether the key was new.
    async fn handle(&self, number: u64, is_repeat: bool) -> Result<bool> {
        let id = format!("{number:0ID_BYTES$}");
        match self {
            Self::Bare(redis) if is_repeat => Ok(redis.get(&id).await?.is_none()),
            Self::Bare(redis) => {
                let is_new = redis.claim(&id).await?;
                redis.complete(&id, &RESULT).await?;
                Ok(is_new)
            }
            Self::Floor(floor) if is_repeat => Ok(!floor.has(id).await?),
            Self::Floor(floor) => Ok(floor.claim(id.clone()).await? && floor.complete(id, &RESULT).await?),
            Self::Store(store, scope) => {
                let (key, rules) =
                    (DedupKey::new(scope.clone(), MessageId::new(id)?), Policy::default().rules());
                let request = ClaimRequest {
                    key,
                    token: Token::random(),
                    fingerprint: None,
                    rules,
                    started: true,
                    group: None,
                };
                match store.claim(request).await? {
                    ClaimAnswer::Acquired(claim) => {
                        Ok(matches!(store.complete(&claim, Some(RESULT)).await?, SettleAnswer::Applied(_)))
                    }
                    ClaimAnswer::Completed(_) => Ok(false),
                    other => bail!("a claim was answered {other:?}"),
                }
            }
        }
    }

    /// New keys, or repeats of so many. Says how many it has handled, and how many a second.
    async fn run(&self, args: &Args, known: Option<u64>) -> Result<(u64, f64)> {
        let (next, began, time) = (Arc::new(AtomicU64::new(0)), now(), Duration::from_secs_f64(args.seconds));
        let mut callers = tokio::task::JoinSet::new();
        for _ in 0..args.callers {
            let (this, next) = (self.clone(), Arc::clone(&next));
            callers.spawn(async move {
                while began.elapsed() < time {
                    let number = next.fetch_add(1, Ordering::Relaxed) % known.unwrap_or(u64::MAX);
                    ensure!(
                        this.handle(number, known.is_some()).await? == known.is_none(),
                        "key {number} was answered wrongly"
                    );
                }
                Ok(())
            });
        }
        callers.join_all().await.into_iter().collect::<Result<()>>()?;
        let count = next.load(Ordering::Relaxed);
        Ok((count, rate(count, began.elapsed().as_secs_f64())))
    }
}

/// New keys a second, repeats a second, bytes a key.
async fn cell(args: &Args, kind: Kind) -> Result<[f64; 3]> {
    let folder = tempfile::tempdir_in(einmal_bench::scratch())?;
    let server = einmal_bench::redis::start(folder.path())?;
    let by_hand = ByHand::connect(&server.address()).await?;
    let subject = match kind {
        Kind::Bare => Subject::Bare(by_hand.clone()),
        Kind::Floor => Subject::Floor(Floor::connect(&server.address()).await?),
        Kind::Store => Subject::Store(
            RedisStore::connect(RedisConfig::new(server.address())?).await?,
            Scope::new("payments")?,
        ),
    };
    let empty = by_hand.used_memory().await?;
    let (keys, new) = subject.run(args, None).await?;
    let (_, repeats) = subject.run(args, Some(keys)).await?;
    Ok([new, repeats, (by_hand.used_memory().await? - empty) / rate(keys, 1.0)])
}

fn main() -> Result<()> {
    let args = Args::parse();
    std::fs::create_dir_all(einmal_bench::scratch())?;
    println!("{}\n", einmal_bench::machine::Machine::look(&einmal_bench::scratch())?.text());
    // One core is the server's.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut bare, mut floor, mut store) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..args.rounds {
        let mut turns = [(Kind::Bare, &mut bare), (Kind::Floor, &mut floor), (Kind::Store, &mut store)];
        turns.rotate_left(round % 3);
        for (kind, cells) in turns {
            cells.push(runtime.block_on(cell(&args, kind))?);
        }
    }
    println!("| | bare client | store | store ÷ bare | floor ÷ bare |\n|---|---|---|---|---|");
    let bytes = format!("bytes a key, id of {ID_BYTES} and result of {}", RESULT.len());
    for (at, name) in ["new keys a second", "repeats a second", &bytes].into_iter().enumerate() {
        let of =
            |cells: &[[f64; 3]]| cells.iter().filter_map(|cell| cell.get(at).copied()).collect::<Vec<_>>();
        let ratios = |cells| of(cells).iter().zip(of(&bare)).map(|(own, bare)| own / bare).collect();
        let shown =
            |values: Vec<f64>, digits| Spread::of(values).map(|it| it.text(digits)).context("no rounds");
        let columns = [
            shown(of(&bare), 0)?,
            shown(of(&store), 0)?,
            shown(ratios(&store), 2)?,
            shown(ratios(&floor), 2)?,
        ];
        println!("| {name} | {} |", columns.join(" | "));
    }
    Ok(())
}
