//! Dead letters and destinations under the limits of Event Hubs Standard: no compression, and a size limit that the
//! client must enforce. The mock cluster stores batches as it receives them, and has no size limit.

use einmal::operator::{Filter, Operator};
use einmal::store::queue::ListKind;
use einmal::{Context, Failure, MemoryStore};
use einmal_kafka::{KafkaConfig, KafkaDestination, KafkaWorker};
use einmal_tests::kafka::WAIT_TIMEOUT;
use einmal_tests::kafka_worker::Running;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::mocking::MockCluster;
use rdkafka::producer::{DefaultProducerContext, FutureProducer, FutureRecord};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use crate::support::relay::{TestRelay, message, single_attempt};

const REFUSED: RDKafkaRespErr = RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNSUPPORTED_FOR_MESSAGE_FORMAT;
const PAYLOAD_BYTES: usize = 100_000;

/// Returns a cluster with a compressible message, which has no ID and so is dead-lettered.
async fn cluster() -> (MockCluster<'static, DefaultProducerContext>, ClientConfig) {
    let (mock, mut client) = (MockCluster::new(1).unwrap(), ClientConfig::new());
    for topic in ["orders", "orders.dead-letter"] {
        mock.create_topic(topic, 1, 1).unwrap();
    }
    client.set("bootstrap.servers", mock.bootstrap_servers());
    produce(&client).await;
    client.set("group.id", "g");
    (mock, client)
}

async fn produce(client: &ClientConfig) {
    let (producer, payload): (FutureProducer, _) = (client.create().unwrap(), "x".repeat(PAYLOAD_BYTES));
    producer.send(FutureRecord::<(), _>::to("orders").payload(&payload), WAIT_TIMEOUT).await.unwrap();
}

fn worker(client: &ClientConfig) -> Running {
    worker_on(MemoryStore::default(), client)
}

fn worker_on(store: MemoryStore, client: &ClientConfig) -> Running {
    let config = KafkaConfig::builder(client.clone()).topics(["orders"]).build().unwrap();
    let handler = |_: Context| std::future::ready(Ok::<(), Failure>(()));
    Running::start(KafkaWorker::builder(config).build(store, handler).unwrap())
}

fn relay(client: ClientConfig) -> TestRelay {
    TestRelay::start(KafkaDestination::builder(client, "orders").policy(single_attempt()).build().unwrap())
}

/// Counts the messages and bytes that a consumer receives from the broker.
#[derive(Default)]
struct Traffic(std::sync::Mutex<(i64, i64)>);

impl rdkafka::ClientContext for Traffic {
    fn stats(&self, statistics: rdkafka::Statistics) {
        *self.0.lock().unwrap() = (statistics.rxmsgs, statistics.rx_bytes);
    }
}

impl rdkafka::consumer::ConsumerContext for Traffic {}

#[tokio::test]
async fn dead_letters_are_published_uncompressed_once_gzip_is_refused() {
    let (mock, mut client) = cluster().await;
    mock.request_errors(RDKafkaApiKey::Produce, &[REFUSED]);
    let worker = worker(&client);
    client.set("group.id", "reader").set("statistics.interval.ms", "50");
    let reader: BaseConsumer<Traffic> = client.create_with_context(Traffic::default()).unwrap();
    let mut list = TopicPartitionList::new();
    list.add_partition_offset("orders.dead-letter", 0, Offset::Beginning).unwrap();
    reader.assign(&list).unwrap();
    let traffic = || *reader.context().0.lock().unwrap();
    for count in 1..=2 {
        let has_arrived = || {
            let _ = reader.poll(std::time::Duration::from_millis(10));
            Ok(traffic().0 == count)
        };
        worker.until("the dead letter", has_arrived).await.unwrap();
        // The client reads the byte count before the message count, so only the next report is sure to have both.
        *reader.context().0.lock().unwrap() = (0, 0);
        worker.until("the next statistics", has_arrived).await.unwrap();
        assert!(
            traffic().1 > count * PAYLOAD_BYTES as i64,
            "dead letter {count} was compressed: {:?}",
            traffic()
        );
        produce(&client).await;
    }
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn refused_codec_that_the_user_chose_is_reported_with_its_fix() {
    let (mock, mut client) = cluster().await;
    mock.request_errors(RDKafkaApiKey::Produce, &[REFUSED; 1000]);
    let (worker, relay) = (worker(client.set("compression.type", "lz4")), relay(client));
    relay.send([message()]).await;
    relay.until_health_issue("set compression.type=none").await;
    worker.until_degraded("set compression.type=none").await.unwrap();
    worker.abandon().await;
}

#[tokio::test]
async fn record_above_the_users_message_max_bytes_is_not_sent() {
    let (_mock, mut client) = cluster().await;
    let store = MemoryStore::default();
    let (worker, relay) = (worker_on(store.clone(), client.set("message.max.bytes", "50000")), relay(client));
    let ids = relay.send([message().payload(vec![0; PAYLOAD_BYTES])]).await;
    relay.until_error(ListKind::Dead, &ids[0], "the client's message.max.bytes").await;

    // The dead letter goes to the store, so that it does not block its partition.
    let is_settled = || {
        let summary = worker.worker().summary();
        Ok((summary.received, summary.in_flight) == (1, 0))
    };
    worker.until("the message to be settled", is_settled).await.unwrap();
    worker.stop().await.unwrap();
    assert_eq!(Operator::new(store).dead_letters(&Filter::default(), 2).await.unwrap().len(), 1);
}
