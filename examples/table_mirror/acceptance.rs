//! Mirrors Debezium's records from Kafka to a bulk API that limits its calls, refuses records, fails and hangs.
//! Deletions arrive in large calls, and an old state never overwrites a newer one.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests report failures by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::post;
use einmal_app::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal_app::store;
use einmal_services::short_or_long;
use einmal_services::wait::{until, until_async};
use einmal_test_support::example::{Worker, program};
use einmal_tests::kafka::{CustomRecord, Topic};
use example_support::{Database, assert_no_warnings, serve};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::Instant;

const TIMEOUT: Duration = Duration::from_secs(120);
const DELETED: &str = "deleted";

fn pause() -> Duration {
    Duration::from_millis(short_or_long(100, 500))
}

#[derive(Default)]
struct Api {
    /// Each row's states, in the order in which they were applied.
    history: BTreeMap<i64, Vec<String>>,
    /// The time and the number of records of each call.
    calls: Vec<(Instant, usize)>,
    /// Whether a call has had two changes of one row.
    has_seen_row_twice: bool,
    /// The status with which a record is refused, by its total.
    refusals: BTreeMap<&'static str, u16>,
    /// The status of every call.
    outage: Option<StatusCode>,
    /// While this is set, a call is applied but gets no response.
    is_hanging: watch::Sender<bool>,
}

impl Api {
    fn call(&mut self, records: &[Value]) -> Result<String, StatusCode> {
        self.calls.push((Instant::now(), records.len()));
        let ids = BTreeSet::from_iter(records.iter().map(|record| record["id"].as_i64()));
        self.has_seen_row_twice |= ids.len() < records.len();
        if let Some(status) = self.outage {
            return Err(status);
        }
        if records.iter().any(|record| record["row"]["total"] == "huge") {
            return Err(StatusCode::PAYLOAD_TOO_LARGE);
        }
        let mut refused = BTreeMap::new();
        for record in records {
            let id = record["id"].as_i64().unwrap();
            let state = record["row"]["total"].as_str().unwrap_or(DELETED);
            if let Some(status) = self.refusals.get(state) {
                refused.insert(id, *status);
            } else {
                self.history.entry(id).or_default().push(state.to_owned());
            }
        }
        Ok(json!({ "refused": refused }).to_string())
    }

    fn has(&self, id: i64, state: &str) -> bool {
        self.history.get(&id).is_some_and(|states| states.last().unwrap() == state)
    }
}

async fn bulk(State(api): State<Arc<Mutex<Api>>>, body: String) -> Result<String, StatusCode> {
    let body: Value = serde_json::from_str(&body).unwrap();
    let response = api.lock().unwrap().call(body["records"].as_array().unwrap());
    let mut is_hanging = api.lock().unwrap().is_hanging.subscribe();
    is_hanging.wait_for(|is_hanging| !is_hanging).await.unwrap();
    response
}

/// A key and a value, which is `None` in a tombstone.
type Record = (String, Option<String>);

fn captured(file: &str) -> Vec<Record> {
    let path = format!("{}/../../tests/data/debezium/{file}.tsv", env!("CARGO_MANIFEST_DIR"));
    let record = |line: &str| {
        let parts = Vec::from_iter(line.split('\t'));
        (parts[1].to_owned(), (parts[2] != "null").then(|| parts[2].to_owned()))
    };
    std::fs::read_to_string(path).unwrap().lines().filter(|line| !line.starts_with('#')).map(record).collect()
}

/// Returns the records of one change of each row. A deletion has a tombstone too.
fn changes(ids: Range<i64>, lsn: impl Into<Option<i64>>, state: &str) -> Vec<Record> {
    let mut event: Value = serde_json::from_str(captured("snapshots")[0].1.as_ref().unwrap()).unwrap();
    let lsn = lsn.into();
    event["source"]["lsn"] = json!(lsn);
    let mut records = Vec::new();
    for id in ids {
        let key = json!({ "id": id }).to_string();
        if state == DELETED {
            event["op"] = json!("d");
            event["before"] = json!({ "id": id, "total": null });
            event["after"] = Value::Null;
            records.extend([(key.clone(), Some(event.to_string())), (key, None)]);
        } else {
            // The rows of an incremental snapshot have no LSN.
            event["op"] = json!(if lsn.is_some() { "u" } else { "r" });
            event["after"] = json!({ "id": id, "total": state });
            records.push((key, Some(event.to_string())));
        }
    }
    records
}

struct Rig {
    api: Arc<Mutex<Api>>,
    url: String,
    topic: Topic,
    database: Database,
}

impl Rig {
    async fn create(test: &str) -> Option<Self> {
        let topic = Topic::for_test(test, 2, &[]).await.unwrap()?;
        let database = Database::create(test).await?;
        let api = Arc::<Mutex<Api>>::default();
        let server = serve(axum::Router::new().route("/bulk", post(bulk)).with_state(Arc::clone(&api))).await;
        Some(Self { api, url: format!("http://{server}/bulk"), topic, database })
    }

