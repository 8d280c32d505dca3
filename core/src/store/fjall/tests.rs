//! Tests that are specific to fjall: damaged, partly created, locked, foreign and legacy databases, and failures of its
//! background threads.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use super::*;
use crate::claim::ClaimAnswer;
use crate::error::StoreErrorKind;
use crate::store::DedupStoreExt;
use crate::store::embedded::encoding::{self, KeyKind};
use crate::store::embedded::tests::on_fjall::suite::{acquire, complete, is_completed, key, request};

async fn open_small(path: &Path) -> FjallStore {
    let config = FjallConfig::builder(path).log_bytes(1 << 20).build().unwrap();
    FjallStore::open(config).await.unwrap()
}

/// Returns the contents of all files under `path`, by relative path.
fn files(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    let mut directories = vec![path.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
            match entry.path() {
                path if path.is_dir() => directories.push(path),
                file => {
                    let content = fs::read(&file).unwrap();
                    found.insert(file.strip_prefix(path).unwrap().to_owned(), content);
                }
            }
        }
    }
    found
}

/// Creates and closes a store with enough data that fjall has written tables.
async fn create_store_with_tables(path: &Path, keys: usize) {
    open_small(path).await.close().await.unwrap();
    let store = open_small(path).await;
    for id in 0..keys {
        let claim = acquire(&store, &key(id)).await;
        store.complete(&claim, Some(vec![7; 6000].into())).await.unwrap();
    }
    let tables = path.join("db/keyspaces/1/tables");
    while fs::read_dir(&tables).unwrap().count() == 0 {
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    complete(&store, "last").await;
    store.close().await.unwrap();
}

/// Returns damaged variants of a file's contents. `None` stands for deleting the file.
fn damaged_variants(content: &[u8]) -> Vec<Option<Vec<u8>>> {
    let len = content.len();
    let changed = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut bytes = content.to_vec();
        change(&mut bytes);
        Some(bytes)
    };
    let cut = |to: usize| changed(&|bytes| bytes.truncate(to));
    let flipped = |at: usize| changed(&|bytes| bytes[at.min(len - 1)] ^= 1);
    if len == 0 {
        return vec![None, Some(b"other".to_vec())];
    }
    vec![
        None,
        cut(0),
        cut(len / 4),
        cut(len / 2),
        cut(len * 9 / 10),
        cut(len - 1),
        flipped(len / 4),
        flipped(len * 3 / 4),
        flipped(len - 1),
        changed(&|bytes| bytes.fill(0)),
        changed(&|bytes| bytes.fill(0xa5)),
        changed(&|bytes| bytes[len / 2..].fill(0x5a)),
        changed(&|bytes| bytes[len * 9 / 10..].fill(0)),
        changed(&|bytes| bytes.iter_mut().step_by(97).for_each(|byte| *byte ^= 0xff)),
        // Corrupt the length of a table of contents, which the variants above hit only by chance.
        changed(&|bytes| {
            if let Some(at) = bytes.windows(4).rposition(|bytes| bytes == b"TOC!") {
                bytes[at + 4..at + 8].fill(0xff);
            }
        }),
    ]
}

/// After any damage to a file, including its deletion, the store either returns a persistent error or still has every
/// key.
#[tokio::test]
async fn damaged_files_are_an_error_or_lose_nothing() {
    const KEYS: usize = 250;
    let dir = tempfile::tempdir().unwrap();
    let original = dir.path().join("whole");
    let path = dir.path().join("damaged");
    create_store_with_tables(&original, KEYS).await;
    let all = files(&original);
    let mut errors = 0;
    for (name, content) in all.iter().filter(|(name, _)| name.starts_with("db")) {
        for (number, damage) in damaged_variants(content).into_iter().enumerate() {
            for (file, content) in &all {
                let to = path.join(file);
                fs::create_dir_all(to.parent().unwrap()).unwrap();
                fs::write(to, content).unwrap();
            }
            match damage {
                Some(bytes) => fs::write(path.join(name), bytes).unwrap(),
                None => fs::remove_file(path.join(name)).unwrap(),
            }
            let detail = format!("{} {number}", name.display());
            match FjallStore::open(FjallConfig::new(&path).unwrap()).await {
                Err(error) => {
                    errors += 1;
                    assert_eq!(error.kind(), StoreErrorKind::Corrupt, "{detail}: {error:?}");
                    let tables = path.join("db/keyspaces/1/tables");
                    assert!(
                        fs::read_dir(tables).unwrap().count() >= 1 || name.ends_with("tables/1"),
                        "{detail}"
                    );
                    let again = FjallStore::open(FjallConfig::new(&path).unwrap()).await.unwrap_err();
                    assert_eq!(again.kind(), StoreErrorKind::Corrupt, "{detail}: {again:?}");
                }
                Ok(store) => {
                    for id in 0..KEYS {
                        match store.claim(request(&key(id))).await {
                            Ok(ClaimAnswer::Completed(_)) => {}
                            Err(error) => assert_eq!(error.kind(), StoreErrorKind::Poisoned, "{detail}"),
                            Ok(other) => panic!("{detail}: key {id} was forgotten: {other:?}"),
                        }
                    }
                    let _ = store.close().await;
                }
            }
            fs::remove_dir_all(&path).unwrap();
        }
    }
    assert!(errors >= 60, "{errors}");
}

