//! Expiry tests: an expired record reads as absent immediately, and a purge finds it through the expiry index.

use super::*;
use crate::claim::Failing;

/// Opens a store in the format that indexes every record.
async fn open_indexed(path: &Path, clock: &Arc<ManualClock>) -> Store {
    let config = Config::builder(path).clock(Arc::<ManualClock>::clone(clock));
    Store::open(crate::__private::with_test_format(config, crate::StoreFormat::Original).build().unwrap())
        .await
        .unwrap()
}

#[tokio::test]
async fn batch_writes_one_expiry_list_and_purge_removes_it() {
    let dir = tempfile::tempdir().unwrap();
    let clock = ManualClock::new();
    let store = open_indexed(dir.path(), &clock).await;
    let mut settles = Vec::new();
    for id in 0..20 {
        let claim = acquire(&store, &key(id)).await;
        settles.push(SettleRequest { claim, verb: Transition::Complete { result: None }, group: None });
    }
    store.settle_many(settles).await;
    assert_eq!(entries(&store, b'e').len(), 1);
    assert_eq!(store.purge_expired(100).await.unwrap(), Purged::default());
    clock.advance(HOUR);
    assert_eq!(
        store.get(&key(1)).await.unwrap(),
        None,
        "an expired record must be absent before it is purged"
    );
    assert_eq!(store.purge_expired(15).await.unwrap(), Purged { removed: 15, more: true });
    assert_eq!(entries(&store, b'e').len(), 1, "the rest of the expiry list must be kept");
    assert_eq!(store.purge_expired(5).await.unwrap(), Purged { removed: 5, more: false });
    assert!(entries(&store, b'e').is_empty() && entries(&store, b'r').is_empty());
    assert!(entries(&store, b'c').is_empty());
    assert_eq!(store.stats().await.unwrap().keys, 0);
}

#[tokio::test]
async fn rewritten_record_expires_by_its_later_list() {
    let dir = tempfile::tempdir().unwrap();
    let clock = ManualClock::new();
    let store = open_indexed(dir.path(), &clock).await;
    let claim = acquire(&store, &key("1")).await;
    store.fail(&claim, Failing::Retry { delay: Duration::ZERO }).await.unwrap();
    clock.advance(HOUR / 2);
    complete(&store, "1").await;
    clock.advance(HOUR / 2);
    assert_eq!(store.purge_expired(9).await.unwrap().removed, 0);
    assert!(is_completed(&store, &key("1")).await);
    assert_eq!(entries(&store, b'e').len(), 1);
    clock.advance(HOUR / 2);
    assert_eq!(store.purge_expired(9).await.unwrap().removed, 1);
    assert!(entries(&store, b'e').is_empty());
}

#[tokio::test]
async fn purge_keeps_and_relists_a_record_with_a_live_claim() {
    let dir = tempfile::tempdir().unwrap();
    let clock = ManualClock::new();
    let store = open_indexed(dir.path(), &clock).await;
    let claim = acquire(&store, &key("1")).await;
    store.fail(&claim, Failing::Retry { delay: Duration::ZERO }).await.unwrap();
    clock.advance(HOUR - Duration::from_secs(10));
    let claim = acquire(&store, &key("1")).await;
    clock.advance(Duration::from_secs(20));
    assert_eq!(store.purge_expired(9).await.unwrap().removed, 0);
    assert_eq!(entries(&store, b'e').len(), 1, "the key must be indexed again");
    clock.advance(HOUR);
    assert_eq!(store.purge_expired(9).await.unwrap().removed, 1, "an abandoned claim must expire too");
    assert!(entries(&store, b'r').is_empty());
    assert_eq!(store.stats().await.unwrap().keys, 0);
    assert_eq!(
        store.settle(&claim, Transition::Renew).await.unwrap(),
        SettleAnswer::Refused(Refusal::Superseded)
    );
    clock.advance(HOUR);
    store.purge_expired(9).await.unwrap();
    assert!(entries(&store, b'e').is_empty());
}

#[tokio::test]
async fn purge_skips_an_undecodable_record_and_removes_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let clock = ManualClock::new();
    let store = open_indexed(dir.path(), &clock).await;
    complete(&store, "good").await;
    complete(&store, "bad").await;
    let raw = encoding::record_key(store.handle.shared.format, &key("bad"));
    write_raw(&store, Batch::from([(raw, Some(vec![9]))]));
    clock.advance(HOUR);
    assert_eq!(store.purge_expired(9).await.unwrap(), Purged { removed: 1, more: false });
    assert_eq!(entries(&store, b'r').len(), 1);
    assert_eq!(entries(&store, b'e').len(), 1);
}

#[tokio::test]
async fn full_store_purges_expired_records_to_accept_a_new_key() {
    let dir = tempfile::tempdir().unwrap();
    let clock = ManualClock::new();
    let (store, _) =
        open_with_faults(dir.path(), |config| config.max_keys(2).clock(Arc::<ManualClock>::clone(&clock)));
    complete(&store, "1").await;
    complete(&store, "2").await;
    assert_eq!(store.claim(request(&key("3"))).await.unwrap_err().kind(), StoreErrorKind::Full);
    clock.advance(HOUR);
    complete(&store, "3").await;
}

#[tokio::test]
async fn store_time_resumes_after_the_wall_clock_is_reset() {
    let dir = tempfile::tempdir().unwrap();
    let clock = ManualClock::new();
    let store = open_with_clock(dir.path(), &clock).await;
    complete(&store, "1").await;
    store.close().await.unwrap();
    clock.0.lock().unwrap().0 = Timestamp::MIN;
    let store = open_with_clock(dir.path(), &clock).await;
    assert!(
        is_completed(&store, &key("1")).await,
        "setting the clock back to 1970 must not affect the record"
    );
    clock.advance(HOUR);
    assert!(!is_completed(&store, &key("1")).await);
}
