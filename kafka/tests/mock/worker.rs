//! Tests `KafkaWorker` as a whole: consumer, worker and store together.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::worker::{Lanes, WorkerConfig};
use einmal::{Context, Failure, IdSource, Identify, MemoryStore, Policy};
use einmal_kafka::{DeadLetterTopic, KafkaBuildError, KafkaConfig, KafkaWorker};
use einmal_testkit::FaultyStore;
use rdkafka::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseRecord, Producer};
use tokio_util::sync::CancellationToken;

use crate::support::{Cluster, TIMEOUT, TOPIC, until};

const DEAD_LETTER_TOPIC: &str = "dead-letters";

/// Sends a record to `partition` that has `id` as its `message-id` header and as its payload.
fn send(cluster: &Cluster, partition: i32, id: &str) {
    let headers = OwnedHeaders::new().insert(Header { key: "message-id", value: Some(id) });
    let record = BaseRecord::<(), str>::to(TOPIC).partition(partition).payload(id).headers(headers);
    cluster.producer.send(record).map_err(|(error, _)| error).unwrap();
}

#[tokio::test]
async fn worker_commits_nothing_during_a_store_outage_and_then_runs_each_id_once() {
    let cluster = Cluster::new(2);
    cluster.mock.create_topic(DEAD_LETTER_TOPIC, 1, 1).unwrap();
    // Send each ID to both partitions, then one message that the handler rejects and one without an ID.
    for number in 0..20 {
        send(&cluster, number % 2, &format!("m{number}"));
        send(&cluster, (number + 1) % 2, &format!("m{number}"));
    }
    send(&cluster, 0, "bad");
    let record = BaseRecord::<(), str>::to(TOPIC).partition(1).payload("nameless");
    cluster.producer.send(record).map_err(|(error, _)| error).unwrap();
    cluster.producer.flush(TIMEOUT).unwrap();

    let runs = Arc::new(Mutex::new(BTreeMap::<String, u32>::new()));
    let handler = {
        let runs = runs.clone();
        move |context: Context| {
            let runs = runs.clone();
            async move {
                let id = String::from_utf8_lossy(context.payload()).into_owned();
                *runs.lock().unwrap().entry(id.clone()).or_default() += 1;
                if id == "bad" { Err(Failure::reject("refused")) } else { Ok(()) }
            }
        }
    };
    let store = FaultyStore::new(MemoryStore::default());
    let faults = store.faults();
    faults.down(true);
    let worker = KafkaWorker::builder(cluster.config("app").build().unwrap())
        .worker(WorkerConfig { lanes: Lanes::None, ..WorkerConfig::default() })
        .dead_letters(Some(DeadLetterTopic::Fixed(DEAD_LETTER_TOPIC.to_owned())))
        .build(store, handler)
        .unwrap();
    let shutdown = CancellationToken::new();
    let script = async {
        // While the store is unavailable, nothing may run or be committed.
        until("the worker to notice the outage", || !worker.health().read().ready).await;
        assert!(runs.lock().unwrap().is_empty());
        assert_eq!(cluster.committed("app", 2), BTreeMap::new());
        faults.clear();
        let all = BTreeMap::from([(0, 21), (1, 21)]);
        until("all offsets to be committed", || cluster.committed("app", 2) == all).await;
        shutdown.cancel();
    };
    let (summary, ()) = tokio::join!(worker.run(shutdown.clone()), script);
    let summary = summary.unwrap();

    let runs = runs.lock().unwrap().clone();
    assert_eq!(runs.len(), 21);
    assert!(runs.values().all(|count| *count == 1), "each ID must run once: {runs:?}");
    assert_eq!((summary.received, summary.ran_ok, summary.duplicate), (42, 20, 20), "{summary:?}");

    let mut client = cluster.client();
    client.set("group.id", "reader").set("session.timeout.ms", "4000");
    let config = KafkaConfig::builder(client).topics([DEAD_LETTER_TOPIC]).drain(Duration::from_secs(1));
    let mut reader = cluster.start(config);
    let dead_letters = reader.take(2).await;
    let mut reasons: Vec<_> = dead_letters
        .iter()
        .flat_map(|dead_letter| dead_letter.delivery.header("einmal-reason").flatten())
        .collect();
    reasons.sort();
    assert_eq!(reasons, ["bad_id", "rejected"]);
    drop(dead_letters);
    reader.close().await;
}

