//! Tests of accessing an open store through its socket. The tests that do not depend on the engine are in
//! `socket/tests.rs`.

use std::fs;
use std::os::unix::net::UnixListener;

use futures_util::future::join_all;

use super::*;
use crate::claim::{Fence, ForceAnswer, ForgetAnswer};
use crate::store::RecordQuery;
use crate::store::embedded::engine::Sealed;
use crate::store::embedded::{Incomplete, SocketStore};
use crate::store::queue::{
    self, AcceptAnswer, AcceptRequest, EntryId, History, ListKind, NoteRequest, QueueName, QueueStore,
};

async fn connect(path: &Path) -> SocketStore {
    SocketStore::connect(path).await.unwrap().unwrap()
}

fn entry(name: &str) -> queue::Entry {
    let queue = QueueName::new("mail").unwrap();
    let id = EntryId::named(&key(name), Fence::new(1), name);
    queue::Entry { queue, id, order: 7, delay: Duration::ZERO, body: vec![b'x'; 1 << 20].into() }
}

/// Creates all the socket files that a killed process can leave behind.
fn create_stale_sockets(path: &Path) {
    fs::create_dir(path.join("einmal.sock.d")).unwrap();
    for name in ["einmal.sock", "einmal.sock.d/s"] {
        UnixListener::bind(path.join(name)).unwrap();
    }
}

#[tokio::test]
async fn keys_are_read_and_changed_through_the_socket() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_with_clock(dir.path(), &ManualClock::new()).await;
    let client = connect(dir.path()).await;
    assert_eq!(client.capabilities(), store.capabilities().transactional(false));
    assert_eq!(client.store_time().await.unwrap(), store.store_time().await.unwrap());

    let ClaimAnswer::Acquired(claim) = client.claim(request(&key(1))).await.unwrap() else { panic!() };
    assert_eq!(client.forget(&key(1)).await.unwrap(), ForgetAnswer::RefusedLive);
    assert!(is_applied(&client.complete(&claim, Some("ok".into())).await.unwrap()));
    assert!(is_completed(&store, &key(1)).await);
    let record = store.get(&key(1)).await.unwrap().unwrap();
    assert_eq!(client.get(&key(1)).await.unwrap(), Some(record.clone()));
    let page = client.list_records(RecordQuery { limit: 10, ..RecordQuery::default() }).await.unwrap();
    assert_eq!(page.records, [(key(1), record)]);
    assert_eq!(client.stats().await.unwrap().keys, 1);
    assert!(matches!(client.force(&key(1), HOUR).await.unwrap(), ForceAnswer::Forced(_)));
    assert_eq!(client.forget(&key(1)).await.unwrap(), ForgetAnswer::Forgotten);
    assert_eq!(store.get(&key(1)).await.unwrap(), None);

    let refused = client.purge_expired(1).await.unwrap_err();
    assert_eq!(refused.kind(), StoreErrorKind::Misuse);
    assert!(refused.to_string().contains("`purge_expired` is only available to the worker"), "{refused}");
}

#[tokio::test]
async fn the_queue_is_read_and_changed_through_the_socket() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_with_clock(dir.path(), &ManualClock::new()).await;
    let client = connect(dir.path()).await;
    let name = entry("job").queue;
    let job = AcceptRequest { key: key(1), fingerprint: None, failed_in: None, entry: entry("job") };
    let responses = client.accept(vec![job.clone(), job]).await.unwrap();
    assert!(matches!(responses[..], [AcceptAnswer::Accepted(_), AcceptAnswer::Known(_)]), "{responses:?}");
    assert!(client.note(entry("job").id, NoteRequest::Cancel).await.unwrap().unwrap().cancel);
    for id in ["a", "b"] {
        client.bury(entry(id), "rejected".into(), History::default()).await.unwrap();
    }
    assert_eq!(client.look().await.unwrap(), store.look().await.unwrap());
    let first = client.list(&name, ListKind::Dead, None, 1).await.unwrap();
    assert_eq!(first, store.list(&name, ListKind::Dead, None, 1).await.unwrap());
    let second = client.list(&name, ListKind::Dead, first.next, 1).await.unwrap();
    let numbers = client.dead_letter_numbers(&name, 0).await.unwrap();
    let read = client.read_dead_letters(&name, numbers).await.unwrap();
    assert_eq!(read, [&first.entries, &second.entries].map(|entries| entries.first().cloned()));
    assert_eq!(client.resend(&name, vec![first.entries[0].number]).await.unwrap(), 1);
    assert_eq!(client.discard(&name, vec![second.entries[0].number]).await.unwrap(), 1);
    let counts = store.look().await.unwrap().remove(0);
    assert_eq!((counts.waiting, counts.dead_letters()), (2, 0));
    assert_eq!(client.push(vec![entry("c")]).await.unwrap_err().kind(), StoreErrorKind::Misuse);

    // Cursors are parsed on the writer thread, where an error would poison the store. Invalid cursors must not do
    // that.
    for (list_kind, cursor) in [ListKind::Dead, ListKind::Waiting]
        .into_iter()
        .flat_map(|list_kind| [(list_kind, ""), (list_kind, "garbage")])
    {
        let _ = client.list(&name, list_kind, Some(cursor.into()), usize::MAX).await;
    }
    complete(&store, 2).await;
}

