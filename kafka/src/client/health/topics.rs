//! The health issue for subscribed topics that do not exist, or that this user is not authorized to see.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use einmal::__private::IssueKind;
use einmal::worker::HealthCell;
use rdkafka::error::RDKafkaErrorCode as Code;
use regex_lite::Regex;

use super::{ISSUE_TTL, report};

/// The prefix of librdkafka's error for a subscribed topic that is missing or not authorized. The client reports the
/// error only once.
const NOT_AVAILABLE: &str = "Subscribed topic not available: ";
/// How often the broker is asked whether a missing topic exists now.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A pattern needs the metadata of all topics, so it is checked less often.
const PATTERN_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The maximum number of topics in one check. It is small, because shutdown waits for a check in flight.
const MAX_TOPICS_PER_CHECK: usize = 3;

pub(crate) fn is_pattern(subscribed: &str) -> bool {
    subscribed.starts_with('^')
}

/// Returns whether a subscribed name or pattern matches any of `topics`.
pub(crate) fn matches<'a>(subscribed: &str, mut topics: impl Iterator<Item = &'a str>) -> bool {
    match is_pattern(subscribed) {
        true => Regex::new(subscribed).is_ok_and(|pattern| topics.any(|topic| pattern.is_match(topic))),
        false => topics.any(|topic| topic == subscribed),
    }
}

/// Tracks missing topics until they can be read.
#[derive(Debug)]
pub(super) struct TopicHealth {
    health: HealthCell,
    subscription: Vec<String>,
    missing: BTreeMap<String, MissingTopic>,
    next_check: Duration,
    /// The last topic that was checked. The next check continues after it.
    last_checked: String,
}

/// A subscribed topic that no member reads.
#[derive(Debug)]
struct MissingTopic {
    /// The client's error for the topic.
    reason: String,
    /// When the topic was found to exist, while the group has not yet assigned it.
    found_at: Option<Duration>,
}

impl TopicHealth {
    pub(super) const fn new(health: HealthCell, subscription: Vec<String>) -> Self {
        Self {
            health,
            subscription,
            missing: BTreeMap::new(),
            next_check: Duration::ZERO,
            last_checked: String::new(),
        }
    }

    /// Records a client error if it is about an unavailable topic, and returns whether it was.
    pub(super) fn record_error(&mut self, code: Code, reason: &str, now: Duration) -> bool {
        let text = reason.strip_prefix(NOT_AVAILABLE).and_then(|rest| rest.split_once(": "));
        let Some((topic, _)) = text else { return false };
        // A deleted topic that only matched a pattern is not expected to come back.
        if code == Code::UnknownTopicOrPartition && !self.subscription.iter().any(|name| name == topic) {
            tracing::info!(topic, "a topic that matched a pattern was deleted");
            return true;
        }
        self.observe_missing(topic, code, now);
        true
    }

    pub(super) fn observe_missing(&mut self, topic: &str, code: Code, now: Duration) {
        let missing = MissingTopic { reason: code.to_string(), found_at: None };
        if self.missing.insert(topic.to_owned(), missing).is_none() {
            tracing::error!(%code, topic, "a topic can't be read");
        }
        self.next_check = now + CHECK_INTERVAL;
        self.update_health();
    }

    fn update_health(&self) {
        if self.missing.is_empty() {
            return self.health.issue(IssueKind::KafkaTopics).clear();
        }
        let text = |(topic, missing): (&String, &MissingTopic)| match missing.found_at {
            None => format!("{topic} ({})", missing.reason),
            Some(_) => format!("{topic} (it exists now, but the group has not assigned it yet)"),
        };
        let all: Vec<_> = self.missing.iter().map(text).collect();
        let can_work = self.subscription.iter().any(|topic| !self.missing.contains_key(topic));
        report(
            &self.health,
            IssueKind::KafkaTopics,
            format!("no messages can be read from {}", all.join(", ")),
            can_work,
        );
    }

    /// Returns the next missing topics to check, or none if no check is due.
    pub(super) fn due(&mut self, now: Duration) -> Vec<String> {
        if self.missing.is_empty() || now < self.next_check {
            return Vec::new();
        }
        let only_patterns = self.missing.keys().all(|topic| is_pattern(topic));
        self.next_check = now + if only_patterns { PATTERN_CHECK_INTERVAL } else { CHECK_INTERVAL };
        let after = self.missing.keys().filter(|topic| **topic > self.last_checked);
        let before = self.missing.keys().filter(|topic| **topic <= self.last_checked);
        let batch: Vec<String> = after.chain(before).take(MAX_TOPICS_PER_CHECK).cloned().collect();
        batch.last().into_iter().for_each(|last| self.last_checked.clone_from(last));
        batch
    }

