//! A consumer whose position is past the end of its stream, which has lost its last messages in a power loss.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::check::Finding;
use einmal::store::queue::{ListKind, QueueName};
use einmal::{DedupStore, Policy, SledConfig, SledStore};
use einmal_nats::{NatsConfig, NatsConfigBuilder, NatsWorker, check};
use einmal_services::wait::until_async;
use einmal_tests::running::{Running, Runs, WAIT_TIMEOUT, until};
use serde_json::{Value, json};

use crate::cluster::proxy;
use crate::fixture::{Nats, builder};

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
    store: SledStore,
    _folder: tempfile::TempDir,
    runs: Runs,
    /// The server's time of the last message that survived.
    time: Value,
}

impl Incident {
    /// Handles 100 messages, restores the stream's files from after the first 60, and publishes 10 new messages.
    async fn new(retention: &str) -> Option<Self> {
        Self::after_takeover(retention, 0).await
    }

    /// The same, but another system has handled the first `earlier` messages.
    async fn after_takeover(retention: &str, earlier: u8) -> Option<Self> {
        let nats = Nats::start("").await?;
        nats.replace_stream(json!({ "retention": retention })).await;
        let mut settings = json!({ "max_ack_pending": 777 });
        if earlier > 0 {
            // The server moves a start that is past the end back to it.
            nats.send_numbered(0..earlier.into()).await;
            merge(
                &mut settings,
                &json!({ "deliver_policy": "by_start_sequence", "opt_start_seq": earlier + 1 }),
            );
        }
        nats.create_consumer(settings).await;
        let files = nats.server.folder().join("jetstream/$G/streams/orders/msgs");
        let synced = tempfile::tempdir().unwrap();
        let folder = tempfile::tempdir().unwrap();
        let store = SledStore::open(SledConfig::new(folder.path()).unwrap()).await.unwrap();
        let mut this = Self { nats, store, _folder: folder, runs: Runs::default(), time: Value::Null };

        this.nats.send_numbered(earlier.into()..60).await;
        this.time = this.nats.api("STREAM.INFO.orders", Value::Null).await["state"]["last_ts"].take();
        this.handle_and_stop_server(60).await;
        copy_files(&files, synced.path());
        this.nats.restart().await;

        this.nats.send_numbered(60..100).await;
        this.handle_and_stop_server(100).await;
        copy_files(synced.path(), &files);
        this.nats.restart().await;
        this.nats.send_numbered(100..110).await;
        Some(this)
    }

    fn start_with(&self, config: NatsConfigBuilder) -> Running<NatsWorker> {
        Running::start(builder(config).build(self.store.clone(), self.runs.counter()).unwrap())
    }

    fn start(&self) -> Running<NatsWorker> {
        self.start_with(self.nats.config())
    }

    /// Handles the messages up to `end`, and stops the server with that position in the consumer's file.
    ///
    /// The server updates its count of pending messages and that file in the background, so only a restart shows that
    /// the position is stored.
    async fn handle_and_stop_server(&mut self, end: u64) {
        while self.ack_floor().await != end {
            let running = self.start();
            until_async("the acknowledgements", WAIT_TIMEOUT, async || self.ack_floor().await == end).await;
            running.stop().await.unwrap();
            self.nats.server.stop().unwrap();
            self.nats.restart().await;
        }
        self.nats.server.stop().unwrap();
    }

    async fn ack_floor(&self) -> u64 {
        self.nats.consumer().await["ack_floor"]["stream_seq"].as_u64().unwrap()
    }

    /// Returns whether the server has the fault. NATS 2.14 repairs the consumer itself.
    fn skips(&self) -> bool {
        !self.nats.client.is_server_compatible(2, 14, 0)
    }

    async fn recreate_consumer(&self, settings: Value) {
        self.nats.delete_consumer().await;
        self.nats.create_consumer(settings).await;
    }

    async fn assert_repaired(&self, messages: usize) {
        until("the skipped messages", || Ok(self.runs.ids() == messages)).await.unwrap();
        self.nats.until_settled().await;
        assert_eq!(self.runs.again(), 0);
        assert_eq!(failures(self.nats.config()).await, []);
    }
}

