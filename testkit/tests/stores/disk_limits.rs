//! Tests that the embedded stores stay within `max_bytes` and their disk, and accept work again without help.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use einmal::claim::{ClaimAnswer, ClaimRequest, Rules, Token};
use einmal::jobs::{Job, Jobs};
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Engine, check_capacity};
use einmal::store::fjall::Fjall;
use einmal::store::queue::{AcceptRequest, Entry, EntryId, QueueName, QueueStore, Take, Verdict};
use einmal::store::sled::Sled;
use einmal::{
    Context, DedupKey, DedupStore, DedupStoreExt, Durability, Failure, MessageId, Scope, StoreError,
    StoreErrorKind, TransactionalStore,
};
use einmal_services::wait::until_async;
use einmal_testkit::ManualClock;
use futures_util::future::join_all;
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

const MIB: u64 = 1 << 20;
const LIMIT: u64 = 16 * MIB;
const HOUR: Duration = Duration::from_secs(3600);
const TIMEOUT: Duration = Duration::from_secs(30);
const READING: &[u8] = &[7; 2048];

/// Where a handler puts its reading.
#[derive(Clone, Copy)]
enum Target {
    Outbox,
    Tree,
    Result,
}

struct Gateway<E: Engine> {
    store: EmbeddedStore<E>,
    config: EmbeddedConfig<E>,
    clock: ManualClock,
}

fn new_key() -> DedupKey {
    DedupKey::new(
        Scope::new("readings").unwrap(),
        MessageId::new(rand::random::<u64>().to_string().as_str()).unwrap(),
    )
}

fn uplink() -> QueueName {
    QueueName::new("uplink").unwrap()
}

fn entry(body: Bytes) -> Entry {
    Entry {
        queue: uplink(),
        id: EntryId::from_bytes(rand::random()),
        order: rand::random(),
        delay: Duration::ZERO,
        body,
    }
}

impl<E: Engine> Gateway<E> {
    async fn open(path: &Path, max_bytes: Option<u64>) -> Self {
        let clock = ManualClock::default();
        let mut config = EmbeddedConfig::builder(path).clock(clock.shared()).durability(Durability::Flush);
        if let Some(max_bytes) = max_bytes {
            config = config.max_bytes(max_bytes);
        }
        let config = config.build().unwrap();
        Self { store: EmbeddedStore::open(config.clone()).await.unwrap(), config, clock }
    }

    async fn restart(&mut self, meanwhile: impl FnOnce()) {
        self.store.close().await.unwrap();
        meanwhile();
        self.store = EmbeddedStore::open(self.config.clone()).await.unwrap();
    }

    async fn handle(&self, target: Target) -> Result<(), StoreError> {
        let rules = Rules {
            lease: HOUR,
            retention: HOUR,
            max_failures: 1,
            max_crashes: 1,
            max_delay: HOUR,
            max_result: usize::MAX,
        };
        let request = ClaimRequest {
            key: new_key(),
            token: Token::random(),
            fingerprint: None,
            rules,
            started: true,
            group: None,
        };
        let ClaimAnswer::Acquired(claim) = self.store.claim(request).await? else {
            panic!("the ID is not new")
        };
        let (mut tx, mut result) = (self.store.begin(&claim).await.unwrap(), None);
        match target {
            Target::Outbox => self.store.attach(&mut tx, vec![entry(READING.into())].into()).await.unwrap(),
            Target::Tree => tx.append("ledger", READING).unwrap(),
            Target::Result => result = Some(READING.into()),
        }
        let _ = self.store.commit(tx, &claim, result).await.expect("accepted work must finish");
        Ok(())
    }

    /// Handles readings until one is refused for `cause`, and returns how many were accepted.
    async fn fill(&self, target: Target, cause: &str) -> usize {
        let mut accepted = 0;
        loop {
            let results = join_all((0..32).map(|_| self.handle(target))).await;
            accepted += results.iter().flatten().count();
            assert!(accepted < 40_000, "the store has no limit");
            if let Some(error) = results.into_iter().find_map(Result::err) {
                assert!(error.kind() == StoreErrorKind::Full && error.to_string().contains(cause), "{error}");
                if self.store.stats().await.unwrap().bytes_left == Some(0) {
                    return accepted;
                }
            }
        }
    }

    /// Fills the outbox with more than `min` readings. It retries like a worker, because space returns in steps.
    async fn refill(&self, min: usize, cause: &str) -> usize {
        let mut accepted = 0;
        until_async("enough accepted readings", TIMEOUT, async || {
            accepted += self.fill(Target::Outbox, cause).await;
            accepted > min
        })
        .await;
        accepted
    }

