//! Durability tests: no write is confirmed or visible before it is synced, and a disk failure is never reported as
//! success.

use super::*;
use crate::jobs::{Job, Jobs};
use crate::queue_format::entry_id;
use crate::store::embedded::journal;
use crate::store::queue::QueueStore;
use crate::store::transactional::TransactionalStore;

#[tokio::test]
async fn completion_returns_after_the_sync_and_the_key_is_in_progress_until_then() {
    let dir = tempfile::tempdir().unwrap();
    let clock = ManualClock::new();
    let (store, faults) =
        open_with_faults(dir.path(), |config| config.clock(Arc::<ManualClock>::clone(&clock)));
    let key = key("a");
    let before = faults.syncs();
    let claim = acquire(&store, &key).await;
    faults.hold();
    let completing = {
        let store = store.clone();
        let claim = claim.clone();
        tokio::spawn(async move { store.complete(&claim, None).await })
    };
    until("the writer to apply the batch", TIMEOUT, || faults.applies() == 1).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(!completing.is_finished(), "the completion returned before the sync");

    // The outcome is written but not synced. It must be invisible, and the key must not be taken over even though its
    // lease has expired.
    clock.advance(Duration::from_secs(60));
    assert!(matches!(store.claim(request(&key)).await.unwrap(), ClaimAnswer::InProgress { .. }));
    assert_eq!(store.get(&key).await.unwrap().unwrap().phase_name(), "in_progress");
    let mut again = spawn_complete(&store, &claim);
    assert!(tokio::time::timeout(Duration::from_millis(50), &mut again).await.is_err());

    faults.release();
    assert!(is_applied(&completing.await.unwrap().unwrap()));
    assert!(is_applied(&again.await.unwrap().unwrap()), "a retry must get the same response");
    assert_eq!(faults.syncs(), before + 1, "the retry must not cause another sync");
    assert!(is_completed(&store, &key).await);
    assert!(store.handle.shared.table.lock(&key).is_empty(), "a durable key must leave the key table");
}

fn spawn_complete(store: &Store, claim: &Claim) -> tokio::task::JoinHandle<Result<SettleAnswer, StoreError>> {
    let store = store.clone();
    let claim = claim.clone();
    tokio::spawn(async move { store.complete(&claim, None).await })
}

/// A key must stay in the key table until its sync finishes. The record is already readable from the disk layer by
/// then, so a claim that missed the table would see an outcome that is not durable.
#[tokio::test]
async fn reader_does_not_see_an_unsynced_outcome() {
    let dir = tempfile::tempdir().unwrap();
    let (store, faults) = open_with_faults(dir.path(), |config| config);
    let keys: Vec<_> = (0..50).map(key).collect();
    let mut claims = Vec::new();
    for key in &keys {
        claims.push(acquire(&store, key).await);
    }
    faults.hold();
    let settles = claims.into_iter().map(|claim| SettleRequest {
        claim,
        verb: Transition::Complete { result: None },
        group: None,
    });
    let settling = {
        let store = store.clone();
        let settles = settles.collect();
        tokio::spawn(async move { store.settle_many(settles).await })
    };
    until("the writer to apply the batch", TIMEOUT, || {
        faults.applies() == 1 && entries(&store, b'r').len() == 50
    })
    .await;
    for key in &keys {
        assert!(!is_completed(&store, key).await);
    }
    faults.release();
    assert!(settling.await.unwrap().iter().all(|response| is_applied(response.as_ref().unwrap())));
    assert_eq!(faults.applies(), 1, "all completions must share one write");
}

