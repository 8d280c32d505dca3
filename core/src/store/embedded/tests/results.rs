//! Tests of long results, which are stored in chunks next to their record.

use super::*;
use crate::outcome::{Outcome, StoredResult};
use crate::store::embedded::{Incomplete, chunks::CHUNK_LEN};

const LONGEST: usize = 1 << 20;

/// Returns `len` bytes in which no two chunks are equal.
fn bytes(len: usize) -> Bytes {
    (0..len).map(|index| u8::try_from((index / CHUNK_LEN * 7 + index) % 251).unwrap()).collect()
}

fn config(path: &Path, clock: &Arc<ManualClock>) -> Config {
    let clock: Arc<ManualClock> = Arc::clone(clock);
    Config::builder(path).clock(clock).max_value(LONGEST).build().unwrap()
}

async fn complete_with(store: &Store, id: usize, result: Bytes) {
    let claim = acquire(store, &key(id)).await;
    assert!(is_applied(&store.complete(&claim, Some(result)).await.unwrap()));
}

async fn result(store: &Store, id: usize) -> StoredResult {
    match store.claim(request(&key(id))).await.unwrap() {
        ClaimAnswer::Completed(Outcome { result, .. }) => result,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn results_of_any_length_round_trip_and_leave_no_chunks_behind() {
    let lens = [0, 1, CHUNK_LEN - 1, CHUNK_LEN, CHUNK_LEN + 1, 3 * CHUNK_LEN, 100_000, LONGEST];
    let dir = tempfile::tempdir().unwrap();
    let clock = ManualClock::new();
    for opened in 0..2 {
        let store = Store::open(config(dir.path(), &clock)).await.unwrap();
        for (id, len) in lens.into_iter().enumerate() {
            if opened == 0 {
                complete_with(&store, id, bytes(len)).await;
            }
            assert_eq!(result(&store, id).await, StoredResult::Kept(bytes(len)), "{len} bytes");
            let record = store.get(&key(id)).await.unwrap().unwrap();
            assert!(matches!(record.phase, crate::claim::Phase::Completed(outcome)
                if outcome.result == StoredResult::Kept(bytes(len))));
        }
        // The chunks of the four results that are too long to be stored inline.
        assert_eq!(entries(&store, b'p').len(), 2 + 3 + 13 + 128);
        assert!(entries(&store, b'r').iter().all(|(_, value)| value.len() < CHUNK_LEN + 200));
        store.close().await.unwrap();
    }
    let store = Store::open(config(dir.path(), &clock)).await.unwrap();
    store.forget(&key(6)).await.unwrap();
    store.force(&key(5), HOUR).await.unwrap();
    assert_eq!(entries(&store, b'p').len(), 2 + 128);
    clock.advance(2 * HOUR);
    assert_eq!(store.purge_expired(100).await.unwrap().removed, 7);
    assert_eq!(entries(&store, b'p').len(), 0);
    complete_with(&store, 9, bytes(LONGEST + 1)).await;
    assert_eq!(result(&store, 9).await, StoredResult::NotKept { len: LONGEST as u64 + 1 });
}

/// The key is reused after its record has expired but before it is purged.
#[tokio::test]
async fn shorter_result_removes_the_chunks_of_the_previous_result() {
    let dir = tempfile::tempdir().unwrap();
    let clock = ManualClock::new();
    let store = Store::open(config(dir.path(), &clock)).await.unwrap();
    for (len, chunks) in [(5 * CHUNK_LEN, 5), (2 * CHUNK_LEN, 2), (1, 0), (3 * CHUNK_LEN, 3)] {
        complete_with(&store, 1, bytes(len)).await;
        assert_eq!(entries(&store, b'p').len(), chunks);
        assert_eq!(result(&store, 1).await, StoredResult::Kept(bytes(len)));
        clock.advance(2 * HOUR);
    }
}

#[tokio::test]
async fn chunked_results_are_exported_imported_and_verified() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    let clock = ManualClock::new();
    let store = Store::open(config(from.path(), &clock)).await.unwrap();
    complete_with(&store, 1, bytes(100_000)).await;
    complete_with(&store, 2, bytes(50_000)).await;
    store.close().await.unwrap();
    let mut export = Vec::new();
    assert!(Store::export(&config(from.path(), &clock), &mut export).unwrap().missing.is_empty());
    Store::import(&config(to.path(), &clock), export.as_slice(), Incomplete::Refuse).unwrap();
    assert_eq!(Store::verify(&config(to.path(), &clock)).unwrap().findings, Vec::<String>::new());

    let store = Store::open(config(to.path(), &clock)).await.unwrap();
    assert_eq!(result(&store, 1).await, StoredResult::Kept(bytes(100_000)));
    // A missing chunk fails only its own key, and `verify` reports it.
    write_raw(&store, Batch::from([(encoding::chunk_key(&key(1), 4), None)]));
    let response = store.claim(request(&key(1))).await;
    assert_eq!(response.unwrap_err().kind(), StoreErrorKind::Undecodable);
    assert_eq!(result(&store, 2).await, StoredResult::Kept(bytes(50_000)));
    store.close().await.unwrap();
    let findings = Store::verify(&config(to.path(), &clock)).unwrap().findings;
    assert_eq!(findings, ["1 results have missing or extra chunks"]);
}
