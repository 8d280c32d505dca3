//! Reads the committed offsets of the group that a rebuild replaces.

use async_trait::async_trait;
use einmal::Position;
use einmal::worker::{Log, LogBounds, LogProgress};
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
        self.query(group, Self::read_progress).await
    }

    async fn bounds(&self) -> Result<LogBounds, String> {
        self.query(self.consumer(), |log, consumer, _| log.read_bounds(consumer)).await
    }
}

impl KafkaLog {
    /// Runs `read`, which blocks, with a client that does not join `group`.
    async fn query<T: Send + 'static>(
        &self,
        group: &str,
        read: fn(&Self, &AuxiliaryConsumer, &str) -> KafkaResult<T>,
    ) -> Result<T, String> {
        let (log, group) = (Self(self.0.with_fetched_credentials().await?), group.to_owned());
        let reading = tokio::task::spawn_blocking(move || {
            let mut client = log.0.probe_settings();
            client.set("group.id", &group).set("enable.auto.commit", "false");
            let consumer =
                auxiliary::consumer(client, log.0.tokens.clone()).map_err(|error| error.to_string())?;
            read(&log, &consumer, &group).map_err(|error| {
                auxiliary::take_last_error(&consumer).map_or_else(|| error.to_string(), |(_, cause)| cause)
            })
        });
        reading.await.map_err(|error| error.to_string())?
    }

    fn partitions(&self, consumer: &AuxiliaryConsumer) -> KafkaResult<TopicPartitionList> {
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
        Ok(list)
    }

    fn read_bounds(&self, consumer: &AuxiliaryConsumer) -> KafkaResult<LogBounds> {
        let (mut list, mut bounds) = (self.partitions(consumer)?, LogBounds::new());
        for side in [Offset::Beginning, Offset::End] {
            list.set_all_offsets(side)?;
            for element in consumer.offsets_for_times(list.clone(), REQUEST_TIMEOUT)?.elements() {
                element.error()?;
                if let Offset::Offset(offset) = element.offset() {
                    let partition = (element.topic().to_owned(), element.partition());
                    bounds.entry(partition).or_insert(offset..offset).end = offset;
                }
            }
        }
        Ok(bounds)
    }

    fn read_progress(&self, consumer: &AuxiliaryConsumer, group: &str) -> KafkaResult<LogProgress> {
        let list = self.partitions(consumer)?;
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
