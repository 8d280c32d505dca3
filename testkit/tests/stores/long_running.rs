//! Tests what an embedded store needs to run for years: backups, range scans, trimming and the commit interval.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::{Range, RangeBounds};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use einmal::__private::{WritePoint, with_test_format};
use einmal::claim::{Claim, ClaimAnswer, ClaimRequest, Rules, Token};
use einmal::jobs::{Job, Jobs};
use einmal::outbox::{Message, Outbox};
use einmal::relay::{Destination, Outgoing, Relay, Undelivered};
use einmal::store::embedded::{EmbeddedConfig, EmbeddedConfigBuilder, EmbeddedStore, EmbeddedTx, Engine};
use einmal::store::queue::QueueStore;
use einmal::{
    Context, DedupStore, DedupStoreExt, Durability, Failure, Incomplete, Reply, StoreError, StoreFormat,
    TransactionalStore, TxHandler,
};
use einmal_services::wait::until_async;
use futures_util::future::join_all;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use crate::gateway::{Gateway, LIMIT, MIB, TIMEOUT, Target, entry, new_key, on_both_engines};

const SECOND: Duration = Duration::from_secs(1);

/// Returns settings with which the log is flushed often, and a backup has little memory.
fn small<E: Engine>(directory: &TempDir) -> EmbeddedConfigBuilder<E> {
    EmbeddedConfig::builder(directory.path())
        .log_bytes(64 << 10)
        .cache_bytes(MIB)
        .durability(Durability::Flush)
}

async fn open<E: Engine>(config: EmbeddedConfigBuilder<E>) -> EmbeddedStore<E> {
    EmbeddedStore::open(config.build().unwrap()).await.unwrap()
}

async fn claim<E: Engine>(store: &EmbeddedStore<E>) -> Claim {
    let hour = 3600 * SECOND;
    let rules = Rules {
        lease: hour,
        retention: hour,
        max_failures: 1,
        max_crashes: 1,
        max_delay: hour,
        max_result: 0,
    };
    let request = ClaimRequest {
        key: new_key(),
        token: Token::random(),
        fingerprint: None,
        rules,
        started: true,
        group: None,
    };
    let ClaimAnswer::Acquired(claim) = store.claim(request).await.unwrap() else {
        panic!("the ID is not new")
    };
    claim
}

/// Completes a new ID together with `write` and one outbox message.
async fn commit<E: Engine>(store: &EmbeddedStore<E>, write: impl FnOnce(&mut EmbeddedTx)) {
    let claim = claim(store).await;
    let mut tx = store.begin(&claim).await.unwrap();
    write(&mut tx);
    store.attach(&mut tx, vec![entry("reading".into())].into()).await.unwrap();
    let _ = store.commit(tx, &claim, None).await.unwrap();
}

/// Sets each of the keys to `len` times `byte`, in a commit of its own.
async fn fill<E: Engine>(store: &EmbeddedStore<E>, keys: Range<u32>, byte: u8, len: usize) {
    for keys in keys.collect::<Vec<_>>().chunks(20) {
        join_all(
            keys.iter().map(|key| {
                commit(store, move |tx| tx.put("t", &key.to_be_bytes(), vec![byte; len]).unwrap())
            }),
        )
        .await;
    }
}

/// Returns the numbers of IDs and outbox messages, and the tree.
async fn contents<E: Engine>(store: &EmbeddedStore<E>) -> (u64, u64, Vec<(Bytes, Bytes)>) {
    let waiting = store.look().await.unwrap().iter().map(|queue| queue.waiting).sum();
    (
        store.stats().await.unwrap().keys,
        waiting,
        store.view("t").unwrap().iter().map(Result::unwrap).collect(),
    )
}

async fn restore<E: Engine>(backup: &[u8]) -> (u64, u64, Vec<(Bytes, Bytes)>) {
    let directory = TempDir::new().unwrap();
    let config = small::<E>(&directory).build().unwrap();
    EmbeddedStore::import(&config, backup, Incomplete::Refuse).unwrap();
    assert_eq!(EmbeddedStore::verify(&config).unwrap().findings, [""; 0]);
    let store = EmbeddedStore::open(config).await.unwrap();
    let contents = contents(&store).await;
    store.close().await.unwrap();
    contents
}

struct StallingWriter {
    bytes: Vec<u8>,
    stall_at: usize,
    stalled: CancellationToken,
    resume: mpsc::Receiver<()>,
}