    fn spawn(&self) -> Worker {
        Worker::spawn(
            program(env!("CARGO_BIN_EXE_example-table-mirror"))
                .env("KAFKA_BROKERS", &self.topic.brokers)
                .env("KAFKA_GROUP_ID", &self.topic.name)
                .env("CHANGES_TOPIC", &self.topic.name)
                .env("DATABASE_URL", &self.database.url)
                .env("API_URL", &self.url)
                .env("API_TOKEN", "token")
                .env("API_PAUSE_MS", pause().as_millis().to_string())
                .env("NO_PROXY", "127.0.0.1"),
        )
    }

    fn api<T>(&self, access: impl FnOnce(&mut Api) -> T) -> T {
        access(&mut self.api.lock().unwrap())
    }

    fn send(&self, parts: &[Vec<Record>]) {
        self.send_to(0, parts);
    }

    fn send_to(&self, partition: i32, parts: &[Vec<Record>]) {
        let records = parts.iter().flatten().map(|(key, value)| CustomRecord {
            partition,
            key: Some(key.as_bytes()),
            payload: value.as_deref().map(str::as_bytes),
            ..CustomRecord::default()
        });
        self.topic.send(&Vec::from_iter(records)).unwrap();
    }

    async fn settle(&self) {
        let ends = [0, 1].map(|partition| self.topic.bounds(partition).unwrap().1);
        until("the offset commit", TIMEOUT, || self.topic.committed().unwrap() == ends).await;
    }

    async fn until_calls(&self, count: usize) {
        until("the calls", TIMEOUT, || self.api(|api| api.calls.len() >= count)).await;
    }

    /// Checks the API's limits, and returns the sizes of the calls since the last check.
    fn take_calls(&self) -> Vec<usize> {
        let calls = self.api(|api| std::mem::take(&mut api.calls));
        assert!(calls.windows(2).all(|pair| pair[1].0 - pair[0].0 >= pause()), "too many calls: {calls:?}");
        let sizes = Vec::from_iter(calls.iter().map(|(_, size)| *size));
        println!("the calls had {sizes:?} records");
        assert!(sizes.iter().all(|size| (1..=100).contains(size)));
        assert!(!self.api(|api| api.has_seen_row_twice), "a call had more than a row's last change");
        sizes
    }

    fn history(&self, id: i64) -> Vec<String> {
        self.api(|api| api.history.get(&id).cloned().unwrap_or_default())
    }

    #[track_caller]
    fn assert_state(&self, ids: Range<i64>, state: &str) {
        for id in ids {
            assert!(self.api(|api| api.has(id, state)), "row {id} has had {:?}", self.history(id));
        }
    }

    async fn operator(&self) -> Operator {
        Operator::new(store::inbox(self.database.pool.clone()).await.unwrap())
    }
}

async fn dead_letters(operator: &Operator) -> usize {
    operator.dead_letters(&Filter::default(), 100).await.unwrap().len()
}

