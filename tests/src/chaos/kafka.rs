//! Kafka as the broker of a chaos run.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use rdkafka::Message;
use rdkafka::message::Headers;
use rdkafka::producer::{DefaultProducerContext, Producer as _, ThreadedProducer};
use rustix::process::Signal;

use super::broker::Broker;
use super::ledger::Ledger;
use super::producer::Producer;
use crate::kafka::{GROUP_PROTOCOL_VARIABLE, Topic, WAIT_TIMEOUT, send};
use crate::kafka_broker::DedicatedBroker;
use einmal_services::proxy::Proxy;

/// The number of partitions of the topic.
pub const PARTITIONS: usize = 6;

/// A dedicated broker with one topic.
#[allow(missing_debug_implementations, reason = "the client does not implement Debug")]
pub struct Kafka {
    broker: DedicatedBroker,
    topic: Topic,
}

impl Kafka {
    /// Starts the broker and creates the topic. Returns `None` if Kafka is not installed.
    ///
    /// # Errors
    /// If the broker does not start.
    pub async fn start() -> Result<Option<Self>> {
        let Some(broker) = DedicatedBroker::start().await? else { return Ok(None) };
        let topic = Topic::create(broker.proxy.address().to_string(), "chaos", PARTITIONS, &[]).await?;
        topic.dead_letters().await?;
        Ok(Some(Self { broker, topic }))
    }

    /// Makes the worker use the consumer group protocol (KIP-848).
    ///
    /// # Errors
    /// If the broker refuses the group's settings.
    pub async fn with_consumer_protocol(mut self) -> Result<Self> {
        self.topic.use_consumer_protocol().await?;
        Ok(self)
    }
}

pub(super) fn produce(topic: &Topic, per_second: usize) -> Result<Producer> {
    let mut client = topic.client();
    // Write each message once and in order, however long the broker is unavailable, so that an offset identifies a
    // message's number.
    client.set("enable.idempotence", "true").set("message.timeout.ms", "0");
    client.set("socket.timeout.ms", "3000").set("reconnect.backoff.max.ms", "1000");
    let producer: ThreadedProducer<DefaultProducerContext> = client.create()?;
    let name = topic.name.clone();
    Ok(Producer::start(move |pace| {
        while let Some(numbers) = pace.next(per_second, Duration::from_millis(20)) {
            for number in numbers {
                send(&producer, &name, i32::try_from(number % PARTITIONS)?, number, "")?;
            }
        }
        producer.flush(WAIT_TIMEOUT).context("could not flush the producer")?;
        ensure!(producer.in_flight_count() == 0, "the producer still has messages in flight");
        Ok(())
    }))
}

#[async_trait]
impl Broker for Kafka {
    fn source(&self) -> String {
        format!("{}/{}", self.topic.brokers, self.topic.name)
    }

    fn worker_variable(&self) -> Option<(&'static str, &'static str)> {
        self.topic.consumer_protocol.then_some((GROUP_PROTOCOL_VARIABLE, "consumer"))
    }

    fn describe(&self) -> String {
        self.topic.describe_group()
    }

    fn produce(&self, per_second: usize) -> Result<Producer> {
        produce(&self.topic, per_second)
    }

    fn proxy(&self) -> &Proxy {
        &self.broker.proxy
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        self.broker.signal(signal)
    }

    fn wait(&mut self) -> Result<()> {
        self.broker.wait()
    }

    async fn run(&mut self) -> Result<()> {
        self.broker.run().await
    }

    async fn check(&self, ledger: &mut Ledger) -> Result<()> {
        // Read the offsets before the logs. In the other order, a commit could cover messages that were settled after
        // the logs were read.
        let committed = self.topic.committed();
        ledger.read()?;
        if let Ok(committed) = committed {
            ledger.check_commits(&committed);
        }
        Ok(())
    }

    async fn done(&self, _: usize, _: &Ledger) -> usize {
        self.topic.committed().map_or(0, |all| all.iter().sum())
    }

    async fn dead_letters(&self) -> Result<Vec<(String, String)>> {
        let arrived = self.topic.read(&format!("{}.dead-letter", self.topic.name))?;
        let ids = arrived.iter().map(|dead_letter| {
            let header = |name| {
                let mut headers = dead_letter.headers().into_iter().flat_map(Headers::iter);
                let value = headers.find(|header| header.key == name)?.value?;
                Some(String::from_utf8_lossy(value).into_owned())
            };
            let id = header("einmal-id").context("a dead letter has no message ID")?;
            Ok((id, header("einmal-letter-id").context("a dead letter has no dead-letter ID")?))
        });
        ids.collect()
    }
}
