//! Tests of the write-ahead log on an in-memory database. Every synced batch must survive any crash or failure.

use std::collections::BTreeMap;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::file::Frame;
use super::*;
use crate::store::embedded::config::EmbeddedConfig;
use crate::store::embedded::disk::Change;
use crate::store::embedded::tests::Any;

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

/// An in-memory database. Writes block between `hold(true)` and `hold(false)`. When it is set to fail, it applies
/// only the first half of each write.
#[derive(Clone, Debug, Default)]
struct MapDatabase(Arc<MapState>);

#[derive(Debug, Default)]
struct MapState {
    entries: Mutex<Model>,
    held: Mutex<bool>,
    released: Condvar,
    fails: AtomicBool,
}

impl MapDatabase {
    fn with_entries(entries: Model) -> Self {
        Self(Arc::new(MapState { entries: Mutex::new(entries), ..MapState::default() }))
    }

    fn entries(&self) -> Model {
        lock(&self.0.entries).clone()
    }

    fn hold(&self, held: bool) {
        *lock(&self.0.held) = held;
        self.0.released.notify_all();
    }
}

impl Disk for MapDatabase {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(lock(&self.0.entries).get(key).cloned().map(Into::into))
    }
    fn scan(&self, prefix: &[u8], after: &[u8], limit: usize) -> Result<Vec<Entry>, StoreError> {
        let entries = lock(&self.0.entries);
        let stored = entries.iter().filter(|(key, _)| key.starts_with(prefix) && key.as_slice() > after);
        Ok(stored.take(limit).map(|(key, value)| (key.clone().into(), value.clone().into())).collect())
    }
    fn size(&self) -> Option<u64> {
        Some(0)
    }
}

impl Database for MapDatabase {
    fn scan_back(&self, start: &[u8], end: &[u8], limit: usize) -> Result<Vec<Entry>, StoreError> {
        let all = self.scan(&[], &[], usize::MAX)?.into_iter().rev();
        Ok(all.filter(|(key, _)| (start..end).contains(&&key[..])).take(limit).collect())
    }
    fn write_durably(&self, mut writes: Vec<Change<'_>>, last: &[u8]) -> Result<(), StoreError> {
        drop(self.0.released.wait_while(lock(&self.0.held), |held| *held).unwrap());
        let fails = self.0.fails.load(Ordering::SeqCst);
        writes.sort_by_key(|(key, _)| *key == last);
        for (key, value) in writes.iter().take(if fails { writes.len() / 2 } else { writes.len() }) {
            change(&mut lock(&self.0.entries), key, *value);
        }
        if fails { Err(StoreError::new(StoreErrorKind::Unavailable, "no space left")) } else { Ok(()) }
    }
}

fn change(model: &mut Model, key: &[u8], value: Option<&[u8]>) {
    match value {
        Some(value) => model.insert(key.to_vec(), value.to_vec()),
        None => model.remove(key),
    };
}

fn base(path: &Path, log_bytes: u64) -> BaseConfig {
    let mut base = EmbeddedConfig::<Any>::new(path).unwrap().base;
    base.log_bytes = log_bytes;
    base
}

/// A log under test, and a model of the contents that it must have.
struct LogFixture {
    wal: Option<WriteAheadLog>,
    map: MapDatabase,
    model: Model,
    number: u64,
    random: StdRng,
}

/// Releases the database, because dropping the log waits for it and a failed test would otherwise hang.
impl Drop for LogFixture {
    fn drop(&mut self) {
        self.map.hold(false);
    }
}

impl LogFixture {
    /// Starts a log that rotates at `log_bytes`. `seed` determines the random batches.
    fn begin(path: &Path, log_bytes: u64, seed: u64) -> Self {
        let map = MapDatabase::default();
        let wal = WriteAheadLog::start(&base(path, log_bytes), Arc::new(map.clone())).unwrap();
        let random = StdRng::seed_from_u64(seed);
        Self { wal: Some(wal), map, model: Model::new(), number: 0, random }
    }

    fn wal(&self) -> &WriteAheadLog {
        self.wal.as_ref().unwrap()
    }

    /// Blocks or unblocks writes to the database. Before blocking, waits for the running flush to finish. Otherwise
    /// the log could fill up and wait forever for the blocked database.
    fn hold(&self, held: bool) {
        if held && !*lock(&self.map.0.held) {
            let flusher = &self.wal().flusher;
            let mut flush_state = flusher.flush_state();
            while flush_state.full.is_some() {
                flush_state = flusher.wait(flush_state);
            }
        }
        self.map.hold(held);
    }

