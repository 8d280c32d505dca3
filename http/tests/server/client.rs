//! Tests of the client middleware: which requests get a key, and when they are retried with it.

mod polling;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::common::*;
use axum::Router;
use axum::extract::State;
use axum::response::IntoResponse;
use axum::routing::{any, post as on_post};
use einmal::{MemoryStore, MessageId, Scope, Settings, SledConfig, SledStore};
use einmal_http::client::{KeptKeys, OperationKey, SameKey};
use einmal_services::proxy::{Action, Direction, Hook, Proxy};
use einmal_testkit::ManualClock;
use http::{HeaderMap, Method, StatusCode};
use reqwest_middleware::{ClientBuilder, ClientWithMiddleware};
use tokio::net::TcpListener;

const SECOND: Duration = Duration::from_secs(1);

fn client(clock: &ManualClock, same_key: SameKey) -> ClientWithMiddleware {
    // Ignore any proxy that is configured on this machine.
    let plain = reqwest::Client::builder().no_proxy().build().unwrap();
    ClientBuilder::new(plain).with(same_key.clock(clock.shared())).build()
}

/// Advances the clock whenever the client sleeps, and records the duration of each sleep.
fn record_waits(clock: &ManualClock) -> Arc<Mutex<Vec<Duration>>> {
    let (clock, waits) = (clock.clone(), Arc::new(Mutex::new(Vec::new())));
    let recorded = Arc::clone(&waits);
    tokio::spawn(async move {
        loop {
            clock.wait_for_sleepers(1).await;
            recorded.lock().unwrap().extend(clock.advance_to_next());
        }
    });
    waits
}

