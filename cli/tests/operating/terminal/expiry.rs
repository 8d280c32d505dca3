//! Tests `einmal expire` on every store.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use einmal::claim::{Claim, ClaimAnswer, ClaimRequest, Failing, SettleRequest, Token, Transition};
use einmal::operator::time::rfc3339;
use einmal::operator::{Actor, Operator};
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Engine};
use einmal::store::fjall::Fjall;
use einmal::store::sled::Sled;
use einmal::store::{DedupStoreExt, ExpireRequest};
use einmal::{
    Clock, DedupKey, DedupStore, FailReason, MemoryStore, MessageId, Policy, Scope, StoreErrorKind,
    SystemClock,
};
use einmal_postgres::{PostgresConfig, PostgresStore};
use einmal_redis::{RedisConfig, RedisStore};
use einmal_testkit::{Fault, FaultyStore, Method};
use serde_json::json;

use super::{TestWorker, assert_contains};
use crate::harness::{Deployment, StoreKind, until};

/// More IDs than any store scans in one step.
const OLD: usize = 9000;
/// These IDs of the scope `orders` must remain.
const RETAINED: [&str; 6] = ["running", "released", "pending", "failed", "forced", "recent"];
/// The stores are full with those IDs, one long result, and one ID of another scope.
const MAX_KEYS: usize = OLD + RETAINED.len() + 2;

fn key(scope: &str, id: &str) -> DedupKey {
    DedupKey::new(Scope::new(scope).unwrap(), MessageId::new(id).unwrap())
}

fn request(key: DedupKey) -> ClaimRequest {
    let rules = Policy::default().rules();
    ClaimRequest { key, token: Token::random(), fingerprint: None, rules, started: false, group: None }
}

async fn claim(store: &dyn DedupStore, scope: &str, id: &str) -> Claim {
    match store.claim(request(key(scope, id))).await {
        Ok(ClaimAnswer::Acquired(claim)) => claim,
        other => panic!("{id}: {other:?}"),
    }
}

/// Completes new IDs, and returns how many the store has accepted.
async fn complete(
    store: &dyn DedupStore,
    numbers: std::ops::Range<usize>,
    result: fn() -> Option<Bytes>,
) -> usize {
    let requests: Vec<_> = numbers.map(|number| request(key("orders", &format!("order-{number}")))).collect();
    let mut count = 0;
    for requests in requests.chunks(500) {
        let completions =
            store.claim_many(requests.to_vec()).await.into_iter().filter_map(|response| match response {
                Ok(ClaimAnswer::Acquired(claim)) => Some(SettleRequest {
                    claim,
                    verb: Transition::Complete { result: result() },
                    group: None,
                }),
                Err(error) if error.kind() == StoreErrorKind::Full => None,
                other => panic!("{other:?}"),
            });
        for response in store.settle_many(completions.collect()).await {
            response.unwrap();
            count += 1;
        }
    }
    count
}

async fn open(deployment: &Deployment) -> Arc<dyn DedupStore> {
    async fn embedded<E: Engine>(path: &str) -> Arc<dyn DedupStore> {
        let config = EmbeddedConfig::<E>::builder(path).max_keys(MAX_KEYS).build().unwrap();
        Arc::new(EmbeddedStore::open(config).await.unwrap())
    }
    let address = &deployment.address;
    match deployment.kind {
        StoreKind::Sled => embedded::<Sled>(address).await,
        StoreKind::Fjall => embedded::<Fjall>(address).await,
        StoreKind::Redis => Arc::new(RedisStore::connect(RedisConfig::new(address).unwrap()).await.unwrap()),
        StoreKind::Postgres => {
            let config = PostgresConfig::builder(address).max_keys(MAX_KEYS as u64).build().unwrap();
            Arc::new(PostgresStore::migrate_and_connect(config).await.unwrap())
        }
    }
}