    /// Writes a batch that sets and deletes random keys.
    fn write(&mut self) -> Result<(), StoreError> {
        let mut batch = Batch::new();
        for _ in 0..self.random.random_range(1..20) {
            let key = format!(
                "{}{:02}",
                ["e", "r"][self.random.random_range(0..2)],
                self.random.random_range(0..60)
            );
            let value = format!("{} of {}", key, self.number + 1);
            batch.insert(key.into(), self.random.random_bool(0.6).then(|| value.into()));
        }
        self.put(batch)
    }

    fn put(&mut self, mut batch: Batch) -> Result<(), StoreError> {
        self.number += 1;
        let metadata = StoreMetadata { batch: self.number, ..StoreMetadata::default() };
        batch.insert(encoding::METADATA_KEY.to_vec(), Some(encoding::encode(&metadata).unwrap()));
        self.wal().apply(batch.clone())?;
        // Skip the fsync. Recovery reads through the same page cache, and these tests write thousands of batches.
        self.wal().sync(Durability::Flush)?;
        batch.iter().for_each(|(key, value)| change(&mut self.model, key, value.as_deref()));
        Ok(())
    }

    /// Compares a point read and paged scans with the model.
    fn check(&mut self) {
        let key = format!("r{:02}", self.random.random_range(0..60)).into_bytes();
        assert_eq!(self.wal().get(&key).unwrap().as_deref(), self.model.get(&key).map(Vec::as_slice));
        for prefix in ["e", "r"] {
            let limit = self.random.random_range(1..40);
            let mut after = Vec::new();
            let mut read = Model::new();
            let expected = self.model.clone();
            loop {
                let page = self.wal().scan(prefix.as_bytes(), &after, limit).unwrap();
                assert!(page.len() <= limit);
                let Some((last, _)) = page.last() else { break };
                after = last.to_vec();
                read.extend(page.into_iter().map(|(key, value)| (key.to_vec(), value.to_vec())));
            }
            assert!(read.iter().eq(expected.iter().filter(|(key, _)| key.starts_with(prefix.as_bytes()))));
        }
    }
}

/// Simulates a restart: recovers the log files in `path` into a database that contains `entries`.
fn recovered(path: &Path, entries: Model) -> (Model, Result<(), StoreError>) {
    let map = MapDatabase::with_entries(entries);
    let recovered = recover(path, &map);
    (map.entries(), recovered)
}

#[test]
fn reads_see_all_writes_in_memtables_and_database() {
    for seed in 0..einmal_services::short_or_long(4, 20) {
        let dir = tempfile::tempdir().unwrap();
        let mut fixture = LogFixture::begin(dir.path(), 2_000, seed);
        for number in 0..200 {
            // Block the database periodically, so that both memtables have contents.
            fixture.hold(number % 20 > 10);
            fixture.write().unwrap();
            fixture.check();
        }
        fixture.map.hold(false);
        drop(fixture.wal.take());
        assert_eq!(fixture.map.entries(), fixture.model, "dropping the log must flush all batches");
        assert!(paths(dir.path()).iter().all(|path| fs::metadata(path).unwrap().len() == 0));
    }
}

#[test]
fn synced_batches_survive_a_crash_at_any_point() {
    let mut crashes_during_flush = 0;
    for seed in 0..4 {
        let dir = tempfile::tempdir().unwrap();
        // The log is large enough for all batches that are written while the database is blocked.
        let mut fixture = LogFixture::begin(dir.path(), 3_000, seed);
        for number in 0..200 {
            fixture.hold(number % 20 < 17);
            fixture.write().unwrap();
            // Recover only after every third batch, because that is slow in debug builds.
            if number % 3 != 0 {
                continue;
            }
            // Simulate a crash during a flush: a random prefix of the changes is applied, with the batch number last.
            let being_flushed = fixture.wal().flusher.flush_state().full.clone();
            let mut entries = fixture.map.entries();
            if let Some(full) = &being_flushed {
                let mut changes = full.changes();
                changes.sort_by_key(|(key, _)| *key == encoding::METADATA_KEY);
                changes.truncate(fixture.random.random_range(0..=changes.len()));
                changes.iter().for_each(|(key, value)| change(&mut entries, key, *value));
                crashes_during_flush += 1;
            }
            let (after, recovered) = recovered(dir.path(), entries);
            recovered.unwrap();
            assert_eq!(after, fixture.model);
        }
        fixture.map.hold(false);
    }
    assert!(crashes_during_flush > 40, "{crashes_during_flush}");
}

/// Returns a log with unflushed batches in both files, and the expected contents after each batch.
fn log_with_both_files_unflushed(path: &Path) -> (LogFixture, Vec<Model>) {
    let mut fixture = LogFixture::begin(path, 2_000, 1);
    fixture.map.hold(true);
    let mut models = vec![Model::new()];
    while fixture.wal().flusher.flush_state().full.is_none() || lock(&fixture.wal().log).len() < 1_500 {
        fixture.write().unwrap();
        models.push(fixture.model.clone());
    }
    (fixture, models)
}

