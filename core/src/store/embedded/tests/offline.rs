//! Tests of the offline operations: verify, export, import and reset.

use super::files::{error, files, fill};
use super::*;
use crate::claim::Failing;
use crate::store::embedded::Incomplete;
use crate::store::transactional::TransactionalStore;

fn config(path: &Path) -> Config {
    Config::new(path).unwrap()
}

fn exported(path: &Path) -> Vec<u8> {
    let mut bytes = Vec::new();
    assert_eq!(Store::export(&config(path), &mut bytes).unwrap().missing, Vec::<String>::new());
    bytes
}

fn import(path: &Path, bytes: &[u8]) -> Result<u64, StoreError> {
    Store::import(&config(path), bytes, Incomplete::Refuse).map(|imported| imported.records)
}

/// Creates a store with a key in each state: completed, waiting for a retry, dead letter pending, and interrupted.
/// Returns the interrupted claim.
async fn create_sample_store(path: &Path) -> Claim {
    let store = open(path).await;
    let claim = acquire(&store, &key("done")).await;
    let mut tx = store.begin(&claim).await.unwrap();
    tx.put("stock", b"apples", "7").unwrap();
    tx.append("log", "sold").unwrap();
    tx.append("log", "sold again").unwrap();
    store.commit(tx, &claim, Some(Bytes::from_static(b"result"))).await.unwrap();
    let failing = acquire(&store, &key("failing")).await;
    store.fail(&failing, Failing::Retry { delay: Duration::from_secs(200) }).await.unwrap();
    let pending = acquire(&store, &key("dead-letter")).await;
    store.fail(&pending, Failing::ForGood(crate::FailReason::Rejected("no".into()))).await.unwrap();
    let running = acquire(&store, &key("running")).await;
    store.close().await.unwrap();
    running
}

async fn assert_holds_everything(path: &Path, running: &Claim) {
    let verified = Store::verify(&config(path)).unwrap();
    assert_eq!((verified.found, verified.findings), (0, vec![]));
    assert_eq!((verified.records, verified.scopes, verified.user_entries, verified.notes), (3, 1, 3, 1));

    let store = open(path).await;
    let ClaimAnswer::Completed(outcome) = store.claim(request(&key("done"))).await.unwrap() else { panic!() };
    assert_eq!(outcome.result, crate::outcome::StoredResult::Kept(Bytes::from_static(b"result")));
    assert!(matches!(store.claim(request(&key("failing"))).await.unwrap(), ClaimAnswer::NotYet { .. }));
    assert!(matches!(acquire(&store, &key("dead-letter")).await.stage, Stage::DeadLetter(_)));
    let again = acquire(&store, &key("running")).await;
    assert!(again.interrupted && again.counters.interruptions == 1 && again.fence > running.fence);
    assert_eq!(store.view("stock").unwrap().get(b"apples").unwrap().unwrap(), "7");
    let more = acquire(&store, &key("more")).await;
    let mut tx = store.begin(&more).await.unwrap();
    tx.append("log", "later").unwrap();
    store.commit(tx, &more, None).await.unwrap();
    let log: Vec<_> = store.view("log").unwrap().scan(None, 9).unwrap();
    assert_eq!(log[2].0, Bytes::copy_from_slice(&3u64.to_be_bytes()), "append numbers must continue");
    assert_eq!(store.stats().await.unwrap().keys, 5);
    store.close().await.unwrap();
}

#[tokio::test]
async fn export_and_import_preserve_the_whole_store() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let running = create_sample_store(from.path()).await;
    let bytes = exported(from.path());
    assert_eq!(bytes, exported(from.path()), "an export must not change the store");
    assert_eq!(import(to.path(), &bytes).unwrap(), 3);
    assert_holds_everything(to.path(), &running).await;
    assert_holds_everything(from.path(), &running).await;
}

#[tokio::test]
async fn imported_records_expire() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    create_sample_store(from.path()).await;
    import(to.path(), &exported(from.path())).unwrap();
    let clock = ManualClock::new();
    let store = open_with_clock(to.path(), &clock).await;
    clock.advance(HOUR * 3);
    while store.purge_expired(1000).await.unwrap().more {}
    assert_eq!(store.stats().await.unwrap().keys, 0);
    assert_eq!((entries(&store, b'e').len(), entries(&store, b'c').len()), (0, 0));
    store.close().await.unwrap();
    let verified = Store::verify(&config(to.path())).unwrap();
    assert_eq!((verified.records, verified.findings), (0, vec![]));
}

