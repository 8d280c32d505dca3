//! Tests of opening a directory that is locked, damaged, partly created, or not an Einmal store, and of deleting the
//! files of an open store.

use std::collections::BTreeMap;
use std::fs;

use super::*;
use crate::store::embedded::config::BaseConfig;
use crate::store::embedded::disk;
use crate::store::embedded::engine::Sealed;

/// Opens the store, completes `keys`, and closes it.
pub(crate) async fn fill(path: &Path, keys: std::ops::Range<usize>) {
    let store = open(path).await;
    for id in keys {
        complete(&store, id).await;
    }
    store.close().await.unwrap();
}

/// Returns the error from opening the store, and checks that it names the path.
pub(crate) async fn error(path: &Path) -> StoreError {
    let error = Store::open(Config::new(path).unwrap()).await.unwrap_err();
    assert!(error.to_string().contains(path.to_str().unwrap()), "{error}");
    error
}

/// Returns the name and size of each entry in the directory `path`.
pub(crate) fn files(path: &Path) -> BTreeMap<std::ffi::OsString, u64> {
    let entries = fs::read_dir(path).unwrap().map(Result::unwrap);
    entries.map(|entry| (entry.file_name(), entry.metadata().unwrap().len())).collect()
}

#[tokio::test]
async fn second_open_is_locked_out_until_the_first_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    let begun = SystemClock.monotonic();
    assert_eq!(error(dir.path()).await.kind(), StoreErrorKind::Locked);
    let took = SystemClock.monotonic() - begun;
    assert!(took >= Duration::from_secs(2) && took < Duration::from_secs(5), "{took:?}");
    complete(&store, "1").await;
    drop(store);
    let store = open(dir.path()).await;
    assert!(is_completed(&store, &key("1")).await);
    let again = store.clone();
    store.close().await.unwrap();
    again.close().await.unwrap();
    Store::open_blocking(Config::new(dir.path()).unwrap()).unwrap();
}

/// This happens when the first workers of a service start at the same time.
#[test]
fn concurrent_opens_create_the_store_once() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for round in 0..einmal_services::short_or_long(2, 5) {
        let path = &dir.path().join(format!("{round}"));
        // Returns whether this thread got the lock before its timeout.
        let open_and_close = |id: usize| match Store::open_blocking(Config::new(path).unwrap()) {
            Ok(store) => {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
                runtime.block_on(async {
                    complete(&store, id).await;
                    store.close().await.unwrap();
                });
                true
            }
            Err(error) => {
                assert_eq!(error.kind(), StoreErrorKind::Locked, "{error}");
                false
            }
        };
        let opened = std::thread::scope(|scope| {
            let all: Vec<_> = (0..6).map(|id| scope.spawn(move || open_and_close(id))).collect();
            all.into_iter().map(|one| one.join().unwrap()).filter(|opened| *opened).count()
        });
        let keys = runtime.block_on(async { open(path).await.stats().await.unwrap().keys });
        assert_eq!(keys, opened as u64, "every opener must see the keys of earlier openers");
    }
}

#[tokio::test]
async fn foreign_files_are_refused_and_left_untouched() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("notes.txt"), "mine").unwrap();
    assert_eq!(error(dir.path()).await.kind(), StoreErrorKind::Corrupt);
    assert_eq!(files(dir.path()).len(), 1);

    let file = tempfile::NamedTempFile::new().unwrap();
    assert_eq!(error(file.path()).await.kind(), StoreErrorKind::Unavailable);
}

#[tokio::test]
async fn an_unknown_format_is_not_opened() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    let later = Batch::from([(encoding::FORMAT_KEY.to_vec(), Some(vec![3]))]);
    write_raw(&store, later);
    store.close().await.unwrap();
    assert_eq!(error(dir.path()).await.kind(), StoreErrorKind::Corrupt);
}

#[tokio::test]
async fn interrupted_creation_is_restarted() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("lost+found")).unwrap();
    fs::write(dir.path().join("einmal.creating"), "").unwrap();
    fs::create_dir(dir.path().join("blobs")).unwrap();
    let store = open(dir.path()).await;
    complete(&store, "1").await;
    store.close().await.unwrap();
    assert!(!dir.path().join("einmal.creating").exists());
}

/// The first batch is durable and recorded in the journal, but the creation marker still exists.
#[tokio::test]
async fn creation_interrupted_at_its_last_step_is_not_corruption() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path()).await.close().await.unwrap();
    fs::write(dir.path().join(opening::CREATING_MARKER), "").unwrap();
    let store = open(dir.path()).await;
    complete(&store, "1").await;
    store.close().await.unwrap();
    assert!(is_completed(&open(dir.path()).await, &key("1")).await);
}

