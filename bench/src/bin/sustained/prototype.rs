//! The ceiling for fjall: completed IDs in one keyspace per quarter of the retention, which is deleted as a whole.
//!
//! Each new ID is looked up in every generation, and appended to a log. There is no worker, no claim and no recovery.

use std::collections::{HashMap, VecDeque};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use einmal::Stats;
use einmal_bench::now;
use fjall::config::{PartitioningPolicy, PinningPolicy};
use fjall::{Database, Keyspace, KeyspaceCreateOptions};

use crate::child::Task;
use crate::latency;

const LOG_BYTES: usize = 16 << 20;
/// The IDs that share an fsync, like a worker's six lanes of 64.
const GROUP: u64 = 384;
const GENERATIONS_PER_RETENTION: u32 = 4;

/// A key is as long as a short scope and a UUID in text form.
type Key = [u8; 44];
type Value = [u8; 40];

static STORED: AtomicU64 = AtomicU64::new(0);

pub(crate) fn stats() -> Stats {
    let mut stats = Stats::default();
    stats.keys = STORED.load(Relaxed);
    stats
}

/// A lookup of a new ID reads only filters, so they stay whole and in memory.
fn options() -> KeyspaceCreateOptions {
    KeyspaceCreateOptions::default()
        .filter_block_partitioning_policy(PartitioningPolicy::all(false))
        .filter_block_pinning_policy(PinningPolicy::all(true))
}

pub(crate) fn run(task: &Task) -> Result<()> {
    let db = Database::builder(task.dir.join("store")).cache_size(64 << 20).worker_threads(1).open()?;
    let log = std::fs::File::create(task.dir.join("log"))?;
    log.write_all_at(&vec![0; LOG_BYTES + (1 << 20)], 0)?;
    let mut generations = VecDeque::from([db.keyspace("1", options)?]);
    let (began, mut number, mut logged, mut recent) = (now(), 1_u32, 0_usize, HashMap::new());
    loop {
        let (received, mut group) = (now(), Vec::<u8>::new());
        for _ in 0..GROUP {
            let (mut key, mut value): (Key, Value) = ([0; _], [0; _]);
            rand::fill(&mut key[..]);
            rand::fill(&mut value[..]);
            for generation in &generations {
                ensure!(generation.get(key)?.is_none(), "a random ID was known");
            }
            group.extend(key.iter().chain(&value));
            recent.insert(key, value);
        }
        log.write_all_at(&group, logged as u64)?;
        log.sync_data()?;
        logged += group.len();
        let is_over = began.elapsed() >= task.retention * number / GENERATIONS_PER_RETENTION;
        if logged >= LOG_BYTES || is_over {
            ingest(generations.front().context("there is no generation")?, recent.drain().collect())?;
            logged = 0;
        }
        if is_over {
            number += 1;
            generations.push_front(db.keyspace(&number.to_string(), options)?);
            for old in generations.split_off(generations.len().min(GENERATIONS_PER_RETENTION as usize + 1)) {
                STORED.fetch_sub(old.approximate_len() as u64, Relaxed);
                db.delete_keyspace(old)?;
            }
        }
        STORED.fetch_add(GROUP, Relaxed);
        latency::record(received.elapsed(), GROUP);
    }
}

fn ingest(generation: &Keyspace, mut records: Vec<(Key, Value)>) -> Result<()> {
    records.sort_unstable();
    while generation.l0_table_count() >= 16 {
        std::thread::sleep(Duration::from_millis(1));
    }
    let mut table = generation.start_ingestion()?;
    for (key, value) in &records {
        table.write(key.as_slice(), value.as_slice())?;
    }
    table.finish()?;
    Ok(())
}
