//! The gateway's ticket: each reading has one ID at the endpoint, in order for each sensor and input. A 400 or 422
//! dead-letters one reading, and an outage dead-letters none.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests report failures by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::{Json, Router, routing};
use einmal_app::operator::{Actor, Filter, Operator};
use einmal_app::{Scope, SledStore};
use einmal_services::{mosquitto, short_or_long};
use einmal_test_support::example::{Worker, program};
use example_support::{assert_no_warnings, serve};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use tokio::task::JoinSet;

const SENSORS: [&str; 3] = ["boiler", "pump", "valve"];

/// A reading's ID is `SENSOR/SERIES/NUMBER`. The readings of a series must arrive in the order of their numbers.
fn reading(id: &str) -> String {
    format!(r#"{{"id":"{id}","sensor":"{}","value":1.5}}"#, id.split('/').next().unwrap())
}

fn ids(sensor: &str, series: &str, numbers: Range<usize>) -> Vec<String> {
    numbers.map(|number| format!("{sensor}/{series}/{number:04}")).collect()
}

#[derive(Default)]
struct Endpoint {
    is_down: bool,
    /// The only token that it accepts, and the number of requests that had another.
    token: String,
    unauthorized: usize,
    /// The reading's ID and the idempotency key of every request.
    requests: Vec<(String, String)>,
    /// The IDs of the stored readings, which the endpoint deduplicates by idempotency key.
    stored: Vec<String>,
    keys: BTreeSet<String>,
}

impl Endpoint {
    fn attempts(&self, id: &str) -> usize {
        self.requests.iter().filter(|(requested, _)| requested == id).count()
    }

    /// Returns `None` if the request hangs.
    fn receive(&mut self, id: &str, key: &str) -> Option<StatusCode> {
        self.requests.push((id.to_owned(), key.to_owned()));
        if self.is_down {
            return Some(StatusCode::INTERNAL_SERVER_ERROR);
        }
        if let Some((_, status)) = id.split_once("/refused/") {
            return Some(status.parse().unwrap());
        }
        if self.keys.insert(key.to_owned()) {
            self.stored.push(id.to_owned());
        }
        // A kill ends the first of these requests, and the gateway's timeout ends the second.
        (!id.contains("/hangs/") || self.attempts(id) > 2).then_some(StatusCode::NO_CONTENT)
    }
}

async fn receive(
    State(endpoint): State<Arc<Mutex<Endpoint>>>,
    headers: HeaderMap,
    Json(reading): Json<Value>,
) -> StatusCode {
    if headers["authorization"] != format!("Bearer {}", endpoint.lock().unwrap().token) {
        endpoint.lock().unwrap().unauthorized += 1;
        return StatusCode::UNAUTHORIZED;
    }
    let key = headers["idempotency-key"].to_str().unwrap();
    let status = endpoint.lock().unwrap().receive(reading["id"].as_str().unwrap(), key);
    let Some(status) = status else { return std::future::pending().await };
    status
}

/// The broker, the endpoint and the gateway's disk.
struct Site {
    broker: mosquitto::Server,
    endpoint: Arc<Mutex<Endpoint>>,
    address: SocketAddr,
    disk: TempDir,
    client: reqwest::Client,
}

struct Gateway {
    process: Worker,
    url: String,
}

impl Site {
    async fn start() -> Option<Self> {
        let settings = "max_queued_messages 0\nlog_type information\nlog_type subscribe";
        let broker = mosquitto::Server::start(&mosquitto::program_or_skip()?, settings).unwrap();
        let endpoint = Arc::default();
        let routes = Router::new().route("/", routing::post(receive)).with_state(Arc::clone(&endpoint));
        let address = serve(routes).await;
        let client = reqwest::Client::builder().no_proxy().build().unwrap();
        let site = Self { broker, endpoint, address, disk: tempfile::tempdir().unwrap(), client };
        site.endpoint().token = "first-token".to_owned();
        site.store_token("first-token");
        Some(site)
    }

    fn store_token(&self, token: &str) {
        std::fs::write(self.disk.path().join("token"), format!("{token}\n")).unwrap();
    }

    fn endpoint(&self) -> MutexGuard<'_, Endpoint> {
        self.endpoint.lock().unwrap()
    }

    fn boot(&self) -> Gateway {
        let mut command = program(env!("CARGO_BIN_EXE_example-http-gateway"));
        command.current_dir(self.disk.path()).env("DEVICE_NAME", "north").env("UPLINK_TOKEN_FILE", "token");
        command.env("MQTT_URL", self.broker.address()).env("LISTEN", "127.0.0.1:0");
        let mut process = Worker::spawn(command.env("UPLINK_URL", format!("http://{}/", self.address)));
        process.until("the server", |process| process.has_logged(LISTENING));
        process.until("the subscription", |_| self.broker.log().contains("sensors/#"));
        let log = process.log.lock().unwrap().clone();
        let address = log.split_once(LISTENING).unwrap().1.split_whitespace().next().unwrap();
        Gateway { process, url: format!("http://{address}/readings") }
    }

    /// Publishes the readings of a series from each sensor, and returns their IDs.
    fn publish(&self, series: &str, numbers: Range<usize>) -> Vec<String> {
        let all = SENSORS.map(|sensor| ids(sensor, series, numbers.clone()));
        for (sensor, ids) in SENSORS.iter().zip(&all) {
            self.broker.publish(&format!("sensors/{sensor}"), ids.iter().map(|id| reading(id)), &[]).unwrap();
        }
        all.concat()
    }

    /// Starts to post the readings of a series from each sensor, formatted differently than on MQTT.
    fn post(&self, gateway: &Gateway, series: &str, numbers: Range<usize>) -> JoinSet<Vec<String>> {
        let sensors = SENSORS.iter().map(|sensor| {
            let ids = ids(sensor, series, numbers.clone());
            let request = self.client.post(&gateway.url);
            async move {
                for id in &ids {
                    let request = request.try_clone().unwrap().body(reading(id).replace(',', ", "));
                    assert_eq!(request.send().await.unwrap().status(), StatusCode::ACCEPTED, "{id}");
                }
                ids
            }
        });
        sensors.collect()
    }

    async fn status(&self, gateway: &Gateway, body: String) -> u16 {
        self.client.post(&gateway.url).body(body).send().await.unwrap().status().as_u16()
    }

    fn wait_for(&self, gateway: &mut Gateway, sent: &[String]) {
        gateway.process.until("the readings", |_| {
            let endpoint = self.endpoint();
            let stored: BTreeSet<_> = endpoint.stored.iter().collect();
            sent.iter().all(|id| stored.contains(id))
        });
    }

    /// Shuts the gateway down, and opens its store.
    async fn shut_down(&self, gateway: Gateway) -> SledStore {
        gateway.process.signal(Signal::TERM);
        assert_eq!(gateway.process.wait_for_exit().0, Some(0));
        einmal_app::store::sled(self.disk.path().join("gateway-store")).await.unwrap()
    }

    /// Shuts the gateway down, checks the endpoint's readings, and returns the number of dead letters.
    async fn finish(&self, gateway: Gateway, mut sent: Vec<String>) -> usize {
        let operator = Operator::new(self.shut_down(gateway).await);
        let mut keys = BTreeMap::new();
        for (id, key) in &self.endpoint().requests {
            assert_eq!(keys.entry(id.clone()).or_insert_with(|| key.clone()), key, "{id} has two IDs");
        }
        // A stable sort by sensor and series preserves the order of arrival within each series.
        let mut stored = self.endpoint().stored.clone();
        stored.sort_by_key(|id| id.rsplit_once('/').unwrap().0.to_owned());
        sent.sort();
        assert_eq!(stored, sent);
        operator.dead_letters(&Filter::default(), 100).await.unwrap().len()
    }
}

