//! Reports log lines of librdkafka that are missing or not recognized.
//!
//! Topic IDs, heartbeats and offset resets are known only from the client's log, whose wording is not an API. Cargo
//! selects the tested version, but a program can link another. A received message proves that its topic's ID and a
//! heartbeat must have been logged.

use std::collections::BTreeSet;

use einmal::__private::IssueKind;
use einmal::worker::HealthCell;

/// The tested release of librdkafka. Before you change it, run the tests `consumer_protocol`, `recreated`,
/// `static_membership` and `topics`.
const TESTED_VERSION: &str = "2.16";

fn linked_version() -> String {
    rdkafka::util::get_rdkafka_version().1
}

fn is_tested_version() -> bool {
    linked_version().split('.').take(2).eq(TESTED_VERSION.split('.'))
}

#[derive(Debug)]
pub(crate) struct LogCheck {
    is_consumer_protocol: bool,
    /// Whether the client, and not an old broker, is the likely cause of a missing topic ID.
    pub(crate) expects_topic_ids: bool,
    /// Whether the client has logged a warning about an offset that could not be parsed.
    pub(crate) has_unknown_reset: bool,
    /// The topics whose missing ID has been logged.
    without_id: BTreeSet<String>,
}

impl LogCheck {
    pub(crate) fn new(is_consumer_protocol: bool) -> Self {
        let expects_topic_ids = is_consumer_protocol || !is_tested_version();
        Self {
            is_consumer_protocol,
            expects_topic_ids,
            has_unknown_reset: false,
            without_id: BTreeSet::new(),
        }
    }

    /// Updates the health. `read` lists the topics that have delivered a message, and whether their IDs are known.
    pub(crate) fn report<'a>(
        &mut self,
        health: &HealthCell,
        read: impl IntoIterator<Item = (&'a str, bool)>,
        has_heartbeat: bool,
    ) {
        let mut missing = BTreeSet::new();
        for (topic, has_id) in read {
            if self.is_consumer_protocol && !has_heartbeat {
                missing.insert("heartbeats, so the consumer can keep reading partitions that it has lost");
            }
            if !has_id && self.expects_topic_ids {
                missing.insert("topic IDs, so the start of a recreated topic can be skipped");
            } else if !has_id && self.without_id.insert(topic.to_owned()) {
                tracing::warn!(
                    topic,
                    "the client reports no ID for topic {topic}, as with brokers before Kafka 2.8; stop the group \
                     before you recreate the topic, or its first messages can be skipped"
                );
            }
        }
        missing.extend(self.has_unknown_reset.then_some("offset resets, so messages may have been skipped"));
        let reason = (!missing.is_empty()).then(|| {
            format!(
                "the log of librdkafka {} has no recognizable {}. Use librdkafka {TESTED_VERSION} as rdkafka-sys \
                 bundles it, and report this if you already do",
                linked_version(),
                Vec::from_iter(missing).join("; and no ")
            )
        });
        health.issue(IssueKind::KafkaClientLog).set_degraded(reason);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tested_version_is_the_linked_one() {
        assert!(is_tested_version(), "{}", linked_version());
    }

    #[test]
    fn each_missing_line_degrades_health_until_it_appears() {
        let health = HealthCell::default();
        let mut check = LogCheck::new(true);
        check.report(&health, [], false);
        assert!(!health.issue(IssueKind::KafkaClientLog).is_reported());
        for expected in ["heartbeats", "topic IDs", "offset resets"] {
            check.report(&health, [("t", true)], true);
            assert!(!health.issue(IssueKind::KafkaClientLog).is_reported());
            check.has_unknown_reset = expected == "offset resets";
            check.report(&health, [("t", expected != "topic IDs")], expected != "heartbeats");
            assert!(health.read().is_degraded() && health.read().reasons.concat().contains(expected));
        }
    }
}
