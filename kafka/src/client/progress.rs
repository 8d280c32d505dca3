//! Reads the committed offsets of the group that a rebuild replaces, and whether it has members.

use async_trait::async_trait;
use einmal::__private::{Log, LogBounds, LogProgress, shell_word};
use einmal::Position;
use rdkafka::consumer::{CommitMode, Consumer};
use rdkafka::error::{KafkaError as ClientError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::{Offset, TopicPartitionList};

use crate::client::auxiliary::{self, AuxiliaryConsumer};
use crate::client::context::code;
use crate::client::health::topics::matches;
use crate::client::topic_checks::REQUEST_TIMEOUT;
use crate::config::KafkaConfig;

/// The longest string in Kafka's protocol. Brokers accept 4,096 bytes of commit metadata by default.
const OVERSIZED_METADATA_BYTES: usize = 32_767;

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

    fn is_surveyed(&self) -> bool {
        true
    }

    fn describe_reset(&self, positions: &[Position]) -> String {
        let line = |at: &Position| Some(format!("{},{},{}", at.source(), at.partition()?, at.offset()?));
        let brokers = self.0.client.get("bootstrap.servers").unwrap_or("BROKERS");
        format!(
            "To move the group's offsets to the store's position, stop all its consumers, and run `printf '%s\\n' {} \
             > offsets.csv && kafka-consumer-groups.sh --bootstrap-server {} --group {} --reset-offsets --from-file \
             offsets.csv --execute`",
            Vec::from_iter(positions.iter().filter_map(line)).join(" "),
            shell_word(brokers),
            shell_word(self.0.group())
        )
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
        let log = Self(self.0.with_fetched_credentials().await?);
        let group = group.to_owned();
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
        let metadata = consumer.fetch_metadata(None, REQUEST_TIMEOUT)?;
        let mut list = TopicPartitionList::new();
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
        let mut list = self.partitions(consumer)?;
        let mut bounds = LogBounds::new();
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
        let committed = consumer.committed_offsets(list, REQUEST_TIMEOUT)?;
        let mut positions = Vec::new();
        for element in committed.elements() {
            element.error()?;
            if let Offset::Offset(offset) = element.offset() {
                positions.push(Position::in_log(element.topic(), element.partition(), offset));
            }
        }
        let mut is_running = false;
        for described in consumer.fetch_group_list(Some(group), REQUEST_TIMEOUT)?.groups() {
            is_running |= match described.state() {
                "Empty" => false,
                // This request describes every group with the consumer protocol as dead.
                "Dead" => has_members(consumer, group, &committed)?,
                _ => true,
            };
        }
        Ok(LogProgress { positions, is_running })
    }
}

/// Finds out whether a group with the consumer protocol has members, for which rdkafka has no request.
///
/// The coordinator refuses an outsider's commit unless the group is empty, and only then checks its metadata. So this
/// repeats a committed offset with oversized metadata, which changes nothing, and looks at the error.
fn has_members(
    consumer: &AuxiliaryConsumer,
    group: &str,
    committed: &TopicPartitionList,
) -> KafkaResult<bool> {
    let elements = committed.elements();
    let Some(current) = elements.iter().find(|element| matches!(element.offset(), Offset::Offset(_))) else {
        return Ok(false);
    };
    let mut list = TopicPartitionList::new();
    let mut repeated = list.add_partition(current.topic(), current.partition());
    repeated.set_offset(current.offset())?;
    repeated.set_metadata(" ".repeat(OVERSIZED_METADATA_BYTES));
    let Err(error) = consumer.commit(&list, CommitMode::Sync) else {
        // This broker has no limit, so restore the metadata.
        return consumer.commit(committed, CommitMode::Sync).map(|()| false);
    };
    match code(&error) {
        Code::UnknownMemberId => Ok(true),
        Code::OffsetMetadataTooLarge => Ok(false),
        // A rebuild requires only the DESCRIBE ACL.
        Code::GroupAuthorizationFailed => {
            tracing::warn!(
                group,
                "the broker can't confirm that the previous group has stopped, so the rebuild relies on the store and \
                 on the group's offsets: grant this service a READ ACL on that group"
            );
            Ok(false)
        }
        _ => Err(error),
    }
}
