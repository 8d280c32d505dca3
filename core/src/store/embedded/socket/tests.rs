//! Tests of the store's socket: file permissions, long paths, and misbehaving clients and servers.

use std::fs::{self, Permissions};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

use super::protocol::{DeadlineStream, GREETING, Greeting, MAX_GREETING, Request, Welcome, frame};
use super::server::MAX_CONNECTIONS;
use super::{SocketStore, file};
use crate::error::StoreErrorKind;
use crate::store::DedupStore;
#[cfg(feature = "fjall")]
use crate::store::embedded::tests::on_fjall::suite::{Config, Store, complete, open};
#[cfg(not(feature = "fjall"))]
use crate::store::embedded::tests::on_sled::suite::{Config, Store, complete, open};

const TIMEOUT: Duration = Duration::from_secs(10);

/// Opens a raw connection, and reads the worker's half of the handshake.
fn connect_raw(path: &Path) -> UnixStream {
    let stream = file::connect(path).unwrap();
    let mut connection = DeadlineStream::new(&stream, TIMEOUT);
    assert_eq!(connection.receive::<Greeting>(MAX_GREETING).unwrap(), GREETING);
    connection.receive::<Welcome>(MAX_GREETING).unwrap().unwrap();
    stream
}

#[tokio::test]
async fn socket_is_accessible_only_to_its_owner_at_all_times() {
    let dir = tempfile::tempdir().unwrap();
    let _store = open(dir.path()).await;
    let socket = dir.path().join("einmal.sock");
    let found = fs::metadata(&socket).unwrap();
    assert!(found.file_type().is_socket());
    assert_eq!(found.mode() & 0o777, 0o600);

    let staging_dir = dir.path().join("hidden");
    file::bind_in_staging_dir(&staging_dir).unwrap();
    assert_eq!(fs::metadata(staging_dir).unwrap().mode() & 0o777, 0o700);

    // File permissions do not apply to root.
    if found.uid() != 0 {
        fs::set_permissions(socket, Permissions::from_mode(0o000)).unwrap();
        let error = SocketStore::connect(dir.path()).await.unwrap_err();
        assert_eq!(error.kind(), StoreErrorKind::Misuse);
        assert!(error.to_string().contains("permission denied for einmal.sock"), "{error}");
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn socket_works_in_a_directory_with_a_very_long_path() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("long".repeat(50));
    let store = open(&path).await;
    SocketStore::connect(&path).await.unwrap().unwrap().stats().await.unwrap();
    store.close().await.unwrap();
    assert!(SocketStore::connect(&path).await.unwrap().is_none());
}

#[tokio::test]
async fn store_opens_when_its_socket_is_disabled_or_cannot_be_created() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(Config::builder(dir.path()).socket(false).build().unwrap()).await.unwrap();
    assert!(!dir.path().join("einmal.sock").exists());
    store.close().await.unwrap();

    fs::create_dir(dir.path().join("einmal.sock")).unwrap();
    complete(&open(dir.path()).await, 1).await;
    assert!(!dir.path().join("einmal.sock.d").exists());
}

#[tokio::test]
async fn dropping_a_moved_store_keeps_the_socket_of_its_replacement() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let moved = dir.path().join("moved");
    let old = open(&path).await;
    fs::rename(&path, &moved).unwrap();
    let _new = open(&path).await;
    drop(old);
    assert!(SocketStore::connect(&path).await.unwrap().is_some());
    assert!(SocketStore::connect(&moved).await.unwrap().is_none());
}

#[tokio::test]
async fn garbage_closes_its_connection_and_slow_clients_block_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    let hello = frame(&GREETING).unwrap();
    let stats = frame(&Request::Stats).unwrap();
    let other_version = frame(&Greeting { version: 0, ..GREETING }).unwrap();
    // In order: not this protocol, a wrong version, a frame that is too long, an unknown request, and trailing bytes.
    let all: [[&[u8]; 2]; 5] = [
        [b"GET / HTTP/1.1\r\n", b""],
        [&other_version, &stats],
        [&hello, &[255; 4]],
        [&hello, &[0, 0, 0, 1, 99]],
        [&hello, &[0, 0, 0, 2, 3, 0]],
    ];
    for garbage in all {
        let stream = connect_raw(dir.path());
        let mut connection = DeadlineStream::new(&stream, TIMEOUT);
        connection.write_all(&garbage.concat()).unwrap();
        let ended = connection.read(&mut [0]).map_err(|error| error.kind());
        assert!(matches!(ended, Ok(0) | Err(ErrorKind::ConnectionReset)), "{garbage:?}: {ended:?}");
    }
    // One client disconnects before its response, one stalls in the middle of a request, and one never reads.
    connect_raw(dir.path()).write_all(&[&*hello, &stats].concat()).unwrap();
    let mut stopped = connect_raw(dir.path());
    let mut not_reading = connect_raw(dir.path());
    stopped.write_all(&[&*hello, &[0, 0, 1]].concat()).unwrap();
    not_reading.write_all(&[hello, frame(&Request::StoreTime).unwrap().repeat(1000)].concat()).unwrap();

    complete(&store, 1).await;
    assert_eq!(SocketStore::connect(dir.path()).await.unwrap().unwrap().stats().await.unwrap().keys, 1);
    store.close().await.unwrap();
    assert_eq!(DeadlineStream::new(&stopped, TIMEOUT).read(&mut [0]).unwrap(), 0);
    open(dir.path()).await;
}

/// Commands and workers of other releases depend on these bytes.
#[tokio::test]
async fn requests_keep_their_numbers_and_responses_their_options() {
    let dir = tempfile::tempdir().unwrap();
    let _store = open(dir.path()).await;
    let stream = connect_raw(dir.path());
    let mut connection = DeadlineStream::new(&stream, TIMEOUT);
    connection.send(&GREETING).unwrap();
    // The three reads by number, for the queue `q`, each get `Ok(Some([]))`.
    for request in [16, 17, 37] {
        connection.write_all(&[0, 0, 0, 4, request, 1, b'q', 0]).unwrap();
        assert_eq!(connection.receive::<[u8; 3]>(MAX_GREETING).unwrap(), [0, 1, 0], "{request}");
    }
}

#[tokio::test]
async fn connections_over_the_limit_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let _store = open(dir.path()).await;
    let mut held: Vec<_> = (0..MAX_CONNECTIONS).map(|_| connect_raw(dir.path())).collect();
    let error = SocketStore::connect(dir.path()).await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("has reached its limit"), "{error}");
    held.pop();
    let wait_for_slot = async { while SocketStore::connect(dir.path()).await.is_err() {} };
    tokio::time::timeout(TIMEOUT, wait_for_slot).await.unwrap();
}

#[tokio::test]
async fn version_mismatch_and_unresponsive_worker_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let listener = UnixListener::bind(dir.path().join("einmal.sock")).unwrap();
    let worker = std::thread::spawn(move || {
        // The greeting is written by hand, because its bytes must be the same in every version.
        listener.accept().unwrap().0.write_all(b"\0\0\0\x07einmal\x63").unwrap();
        listener
    });
    let error = SocketStore::connect(dir.path()).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Misuse);
    assert!(error.to_string().contains("its worker uses version 99"), "{error}");

    let _silent = worker.join().unwrap();
    let error = SocketStore::connect_with_timeout(dir.path(), Duration::from_millis(50)).await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("did not respond within 50ms"), "{error}");
}