#[tokio::test]
async fn foreign_consumer_past_the_end_stops_even_after_the_gap_has_closed() {
    let Some(incident) = Incident::new("limits").await else { return };
    if incident.skips() {
        let found = failures(incident.nats.config()).await;
        assert_eq!(found.len(), 1, "{found:?}");
        for more in [110..150, 0..0] {
            let error = format!("{:#}", incident.start().end().await.unwrap_err());
            assert!(error.contains(&found[0].to_string()) && error.contains("start time"), "{error}");
            assert!(error.contains(SKIPS), "{error}");
            incident.nats.send_numbered(more).await;
        }
        assert_eq!(incident.runs.ids(), 100);
        let from_then = json!({ "deliver_policy": "by_start_time", "opt_start_time": incident.time });
        incident.recreate_consumer(from_then).await;
    } else {
        incident.nats.send_numbered(110..150).await;
    }
    let _running = incident.start();
    incident.assert_repaired(150).await;
}

#[tokio::test]
async fn declared_consumer_past_the_end_is_recreated_by_one_of_two_replicas() {
    for retention in ["limits", "workqueue"] {
        let Some(incident) = Incident::new(retention).await else { return };
        let _replicas = [(); 2].map(|()| incident.start_with(incident.nats.config().declare()));
        incident.assert_repaired(110).await;
        assert_eq!(incident.nats.consumer().await["config"]["max_ack_pending"], 777);
    }
}

#[tokio::test]
async fn recreated_consumer_does_not_replay_what_an_earlier_system_has_handled() {
    let Some(incident) = Incident::after_takeover("limits", 20).await else { return };
    let _running = incident.start_with(incident.nats.config().declare());
    until("the skipped messages", || Ok(incident.runs.ids() >= 90)).await.unwrap();
    incident.nats.until_settled().await;
    incident.assert_repaired(90).await;
}

#[tokio::test]
async fn recent_scope_without_the_time_of_its_first_message_is_not_replayed() {
    let Some(incident) = Incident::after_takeover("limits", 20).await else { return };
    if incident.skips() {
        // 0.2.0 does not write this table.
        let (queues, table) =
            (incident.store.queue().unwrap(), QueueName::new("einmal:first-messages").unwrap());
        let rows = queues.list(&table, ListKind::Dead, None, 9).await.unwrap().entries;
        assert_eq!(queues.discard(&table, rows.iter().map(|row| row.number).collect()).await.unwrap(), 1);
        let error = incident.start_with(incident.nats.config().declare()).end().await.unwrap_err();
        assert!(format!("{error:#}").contains("before this service first started"), "{error:#}");
        assert_eq!(incident.runs.ids(), 80);
    }
}

/// Deleting the consumer would delete the messages that it has not read. A proxy reports the retention, because a
/// server that restarts with it sometimes removes the gap together with the acknowledged messages.
#[tokio::test]
async fn declared_consumer_with_interest_retention_is_not_recreated() {
    let Some(incident) = Incident::new("limits").await else { return };
    if incident.skips() {
        let (config, script) = scripted(&incident.nats).await;
        script.lock().unwrap().streams = vec![json!({ "config": { "retention": "interest" } }); 1000].into();
        let error = incident.start_with(config.declare()).end().await.unwrap_err();
        assert!(format!("{error:#}").contains("producers resend"), "{error:#}");
    }
}

#[tokio::test]
async fn new_consumer_of_other_subjects_is_no_rename() {
    let Some(nats) = Nats::start("").await else { return };
    let folder = tempfile::tempdir().unwrap();
    nats.send_numbered(0..3).await;
    for (name, filter, is_refused) in
        [("a", "orders.0", false), ("b", "orders.1", false), ("c", "orders.*", true)]
    {
        let store = SledStore::open(SledConfig::new(folder.path()).unwrap()).await.unwrap();
        let config = NatsConfig::builder(nats.server.address(), "orders", name).declare().filter(filter);
        let runs = Runs::default();
        let running = Running::start(builder(config).build(store.clone(), runs.counter()).unwrap());
        if is_refused {
            let error = format!("{:#}", running.end().await.unwrap_err());
            assert!(error.contains(r#""orders.a" and "orders.b" have"#), "{error}");
            assert!(!error.contains(".scope(\""), "it may be the scope of another consumer: {error}");
        } else {
            running.until("the run", || Ok(runs.ids() == 1)).await.unwrap();
            running.stop().await.unwrap();
        }
        store.close().await.unwrap();
    }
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
    json!({ "state": { "last_seq": sequence, "messages": sequence }, "config": { "num_replicas": 3 } })
}

fn at(sequence: u64) -> Value {
    json!({ "delivered": { "stream_seq": sequence, "consumer_seq": sequence } })
}

#[tokio::test]
async fn doctor_confirms_a_gap_of_a_replicated_stream_with_a_second_poll() {
    let Some(nats) = Nats::start("").await else { return };
    nats.create_consumer(json!({})).await;
    let (config, script) = scripted(&nats).await;
    let mut interest = end(5);
    interest["config"]["retention"] = "interest".into();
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
