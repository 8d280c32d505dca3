//! Corrupts each file of a sled store in many ways. Opening the store must then either fail with a typed error and
//! leave the files in place, or succeed without losing data silently.
//!
//! Two further tests cover a leftover creation marker, and the independence of fjall's files from Cargo features.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use einmal::claim::{Claim, ClaimAnswer, ClaimRequest, Rules, Token};
use einmal::{
    DedupKey, DedupStoreExt, FjallConfig, FjallStore, MessageId, Scope, SledConfig, SledStore,
    StoreErrorKind, StoredResult, TransactionalStore,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const KEYS: usize = 300;

type Files = BTreeMap<String, Vec<u8>>;

fn request(id: usize) -> ClaimRequest {
    const HOUR: Duration = Duration::from_secs(3_600);
    let rules = Rules {
        lease: HOUR,
        retention: HOUR,
        max_failures: 5,
        max_crashes: 5,
        max_delay: HOUR,
        max_result: usize::MAX,
    };
    let key = DedupKey::new(Scope::new("orders").unwrap(), MessageId::new(format!("id-{id}")).unwrap());
    ClaimRequest { key, token: Token::random(), fingerprint: None, rules, started: true, group: None }
}

fn result_for(id: usize) -> Bytes {
    Bytes::from(format!("{id};").repeat(id % 60))
}

async fn acquire(store: &SledStore, id: usize) -> Claim {
    match store.claim(request(id)).await.unwrap() {
        ClaimAnswer::Acquired(claim) => claim,
        other => panic!("not acquired: {other:?}"),
    }
}

async fn open(path: &Path) -> Result<SledStore, einmal::StoreError> {
    SledStore::open(SledConfig::new(path).unwrap()).await
}

async fn fill(store: &SledStore, ids: std::ops::Range<usize>) {
    for id in ids {
        let claim = acquire(store, id).await;
        let mut tx = store.begin(&claim).await.unwrap();
        tx.append("ledger", id.to_string()).unwrap();
        store.commit(tx, &claim, Some(result_for(id))).await.unwrap();
    }
}

fn read(path: &Path) -> Files {
    let entries = fs::read_dir(path).unwrap().map(Result::unwrap);
    let files = entries.filter(|entry| entry.file_type().unwrap().is_file());
    files.map(|file| (file.file_name().into_string().unwrap(), fs::read(file.path()).unwrap())).collect()
}

fn write(path: &Path, files: &Files) {
    fs::create_dir_all(path.join("blobs")).unwrap();
    for (name, content) in files {
        fs::write(path.join(name), content).unwrap();
    }
}

/// Fills a store so that it has every kind of file. Returns the files after a clean close, and as a kill would leave
/// them.
async fn intact_files(path: &Path) -> [Files; 2] {
    let store = open(path).await.unwrap();
    fill(&store, 0..KEYS / 3).await;
    store.close().await.unwrap();
    // On reopening, sled writes a snapshot, and the store moves an unfinished snapshot out of the way.
    fs::write(path.join("snap.0FFFFFFFFFFFFFFF.generating"), "half of a snapshot").unwrap();
    let store = open(path).await.unwrap();
    fill(&store, KEYS / 3..KEYS * 2 / 3).await;
    let mut held = Vec::new();
    for id in KEYS..KEYS + 5 {
        held.push(acquire(&store, id).await);
    }
    fill(&store, KEYS * 2 / 3..KEYS).await;
    // The store acknowledges a batch of writes before it records the batch's number. If a kill falls between the two,
    // corruption of that batch looks like an unfinished write. So the last batch uses a key that the test does not
    // check.
    let last = acquire(&store, KEYS + 5).await;
    store.complete(&last, None).await.unwrap();
    // The writer is between two batches, so these are the files that a kill would leave.
    let killed = read(path);
    store.close().await.unwrap();
    [read(path), killed]
}

/// Returns the corrupted content of a file, or `None` to delete the file. Kinds 0 to 6 are fixed changes, and all
/// higher kinds change the file at a random offset.
fn corrupt(kind: usize, content: &[u8], random: &mut StdRng) -> Option<Vec<u8>> {
    let mut bytes = content.to_vec();
    // sled pads its file with zeroes to the end of the segment.
    let len = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |offset| offset + 1);
    let offset = if len == 0 { 0 } else { random.random_range(0..len) };
    let end = (offset + random.random_range(1..600)).min(len);
    match kind {
        0 => return None,
        1 => bytes.clear(),
        2 => bytes.fill(0),
        3 => bytes.fill(0xa5),
        4 => bytes.truncate(len.saturating_sub(1)),
        5 => bytes.extend_from_slice(&[0xa5; 700]),
        6 => bytes.iter_mut().step_by(97).for_each(|byte| *byte ^= 0xff),
        kind => match kind % 4 {
            0 => bytes.truncate(offset),
            1 => bytes[offset..end].fill(0),
            2 => random.fill(&mut bytes[offset..end]),
            _ => bytes[offset..end.min(offset + 1)]
                .iter_mut()
                .for_each(|byte| *byte ^= 1 << random.random_range(0..8)),
        },
    }
    Some(bytes)
}