impl Write for StallingWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.bytes.len() >= self.stall_at {
            self.stalled.cancel();
            let _ = self.resume.recv();
        }
        self.bytes.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Makes a backup whose destination hangs after `stall_at` bytes, until `meanwhile` has finished.
async fn stalled_backup<E: Engine>(
    store: &EmbeddedStore<E>,
    stall_at: usize,
    meanwhile: impl Future<Output = ()>,
) -> Result<Vec<u8>, StoreError> {
    let ((hold, resume), stalled, store) = (mpsc::channel(), CancellationToken::new(), store.clone());
    let mut to = StallingWriter { bytes: Vec::new(), stall_at, stalled: stalled.clone(), resume };
    let backup = tokio::task::spawn_blocking(move || store.backup_to_writer(&mut to).map(|_| to.bytes));
    tokio::time::timeout(TIMEOUT, stalled.cancelled()).await.expect("the backup must get that far");
    tokio::time::timeout(TIMEOUT, meanwhile).await.expect("the backup must not stop the store");
    drop(hold);
    backup.await.unwrap()
}

async fn backup_has_the_state_at_its_start<E: Engine>() {
    for (format, stall_at) in [(StoreFormat::Compact, 0), (StoreFormat::Original, 60_000)] {
        let directory = TempDir::new().unwrap();
        let store = open(with_test_format(small::<E>(&directory), format)).await;
        fill(&store, 0..400, 1, 200).await;
        let _running = claim(&store).await;
        let before = contents(&store).await;
        let backup = stalled_backup(&store, stall_at, async {
            assert_eq!(store.keep_last("t", 300).await.unwrap(), 100);
            fill(&store, 350..450, 2, 3000).await;
            fill(&store, 300..400, 3, 3000).await;
            assert!(store.backup_to_writer(io::sink()).unwrap_err().to_string().contains("another backup"));
        });
        let after = restore::<E>(&backup.await.unwrap()).await;
        assert!(after == before, "{} IDs, {} messages, {} entries", after.0, after.1, after.2.len());
    }
}

async fn hung_backup_fails_without_stopping_the_store<E: Engine>() {
    let directory = TempDir::new().unwrap();
    let store = open(small::<E>(&directory)).await;
    fill(&store, 0..260, 1, 8000).await;
    let error = stalled_backup(&store, 0, fill(&store, 0..260, 2, 8000)).await.map(drop).unwrap_err();
    assert!(error.to_string().contains("fell 1 MiB behind"), "{error}");
    let restart = async {
        store.close().await.unwrap();
        assert_eq!(contents(&open(small::<E>(&directory)).await).await.0, 520);
    };
    assert!(stalled_backup(&store, 1000, restart).await.is_err());
}

async fn backups_to_a_file_and_through_the_socket_are_consistent_under_load<E: Engine>() {
    let (directory, target) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let (store, file) = (open(small::<E>(&directory)).await, target.path().join("backup"));
    let error = store.backup(file.join("missing")).await.unwrap_err();
    assert!(error.to_string().contains("cannot be written"), "{error}");
    assert_eq!(store.backup(&file).await.unwrap().records, 0);
    fill(&store, 0..200, 1, 500).await;
    let backups = async {
        tokio::spawn({
            let (store, file) = (store.clone(), file.clone());
            async move { store.backup(file).await }
        })
        .await
        .unwrap()
        .unwrap();
        let mut backups = vec![std::fs::read(&file).unwrap()];
        #[cfg(unix)]
        {
            let (path, mut bytes) = (directory.path().to_owned(), Vec::new());
            let fetch = move || {
                einmal::store::embedded::SocketStore::backup_to_writer(&path, &mut bytes).map(|_| bytes)
            };
            backups.push(tokio::task::spawn_blocking(fetch).await.unwrap().unwrap());
        }
        backups
    };
    for backup in tokio::join!(backups, fill(&store, 200..1200, 1, 500)).0 {
        let (_, waiting, tree) = restore::<E>(&backup).await;
        assert!(waiting >= 200 && waiting == tree.len() as u64, "{waiting} messages, {} entries", tree.len());
    }
    assert_eq!(std::fs::read_dir(target.path()).unwrap().count(), 1);
}

