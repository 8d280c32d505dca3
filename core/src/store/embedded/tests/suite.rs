//! The test suite of the embedded store, and its helpers: a manual clock, and a disk that can fail, block and count
//! calls.

mod durability;
mod expiry;
pub(crate) mod files;
mod inbox;
mod keys;
mod listing;
mod offline;
#[cfg(unix)]
mod permissions;
mod results;
mod settings;
#[cfg(unix)]
mod socket;

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex as StdMutex};
use std::time::Duration;

use bytes::Bytes;
use einmal_services::wait::until;
use futures_util::future::BoxFuture;

use super::Database;
use crate::claim::{
    Claim, ClaimAnswer, ClaimRequest, Refusal, Rules, SettleAnswer, SettleRequest, Stage, Token, Transition,
};
use crate::clock::{Clock, SystemClock, Timestamp};
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::{DedupKey, MessageId, Scope};
use crate::store::embedded::disk::{Batch, Disk, Entry, Log};
use crate::store::embedded::wal::Snapshot;
use crate::store::embedded::{
    Durability, EmbeddedConfig, EmbeddedConfigBuilder, EmbeddedStore, encoding, open as opening,
};
use crate::store::{DedupStore, DedupStoreExt, Purged};

pub(crate) type Store = EmbeddedStore<Database>;
pub(crate) type Config = EmbeddedConfig<Database>;
type ConfigBuilder = EmbeddedConfigBuilder<Database>;

const HOUR: Duration = Duration::from_secs(3600);
/// How long a test waits for the writer thread to reach a given point.
const TIMEOUT: Duration = Duration::from_secs(3);

/// A clock that advances only when the test says so. It holds the wall time and the monotonic time.
#[derive(Debug)]
struct ManualClock(StdMutex<(Timestamp, Duration)>);

impl ManualClock {
    fn new() -> Arc<Self> {
        // Start at a whole second, because a purge may remove a record only at the end of its second.
        let wall = Timestamp::from_micros(SystemClock.wall().as_micros().next_multiple_of(1_000_000));
        Arc::new(Self(StdMutex::new((wall, HOUR))))
    }

    fn advance(&self, by: Duration) {
        let mut now = self.0.lock().unwrap();
        *now = (now.0.after(by), now.1 + by);
    }
}

impl Clock for ManualClock {
    fn wall(&self) -> Timestamp {
        self.0.lock().unwrap().0
    }
    fn monotonic(&self) -> Duration {
        self.0.lock().unwrap().1
    }
    fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }
}

/// The switches and counters through which a test controls a [`FaultyDisk`].
#[derive(Debug, Default)]
struct DiskFaults {
    applies: AtomicUsize,
    syncs: AtomicUsize,
    fail_apply: AtomicBool,
    fail_sync: AtomicBool,
    fail_reads: AtomicBool,
    panic_in_sync: AtomicBool,
    slow_reads: AtomicBool,
    /// The size to report for the files, or 0 to report their real size.
    size: AtomicU64,
    holding: StdMutex<bool>,
    released: Condvar,
}

impl DiskFaults {
    /// Blocks all syncs until `release` is called.
    fn hold(&self) {
        *self.holding.lock().unwrap() = true;
    }

    fn release(&self) {
        *self.holding.lock().unwrap() = false;
        self.released.notify_all();
    }

    fn read(&self) -> Result<(), StoreError> {
        if self.fail_reads.load(Ordering::SeqCst) { Err(disk_full_error()) } else { Ok(()) }
    }

    fn syncs(&self) -> usize {
        self.syncs.load(Ordering::SeqCst)
    }

    fn applies(&self) -> usize {
        self.applies.load(Ordering::SeqCst)
    }
}

#[derive(Debug)]
struct FaultyDisk {
    disk: Arc<dyn Log>,
    faults: Arc<DiskFaults>,
}

/// Returns an error with the OS error code 28, which is `ENOSPC`.
fn disk_full_error() -> StoreError {
    StoreError::new(StoreErrorKind::Unavailable, "no space left")
        .with_source(std::io::Error::from_raw_os_error(28))
}

impl Disk for FaultyDisk {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.faults.read()?;
        let found = self.disk.get(key);
        if self.faults.slow_reads.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(20));
        }
        found
    }
    fn scan(&self, prefix: &[u8], after: &[u8], limit: usize) -> Result<Vec<Entry>, StoreError> {
        self.faults.read()?;
        self.disk.scan(prefix, after, limit)
    }
    fn size(&self) -> Option<u64> {
        match self.faults.size.load(Ordering::SeqCst) {
            0 => self.disk.size(),
            size => Some(size),
        }
    }
}

