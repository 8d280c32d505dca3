//! Tests that the embedded stores keep exact counts while records expire, and that fjall frees their space.

use std::collections::HashMap;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use einmal::__private::with_test_format;
use einmal::claim::{Claim, ClaimAnswer, ClaimRequest, Failing, Rules, SettleRequest, Token, Transition};
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Engine};
use einmal::store::fjall::{Durability, Fjall};
use einmal::store::sled::Sled;
use einmal::{DedupKey, DedupStore, DedupStoreExt, FjallStore, MessageId, Policy, Scope, StoreFormat};
use einmal_testkit::ManualClock;
use einmal_testkit::conformance::{Bounds, Harness};
use rand::prelude::*;

use crate::embedded::Embedded;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

fn key(id: u32) -> DedupKey {
    DedupKey::new(Scope::new(format!("scope{}", id % 3)).unwrap(), MessageId::new(format!("id{id}")).unwrap())
}

fn config<E: Engine>(path: &Path, clock: &ManualClock, format: StoreFormat) -> EmbeddedConfig<E> {
    with_test_format(EmbeddedConfig::builder(path), format)
        .clock(clock.shared())
        .durability(Durability::Flush)
        .build()
        .unwrap()
}

async fn claim(store: &impl DedupStore, id: u32, retention: Duration) -> Option<Claim> {
    let (rules, token) = (Rules { retention, ..Policy::default().rules() }, Token::random());
    let request = ClaimRequest { key: key(id), token, fingerprint: None, rules, started: false, group: None };
    match store.claim(request).await.unwrap() {
        ClaimAnswer::Acquired(claim) => Some(claim),
        ClaimAnswer::Completed(_) => None,
        other => panic!("{id}: {other:?}"),
    }
}

async fn complete(store: &impl DedupStore, ids: Range<u32>, retention: Duration) {
    let mut requests = Vec::new();
    for id in ids {
        let claim = claim(store, id, retention).await.unwrap();
        requests.push(SettleRequest { claim, verb: Transition::Complete { result: None }, group: None });
    }
    assert!(store.settle_many(requests).await.iter().all(Result::is_ok));
}

async fn keys_after_purge(store: &impl DedupStore) -> u64 {
    while store.purge_expired(1000).await.unwrap().more {}
    store.stats().await.unwrap().keys
}

fn table_bytes(path: &Path) -> u64 {
    let tables = std::fs::read_dir(path.join("db/keyspaces/1/tables")).unwrap();
    tables.filter_map(|table| Some(table.ok()?.metadata().ok()?.len())).sum()
}

/// Reuses a few keys before, during and after the purge of their old records.
async fn counts_match_a_model<E: Engine>(format: StoreFormat) {
    let (dir, clock) = (tempfile::tempdir().unwrap(), ManualClock::new());
    let config = config::<E>(dir.path(), &clock, format);
    let (mut random, mut seconds_left) = (StdRng::seed_from_u64(1), HashMap::new());
    for _ in 0..3 {
        let store = EmbeddedStore::open(config.clone()).await.unwrap();
        for step in 0..einmal_services::short_or_long(200, 500) {
            let id = random.random_range(0..20);
            match random.random_range(0..10) {
                0 => {
                    store.forget(&key(id)).await.unwrap();
                    seconds_left.remove(&id);
                }
                1 => {
                    clock.advance(SECOND);
                    seconds_left.values_mut().for_each(|left| *left -= 1);
                    seconds_left.retain(|_, left| *left > 0);
                }
                2 => assert_eq!(keys_after_purge(&store).await, seconds_left.len() as u64, "step {step}"),
                kind => {
                    let seconds: u32 = random.random_range(1..4);
                    let claim = claim(&store, id, seconds * SECOND).await;
                    assert_eq!(claim.is_none(), seconds_left.contains_key(&id), "step {step}");
                    let Some(claim) = claim else { continue };
                    store.purge_expired(random.random_range(0..3)).await.unwrap();
                    store.complete(&claim, (kind == 3).then(|| vec![7; 9000].into())).await.unwrap();
                    seconds_left.insert(id, seconds);
                }
            }
        }
        store.close().await.unwrap();
        assert_eq!(EmbeddedStore::verify(&config).unwrap().findings, [""; 0]);
    }
}

#[tokio::test]
async fn counts_stay_exact_on_fjall() {
    counts_match_a_model::<Fjall>(StoreFormat::Compact).await;
    counts_match_a_model::<Fjall>(StoreFormat::Original).await;
}

#[tokio::test]
async fn counts_stay_exact_on_sled() {
    counts_match_a_model::<Sled>(StoreFormat::Compact).await;
}

#[tokio::test]
async fn counts_survive_a_crash_during_a_purge() {
    let harness = Embedded::<Fjall>::default();
    let store = harness.open(Bounds { max_keys: 100, max_keys_per_scope: 100 }).await;
    complete(&store, 0..30, HOUR).await;
    harness.advance(HOUR).await;
    assert_eq!(store.purge_expired(13).await.unwrap().removed, 13);
    complete(&store, 0..5, HOUR).await;
    let store = harness.crash(store).await.unwrap();
    complete(&store, 5..10, HOUR).await;
    assert_eq!(keys_after_purge(&store).await, 10);
    harness.advance(HOUR).await;
    assert_eq!(keys_after_purge(&store).await, 0);
}

#[tokio::test]
async fn idle_store_shrinks_and_no_older_record_reappears() {
    let shrinks = async |format| {
        let (dir, clock) = (tempfile::tempdir().unwrap(), ManualClock::new());
        let config = config(dir.path(), &clock, format);
        let store = FjallStore::open(config.clone()).await.unwrap();
        let first = claim(&store, 0, 100 * HOUR).await.unwrap();
        store.fail(&first, Failing::Retry { delay: Duration::ZERO }).await.unwrap();
        complete(&store, 1..100, HOUR + Duration::from_micros(1)).await;
        complete(&store, 100..4000, HOUR).await;
        store.close().await.unwrap();
        let full = table_bytes(dir.path());

        let store = FjallStore::open(config.clone()).await.unwrap();
        complete(&store, 0..1, HOUR).await;
        clock.advance(HOUR);
        #[expect(clippy::disallowed_methods, reason = "compaction runs in real time")]
        let start = Instant::now();
        while table_bytes(dir.path()) > full / 10 {
            assert_eq!(keys_after_purge(&store).await, 99);
            assert!(start.elapsed() < 30 * SECOND, "{format}: {} of {full} bytes", table_bytes(dir.path()));
            tokio::time::sleep(SECOND / 50).await;
        }
        assert_eq!(store.get(&key(0)).await.unwrap(), None, "{format}");
        for id in 1..100 {
            assert!(claim(&store, id, HOUR).await.is_none(), "{format}: {id} has not expired");
        }
        store.close().await.unwrap();
        assert_eq!(FjallStore::verify(&config).unwrap().findings, [""; 0]);
    };
    tokio::join!(shrinks(StoreFormat::Compact), shrinks(StoreFormat::Original));
}