/// If an export is truncated or any byte is changed, the import fails and leaves a directory that cannot be opened.
#[tokio::test]
async fn import_refuses_a_damaged_export() {
    let from = tempfile::tempdir().unwrap();
    create_sample_store(from.path()).await;
    let bytes = exported(from.path());
    let to = tempfile::tempdir().unwrap();
    let mut tries = 0;
    let mut refused = |bytes: &[u8], detail: &str| {
        tries += 1;
        let path = to.path().join(tries.to_string());
        let error = import(&path, bytes).unwrap_err();
        assert_eq!(error.kind(), StoreErrorKind::Corrupt, "{detail}: {error}");
        assert!(!path.exists() || path.join("einmal.unfinished").exists(), "{detail}");
        path
    };
    for len in (0..bytes.len()).step_by(41) {
        refused(&bytes[..len], "truncated");
    }
    for index in (0..bytes.len()).step_by(29) {
        let mut changed = bytes.clone();
        changed[index] ^= 0x10;
        refused(&changed, "changed");
    }
    let left = refused(&[&bytes[..], b"z"].concat(), "longer");
    assert_eq!(error(&left).await.kind(), StoreErrorKind::Corrupt);
    import(&left, &bytes).unwrap();
}

#[tokio::test]
async fn offline_tools_never_overwrite_create_or_share_a_store() {
    let dir = tempfile::tempdir().unwrap();
    create_sample_store(dir.path()).await;
    let bytes = exported(dir.path());
    let before = files(dir.path());
    assert_eq!(import(dir.path(), &bytes).unwrap_err().kind(), StoreErrorKind::Misuse);
    assert_eq!(files(dir.path()), before);

    let absent = dir.path().join("absent");
    assert_eq!(Store::export(&config(&absent), Vec::new()).unwrap_err().kind(), StoreErrorKind::Misuse);
    assert_eq!(Store::verify(&config(&absent)).unwrap_err().kind(), StoreErrorKind::Misuse);
    assert!(!absent.exists());

    let held = open(dir.path()).await;
    for error in [
        Store::verify(&config(dir.path())).map(drop).unwrap_err(),
        Store::export(&config(dir.path()), Vec::new()).map(drop).unwrap_err(),
        Store::reset(&config(dir.path())).map(drop).unwrap_err(),
    ] {
        assert_eq!(error.kind(), StoreErrorKind::Locked);
    }
    held.close().await.unwrap();
}

#[tokio::test]
async fn verify_reports_damage_and_export_saves_the_rest() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    create_sample_store(from.path()).await;
    let store = open(from.path()).await;
    let lists = entries(&store, b'e');
    let mut batch = Batch::from([
        (encoding::record_key(store.handle.shared.format, &key("done")), Some(vec![9, 9])),
        (encoding::count_key("orders"), Some(encoding::encode(&7u64).unwrap())),
        (b"rnokey".to_vec(), Some(vec![1])),
        (b"?".to_vec(), Some(vec![1])),
    ]);
    batch.extend(lists.into_iter().map(|(key, _)| (key.to_vec(), None)));
    write_raw(&store, batch);
    store.close().await.unwrap();

    let verified = Store::verify(&config(from.path())).unwrap();
    let findings = verified.findings.join("\n");
    for expected in [
        "the record of orders/done cannot be decoded",
        "orders has 3 records, but its stored count is 7",
        "a record has a key that cannot be decoded",
        "an entry is of an unknown kind",
        "2 records are missing from the expiry index",
    ] {
        assert!(findings.contains(expected), "{expected} in: {findings}");
    }
    let has_periods = store.handle.shared.engine == "fjall";
    assert_eq!(findings.contains("1 counts of expiring records are wrong"), has_periods);
    assert_eq!(verified.found, 5 + u64::from(has_periods), "{findings}");

    let mut bytes = Vec::new();
    let missing = Store::export(&config(from.path()), &mut bytes).unwrap().missing;
    assert_eq!(missing, ["an entry of an unknown kind"; 2]);
    let refused = import(&to.path().join("refused"), &bytes).unwrap_err();
    assert!(refused.to_string().contains("it is missing: an entry of an unknown kind"), "{refused}");
    assert_eq!(error(&to.path().join("refused")).await.kind(), StoreErrorKind::Corrupt);

    let accepted = config(&to.path().join("accepted"));
    let imported = Store::import(&accepted, &bytes[..], Incomplete::Accept).unwrap();
    assert_eq!((imported.records, imported.missing), (3, missing));
    let verified = Store::verify(&accepted).unwrap();
    assert_eq!(
        verified.findings,
        ["the record of orders/done cannot be decoded"],
        "the import must rebuild key counts and expiry lists"
    );
}

