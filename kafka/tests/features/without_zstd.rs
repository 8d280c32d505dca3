//! Consumes zstd batches from a real broker with a build that lacks the `zstd` feature.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::{Context, Failure, IdSource, Identify, MemoryStore};
use einmal_kafka::{KafkaConfig, KafkaWorker};
use einmal_services::wait::until;
use einmal_services::{Service, address_or_skip};
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use rdkafka::admin::{AdminClient, AdminOptions, AlterConfig, NewTopic, ResourceSpecifier, TopicReplication};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::{ClientConfig, TopicPartitionList};
use tokio_util::sync::CancellationToken;

const TIMEOUT: Duration = Duration::from_secs(120);

/// An unreadable batch must raise a health issue, and no commit may pass it.
#[tokio::test]
async fn zstd_batch_without_the_feature_is_reported_and_not_skipped() {
    let test = "zstd_batch_without_the_feature_is_reported_and_not_skipped";
    let Some(brokers) = address_or_skip(Service::Kafka, test) else { return };
    let recorder = DebuggingRecorder::new();
    let metrics = recorder.snapshotter();
    recorder.install().unwrap();

    let topic = format!("{test}-{:016x}", rand::random::<u64>());
    let mut client = ClientConfig::new();
    client.set("bootstrap.servers", brokers);
    let (admin, producer): (AdminClient<_>, FutureProducer) =
        (client.create().unwrap(), client.create().unwrap());
    let options = AdminOptions::new().operation_timeout(Some(TIMEOUT));
    let new = NewTopic::new(&topic, 2, TopicReplication::Fixed(1));
    assert!(admin.create_topics([&new], &options).await.unwrap().iter().all(Result::is_ok));
    let compress = async |codec| {
        let topic = || ResourceSpecifier::Topic(&topic);
        let change = AlterConfig::new(topic()).set("compression.type", codec);
        assert!(admin.alter_configs([&change], &options).await.unwrap().iter().all(Result::is_ok));
        // The controller has accepted the change, but the broker applies it a little later.
        loop {
            let config = admin.describe_configs([&topic()], &options).await.unwrap().remove(0).unwrap();
            if config.get("compression.type").unwrap().value.as_deref() == Some(codec) {
                break;
            }
        }
    };
    let produce = async |partition, count| {
        for _ in 0..count {
            let record = FutureRecord::<(), _>::to(&topic).partition(partition).payload("{}");
            producer.send(record, TIMEOUT).await.unwrap();
        }
    };
    let observer: BaseConsumer = client.set("group.id", &topic).create().unwrap();
    let committed = || {
        let mut list = TopicPartitionList::new();
        list.add_partition_range(&topic, 0, 1);
        let list = observer.committed_offsets(list, TIMEOUT).unwrap_or_default();
        list.elements().iter().filter_map(|element| element.offset().to_raw()).collect::<Vec<_>>()
    };

    let runs = Arc::new(Mutex::new(Vec::new()));
    let recorded = runs.clone();
    let handler = move |context: Context| {
        let at = context.delivery().position();
        recorded.lock().unwrap().push((at.partition().unwrap(), at.offset().unwrap()));
        async { Ok::<(), Failure>(()) }
    };
    let worker = KafkaWorker::builder(KafkaConfig::builder(client).topics([&topic]).build().unwrap())
        .identify(Identify::new([IdSource::Position]))
        .dead_letters(None)
        .build(MemoryStore::default(), handler)
        .unwrap();
    let has_issue = |text| worker.health().read().reasons.iter().any(|reason| reason.contains(text));
    let stop = CancellationToken::new();
    produce(0, 10).await;
    produce(1, 10).await;
    let (ended, ()) = tokio::join!(worker.run(stop.clone()), async {
        until("the first commits", TIMEOUT, || committed() == [10, 10]).await;
        compress("zstd").await;
        produce(0, 5).await;
        until("the health issue", TIMEOUT, || {
            has_issue("the feature `zstd` of einmal-kafka") && has_issue(" at 10 ")
        })
        .await;
        compress("uncompressed").await;
        produce(0, 10).await;
        produce(1, 10).await;
        // The other partition makes progress. The issue stays, because the client keeps retrying the batch.
        until("the other partition", TIMEOUT, || committed() == [10, 20]).await;
        let mut read_attempts = 0;
        until("further attempts", TIMEOUT, || {
            for (key, _, _, value) in metrics.snapshot().into_vec() {
                if let (einmal_kafka::names::UNREADABLE, DebugValue::Counter(count)) =
                    (key.key().name(), value)
                {
                    // Taking a snapshot resets the counter.
                    read_attempts += count;
                }
            }
            read_attempts >= 3
        })
        .await;
        until("the health issue", TIMEOUT, || has_issue("the feature `zstd` of einmal-kafka")).await;
        stop.cancel();
    });
    ended.unwrap();
    assert_eq!(committed(), [10, 20]);
    let mut runs = runs.lock().unwrap().clone();
    runs.sort_unstable();
    assert_eq!(runs, (0..10).map(|at| (0, at)).chain((0..20).map(|at| (1, at))).collect::<Vec<_>>());
}
