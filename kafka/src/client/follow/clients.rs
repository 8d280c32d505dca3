//! A sampler's requests, all of which block. Its clients never join the group, and commit nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::consumer::Consumer;
use rdkafka::error::{KafkaError as ClientError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::{Message, Offset, TopicPartitionList};
use regex_lite::Regex;
use tokio_util::sync::CancellationToken;

use crate::client::auxiliary::{self, ADVISORY_TIMEOUT, AuxiliaryConsumer};
use crate::client::context::code;
use crate::client::health::topics::is_pattern;
use crate::client::scan::is_transient;
use crate::client::state::now;
use crate::config::KafkaConfig;

/// The client skips aborted records without showing its progress, so one read must get past all of them.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_TIMEOUT: Duration = Duration::from_millis(50);

/// A topic and a partition number.
pub(super) type PartitionId = (Arc<str>, i32);
pub(super) type Offsets = BTreeMap<PartitionId, i64>;
/// A range of offsets for some partitions of one topic.
pub(super) type Ranges = BTreeMap<i32, Range<i64>>;

/// The isolation level is a setting of the whole client, so there are two.
pub(super) struct Clients {
    /// Has `read_uncommitted`, so that its end offsets include open transactions.
    observer: AuxiliaryConsumer,
    /// Sees the same records as the consumer.
    reader: AuxiliaryConsumer,
    names: Vec<String>,
    patterns: Vec<Regex>,
    /// Matches the topics that the consumer does not read, such as its dead-letter topics.
    blacklist: Vec<Regex>,
    stopped: CancellationToken,
}

impl Clients {
    pub(super) fn new(config: &KafkaConfig, stopped: CancellationToken) -> Result<Self, String> {
        let mut settings = config.probe_settings();
        for (name, value) in [
            ("group.id", config.group()),
            ("enable.auto.commit", "false"),
            ("enable.auto.offset.store", "false"),
            ("enable.partition.eof", "true"),
            ("auto.offset.reset", "error"),
            // Only a fetch that returns nothing shows the end of a partition.
            ("fetch.wait.max.ms", "10"),
            // A read ends at its first record.
            ("queued.min.messages", "1"),
            ("queued.max.messages.kbytes", "1024"),
            ("fetch.queue.backoff.ms", "10"),
        ] {
            settings.set(name, value);
        }
        // A follower's log can end before the leader's.
        settings.remove("client.rack");
        let create = |settings| {
            auxiliary::consumer(settings, config.tokens.clone()).map_err(|error| error.to_string())
        };
        let reader = create(settings.clone())?;
        settings.set("isolation.level", "read_uncommitted");
        let observer = create(settings)?;
        let patterns = config.topics.iter().filter(|topic| is_pattern(topic));
        let blacklist = config.client.get("topic.blacklist").unwrap_or_default().split(',');
        let blacklist = blacklist.filter(|pattern| !pattern.is_empty());
        Ok(Self {
            observer,
            reader,
            names: config.topics.iter().filter(|topic| !is_pattern(topic)).cloned().collect(),
            patterns: patterns.filter_map(|pattern| Regex::new(pattern).ok()).collect(),
            blacklist: blacklist.filter_map(|pattern| Regex::new(pattern).ok()).collect(),
            stopped,
        })
    }

    /// Also forgets earlier errors, which would be mistaken for the cause of the next one.
    pub(super) fn serve_callbacks(&self) {
        auxiliary::take_last_error(&self.observer);
        auxiliary::take_last_error(&self.reader);
    }

    /// Sends one request, unless the sampler was dropped, because the process waits for this thread before it exits.
    fn request<T>(
        &self,
        client: &AuxiliaryConsumer,
        subject: &str,
        send: impl FnOnce() -> KafkaResult<T>,
    ) -> Result<T, String> {
        if self.stopped.is_cancelled() {
            return Err("the service is shutting down".to_owned());
        }
        send().map_err(|error| match auxiliary::take_last_error(client) {
            Some((_, cause)) => format!("can't read {subject}: {error}; {cause}"),
            None => format!("can't read {subject}: {error}"),
        })
    }

    /// Lists the partitions that the group reads. A missing topic is an error, but a pattern may match nothing.
    pub(super) fn partitions(&self) -> Result<BTreeSet<PartitionId>, String> {
        let mut partitions = BTreeSet::new();
        let named = self.names.iter().map(|name| Some(name.as_str()));
        let all_topics = (!self.patterns.is_empty()).then_some(None);
        for wanted in named.chain(all_topics) {
            let metadata = self.request(&self.observer, "the topics' metadata", || {
                self.observer.fetch_metadata(wanted, ADVISORY_TIMEOUT)
            })?;
            for topic in metadata.topics() {
                let name: Arc<str> = topic.name().into();
                let is_match = |patterns: &[Regex]| patterns.iter().any(|pattern| pattern.is_match(&name));
                let is_subscribed = wanted.is_some() || is_match(&self.patterns);
                if !is_subscribed || is_match(&self.blacklist) {
                    continue;
                }
                if let Some(error) = topic.error() {
                    return Err(format!("can't read the topic {name}: {}", Code::from(error)));
                }
                partitions.extend(topic.partitions().iter().map(|found| (Arc::clone(&name), found.id())));
            }
        }
        Ok(partitions)
    }

    /// Returns the group's offsets, without the partitions that have none.
    pub(super) fn committed(&self, partitions: &[PartitionId]) -> Result<Offsets, String> {
        self.request(&self.observer, "the group's offsets", || {
            let list = to_list(partitions, Offset::Invalid)?;
            to_offsets(&self.observer.committed_offsets(list, ADVISORY_TIMEOUT)?)
        })
    }

    pub(super) fn log_starts(&self, partitions: &[PartitionId]) -> Result<Offsets, String> {
        self.list_offsets(&self.observer, partitions, Offset::Beginning)
    }

    pub(super) fn high_watermarks(&self, partitions: &[PartitionId]) -> Result<Offsets, String> {
        self.list_offsets(&self.observer, partitions, Offset::End)
    }

    /// Returns the offsets up to which the consumer can read. With `read_committed`, an open transaction limits them.
    pub(super) fn readable_ends(&self, partitions: &[PartitionId]) -> Result<Offsets, String> {
        self.list_offsets(&self.reader, partitions, Offset::End)
    }

    fn list_offsets(
        &self,
        client: &AuxiliaryConsumer,
        partitions: &[PartitionId],
        side: Offset,
    ) -> Result<Offsets, String> {
        self.request(client, "the partitions' offsets", || {
            to_offsets(&client.offsets_for_times(to_list(partitions, side)?, ADVISORY_TIMEOUT)?)
        })
    }

    /// Returns a partition that has a readable record within its range. No range may exceed its readable end.
    ///
    /// This reads a single topic, because the client reports the end of a partition without its topic.
    pub(super) fn find_record(&self, topic: &str, ranges: Ranges) -> Result<Option<i32>, String> {
        let found = self.request(&self.reader, &format!("the topic {topic}"), || self.read(topic, ranges));
        // The client would continue to fetch.
        self.reader.unassign().map_err(|error| error.to_string())?;
        found
    }

    fn read(&self, topic: &str, mut ranges: Ranges) -> KafkaResult<Option<i32>> {
        let mut list = TopicPartitionList::new();
        for (partition, range) in &ranges {
            list.add_partition_offset(topic, *partition, Offset::Offset(range.start))?;
        }
        self.reader.assign(&list)?;
        let deadline = now() + READ_TIMEOUT;
        while !ranges.is_empty() {
            if self.stopped.is_cancelled() || now() >= deadline {
                return Err(ClientError::MessageConsumption(Code::OperationTimedOut));
            }
            let ended = match self.reader.poll(POLL_TIMEOUT) {
                Some(Ok(record)) if record.topic() == topic => {
                    let partition = record.partition();
                    if ranges.get(&partition).is_some_and(|range| record.offset() < range.end) {
                        return Ok(Some(partition));
                    }
                    partition
                }
                Some(Err(ClientError::PartitionEOF(partition))) => partition,
                // The client would skip a batch that it can't decompress.
                Some(Err(error)) if !is_transient(code(&error)) => return Err(error),
                _ => continue,
            };
            ranges.remove(&ended);
        }
        Ok(None)
    }
}

fn to_list(partitions: &[PartitionId], offset: Offset) -> KafkaResult<TopicPartitionList> {
    let mut list = TopicPartitionList::with_capacity(partitions.len());
    for (topic, partition) in partitions {
        list.add_partition(topic, *partition).set_offset(offset)?;
    }
    Ok(list)
}

fn to_offsets(list: &TopicPartitionList) -> KafkaResult<Offsets> {
    let mut offsets = Offsets::new();
    for element in list.elements() {
        element.error()?;
        if let Offset::Offset(offset) = element.offset() {
            offsets.insert((element.topic().into(), element.partition()), offset);
        }
    }
    Ok(offsets)
}
