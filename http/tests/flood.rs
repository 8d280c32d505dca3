//! Floods the layer with unique keys, and checks that no memory stays in use after they expire.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests report failures by panicking")]

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use einmal::{DedupStore, MemoryConfig, MemoryStore};
use einmal_http::{Body, IdempotencyLayer};
use einmal_testkit::ManualClock;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use tower::{Layer, ServiceExt, service_fn};

// The test uses 30,000 keys in total. A million would take minutes in a debug build.
const ROUNDS: usize = 10;
const CLIENTS: usize = 2;
/// The number of keys per client and round.
const KEYS: usize = 1500;

/// Returns the resident memory of this process in KiB, or 0 if it is unavailable.
fn resident_kib() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or_default()
}

/// Each key has its own scope, so that the test also detects a leak of scopes.
#[tokio::test(flavor = "multi_thread")]
async fn expired_keys_leave_no_memory_behind() {
    let clock = ManualClock::new();
    let store = MemoryStore::new(MemoryConfig::default(), clock.shared());
    let scoped = IdempotencyLayer::builder(store.clone()).clock(clock.shared()).scope(|request| {
        let caller = request.uri.path().to_owned();
        async move { Ok(caller) }
    });
    let handler = service_fn(|_: Request<Body<Full<Bytes>>>| async {
        Ok::<_, Infallible>(Response::new(Full::new(Bytes::from_static(b"done"))))
    });
    let service = scoped.build().unwrap().layer(handler);
    let mut resident_per_round = Vec::new();
    for round in 0..ROUNDS {
        let clients = (0..CLIENTS).map(|client| {
            let service = service.clone();
            tokio::spawn(async move {
                for key in 0..KEYS {
                    let path = format!("/{round}/{client}/{key}");
                    let request = Request::post(path).header("idempotency-key", key).body(Full::default());
                    let response = service.clone().oneshot(request.unwrap()).await.unwrap();
                    assert_eq!(response.status(), StatusCode::OK);
                }
            })
        });
        for client in clients.collect::<Vec<_>>() {
            client.await.unwrap();
        }
        assert_eq!(store.stats().await.unwrap().keys, (CLIENTS * KEYS) as u64);
        clock.advance(Duration::from_secs(8 * 24 * 3600 + 1));
        while store.purge_expired(10_000).await.unwrap().more {}
        let left = store.stats().await.unwrap();
        assert_eq!((left.keys, left.claims), (0, Some(0)));
        resident_per_round.push(resident_kib());
    }
    // A leaked key with its scope would take at least 100 bytes.
    let bytes_per_key = (resident_per_round[ROUNDS - 1].saturating_sub(resident_per_round[0])) * 1024
        / ((ROUNDS - 1) * CLIENTS * KEYS);
    assert!(bytes_per_key < 70, "{bytes_per_key} bytes leaked per key: {resident_per_round:?} KiB");
}