async fn add_other_states(store: &dyn DedupStore) {
    let reject = || Failing::ForGood(FailReason::Rejected("no tax rate".to_owned()));
    claim(store, "orders", "running").await;
    store
        .fail(&claim(store, "orders", "released").await, Failing::Retry { delay: Duration::from_secs(60) })
        .await
        .unwrap();
    store.fail(&claim(store, "orders", "pending").await, reject()).await.unwrap();
    let failed = claim(store, "orders", "failed").await;
    store.fail(&failed, reject()).await.unwrap();
    store.dead_lettered(&failed).await.unwrap();
    store.complete(&claim(store, "orders", "forced").await, None).await.unwrap();
    store.force(&key("orders", "forced"), Duration::from_secs(3600)).await.unwrap();
    store.complete(&claim(store, "orders2", "order-1").await, None).await.unwrap();
}

fn expire_old_ids(kind: StoreKind) {
    let Some(deployment) = Deployment::new(kind) else { return };
    let mut worker = TestWorker::empty();
    worker.address.clone_from(&deployment.address);
    let store = &*worker.runtime.block_on(open(&deployment));
    let (long, cutoff) = worker.runtime.block_on(async {
        assert_eq!(complete(store, 0..OLD, || None).await, OLD);
        let long = claim(store, "orders", "long").await;
        store.complete(&long, Some(vec![7; 50_000].into())).await.unwrap();
        // The age counts from the completion, and not from this claim.
        let recent = claim(store, "orders", "recent").await;
        add_other_states(store).await;
        let cutoff = rfc3339(SystemClock.wall());
        // The command turns the time into an age, so the cutoff moves by the duration of one store call.
        tokio::time::sleep(Duration::from_secs(2)).await;
        store.complete(&recent, None).await.unwrap();
        if kind != StoreKind::Redis {
            assert_eq!(complete(store, OLD..OLD + 1, || None).await, 0, "the store is not full");
        }
        (long, cutoff)
    });

    let (line, counts) =
        (format!("expire orders --before {cutoff}"), json!({"expired": OLD + 1, "retained": 1}));
    assert_eq!(worker.json(0, &format!("{line} --dry-run")), counts);
    assert_eq!(worker.json(0, "audit"), json!([]));
    assert_eq!(worker.json(0, &format!("{line} --yes --who ada --why capacity")), counts);
    assert_contains(
        &worker.expect_exit(0, "audit"),
        &["ada", "capacity", "expire", "orders", "9001 removed"],
    );
    assert_contains(&worker.expect_exit(1, &line), &["1 completed ID, and none is that old"]);

    worker.runtime.block_on(async {
        for key in RETAINED.map(|id| key("orders", id)).into_iter().chain([key("orders2", "order-1")]) {
            assert!(store.get(&key).await.unwrap().is_some(), "{key} was removed");
        }
        if kind != StoreKind::Redis {
            assert_eq!(store.stats().await.unwrap().keys, 7);
        }
        assert!(claim(store, "orders", "long").await.fence > long.fence);
        assert_eq!(complete(store, OLD - 10..OLD + 10, || None).await, 20);
    });
}

#[test]
fn only_old_completed_ids_expire_on_sled() {
    expire_old_ids(StoreKind::Sled);
}

#[test]
fn only_old_completed_ids_expire_on_fjall() {
    expire_old_ids(StoreKind::Fjall);
}

#[test]
fn only_old_completed_ids_expire_on_postgres() {
    expire_old_ids(StoreKind::Postgres);
}

#[test]
fn only_old_completed_ids_expire_on_redis() {
    expire_old_ids(StoreKind::Redis);
}

fn expire_at_byte_limit<E: Engine>() {
    let worker = TestWorker::empty();
    let config =
        EmbeddedConfig::<E>::builder(&worker.address).log_bytes(1 << 20).max_bytes(16 << 20).build().unwrap();
    let store = EmbeddedStore::open_blocking(config).unwrap();
    let add = |numbers| worker.runtime.block_on(complete(&store, numbers, || Some(incompressible(3000))));
    let mut stored = 0;
    while add(stored..stored + 100) == 100 {
        stored += 100;
        assert!(stored < 100_000, "the store does not fill");
    }
    worker.expect_exit(0, "expire orders --older-than 0s --yes");
    let mut refilled = 0;
    until("the store to accept half as many IDs again", || {
        worker.runtime.block_on(store.purge_expired(250)).unwrap();
        while refilled < stored / 2 && add(refilled..refilled + 1) == 1 {
            refilled += 1 + add(stored * 2 + refilled * 100..stored * 2 + refilled * 100 + 100);
        }
        refilled >= stored / 2
    });
}

