//! Tests that are specific to sled: writing and syncing its file, unfinished snapshots, and damaged or foreign files.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::path::Path;

use super::disk::SledDisk;
use super::*;
use crate::claim::ClaimAnswer;
use crate::error::StoreErrorKind;
use crate::store::embedded::disk::{Database, Disk, Space, Surplus};
use crate::store::embedded::tests::on_sled::suite::files::{error, files, fill};
use crate::store::embedded::tests::on_sled::suite::{is_completed, key, open, request};
use crate::store::{DedupStore, DedupStoreExt};

fn disk(db: &::sled::Db, file: fs::File) -> SledDisk {
    SledDisk::new(db.clone(), file, "".into(), super::watchdog::FlushWatchdog::start().unwrap())
}

#[tokio::test]
async fn foreign_database_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let foreign = ::sled::open(dir.path()).unwrap();
    foreign.insert("x", "y").unwrap();
    foreign.flush().unwrap();
    drop(foreign);
    assert_eq!(error(dir.path()).await.kind(), StoreErrorKind::Corrupt);
}

#[tokio::test]
async fn creation_that_was_interrupted_in_the_settings_file_is_repeated() {
    let intact = tempfile::tempdir().unwrap();
    fill(intact.path(), 0..1).await;
    let settings = fs::read(intact.path().join("conf")).unwrap();
    let without_checksum = &settings[..settings.len() - 4];
    for left in [without_checksum, &vec![0; settings.len()]] {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("einmal.creating"), "").unwrap();
        fs::write(dir.path().join("conf"), left).unwrap();
        fill(dir.path(), 0..1).await;
        assert!(is_completed(&open(dir.path()).await, &key(0)).await);
    }
}

/// `/dev/null` accepts every write, but syncing it fails.
#[cfg(target_os = "linux")]
#[test]
fn failed_sync_of_the_sled_file_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let db = ::sled::open(dir.path()).unwrap();
    let file = std::fs::File::options().write(true).open("/dev/null").unwrap();
    let disk = disk(&db, file);
    let error = disk.write_durably(vec![(b"key", Some(b"value"))], b"key").unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Unavailable);
    assert!(error.to_string().contains("the disk failed (Invalid argument"), "{error}");
}

/// Recovery trusts that all batches up to the stored number are complete, and a crash can happen after any write.
#[test]
fn batch_number_is_written_after_all_other_keys() {
    let dir = tempfile::tempdir().unwrap();
    let db = ::sled::open(dir.path()).unwrap();
    let file = fs::File::open(dir.path().join("db")).unwrap();
    let disk = disk(&db, file);
    let seen = std::thread::spawn(move || {
        while db.get("mstate").unwrap().is_none() {}
        db.scan_prefix("r").count()
    });
    let keys: Vec<String> = (0..20_000).map(|number| format!("r{number}")).collect();
    let others = keys.iter().map(|key| (key.as_bytes(), Some(&b"value"[..])));
    disk.write_durably(others.chain([(&b"mstate"[..], Some(&b"7"[..]))]).collect(), b"mstate").unwrap();
    assert_eq!(seen.join().unwrap(), keys.len());
}

/// Fills a store, and reopens it halfway so that sled writes a snapshot.
async fn fill_with_snapshot(path: &Path, keys: usize) {
    fill(path, 0..keys / 2).await;
    fill(path, keys / 2..keys).await;
}

/// Returns the contents of the files whose names start with `prefix`.
fn contents(path: &Path, prefix: &str) -> BTreeMap<String, Vec<u8>> {
    let names = files(path).into_keys().map(|name| name.into_string().unwrap());
    let matching = names.filter(|name| name.starts_with(prefix));
    matching.map(|name| (name.clone(), fs::read(path.join(name)).unwrap())).collect()
}

