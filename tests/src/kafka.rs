//! A Kafka topic for one test, with helpers to produce messages and to read its consumer group's offsets.

use std::ops::Range;
use std::process::Child;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use einmal::{Clock, SystemClock};
use einmal_kafka::{KafkaConfig, KafkaConfigBuilder};
use einmal_services::{Service, address_or_skip};
use rdkafka::admin::{AdminClient, AdminOptions, AlterConfig, NewTopic, ResourceSpecifier, TopicReplication};
use rdkafka::client::{ClientContext, DefaultClientContext};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{Header, OwnedHeaders, OwnedMessage, ToBytes};
use rdkafka::producer::{BaseRecord, DeliveryResult, Producer, ProducerContext, ThreadedProducer};
use rdkafka::topic_partition_list::TopicPartitionListElem;
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use crate::kafka_diagnostics::{capture_log, log_group_events};
use crate::kill_test::wait_for_all;
use crate::log_broker::id_of;
pub use crate::running::{WAIT_TIMEOUT, until};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The environment variable that makes the members of test groups use the consumer protocol, if it is `consumer`.
pub const GROUP_PROTOCOL_VARIABLE: &str = "EINMAL_TEST_GROUP_PROTOCOL";

/// Returns whether [`GROUP_PROTOCOL_VARIABLE`] selects the consumer protocol.
#[must_use]
pub fn consumer_protocol_is_selected() -> bool {
    std::env::var(GROUP_PROTOCOL_VARIABLE).is_ok_and(|protocol| protocol == "consumer")
}

/// The broker's session timeout for a test group that uses the consumer protocol.
pub const CONSUMER_SESSION_TIMEOUT: Duration = Duration::from_secs(6);

/// Selects the consumer protocol, and removes the settings of the classic one.
pub fn set_consumer_protocol(client: &mut ClientConfig) {
    client.set("group.protocol", "consumer");
    client
        .remove("session.timeout.ms")
        .remove("heartbeat.interval.ms")
        .remove("partition.assignment.strategy");
}

/// A topic, and the consumer group of the same name that reads it.
#[allow(missing_debug_implementations, reason = "the client does not implement Debug")]
pub struct Topic {
    /// The bootstrap servers.
    pub brokers: String,
    /// The topic's unique name.
    pub name: String,
    /// The number of partitions that the topic was created with.
    pub partitions: usize,
    replicas: i32,
    observer: BaseConsumer,
    pub(crate) consumer_protocol: bool,
}

impl Topic {
    /// Creates a topic on the shared broker. Returns `None` if there is no broker, in which case the test is skipped.
    ///
    /// # Errors
    /// If the broker does not create the topic.
    pub async fn for_test(test: &str, partitions: usize, settings: &[(&str, &str)]) -> Result<Option<Self>> {
        match address_or_skip(Service::Kafka, test) {
            Some(brokers) => Ok(Some(Self::create(brokers, test, partitions, settings).await?)),
            None => Ok(None),
        }
    }

    /// Creates a topic on `brokers`, with a name that starts with `test`.
    ///
    /// # Errors
    /// If the broker does not create the topic.
    pub async fn create(
        brokers: String,
        test: &str,
        partitions: usize,
        settings: &[(&str, &str)],
    ) -> Result<Self> {
        Self::create_replicated(brokers, test, partitions, 1, settings).await
    }

    /// Creates a topic like [`Topic::create`], with the replication factor `replicas`.
    ///
    /// # Errors
    /// If the cluster does not create the topic.
    pub async fn create_replicated(
        brokers: String,
        test: &str,
        partitions: usize,
        replicas: i32,
        settings: &[(&str, &str)],
    ) -> Result<Self> {
        let name = format!("{test}-{:016x}", rand::random::<u64>());
        capture_log();
        let observer = client(&brokers).set("group.id", &name).set("enable.auto.commit", "false").create()?;
        let mut topic = Self { brokers, name, partitions, replicas, observer, consumer_protocol: false };
        topic.make(settings).await?;
        if consumer_protocol_is_selected() {
            topic.use_consumer_protocol().await?;
        }
        Ok(topic)
    }