/// sled never recovers from an error on its background threads. With a retryable error, callers would retry forever
/// and run handlers whose outcomes cannot be stored.
#[tokio::test]
async fn failed_read_in_any_call_poisons_the_store() {
    const COMMITS: [&str; 3] = ["commit of a read", "commit of a first append", "commit of a later append"];
    const OTHERS: [&str; 9] = ["claim", "get", "forget", "force", "purge", "read", "view", "scan", "queue"];
    for call in COMMITS.into_iter().chain(OTHERS) {
        let dir = tempfile::tempdir().unwrap();
        let (store, faults) = open_with_faults(dir.path(), |config| config);
        let before = acquire(&store, &key("before")).await;
        let view = store.view("log").unwrap();
        let mut tx = store.begin(&before).await.unwrap();
        tx.append("log", "first").unwrap();
        store.commit(tx, &before, None).await.unwrap();
        let claim = acquire(&store, &key("1")).await;
        let mut tx = store.begin(&claim).await.unwrap();
        match call {
            "commit of a read" => drop(tx.get("stock", b"apples").unwrap()),
            "commit of a first append" => tx.append("other", "first").unwrap(),
            _ => tx.append("log", "later").unwrap(),
        }

        faults.fail_reads.store(true, Ordering::SeqCst);
        let error = match call {
            "claim" => store.claim(request(&before.key)).await.err(),
            "get" => store.get(&before.key).await.err(),
            "forget" => store.forget(&before.key).await.err(),
            "force" => store.force(&before.key, HOUR).await.err(),
            "purge" => store.purge_expired(1).await.err(),
            "read" => tx.get("stock", b"apples").err(),
            "view" => view.get(b"apples").err(),
            "scan" => view.scan(None, 1).err(),
            "queue" => store.is_cancelled(entry_id(&claim.key)).await.err(),
            _ => store.commit(tx, &claim, None).await.err(),
        };
        assert_eq!(error.map(|error| error.kind()), Some(StoreErrorKind::Poisoned), "{call}");
        faults.fail_reads.store(false, Ordering::SeqCst);
        assert!(store.claim(request(&before.key)).await.unwrap_err().is_fatal(), "{call}");
    }
}

#[tokio::test]
async fn failed_write_poisons_the_store() {
    // The faults, by index: `apply` fails, `sync` fails, and `sync` panics.
    for fault_index in 0..3 {
        let dir = tempfile::tempdir().unwrap();
        let (store, faults) = open_with_faults(dir.path(), |config| config);
        complete(&store, "before").await;
        let one = acquire(&store, &key("1")).await;
        let two = acquire(&store, &key("2")).await;
        let fault = [&faults.fail_apply, &faults.fail_sync, &faults.panic_in_sync][fault_index];
        faults.hold();
        let first = spawn_complete(&store, &one);
        until("the writer to apply the batch", TIMEOUT, || faults.applies() == 2).await;
        let same = spawn_complete(&store, &one);
        let behind = spawn_complete(&store, &two);
        tokio::time::sleep(Duration::from_millis(20)).await;
        fault.store(true, Ordering::SeqCst);
        faults.release();
        for waiting in [first, same, behind] {
            match waiting.await.unwrap() {
                // A failing `apply` affects only the later batch, because the first batch was already applied.
                Ok(_) if fault_index == 0 => {}
                response => assert_eq!(response.unwrap_err().kind(), StoreErrorKind::Poisoned),
            }
        }
        fault.store(false, Ordering::SeqCst);
        let assert_poisoned = |error: StoreError| {
            assert_eq!(error.kind(), StoreErrorKind::Poisoned);
            let text = error.to_string();
            let names_cause = cfg!(not(unix)) || text.contains("the disk failed (No space left on device");
            assert!(names_cause || fault_index == 2, "{text}");
            assert!(!text.contains("try again"), "{text}");
        };
        assert_poisoned(store.complete(&one, None).await.unwrap_err());
        assert_poisoned(store.claim(request(&key("before"))).await.unwrap_err());
        assert_poisoned(store.renew(&two).await.unwrap_err());
        assert_poisoned(store.get(&key("before")).await.unwrap_err());
        assert_poisoned(store.forget(&key("before")).await.unwrap_err());
        assert_poisoned(store.force(&key("before"), HOUR).await.unwrap_err());
        assert_poisoned(store.purge_expired(1).await.unwrap_err());
        assert_poisoned(store.stats().await.unwrap_err());
        assert_poisoned(store.begin(&one).await.unwrap_err());
        assert_poisoned(store.close().await.unwrap_err());
    }
}

