//! Tests what the conformance suite cannot see of steps in the embedded stores: syncs, copies and the socket.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use einmal::__private::{WritePoint, with_test_format};
use einmal::claim::{Claim, ClaimAnswer, ClaimRequest, Rules, Token};
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Engine};
use einmal::store::queue::QueueStore;
use einmal::store::steps::{StepWrite, StoredStep};
use einmal::store::{fjall::Fjall, sled::Sled};
use einmal::{DedupKey, DedupStore, DedupStoreExt, Incomplete, StoreFormat};
use einmal_testkit::ManualClock;
use tempfile::TempDir;

use crate::gateway::{Gateway, LIMIT, Target, new_key};

const HOUR: Duration = Duration::from_secs(3600);

async fn acquire(store: &dyn DedupStore, key: DedupKey) -> Claim {
    let rules = Rules {
        lease: HOUR,
        retention: 24 * HOUR,
        max_failures: 5,
        max_crashes: 5,
        max_delay: HOUR,
        max_result: 0,
    };
    let request =
        ClaimRequest { key, token: Token::random(), fingerprint: None, rules, started: true, group: None };
    match store.claim(request).await.unwrap() {
        ClaimAnswer::Acquired(claim) => claim,
        other => panic!("{other:?}"),
    }
}

fn step(name: &str, revision: u32, len: usize) -> StepWrite {
    StepWrite { name: name.to_owned(), revision, value: (0..251).cycle().take(len).collect() }
}

async fn write(store: &dyn DedupStore, claim: &Claim, step: StepWrite) {
    store.steps().unwrap().write_step(claim, step).await.unwrap().unwrap();
}

async fn read(store: &dyn DedupStore, claim: &Claim) -> Vec<StoredStep> {
    store.steps().unwrap().read_steps(&claim.key).await.unwrap()
}

async fn remove(store: &dyn DedupStore, claim: &Claim) {
    store.steps().unwrap().remove_steps(vec![(claim.key.clone(), claim.fence)]).await.unwrap();
}

async fn copies_keep_steps<Source: Engine, Destination: Engine>(format: StoreFormat) {
    let directory = TempDir::new().unwrap();
    let config = EmbeddedConfig::<Source>::builder(directory.path().join("source"));
    let config = with_test_format(config, format).build().unwrap();
    let store = EmbeddedStore::open(config.clone()).await.unwrap();
    let claim = acquire(&store, new_key()).await;
    for step in [step("a", 0, 50_000), step("a", 1, 20_000), step("ab", 2, 0)] {
        write(&store, &claim, step).await;
    }
    let steps = read(&store, &claim).await;
    assert_eq!((steps.len(), &steps[0].value), (2, &step("a", 1, 20_000).value));
    let mut backup = Vec::new();
    store.backup_to_writer(&mut backup).unwrap();
    store.close().await.unwrap();

    let copy = EmbeddedConfig::<Destination>::new(directory.path().join("copy")).unwrap();
    EmbeddedStore::import(&copy, backup.as_slice(), Incomplete::Refuse).unwrap();
    let verified = EmbeddedStore::verify(&copy).unwrap();
    assert_eq!((verified.findings, verified.user_entries), (vec![], 0));
    assert_eq!(read(&EmbeddedStore::open(copy).await.unwrap(), &claim).await, steps);

    assert_eq!(EmbeddedStore::convert(&config).unwrap().is_some(), format == StoreFormat::Original);
    assert_eq!(read(&EmbeddedStore::open(config).await.unwrap(), &claim).await, steps);
}

#[tokio::test]
async fn steps_survive_backup_import_and_conversion() {
    copies_keep_steps::<Sled, Fjall>(StoreFormat::Original).await;
    copies_keep_steps::<Fjall, Sled>(StoreFormat::Compact).await;
}

