//! A filled Kafka topic. Both sides keep the order of its six partitions, so the hand-written side has six tasks.

use anyhow::Result;
use einmal_app::types::KafkaTopics;
use einmal_app::{Consumer, Kafka};
use einmal_bench::kafka::{Record, TopicSpec, consumer_config, create_topic, delete_topic};
use einmal_services::Service;
use futures_util::StreamExt;
use rdkafka::Message as _;
use rdkafka::consumer::{Consumer as _, StreamConsumer};
use rdkafka::message::OwnedMessage;
use tokio::task::block_in_place;

use crate::hand_written::{self, Inbox};
use crate::input::{Message, Payment};
use crate::run::{Run, Side, address, unique_name};
use crate::{NAME, with_einmal};

pub(super) const PARTITIONS: i32 = 6;

pub(super) async fn measure(run: &Run<'_>) -> Result<f64> {
    let topic = Topic::create(&run.messages, PARTITIONS)?;
    match run.side {
        Side::Einmal => run.measure(with_einmal::consume(run, topic.subscription())).await,
        Side::HandWritten => run.measure(topic.consume_by_hand(&run.pool)).await,
    }
}

/// A topic that is deleted on drop.
pub(super) struct Topic {
    pub(super) brokers: String,
    pub(super) name: String,
}

impl Topic {
    pub(super) fn create(messages: &[Message], partitions: i32) -> Result<Self> {
        let brokers = address(Service::Kafka)?;
        let spec = TopicSpec { messages: messages.len() as u64, partitions, compression: "none" };
        #[allow(
            clippy::indexing_slicing,
            clippy::cast_possible_truncation,
            reason = "it is below the length"
        )]
        let record = |position: u64| {
            let Message { payment, payload } = &messages[position as usize];
            let key = Some(payment.account.to_string());
            Record { id: None, key, shard: payment.account.into(), payload: payload.to_vec() }
        };
        let name = block_in_place(|| create_topic(&spec, &brokers, record))?;
        Ok(Self { brokers, name })
    }

    /// Returns Einmal's consumer, in a new group.
    pub(super) fn subscription(&self) -> Consumer<KafkaTopics> {
        Kafka::new(&self.brokers).subscribe(&self.name, &unique_name()).scope(NAME)
    }

    /// Returns a client in a new group, which commits only the offsets that it is given.
    pub(super) fn client(&self) -> Result<StreamConsumer> {
        let mut config = consumer_config(&self.brokers, &self.name);
        let client: StreamConsumer = config.set("enable.auto.offset.store", "false").create()?;
        client.subscribe(&[&self.name])?;
        Ok(client)
    }

    pub(super) async fn consume_by_hand(&self, inbox: &impl Inbox) -> Result<()> {
        let client = self.client()?;
        let messages = client.stream().map(|message| anyhow::Ok(message?.detach()));
        let ack = async |message: OwnedMessage| store_offset(&client, &message);
        hand_written::consume(inbox, PARTITIONS.unsigned_abs(), messages, parse, ack).await
    }
}

impl Drop for Topic {
    fn drop(&mut self) {
        if let Err(error) = block_in_place(|| delete_topic(&self.brokers, &self.name)) {
            eprintln!("{} was not deleted: {error}", self.name);
        }
    }
}

pub(super) fn parse(message: &OwnedMessage) -> Result<Payment> {
    Payment::parse(message.payload().unwrap_or_default())
}

pub(super) fn store_offset(client: &StreamConsumer, message: &OwnedMessage) -> Result<()> {
    Ok(client.store_offset(message.topic(), message.partition(), message.offset())?)
}