    /// Makes later members use the consumer protocol (KIP-848), and gives the group short timeouts on the broker.
    ///
    /// # Errors
    /// If the broker refuses the settings.
    pub async fn use_consumer_protocol(&mut self) -> Result<()> {
        self.consumer_protocol = true;
        let session = CONSUMER_SESSION_TIMEOUT.as_millis().to_string();
        let settings = AlterConfig::new(ResourceSpecifier::Group(&self.name))
            .set("consumer.session.timeout.ms", &session)
            .set("consumer.assignment.interval.ms", "0")
            .set("consumer.heartbeat.interval.ms", "500");
        let results = self.admin()?.alter_configs([&settings], &options()).await?;
        ensure!(results.iter().all(Result::is_ok), "could not configure the group: {results:?}");
        Ok(())
    }

    /// Creates the topic on the broker. It retries while a topic of the same name is still being deleted.
    ///
    /// # Errors
    /// If the broker refuses for another reason.
    pub async fn make(&self, settings: &[(&str, &str)]) -> Result<()> {
        let admin = self.admin()?;
        loop {
            let count = i32::try_from(self.partitions)?;
            let mut new = NewTopic::new(&self.name, count, TopicReplication::Fixed(self.replicas));
            for (field, value) in settings {
                new = new.set(field, value);
            }
            match admin.create_topics([&new], &options()).await?.into_iter().next() {
                Some(Ok(_)) => return Ok(()),
                Some(Err((_, RDKafkaErrorCode::TopicAlreadyExists))) => {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                other => bail!("could not create the topic: {other:?}"),
            }
        }
    }

    /// Deletes the topic and creates an empty one with the same name.
    ///
    /// # Errors
    /// If the broker refuses.
    pub async fn recreate(&self) -> Result<()> {
        let admin = self.admin()?;
        admin.delete_topics(&[&self.name], &options()).await?;
        self.make(&[]).await?;
        // The broker learns of both changes after the controller has confirmed them. All topics are listed, because
        // a request for this one could create it.
        until("the partitions of the new topic", || {
            let metadata = admin.inner().fetch_metadata(None, WAIT_TIMEOUT)?;
            let topic = metadata.topics().iter().find(|topic| topic.name() == self.name);
            Ok(topic.is_some_and(|topic| topic.partitions().len() == self.partitions))
        })
        .await
    }

    /// Creates the dead-letter topic if it does not exist, and returns its name.
    ///
    /// # Errors
    /// If the broker does not create the topic.
    pub async fn dead_letters(&self) -> Result<String> {
        let name = format!("{}.dead-letter", self.name);
        let new = NewTopic::new(&name, 1, TopicReplication::Fixed(1));
        match self.admin()?.create_topics([&new], &options()).await?.into_iter().next() {
            Some(Ok(_) | Err((_, RDKafkaErrorCode::TopicAlreadyExists))) => Ok(name),
            other => bail!("could not create the dead-letter topic: {other:?}"),
        }
    }

    /// Returns all committed messages in partition 0 of `topic`.
    ///
    /// # Errors
    /// If the partition can't be read.
    pub fn read(&self, topic: &str) -> Result<Vec<OwnedMessage>> {
        let mut client = self.client();
        client.set("group.id", "nobody").set("enable.auto.commit", "false");
        client.set("enable.partition.eof", "true").set("isolation.level", "read_committed");
        let reader: BaseConsumer = client.create()?;
        let mut list = TopicPartitionList::new();
        list.add_partition_offset(topic, 0, Offset::Beginning)?;
        reader.assign(&list)?;
        let mut all = Vec::new();
        loop {
            match reader.poll(WAIT_TIMEOUT).context("timed out while reading the topic")? {
                Ok(message) => all.push(message.detach()),
                Err(KafkaError::PartitionEOF(_)) => return Ok(all),
                Err(error) => bail!("{error}"),
            }
        }
    }

    /// Creates an admin client.
    ///
    /// # Errors
    /// If the client can't be created.
    pub fn admin(&self) -> Result<AdminClient<DefaultClientContext>> {
        Ok(self.client().create()?)
    }

    /// Returns the settings for a client of this broker.
    #[must_use]
    pub fn client(&self) -> ClientConfig {
        client(&self.brokers)
    }

    /// Returns the client settings for a member of the consumer group.
    #[must_use]
    pub fn member(&self) -> ClientConfig {
        let mut client = self.client();
        client.set("group.id", &self.name);
        // Short heartbeats let the member notice rebalances quickly.
        client.set("heartbeat.interval.ms", "500");
        // Frequent refreshes let it notice new and deleted topics and partitions quickly.
        client.set("topic.metadata.refresh.interval.ms", "500");
        if self.consumer_protocol {
            set_consumer_protocol(&mut client);
            log_group_events(&mut client);
        }
        client
    }

    /// Returns the configuration of a consumer that subscribes to this topic.
    pub fn config(&self, mut client: ClientConfig) -> KafkaConfigBuilder {
        if self.consumer_protocol {
            set_consumer_protocol(&mut client);
        }
        KafkaConfig::builder(client).topics([&self.name]).drain(Duration::from_secs(3))
    }

    /// Produces a message for each number, round-robin over the partitions, and waits for all acknowledgements. See
    /// [`id_of`] for their IDs.
    ///
    /// # Errors
    /// If a message is not acknowledged.
    pub fn produce(&self, numbers: Range<usize>) -> Result<()> {
        self.produce_with(&self.client(), numbers, "")
    }

    /// Produces messages like [`Topic::produce`], with custom client settings, and with `suffix` appended to each
    /// payload.
    ///
    /// # Errors
    /// If a message is not acknowledged.
    pub fn produce_with(&self, client: &ClientConfig, numbers: Range<usize>, suffix: &str) -> Result<()> {
        let (producer, failures) = producer(client)?;
        for number in numbers {
            send(&producer, &self.name, i32::try_from(number % self.partitions)?, number, suffix)?;
        }
        producer.flush(WAIT_TIMEOUT)?;
        let failed = failures.load(Ordering::SeqCst);
        ensure!(failed == 0 && producer.in_flight_count() == 0, "{failed} messages were not delivered");
        Ok(())
    }

    /// Waits until the worker process `child` has committed offsets for `messages` messages.
    ///
    /// # Errors
    /// If the worker exits, or stops making progress.
    pub fn until_committed(&self, child: &mut Child, messages: usize) -> Result<()> {
        wait_for_all(child, "committed", messages, || Ok(self.committed()?.iter().sum()))
    }

    /// Returns the committed offset of each partition, or 0 for a partition without one.
    ///
    /// # Errors
    /// If the request fails.
    pub fn committed(&self) -> Result<Vec<usize>> {
        let mut list = TopicPartitionList::new();
        list.add_partition_range(&self.name, 0, i32::try_from(self.partitions)? - 1);
        let started = SystemClock.monotonic();
        let list = loop {
            match self.observer.committed_offsets(list.clone(), REQUEST_TIMEOUT) {
                // A broker that has just started has no coordinator for the group yet.
                Err(error)
                    if is_not_coordinator(&error) && SystemClock.monotonic() - started < REQUEST_TIMEOUT =>
                {
                    std::thread::sleep(Duration::from_millis(20));
                }
                other => break other?,
            }
        };
        let offset = |element: TopicPartitionListElem<'_>| match element.offset() {
            Offset::Offset(offset) => usize::try_from(offset).unwrap_or_default(),
            _ => 0,
        };
        Ok(list.elements().into_iter().map(offset).collect())
    }

