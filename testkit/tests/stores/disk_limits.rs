//! Tests that the embedded stores stay within `max_bytes`, and accept work again without help.

use std::fs;
use std::time::Duration;

use einmal::jobs::{Job, Jobs};
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Engine};
use einmal::store::queue::{AcceptRequest, QueueStore};
use einmal::store::sled::Sled;
use einmal::{Context, DedupStore, Durability, Failure, StoreErrorKind, TransactionalStore};
use einmal_services::wait::until_async;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use crate::gateway::{Gateway, LIMIT, READING, TIMEOUT, Target, entry, new_key, on_both_engines};

async fn long_outage_stays_within_max_bytes_and_is_recovered_from<E: Engine>() {
    let directory = TempDir::new().unwrap();
    let mut gateway = Gateway::<E>::open(directory.path(), Some(LIMIT)).await;
    let mut accepted = 0;
    for _ in 0..3 {
        gateway.expire_all().await;
        accepted += gateway.fill(Target::Outbox, "max_bytes").await;
        gateway.assert_within_limit().await;
    }
    assert!(gateway.health().contains("max_bytes is reached"), "{}", gateway.health());
    assert!(gateway.doctor().contains("max_bytes is reached"), "{}", gateway.doctor());
    assert_eq!(gateway.drain().await, accepted);
    gateway.restart(|| ()).await;
    gateway.recover().await;
    assert!(!gateway.doctor().contains("max_bytes"), "{}", gateway.doctor());
    gateway.refill(accepted / 2, "max_bytes").await;
    gateway.assert_within_limit().await;
}

async fn expiry_frees_results_but_not_the_handlers_trees<E: Engine>() {
    let directory = TempDir::new().unwrap();
    let gateway = Gateway::<E>::open(directory.path(), Some(LIMIT)).await;
    gateway.fill(Target::Result, "max_bytes").await;
    gateway.expire_all().await;
    gateway.recover().await;
    for _ in 0..4 {
        gateway.fill(Target::Tree, "max_bytes").await;
        gateway.expire_all().await;
        gateway.assert_within_limit().await;
    }
}

async fn store_far_above_max_bytes_shrinks_once_it_is_drained<E: Engine>() {
    let directory = TempDir::new().unwrap();
    let gateway = Gateway::<E>::open(directory.path(), None).await;
    for _ in 0..90 {
        gateway.store.push((0..100).map(|_| entry(READING.into())).collect()).await.unwrap();
    }
    gateway.drain().await;
    gateway.store.close().await.unwrap();
    // Like a store of 0.1.2, it now has no count of the deleted bytes.
    fs::write(directory.path().join("einmal.started"), "").unwrap();
    let gateway = Gateway::<E>::open(directory.path(), Some(LIMIT)).await;
    gateway.recover().await;
    gateway.assert_within_limit().await;
}

async fn message_that_does_not_fit_is_refused_alone<E: Engine>() {
    let directory = TempDir::new().unwrap();
    let store = Gateway::<E>::open(directory.path(), Some(LIMIT)).await.store;
    let job = |entry| vec![AcceptRequest { key: new_key(), fingerprint: None, failed_in: None, entry }];
    let large = entry(vec![0; 10 << 20].into());
    assert_eq!(store.push(vec![large.clone()]).await.unwrap_err().kind(), StoreErrorKind::Full);
    assert_eq!(store.accept(job(large)).await.unwrap_err().kind(), StoreErrorKind::Full);
    store.accept(job(entry(READING.into()))).await.unwrap();
}

/// Jobs that a handler has sent get their records only when they run.
async fn store_that_is_full_of_sent_jobs_runs_them<E: Engine>() {
    async fn run(_: Context) -> Result<(), Failure> {
        Ok(())
    }
    let directory = TempDir::new().unwrap();
    let config =
        EmbeddedConfig::<E>::builder(directory.path()).max_bytes(LIMIT).durability(Durability::Flush);
    let store = EmbeddedStore::open(config.build().unwrap()).await.unwrap();
    let jobs = Jobs::builder(store.clone(), "reports").build().unwrap();
    let job = || jobs.entry(Job::new(new_key().id().as_str(), READING.repeat(3))).unwrap();
    let mut sent = 0;
    until_async("a full store", TIMEOUT, async || {
        while store.push((0..32).map(|_| job()).collect()).await.is_ok() {
            sent += 32;
        }
        store.stats().await.unwrap().bytes_left == Some(0)
    })
    .await;

    let (worker, stop) = (jobs.worker().handle(run).unwrap(), CancellationToken::new());
    let recovers = async {
        let is_empty = async || store.look().await.unwrap().iter().all(|queue| queue.waiting == 0);
        until_async("an empty queue", TIMEOUT, is_empty).await;
        until_async("an accepted job", TIMEOUT, async || store.push(vec![job()]).await.is_ok()).await;
        until_async("the new job's run", TIMEOUT, is_empty).await;
        stop.cancel();
    };
    assert_eq!(tokio::join!(worker.run(stop.clone()), recovers).0.unwrap().ran_ok, sent + 1);
}

/// Cleaning gets only a fifth of the writer's time.
const CLEANING_TIMEOUT: Duration = TIMEOUT.saturating_mul(5);

/// Sets `keys` of a handler's tree to `value`. It retries like a worker while the store is full.
async fn put(gateway: &Gateway<Sled>, keys: impl Iterator<Item = u32>, value: &[u8]) {
    for keys in keys.collect::<Vec<_>>().chunks(50) {
        until_async("an accepted write", CLEANING_TIMEOUT, async || {
            let Ok(claim) = gateway.claim().await else { return false };
            let mut tx = gateway.store.begin(&claim).await.unwrap();
            keys.iter().for_each(|key| tx.put("devices", &key.to_be_bytes(), value).unwrap());
            let _ = gateway.store.commit(tx, &claim, None).await.unwrap();
            true
        })
        .await;
    }
}

#[tokio::test]
async fn garbage_of_overwritten_values_does_not_keep_sled_full() {
    let directory = TempDir::new().unwrap();
    let gateway = Gateway::open(directory.path(), Some(LIMIT)).await;
    let mut random = StdRng::seed_from_u64(1);
    for round in 0..12 {
        put(&gateway, (0..300).map(|_| random.random_range(0..300)), &[round; 6000]).await;
    }
    gateway.assert_within_limit().await;
}

/// Version 0.1.3 left such a file on ZFS.
#[cfg(unix)]
#[tokio::test]
async fn sparse_file_is_not_kept_as_the_reserve() {
    use std::os::unix::fs::MetadataExt;
    let directory = TempDir::new().unwrap();
    let reserve = directory.path().join("einmal.reserve");
    let mut gateway = Gateway::<Sled>::open(directory.path(), None).await;
    gateway.restart(|| fs::File::create(&reserve).unwrap().set_len(64 << 20).unwrap()).await;
    assert!(reserve.metadata().ok().is_none_or(|file| file.blocks() * 512 >= file.len()));
}

on_both_engines! {
    long_outage_stays_within_max_bytes_and_is_recovered_from,
    expiry_frees_results_but_not_the_handlers_trees,
    store_far_above_max_bytes_shrinks_once_it_is_drained,
    message_that_does_not_fit_is_refused_alone,
    store_that_is_full_of_sent_jobs_runs_them,
}