#[tokio::test]
async fn starts_and_renewals_do_not_wait_for_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (store, faults) = open_with_faults(dir.path(), |config| config);
    let busy = acquire(&store, &key("1")).await;
    let other = acquire(&store, &key("2")).await;
    faults.hold();
    let completing = spawn_complete(&store, &busy);
    until("the writer to apply the batch", TIMEOUT, || faults.applies() == 1).await;
    assert!(is_applied(&store.started(&other).await.unwrap()));
    assert!(is_applied(&store.renew(&other).await.unwrap()));
    faults.release();
    completing.await.unwrap().unwrap();
}

#[tokio::test]
async fn completion_is_written_after_its_caller_is_cancelled() {
    let dir = tempfile::tempdir().unwrap();
    let (store, faults) = open_with_faults(dir.path(), |config| config);
    let claim = acquire(&store, &key("1")).await;
    faults.hold();
    let completing = spawn_complete(&store, &claim);
    until("the writer to apply the batch", TIMEOUT, || faults.applies() == 1).await;
    completing.abort();
    let _ = completing.await;
    faults.release();
    assert!(is_applied(&store.complete(&claim, None).await.unwrap()));
    assert!(is_completed(&store, &key("1")).await);
}

#[tokio::test]
async fn outcome_with_flush_durability_survives_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let config = || Config::builder(dir.path()).durability(Durability::Flush).build().unwrap();
    let store = Store::open(config()).await.unwrap();
    complete(&store, "1").await;
    drop(store);
    assert!(is_completed(&Store::open(config()).await.unwrap(), &key("1")).await);
}

#[tokio::test]
async fn oversized_settle_call_is_split_into_several_batches() {
    let dir = tempfile::tempdir().unwrap();
    let (store, faults) = open_with_faults(dir.path(), |config| config);
    let claims = store.claim_many((0..5000).map(|id| request(&key(id))).collect()).await;
    let settles = claims.into_iter().map(|response| {
        let Ok(ClaimAnswer::Acquired(claim)) = response else { panic!("{response:?}") };
        SettleRequest { claim, verb: Transition::Complete { result: None }, group: Some(1) }
    });
    let responses = store.settle_many(settles.collect()).await;
    assert_eq!(responses.len(), 5000);
    assert!(responses.iter().all(|response| is_applied(response.as_ref().unwrap())));
    assert!(faults.applies() >= 2);
    assert_eq!(entries(&store, b'r').len(), 5000);
}

#[tokio::test]
async fn cancellation_check_does_not_wait_for_other_syncs() {
    let dir = tempfile::tempdir().unwrap();
    let (store, faults) = open_with_faults(dir.path(), |config| config);
    let jobs = Jobs::builder(store.clone(), "orders").build().unwrap().in_scope(key(0).scope().clone());
    jobs.enqueue_all([Job::new("0", ""), Job::new("1", "")]).await.unwrap();
    store.note(entry_id(&key("1")), crate::store::queue::NoteRequest::Cancel).await.unwrap();
    let before = faults.applies();
    faults.hold();
    let other = tokio::spawn(async move { jobs.enqueue(Job::new("2", "")).await });
    until("the writer to apply the batch", TIMEOUT, || faults.applies() > before).await;
    let without_waiting = |id| futures_util::FutureExt::now_or_never(store.is_cancelled(entry_id(&key(id))));
    let responses = [0, 1].map(|id| without_waiting(id).and_then(Result::ok));
    faults.release();
    other.await.unwrap().unwrap();
    assert_eq!(responses, [Some(false), Some(true)]);
}

/// An idle worker polls its queues every second, which must not wear out a flash disk.
#[tokio::test]
async fn read_only_queue_call_does_not_write_to_the_journal() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    let journal_path = dir.path().join(journal::FILE_NAME);
    std::fs::write(&journal_path, "").unwrap();
    store.look().await.unwrap();
    store.close().await.unwrap();
    assert_eq!(std::fs::read(&journal_path).unwrap(), b"");
}
