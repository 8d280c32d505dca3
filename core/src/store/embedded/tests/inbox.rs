//! Inbox tests: a handler's writes and its outcome are committed atomically.

use super::*;
use crate::store::transactional::{TransactionalStore, TxAnswer};

fn took_effect(response: &TxAnswer) -> bool {
    matches!(response, TxAnswer::Settled(SettleAnswer::Applied(_)))
}

#[tokio::test]
async fn effect_is_stored_once_and_only_with_the_outcome() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    let claim = acquire(&store, &key("1")).await;
    let mut tx = store.begin(&claim).await.unwrap();
    assert_eq!(tx.get("stock", b"apples").unwrap(), None);
    tx.put("stock", b"apples", "7").unwrap();
    assert_eq!(tx.get("stock", b"apples").unwrap().unwrap(), "7", "a transaction must see its own writes");
    tx.append("log", "sold").unwrap();
    tx.append("log", "sold again").unwrap();
    let stock = store.view("stock").unwrap();
    let log = store.view("log").unwrap();
    assert!(stock.is_empty().unwrap() && log.is_empty().unwrap());
    assert!(took_effect(&store.commit(tx, &claim, None).await.unwrap()));
    assert!(is_completed(&store, &key("1")).await);

    // A retry, as after a lost response, gets the same response and has no second effect.
    let mut tx = store.begin(&claim).await.unwrap();
    tx.append("log", "sold").unwrap();
    assert!(took_effect(&store.commit(tx, &claim, None).await.unwrap()));
    assert_eq!((stock.len().unwrap(), log.len().unwrap()), (1, 2));
    assert_eq!(stock.get(b"apples").unwrap().unwrap(), "7");
    store.close().await.unwrap();

    // Append numbers continue after reopening. They are not reused after a removal, and skip keys that `put` has
    // used.
    let store = open(dir.path()).await;
    let claim = acquire(&store, &key("2")).await;
    let mut tx = store.begin(&claim).await.unwrap();
    tx.remove("log", &2u64.to_be_bytes()).unwrap();
    tx.put("log", &3u64.to_be_bytes(), "by hand").unwrap();
    tx.append("log", "later").unwrap();
    assert!(took_effect(&store.commit(tx, &claim, None).await.unwrap()));
    let log = store.view("log").unwrap();
    let numbers: Vec<_> = log.scan(None, 9).unwrap().into_iter().map(|(key, _)| key).collect();
    assert_eq!(numbers, [1u64, 3, 4].map(|number| Bytes::copy_from_slice(&number.to_be_bytes())));
    assert_eq!(log.scan(Some(&1u64.to_be_bytes()), 1).unwrap()[0].1, "by hand");
}

#[tokio::test]
async fn commit_conflicts_when_a_value_it_read_has_changed() {
    let dir = tempfile::tempdir().unwrap();
    let (store, faults) = open_with_faults(dir.path(), |config| config);
    let one = acquire(&store, &key("1")).await;
    let two = acquire(&store, &key("2")).await;
    let mut first = store.begin(&one).await.unwrap();
    let mut second = store.begin(&two).await.unwrap();
    for tx in [&mut first, &mut second] {
        assert_eq!(tx.get("stock", b"n").unwrap(), None);
        tx.put("stock", b"n", "1").unwrap();
        tx.append("log", "x").unwrap();
    }
    // Both commits queue up while the disk is blocked, so they end up in one batch.
    let busy = acquire(&store, &key("3")).await;
    faults.hold();
    let completing = {
        let store = store.clone();
        tokio::spawn(async move { store.complete(&busy, None).await })
    };
    until("the writer to apply the batch", TIMEOUT, || faults.applies() == 1).await;
    let releasing = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        faults.release();
    };
    let first = store.commit(first, &one, None);
    let second = store.commit(second, &two, None);
    let (first, second, ()) = tokio::join!(first, second, releasing);
    assert!(is_applied(&completing.await.unwrap().unwrap()));
    assert_eq!(faults.applies(), 2, "both commits must be in one batch");
    assert!(took_effect(&first.unwrap()));
    assert_eq!(second.unwrap(), TxAnswer::Conflict);
    assert_eq!(store.view("log").unwrap().len().unwrap(), 1);

    // After the conflict the claim is still held, so the handler can run again.
    assert!(is_applied(&store.renew(&two).await.unwrap()));
    let mut again = store.begin(&two).await.unwrap();
    assert_eq!(again.get("stock", b"n").unwrap().unwrap(), "1");
    again.put("stock", b"n", "2").unwrap();
    assert!(took_effect(&store.commit(again, &two, None).await.unwrap()));
    assert_eq!(store.view("stock").unwrap().get(b"n").unwrap().unwrap(), "2");
}

