//! Topics that nobody reads: they are not there, or this user may not see them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use einmal::worker::HealthCell;
use rdkafka::error::RDKafkaErrorCode as Code;
use regex_lite::Regex;

use super::{ISSUE_TTL, report};

pub(super) const TOPICS: &str = "kafka topics";

/// How the client begins what it says of such a topic. It says it once.
const NOT_AVAILABLE: &str = "Subscribed topic not available: ";
/// So often it is asked whether such a topic is there now.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A pattern needs the metadata of all topics, so it is checked less often.
const PATTERN_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Of so many topics: closing waits for what is asked.
const MAX_TOPICS_PER_CHECK: usize = 3;

pub(crate) fn is_pattern(subscribed: &str) -> bool {
    subscribed.starts_with('^')
}

/// Whether a subscribed name or pattern matches any of `topics`.
pub(crate) fn matches<'a>(subscribed: &str, mut topics: impl Iterator<Item = &'a str>) -> bool {
    match is_pattern(subscribed) {
        true => Regex::new(subscribed).is_ok_and(|pattern| topics.any(|topic| pattern.is_match(topic))),
        false => topics.any(|topic| topic == subscribed),
    }
}

/// They stay until they can be read.
#[derive(Debug)]
pub(super) struct TopicHealth {
    health: HealthCell,
    subscription: Vec<String>,
    missing: BTreeMap<String, MissingTopic>,
    next_check: Duration,
    /// The last one that was asked for: the next time it goes on behind it.
    last_checked: String,
}

/// A topic that nobody reads.
#[derive(Debug)]
struct MissingTopic {
    /// What the client says of it.
    reason: String,
    /// It is there since then, and the group does not know yet.
    found_at: Option<Duration>,
}

impl TopicHealth {
    pub(super) const fn new(health: HealthCell, subscription: Vec<String>) -> Self {
        Self { health, subscription, missing: BTreeMap::new(), next_check: Duration::ZERO, last_checked: String::new() }
    }

    /// Notes what the client says, if it is of a topic.
    pub(super) fn reported(&mut self, code: Code, reason: &str, now: Duration) -> bool {
        let text = reason.strip_prefix(NOT_AVAILABLE).and_then(|rest| rest.split_once(": "));
        let Some((topic, _)) = text else { return false };
        // Nobody expects a deleted topic back if only a pattern had matched it.
        if code == Code::UnknownTopicOrPartition && !self.subscription.iter().any(|name| name == topic) {
            tracing::info!(topic, "a topic that matched a pattern was deleted");
            return true;
        }
        tracing::error!(%code, topic, "a topic can't be read");
        self.missing.insert(topic.to_owned(), MissingTopic { reason: code.to_string(), found_at: None });
        self.next_check = now + CHECK_INTERVAL;
        self.update_health();
        true
    }

    fn update_health(&self) {
        if self.missing.is_empty() {
            return self.health.clear(TOPICS);
        }
        let text = |(topic, missing): (&String, &MissingTopic)| match missing.found_at {
            None => format!("{topic} ({})", missing.reason),
            Some(_) => format!("{topic} (it is there now, and the group has not given it to a member yet)"),
        };
        let all: Vec<_> = self.missing.iter().map(text).collect();
        let can_work = self.subscription.iter().any(|topic| !self.missing.contains_key(topic));
        report(&self.health, TOPICS, format!("nothing can be read of {}", all.join(", ")), can_work);
    }

    /// Those that may be there by now, when it is time to ask.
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

    /// Notes that a topic is there.
    pub(super) fn observe_exists(&mut self, topic: &str, now: Duration) {
        let Some(missing) = self.missing.get_mut(topic) else { return };
        if missing.found_at.is_none() {
            missing.found_at = Some(now);
            tracing::info!(topic, "the topic is there now");
            self.update_health();
        }
    }

    /// Notes that the group has given out its partitions, and these `topics` to this member. Who leads the group
    /// looks for all topics before that: one that was there then is another member's.
    pub(super) fn assigned<'a>(&mut self, topics: impl Iterator<Item = &'a String>) {
        let ours: BTreeSet<&str> = topics.map(String::as_str).collect();
        self.clear_if(|topic, missing| matches(topic, ours.iter().copied()) || missing.found_at.is_some());
    }

    /// The client was made to look and saw nothing new: it has known the topic, and another member has it.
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
        (health.clone(), TopicHealth::new(health, ["typo", "late", "a", "b", "c", "d"].map(String::from).into()))
    }

    fn miss(topics: &mut TopicHealth, topic: &str, now: Duration) {
        let text = format!("Subscribed topic not available: {topic}: Broker: Unknown topic or partition");
        assert!(topics.reported(Code::UnknownTopicOrPartition, &text, now));
    }

    #[test]
    fn missing_topic_is_reported_until_it_is_assigned() {
        let (health, mut topics) = new();
        // The client says it once, and other topics go on.
        miss(&mut topics, "typo", SECOND);
        topics.expire(1_000 * SECOND);
        topics.observe_exists("orders", SECOND);
        topics.assigned(["orders".to_owned()].iter());
        assert!(only_reason(&health).contains("nothing can be read of typo"));
        assert_eq!(topics.due(2 * SECOND), Vec::<String>::new());
        assert_eq!(topics.due(6 * SECOND), ["typo"]);
        topics.assigned(["typo".to_owned()].iter());
        assert!(health.read().reasons.is_empty());
    }

    #[test]
    fn created_topic_is_reported_until_the_group_has_assigned_it() {
        let (health, mut topics) = new();
        let late = |topics: &mut TopicHealth| {
            miss(topics, "late", SECOND);
            topics.observe_exists("late", 10 * SECOND);
            topics.observe_exists("late", 15 * SECOND);
        };
        late(&mut topics);
        assert!(only_reason(&health).contains("has not given it to a member yet"));
        assert_eq!(topics.due(20 * SECOND), ["late"]);
        // To this member nothing, so that it is another's.
        topics.assigned([].iter());
        assert!(health.read().reasons.is_empty());
        // Or the group knew before: then it gives out nothing anew.
        late(&mut topics);
        topics.expire(69 * SECOND);
        assert!(health.read().is_degraded());
        topics.expire(70 * SECOND);
        assert!(health.read().reasons.is_empty());
    }

    #[test]
    fn pattern_fails_readiness_until_it_matches_and_a_deleted_match_is_no_issue() {
        let health = HealthCell::default();
        let mut topics = TopicHealth::new(health.clone(), vec!["^(?:a|b)-.*".to_owned()]);
        miss(&mut topics, "^(?:a|b)-.*", SECOND);
        topics.assigned(["c-1".to_owned()].iter());
        assert!(!health.read().ready);
        topics.assigned(["a-1".to_owned()].iter());
        miss(&mut topics, "b-1", SECOND);
        assert!(health.read().reasons.is_empty());
    }

    #[test]
    fn missing_topics_are_checked_round_robin() {
        let (_, mut topics) = new();
        for topic in ["a", "b", "c", "d"] {
            miss(&mut topics, topic, Duration::ZERO);
        }
        assert_eq!(topics.due(10 * SECOND), ["a", "b", "c"]);
        assert_eq!(topics.due(20 * SECOND), ["d", "a", "b"]);
    }
}
