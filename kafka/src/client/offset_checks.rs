//! Predicts where a group starts to read, from its committed offsets and `auto.offset.reset`.

use einmal::check::Finding;
use rdkafka::consumer::Consumer;
use rdkafka::error::KafkaResult;
use rdkafka::metadata::Metadata;
use rdkafka::{Offset, TopicPartitionList};

use crate::client::auxiliary::AuxiliaryConsumer;
use crate::client::health::partitions::format_list;
use crate::client::probe::offset_in;
use crate::client::resets::may_be_marker;
use crate::client::topic_checks::REQUEST_TIMEOUT;
use crate::config::KafkaConfig;

pub(crate) const OFFSETS: &str = "offsets";

pub(crate) fn reset_policy(config: &KafkaConfig) -> Option<Finding> {
    let found = "auto.offset.reset is latest, so messages that arrive while the group has no valid offset are skipped";
    config.resets_to_end().then(|| Finding::warning(OFFSETS, found, "set it to earliest"))
}

/// Compares the group's offsets with the logs of `topics`. `consumer` must have the group's ID. This blocks.
pub(crate) fn committed(
    config: &KafkaConfig,
    consumer: &AuxiliaryConsumer,
    metadata: &Metadata,
    topics: &[String],
) -> KafkaResult<Finding> {
    let mut list = TopicPartitionList::new();
    for topic in metadata.topics().iter().filter(|topic| topics.iter().any(|name| name == topic.name())) {
        for partition in topic.partitions() {
            list.add_partition(topic.name(), partition.id());
        }
    }
    let committed = consumer.committed_offsets(list.clone(), REQUEST_TIMEOUT)?;
    let mut bounds = |offset| {
        list.set_all_offsets(offset)?;
        consumer.offsets_for_times(list.clone(), REQUEST_TIMEOUT)
    };
    let starts = bounds(Offset::Beginning)?;
    let ends = bounds(Offset::End)?;
    [&committed, &starts, &ends]
        .into_iter()
        .flat_map(TopicPartitionList::elements)
        .try_for_each(|found| found.error())?;
    let mut invalid = Vec::new();
    let mut markers = 0;
    for element in committed.elements() {
        let topic = element.topic();
        let partition = element.partition();
        let problem = match [&committed, &starts, &ends].map(|list| offset_in(list, topic, partition)) {
            [None, ..] if config.requires_committed_offset() => "it has none".to_owned(),
            [Some(at), Some(start), _] if may_be_marker(at, start) => {
                markers += 1;
                "one message or transaction marker was deleted unread".to_owned()
            }
            [Some(at), Some(start), _] if at < start => {
                format!("up to {} messages were deleted unread", start - at)
            }
            [Some(at), _, Some(end)] if at > end => format!("the log ends at {end}, before offset {at}"),
            _ => continue,
        };
        invalid.push(format!("{topic} [{partition}] ({problem})"));
    }
    let found = format!("the group has no valid offset for {}", format_list(&invalid));
    Ok(if invalid.is_empty() {
        Finding::passed(OFFSETS, "the group has no offset outside its partition's log")
    } else if config.requires_committed_offset() {
        Finding::failed(OFFSETS, found, "set an offset, because auto.offset.reset is error")
    } else if markers == invalid.len() {
        Finding::unchecked(
            OFFSETS,
            found,
            "unless the producer uses transactions, have it resend the message",
        )
    } else {
        Finding::warning(OFFSETS, found, "have the producer resend the missing messages")
    })
}