#[tokio::test]
async fn errors_keep_their_kind_text_and_batch_position_over_the_socket() {
    let dir = tempfile::tempdir().unwrap();
    let (store, faults) = open_with_faults(dir.path(), |config| config.max_keys(1));
    let client = connect(dir.path()).await;
    let describe = |error: StoreError| (error.kind(), error.to_string());
    let mut responses = client.claim_many(vec![request(&key(1)), request(&key(2))]).await;
    assert_eq!(
        describe(responses.remove(1).unwrap_err()),
        describe(store.claim(request(&key(2))).await.unwrap_err())
    );
    let ClaimAnswer::Acquired(claim) = responses.remove(0).unwrap() else { panic!() };
    faults.fail_sync.store(true, Ordering::SeqCst);
    assert_eq!(client.complete(&claim, None).await.unwrap_err().kind(), StoreErrorKind::Poisoned);
    assert_eq!(describe(client.stats().await.unwrap_err()), describe(store.stats().await.unwrap_err()));
}

#[tokio::test]
async fn concurrent_socket_calls_share_syncs() {
    let dir = tempfile::tempdir().unwrap();
    let (store, faults) = open_with_faults(dir.path(), |config| config);
    let client = connect(dir.path()).await;
    let claims = join_all((0..40).map(async |id| acquire(&store, &key(id)).await)).await;
    faults.hold();
    let completed = join_all(claims.iter().map(|claim| client.complete(claim, None)));
    let release_when_queued = async {
        // Each call that has reached the store holds a reference to its handle.
        until("32 calls to reach the store", TIMEOUT, || Arc::strong_count(&store.handle) == 1 + 32).await;
        faults.release();
    };
    let (responses, ()) = tokio::join!(completed, release_when_queued);
    assert!(responses.iter().all(|response| is_applied(response.as_ref().unwrap())));
    assert!(faults.syncs() < 20, "{}", faults.syncs());
}

#[tokio::test]
async fn client_does_not_keep_the_store_open_and_reconnects_to_the_next_worker() {
    let dir = tempfile::tempdir().unwrap();
    assert!(SocketStore::connect(&dir.path().join("none")).await.unwrap().is_none());
    let mut store = open(dir.path()).await;
    let client = connect(dir.path()).await;
    complete(&store, 1).await;
    // Each round closes or drops the store, and may call the client while no worker has the store open.
    for (closes, calls_while_closed) in [(true, true), (true, false), (false, true)] {
        join_all((0..4).map(async |_| client.stats().await.unwrap())).await;
        if closes {
            store.close().await.unwrap();
            // Open the database directly, which fails if it is still locked. `Store::open` would wait for the lock.
            drop(Database::open(&Config::new(dir.path()).unwrap().base).unwrap());
        } else {
            drop(store);
        }
        assert!(!dir.path().join("einmal.sock").exists());
        assert!(SocketStore::connect(dir.path()).await.unwrap().is_none());
        if calls_while_closed {
            assert_eq!(client.stats().await.unwrap_err().kind(), StoreErrorKind::Unavailable);
        }
        // This assignment drops the closed handle, which must not remove the new socket.
        store = open(dir.path()).await;
        assert!(client.get(&key(1)).await.unwrap().is_some());
    }
}

#[tokio::test]
async fn stale_socket_files_are_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let copy = tempfile::tempdir().unwrap();
    let config = Config::new(dir.path()).unwrap();
    create_stale_sockets(dir.path());
    assert_eq!(Store::verify(&config).unwrap_err().kind(), StoreErrorKind::Misuse);
    let store = open(dir.path()).await;
    complete(&store, 1).await;
    store.close().await.unwrap();

    create_stale_sockets(dir.path());
    assert!(SocketStore::connect(dir.path()).await.unwrap().is_none());
    assert_eq!(Store::verify(&config).unwrap().found, 0);
    let mut exported = Vec::new();
    Store::export(&config, &mut exported).unwrap();
    create_stale_sockets(copy.path());
    let imported = Store::import(&Config::new(copy.path()).unwrap(), &*exported, Incomplete::Refuse);
    assert_eq!(imported.unwrap().records, 1);
    assert!(!Store::reset(&config).unwrap().old.join("einmal.sock").exists());

    let _store = open(dir.path()).await;
    assert_eq!(connect(dir.path()).await.stats().await.unwrap().keys, 0);
    assert!(!dir.path().join("einmal.sock.d").exists());
}