#[tokio::test]
async fn reset_empties_the_store_keeps_old_files_and_fences_still_grow() {
    let dir = tempfile::tempdir().unwrap();
    let old = create_sample_store(dir.path()).await;
    let reset = Store::reset(&config(dir.path())).unwrap();
    let store = open(dir.path()).await;
    assert_eq!(store.stats().await.unwrap().keys, 0);
    let new = acquire(&store, &old.key).await;
    assert!(!new.interrupted && new.fence > old.fence);
    store.close().await.unwrap();
    assert_eq!(Store::verify(&config(&reset.old)).unwrap().records, 3, "the old store must be intact");

    // Reset a store that cannot be opened. The epoch comes from the journal in the first round, and from the clock in
    // the second round, when the journal is damaged too.
    let mut last = new.fence;
    for (including_journal, hours) in [(false, 0), (true, 2)] {
        overwrite_with_garbage(dir.path(), including_journal);
        assert_eq!(error(dir.path()).await.kind(), StoreErrorKind::Corrupt);
        let clock = ManualClock::new();
        clock.advance(HOUR * hours);
        let later = Config::builder(dir.path()).clock(clock).build().unwrap();
        assert_ne!(Store::reset(&later).unwrap().old, reset.old);
        let store = open(dir.path()).await;
        let fence = acquire(&store, &old.key).await.fence;
        assert!(fence > last, "{fence:?} > {last:?}");
        last = fence;
        store.close().await.unwrap();
    }
}

fn overwrite_with_garbage(path: &Path, including_journal: bool) {
    for entry in std::fs::read_dir(path).unwrap().map(Result::unwrap) {
        let is_file = entry.path().is_file();
        let is_journal = entry.file_name() == "einmal.started";
        if is_file && (including_journal || !is_journal) {
            std::fs::write(entry.path(), "garbage").unwrap();
        } else if entry.file_name() == "db" {
            overwrite_with_garbage(&entry.path(), including_journal);
        }
    }
}

#[tokio::test]
async fn export_and_import_compact_a_store() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    fill(from.path(), 0..300).await;
    import(to.path(), &exported(from.path())).unwrap();
    let size = |path| Store::verify(&config(path)).unwrap().bytes_on_disk.unwrap();
    assert!(size(to.path()) <= size(from.path()));
    let store = open(to.path()).await;
    for id in 0..300 {
        assert!(is_completed(&store, &key(id)).await);
    }
    store.close().await.unwrap();
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &target);
        } else if entry.path().is_file() {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

#[tokio::test]
async fn export_recovers_the_records_after_a_flipped_byte() {
    let dir = tempfile::tempdir().unwrap();
    let [closed, killed] = ["closed", "killed"].map(|name| dir.path().join(name));
    let store = open(&closed).await;
    for id in 0..63 {
        complete(&store, id).await;
    }
    copy(&closed, &killed);
    store.close().await.unwrap();
    // Damage in the log loses one batch, and damage in sled's file is repaired. fjall's `db` is a directory and is
    // skipped here; the scanner handles damage in its tables.
    for (path, file, lost) in [(killed, "einmal.log.0", 1), (closed, "db", 0)] {
        let Ok(mut bytes) = std::fs::read(path.join(file)) else { continue };
        let third = bytes.iter().rposition(|byte| *byte != 0).unwrap() / 3;
        bytes[third] ^= 0xff;
        std::fs::write(path.join(file), bytes).unwrap();
        // As in practice, the worker first fails to start, and then an operator runs the export.
        assert_eq!(Store::open(config(&path)).await.unwrap_err().kind(), StoreErrorKind::Corrupt);
        let mut export = Vec::new();
        let exported = Store::export(&config(&path), &mut export).unwrap();
        assert_eq!((exported.records, exported.missing.len() as u64), (63 - lost, lost), "{file}");
        assert_eq!(
            Store::open(config(&path)).await.is_ok(),
            lost == 0,
            "a store with lost data must not open"
        );

        let new = tempfile::tempdir().unwrap();
        Store::import(&config(new.path()), &export[..], Incomplete::Accept).unwrap();
        assert_eq!(Store::verify(&config(new.path())).unwrap().found, 0);
        assert!(is_completed(&open(new.path()).await, &key(62)).await);
    }
}
