//! Makes a subscription behave the same under both group protocols.
//!
//! Under the consumer protocol, the broker resolves the subscription. It matches a pattern against the whole topic
//! name, and it does not report a topic that is missing.

use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::metadata::{Metadata, MetadataTopic};

use crate::client::health::topics::{is_pattern, matches};
use crate::config::{KafkaConfig, protocol};
use crate::offsets::ledger::Ledger;

const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Returns the names and patterns to pass to the client.
pub(crate) fn for_client(config: &KafkaConfig) -> Vec<String> {
    let translate = |topic: &String| match is_pattern(topic) && protocol::is_consumer(&config.client) {
        true => format!("^.*({topic}).*"),
        false => topic.clone(),
    };
    config.topics.iter().map(translate).collect()
}

/// Returns whether this member has a partition of the subscribed name or pattern.
pub(crate) fn is_assigned(subscribed: &str, ledger: &Ledger) -> bool {
    matches(subscribed, ledger.iter().map(|partition| &*partition.tp.topic))
}

/// Returns the error for a subscribed name or pattern that matches no readable topic in `metadata`.
pub(crate) fn error_in(metadata: &Metadata, subscribed: &str) -> Option<Code> {
    let readable = metadata.topics().iter().filter(|topic| topic.error().is_none());
    let named = metadata.topics().iter().find(|topic| topic.name() == subscribed);
    (!matches(subscribed, readable.map(MetadataTopic::name)))
        .then(|| named.and_then(MetadataTopic::error).map_or(Code::UnknownTopicOrPartition, Code::from))
}

/// Schedules the checks for missing topics.
#[derive(Debug)]
pub(crate) struct SubscriptionCheck {
    /// Empty under the classic protocol, where the client reports missing topics.
    topics: Vec<String>,
    next_check: Duration,
}

impl SubscriptionCheck {
    pub(crate) fn new(config: &KafkaConfig) -> Self {
        let topics = if protocol::is_consumer(&config.client) { config.topics.clone() } else { Vec::new() };
        Self { topics, next_check: Duration::ZERO }
    }

    /// Returns the names and patterns to check now.
    pub(crate) fn due(&mut self, ledger: &Ledger, now: Duration) -> Vec<String> {
        let is_due = |topic: &&String| now >= self.next_check && !is_assigned(topic, ledger);
        let due: Vec<_> = self.topics.iter().filter(is_due).cloned().collect();
        if !due.is_empty() {
            self.next_check = now + CHECK_INTERVAL;
        }
        due
    }
}