/// A crash or a full disk can leave sled's temporary snapshot file behind, and sled then mistakes it for a snapshot.
#[tokio::test]
async fn unfinished_snapshot_is_quarantined() {
    const KEYS: usize = 40;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path();
    fill_with_snapshot(path, KEYS).await;
    let (snapshot, intact) = contents(path, "snap.").pop_last().unwrap();
    let later = "snap.0FFFFFFFFFFFFFFF.generating".to_owned();
    let half = intact[..intact.len() / 2].to_vec();
    let left = [Vec::new(), half, intact[..intact.len() - 1].to_vec(), vec![0; 4096], vec![0xa5; 4096]];
    for name in [format!("{snapshot}.generating"), later] {
        for content in &left {
            // Restore the original snapshot, because sled deletes old snapshots when it writes a new one.
            for newer in contents(path, "snap.").into_keys().filter(|newer| *newer != snapshot) {
                fs::remove_file(path.join(newer)).unwrap();
            }
            fs::write(path.join(&snapshot), &intact).unwrap();
            fs::write(path.join(&name), content).unwrap();
            let store = open(path).await;
            assert_eq!(store.stats().await.unwrap().keys, KEYS as u64);
            for id in 0..KEYS {
                assert!(is_completed(&store, &key(id)).await, "{name}: {id}");
            }
            store.close().await.unwrap();
            assert!(!path.join(&name).exists());
            let quarantined = format!("einmal.aside.{name}");
            assert_eq!(
                &contents(path, "einmal.aside.")[&quarantined],
                content,
                "the snapshot's contents must be kept"
            );
        }
    }
    assert_eq!(contents(path, "einmal.aside.").len(), 2, "a snapshot of the same name must be replaced");
}

#[tokio::test]
async fn unfinished_snapshot_of_an_open_store_is_left_untouched() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    let name = "snap.0FFFFFFFFFFFFFFF.generating";
    fs::write(dir.path().join(name), "half of").unwrap();
    assert_eq!(error(dir.path()).await.kind(), StoreErrorKind::Locked);
    // sled reads this file before it takes its lock.
    let conf = fs::read(dir.path().join("conf")).unwrap();
    fs::write(dir.path().join("conf"), vec![0xa5; conf.len()]).unwrap();
    assert_eq!(error(dir.path()).await.kind(), StoreErrorKind::Locked);
    fs::write(dir.path().join("conf"), conf).unwrap();
    assert_eq!(fs::read(dir.path().join(name)).unwrap(), b"half of");
    store.close().await.unwrap();
    drop(store);
    open(dir.path()).await;
    assert!(dir.path().join(format!("einmal.aside.{name}")).exists());
}

/// After any damage to a file, the store either returns a `Corrupt` error and deletes nothing, or still has every
/// key.
#[tokio::test]
async fn damaged_files_are_an_error_or_lose_nothing() {
    const KEYS: usize = 300;
    let dir = tempfile::tempdir().unwrap();
    let intact = dir.path().join("whole");
    // sled writes a snapshot when it is reopened, so the snapshot covers the first half of the keys.
    fill_with_snapshot(&intact, KEYS).await;
    let snapshots = files(&intact).into_keys().filter(|name| name.to_str().unwrap().starts_with("snap."));
    let mut names: Vec<_> = snapshots.map(|name| name.into_string().unwrap()).collect();
    assert!(!names.is_empty());
    names.extend(["db", "conf"].map(str::to_owned));
    let mut errors = 0;
    for name in names {
        for damage in 0..13 {
            let path = dir.path().join(format!("{name}-{damage}"));
            fs::create_dir(&path).unwrap();
            fs::create_dir(path.join("blobs")).unwrap();
            for (file, _) in files(&intact).into_iter().filter(|(file, _)| file != "blobs") {
                fs::copy(intact.join(&file), path.join(&file)).unwrap();
            }
            let mut bytes = fs::read(path.join(&name)).unwrap();
            // Ignore the zeroes that pad sled's file to the end of a segment.
            let len = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
            match damage {
                0 => bytes.clear(),
                1 => bytes.truncate(len / 2),
                2 => bytes.truncate(len - 1),
                3 => bytes.fill(0),
                4 => bytes.fill(0xa5),
                5 => bytes[len / 2..].fill(0x5a),
                7 => bytes[len - 1] ^= 1,
                8 => bytes[len / 4] ^= 1,
                9 => bytes[len * 3 / 4] ^= 1,
                10 => bytes.truncate(len / 4),
                11 => bytes.truncate(len * 9 / 10),
                12 => bytes[len * 9 / 10..].fill(0),
                _ => bytes.iter_mut().step_by(97).for_each(|byte| *byte ^= 0xff),
            }
            fs::write(path.join(&name), bytes).unwrap();
            match SledStore::open(SledConfig::new(&path).unwrap()).await {
                Err(error) => {
                    errors += 1;
                    assert_eq!(error.kind(), StoreErrorKind::Corrupt, "{name} {damage}: {error:?}");
                    assert!(error.to_string().contains("into an empty directory"), "{error}");
                    // sled may rewrite its snapshot, but its data files must remain and the error must persist.
                    let after = files(&path);
                    assert!(["db", "conf"].iter().all(|file| after.contains_key(OsStr::new(file))));
                    let again = SledStore::open(SledConfig::new(&path).unwrap()).await.unwrap_err();
                    assert_eq!(again.kind(), StoreErrorKind::Corrupt, "{name} {damage}: {again:?}");
                }
                Ok(store) => {
                    for id in 0..KEYS {
                        match store.claim(request(&key(id))).await {
                            Ok(ClaimAnswer::Completed(_)) => {}
                            Err(error) => assert_eq!(error.kind(), StoreErrorKind::Corrupt),
                            Ok(other) => panic!("{name} {damage}: key {id} was forgotten: {other:?}"),
                        }
                    }
                }
            }
        }
    }
    assert!(errors >= 6, "{errors}");
}