#[test]
fn torn_last_batch_is_dropped_and_other_damage_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (fixture, models) = log_with_both_files_unflushed(dir.path());
    let [full, current] = paths(dir.path());
    let intact = [&full, &current].map(|path| fs::read(path).unwrap());
    let (frames, _) = Frame::all(&intact[1]);
    let end = file::NONCE_LEN + frames.iter().map(Frame::len).sum::<usize>();
    let last = end - frames.last().unwrap().len();
    let [.., before, all] = &models[..] else { panic!("{}", models.len()) };
    let read = || recovered(dir.path(), Model::new());
    assert_eq!(read().0, *all);
    for at in (0..end).step_by(7) {
        let mut bytes = intact[1].clone();
        bytes[at] ^= 1;
        fs::write(&current, &bytes).unwrap();
        let (after, result) = read();
        if at >= last {
            assert!(result.is_ok() && after == *before, "{at}");
            bytes.truncate(at);
            fs::write(&current, &bytes).unwrap();
            assert_eq!(read().0, *before, "{at}");
        } else {
            assert_eq!(result.unwrap_err().kind(), StoreErrorKind::Corrupt, "{at}");
            assert!(models.contains(&after), "recovery must replay exactly the batches before the damage");
        }
    }
    // Lose the file with the older batches.
    fs::write(&current, &intact[1]).unwrap();
    fs::write(&full, "").unwrap();
    let (after, result) = read();
    assert!(after.is_empty());
    assert!(result.unwrap_err().to_string().contains("batch 1 is missing"));
    fixture.map.hold(false);
}

/// A sender can put a valid-looking frame into a value, but cannot know the log's nonce.
#[test]
fn forged_frame_inside_a_value_is_ignored_by_recovery() {
    let dir = tempfile::tempdir().unwrap();
    let elsewhere = tempfile::tempdir().unwrap();
    let mut log = LogFiles::create(elsewhere.path()).unwrap();
    log.add(1_000, &Batch::from([(b"r".to_vec(), Some(b"forged".to_vec()))]));
    log.write().unwrap();
    let forged = fs::read(&paths(elsewhere.path())[0]).unwrap()[file::NONCE_LEN..100].to_vec();

    let mut fixture = LogFixture::begin(dir.path(), 2_000, 6);
    for number in 0..100 {
        fixture.put(Batch::from([(format!("r{number}").into(), Some(forged.clone()))])).unwrap();
        let (after, result) = recovered(dir.path(), fixture.map.entries());
        result.unwrap();
        assert_eq!(after, fixture.model);
    }
}

#[test]
fn writer_blocks_when_the_database_cannot_keep_up() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = LogFixture::begin(dir.path(), 2_000, 3);
    fixture.map.hold(true);
    let map = fixture.map.clone();
    let writes_finished = Arc::new(AtomicBool::new(false));
    let ended = Arc::clone(&writes_finished);
    let map_to_release = map.clone();
    let releasing = thread::spawn(move || {
        thread::sleep(Duration::from_millis(200));
        assert!(!ended.load(Ordering::SeqCst), "the writer did not block");
        map_to_release.hold(false);
    });
    for _ in 0..100 {
        fixture.write().unwrap();
    }
    writes_finished.store(true, Ordering::SeqCst);
    releasing.join().unwrap();
    assert!(
        fixture.wal().size().unwrap() < 2 * ((MAX_FILE_SIZE_FACTOR + 1) * 2_000 + file::GROWTH_STEP as u64)
    );
    fixture.check();
}

#[test]
fn database_failure_stops_the_writer_and_the_log_retains_all_batches() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = LogFixture::begin(dir.path(), 2_000, 4);
    fixture.map.0.fails.store(true, Ordering::SeqCst);
    let error = loop {
        if let Err(error) = fixture.write() {
            break error;
        }
    };
    assert!(error.to_string().contains("no space left"), "{error}");
    fixture.check();
    drop(fixture.wal.take());
    let (after, result) = recovered(dir.path(), fixture.map.entries());
    result.unwrap();
    assert_eq!(after, fixture.model);
}

/// `/dev/null` accepts every write, but syncing it fails.
#[cfg(target_os = "linux")]
#[test]
fn failed_sync_of_the_log_file_is_an_error() {
    let sync = |durability| {
        let dir = tempfile::tempdir().unwrap();
        let fixture = LogFixture::begin(dir.path(), 2_000, 5);
        let null = fs::File::options().write(true).open("/dev/null").unwrap();
        lock(&fixture.wal().log).write_to(null);
        fixture.wal().sync(durability)
    };
    let error = sync(Durability::Fsync).unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Unavailable);
    assert!(error.to_string().contains("the disk failed (Invalid argument"), "{error}");
    sync(Durability::Flush).unwrap();
}