    /// Returns the low and high watermarks of a partition.
    ///
    /// # Errors
    /// If the request fails.
    pub fn bounds(&self, partition: i32) -> Result<(usize, usize)> {
        let (low, high) = self.observer.fetch_watermarks(&self.name, partition, REQUEST_TIMEOUT)?;
        Ok((usize::try_from(low)?, usize::try_from(high)?))
    }
}

fn is_not_coordinator(error: &KafkaError) -> bool {
    error.rdkafka_error_code() == Some(RDKafkaErrorCode::NotCoordinator)
}

/// Returns the timeouts for admin requests.
#[must_use]
pub fn options() -> AdminOptions {
    AdminOptions::new().request_timeout(Some(REQUEST_TIMEOUT)).operation_timeout(Some(REQUEST_TIMEOUT))
}

fn client(brokers: &str) -> ClientConfig {
    let mut client = ClientConfig::new();
    client.set("bootstrap.servers", brokers).set("message.max.bytes", "1500000");
    client
}

/// Creates a producer that preserves the order within each partition, and returns it with its count of failed
/// deliveries.
fn producer(client: &ClientConfig) -> Result<(ThreadedProducer<FailureCounter>, Arc<AtomicUsize>)> {
    let failures = FailureCounter::default();
    let count = Arc::clone(&failures.0);
    let mut client = client.clone();
    // Otherwise a retried batch, which is common on a new topic, could arrive after the next batch.
    client.set("enable.idempotence", "true");
    Ok((client.create_with_context(failures)?, count))
}

