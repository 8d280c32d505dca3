//! Kafka as the broker of the service.

use anyhow::{Context, Result};
use async_trait::async_trait;
use einmal_services::proxy::{Action, Direction, Hook, Proxy};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::message::Headers;
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::{Message, Offset, TopicPartitionList};

use super::broker::{Broker, Receipt};
use super::payment::Payment;
use crate::chaos::kafka::PARTITIONS;
use crate::kafka::{Topic, WAIT_TIMEOUT, until};
use crate::kafka_broker::DedicatedBroker;

pub(super) struct Kafka {
    producer: FutureProducer,
    reader: BaseConsumer,
    receipts_read: usize,
    payments: Topic,
    receipts: Topic,
    // The broker is dropped after its clients.
    broker: DedicatedBroker,
}

impl Kafka {
    /// Starts the broker, and creates the topics. Returns `None` if Kafka is not installed.
    pub(super) async fn start() -> Result<Option<Self>> {
        let Some(broker) = DedicatedBroker::start().await? else { return Ok(None) };
        let address = broker.proxy.address().to_string();
        let payments = Topic::create(address.clone(), "payments", PARTITIONS, &[]).await?;
        let receipts = Topic::create(address, "receipts", PARTITIONS, &[]).await?;
        // The broker learns of a topic after the controller has confirmed it.
        until("the topics' leaders", || Ok(size(&payments).is_ok() && size(&receipts).is_ok())).await?;

        let producer = payments.client().set("enable.idempotence", "true").create()?;
        let reader: BaseConsumer =
            receipts.client().set("group.id", "nobody").set("enable.auto.commit", "false").create()?;
        let mut partitions = TopicPartitionList::new();
        partitions.add_partition_range(&receipts.name, 0, i32::try_from(PARTITIONS)? - 1);
        partitions.set_all_offsets(Offset::Beginning)?;
        reader.assign(&partitions)?;
        Ok(Some(Self { producer, reader, receipts_read: 0, payments, receipts, broker }))
    }
}

/// Returns the number of records in all partitions of the topic.
fn size(topic: &Topic) -> Result<usize> {
    (0..i32::try_from(topic.partitions)?).map(|partition| Ok(topic.bounds(partition)?.1)).sum()
}

#[async_trait(?Send)]
impl Broker for Kafka {
    fn names(&self) -> [&str; 2] {
        [&self.payments.name, &self.receipts.name]
    }

    async fn link(&self) -> Result<Proxy> {
        let advertised = self.broker.proxy.address();
        let new_hook = move |link: std::net::SocketAddr| AdvertiseLink {
            broker: encode_address(advertised.port()),
            link: encode_address(link.port()),
        };
        Ok(Proxy::start_with_hook(advertised.to_string(), new_hook).await?)
    }

    fn variable(&self, link: &Proxy, _others: &[u16]) -> (&'static str, String) {
        ("KAFKA_BROKERS", link.address().to_string())
    }

    async fn publish(&self, payments: &[Payment]) -> Result<()> {
        let mut deliveries = Vec::new();
        for payment in payments {
            let key = payment.account.to_string();
            let payload = serde_json::to_vec(payment)?;
            let record = FutureRecord::to(&self.payments.name).key(&key).payload(&payload);
            deliveries.push(self.producer.send_result(record).map_err(|(error, _)| error)?);
        }
        for delivery in deliveries {
            delivery.await?.map_err(|(error, _)| error)?;
        }
        Ok(())
    }

    async fn new_receipts(&mut self) -> Result<Vec<Receipt>> {
        let size = size(&self.receipts)?;
        let mut receipts = Vec::new();
        while self.receipts_read < size {
            let record = self.reader.poll(WAIT_TIMEOUT).context("timed out while reading the receipts")??;
            let mut headers = record.headers().into_iter().flat_map(Headers::iter);
            let id = headers.find(|header| header.key == "message-id").and_then(|header| header.value);
            receipts.push(Receipt {
                message_id: String::from_utf8(id.context("a receipt has no ID")?.to_vec())?,
                booking: serde_json::from_slice(record.payload().unwrap_or_default())?,
            });
            self.receipts_read += 1;
        }
        Ok(receipts)
    }

    async fn unsettled(&self) -> Result<usize> {
        Ok(size(&self.payments)?.abs_diff(self.payments.committed()?.iter().sum()))
    }

    /// By default, a Kafka consumer keeps its dead letters only in the store.
    async fn dead_letters(&self) -> Result<usize> {
        Ok(0)
    }
}

/// Replaces the broker's address with the link's in every response. The client would otherwise use the link only to
/// bootstrap.
struct AdvertiseLink {
    broker: Vec<u8>,
    link: Vec<u8>,
}

/// Returns a loopback address as the protocol encodes it. No JSON payload contains these bytes.
fn encode_address(port: u16) -> Vec<u8> {
    [b"127.0.0.1".as_slice(), &i32::from(port).to_be_bytes()].concat()
}

impl Hook for AdvertiseLink {
    fn frame_len(&self, _: Direction, buffer: &[u8]) -> Option<usize> {
        Some(4 + usize::try_from(u32::from_be_bytes(*buffer.first_chunk()?)).ok()?)
    }

    async fn on_frame(&self, direction: Direction, frame: &mut Vec<u8>) -> Action {
        if direction == Direction::ToClient {
            for start in 0..frame.len() {
                let bytes = frame.get_mut(start..start + self.broker.len());
                if let Some(address) = bytes.filter(|bytes| **bytes == *self.broker) {
                    address.copy_from_slice(&self.link);
                }
            }
        }
        Action::Forward
    }
}
