//! Reads a topic from its beginning to its current end, to collect dead letters. It joins no group and commits
//! nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use einmal::Delivery;
use rdkafka::consumer::Consumer;
use rdkafka::error::{KafkaError as ClientError, RDKafkaErrorCode as Code};
use rdkafka::{Message, Offset, TopicPartitionList};
use tokio::sync::mpsc::Sender;

use crate::client::auxiliary::{self, AuxiliaryConsumer};
use crate::client::context::code;
use crate::client::state::now;
use crate::collect::CollectError;
use crate::config::KafkaConfig;
use crate::message::detach;

/// The timeout of metadata and watermark requests.
const METADATA_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the scan waits for the next message before it fails.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_TIMEOUT: Duration = Duration::from_millis(100);
/// A batch ends at `BATCH_MESSAGES` messages, or with the message that reaches `BATCH_BYTES`.
const BATCH_MESSAGES: usize = 512;
const BATCH_BYTES: usize = 8 << 20;

struct Scan {
    consumer: AuxiliaryConsumer,
    topic: Arc<str>,
}

/// Sends all messages of `topic` to `batches`. Blocks until that is done or the receiver is dropped.
pub(crate) fn run(
    config: KafkaConfig,
    topic: Arc<str>,
    batches: &Sender<Vec<Delivery>>,
) -> Result<(), CollectError> {
    let KafkaConfig { mut client, tokens, .. } = config;
    // A log can end in transaction markers or compacted gaps, so only the client can detect its end.
    client.set("enable.partition.eof", "true").set("auto.offset.reset", "earliest");
    client.remove("group.instance.id");
    let scan = Scan { consumer: auxiliary::consumer(client, tokens)?, topic };
    scan.read(scan.assign()?, batches)
}

impl Scan {
    /// Assigns the non-empty partitions, and returns their end offsets.
    fn assign(&self) -> Result<BTreeMap<i32, i64>, CollectError> {
        let topic = &*self.topic;
        let read_error = |error: ClientError| self.read_error(&error.to_string());
        let metadata = self.consumer.fetch_metadata(Some(topic), METADATA_TIMEOUT).map_err(read_error)?;
        let missing = || CollectError::NoTopic(topic.to_owned());
        let topic_metadata = metadata
            .topics()
            .iter()
            .find(|topic_metadata| topic_metadata.name() == topic)
            .ok_or_else(missing)?;
        match topic_metadata.error().map(Code::from) {
            Some(Code::UnknownTopicOrPartition) => return Err(missing()),
            Some(code) => return Err(self.read_error(&code.to_string())),
            None => {}
        }
        let mut ends = BTreeMap::new();
        let mut list = TopicPartitionList::new();
        for partition in topic_metadata.partitions().iter().map(|partition| partition.id()) {
            let (start, end) =
                self.consumer.fetch_watermarks(topic, partition, METADATA_TIMEOUT).map_err(read_error)?;
            if start < end {
                ends.insert(partition, end);
                list.add_partition_offset(topic, partition, Offset::Beginning).map_err(read_error)?;
            }
        }
        self.consumer.assign(&list).map_err(read_error)?;
        Ok(ends)
    }

    fn read(
        &self,
        mut ends: BTreeMap<i32, i64>,
        batches: &Sender<Vec<Delivery>>,
    ) -> Result<(), CollectError> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut last_progress = now();
        while !ends.is_empty() && !batches.is_closed() {
            let ended = match self.consumer.poll(POLL_TIMEOUT) {
                Some(Ok(message)) => {
                    let Some(end) = ends.get(&message.partition()) else { continue };
                    if message.offset() < *end {
                        let dead_letter = detach(Arc::clone(&self.topic), &message);
                        bytes += dead_letter.size();
                        batch.push(dead_letter);
                    }
                    (message.offset() >= end - 1).then(|| message.partition())
                }
                Some(Err(ClientError::PartitionEOF(partition))) => Some(partition),
                // Fail instead of polling on, because the client would skip a batch that it can't decompress.
                Some(Err(error)) if !is_transient(code(&error)) => {
                    return Err(self.read_error(&error.to_string()));
                }
                _ if now() - last_progress > IDLE_TIMEOUT => {
                    return Err(self.read_error(&format!("no message arrived for {IDLE_TIMEOUT:?}")));
                }
                _ => continue,
            };
            if let Some(partition) = ended {
                ends.remove(&partition);
                let mut list = TopicPartitionList::new();
                list.add_partition(&self.topic, partition);
                // The pause only saves fetches, so its result does not matter.
                let _ = self.consumer.pause(&list);
            }
            if batch.len() >= BATCH_MESSAGES || bytes >= BATCH_BYTES || ends.is_empty() {
                let _ = batches.blocking_send(std::mem::take(&mut batch));
                bytes = 0;
            }
            last_progress = now();
        }
        Ok(())
    }

    fn read_error(&self, problem: &str) -> CollectError {
        let last_error = auxiliary::take_last_error(&self.consumer);
        let problem = last_error.map_or_else(|| problem.to_owned(), |(_, last)| format!("{problem}; {last}"));
        CollectError::Unread { topic: self.topic.to_string(), problem }
    }
}

/// Returns whether the client recovers from this error without skipping messages. Group authorization errors are
/// harmless: the client looks up its group although it never joins it.
pub(crate) const fn is_transient(code: Code) -> bool {
    matches!(
        code,
        Code::BrokerTransportFailure
            | Code::AllBrokersDown
            | Code::Resolve
            | Code::OperationTimedOut
            | Code::GroupAuthorizationFailed
    )
}
