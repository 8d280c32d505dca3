//! Creates, fills and deletes the Kafka topic of a benchmark, and provides the client settings.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::{ClientContext, DefaultClientContext};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseRecord, DeliveryResult, Producer, ProducerContext, ThreadedProducer};
use tokio::runtime::Runtime;

use crate::tracker::{ID_HEADER, message_id_for};

/// The timeout for requests to the broker.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(120);

/// The contents of a topic.
#[derive(Debug)]
pub struct TopicSpec<'a> {
    /// The number of messages, including duplicates.
    pub messages: u64,
    /// The number of partitions.
    pub partitions: i32,
    /// The producer's `compression.type`.
    pub compression: &'a str,
}

/// A message to produce.
#[derive(Debug)]
pub struct Record {
    /// The value of the ID header.
    pub id: Option<String>,
    /// The record key.
    pub key: Option<String>,
    /// This number, modulo the number of partitions, is its partition.
    pub shard: u64,
    /// The payload.
    pub payload: Vec<u8>,
}

impl Record {
    /// Returns a message of `size` random bytes, with an ID header and without a key.
    #[must_use]
    pub fn numbered(number: u64, size: usize) -> Self {
        Self { id: Some(message_id_for(number)), key: None, shard: number, payload: payload(number, size) }
    }
}

/// Returns the settings that all clients share.
#[must_use]
pub fn client_config(brokers: &str) -> ClientConfig {
    let mut client = ClientConfig::new();
    client.set("bootstrap.servers", brokers);
    client
}

/// Returns the settings for the only member of a new consumer group.
#[must_use]
pub fn consumer_config(brokers: &str, topic: &str) -> ClientConfig {
    let mut config = client_config(brokers);
    config
        .set("group.id", format!("{topic}-{:016x}", rand::random::<u64>()))
        .set("auto.offset.reset", "earliest");
    // Use the fetch settings of Einmal's Kafka adapter. With librdkafka's defaults, a consumer without Einmal would
    // mostly wait for its fetch backoff.
    config.set("check.crcs", "true").set("fetch.queue.backoff.ms", "10");
    config.set("queued.min.messages", "1000").set("queued.max.messages.kbytes", "16384");
    config
}

/// Creates and fills a topic, and returns its name.
///
/// # Errors
/// Fails if the broker does not create the topic or does not store every message.
pub fn create_topic(spec: &TopicSpec<'_>, brokers: &str, record: impl Fn(u64) -> Record) -> Result<String> {
    ensure!(
        spec.messages > 0 && spec.partitions > 0,
        "the topic needs at least one message and one partition"
    );
    let topic = format!("einmal-bench-{:016x}", rand::random::<u64>());
    Runtime::new()?.block_on(async {
        let new = NewTopic::new(&topic, spec.partitions, TopicReplication::Fixed(1));
        match admin(brokers)?.create_topics([&new], &options()).await?.into_iter().next() {
            Some(Ok(_)) => Ok(()),
            other => bail!("the topic was not created: {other:?}"),
        }
    })?;
    fill(spec, brokers, &topic, record)?;
    let reader: BaseConsumer = client_config(brokers).create()?;
    let mut sum = 0;
    for partition in 0..spec.partitions {
        let (low, high) = reader.fetch_watermarks(&topic, partition, REQUEST_TIMEOUT)?;
        sum += high - low;
    }
    ensure!(u64::try_from(sum)? == spec.messages, "the topic has {sum} messages, not {}", spec.messages);
    eprintln!("produced {} messages into {topic}", spec.messages);
    Ok(topic)
}

/// Deletes a topic to free its disk space.
///
/// # Errors
/// Fails if the broker does not respond.
pub fn delete_topic(brokers: &str, topic: &str) -> Result<()> {
    Runtime::new()?.block_on(async { admin(brokers)?.delete_topics(&[topic], &options()).await })?;
    Ok(())
}

fn admin(brokers: &str) -> rdkafka::error::KafkaResult<AdminClient<DefaultClientContext>> {
    client_config(brokers).create()
}

fn options() -> AdminOptions {
    AdminOptions::new().request_timeout(Some(REQUEST_TIMEOUT)).operation_timeout(Some(REQUEST_TIMEOUT))
}

fn fill(spec: &TopicSpec<'_>, brokers: &str, topic: &str, record: impl Fn(u64) -> Record) -> Result<()> {
    let context = FailureCounter::default();
    let failed = Arc::clone(&context.0);
    let mut client = client_config(brokers);
    client.set("compression.type", spec.compression).set("linger.ms", "20");
    // The producer's own retries must not create duplicates.
    client.set("enable.idempotence", "true");
    let producer: ThreadedProducer<FailureCounter> = client.create_with_context(context)?;
    for Record { id, key, shard, payload } in (0..spec.messages).map(record) {
        let partition = i32::try_from(shard % u64::try_from(spec.partitions)?)?;
        let mut record = BaseRecord::to(topic).partition(partition).payload(&payload);
        record.headers = id.map(|id| OwnedHeaders::new().insert(Header { key: ID_HEADER, value: Some(&id) }));
        record.key = key.as_ref();
        while let Err((error, returned)) = producer.send(record) {
            let full = error.rdkafka_error_code() == Some(RDKafkaErrorCode::QueueFull);
            ensure!(full, "the producer refused a message: {error}");
            record = returned;
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    producer.flush(FLUSH_TIMEOUT)?;
    let failed = failed.load(Ordering::SeqCst);
    ensure!(failed == 0, "{failed} messages were not delivered to the broker");
    Ok(())
}

/// Returns an incompressible payload that differs for each message, using Knuth's linear congruential generator.
fn payload(number: u64, size: usize) -> Vec<u8> {
    let mut state = number;
    let next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        state.to_be_bytes()
    };
    std::iter::repeat_with(next).flat_map(|[a, b, c, d, ..]| [a, b, c, d]).take(size).collect()
}

/// Counts the messages that could not be delivered to the broker.
#[derive(Default)]
struct FailureCounter(Arc<AtomicU64>);

impl ClientContext for FailureCounter {}

impl ProducerContext for FailureCounter {
    type DeliveryOpaque = ();

    fn delivery(&self, result: &DeliveryResult<'_>, (): ()) {
        if result.is_err() {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }
}