impl Log for FaultyDisk {
    fn apply(&self, batch: Batch) -> Result<(), StoreError> {
        self.faults.applies.fetch_add(1, Ordering::SeqCst);
        if self.faults.fail_apply.load(Ordering::SeqCst) {
            return Err(disk_full_error());
        }
        self.disk.apply(batch)
    }
    fn sync(&self, durability: Durability) -> Result<(), StoreError> {
        let mut holding = self.faults.holding.lock().unwrap();
        while *holding {
            holding = self.faults.released.wait(holding).unwrap();
        }
        drop(holding);
        assert!(!self.faults.panic_in_sync.load(Ordering::SeqCst), "injected panic");
        if self.faults.fail_sync.load(Ordering::SeqCst) {
            return Err(disk_full_error());
        }
        self.disk.sync(durability)?;
        self.faults.syncs.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }
    fn scan_back(&self, start: &[u8], end: &[u8], limit: usize) -> Result<Vec<Entry>, StoreError> {
        self.disk.scan_back(start, end, limit)
    }
    fn request_snapshot(&self, snapshot: &Arc<Snapshot>) -> bool {
        self.disk.request_snapshot(snapshot)
    }
    fn flush_for_snapshot(&self) -> Result<(), StoreError> {
        self.disk.flush_for_snapshot()
    }
    fn read_snapshot(&self, snapshot: &Snapshot) -> Result<Option<Vec<Entry>>, StoreError> {
        self.disk.read_snapshot(snapshot)
    }
    fn flush_early(&self, is_urgent: bool) -> Result<bool, StoreError> {
        self.disk.flush_early(is_urgent)
    }
    fn is_deleted(&self) -> bool {
        self.disk.is_deleted()
    }
}

/// Opens a store in `path` on a [`FaultyDisk`], and returns it with the disk's controls.
fn open_with_faults(
    path: &Path,
    configure: impl FnOnce(ConfigBuilder) -> ConfigBuilder,
) -> (Store, Arc<DiskFaults>) {
    let faults = Arc::<DiskFaults>::default();
    let config = configure(Config::builder(path)).build().unwrap();
    let ours = Arc::clone(&faults);
    let writer = opening::open(config, move |disk| Arc::new(FaultyDisk { disk, faults: ours })).unwrap();
    (Store::start(writer).unwrap(), faults)
}

pub(crate) async fn open(path: &Path) -> Store {
    Store::open(Config::new(path).unwrap()).await.unwrap()
}

async fn open_with_clock(path: &Path, clock: &Arc<ManualClock>) -> Store {
    let clock: Arc<ManualClock> = Arc::clone(clock);
    Store::open(Config::builder(path).clock(clock).build().unwrap()).await.unwrap()
}

pub(crate) fn key(id: impl ToString) -> DedupKey {
    DedupKey::new(Scope::new("orders").unwrap(), MessageId::new(id.to_string()).unwrap())
}

pub(crate) fn request(key: &DedupKey) -> ClaimRequest {
    let rules = Rules {
        lease: Duration::from_secs(30),
        retention: HOUR,
        max_failures: 3,
        max_crashes: 2,
        max_delay: Duration::from_secs(300),
        max_result: usize::MAX,
    };
    let token = Token::random();
    ClaimRequest { key: key.clone(), token, fingerprint: None, rules, started: true, group: None }
}

pub(crate) async fn acquire(store: &Store, key: &DedupKey) -> Claim {
    match store.claim(request(key)).await.unwrap() {
        ClaimAnswer::Acquired(claim) => claim,
        other => panic!("not acquired: {other:?}"),
    }
}

/// Claims the key `id`, and completes it with the result `ok`.
pub(crate) async fn complete(store: &Store, id: impl ToString) {
    let claim = acquire(store, &key(id)).await;
    assert!(is_applied(&store.complete(&claim, Some(Bytes::from_static(b"ok"))).await.unwrap()));
}

fn is_applied(response: &SettleAnswer) -> bool {
    matches!(response, SettleAnswer::Applied(_))
}

pub(crate) async fn is_completed(store: &Store, key: &DedupKey) -> bool {
    matches!(store.claim(request(key)).await.unwrap(), ClaimAnswer::Completed(_))
}

/// Writes directly to the disk, bypassing the store, for example to corrupt a record.
fn write_raw(store: &Store, mut batch: Batch) {
    let disk = store.handle.shared.disk().unwrap();
    let state = disk.get(encoding::METADATA_KEY).unwrap();
    batch.insert(encoding::METADATA_KEY.to_vec(), state.map(Into::into));
    disk.apply(batch).unwrap();
    disk.sync(Durability::Fsync).unwrap();
}

/// Returns the entries on disk whose keys start with the byte `kind`: `r` for records, `p` for result chunks, `e` for
/// expiry lists, or `c` for key counts.
fn entries(store: &Store, kind: u8) -> Vec<Entry> {
    store.handle.shared.disk().unwrap().scan(&[kind], &[], 100_000).unwrap()
}
