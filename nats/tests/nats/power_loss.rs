//! A consumer whose position is past the end of its stream, which has lost its last messages in a power loss.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::check::Finding;
use einmal::{MemoryStore, Policy};
use einmal_nats::{NatsConfigBuilder, NatsWorker, check};
use einmal_tests::running::{Running, Runs};
use serde_json::{Value, json};

use crate::cluster::proxy;
use crate::fixture::{Nats, builder, subscribe, until_healthy};

const SKIPS: &str = "skips new messages";

async fn failures(config: NatsConfigBuilder) -> Vec<Finding> {
    let findings = check(&config.build().unwrap(), &Policy::default(), None).await;
    findings.into_iter().filter(Finding::is_failure).collect()
}

fn copy_files(from: &Path, to: &Path) {
    std::fs::remove_dir_all(to).unwrap();
    std::fs::create_dir(to).unwrap();
    for file in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

struct Incident {
    nats: Nats,
    store: MemoryStore,
    runs: Runs,
    /// The server's time of the last message that survived.
    time: Value,
}

impl Incident {
    /// Handles 100 messages, restores the stream's files from after the first 60, and publishes 10 new messages.
    async fn new(retention: &str) -> Option<Self> {
        let nats = Nats::start("").await?;
        nats.replace_stream(json!({ "retention": retention })).await;
        nats.create_consumer(json!({})).await;
        let files = nats.server.folder().join("jetstream/$G/streams/orders/msgs");
        let synced = tempfile::tempdir().unwrap();
        let mut this = Self { nats, store: MemoryStore::default(), runs: Runs::default(), time: Value::Null };

        this.nats.send_numbered(0..60).await;
        this.time = this.nats.api("STREAM.INFO.orders", Value::Null).await["state"]["last_ts"].take();
        this.handle_all().await;
        this.nats.server.stop().unwrap();
        copy_files(&files, synced.path());
        this.nats.restart().await;

        this.nats.send_numbered(60..100).await;
        this.handle_all().await;
        this.nats.server.stop().unwrap();
        copy_files(synced.path(), &files);
        this.nats.restart().await;
        this.nats.send_numbered(100..110).await;
        Some(this)
    }

    fn start(&self) -> Running<NatsWorker> {
        Running::start(builder(self.nats.config()).build(self.store.clone(), self.runs.counter()).unwrap())
    }

    async fn handle_all(&self) {
        let running = self.start();
        self.nats.until_settled().await;
        running.stop().await.unwrap();
    }

    /// Returns whether the server has the fault. NATS 2.14 repairs the consumer itself.
    fn skips(&self) -> bool {
        !self.nats.client.is_server_compatible(2, 14, 0)
    }

    async fn recreate_consumer(&self, settings: Value) {
        self.nats.delete_consumer().await;
        self.nats.create_consumer(settings).await;
    }

    async fn assert_repaired(&self) {
        self.nats.until_settled().await;
        assert_eq!((self.runs.ids(), self.runs.again()), (110, 0));
        assert_eq!(failures(self.nats.config()).await, []);
    }
}

#[tokio::test]
async fn consumer_past_the_end_is_reported_until_it_is_recreated_from_the_power_loss() {
    let Some(incident) = Incident::new("limits").await else { return };
    let running = incident.start();
    if incident.skips() {
        let found = failures(incident.nats.config()).await;
        let reason = running.until_degraded("position 100 is past the stream's end at 70").await.unwrap();
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(reason.contains(&found[0].to_string()) && reason.contains("start time"), "{reason}");
        assert_eq!(incident.runs.ids(), 100);
        // This worker does not declare its consumer, so it can keep running to show that the issue clears.
        let from_then = json!({ "deliver_policy": "by_start_time", "opt_start_time": incident.time });
        incident.recreate_consumer(from_then).await;
    }
    until_healthy(&running).await;
    incident.assert_repaired().await;
}

#[tokio::test]
async fn consumer_of_a_work_queue_is_recreated_without_a_start_time() {
    let Some(incident) = Incident::new("workqueue").await else { return };
    if incident.skips() {
        let fixes =
            Vec::from_iter(failures(incident.nats.config()).await.into_iter().flat_map(|found| found.fix));
        assert_eq!(fixes, ["stop the workers, and recreate the consumer"]);
        incident.recreate_consumer(json!({})).await;
    }
    let _running = incident.start();
    incident.assert_repaired().await;
}

/// Changes to the next descriptions of a stream, and of a consumer.
#[derive(Default)]
struct Script {
    streams: VecDeque<Value>,
    consumers: VecDeque<Value>,
}

fn merge(target: &mut Value, changes: &Value) {
    match changes.as_object() {
        Some(fields) => fields.iter().for_each(|(name, value)| merge(&mut target[name], value)),
        None => target.clone_from(changes),
    }
}

async fn scripted(nats: &Nats) -> (NatsConfigBuilder, Arc<Mutex<Script>>) {
    let script = Arc::<Mutex<Script>>::default();
    let shared = Arc::clone(&script);
    let edit = move |frame: String| {
        let mut script = shared.lock().unwrap();
        let changes = match () {
            () if frame.contains("stream_info_response") => script.streams.pop_front(),
            () if frame.contains("consumer_info_response") => script.consumers.pop_front(),
            () => None,
        };
        let Some(changes) = changes else { return vec![(Duration::ZERO, frame)] };
        let (head, body) = frame.split_once("\r\n").unwrap();
        let mut info = serde_json::from_str(body).unwrap();
        merge(&mut info, &changes);
        let body = info.to_string();
        let address = head.rsplit_once(' ').unwrap().0;
        vec![(Duration::ZERO, format!("{address} {}\r\n{body}\r\n", body.len()))]
    };
    (proxy(nats, edit).await, script)
}

fn end(sequence: u64) -> Value {
    json!({ "state": { "last_seq": sequence, "messages": sequence } })
}

fn at(sequence: u64) -> Value {
    json!({ "delivered": { "stream_seq": sequence, "consumer_seq": sequence } })
}

#[tokio::test]
async fn only_a_gap_that_lasts_for_two_polls_is_reported() {
    let Some(nats) = Nats::start("").await else { return };
    nats.create_consumer(json!({})).await;
    let (config, script) = scripted(&nats).await;
    let follower = || json!({ "state": { "last_seq": 5 }, "cluster": { "name": "east", "leader": "" } });
    let late_start = || json!({ "delivered": { "stream_seq": 9 }, "config": { "opt_start_seq": 10 } });
    // Each poll has the consumer, the stream as it is read afterwards, and whether the poll reports the consumer.
    for (case, polls) in [
        ("a repair", vec![(at(9), end(5), false), (at(9), end(8), true), (at(8), end(8), false)]),
        ("a busy stream", vec![(at(9), end(9), false), (at(19), end(20), false)]),
        ("separate gaps", vec![(at(9), end(5), false), (at(9), end(9), false), (at(19), end(9), false)]),
        ("a lagging replica", vec![(at(9), end(5), false), (at(19), end(15), false)]),
        ("an election", vec![(at(9), follower(), false), (at(9), follower(), false)]),
        (
            "a gap and an election",
            vec![(at(9), end(5), false), (at(9), end(5), true), (at(9), follower(), true)],
        ),
        ("a late start", vec![(late_start(), end(5), false), (late_start(), end(5), false)]),
    ] {
        let client = subscribe(config.clone()).await;
        for (n, (consumer, stream, is_reported)) in polls.into_iter().enumerate() {
            *script.lock().unwrap() =
                Script { streams: [end(0), stream].into(), consumers: [consumer].into() };
            let found = format!("{:?}", client.discards(None).await.unwrap());
            assert_eq!(found.contains(SKIPS), is_reported, "{case}, poll {n}: {found}");
        }
    }
}

#[tokio::test]
async fn doctor_confirms_a_gap_with_a_second_poll() {
    let Some(nats) = Nats::start("").await else { return };
    nats.create_consumer(json!({})).await;
    let (config, script) = scripted(&nats).await;
    let mut interest = end(5);
    interest["config"] = json!({ "retention": "interest" });
    for (last, expected) in [(end(9), 0), (interest, 1)] {
        // The check reads the stream once for its settings, and twice for each poll.
        let streams = [end(5), end(5), end(5), end(5), last].into();
        *script.lock().unwrap() = Script { streams, consumers: vec![at(9); 10].into() };
        let found = failures(config.clone()).await;
        assert_eq!(found.len(), expected, "{found:?}");
        assert!(found.iter().all(|found| found.to_string().contains("producers resend")), "{found:?}");
        assert!(script.lock().unwrap().streams.is_empty());
    }
}