/// A status code and an optional `retry-after` value.
type ScriptedResponse = (u16, Option<&'static str>);

/// A server that sends the given responses in order, repeats the last one, and records the keys that it receives.
#[derive(Clone)]
struct Script {
    responses: Arc<Mutex<Vec<ScriptedResponse>>>,
    keys: Arc<Mutex<Vec<Option<String>>>>,
}

impl Script {
    async fn serve(responses: &[ScriptedResponse]) -> (SocketAddr, Self) {
        let mut responses = responses.to_vec();
        responses.reverse();
        let this = Self { responses: Arc::new(Mutex::new(responses)), keys: Arc::default() };
        let respond = |State(this): State<Self>, headers: HeaderMap| async move {
            let key = headers.get("idempotency-key").map(|key| key.to_str().unwrap().to_owned());
            this.keys.lock().unwrap().push(key);
            let mut responses = this.responses.lock().unwrap();
            let (status, retry_after) =
                if responses.len() > 1 { responses.pop().unwrap() } else { responses[0] };
            let mut response = StatusCode::from_u16(status).unwrap().into_response();
            if let Some(after) = retry_after {
                response.headers_mut().insert("retry-after", after.parse().unwrap());
            }
            response
        };
        (serve(Router::new().route("/", any(respond)).with_state(this.clone())).await, this)
    }

    fn keys(&self) -> Vec<Option<String>> {
        self.keys.lock().unwrap().clone()
    }
}

/// A proxy hook that closes the connection instead of forwarding the response, if its field is `true`. The server has
/// responded by then, so the effect has happened.
struct DropResponse(bool);

impl Hook for DropResponse {
    async fn on_frame(&self, direction: Direction, _: &mut Vec<u8>) -> Action {
        if self.0 && direction == Direction::ToClient { Action::Close } else { Action::Forward }
    }
}

#[tokio::test]
async fn lost_response_is_retried_and_the_effect_happens_once() {
    // The server has its own clock, so that the client's waits do not expire its leases.
    let (clock, server_clock, work) = (ManualClock::new(), ManualClock::new(), GatedHandler::default());
    work.release(10);
    let counted = work.clone();
    let pay = on_post(move || {
        let work = counted.clone();
        async move { format!("effect {}", work.run().await) }
    });
    let server = serve(
        Router::new().route("/", pay).layer(layer(&server_clock, &store(&server_clock)).build().unwrap()),
    )
    .await;
    // The responses on the first two connections are lost.
    let mut connections = 0;
    let proxy = Proxy::start_with_hook(server.to_string(), move |_| {
        connections += 1;
        DropResponse(connections <= 2)
    });
    let proxy = proxy.await.unwrap();
    let address = proxy.address();
    let waits = record_waits(&clock);
    let response =
        client(&clock, SameKey::default()).post(format!("http://{address}/")).body("100").send().await;
    let response = response.unwrap();
    assert_eq!(response.headers()["idempotent-replayed"], "true");
    assert_eq!(response.text().await.unwrap(), "effect 1");
    assert_eq!((work.effects(), waits.lock().unwrap().len()), (1, 2));
}

#[tokio::test]
async fn transient_statuses_are_retried_after_retry_after() {
    let clock = ManualClock::new();
    let waits = record_waits(&clock);
    let responses =
        [(409, Some("3")), (429, Some("20")), (502, None), (503, Some("7")), (504, None), (201, None)];
    let (server, script) = Script::serve(&responses).await;
    let client = client(&clock, SameKey::default().attempts(6).unwrap());
    let key = OperationKey::new("order-1041-invoice").unwrap();
    let response =
        client.post(format!("http://{server}/")).with_extension(key).body("x").send().await.unwrap();
    assert_eq!(response.status(), 201);
    assert_eq!(script.keys(), vec![Some("order-1041-invoice".to_owned()); 6]);
    let waits = waits.lock().unwrap().clone();
    assert!(waits.len() == 5 && waits[0] >= 3 * SECOND && waits[1] >= 20 * SECOND && waits[3] >= 7 * SECOND);
}

#[tokio::test]
async fn forbidden_or_too_large_is_retried_only_with_retry_after() {
    let clock = ManualClock::new();
    let waits = record_waits(&clock);
    let responses = [(403, Some("20.0")), (413, Some("7")), (403, None), (201, None)];
    let (server, script) = Script::serve(&responses).await;
    let client = client(&clock, SameKey::default().attempts(6).unwrap());
    let response = client.post(format!("http://{server}/")).send().await.unwrap();
    assert_eq!((response.status().as_u16(), script.keys().len()), (403, 3));
    let waits = waits.lock().unwrap().clone();
    assert!(waits.len() == 2 && waits[0] >= 20 * SECOND && waits[1] >= 7 * SECOND, "{waits:?}");
}

/// The clock never advances in this test, so any retry would hang.
#[tokio::test]
async fn permanent_status_or_long_retry_after_is_not_retried() {
    let clock = ManualClock::new();
    for status in [200, 400, 401, 404, 410, 422, 500, 501] {
        let (server, script) = Script::serve(&[(status, Some("1"))]).await;
        let response =
            client(&clock, SameKey::default()).post(format!("http://{server}/")).send().await.unwrap();
        assert_eq!((response.status().as_u16(), script.keys().len()), (status, 1));
    }
    // `retry-after` exceeds `max_wait`, once in seconds and once as a date.
    for after in ["31", "Fri, 31 Dec 9999 23:59:59 GMT"] {
        let (server, script) = Script::serve(&[(503, Some(after))]).await;
        let response =
            client(&clock, SameKey::default()).post(format!("http://{server}/")).send().await.unwrap();
        assert_eq!((response.status().as_u16(), script.keys().len()), (503, 1), "{after}");
    }
}

#[tokio::test]
async fn last_result_is_returned_when_attempts_are_exhausted() {
    let clock = ManualClock::new();
    let waits = record_waits(&clock);
    // A date in the past, and an invalid value.
    let (server, script) =
        Script::serve(&[(503, Some("Thu, 01 Jan 1970 00:00:00 GMT")), (429, Some("soon"))]).await;
    let client = client(&clock, SameKey::default().attempts(3).unwrap());
    let response = client.post(format!("http://{server}/")).send().await.unwrap();
    assert_eq!((response.status().as_u16(), script.keys().len()), (429, 3));

    let closed_port = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let before = waits.lock().unwrap().len();
    let error = client.post(format!("http://{closed_port}/")).send().await.unwrap_err();
    assert!(error.is_connect(), "{error:?}");
    assert_eq!(waits.lock().unwrap().len() - before, 2);
    assert!(SameKey::default().attempts(0).is_err());
}

#[tokio::test]
async fn key_comes_from_header_or_extension_or_is_random_for_post_and_patch() {
    let clock = ManualClock::new();
    let (server, script) = Script::serve(&[(200, None)]).await;
    let (client, url) = (client(&clock, SameKey::default()), format!("http://{server}/"));
    let chosen = || OperationKey::new("chosen").unwrap();
    for method in [Method::GET, Method::PUT, Method::DELETE] {
        client.request(method, &url).send().await.unwrap();
    }
    assert_eq!(script.keys(), [None, None, None]);
    client.put(&url).with_extension(chosen()).send().await.unwrap();
    client.post(&url).header("idempotency-key", "by-hand").with_extension(chosen()).send().await.unwrap();
    client.post(&url).send().await.unwrap();
    client.patch(&url).send().await.unwrap();
    let keys: Vec<_> = script.keys().into_iter().skip(3).map(Option::unwrap).collect();
    assert_eq!(&keys[..2], ["chosen", "by-hand"]);
    assert!(keys[2].len() == 36 && keys[3].len() == 36 && keys[2] != keys[3], "{keys:?}");
}

#[tokio::test]
async fn stored_key_survives_a_restart_until_it_is_confirmed() {
    let directory = tempfile::tempdir().unwrap();
    let invoice = || MessageId::new("invoice 1041").unwrap();
    let scope = Scope::new("bank").unwrap();
    let mut seen = Vec::new();
    for _ in 0..2 {
        let store = SledStore::open(SledConfig::new(directory.path().join("keys")).unwrap()).await.unwrap();
        let keys = KeptKeys::new(store.clone(), scope.clone(), Settings::new(scope.clone())).unwrap();
        let (one, other) = tokio::join!(keys.key_of(invoice()), keys.key_of(invoice()));
        seen.extend([one.unwrap(), other.unwrap()]);
        assert_ne!(keys.key_of(MessageId::new("another").unwrap()).await.unwrap(), seen[0]);
        drop(keys);
        store.close().await.unwrap();
    }
    assert!(seen.iter().all(|key| *key == seen[0]), "the key changed across calls or restarts");

    let keys = KeptKeys::new(MemoryStore::default(), scope.clone(), Settings::new(scope)).unwrap();
    let first = keys.key_of(invoice()).await.unwrap();
    keys.confirmed(invoice()).await.unwrap();
    keys.confirmed(invoice()).await.unwrap();
    assert_ne!(keys.key_of(invoice()).await.unwrap(), first);
}