/// A failure to write a table must be reported, and must not make the writer wait forever.
#[tokio::test]
async fn failure_on_a_fjall_background_thread_poisons_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_small(dir.path()).await;
    complete(&store, "before").await;
    fs::remove_dir_all(dir.path().join("db/keyspaces/1/tables")).unwrap();
    for id in 0.. {
        let claim = match store.claim(request(&key(id))).await {
            Ok(ClaimAnswer::Acquired(claim)) => claim,
            Ok(other) => panic!("{other:?}"),
            Err(error) => {
                assert_eq!(error.kind(), StoreErrorKind::Poisoned);
                break;
            }
        };
        if let Err(error) = store.complete(&claim, Some(vec![7; 8000].into())).await {
            assert_eq!(error.kind(), StoreErrorKind::Poisoned);
            break;
        }
        assert!(id < 100_000, "the failure was never reported");
    }
    assert_eq!(store.close().await.unwrap_err().kind(), StoreErrorKind::Poisoned);
}

/// fjall's own write stall would wait forever in this situation.
#[tokio::test]
async fn a_writer_does_not_wait_for_a_thread_that_has_died() {
    let dir = tempfile::tempdir().unwrap();
    open_small(dir.path()).await.close().await.unwrap();
    let config = FjallConfig::new(dir.path()).unwrap();
    let disk = open::open(&config.base).unwrap();
    // Flushes still succeed, but a compaction cannot open its input.
    for table in fs::read_dir(dir.path().join("db/keyspaces/1/tables")).unwrap() {
        fs::remove_file(table.unwrap().path()).unwrap();
    }
    let (sender, response) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let flush = |_| disk.write_durably(vec![(b"a", None), (b"z", None)], &[]);
        sender.send((0..100).try_for_each(flush)).unwrap();
    });
    let error = response.recv_timeout(std::time::Duration::from_secs(60)).unwrap().unwrap_err();
    assert!(error.to_string().contains("the disk failed"), "{error}");
}

#[tokio::test]
async fn leftovers_of_an_interrupted_creation_do_not_prevent_opening() {
    let dir = tempfile::tempdir().unwrap();
    let original = dir.path().join("whole");
    open_small(&original).await.close().await.unwrap();
    let database: Vec<_> = files(&original).into_iter().filter(|(name, _)| name.starts_with("db")).collect();
    for left in 0..=database.len() {
        let path = dir.path().join(left.to_string());
        fs::create_dir(&path).unwrap();
        fs::write(path.join("einmal.creating"), "").unwrap();
        for (name, content) in &database[..left] {
            fs::create_dir_all(path.join(name).parent().unwrap()).unwrap();
            fs::write(path.join(name), content).unwrap();
        }
        let store = open_small(&path).await;
        complete(&store, "1").await;
        store.close().await.unwrap();
        assert!(!path.join("einmal.creating").exists());
    }
}

#[tokio::test]
async fn store_being_created_elsewhere_is_left_untouched() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_small(dir.path()).await;
    complete(&store, "1").await;
    fs::write(dir.path().join("einmal.creating"), "").unwrap();
    let error = FjallStore::open(FjallConfig::new(dir.path()).unwrap()).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Locked);
    assert!(dir.path().join("db/keyspaces/1/current").exists());
    complete(&store, "2").await;
    store.close().await.unwrap();
}

/// The database is opened without Einmal, so only fjall's own lock is held.
#[tokio::test]
async fn database_opened_directly_with_fjall_is_reported_as_locked() {
    let dir = tempfile::tempdir().unwrap();
    open_small(dir.path()).await.close().await.unwrap();
    let other = ::fjall::Database::builder(dir.path().join("db")).open().unwrap();
    let error = FjallStore::open(FjallConfig::new(dir.path()).unwrap()).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Locked);
    drop(other);
    open_small(dir.path()).await;
}

/// The oldest stores have record keys without a hash prefix, in a keyspace with a different name.
#[tokio::test]
async fn legacy_store_without_hash_prefixes_still_works() {
    use ::fjall::{Database, KeyspaceCreateOptions};
    let dir = tempfile::tempdir().unwrap();
    let new = dir.path().join("new");
    let old = dir.path().join("old");
    let store = open_small(&new).await;
    complete(&store, "before").await;
    store.close().await.unwrap();
    {
        let (from, to) = (Database::builder(new.join("db")).open(), Database::builder(old.join("db")).open());
        let (from, to) = (from.unwrap(), to.unwrap());
        let hash_prefixed = from.keyspace("einmal.2", KeyspaceCreateOptions::default).unwrap();
        let plain = to.keyspace("einmal", KeyspaceCreateOptions::default).unwrap();
        for entry in hash_prefixed.iter() {
            let (key, value) = entry.into_inner().unwrap();
            let key = match encoding::kind(&key) {
                KeyKind::Record(rest) => [b"r", rest].concat(),
                _ => key.to_vec(),
            };
            plain.insert(key, value).unwrap();
        }
    }
    fs::copy(new.join("einmal.started"), old.join("einmal.started")).unwrap();
    for known in [&["before"][..], &["before", "after"]] {
        let store = open_small(&old).await;
        for id in known {
            assert!(is_completed(&store, &key(id)).await, "{id}");
        }
        if known.len() == 1 {
            complete(&store, "after").await;
        }
        store.close().await.unwrap();
    }
}

#[tokio::test]
async fn foreign_database_is_refused_and_left_untouched() {
    let dir = tempfile::tempdir().unwrap();
    let other = ::fjall::Database::builder(dir.path().join("db")).open().unwrap();
    other.keyspace("theirs", ::fjall::KeyspaceCreateOptions::default).unwrap().insert("a", "b").unwrap();
    drop(other);
    let error = FjallStore::open(FjallConfig::new(dir.path()).unwrap()).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Corrupt);
    let other = ::fjall::Database::builder(dir.path().join("db")).open().unwrap();
    assert!(!other.keyspace_exists("einmal.2"));
    let theirs = other.keyspace("theirs", ::fjall::KeyspaceCreateOptions::default).unwrap();
    assert_eq!(theirs.get("a").unwrap().as_deref(), Some(b"b".as_slice()));
}
