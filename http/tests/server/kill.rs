//! Kills the server repeatedly, and checks that a request whose response reached the client never runs again.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;

use crate::common::process;
use axum::routing::post as on_post;
use axum::{Extension, Router};
use einmal::{SledConfig, SledStore};
use einmal_http::{IdempotencyLayer, Operation};
use http::StatusCode;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The first request with this key aborts the server process.
const CRASH_KEY: &str = "dies";

/// The server that the other tests start in a child process. It appends one line to a file per effect.
#[tokio::test]
#[ignore = "not a test: other tests start it as a child process"]
async fn server() {
    let Some(directory) = &process::directory() else { return };
    let store = SledStore::open(SledConfig::new(directory.join("store")).unwrap()).await.unwrap();
    let layer = IdempotencyLayer::builder(store).unscoped().build().unwrap();
    let effects =
        std::fs::OpenOptions::new().create(true).append(true).open(directory.join("effects")).unwrap();
    let effects = std::sync::Arc::new(effects);
    let bank = directory.join("bank");
    let pay = on_post(move |Extension(operation): Extension<Operation>| async move {
        let id = operation.key().id().as_str().to_owned();
        // A kill can cut a line, so the next line marks its own start.
        (&*effects).write_all(format!(">{id}\n").as_bytes()).unwrap();
        if id == CRASH_KEY {
            let earlier_keys = std::fs::read_to_string(&bank).unwrap_or_default();
            let key = operation.downstream_key("bank", 64).unwrap();
            std::fs::write(&bank, format!("{earlier_keys}{key}\n")).unwrap();
            if earlier_keys.is_empty() {
                std::process::abort();
            }
        }
        (StatusCode::CREATED, id)
    });
    process::serve(Router::new().route("/pay", pay).layer(layer)).await;
}

/// Sends a payment and returns the response body, or `None` if the server dies first.
async fn pay(server: SocketAddr, key: &str) -> Option<String> {
    let mut stream = TcpStream::connect(server).await.ok()?;
    let head = format!("POST /pay HTTP/1.1\r\nhost: test\r\nconnection: close\r\nidempotency-key: {key}\r\n");
    stream.write_all(format!("{head}content-length: 3\r\n\r\n100").as_bytes()).await.ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await.ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    (head.starts_with("HTTP/1.1 201") && body == key).then(|| body.to_owned())
}

fn effects(directory: &Path) -> BTreeMap<String, usize> {
    let text = std::fs::read_to_string(directory.join("effects")).unwrap_or_default();
    let keys = text.split('>').filter_map(|line| line.strip_suffix('\n'));
    keys.fold(BTreeMap::new(), |mut effects, key| {
        *effects.entry(key.to_owned()).or_default() += 1;
        effects
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_request_does_not_run_again_after_a_kill() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let (mut acknowledged, mut next) = (BTreeMap::<String, usize>::new(), 0);
    for round in 1..=5 {
        let (mut child, server) = process::start("kill::server", directory);
        // Requests acknowledged before the kill are replayed without running again.
        for (key, runs) in &acknowledged {
            assert_eq!(pay(server, key).await.as_ref(), Some(key));
            assert_eq!(effects(directory).get(key), Some(runs), "{key} in round {round}");
        }
        // Run eight concurrent clients, and kill the server in the middle of their requests.
        let clients = (0..8).map(|client| {
            tokio::spawn(async move {
                let mut acknowledged = Vec::new();
                while let Some(key) = pay(server, &format!("{round}-{client}-{}", acknowledged.len())).await {
                    acknowledged.push(key);
                }
                acknowledged
            })
        });
        let clients: Vec<_> = clients.collect();
        while effects(directory).len() < next + 100 {
            tokio::task::yield_now().await;
        }
        child.kill().unwrap();
        child.wait().unwrap();
        for client in clients {
            acknowledged.extend(client.await.unwrap().into_iter().map(|key| (key, 1)));
        }
        let now = effects(directory);
        next = now.len();
        assert!(
            acknowledged.iter().all(|(key, runs)| now.get(key) == Some(runs)),
            "an acknowledged request ran twice"
        );
    }
    assert!(acknowledged.len() >= 100, "{}", acknowledged.len());
}

/// The effect happened but its outcome was not stored, so the request runs again. The bank can deduplicate it by the
/// downstream key.
#[tokio::test]
async fn kill_between_effect_and_outcome_reruns_with_the_same_downstream_key() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let (mut child, server) = process::start("kill::server", directory);
    assert_eq!(pay(server, CRASH_KEY).await, None);
    child.wait().unwrap();
    let (mut child, server) = process::start("kill::server", directory);
    for _ in 0..2 {
        assert_eq!(pay(server, CRASH_KEY).await.as_deref(), Some(CRASH_KEY));
    }
    child.kill().unwrap();
    child.wait().unwrap();
    let bank_keys = std::fs::read_to_string(directory.join("bank")).unwrap();
    let [first, second] = bank_keys.lines().collect::<Vec<_>>()[..] else { panic!("{bank_keys}") };
    assert_eq!((first, effects(directory)[CRASH_KEY]), (second, 2));
}
