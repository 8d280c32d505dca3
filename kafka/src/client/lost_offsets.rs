//! Warns when the group has lost all its offsets for a topic, because they expired or the topic was recreated. The
//! broker then can't tell the group from a new one, so the store records which topics have had an offset.
//!
//! A topic is recorded only once the broker has confirmed an offset, and its record is read before its offsets. A first
//! delivery that is not committed yet, a new group and another cluster therefore never look like a loss. The warning
//! removes the record, so that a restart does not repeat it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use einmal::__private::Deployment;
use einmal::check::Finding;
use rdkafka::consumer::Consumer;
use rdkafka::{Offset, TopicPartitionList};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::client::auxiliary::{self, ADVISORY_TIMEOUT, AuxiliaryConsumer};
use crate::client::state::now;
use crate::client::threads::Threads;
use crate::config::KafkaConfig;

/// How long a partition without an offset waits for the check. Its first commit would hide the loss.
const MAX_DELAY: Duration = Duration::from_secs(5);
/// The maximum number of events that share one read of the store.
const MAX_BATCH: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Check,
    Record,
    Forget,
}

#[derive(Clone, Debug)]
struct Event {
    action: Action,
    topic: String,
    cluster: Option<String>,
    at: Duration,
    /// Cancelled when the action is complete, or a later event has replaced it.
    ended: CancellationToken,
}

/// The poll thread's side of the check. The default value checks nothing.
#[derive(Debug, Default)]
pub(crate) struct LostOffsets {
    events: Option<UnboundedSender<Event>>,
    /// The latest event of each topic.
    latest: HashMap<String, Event>,
}

impl LostOffsets {
    /// Starts the task that calls the store, which ends when `stopped` is cancelled.
    pub(crate) fn start(
        config: &KafkaConfig,
        deployment: Arc<Deployment>,
        threads: &Threads,
        stopped: &CancellationToken,
    ) -> Self {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return Self::default() };
        let (events, received) = unbounded_channel();
        let checker = Checker {
            config: config.clone(),
            deployment,
            threads: threads.clone(),
            stopped: stopped.clone(),
        };
        runtime.spawn(async move { checker.stopped.run_until_cancelled(checker.run(received)).await });
        Self { events: Some(events), latest: HashMap::new() }
    }

    /// Reports that a partition of `topic` has a committed offset.
    pub(crate) fn observe_offset(&mut self, topic: &str, cluster: Option<&str>) {
        if self.latest.get(topic).is_none_or(|event| event.action != Action::Record) {
            self.send(Action::Record, topic, cluster);
        }
    }

    /// Reports that a partition of `topic` has no committed offset. Each topic is checked at most once.
    pub(crate) fn observe_no_offset(&mut self, topic: &str, cluster: Option<&str>) {
        if !self.latest.contains_key(topic) {
            self.send(Action::Check, topic, cluster);
        }
    }

    /// Reports that the consumer has already warned that `topic` was recreated.
    pub(crate) fn observe_recreation(&mut self, topic: &str, cluster: Option<&str>) {
        self.send(Action::Forget, topic, cluster);
    }

    /// Returns whether the partitions of `topic` that have no offset must wait for the check.
    pub(crate) fn is_checking(&self, topic: &str, now: Duration) -> bool {
        self.latest.get(topic).is_some_and(|event| {
            event.action == Action::Check && !event.ended.is_cancelled() && now < event.at + MAX_DELAY
        })
    }

    fn send(&mut self, action: Action, topic: &str, cluster: Option<&str>) {
        let Some(events) = &self.events else { return };
        let topic = topic.to_owned();
        let cluster = cluster.map(str::to_owned);
        let event = Event { action, topic, cluster, at: now(), ended: CancellationToken::new() };
        if let Some(previous) = self.latest.insert(event.topic.clone(), event.clone()) {
            previous.ended.cancel();
        }
        let _ = events.send(event);
    }
}

struct Checker {
    config: KafkaConfig,
    deployment: Arc<Deployment>,
    threads: Threads,
    stopped: CancellationToken,
}

impl Checker {
    async fn run(&self, mut received: UnboundedReceiver<Event>) {
        let group = self.config.group();
        let mut events = Vec::new();
        while received.recv_many(&mut events, MAX_BATCH).await > 0 {
            for batch in events.chunk_by(is_same_batch) {
                let Some(first) = batch.first() else { continue };
                let cluster = first.cluster.as_deref();
                let topics = topics_of(batch);
                match first.action {
                    Action::Check => self.check(batch, cluster).await,
                    Action::Record => self.deployment.set_has_offsets(group, cluster, &topics, true).await,
                    Action::Forget => self.deployment.set_has_offsets(group, cluster, &topics, false).await,
                }
                batch.iter().for_each(|event| event.ended.cancel());
            }
            events.clear();
        }
    }

    async fn check(&self, batch: &[Event], cluster: Option<&str>) {
        let group = self.config.group();
        let recorded = self.deployment.topics_with_offsets(group, cluster).await;
        let mut suspects = topics_of(batch);
        suspects.retain(|topic| recorded.contains(topic));
        if suspects.is_empty() {
            return;
        }
        let config = self.config.clone();
        let stopped = self.stopped.clone();
        let (reply, lost) = oneshot::channel();
        // Without the thread, the reply is dropped, and nothing is reported.
        let _ = self.threads.spawn("einmal-kafka-offsets", move || {
            let mut client = config.probe_settings();
            client.set("group.id", config.group()).set("enable.auto.commit", "false");
            let Ok(consumer) = auxiliary::consumer(client, config.tokens.clone()) else { return };
            suspects.retain(|topic| !stopped.is_cancelled() && has_offset(&consumer, topic) == Some(false));
            let _ = reply.send(suspects);
        });
        let lost = lost.await.unwrap_or_default();
        tracing::debug!(group, ?lost, "checked the group's offsets");
        for topic in &lost {
            let found = format!(
                "the consumer group {group:?} had offsets for topic {topic}, but has none now, so messages may have \
                 been missed"
            );
            let fix =
                "if unread messages have expired or the topic was recreated, have the producer resend them";
            einmal::log_finding!(Finding::warning("lost offsets", found, fix), topic);
        }
        self.deployment.set_has_offsets(group, cluster, &lost, false).await;
    }
}

fn is_same_batch(first: &Event, second: &Event) -> bool {
    first.action == second.action && first.cluster == second.cluster
}

fn topics_of(batch: &[Event]) -> Vec<String> {
    batch.iter().filter(|event| !event.ended.is_cancelled()).map(|event| event.topic.clone()).collect()
}

/// Returns whether any partition of `topic` has an offset, or `None` if the broker does not tell. This blocks.
fn has_offset(consumer: &AuxiliaryConsumer, topic: &str) -> Option<bool> {
    let deadline = now() + ADVISORY_TIMEOUT;
    let metadata = consumer.fetch_metadata(Some(topic), ADVISORY_TIMEOUT).ok()?;
    let described = metadata.topics().first();
    let described = described.filter(|topic| topic.error().is_none() && !topic.partitions().is_empty())?;
    let mut list = TopicPartitionList::new();
    for partition in described.partitions() {
        list.add_partition(topic, partition.id());
    }
    let committed = consumer.committed_offsets(list, deadline.saturating_sub(now())).ok()?;
    let elements = committed.elements();
    let has_offset = elements.iter().any(|element| matches!(element.offset(), Offset::Offset(_)));
    elements.iter().all(|element| element.error().is_ok()).then_some(has_offset)
}