    /// Forwards the whole outbox, and returns its length.
    async fn drain(&self) -> usize {
        let (holder, mut forwarded) = (Token::random(), 0);
        let held = self.store.hold(holder, vec![(uplink(), HOUR)]).await.unwrap().remove(0);
        loop {
            let shards = held.leases.iter().map(|lease| lease.shard).collect();
            let take = Take { queue: uplink(), shards, skip: Vec::new(), limit: 100, bytes: usize::MAX };
            let taken = self.store.take(take).await.unwrap().entries;
            if taken.is_empty() {
                QueueStore::release(&self.store, holder, &uplink(), None).await.unwrap();
                return forwarded;
            }
            forwarded += taken.len();
            let verdicts = taken.iter().map(|taken| (taken.place, Verdict::Done)).collect();
            self.store.finish(&uplink(), verdicts).await.unwrap();
        }
    }

    async fn expire_all(&self) {
        self.clock.advance(2 * HOUR);
        while self.store.purge_expired(1000).await.unwrap().more {}
    }

    /// Makes the calls of an idle worker until the store is healthy and has space.
    async fn recover(&self) {
        until_async("free space", TIMEOUT, async || {
            self.store.purge_expired(1000).await.unwrap();
            let stats = self.store.stats().await.unwrap();
            stats.bytes_left > Some(MIB) && self.health().is_empty()
        })
        .await;
    }

    fn health(&self) -> String {
        self.store.local_state().unwrap().health().read().reasons.concat()
    }

    fn doctor(&self) -> String {
        check_capacity(self.config.path()).to_string()
    }

    async fn assert_within_limit(&self) {
        // fjall's temporary copies do not count.
        until_async("files within max_bytes", TIMEOUT, async || {
            self.store.stats().await.unwrap().bytes_on_disk <= Some(LIMIT)
        })
        .await;
    }
}