#[tokio::test]
async fn step_costs_one_sync_and_its_removal_waits_for_a_write_a_purge_or_the_close() {
    for interval in [Duration::ZERO, Duration::from_millis(20)] {
        let (directory, syncs) = (TempDir::new().unwrap(), Arc::new(AtomicUsize::new(0)));
        let counter = Arc::clone(&syncs);
        let config = EmbeddedConfig::<Sled>::builder(directory.path()).probe(move |point| {
            counter.fetch_add(usize::from(point == WritePoint::AfterSync), Relaxed);
        });
        let config = config.commit_interval(interval).clock(ManualClock::default().shared()).build().unwrap();
        let store = EmbeddedStore::open(config.clone()).await.unwrap();
        store.purge_expired(10).await.unwrap();
        for round in 0..3 {
            syncs.store(0, Relaxed);
            let claim = acquire(&store, new_key()).await;
            assert_eq!(read(&store, &claim).await, []);
            write(&store, &claim, step("charge", 0, 10)).await;
            store.complete(&claim, None).await.unwrap();
            remove(&store, &claim).await;
            // This returns once the writer has handled the removal.
            store.look().await.unwrap();
            assert_eq!(syncs.load(Relaxed), 2);
            if round == 1 {
                store.purge_expired(10).await.unwrap();
                assert_eq!(syncs.load(Relaxed), 3);
            }
        }
        store.close().await.unwrap();
        let store = EmbeddedStore::open(config).await.unwrap();
        assert_eq!(store.steps().unwrap().keys_with_steps(None, 10).await.unwrap().keys, []);
    }
}

#[tokio::test]
async fn takeover_during_a_write_reads_the_step_unless_it_is_refused() {
    let (directory, clock) = (TempDir::new().unwrap(), ManualClock::default());
    let config = EmbeddedConfig::<Sled>::builder(directory.path()).clock(clock.shared());
    let store = EmbeddedStore::open(config.build().unwrap()).await.unwrap();
    for round in 0..20 {
        let old = acquire(&store, new_key()).await;
        clock.advance(2 * HOUR);
        // A long value gives the takeover time to fall between the check of the claim and the write.
        let write = store.steps().unwrap().write_step(&old, step("charge", 0, 100_000));
        let take_over = async {
            std::thread::sleep(Duration::from_micros(round * 25));
            read(&store, &acquire(&store, old.key.clone()).await).await
        };
        let (written, seen) = tokio::join!(write, take_over);
        assert_eq!(seen.len(), usize::from(written.unwrap().is_ok()));
    }
}

#[tokio::test]
async fn store_at_max_bytes_accepts_a_step() {
    let directory = TempDir::new().unwrap();
    let gateway = Gateway::<Fjall>::open(directory.path(), Some(LIMIT)).await;
    let claim = acquire(&gateway.store, new_key()).await;
    gateway.fill(Target::Result, "max_bytes").await;
    write(&gateway.store, &claim, step("charge", 0, 20_000)).await;
}

#[cfg(unix)]
#[tokio::test]
async fn steps_are_read_listed_and_removed_through_the_socket() {
    let directory = TempDir::new().unwrap();
    let store = EmbeddedStore::<Sled>::open(EmbeddedConfig::new(directory.path()).unwrap()).await.unwrap();
    let client = einmal::store::embedded::SocketStore::connect(directory.path()).await.unwrap().unwrap();
    let (claim, steps) = (acquire(&store, new_key()).await, client.steps().unwrap());
    write(&store, &claim, step("charge", 0, 10)).await;
    write(&client, &claim, step("email", 1, 10)).await;
    assert_eq!(read(&client, &claim).await.len(), 2);
    assert_eq!(steps.keys_with_steps(None, 10).await.unwrap().keys, std::slice::from_ref(&claim.key));
    steps.remove_step(&claim.key, "email", claim.fence).await.unwrap();
    assert!(matches!(&*read(&store, &claim).await, [step] if step.name == "charge"));
    remove(&client, &claim).await;
    assert_eq!(read(&store, &claim).await, []);
}