async fn ranges_match_a_model_from_both_ends<E: Engine>() {
    let directory = TempDir::new().unwrap();
    let (store, mut model) = (open(small::<E>(&directory)).await, BTreeMap::new());
    let (view, rng) = (store.view("t").unwrap(), &mut StdRng::seed_from_u64(1));
    // These keys are prefixes of each other, and have runs of the lowest and the highest byte.
    let key = |rng: &mut StdRng| -> Vec<u8> {
        let runs = 0..*[0, 1, 2, 3, 4, 5, 6, 6].choose(rng).unwrap();
        runs.flat_map(|_| vec![*[0, 1, 2, 254, 255].choose(rng).unwrap(); *[1, 1, 12].choose(rng).unwrap()])
            .collect()
    };
    let bound =
        |rng: &mut StdRng| [Included(key(rng)), Excluded(key(rng)), Unbounded].choose(rng).unwrap().clone();
    for round in 0..24 {
        commit(&store, |tx| {
            for key in (0..300).map(|_| key(rng)) {
                tx.put("t", &key, [round; 100]).unwrap();
                model.insert(key, vec![round; 100]);
            }
            ["s", "u"].iter().for_each(|neighbour| tx.put(neighbour, &[], "").unwrap());
        })
        .await;
        if round % 4 == 3 {
            let (range, len) = ((bound(rng), bound(rng)), model.len());
            model.retain(|key, _| !range.contains(key));
            assert_eq!(store.remove_range("t", range).await.unwrap(), (len - model.len()) as u64);
        }
        for ends in [&[true][..], &[false], &[true, false]] {
            let range = (bound(rng), bound(rng));
            let mut expected = model.clone().into_iter().filter(|(key, _)| range.contains(key));
            let mut found = view
                .range(range.clone())
                .map(Result::unwrap)
                .map(|(key, value)| (key.to_vec(), value.to_vec()));
            for from_back in ends.iter().cycle().take(model.len() + 2) {
                let (found, expected) = if *from_back {
                    (found.next_back(), expected.next_back())
                } else {
                    (found.next(), expected.next())
                };
                assert_eq!(found, expected, "round {round}, {ends:?}, {range:?}");
            }
        }
    }
    let overlong = vec![255; 70_000];
    assert_eq!(view.range(..overlong.as_slice()).rev().count(), model.len());
    assert!(
        view.range(overlong.as_slice()..).next().is_none()
            && view.scan(Some(&overlong), 1).unwrap().is_empty()
    );
    assert_eq!(store.keep_last("t", 0).await.unwrap(), model.len() as u64);
    assert_eq!(["s", "t", "u"].map(|tree| store.view(tree).unwrap().iter().rev().count()), [1, 0, 1]);
}

/// sled's own reverse iterator panics on these keys.
async fn keys_with_negative_numbers_are_read_in_reverse<E: Engine>() {
    let directory = TempDir::new().unwrap();
    let store = open(small::<E>(&directory)).await;
    for sensor in 0..30 {
        let key = |number: i64| [&[sensor][..], &number.to_be_bytes()].concat();
        commit(&store, |tx| (-41..0).for_each(|number| tx.put("t", &key(number), "").unwrap())).await;
    }
    store.close().await.unwrap();
    let store = open(small::<E>(&directory)).await;
    assert_eq!(store.view("t").unwrap().iter().rev().map(Result::unwrap).count(), 30 * 41);
}

async fn trimming_a_ledger_frees_a_full_store<E: Engine>() {
    let directory = TempDir::new().unwrap();
    let gateway = Gateway::<E>::open(directory.path(), Some(LIMIT)).await;
    let (len, store) = (gateway.fill(Target::Tree, "max_bytes").await as u64, gateway.store.clone());
    assert_eq!(
        tokio::spawn(async move { store.keep_last("ledger", 2).await }).await.unwrap().unwrap(),
        len - 2
    );
    gateway.recover().await;
    gateway.handle(Target::Tree).await.unwrap();
    let keys: Vec<_> =
        gateway.store.view("ledger").unwrap().iter().rev().map(|entry| entry.unwrap().0).collect();
    assert_eq!(keys, [len + 1, len, len - 1].map(|key| key.to_be_bytes().to_vec()));
}

/// Opens a store with a commit interval, and counts its syncs.
async fn open_counting<E: Engine>(
    directory: &TempDir,
    interval: Duration,
) -> (EmbeddedStore<E>, Arc<AtomicU64>) {
    let syncs = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&syncs);
    let probe = move |point| {
        counter.fetch_add(u64::from(point == WritePoint::AfterSync), SeqCst);
    };
    (open(EmbeddedConfig::builder(directory.path()).commit_interval(interval).probe(probe)).await, syncs)
}

