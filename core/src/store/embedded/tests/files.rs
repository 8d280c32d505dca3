//! Opening what is locked, damaged, cut off or not ours.

use std::collections::BTreeMap;
use std::fs;

use super::*;
use crate::store::embedded::config::Base;
use crate::store::embedded::disk;
use crate::store::embedded::engine::Sealed;

pub(crate) async fn fill(path: &Path, keys: std::ops::Range<usize>) {
    let store = open(path).await;
    for id in keys {
        complete(&store, id).await;
    }
    store.close().await.unwrap();
}

pub(crate) async fn error(path: &Path) -> StoreError {
    let error = Store::open(Config::new(path).unwrap()).await.unwrap_err();
    assert!(error.to_string().contains(path.to_str().unwrap()), "{error}");
    error
}

pub(crate) fn files(path: &Path) -> BTreeMap<std::ffi::OsString, u64> {
    let entries = fs::read_dir(path).unwrap().map(Result::unwrap);
    entries.map(|entry| (entry.file_name(), entry.metadata().unwrap().len())).collect()
}

#[tokio::test]
async fn a_second_handle_gets_locked_and_a_dropped_one_gives_way() {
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

/// As when a service's first workers start together.
#[test]
fn a_store_that_many_make_at_once_is_made_once() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for round in 0..5 {
        let path = &dir.path().join(format!("{round}"));
        // Whether it was its turn in time.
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
        assert_eq!(keys, opened as u64, "each found the store of those before it");
    }
}

#[tokio::test]
async fn what_is_not_ours_is_left_alone() {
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
    let later = Batch::from([(record::FORMAT_KEY.to_vec(), Some(vec![2]))]);
    plant(&store, later);
    store.close().await.unwrap();
    assert_eq!(error(dir.path()).await.kind(), StoreErrorKind::Corrupt);
}

#[tokio::test]
async fn a_store_whose_making_was_cut_off_is_made_again() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("lost+found")).unwrap();
    fs::write(dir.path().join("einmal.creating"), "").unwrap();
    fs::create_dir(dir.path().join("blobs")).unwrap();
    let store = open(dir.path()).await;
    complete(&store, "1").await;
    store.close().await.unwrap();
    assert!(!dir.path().join("einmal.creating").exists());
}

/// Its first batch was durable and noted, and the mark of its making still there.
#[tokio::test]
async fn a_making_that_was_cut_off_at_its_very_end_is_no_damage() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path()).await.close().await.unwrap();
    fs::write(dir.path().join(opening::BEING_MADE), "").unwrap();
    let store = open(dir.path()).await;
    complete(&store, "1").await;
    store.close().await.unwrap();
    assert!(is_completed(&open(dir.path()).await, &key("1")).await);
}

#[tokio::test]
async fn without_its_notes_the_store_opens_only_when_it_is_told_to() {
    let dir = tempfile::tempdir().unwrap();
    let notes = dir.path().join("einmal.started");
    fill(dir.path(), 0..3).await;
    let ours = fs::read(&notes).unwrap();
    for other in [Some(vec![0; ours.len()]), Some(b"garbage".to_vec()), None] {
        match &other {
            Some(other) => fs::write(&notes, other).unwrap(),
            None => fs::remove_file(&notes).unwrap(),
        }
        for _ in 0..2 {
            let error = error(dir.path()).await;
            assert_eq!(error.kind(), StoreErrorKind::Corrupt);
            assert!(error.to_string().contains("einmal.started"), "{error}");
        }
        assert_eq!(fs::read(&notes).ok(), other, "nothing was changed");
    }
    fs::write(&notes, &ours).unwrap();
    fill(dir.path(), 3..4).await;
    fs::write(&notes, "").unwrap();
    fill(dir.path(), 4..5).await;
    let store = open(dir.path()).await;
    for id in 0..5 {
        assert!(is_completed(&store, &key(id)).await, "{id}");
    }
}

#[tokio::test]
async fn a_database_older_than_its_notes_is_not_opened() {
    let dir = tempfile::tempdir().unwrap();
    fill(dir.path(), 0..3).await;
    let notes = dir.path().join("einmal.started");
    let mut bytes = fs::read(&notes).unwrap();
    bytes[8..16].copy_from_slice(&1000u64.to_be_bytes());
    fs::write(&notes, &bytes).unwrap();
    let error = error(dir.path()).await;
    assert_eq!(error.kind(), StoreErrorKind::Corrupt);
    assert!(error.to_string().contains("batch 1000 was durable"), "{error}");
    assert_eq!(fs::read(&notes).unwrap(), bytes);
}

/// What was answered meanwhile is in memory, and gets into the database in an orderly end.
#[cfg(unix)]
#[tokio::test]
async fn a_log_that_is_deleted_under_a_store_poisons_it_and_loses_nothing() {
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
async fn files_that_are_deleted_under_a_store_poison_it() {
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

/// An empty database on a full disk.
#[derive(Clone, Copy, Debug)]
struct NoRoom<const READS: bool>;

impl<const READS: bool> Disk for NoRoom<READS> {
    fn get(&self, _: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(None)
    }
    fn scan(&self, _: &[u8], _: &[u8], _: usize) -> Result<Vec<Entry>, StoreError> {
        if READS { Ok(Vec::new()) } else { Err(broken()) }
    }
    fn size(&self) -> Option<u64> {
        None
    }
}

impl<const READS: bool> disk::Database for NoRoom<READS> {
    fn fill(&self, _: Vec<disk::Change<'_>>, _: &[u8]) -> Result<(), StoreError> {
        Err(broken())
    }
}

impl<const READS: bool> Sealed for NoRoom<READS> {
    const NAME: &'static str = "no room";
    const LOG_BYTES: u64 = Database::LOG_BYTES;

    fn is_there(_: &Path) -> bool {
        true
    }
    fn open(_: &Base) -> Result<Arc<dyn disk::Database>, StoreError> {
        Ok(Arc::new(Self))
    }
    fn open_store(config: EmbeddedConfig<Self>) -> Result<EmbeddedStore<Self>, StoreError> {
        EmbeddedStore::open_here(config)
    }
}

#[test]
fn an_opening_that_the_disk_fails_says_how() {
    fn said<E: Sealed>() -> String {
        let dir = tempfile::tempdir().unwrap();
        E::open_store(EmbeddedConfig::new(dir.path()).unwrap()).unwrap_err().to_string()
    }
    for said in [said::<NoRoom<false>>(), said::<NoRoom<true>>()] {
        assert!(said.ends_with(": no space left; try again"), "{said}");
    }
}