/// Random keys expire beside a few permanent ones. Without garbage collection, this file exceeds 50 MiB.
#[test]
fn file_levels_off_while_keys_expire_across_restarts() {
    const RETAINED: u64 = 20_000;
    const PER_FLUSH: u64 = 2_000;
    let dir = tempfile::tempdir().unwrap();
    let settings = ::sled::Config::new().path(dir.path()).segment_size(super::open::SEGMENT);
    let db = settings.flush_every_ms(None).open().unwrap();
    let key = |prefix: u8, n: u64| [[prefix; 8], n.to_be_bytes(), n.to_be_bytes()].concat();
    let record = |n: u64| key(b'r', n.wrapping_mul(0x9E37_79B9_7F4A_7C15).swap_bytes());
    for flush in 0..18 * RETAINED / PER_FLUSH {
        // Each flush knows only what is in the database, as after a restart.
        let disk = disk(&db, fs::File::options().write(true).open(dir.path().join("db")).unwrap());
        let mut changes: Vec<(Vec<u8>, Option<&[u8]>)> = Vec::new();
        for n in flush * PER_FLUSH..(flush + 1) * PER_FLUSH {
            changes.push((record(n), Some(&[1; 45])));
            changes.extend(n.checked_sub(RETAINED).map(|old| (record(old), None)));
            if n % 50 == 0 {
                changes.push((key(b'u', n), Some(&[1; 8])));
                changes.push((key(b'e', n), Some(&[1; 1250])));
                changes.extend(n.checked_sub(RETAINED).map(|old| (key(b'e', old), None)));
            }
        }
        disk.write_durably(changes.iter().map(|(key, value)| (&key[..], *value)).collect(), b"").unwrap();
        let mib = db.size_on_disk().unwrap() >> 20;
        assert!(mib < 42, "the file has {mib} MiB after {flush} flushes");
    }
}

#[test]
fn surplus_of_a_small_store_is_free_after_cleaning_until_the_file_grows() {
    let dir = tempfile::tempdir().unwrap();
    let settings = ::sled::Config::new().path(dir.path().join("sled")).segment_size(super::open::SEGMENT);
    let db = settings.flush_every_ms(None).open().unwrap();
    let open = || disk(&db, fs::File::options().write(true).open(dir.path().join("sled/db")).unwrap());
    let keys: Vec<_> = (0..9000_u32).map(u32::to_be_bytes).collect();
    let write = |disk: &SledDisk, range: std::ops::Range<usize>, step: usize, len: usize| {
        let value = vec![1; len];
        let changes = keys[range].iter().step_by(step).map(|key| (&key[..], Some(&value[..])));
        disk.write_durably(changes.collect(), b"").unwrap();
    };
    let surplus = |disk: &SledDisk| match disk.space() {
        Space::Reused { surplus, .. } => surplus,
        Space::Rewritten { .. } => unreachable!(),
    };
    let disk = open();
    write(&disk, 0..9000, 1, 1);
    assert_eq!(surplus(&disk), None, "cleaning would grow such a small file");
    // One large value per page fills segments densely.
    write(&disk, 0..9000, 9, 8000);
    assert_eq!(surplus(&open()), None, "the data is live");
    write(&disk, 0..7200, 1, 2);

    let disk = open();
    for _ in 0..8 {
        assert_eq!(surplus(&disk), Some(Surplus::Garbage));
        disk.shrink().unwrap();
    }
    write(&disk, 0..900, 9, 2000);
    assert!(matches!(surplus(&disk), Some(Surplus::Free { .. })));
    write(&disk, 0..7200, 3, 6000);
    write(&disk, 0..7200, 3, 2000);
    assert_eq!(surplus(&disk), None, "sled shrinks the file of so much data by itself");
    write(&disk, 0..7200, 3, 1);
    assert_eq!(surplus(&disk), Some(Surplus::Garbage));
}