#[tokio::test]
async fn store_with_a_lost_journal_opens_only_with_an_empty_replacement() {
    let dir = tempfile::tempdir().unwrap();
    let journal_path = dir.path().join("einmal.started");
    fill(dir.path(), 0..3).await;
    let original = fs::read(&journal_path).unwrap();
    for other in [Some(vec![0; original.len()]), Some(b"garbage".to_vec()), None] {
        match &other {
            Some(other) => fs::write(&journal_path, other).unwrap(),
            None => fs::remove_file(&journal_path).unwrap(),
        }
        for _ in 0..2 {
            let error = error(dir.path()).await;
            assert_eq!(error.kind(), StoreErrorKind::Corrupt);
            assert!(error.to_string().contains("einmal.started"), "{error}");
        }
        assert_eq!(fs::read(&journal_path).ok(), other, "a failed open must not change the journal");
    }
    fs::write(&journal_path, &original).unwrap();
    fill(dir.path(), 3..4).await;
    fs::write(&journal_path, "").unwrap();
    fill(dir.path(), 4..5).await;
    let store = open(dir.path()).await;
    for id in 0..5 {
        assert!(is_completed(&store, &key(id)).await, "{id}");
    }
}

#[tokio::test]
async fn database_older_than_its_journal_is_not_opened() {
    let dir = tempfile::tempdir().unwrap();
    fill(dir.path(), 0..3).await;
    let journal_path = dir.path().join("einmal.started");
    let mut bytes = fs::read(&journal_path).unwrap();
    // These bytes of the header hold the number of the last durable batch.
    bytes[8..16].copy_from_slice(&1000u64.to_be_bytes());
    fs::write(&journal_path, &bytes).unwrap();
    let error = error(dir.path()).await;
    assert_eq!(error.kind(), StoreErrorKind::Corrupt);
    assert!(error.to_string().contains("batch 1000 was durable"), "{error}");
    assert_eq!(fs::read(&journal_path).unwrap(), bytes);
}

/// Writes that were confirmed after the deletion are still in the memtable, and a clean shutdown flushes them.
#[cfg(unix)]
#[tokio::test]
async fn deleting_the_log_of_an_open_store_poisons_it_and_loses_nothing() {
    for log in ["einmal.log.0", "einmal.log.1"] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path()).await;
        complete(&store, "before").await;
        std::fs::remove_file(dir.path().join(log)).unwrap();
        complete(&store, "after").await;
        let error = store.purge_expired(10).await.unwrap_err();
        assert_eq!(error.kind(), StoreErrorKind::Poisoned);
        assert!(error.to_string().contains("deleted while it was open"), "{error}");
        let _ = store.close().await;
        let store = open(dir.path()).await;
        assert!(is_completed(&store, &key("before")).await && is_completed(&store, &key("after")).await);
    }
}

#[cfg(unix)]
#[tokio::test]
async fn deleting_the_directory_of_an_open_store_poisons_it() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let store = open(&path).await;
    complete(&store, "before").await;
    store.purge_expired(10).await.unwrap();
    std::fs::remove_dir_all(&path).unwrap();
    let error = store.purge_expired(10).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Poisoned);
    assert!(error.to_string().contains("deleted while it was open"), "{error}");
    assert_eq!(store.claim(request(&key("after"))).await.unwrap_err().kind(), StoreErrorKind::Poisoned);
}

/// An empty database on a full disk. Writes always fail, and scans succeed only if `READS` is set.
#[derive(Clone, Copy, Debug)]
struct FullDisk<const READS: bool>;

impl<const READS: bool> Disk for FullDisk<READS> {
    fn get(&self, _: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(None)
    }
    fn scan(&self, _: &[u8], _: &[u8], _: usize) -> Result<Vec<Entry>, StoreError> {
        if READS { Ok(Vec::new()) } else { Err(disk_full_error()) }
    }
    fn size(&self) -> Option<u64> {
        None
    }
}

impl<const READS: bool> disk::Database for FullDisk<READS> {
    fn scan_back(&self, _: &[u8], _: &[u8], _: usize) -> Result<Vec<disk::Entry>, StoreError> {
        Ok(Vec::new())
    }
    fn write_durably(&self, _: Vec<disk::Change<'_>>, _: &[u8]) -> Result<(), StoreError> {
        Err(disk_full_error())
    }
}

impl<const READS: bool> Sealed for FullDisk<READS> {
    const NAME: &'static str = "full disk";
    const LOG_BYTES: u64 = Database::LOG_BYTES;

    fn exists(_: &Path) -> bool {
        true
    }
    fn open(_: &BaseConfig) -> Result<Arc<dyn disk::Database>, StoreError> {
        Ok(Arc::new(Self))
    }
    fn open_store(config: EmbeddedConfig<Self>) -> Result<EmbeddedStore<Self>, StoreError> {
        EmbeddedStore::open_on_current_thread(config)
    }
}

#[test]
fn disk_failure_during_open_reports_its_cause() {
    fn describe<E: Sealed>() -> String {
        let dir = tempfile::tempdir().unwrap();
        E::open_store(EmbeddedConfig::new(dir.path()).unwrap()).unwrap_err().to_string()
    }
    for message in [describe::<FullDisk<false>>(), describe::<FullDisk<true>>()] {
        assert!(message.ends_with(": no space left; try again"), "{message}");
    }
}