fn incompressible(len: usize) -> Bytes {
    let state = std::hash::RandomState::new();
    let words: Vec<_> =
        (0..len / 8).map(|index| std::hash::BuildHasher::hash_one(&state, index).to_le_bytes()).collect();
    words.into_flattened().into()
}

#[test]
fn expiry_frees_the_byte_limit_of_sled() {
    expire_at_byte_limit::<Sled>();
}

#[test]
fn expiry_frees_the_byte_limit_of_fjall() {
    expire_at_byte_limit::<Fjall>();
}

#[test]
fn mistakes_expire_nothing_and_a_stopped_store_can_be_expired() {
    let mut worker = TestWorker::with_dead_letters(&["failed"]);
    worker.fix();
    worker.deliver("a");
    for (code, arguments, message) in [
        (2, "orders --yes", "--older-than"),
        (2, "orders --older-than 3 --yes", "expected an age"),
        (2, "orders --before 2999-01-01 --yes", "future"),
        (2, "orders --older-than 0s", "pass --yes"),
        (2, "einmal:collected --older-than 0s --yes", "Einmal's own records"),
        (1, "order --older-than 0s --yes", "Check its name"),
        (1, "orders --older-than 3days --yes", "none is that old"),
        (1, "orders --older-than 9999years --yes", "none is that old"),
        (0, "orders --older-than 0s --yes --dry-run", "would expire 1 of 1"),
    ] {
        assert_contains(&worker.expect_exit(code, &format!("expire {arguments}")), &[message]);
    }
    worker.deliver("a");
    assert_eq!(worker.effects(), ["a"]);
    worker.stop();
    assert_contains(
        &worker.expect_exit(0, "expire consumer:orders --older-than 0s --yes"),
        &["Expired 1 of 1"],
    );
    worker.start();
    worker.deliver("a");
    assert_eq!(worker.effects(), ["a", "a"]);
}

#[tokio::test]
async fn expiry_continues_after_a_store_error() {
    let store = FaultyStore::new(MemoryStore::default());
    complete(&store, 0..OLD, || None).await;
    add_other_states(&store).await;
    store.faults().at(Method::Forget, 2, Fault::ErrorBefore);
    let (operator, scope) = (Operator::new(store.clone()), Scope::new("orders").unwrap());
    let report = operator.expire(&scope, Duration::ZERO, &Actor::new("ada", "")).await.unwrap();
    assert_eq!((report.expired, store.stats().await.unwrap().keys), (OLD as u64, 6));
}

#[tokio::test]
async fn id_that_runs_again_after_it_was_listed_is_retained() {
    let (store, key) = (MemoryStore::default(), key("orders", "order-0"));
    complete(&store, 0..1, || None).await;
    let completed_by = store.store_time().await.unwrap();
    let request = ExpireRequest { scope: key.scope().clone(), completed_by, dry_run: false, after: None };
    let is_removed = async || request.decide(store.get(&key).await.unwrap().as_ref()).1;
    assert!(is_removed().await);
    store.force(&key, Duration::from_secs(60)).await.unwrap();
    assert!(!is_removed().await);
    complete(&store, 0..1, || None).await;
    assert!(!is_removed().await);
}

#[test]
fn expired_message_is_redriven_only_with_its_flag() {
    let mut worker = TestWorker::empty();
    worker.fix();
    worker.start();
    let expired = einmal::Delivery::new(einmal::Position::in_log("orders", 0, 0), Some("open".into()))
        .with_headers(vec![("message-id".into(), Some("valve".into()))])
        .with_expires_at(Some(einmal::Timestamp::MIN));
    let handle = worker.running.as_mut().unwrap().0.push(expired);
    worker.runtime.block_on(handle.wait());
    let shown = worker.expect_exit(1, "redrive --yes");
    assert!(
        shown.contains("1 will be skipped: the message has expired, and runs only with --include-expired"),
        "{shown}"
    );
    assert_eq!(worker.effects(), [""; 0]);
    worker.expect_exit(0, "redrive --yes --include-expired");
    assert_eq!(worker.effects(), ["valve"]);
}