async fn redrive(operator: &Operator) {
    let selection = operator.select(&Filter::default()).await.unwrap();
    operator.redrive(&selection, &RedriveOptions::default(), &Actor::new("ada", "fixed")).await.unwrap();
    until_async("the redrive", TIMEOUT, async || dead_letters(operator).await == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn changes_and_deletions_arrive_in_large_paced_calls_without_a_warning() {
    let Some(rig) = Rig::create("mirror-calls").await else { return };
    // These have a snapshot, three updates of one row, a changed primary key, a deletion, and the connector's resends.
    rig.send(&[captured("changes")]);
    let replica = rig.spawn();
    rig.settle().await;
    let states = ["-0.05", DELETED, DELETED, "4.00", "5.00", "6.00", "2.00"];
    for (id, state) in (1..).zip(states) {
        rig.assert_state(id..id + 1, state);
    }
    rig.take_calls();

    // A resent change has a higher offset than the change that followed its original.
    rig.send(&[changes(8..9, 1, "1"), changes(8..9, 2, "2"), changes(8..9, 1, "1")]);
    rig.settle().await;
    rig.assert_state(8..9, "2");
    rig.take_calls();

    let rows = short_or_long(400, 4000);
    // The snapshot's rows have no LSN, and are newer than the updates.
    for (lsn, state) in [(Some(1), "1"), (None, "2"), (Some(2), DELETED)] {
        rig.send(&[changes(100..100 + rows, lsn, state)]);
        rig.settle().await;
        rig.assert_state(100..100 + rows, state);
        // A tombstone takes up a message of its batch, so a call has up to 50 deletions.
        assert!(i64::try_from(rig.take_calls().len()).unwrap() <= rows / 25);
    }

    // During a slow call, the changes of another partition wait unclaimed, and then share the next calls.
    rig.api(|api| api.is_hanging.send_replace(true));
    rig.send(&[changes(10..11, 1, "1")]);
    rig.until_calls(1).await;
    for id in 11..16 {
        rig.send_to(1, &[changes(id..id + 1, 1, "1")]);
    }
    assert_eq!(rig.database.number("SELECT count(*) FROM einmal.records WHERE state = 0").await, 1);
    rig.api(|api| api.is_hanging.send_replace(false));
    rig.settle().await;
    rig.assert_state(10..16, "1");
    assert!(rig.take_calls().len() <= 4);

    assert_no_warnings(&replica);

    // A second replica would double the calls, so it stops the first.
    let second = rig.spawn();
    assert_eq!(replica.wait_for_exit().0, Some(1));
    drop(second);
    rig.database.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn refusal_affects_only_its_record_and_a_redrive_restores_no_old_state() {
    let Some(rig) = Rig::create("mirror-refusals").await else { return };
    rig.api(|api| api.refusals = [("invalid", 422), ("busy", 503)].into());
    let refused = changes(1..4, 2, "invalid");
    rig.send(&[changes(1..4, 1, "1"), refused.clone(), changes(4..5, 1, "busy"), changes(5..50, 1, "1")]);
    let replica = rig.spawn();
    until("the refusal of row 4", TIMEOUT, || replica.has_logged("the API responded with 503")).await;
    rig.api(|api| api.refusals.remove("busy"));
    rig.settle().await;
    assert!((4..50).all(|id| rig.history(id).len() == 1));
    let operator = rig.operator().await;
    assert_eq!(dead_letters(&operator).await, 3);

    // Row 1 changes, row 2 is deleted, and the connector resends the refused changes after the API was fixed.
    rig.api(|api| api.refusals.clear());
    rig.send(&[changes(1..2, 3, "3"), changes(2..3, 3, DELETED), refused]);
    rig.settle().await;
    redrive(&operator).await;
    rig.assert_state(1..2, "3");
    rig.assert_state(2..3, DELETED);
    rig.assert_state(3..4, "invalid");

    // One record makes its whole call fail, and one message is unreadable.
    let unreadable = vec![("{}".to_owned(), Some("not JSON".to_owned()))];
    rig.send(&[changes(5..8, 2, "2"), changes(8..9, 2, "huge"), unreadable, changes(9..12, 2, "2")]);
    rig.settle().await;
    rig.assert_state(5..8, "2");
    rig.assert_state(9..12, "2");
    assert_eq!(dead_letters(&operator).await, 2);
    rig.take_calls();
    drop(replica);
    rig.database.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn mirror_catches_up_in_large_calls_after_a_kill_and_outages() {
    let Some(rig) = Rig::create("mirror-faults").await else { return };
    let rows = 1..201;
    rig.api(|api| api.refusals.insert("invalid", 422));
    rig.send(&[changes(1..2, 1, "invalid")]);
    let replica = rig.spawn();
    rig.settle().await;
    rig.take_calls();

    // The replica is killed during a call that the API has applied. Its row 1 is newer than the dead letter.
    rig.api(|api| api.refusals.clear());
    rig.api(|api| api.is_hanging.send_replace(true));
    rig.send(&[changes(rows.clone(), 2, "2")]);
    rig.until_calls(1).await;
    drop(replica);
    rig.take_calls();
    assert_eq!(rig.database.number("SELECT version FROM mirrored WHERE id = 1").await, 1);
    rig.api(|api| api.is_hanging.send_replace(false));
    if short_or_long(true, false) {
        // This ends the killed replica's leases, which would last for 30 seconds.
        sqlx::query("UPDATE einmal.records SET until = 0 WHERE state = 0")
            .execute(&rig.database.pool)
            .await
            .unwrap();
    }
    let replica = rig.spawn();
    rig.settle().await;
    let operator = rig.operator().await;
    redrive(&operator).await;
    rig.assert_state(rows.clone(), "2");
    assert!(rig.take_calls().len() <= 10);

    // The first outage outlasts the bisection of a batch, which takes seven calls.
    let outages =
        [(3, StatusCode::SERVICE_UNAVAILABLE, short_or_long(8, 25)), (4, StatusCode::TOO_MANY_REQUESTS, 1)];
    for (lsn, status, calls) in outages {
        rig.api(|api| api.outage = Some(status));
        rig.send(&[changes(rows.clone(), lsn, &lsn.to_string())]);
        rig.until_calls(calls).await;
        rig.take_calls();
        rig.api(|api| api.outage = None);
        rig.settle().await;
        rig.assert_state(rows.clone(), &lsn.to_string());
        assert!(rig.take_calls().len() <= 20);
    }

    rig.database.proxy.down();
    rig.send(&[changes(rows.clone(), 5, DELETED)]);
    until("refused connections", TIMEOUT, || rig.database.proxy.refused() >= 10).await;
    rig.database.proxy.resume();
    rig.settle().await;
    rig.assert_state(rows.clone(), DELETED);
    assert!(rig.take_calls().len() <= 20);
    assert!(rows.into_iter().all(|id| rig.history(id).is_sorted()), "an old state was applied");
    assert_eq!(dead_letters(&operator).await, 0);
    drop(replica);
    rig.database.remove().await;
}
