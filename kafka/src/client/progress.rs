//! Reads the committed offsets of the group that a rebuild replaces.

use async_trait::async_trait;
use einmal::Position;
use einmal::worker::{Log, LogProgress};
use rdkafka::consumer::Consumer;
use rdkafka::error::{KafkaError as ClientError, KafkaResult};
use rdkafka::{Offset, TopicPartitionList};

use crate::client::auxiliary::{self, AuxiliaryConsumer};
use crate::client::health::topics::matches;
use crate::client::topic_checks::REQUEST_TIMEOUT;
use crate::config::KafkaConfig;

#[derive(Debug)]
pub(crate) struct KafkaLog(pub(crate) KafkaConfig);

#[async_trait]
impl Log for KafkaLog {
    fn consumer(&self) -> &str {
        self.0.group()
    }

    fn scope_of(&self, group: &str) -> String {
        group.to_owned()
    }

    fn reads(&self, topic: &str) -> bool {
        self.0.topics().iter().any(|subscribed| matches(subscribed, std::iter::once(topic)))
    }

    async fn progress(&self, group: &str) -> Result<LogProgress, String> {
        let (log, group) = (Self(self.0.with_fetched_credentials().await?), group.to_owned());
        let reading = tokio::task::spawn_blocking(move || {
            let mut client = log.0.probe_settings();
            client.set("group.id", &group).set("enable.auto.commit", "false");
            let consumer =
                auxiliary::consumer(client, log.0.tokens.clone()).map_err(|error| error.to_string())?;
            log.read(&consumer, &group).map_err(|error| {
                auxiliary::take_last_error(&consumer).map_or_else(|| error.to_string(), |(_, cause)| cause)
            })
        });
        reading.await.map_err(|error| error.to_string())?
    }
}

impl KafkaLog {
    /// This blocks.
    fn read(&self, consumer: &AuxiliaryConsumer, group: &str) -> KafkaResult<LogProgress> {
        let (metadata, mut list) =
            (consumer.fetch_metadata(None, REQUEST_TIMEOUT)?, TopicPartitionList::new());
        for topic in metadata.topics().iter().filter(|topic| self.reads(topic.name())) {
            // A topic without offsets would count as unread.
            if let Some(error) = topic.error() {
                return Err(ClientError::MetadataFetch(error.into()));
            }
            for partition in topic.partitions() {
                list.add_partition(topic.name(), partition.id());
            }
        }
        if list.count() == 0 {
            return Ok(LogProgress::default());
        }
        // This request does not describe a group that uses the consumer protocol, so the worker also asks its store.
        let is_running = consumer.fetch_group_list(Some(group), REQUEST_TIMEOUT).is_ok_and(|list| {
            list.groups()
                .iter()
                .any(|group| group.state() == "Stable" || group.state().ends_with("Rebalance"))
        });
        let mut positions = Vec::new();
        for element in consumer.committed_offsets(list, REQUEST_TIMEOUT)?.elements() {
            element.error()?;
            if let Offset::Offset(offset) = element.offset() {
                positions.push(Position::in_log(element.topic(), element.partition(), offset));
            }
        }
        Ok(LogProgress { positions, is_running })
    }
}
