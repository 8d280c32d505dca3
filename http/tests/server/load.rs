//! A load test with retrying clients and a server that is killed repeatedly. Each effect must happen exactly once.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::common::process;
use axum::routing::post as on_post;
use axum::{Extension, Router};
use einmal::{SledConfig, SledStore};
use einmal_http::{IdempotencyLayer, InFlight, Inbox, Operation};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;

const REQUESTS: usize = 10_000;
const CLIENTS: usize = 32;
const KILLS: usize = 8;

async fn open(directory: &Path) -> SledStore {
    SledStore::open(SledConfig::new(directory.join("store")).unwrap()).await.unwrap()
}

/// The server that the load test starts in a child process.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "not a test: other tests start it as a child process"]
async fn server() {
    let Some(directory) = &process::directory() else { return };
    let layer = IdempotencyLayer::builder_in_tx(open(directory).await).unscoped();
    let layer = layer.in_flight(InFlight::Wait(Duration::from_secs(60))).build().unwrap();
    process::serve(Router::new().route("/pay", on_post(pay)).layer(layer)).await;
}

/// Records and returns the key and fencing token, which identify this run.
async fn pay(inbox: Extension<Inbox<SledStore>>, operation: Extension<Operation>) -> String {
    let run = format!("{} {}", operation.key().id(), operation.fence().get());
    inbox.tx().await.unwrap().append("ledger", run.as_bytes()).unwrap();
    run
}

/// Returns the key of a request. Of every ten requests, seven are new, one is a concurrent duplicate, and two are
/// later duplicates.
fn key(request: usize) -> usize {
    match request % 10 {
        7 => request - 1,
        8 | 9 => request / 20 * 10,
        _ => request,
    }
}

/// Sends a request and returns the response body, or `None` if the server died.
async fn fetch(server: SocketAddr, key: usize) -> Option<String> {
    let mut stream = TcpStream::connect(server).await.ok()?;
    let request =
        format!("POST /pay HTTP/1.1\r\nhost: test\r\nconnection: close\r\nidempotency-key: {key}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await.ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    assert!(head.starts_with("HTTP/1.1 200"), "{response}");
    Some(body.to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_requests_with_kills_have_each_effect_exactly_once() {
    let directory = tempfile::tempdir().unwrap();
    let (mut child, address) = process::start("load::server", directory.path());
    let (server, next, interrupted) =
        (watch::Sender::new(address), Arc::<AtomicUsize>::default(), watch::Sender::new(0));
    // Clients may not run far ahead of the next kill, so that even a late kill finds requests to interrupt.
    let request_limit = |kill: usize| (kill + 1) * REQUESTS / (KILLS + 1) - CLIENTS;
    let allowed = watch::Sender::new(request_limit(1));
    let clients = (0..CLIENTS).map(|_| {
        let mut allowed = allowed.subscribe();
        let (mut server, next, interrupted) = (server.subscribe(), Arc::clone(&next), interrupted.clone());
        tokio::spawn(async move {
            let mut acknowledged = Vec::new();
            loop {
                let request = next.fetch_add(1, Ordering::Relaxed);
                if request >= REQUESTS {
                    return acknowledged;
                }
                allowed.wait_for(|allowed| request < *allowed).await.unwrap();
                let key = key(request);
                acknowledged.push((
                    key,
                    loop {
                        let address = *server.borrow_and_update();
                        if let Some(run) = fetch(address, key).await {
                            break run;
                        }
                        interrupted.send_modify(|requests| *requests += 1);
                        // Wait for the restart, not for a new address: the next server may get the same port.
                        server.changed().await.unwrap();
                    },
                ));
            }
        })
    });
    let clients: Vec<_> = clients.collect();
    for kill in 1..=KILLS {
        while next.load(Ordering::Relaxed) < kill * REQUESTS / (KILLS + 1) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let before = *interrupted.borrow();
        child.kill().unwrap();
        child.wait().unwrap();
        allowed.send_replace(request_limit(kill + 1));
        interrupted.subscribe().wait_for(|requests| *requests > before).await.unwrap();
        let address;
        (child, address) = process::start("load::server", directory.path());
        server.send_replace(address);
    }
    let (mut runs, mut responses) = (BTreeMap::new(), 0);
    for client in clients {
        for (key, run) in client.await.unwrap() {
            assert_eq!(
                runs.entry(key).or_insert_with(|| run.clone()),
                &run,
                "one key got two different responses"
            );
            responses += 1;
        }
    }
    child.kill().unwrap();
    child.wait().unwrap();
    assert_eq!((responses, runs.len()), (REQUESTS, REQUESTS / 10 * 7));
    let rows = open(directory.path()).await.view("ledger").unwrap().scan(None, REQUESTS).unwrap();
    let mut rows: Vec<_> =
        rows.into_iter().map(|(_, row)| String::from_utf8(row.to_vec()).unwrap()).collect();
    let mut runs: Vec<_> = runs.into_values().collect();
    rows.sort();
    runs.sort();
    assert!(rows == runs, "{} effects of {} requests", rows.len(), runs.len());
}