    /// Records that a missing topic exists now.
    pub(super) fn observe_exists(&mut self, topic: &str, now: Duration) {
        let Some(missing) = self.missing.get_mut(topic) else { return };
        if missing.found_at.is_none() {
            missing.found_at = Some(now);
            tracing::info!(topic, "the topic exists now");
            self.update_health();
        }
    }

    /// Records a completed rebalance that assigned partitions of `topics` to this member. The group leader refreshes
    /// the metadata of all topics first, so any other topic that already existed was assigned to another member.
    pub(super) fn assigned<'a>(&mut self, topics: impl Iterator<Item = &'a String>) {
        let ours: BTreeSet<&str> = topics.map(String::as_str).collect();
        self.clear_if(|topic, missing| matches(topic, ours.iter().copied()) || missing.found_at.is_some());
    }

    /// Clears topics that have existed for [`ISSUE_TTL`] without a rebalance. The metadata refresh changed nothing,
    /// so the group already knew the topic and another member reads it.
    pub(super) fn expire(&mut self, now: Duration) {
        self.clear_if(|_, missing| missing.found_at.is_some_and(|at| now.saturating_sub(at) >= ISSUE_TTL));
    }

    fn clear_if(&mut self, is_readable: impl Fn(&String, &MissingTopic) -> bool) {
        let before = self.missing.len();
        self.missing.retain(|topic, missing| {
            let read = is_readable(topic, missing);
            if read {
                tracing::info!(topic, "the topic can be read now");
            }
            !read
        });
        if self.missing.len() < before {
            self.update_health();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{SECOND, only_reason};
    use super::*;

    fn new() -> (HealthCell, TopicHealth) {
        let health = HealthCell::default();
        (
            health.clone(),
            TopicHealth::new(health, ["typo", "late", "a", "b", "c", "d"].map(String::from).into()),
        )
    }

    fn report_missing(topics: &mut TopicHealth, topic: &str, now: Duration) {
        let text = format!("Subscribed topic not available: {topic}: Broker: Unknown topic or partition");
        assert!(topics.record_error(Code::UnknownTopicOrPartition, &text, now));
    }

    #[test]
    fn missing_topic_is_reported_until_it_is_assigned() {
        let (health, mut topics) = new();
        // The client reports the error once, and progress on other topics does not clear it.
        report_missing(&mut topics, "typo", SECOND);
        topics.expire(1_000 * SECOND);
        topics.observe_exists("orders", SECOND);
        topics.assigned(["orders".to_owned()].iter());
        assert!(only_reason(&health).contains("no messages can be read from typo"));
        assert_eq!(topics.due(2 * SECOND), Vec::<String>::new());
        assert_eq!(topics.due(6 * SECOND), ["typo"]);
        topics.assigned(["typo".to_owned()].iter());
        assert!(health.read().reasons.is_empty());
    }

    #[test]
    fn created_topic_is_reported_until_the_group_has_assigned_it() {
        let (health, mut topics) = new();
        let create_late = |topics: &mut TopicHealth| {
            report_missing(topics, "late", SECOND);
            topics.observe_exists("late", 10 * SECOND);
            topics.observe_exists("late", 15 * SECOND);
        };
        create_late(&mut topics);
        assert!(only_reason(&health).contains("has not assigned it yet"));
        assert_eq!(topics.due(20 * SECOND), ["late"]);
        // This member gets no partition, so the topic was assigned to another member.
        topics.assigned([].iter());
        assert!(health.read().reasons.is_empty());
        // If the group already knew the topic, there is no rebalance and the issue expires.
        create_late(&mut topics);
        topics.expire(69 * SECOND);
        assert!(health.read().is_degraded());
        topics.expire(70 * SECOND);
        assert!(health.read().reasons.is_empty());
    }

    #[test]
    fn pattern_fails_readiness_until_it_matches_and_a_deleted_match_is_no_issue() {
        let health = HealthCell::default();
        let mut topics = TopicHealth::new(health.clone(), vec!["^(?:a|b)-.*".to_owned()]);
        report_missing(&mut topics, "^(?:a|b)-.*", SECOND);
        topics.assigned(["c-1".to_owned()].iter());
        assert!(!health.read().ready);
        topics.assigned(["a-1".to_owned()].iter());
        report_missing(&mut topics, "b-1", SECOND);
        assert!(health.read().reasons.is_empty());
    }

    #[test]
    fn missing_topics_are_checked_round_robin() {
        let (_, mut topics) = new();
        for topic in ["a", "b", "c", "d"] {
            report_missing(&mut topics, topic, Duration::ZERO);
        }
        assert_eq!(topics.due(10 * SECOND), ["a", "b", "c"]);
        assert_eq!(topics.due(20 * SECOND), ["d", "a", "b"]);
    }
}