async fn long_outage_stays_within_max_bytes_and_is_recovered_from<E: Engine>(_: &str) {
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

async fn expiry_frees_results_but_not_the_handlers_trees<E: Engine>(_: &str) {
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

async fn store_far_above_max_bytes_shrinks_once_it_is_drained<E: Engine>(_: &str) {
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

async fn message_that_does_not_fit_is_refused_alone<E: Engine>(_: &str) {
    let directory = TempDir::new().unwrap();
    let store = Gateway::<E>::open(directory.path(), Some(LIMIT)).await.store;
    let job = |entry| vec![AcceptRequest { key: new_key(), fingerprint: None, failed_in: None, entry }];
    let large = entry(vec![0; 10 << 20].into());
    assert_eq!(store.push(vec![large.clone()]).await.unwrap_err().kind(), StoreErrorKind::Full);
    assert_eq!(store.accept(job(large)).await.unwrap_err().kind(), StoreErrorKind::Full);
    store.accept(job(entry(READING.into()))).await.unwrap();
}

/// Jobs that a handler has sent get their records only when they run.
async fn store_that_is_full_of_sent_jobs_runs_them<E: Engine>(_: &str) {
    async fn run(_: Context) -> Result<(), Failure> {
        Ok(())
    }
    let directory = TempDir::new().unwrap();
    let config =
        EmbeddedConfig::<E>::builder(directory.path()).max_bytes(LIMIT).durability(Durability::Flush);
    let store = EmbeddedStore::open(config.build().unwrap()).await.unwrap();
    let jobs = Jobs::builder(store.clone(), "reports").build().unwrap();
    let job = || jobs.entry(Job::new(new_key().id().as_str(), READING.repeat(3))).unwrap();
    until_async("a full store", TIMEOUT, async || {
        while store.push((0..32).map(|_| job()).collect()).await.is_ok() {}
        store.stats().await.unwrap().bytes_left == Some(0)
    })
    .await;

    let (worker, stop) = (jobs.worker().handle(run).unwrap(), CancellationToken::new());
    let recovers = async {
        until_async("free space", TIMEOUT, async || store.stats().await.unwrap().bytes_left > Some(4 * MIB))
            .await;
        stop.cancel();
    };
    tokio::join!(worker.run(stop.clone()), recovers).0.unwrap();
}

/// Runs `test` again in a private mount namespace. Returns an empty disk there, and `None` here.
fn small_disk(test: &str, bytes: u64) -> Option<std::path::PathBuf> {
    const DISK: &str = "EINMAL_TEST_DISK";
    if let Some(disk) = std::env::var_os(DISK) {
        return Some(disk.into());
    }
    if !Command::new("unshare").args(["--mount", "true"]).output().is_ok_and(|output| output.status.success())
    {
        einmal_services::skip(test, "loop-devices", ": it needs root, util-linux and mount");
        return None;
    }
    let (directory, mut child) = (TempDir::new().unwrap(), Command::new("unshare"));
    let script =
        format!(r#"mount -t tmpfs -o size={bytes} einmal "${DISK}" && exec "$0" --exact {test} --nocapture"#);
    child.args(["--mount", "sh", "-c", &script]).arg(std::env::current_exe().unwrap());
    let output = child.env(DISK, directory.path()).output().unwrap();
    let output = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    println!("{output}");
    assert!(output.contains("1 passed"), "the test failed on its disk");
    None
}

async fn outages_do_not_fill_a_small_disk<E: Engine>(test: &str) {
    let Some(disk) = small_disk(test, LIMIT) else { return };
    let mut gateway = Gateway::<E>::open(&disk, None).await;
    for restarts in [false, true, false] {
        let accepted = gateway.refill(400, "disk is almost full").await;
        if restarts {
            gateway.restart(|| ()).await;
        }
        assert_eq!(gateway.drain().await, accepted);
        gateway.recover().await;
    }
}

async fn store_drains_on_a_disk_that_another_program_has_filled<E: Engine>(test: &str) {
    let Some(disk) = small_disk(test, 24 * MIB) else { return };
    let mut gateway = Gateway::<E>::open(&disk.join("store"), None).await;
    for _ in 0..2 {
        let mut accepted = gateway.fill(Target::Outbox, "disk is almost full").await;
        gateway.restart(|| drop(fs::write(disk.join("other"), vec![1; 24 << 20]).unwrap_err())).await;
        accepted += gateway.fill(Target::Outbox, "disk is almost full").await;
        assert!(gateway.health().contains("disk is almost full"), "{}", gateway.health());
        assert!(gateway.doctor().contains("disk is almost full"), "{}", gateway.doctor());
        assert_eq!(gateway.drain().await, accepted);
        fs::remove_file(disk.join("other")).unwrap();
        gateway.recover().await;
    }
}

async fn work_in_flight_finishes_when_another_program_fills_the_disk<E: Engine>(test: &str) {
    let Some(disk) = small_disk(test, LIMIT) else { return };
    let gateway = Gateway::<E>::open(&disk.join("store"), None).await;
    fs::write(disk.join("other"), vec![1; 16 << 20]).unwrap_err();
    let accepted = gateway.fill(Target::Outbox, "disk is almost full").await;
    assert_eq!(gateway.drain().await, accepted);
}

async fn new_store_is_refused_on_a_disk_that_is_too_small<E: Engine>(test: &str) {
    let Some(disk) = small_disk(test, 4 * MIB) else { return };
    let error = EmbeddedStore::<E>::open(EmbeddedConfig::new(&disk).unwrap()).await.unwrap_err();
    assert!(error.to_string().contains("4 MiB free, but a new store needs 14 MiB"), "{error}");
    assert!(check_capacity(&disk).is_failure());
}

/// Each opening adds a table, and fjall's list of tables overflows at 256.
#[tokio::test]
async fn fjall_survives_a_restart_loop_without_room_to_compact() {
    let test = "disk_limits::fjall_survives_a_restart_loop_without_room_to_compact";
    let Some(disk) = small_disk(test, LIMIT) else { return };
    let config = EmbeddedConfig::<Fjall>::builder(disk.join("store")).watch_free_space(false).socket(false);
    let config = config.build().unwrap();
    let store = EmbeddedStore::open(config.clone()).await.unwrap();
    for _ in 0..15 {
        store.push((0..100).map(|_| entry(READING.into())).collect()).await.unwrap();
    }
    store.close().await.unwrap();
    fs::write(disk.join("gap"), vec![1; 2 << 20]).unwrap();
    fs::write(disk.join("other"), vec![1; 16 << 20]).unwrap_err();
    fs::remove_file(disk.join("gap")).unwrap();
    for _ in 0..260 {
        match EmbeddedStore::open(config.clone()).await {
            Ok(store) => drop(store.close().await),
            Err(error) => assert_eq!(error.kind(), StoreErrorKind::Unavailable, "{error}"),
        }
    }
    fs::remove_file(disk.join("other")).unwrap();
    assert_eq!(Gateway::<Fjall>::open(config.path(), None).await.drain().await, 1500);
}

macro_rules! on_both_engines {
    ($($test:ident,)*) => {$(
        mod $test {
            #[tokio::test]
            async fn sled() {
                super::$test::<super::Sled>(concat!("disk_limits::", stringify!($test), "::sled")).await;
            }

            #[tokio::test]
            async fn fjall() {
                super::$test::<super::Fjall>(concat!("disk_limits::", stringify!($test), "::fjall")).await;
            }
        }
    )*};
}

on_both_engines! {
    long_outage_stays_within_max_bytes_and_is_recovered_from,
    expiry_frees_results_but_not_the_handlers_trees,
    store_far_above_max_bytes_shrinks_once_it_is_drained,
    message_that_does_not_fit_is_refused_alone,
    store_that_is_full_of_sent_jobs_runs_them,
    outages_do_not_fill_a_small_disk,
    store_drains_on_a_disk_that_another_program_has_filled,
    work_in_flight_finishes_when_another_program_fills_the_disk,
    new_store_is_refused_on_a_disk_that_is_too_small,
}