#[tokio::test]
async fn a_refused_claim_writes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let clock = ManualClock::new();
    let store = open_with_clock(dir.path(), &clock).await;
    let old = acquire(&store, &key("1")).await;
    let mut tx = store.begin(&old).await.unwrap();
    tx.append("log", "stale").unwrap();
    clock.advance(Duration::from_secs(31));
    let new = acquire(&store, &key("1")).await;
    assert!(new.interrupted);
    let response = store.commit(tx, &old, None).await.unwrap();
    assert_eq!(response, TxAnswer::Settled(SettleAnswer::Refused(Refusal::TakenOver)));
    assert!(store.view("log").unwrap().is_empty().unwrap());
    let tx = store.begin(&old).await.unwrap();
    assert_eq!(store.commit(tx, &new, None).await.unwrap_err().kind(), StoreErrorKind::Misuse);
}

#[tokio::test]
async fn failed_commit_returns_an_error_and_poisons_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let (store, faults) = open_with_faults(dir.path(), |config| config);
    let claim = acquire(&store, &key("1")).await;
    let mut tx = store.begin(&claim).await.unwrap();
    tx.append("log", "x").unwrap();
    faults.fail_sync.store(true, Ordering::SeqCst);
    assert_eq!(store.commit(tx, &claim, None).await.unwrap_err().kind(), StoreErrorKind::Poisoned);
}

#[tokio::test]
async fn transaction_over_a_size_limit_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    let claim = acquire(&store, &key("1")).await;
    let mut tx = store.begin(&claim).await.unwrap();
    let assert_misuse =
        |result: Result<(), StoreError>| assert_eq!(result.unwrap_err().kind(), StoreErrorKind::Misuse);
    assert_misuse(tx.put("", b"k", "v"));
    assert_misuse(tx.put(&"t".repeat(256), b"k", "v"));
    assert_misuse(tx.put("t", &[0; 513], "v"));
    assert_misuse(tx.append("t", vec![0; 8193]));
    for index in 0u64..1024 {
        tx.put("t", &index.to_be_bytes(), "v").unwrap();
    }
    assert_misuse(tx.put("t", b"one more", "v"));
    assert!(took_effect(&store.commit(tx, &claim, None).await.unwrap()));
    let view = store.view("t").unwrap();
    assert_eq!(view.len().unwrap(), 1024);

    let claim = acquire(&store, &key("2")).await;
    let mut tx = store.begin(&claim).await.unwrap();
    let too_much = (0u64..1024).try_for_each(|index| tx.put("t", &index.to_be_bytes(), vec![0; 8192]));
    assert_misuse(too_much);
    drop(tx);
    assert!(
        is_applied(&store.renew(&claim).await.unwrap()),
        "dropping a transaction must not affect the claim"
    );
}

#[tokio::test]
async fn commit_without_outcome_is_durable_and_can_conflict() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    let claim = acquire(&store, &key("1")).await;
    let mut first = store.begin(&claim).await.unwrap();
    let mut second = store.begin(&claim).await.unwrap();
    for tx in [&mut first, &mut second] {
        assert_eq!(tx.get("stock", b"n").unwrap(), None);
        tx.put("stock", b"n", "1").unwrap();
        tx.append("log", "x").unwrap();
    }
    assert!(store.commit_alone(first).await.unwrap());
    assert!(!store.commit_alone(second).await.unwrap(), "the second commit must conflict");
    assert!(!is_completed(&store, &key("1")).await);
    let elsewhere = tempfile::tempdir().unwrap();
    let other = open(elsewhere.path()).await;
    let tx = store.begin(&claim).await.unwrap();
    assert_eq!(other.commit_alone(tx).await.unwrap_err().kind(), StoreErrorKind::Misuse);
    store.close().await.unwrap();

    let store = open(dir.path()).await;
    assert_eq!(store.view("stock").unwrap().get(b"n").unwrap().unwrap(), "1");
    assert_eq!(store.view("log").unwrap().len().unwrap(), 1);
    assert!(!is_completed(&store, &key("1")).await);
}
