//! Subscribes once the worker's start check allows it. For a scope that its store has never seen, that check needs a
//! survey of where the group would start.
//!
//! The group's own client makes the survey, so that a refused login or a missing ACL is reported as usual.

use std::time::Duration;

use einmal::__private::{LogSource, LogStart};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::metadata::Metadata;
use rdkafka::{Offset, TopicPartitionList};
use tokio_util::sync::CancellationToken;

use crate::client::commit::{CommitJob, LOOKUP_TIMEOUT, committed_offset};
use crate::client::context::{GroupContext, code};
use crate::client::health::topics::{is_pattern, matches};
use crate::client::state::{ConsumerState, now};
use crate::client::{subscription, topic_ids};
use crate::config::KafkaConfig;
use crate::error::{KafkaError, KafkaErrorKind};

const RETRY_AFTER: Duration = Duration::from_millis(200);
/// A request can't be interrupted, so without a connection it would delay a shutdown for its whole timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

/// The subscription of a client that has not subscribed yet.
#[derive(Debug)]
pub(crate) struct PendingJoin {
    subscription: Vec<String>,
    request: SurveyRequest,
    /// `None` while a survey is in flight, or has been submitted.
    survey_at: Option<Duration>,
}

#[derive(Clone, Debug)]
pub(crate) struct SurveyRequest {
    topics: Vec<String>,
    /// Whether a partition without an offset is read from its beginning.
    resets_to_beginning: bool,
    stopped: CancellationToken,
}

impl PendingJoin {
    pub(crate) fn new(config: &KafkaConfig, stopped: CancellationToken) -> Self {
        let resets_to_beginning = !config.resets_to_end() && !config.requires_committed_offset();
        let request = SurveyRequest { topics: config.topics.clone(), resets_to_beginning, stopped };
        Self { subscription: subscription::for_client(config), request, survey_at: Some(Duration::ZERO) }
    }
}

impl ConsumerState {
    /// Returns the topics to subscribe to now, or else requests the survey if it is due.
    fn advance_join(&mut self) -> Option<Vec<String>> {
        let join = self.pending_join.as_mut().filter(|_| !self.stopping)?;
        if self.deployment.may_read() {
            return self.pending_join.take().map(|join| join.subscription);
        }
        if self.deployment.needs_survey() && join.survey_at.take_if(|at| now() >= *at).is_some() {
            let _ = self.committer.as_ref()?.send(CommitJob::Survey(join.request.clone()));
        }
        None
    }

    pub(crate) fn surveyed(&mut self, sources: Option<Vec<LogSource>>) {
        match (sources, &mut self.pending_join) {
            (Some(sources), _) => self.deployment.submit_survey(sources),
            (None, Some(join)) => join.survey_at = Some(now() + RETRY_AFTER),
            (None, None) => {}
        }
    }
}

pub(crate) fn join_if_allowed(consumer: &BaseConsumer<GroupContext>) -> Result<(), KafkaError> {
    let Some(topics) = consumer.context().state().advance_join() else { return Ok(()) };
    let topics: Vec<&str> = topics.iter().map(String::as_str).collect();
    consumer.subscribe(&topics).map_err(|error| {
        KafkaError::from_client(KafkaErrorKind::Setup, "the Kafka client could not subscribe", error)
    })?;
    tracing::info!(
        ?topics,
        "waiting for partitions; if a member was killed, this takes until its session timeout (45 s by default) expires"
    );
    Ok(())
}

/// Returns `None` if the broker has not responded. This blocks.
pub(crate) fn run(consumer: &BaseConsumer<GroupContext>, request: &SurveyRequest) -> Option<Vec<LogSource>> {
    let partitions = partitions(consumer, request)?;
    if partitions.count() == 0 || request.stopped.is_cancelled() {
        return (partitions.count() == 0).then(Vec::new);
    }
    let committed = consumer.committed_offsets(partitions, LOOKUP_TIMEOUT).ok()?;
    let elements = committed.elements();
    let cluster = consumer.client().fetch_cluster_id(Duration::ZERO);
    let mut sources = Vec::new();
    for topic in elements.chunk_by(|first, second| first.topic() == second.topic()) {
        match topic.iter().find_map(|element| element.error().err()) {
            Some(error) if is_unreadable(code(&error)) => continue,
            Some(_) => return None,
            None => {}
        }
        let offsets: Vec<_> = topic.iter().filter_map(committed_offset).collect();
        let start = if offsets.iter().any(|(_, metadata)| metadata.starts_with(topic_ids::METADATA_PREFIX)) {
            LogStart::OwnPosition
        } else if offsets.is_empty() && request.resets_to_beginning {
            LogStart::Beginning
        } else {
            LogStart::Elsewhere
        };
        sources.push(LogSource {
            name: topic.first()?.topic().to_owned(),
            start,
            location: cluster.as_deref().map(location),
            cluster: cluster.clone(),
            log: None,
            subjects: Vec::new(),
            overlap: |_, _| true,
        });
    }
    Some(sources)
}

/// Returns the location in the origin of a cluster's deliveries.
pub(crate) fn location(cluster: &str) -> String {
    format!("cluster {cluster}")
}

/// Lists the partitions of the subscribed topics that exist, and that this client may describe.
fn partitions(consumer: &BaseConsumer<GroupContext>, request: &SurveyRequest) -> Option<TopicPartitionList> {
    let mut list = TopicPartitionList::new();
    for subscribed in &request.topics {
        let metadata = metadata(consumer, subscribed).filter(|_| !request.stopped.is_cancelled())?;
        for topic in metadata.topics().iter().filter(|topic| matches(subscribed, [topic.name()].into_iter()))
        {
            if topic.error().is_some_and(|error| !is_unreadable(error.into())) {
                return None;
            }
            // Two patterns can match the same topic.
            if list.find_partition(topic.name(), 0).is_none() {
                for partition in topic.partitions() {
                    list.add_partition_offset(topic.name(), partition.id(), Offset::Invalid).ok()?;
                }
            }
        }
    }
    Some(list)
}

fn metadata(consumer: &BaseConsumer<GroupContext>, subscribed: &str) -> Option<Metadata> {
    let topic = (!is_pattern(subscribed)).then_some(subscribed);
    match consumer.fetch_metadata(topic, CONNECT_TIMEOUT) {
        // The request was sent, so the broker is only slow.
        Err(error) if code(&error) == Code::OperationTimedOut => {
            consumer.fetch_metadata(topic, LOOKUP_TIMEOUT).ok()
        }
        result => result.ok(),
    }
}

/// The subscription reports such a topic.
const fn is_unreadable(code: Code) -> bool {
    matches!(code, Code::UnknownTopicOrPartition | Code::TopicAuthorizationFailed | Code::InvalidTopic)
}
