//! Measures the anonymous resident memory of an embedded store as it fills with random UUIDs, and after a restart.
//!
//! The arguments are the engine, the cache in MiB, and the numbers of IDs at which to measure. `EINMAL_BENCH_LOG_MIB`
//! sets the size of the write-ahead log. It needs Linux.

use std::convert::Infallible;
use std::error::Error;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Engine};
use einmal::store::{fjall::Fjall, sled::Sled};
use einmal::{Idempotent, Policy, Scope, Settings};
use futures_util::{StreamExt, TryStreamExt, stream};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const USAGE: &str = "pass an engine, the cache in MiB, and numbers of IDs, such as `sled 2 90000 900000`";
/// Names the store in the child process that measures the restart.
const STORE_VARIABLE: &str = "EINMAL_BENCH_STORE";
const LOG_VARIABLE: &str = "EINMAL_BENCH_LOG_MIB";
/// The number of further IDs that the restarted process stores before it measures.
const IDS_AFTER_RESTART: u64 = 50_000;
const CONCURRENCY: usize = 256;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments: Vec<_> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    let [engine, cache_mib, counts @ ..] = arguments.as_slice() else { return Err(USAGE.into()) };
    let cache_mib = cache_mib.parse()?;
    let counts = counts.iter().map(|count| Ok(count.parse()?)).collect::<Result<Vec<u64>>>()?;
    match engine.as_str() {
        "sled" => measure::<Sled>(cache_mib, &counts).await,
        "fjall" => measure::<Fjall>(cache_mib, &counts).await,
        _ => Err(USAGE.into()),
    }
}

async fn measure<E: Engine>(cache_mib: u64, counts: &[u64]) -> Result<()> {
    if let Ok(path) = std::env::var(STORE_VARIABLE) {
        let once = open::<E>(path.as_ref(), cache_mib).await?;
        store_ids(&once, IDS_AFTER_RESTART).await?;
        return report("after a restart");
    }
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let once = open::<E>(directory.path(), cache_mib).await?;
    let mut stored = 0;
    for &count in counts {
        store_ids(&once, count.saturating_sub(stored)).await?;
        stored = count;
        report(&format!("{count} IDs"))?;
    }
    once.store().close().await?;
    let mut restart = Command::new(std::env::current_exe()?);
    restart.args(std::env::args().skip(1)).env(STORE_VARIABLE, directory.path());
    if restart.status()?.success() { Ok(()) } else { Err("the restarted process failed".into()) }
}

async fn open<E: Engine>(path: &Path, cache_mib: u64) -> Result<Idempotent<EmbeddedStore<E>>> {
    let mut config = EmbeddedConfig::builder(path).cache_bytes(cache_mib << 20);
    if let Ok(log_mib) = std::env::var(LOG_VARIABLE) {
        config = config.log_bytes(log_mib.parse::<u64>()? << 20);
    }
    let config = config.max_keys(usize::MAX).max_keys_per_scope(usize::MAX).build()?;
    let policy = Policy::builder().retention(Duration::from_hours(8 * 24)).build()?;
    let settings = Settings::new(Scope::new("readings")?).policy(policy);
    Ok(Idempotent::without_handler(EmbeddedStore::open(config).await?, settings)?)
}

async fn store_ids<E: Engine>(once: &Idempotent<EmbeddedStore<E>>, count: u64) -> Result<()> {
    let call = |_| async {
        let id = uuid::Uuid::from_bytes(rand::random()).to_string();
        once.call(&id, &id, || async { Ok::<_, Infallible>(()) }).await
    };
    Ok(stream::iter(0..count).map(Ok).try_for_each_concurrent(CONCURRENCY, call).await?)
}

fn report(when: &str) -> Result<()> {
    let anonymous = read_field("/proc/self/status", "RssAnon:")? >> 10;
    let peak = read_field("/proc/self/status", "VmHWM:")? >> 10;
    let written = read_field("/proc/self/io", "write_bytes:")? >> 20;
    println!("{when}: {anonymous} MiB anonymous, {peak} MiB resident at the peak, {written} MiB written");
    Ok(())
}

fn read_field(file: &str, name: &str) -> Result<u64> {
    let text = std::fs::read_to_string(file)?;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next());
    Ok(value.ok_or_else(|| format!("{file} lacks {name}"))?.parse()?)
}
