//! Rights, paths, and ends that misbehave.

use std::fs::{self, Permissions};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

use super::server::MAX_CONNECTIONS;
use super::wire::{Call, GREETING, Greeting, MAX_GREETING, Timed, Welcome, frame};
use super::{SocketStore, file};
use crate::error::StoreErrorKind;
use crate::store::DedupStore;
#[cfg(feature = "fjall")]
use crate::store::embedded::tests::on_fjall::suite::{Config, Store, complete, open};
#[cfg(not(feature = "fjall"))]
use crate::store::embedded::tests::on_sled::suite::{Config, Store, complete, open};

const LONG: Duration = Duration::from_secs(10);

/// A connection that the worker has welcomed.
fn welcomed(path: &Path) -> UnixStream {
    let stream = file::connect(path).unwrap();
    let mut timed = Timed::new(&stream, LONG);
    assert_eq!(timed.receive::<Greeting>(MAX_GREETING).unwrap(), GREETING);
    timed.receive::<Welcome>(MAX_GREETING).unwrap().unwrap();
    stream
}

#[tokio::test]
async fn only_the_owner_has_a_right_to_the_socket_at_any_moment() {
    let dir = tempfile::tempdir().unwrap();
    let _store = open(dir.path()).await;
    let socket = dir.path().join("einmal.sock");
    let found = fs::metadata(&socket).unwrap();
    assert!(found.file_type().is_socket());
    assert_eq!(found.mode() & 0o777, 0o600);

    let hidden = dir.path().join("hidden");
    file::bind_hidden(&hidden).unwrap();
    assert_eq!(fs::metadata(hidden).unwrap().mode() & 0o777, 0o700);

    // No mode keeps root out.
    if found.uid() != 0 {
        fs::set_permissions(socket, Permissions::from_mode(0o000)).unwrap();
        let error = SocketStore::connect(dir.path()).await.unwrap_err();
        assert_eq!(error.kind(), StoreErrorKind::Misuse);
        assert!(error.to_string().contains("this user has no right to einmal.sock"), "{error}");
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_path_can_be_longer_than_an_address() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("long".repeat(50));
    let store = open(&path).await;
    SocketStore::connect(&path).await.unwrap().unwrap().stats().await.unwrap();
    store.close().await.unwrap();
    assert!(SocketStore::connect(&path).await.unwrap().is_none());
}

#[tokio::test]
async fn a_store_opens_without_a_socket_that_is_off_or_cannot_be_made() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(Config::builder(dir.path()).socket(false).build().unwrap()).await.unwrap();
    assert!(!dir.path().join("einmal.sock").exists());
    store.close().await.unwrap();

    fs::create_dir(dir.path().join("einmal.sock")).unwrap();
    complete(&open(dir.path()).await, 1).await;
    assert!(!dir.path().join("einmal.sock.d").exists());
}

#[tokio::test]
async fn a_store_leaves_the_socket_of_one_that_took_its_place() {
    let dir = tempfile::tempdir().unwrap();
    let (path, moved) = (dir.path().join("store"), dir.path().join("moved"));
    let old = open(&path).await;
    fs::rename(&path, &moved).unwrap();
    let _new = open(&path).await;
    drop(old);
    assert!(SocketStore::connect(&path).await.unwrap().is_some());
    assert!(SocketStore::connect(&moved).await.unwrap().is_none());
}

#[tokio::test]
async fn rubbish_ends_its_connection_and_a_slow_client_holds_nothing_up() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    let (hello, stats) = (frame(&GREETING).unwrap(), frame(&Call::Stats).unwrap());
    let other_version = frame(&Greeting { version: 0, ..GREETING }).unwrap();
    let all: [[&[u8]; 2]; 5] = [
        [b"GET / HTTP/1.1\r\n", b""],
        [&other_version, &stats],
        [&hello, &[255; 4]],
        [&hello, &[0, 0, 0, 1, 99]],
        [&hello, &[0, 0, 0, 2, 3, 0]],
    ];
    for rubbish in all {
        let stream = welcomed(dir.path());
        let mut timed = Timed::new(&stream, LONG);
        timed.write_all(&rubbish.concat()).unwrap();
        let ended = timed.read(&mut [0]).map_err(|error| error.kind());
        assert!(matches!(ended, Ok(0) | Err(ErrorKind::ConnectionReset)), "{rubbish:?}: {ended:?}");
    }
    // One vanishes before its answer, one stops within a call, one reads no answers.
    welcomed(dir.path()).write_all(&[&*hello, &stats].concat()).unwrap();
    let (mut stopped, mut deaf) = (welcomed(dir.path()), welcomed(dir.path()));
    stopped.write_all(&[&*hello, &[0, 0, 1]].concat()).unwrap();
    deaf.write_all(&[hello, frame(&Call::StoreTime).unwrap().repeat(1000)].concat()).unwrap();

    complete(&store, 1).await;
    assert_eq!(SocketStore::connect(dir.path()).await.unwrap().unwrap().stats().await.unwrap().keys, 1);
    store.close().await.unwrap();
    assert_eq!(Timed::new(&stopped, LONG).read(&mut [0]).unwrap(), 0);
    open(dir.path()).await;
}

#[tokio::test]
async fn connections_are_bounded() {
    let dir = tempfile::tempdir().unwrap();
    let _store = open(dir.path()).await;
    let mut held: Vec<_> = (0..MAX_CONNECTIONS).map(|_| welcomed(dir.path())).collect();
    let error = SocketStore::connect(dir.path()).await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("takes no more"), "{error}");
    held.pop();
    let room = async { while SocketStore::connect(dir.path()).await.is_err() {} };
    tokio::time::timeout(LONG, room).await.unwrap();
}

#[tokio::test]
async fn a_worker_of_another_version_or_a_silent_one_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let listener = UnixListener::bind(dir.path().join("einmal.sock")).unwrap();
    let worker = std::thread::spawn(move || {
        // By hand, for these bytes are the same in every version.
        listener.accept().unwrap().0.write_all(b"\0\0\0\x07einmal\x63").unwrap();
        listener
    });
    let error = SocketStore::connect(dir.path()).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Misuse);
    assert!(error.to_string().contains("its worker speaks version 99"), "{error}");

    let _silent = worker.join().unwrap();
    let error = SocketStore::connect_within(dir.path(), Duration::from_millis(50)).await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("has not answered within 50ms"), "{error}");
}
