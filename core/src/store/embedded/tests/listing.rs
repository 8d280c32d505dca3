//! Tests of `list_records`, which merges the key table, the write-ahead log and the database.

use super::*;
use crate::store::{RecordQuery, State};

/// Returns the sorted IDs of all matching records, and the number of calls that were needed.
async fn list(store: &Store, state: Option<State>) -> (Vec<usize>, usize) {
    let mut query = RecordQuery { state, limit: 3000, ..Default::default() };
    let mut ids = vec![];
    let mut calls = 0;
    while calls == 0 || query.after.is_some() {
        let page = store.list_records(query.clone()).await.unwrap();
        ids.extend(page.records.iter().map(|(key, _)| key.id().as_str().parse::<usize>().unwrap()));
        (query.after, calls) = (page.next, calls + 1);
    }
    ids.sort_unstable();
    (ids, calls)
}

async fn complete_all(store: &Store, ids: std::ops::Range<usize>) {
    let mut settles = Vec::new();
    for id in ids {
        let claim = acquire(store, &key(id)).await;
        settles.push(SettleRequest { claim, verb: Transition::Complete { result: None }, group: None });
    }
    assert!(store.settle_many(settles).await.iter().all(|response| is_applied(response.as_ref().unwrap())));
}

#[tokio::test]
async fn each_record_is_listed_once_and_each_call_scans_a_limited_range() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    complete_all(&store, 0..2500).await;
    store.close().await.unwrap();
    let store = open(dir.path()).await;
    complete_all(&store, 2500..5000).await;
    store.forget(&key(0)).await.unwrap();
    store.force(&key(1), HOUR).await.unwrap();
    acquire(&store, &key(5000)).await;
    assert_eq!(list(&store, None).await.0, (1..=5000).collect::<Vec<_>>());
    assert_eq!(list(&store, Some(State::Released)).await, (vec![1], 2));
    assert_eq!(list(&store, Some(State::InProgress)).await, (vec![5000], 1));

    // An ID without a scope needs no scan.
    let by_id = RecordQuery { id: Some(key(7).id().clone()), limit: 10, ..Default::default() };
    let page = store.list_records(by_id).await.unwrap();
    assert_eq!((page.records.len(), page.next), (1, None));
}

#[tokio::test]
async fn no_outcome_is_listed_before_its_sync() {
    let dir = tempfile::tempdir().unwrap();
    let (store, faults) = open_with_faults(dir.path(), |config| config);
    // Key 0 has an older record on disk, and key 1 has none.
    store.release(&acquire(&store, &key(0)).await, Duration::ZERO).await.unwrap();
    let before = faults.applies();
    let writer = store.clone();
    faults.hold();
    let completing = tokio::spawn(async move { complete_all(&writer, 0..2).await });
    until("the writer to apply the batch", TIMEOUT, || faults.applies() > before).await;
    let completed = list(&store, Some(State::Completed)).await.0;
    let all = list(&store, None).await.0;
    faults.release();
    completing.await.unwrap();
    assert_eq!((completed, all), (vec![], vec![0, 1]));
    assert_eq!(list(&store, Some(State::Completed)).await.0, [0, 1]);
}