const LISTENING: &str = "serving http://";

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn reading_on_both_inputs_is_sent_once_without_warnings() {
    let Some(site) = Site::start().await else { return };
    let mut gateway = site.boot();
    let count = short_or_long(2, 10);

    let mut sent = site.publish("mqtt-first", 0..count);
    site.wait_for(&mut gateway, &sent);
    site.post(&gateway, "mqtt-first", 0..count).join_all().await;

    sent.extend(site.post(&gateway, "http-first", 0..count).join_all().await.concat());
    site.publish("http-first", 0..count);

    for number in 0..count {
        let series = format!("concurrent-{number}");
        let posts = site.post(&gateway, &series, 0..1);
        sent.extend(site.publish(&series, 0..1));
        posts.join_all().await;
    }

    // These follow the duplicates on each input, so a forwarded duplicate would arrive before them.
    sent.extend(site.publish("last-mqtt", 0..1));
    sent.extend(site.post(&gateway, "last-http", 0..1).join_all().await.concat());
    site.wait_for(&mut gateway, &sent);
    assert_eq!(site.endpoint().requests.len(), sent.len());
    assert_no_warnings(&gateway.process);
    assert_eq!(site.finish(gateway, sent).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn outage_and_kill_lose_nothing_and_only_bad_readings_are_dead_lettered() {
    let Some(site) = Site::start().await else { return };
    let mut gateway = site.boot();
    let (published, posted) = (short_or_long(20, 500), short_or_long(3, 20));

    // A reading fails more often than a destination's default `max_attempts` allows.
    site.endpoint().is_down = true;
    let first = "boiler/outage/0";
    assert_eq!(site.status(&gateway, reading(first)).await, 202);
    gateway.process.until("six attempts", |_| site.endpoint().attempts(first) >= 6);
    let mut sent = vec![first.to_owned()];

    // The bad readings precede their sensors' backlogs.
    site.broker.publish("sensors/boiler", [reading("boiler/refused/400")], &[]).unwrap();
    site.broker.publish("sensors/valve", [r#"{"id":"no sensor"}"#], &[]).unwrap();
    assert_eq!(site.status(&gateway, reading("pump/refused/422")).await, 202);
    assert_eq!(site.status(&gateway, "not JSON".to_owned()).await, 400);
    assert_eq!(site.status(&gateway, reading("")).await, 400);
    assert_eq!(site.status(&gateway, reading(first).replace("1.5", "2.5")).await, 409);

    sent.extend(site.post(&gateway, "http", 0..posted).join_all().await.concat());
    sent.extend(site.publish("mqtt", 0..published));
    drop(gateway);
    sent.extend(site.publish("mqtt", published..2 * published));
    site.publish("http", 0..posted);

    let mut gateway = site.boot();
    site.endpoint().is_down = false;
    sent.extend(site.post(&gateway, "http", posted..posted + 1).join_all().await.concat());
    site.wait_for(&mut gateway, &sent);
    site.post(&gateway, "mqtt", 0..1).join_all().await;
    sent.extend(site.publish("mqtt", 2 * published..2 * published + 1));
    site.wait_for(&mut gateway, &sent);
    assert_eq!(site.finish(gateway, sent).await, 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn readings_wait_for_a_renewed_token() {
    let Some(site) = Site::start().await else { return };
    let mut gateway = site.boot();
    site.endpoint().token = "second-token".to_owned();
    let sent = site.publish("expired", 0..5);
    gateway.process.until("six refusals", |_| site.endpoint().unauthorized >= 6);
    site.store_token("second-token");
    site.wait_for(&mut gateway, &sent);
    assert!(!gateway.process.has_logged("-token"));
    assert_eq!(site.finish(gateway, sent).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn reading_whose_request_hangs_is_resent_under_its_id_before_later_readings() {
    let Some(site) = Site::start().await else { return };
    let mut gateway = site.boot();
    let sent = ["boiler/hangs/0", "boiler/later/0"].map(str::to_owned);
    site.broker.publish("sensors/boiler", sent.iter().map(|id| reading(id)), &[]).unwrap();
    gateway.process.until("the first request", |_| site.endpoint().attempts(&sent[0]) > 0);
    drop(gateway);

    let mut gateway = site.boot();
    site.wait_for(&mut gateway, &sent);
    let order: Vec<_> = site.endpoint().requests.iter().map(|(id, _)| id.clone()).collect();
    assert_eq!(order, [0, 0, 0, 1].map(|index| sent[index].clone()));
    assert_eq!(site.finish(gateway, sent.to_vec()).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn reading_that_always_gets_500_blocks_its_sensor_until_an_operator_dead_letters_it() {
    let Some(site) = Site::start().await else { return };
    let mut gateway = site.boot();
    let [poison, blocked, other] =
        ["boiler/refused/500", "boiler/later/0", "pump/later/0"].map(str::to_owned);
    site.broker.publish("sensors/boiler", [reading(&poison), reading(&blocked)], &[]).unwrap();
    gateway.process.until("six attempts", |_| site.endpoint().attempts(&poison) >= 6);
    site.broker.publish("sensors/pump", [reading(&other)], &[]).unwrap();
    site.wait_for(&mut gateway, std::slice::from_ref(&other));
    assert_eq!(site.endpoint().attempts(&blocked), 0);

    let store = site.shut_down(gateway).await;
    let operator = Operator::new(store.clone());
    let key = site.endpoint().requests[0].1.clone();
    operator.dead_letter_entry("uplink", &key, &Actor::new("ada", "always 500")).await.unwrap();
    store.close().await.unwrap();
    let mut gateway = site.boot();
    site.wait_for(&mut gateway, std::slice::from_ref(&blocked));
    assert_eq!(site.finish(gateway, vec![blocked, other]).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn reading_that_is_repeated_after_the_retention_keeps_its_key() {
    let Some(site) = Site::start().await else { return };
    let mut gateway = site.boot();
    let id = "boiler/repeated/0".to_owned();
    assert_eq!(site.status(&gateway, reading(&id)).await, 202);
    site.wait_for(&mut gateway, std::slice::from_ref(&id));

    // A retention can't be shorter than the lease, so the test expires the ID instead of waiting.
    let store = site.shut_down(gateway).await;
    let operator = Operator::new(store.clone());
    let scope = Scope::new("north").unwrap();
    operator.expire(&scope, Duration::ZERO, &Actor::new("ada", "a day later")).await.unwrap();
    store.close().await.unwrap();
    let mut gateway = site.boot();
    assert_eq!(site.status(&gateway, reading(&id)).await, 202);
    gateway.process.until("the second request", |_| site.endpoint().attempts(&id) == 2);
    assert_eq!(site.endpoint().stored, [id.as_str()]);
}