async fn commit_interval_combines_writes_and_confirms_none_early<E: Engine>() {
    let directory = TempDir::new().unwrap();
    assert_eq!(
        small::<E>(&directory).commit_interval(2 * SECOND).build().unwrap_err().field(),
        "commit_interval"
    );
    let (store, syncs) = open_counting::<E>(&directory, SECOND).await;
    let start = tokio::time::Instant::now();
    join_all((0..20).map(async |number| {
        tokio::time::sleep(SECOND / 50 * number).await;
        let before = syncs.load(SeqCst);
        commit(&store, |_| ()).await;
        assert!(syncs.load(SeqCst) > before, "a write was confirmed before its sync");
    }))
    .await;
    assert!(syncs.load(SeqCst) <= 1 + start.elapsed().as_secs(), "{syncs:?} syncs");

    let releases = async {
        for _ in 0..40 {
            let release = einmal::claim::Transition::Release { delay: Duration::ZERO };
            let _ = store.settle(&claim(&store).await, release).await.unwrap();
        }
    };
    tokio::time::timeout(TIMEOUT, releases).await.expect("a release must not wait for the interval");
    let increments = join_all((0..40).map(async |_| {
        let claim = claim(&store).await;
        loop {
            let mut tx = store.begin(&claim).await.unwrap();
            let total = tx.get("t", b"total").unwrap().map_or(0, |total| total[0]);
            tx.put("t", b"total", [total + 1]).unwrap();
            if store.commit_alone(tx).await.unwrap() {
                break;
            }
        }
    }));
    tokio::time::timeout(TIMEOUT, increments).await.expect("a conflict must not cost an interval");
    let mut held = Box::pin(store.push(vec![entry("held".into())]));
    assert!(futures_util::FutureExt::now_or_never(&mut held).is_none());
    store.close().await.unwrap();
    held.await.expect("closing must write the held jobs");
}

struct Forward;

#[async_trait::async_trait]
impl<E: Engine> TxHandler<EmbeddedStore<E>> for Forward {
    async fn handle(&self, context: Context, tx: &mut EmbeddedTx) -> Result<Reply, Failure> {
        let (sensor, reading): (String, String) = context.json()?;
        tx.put("latest", sensor.as_bytes(), [0; 8]).unwrap();
        context.send(Message::to("uplink").named("reading").in_order_of(&sensor).payload(reading))?;
        Ok(Reply::default())
    }
}

struct Uplink(Arc<AtomicU64>);

#[async_trait::async_trait]
impl Destination for Uplink {
    async fn deliver(&self, _: &Outgoing) -> Result<(), Undelivered> {
        self.0.fetch_add(1, SeqCst);
        Ok(())
    }
}

/// At one reading per interval, this would exceed the timeout.
async fn backlog_of_one_ordering_key_drains_despite_the_commit_interval<E: Engine>() {
    let directory = TempDir::new().unwrap();
    let (store, _) = open_counting::<E>(&directory, SECOND).await;
    let (jobs, delivered) =
        (Jobs::builder(store.clone(), "readings").build().unwrap(), Arc::new(AtomicU64::new(0)));
    let job = |id: u32| Job::json(id.to_string(), &("boiler", "61.5")).unwrap().ordering_key("boiler");
    jobs.enqueue_all((0..40).map(job)).await.unwrap();
    let worker = jobs.worker().outbox(Outbox::new(["uplink"])).build_in_tx(store.clone(), Forward).unwrap();
    let relay = Relay::builder(store).destination("uplink", Uplink(Arc::clone(&delivered))).build().unwrap();
    let stop = CancellationToken::new();
    let (worker, relay, ()) = tokio::join!(worker.run(stop.clone()), relay.run(stop.clone()), async {
        until_async("all readings", TIMEOUT, async || delivered.load(SeqCst) == 40).await;
        stop.cancel();
    });
    assert_eq!((worker.unwrap().ran_ok, relay.is_ok()), (40, true));
}

on_both_engines! {
    backup_has_the_state_at_its_start,
    hung_backup_fails_without_stopping_the_store,
    backups_to_a_file_and_through_the_socket_are_consistent_under_load,
    ranges_match_a_model_from_both_ends,
    keys_with_negative_numbers_are_read_in_reverse,
    trimming_a_ledger_frees_a_full_store,
    commit_interval_combines_writes_and_confirms_none_early,
    backlog_of_one_ordering_key_drains_despite_the_commit_interval,
}
