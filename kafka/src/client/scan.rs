//! Reads a topic from its beginning to where it ends now. It joins no group, and commits nothing.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::Delivery;
use rdkafka::config::RDKafkaLogLevel as Level;
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
use rdkafka::error::{KafkaError as ClientError, RDKafkaErrorCode as Code};
use rdkafka::{ClientConfig, ClientContext, Message, Offset, TopicPartitionList};
use tokio::sync::mpsc::Sender;

use crate::client::context::{LogContext, code};
use crate::client::state::now;
use crate::collect::CollectError;
use crate::error::{KafkaError, KafkaErrorKind};
use crate::message::detach;

/// How long the broker may take to tell of the topic.
const METADATA_TIMEOUT: Duration = Duration::from_secs(10);
/// How long nothing may come, while there is more to read.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(100);
/// A batch ends at so many messages, or with the one that passes so many bytes.
const BATCH: usize = 512;
const BATCH_BYTES: usize = 8 << 20;

/// Keeps the client's last complaint: a call that times out does not say why.
#[derive(Default)]
struct LastErrorContext(Mutex<Option<String>>);

impl LastErrorContext {
    fn last(&self) -> MutexGuard<'_, Option<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ClientContext for LastErrorContext {
    fn log(&self, level: Level, facility: &str, line: &str) {
        LogContext.log(level, facility, line);
    }

    fn error(&self, error: ClientError, reason: &str) {
        if !matches!(code(&error), Code::AllBrokersDown | Code::PartitionEOF) {
            *self.last() = Some(reason.to_owned());
        }
    }
}

impl ConsumerContext for LastErrorContext {}

struct Scan {
    consumer: BaseConsumer<LastErrorContext>,
    topic: Arc<str>,
}

/// Blocks until all is sent to `batches`, or nobody takes them any more.
pub(crate) fn run(
    mut client: ClientConfig,
    topic: Arc<str>,
    batches: &Sender<Vec<Delivery>>,
) -> Result<(), CollectError> {
    // The last offsets of a log can be markers of transactions, or compacted away: only the client sees that it has ended.
    client.set("enable.partition.eof", "true").set("auto.offset.reset", "earliest");
    client.set("allow.auto.create.topics", "false").set("statistics.interval.ms", "0");
    client.remove("group.instance.id");
    let consumer = client.create_with_context(LastErrorContext::default()).map_err(|error| {
        KafkaError::from_client(KafkaErrorKind::Setup, "the Kafka client could not be made", error)
    })?;
    let scan = Scan { consumer, topic };
    scan.read(scan.assign()?, batches)
}

impl Scan {
    /// The end of each partition that has anything.
    fn assign(&self) -> Result<BTreeMap<i32, i64>, CollectError> {
        let (topic, failed) = (&*self.topic, |error: ClientError| self.failed(&error.to_string()));
        let metadata = self.consumer.fetch_metadata(Some(topic), METADATA_TIMEOUT).map_err(failed)?;
        let missing = || CollectError::NoTopic(topic.to_owned());
        let topic_metadata = metadata.topics().iter().find(|topic_metadata| topic_metadata.name() == topic).ok_or_else(missing)?;
        match topic_metadata.error().map(Code::from) {
            Some(Code::UnknownTopicOrPartition) => return Err(missing()),
            Some(code) => return Err(self.failed(&code.to_string())),
            None => {}
        }
        let (mut ends, mut list) = (BTreeMap::new(), TopicPartitionList::new());
        for partition in topic_metadata.partitions().iter().map(|partition| partition.id()) {
            let (start, end) = self.consumer.fetch_watermarks(topic, partition, METADATA_TIMEOUT).map_err(failed)?;
            if start < end {
                ends.insert(partition, end);
                list.add_partition_offset(topic, partition, Offset::Beginning).map_err(failed)?;
            }
        }
        self.consumer.assign(&list).map_err(failed)?;
        Ok(ends)
    }

    fn read(
        &self,
        mut ends: BTreeMap<i32, i64>,
        batches: &Sender<Vec<Delivery>>,
    ) -> Result<(), CollectError> {
        let (mut batch, mut bytes, mut last_progress) = (Vec::new(), 0, now());
        while !ends.is_empty() && !batches.is_closed() {
            let ended = match self.consumer.poll(POLL) {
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
                // The client would go on behind a batch that it can't unpack.
                Some(Err(error)) if !is_transient(code(&error)) => return Err(self.failed(&error.to_string())),
                _ if now() - last_progress > IDLE_TIMEOUT => {
                    return Err(self.failed(&format!("nothing came for {IDLE_TIMEOUT:?}")));
                }
                _ => continue,
            };
            if let Some(partition) = ended {
                ends.remove(&partition);
                let mut list = TopicPartitionList::new();
                list.add_partition(&self.topic, partition);
                // It only spares fetches.
                let _ = self.consumer.pause(&list);
            }
            if batch.len() >= BATCH || bytes >= BATCH_BYTES || ends.is_empty() {
                let _ = batches.blocking_send(std::mem::take(&mut batch));
                bytes = 0;
            }
            last_progress = now();
        }
        Ok(())
    }

    fn failed(&self, problem: &str) -> CollectError {
        // Complaints are heard only by a poll, one at a time.
        for _ in 0..100 {
            let _ = self.consumer.poll(Duration::ZERO);
        }
        let last_error = self.consumer.context().last().take();
        let problem = last_error.map_or_else(|| problem.to_owned(), |last| format!("{problem}; {last}"));
        CollectError::Unread { topic: self.topic.to_string(), problem }
    }
}

/// Whether reading goes on by itself, and leaves nothing out. The client asks for its group though it never joins it.
const fn is_transient(code: Code) -> bool {
    matches!(
        code,
        Code::BrokerTransportFailure
            | Code::AllBrokersDown
            | Code::Resolve
            | Code::OperationTimedOut
            | Code::GroupAuthorizationFailed
    )
}