/// Asserts that a failed open has changed and deleted nothing. There are two exceptions, both made by sled itself: it
/// rewrites its snapshots, and it discards the unreadable end of its log in the file `db`.
fn assert_untouched(after: &Files, before: &Files, case: &str) {
    for (name, content) in before {
        let now = after.get(name);
        match name.as_str() {
            "db" => assert!(now.is_some_and(|now| now.len() >= content.len()), "{case}: {name}"),
            name if name.starts_with("snap.") => {}
            name => assert_eq!(now, Some(content), "{case}: {name}"),
        }
    }
}

/// Opens the corrupted files, and returns whether that succeeded. Panics if data is lost without an error.
async fn opens_without_loss(path: &Path, corrupted: &Files, case: &str) -> bool {
    write(path, corrupted);
    let opened = tokio::time::timeout(Duration::from_secs(120), open(path)).await;
    let store = match opened.unwrap_or_else(|_| panic!("{case}: opening the store hangs")) {
        Ok(store) => store,
        Err(error) => {
            assert_eq!(error.kind(), StoreErrorKind::Corrupt, "{case}: {error}");
            assert_untouched(&read(path), corrupted, case);
            // A second open must fail too, instead of succeeding without the corrupted data.
            let again = open(path).await.map(|_| ()).unwrap_err();
            assert_eq!(again.kind(), StoreErrorKind::Corrupt, "{case}, again: {again}");
            return false;
        }
    };
    for id in 0..KEYS {
        match store.claim(request(id)).await {
            Ok(ClaimAnswer::Completed(outcome)) => {
                assert_eq!(outcome.result, StoredResult::Kept(result_for(id)), "{case}: {id}");
            }
            Ok(other) => panic!("{case}: {id} is not completed: {other:?}"),
            Err(error) => {
                let allowed_kinds =
                    [StoreErrorKind::Corrupt, StoreErrorKind::Poisoned, StoreErrorKind::Undecodable];
                assert!(allowed_kinds.contains(&error.kind()), "{case}: {id}: {error}");
            }
        }
    }
    if let Ok(rows) = store.view("ledger").unwrap().len() {
        assert_eq!(rows, KEYS, "{case}: rows");
    }
    let _ = store.close().await;
    true
}

#[tokio::test]
async fn corrupt_file_is_reported_or_loses_no_data() {
    let seed: u64 = rand::random();
    println!("seed {seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let directory = tempfile::tempdir().unwrap();
    let (mut opened, mut refused) = (0, 0);
    for (state, files) in
        ["closed", "killed"].into_iter().zip(intact_files(&directory.path().join("whole")).await)
    {
        let kinds = ["conf", "db", "einmal.aside.", "einmal.started", "snap."];
        assert!(
            kinds.iter().all(|kind| files.keys().any(|name| name.starts_with(kind))),
            "{:?}",
            files.keys()
        );
        for (name, content) in &files {
            let corruption_count = if name == "db" { 40 } else { 14 };
            for kind in 0..corruption_count {
                let mut corrupted = files.clone();
                match corrupt(kind, content, &mut random) {
                    Some(content) => corrupted.insert(name.clone(), content),
                    None => corrupted.remove(name),
                };
                let path = directory.path().join("damaged");
                let case = format!("{state}: {name}, damage {kind}, seed {seed}");
                match opens_without_loss(&path, &corrupted, &case).await {
                    true => opened += 1,
                    false => refused += 1,
                }
                fs::remove_dir_all(&path).unwrap();
            }
        }
    }
    println!("{opened} opened, {refused} refused");
    assert!(opened > 0 && refused > 0);
}

/// The file `einmal.creating` marks a store that is being created. Its content does not matter, and finding it next
/// to a complete store must not discard that store.
#[tokio::test]
async fn leftover_creation_marker_loses_no_data() {
    let directory = tempfile::tempdir().unwrap();
    let [closed, _] = intact_files(&directory.path().join("whole")).await;
    for content in ["", "garbage"] {
        let marker = ("einmal.creating".to_owned(), content.as_bytes().to_vec());
        let path = directory.path().join(format!("new-{}", content.len()));
        write(&path, &Files::from([marker.clone()]));
        let store = open(&path).await.unwrap();
        fill(&store, 0..1).await;
        store.close().await.unwrap();
        let mut store_with_marker = closed.clone();
        store_with_marker.extend([marker]);
        let path = directory.path().join(format!("beside-{}", content.len()));
        assert!(
            opens_without_loss(&path, &store_with_marker, "a creation marker next to a complete store").await
        );
    }
}

/// This crate enables fjall's `lz4` feature. If fjall then compressed its files, neither this build nor a build
/// without the feature could open them again.
#[tokio::test]
async fn fjall_file_format_does_not_depend_on_cargo_features() {
    let directory = tempfile::tempdir().unwrap();
    let open = || FjallStore::open(FjallConfig::new(directory.path()).unwrap());
    let result = Bytes::from(vec![7; 8000]);
    let store = open().await.unwrap();
    let ClaimAnswer::Acquired(claim) = store.claim(request(1)).await.unwrap() else { panic!("not acquired") };
    store.complete(&claim, Some(result.clone())).await.unwrap();
    store.close().await.unwrap();

    let store = open().await.unwrap();
    let ClaimAnswer::Completed(outcome) = store.claim(request(1)).await.unwrap() else {
        panic!("the outcome is lost")
    };
    assert_eq!(outcome.result, StoredResult::Kept(result));
}