/// Counts failed deliveries.
#[derive(Default)]
struct FailureCounter(Arc<AtomicUsize>);

impl ClientContext for FailureCounter {}

impl ProducerContext for FailureCounter {
    type DeliveryOpaque = ();

    fn delivery(&self, result: &DeliveryResult<'_>, (): ()) {
        if let Err((error, _)) = result {
            eprintln!("a message was not delivered: {error}");
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }
}

/// A record whose fields the test chooses, unlike the numbered messages of [`Topic::produce`].
#[derive(Clone, Debug, Default)]
pub struct CustomRecord<'a> {
    /// The partition.
    pub partition: i32,
    /// The value of the `message-id` header, if there is one.
    pub id: Option<&'a str>,
    /// The record key.
    pub key: Option<&'a [u8]>,
    /// The payload.
    pub payload: Option<&'a [u8]>,
    /// Additional headers.
    pub headers: Vec<(&'a str, Option<&'a [u8]>)>,
}

impl Topic {
    /// Produces `count` messages of `bytes` bytes each to one partition. They have no ID, key or headers.
    ///
    /// # Errors
    /// If a message is not acknowledged.
    pub fn fill(&self, partition: i32, count: usize, bytes: usize) -> Result<()> {
        let (producer, failures) = producer(&self.client())?;
        let payload = vec![b'x'; bytes];
        for _ in 0..count {
            push(&producer, BaseRecord::<[u8], [u8]>::to(&self.name).partition(partition).payload(&payload))?;
        }
        producer.flush(WAIT_TIMEOUT)?;
        let failed = failures.load(Ordering::SeqCst);
        ensure!(failed == 0 && producer.in_flight_count() == 0, "{failed} messages were not delivered");
        Ok(())
    }

    /// Produces `messages` in order, and waits for all acknowledgements.
    ///
    /// # Errors
    /// If a message is not acknowledged.
    pub fn send(&self, messages: &[CustomRecord<'_>]) -> Result<()> {
        let (producer, failures) = producer(&self.client())?;
        for message in messages {
            let mut headers = OwnedHeaders::new();
            if let Some(id) = message.id {
                headers = headers.insert(Header { key: "message-id", value: Some(id) });
            }
            for (key, value) in &message.headers {
                headers = headers.insert(Header { key, value: *value });
            }
            let mut record = BaseRecord::<[u8], [u8]>::to(&self.name).partition(message.partition);
            record.key = message.key;
            record.payload = message.payload;
            push(&producer, record.headers(headers))?;
        }
        producer.flush(WAIT_TIMEOUT)?;
        ensure!(failures.load(Ordering::SeqCst) == 0, "some messages were not delivered");
        Ok(())
    }
}

/// Enqueues the message with this number on `producer`, without waiting for its acknowledgement.
///
/// # Errors
/// If the producer rejects the message.
pub fn send<C: ProducerContext<DeliveryOpaque = ()>>(
    producer: &ThreadedProducer<C>,
    topic: &str,
    partition: i32,
    number: usize,
    suffix: &str,
) -> Result<()> {
    let (id, text) = (id_of(number), number.to_string());
    let headers = OwnedHeaders::new()
        .insert(Header { key: "message-id", value: Some(&id) })
        .insert(Header { key: "number", value: Some(&text) });
    let payload = format!("payload of {id}{suffix}");
    push(producer, BaseRecord::to(topic).partition(partition).key(&id).payload(&payload).headers(headers))
}

/// Enqueues a record, and blocks while the producer's queue is full.
pub(crate) fn push<C, K, P>(producer: &ThreadedProducer<C>, mut record: BaseRecord<'_, K, P>) -> Result<()>
where
    C: ProducerContext<DeliveryOpaque = ()>,
    K: ToBytes + ?Sized,
    P: ToBytes + ?Sized,
{
    while let Err((error, returned)) = producer.send(record) {
        let full = error.rdkafka_error_code() == Some(RDKafkaErrorCode::QueueFull);
        ensure!(full, "the producer rejected a message: {error}");
        record = returned;
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}