#[test]
fn contradictory_settings_fail_the_build() {
    let mut client = rdkafka::ClientConfig::new();
    client.set("group.id", "g").set("bootstrap.servers", "127.0.0.1:1");
    client.set("max.poll.interval.ms", "600000");
    let config = KafkaConfig::builder(client).topics([TOPIC]).build().unwrap();
    let handler = |_: Context| async { Ok::<(), Failure>(()) };
    let builder = || KafkaWorker::builder(config.clone()).identify(Identify::new([IdSource::RecordKey]));
    let policy = Policy::builder().time_limit(Duration::from_secs(600)).build().unwrap();
    let error = builder().policy(policy).build(MemoryStore::default(), handler).unwrap_err();
    assert!(
        matches!(&error, KafkaBuildError::Setting(setting) if setting.field() == "time_limit"),
        "{error}"
    );
    // Neither the consumed topic nor an illegal name can be the dead-letter topic.
    let fixed = |name: &str| Some(DeadLetterTopic::Fixed(name.to_owned()));
    for dead_letters in
        [fixed(TOPIC), fixed(""), fixed("a topic"), Some(DeadLetterTopic::Suffix("/dead".to_owned()))]
    {
        let error = builder().dead_letters(dead_letters).build(MemoryStore::default(), handler).unwrap_err();
        let named = matches!(&error, KafkaBuildError::Setting(setting) if setting.field() == "dead_letters");
        assert!(named, "{error}");
    }
    let worker = builder().build(MemoryStore::default(), handler).unwrap();
    assert!(worker.health().read().live);
}

/// The subscription fails because the pattern is not a valid regular expression.
#[tokio::test]
async fn worker_that_cannot_subscribe_is_not_live() {
    let mut client = ClientConfig::new();
    client.set("bootstrap.servers", "127.0.0.1:1").set("group.id", "g");
    let config = KafkaConfig::builder(client).topics(["^("]).build().unwrap();
    let handler = |_: Context| std::future::ready(Ok::<(), Failure>(()));
    let worker =
        KafkaWorker::builder(config).dead_letters(None).build(MemoryStore::default(), handler).unwrap();
    assert!(worker.health().read().live);
    let error = worker.run(CancellationToken::new()).await.unwrap_err();
    let health = worker.health().read();
    // The health may also contain the client's connection error.
    assert!(!health.live && !health.ready && health.reasons.contains(&error.to_string()), "{health:?}");
}

#[tokio::test]
async fn worker_starts_with_short_timeouts_and_lowers_its_default_time_limit() {
    let cluster = Cluster::new(1);
    send(&cluster, 0, "slow");
    cluster.producer.flush(TIMEOUT).unwrap();
    let mut client = cluster.client();
    client.set("group.id", "g").set("session.timeout.ms", "4000").set("max.poll.interval.ms", "4000");
    client.set("heartbeat.interval.ms", "500");
    let config = KafkaConfig::builder(client).topics([TOPIC]).build().unwrap();
    let shutdown = CancellationToken::new();
    let on_retry = shutdown.clone();
    let handler = move |context: Context| {
        let on_retry = on_retry.clone();
        async move {
            if context.attempt() == 1 {
                std::future::pending::<()>().await;
            }
            on_retry.cancel();
            Ok::<(), Failure>(())
        }
    };
    let worker =
        KafkaWorker::builder(config).store_dead_letters().build(MemoryStore::default(), handler).unwrap();
    tokio::time::timeout(TIMEOUT, worker.run(shutdown)).await.unwrap().unwrap();
}
