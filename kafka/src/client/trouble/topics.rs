//! Topics that nobody reads: they are not there, or this user may not see them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use einmal::worker::HealthCell;
use rdkafka::error::RDKafkaErrorCode as Code;
use regex_lite::Regex;

use super::{TROUBLE_FOR, report};

pub(super) const TOPICS: &str = "kafka topics";

/// How the client begins what it says of such a topic. It says it once.
const NOT_AVAILABLE: &str = "Subscribed topic not available: ";
/// So often it is asked whether such a topic is there now.
const ASK_EVERY: Duration = Duration::from_secs(5);
/// A pattern needs the metadata of all topics, so it is checked less often.
const ASK_FOR_PATTERN_EVERY: Duration = Duration::from_secs(30);
/// Of so many topics: closing waits for what is asked.
const ASK_AT_ONCE: usize = 3;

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
pub(super) struct Topics {
    health: HealthCell,
    subscription: Vec<String>,
    missing: BTreeMap<String, Missing>,
    ask_at: Duration,
    /// The last one that was asked for: the next time it goes on behind it.
    asked: String,
}

/// A topic that nobody reads.
#[derive(Debug)]
struct Missing {
    /// What the client says of it.
    why: String,
    /// It is there since then, and the group does not know yet.
    found_at: Option<Duration>,
}

impl Topics {
    pub(super) const fn new(health: HealthCell, subscription: Vec<String>) -> Self {
        Self { health, subscription, missing: BTreeMap::new(), ask_at: Duration::ZERO, asked: String::new() }
    }

    /// Notes what the client says, if it is of a topic.
    pub(super) fn reported(&mut self, code: Code, reason: &str, now: Duration) -> bool {
        let said = reason.strip_prefix(NOT_AVAILABLE).and_then(|rest| rest.split_once(": "));
        let Some((topic, _)) = said else { return false };
        // Nobody expects a deleted topic back if only a pattern had matched it.
        if code == Code::UnknownTopicOrPartition && !self.subscription.iter().any(|name| name == topic) {
            tracing::info!(topic, "a topic that matched a pattern was deleted");
            return true;
        }
        tracing::error!(%code, topic, "a topic can't be read");
        self.missing.insert(topic.to_owned(), Missing { why: code.to_string(), found_at: None });
        self.ask_at = now + ASK_EVERY;
        self.tell();
        true
    }

    fn tell(&self) {
        if self.missing.is_empty() {
            return self.health.clear(TOPICS);
        }
        let said = |(topic, missing): (&String, &Missing)| match missing.found_at {
            None => format!("{topic} ({})", missing.why),
            Some(_) => format!("{topic} (it is there now, and the group has not given it to a member yet)"),
        };
        let all: Vec<_> = self.missing.iter().map(said).collect();
        let can_work = self.subscription.iter().any(|topic| !self.missing.contains_key(topic));
        report(&self.health, TOPICS, format!("nothing can be read of {}", all.join(", ")), can_work);
    }

    /// Those that may be there by now, when it is time to ask.
    pub(super) fn due(&mut self, now: Duration) -> Vec<String> {
        if self.missing.is_empty() || now < self.ask_at {
            return Vec::new();
        }
        let only_patterns = self.missing.keys().all(|topic| is_pattern(topic));
        self.ask_at = now + if only_patterns { ASK_FOR_PATTERN_EVERY } else { ASK_EVERY };
        let behind = self.missing.keys().filter(|topic| **topic > self.asked);
        let before = self.missing.keys().filter(|topic| **topic <= self.asked);
        let ask: Vec<String> = behind.chain(before).take(ASK_AT_ONCE).cloned().collect();
        ask.last().into_iter().for_each(|last| self.asked.clone_from(last));
        ask
    }

    /// Notes that a topic is there.
    pub(super) fn is_there(&mut self, topic: &str, now: Duration) {
        let Some(missing) = self.missing.get_mut(topic) else { return };
        if missing.found_at.is_none() {
            missing.found_at = Some(now);
            tracing::info!(topic, "the topic is there now");
            self.tell();
        }
    }

    /// Notes that the group has given out its partitions, and these `topics` to this member. Who leads the group
    /// looks for all topics before that: one that was there then is another member's.
    pub(super) fn assigned<'a>(&mut self, topics: impl Iterator<Item = &'a String>) {
        let ours: BTreeSet<&str> = topics.map(String::as_str).collect();
        self.read_now(|topic, missing| matches(topic, ours.iter().copied()) || missing.found_at.is_some());
    }

    /// The client was made to look and saw nothing new: it has known the topic, and another member has it.
    pub(super) fn expire(&mut self, now: Duration) {
        self.read_now(|_, missing| missing.found_at.is_some_and(|at| now.saturating_sub(at) >= TROUBLE_FOR));
    }

    fn read_now(&mut self, is: impl Fn(&String, &Missing) -> bool) {
        let before = self.missing.len();
        self.missing.retain(|topic, missing| {
            let read = is(topic, missing);
            if read {
                tracing::info!(topic, "the topic can be read now");
            }
            !read
        });
        if self.missing.len() < before {
            self.tell();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{SECOND, only_reason};
    use super::*;

    fn new() -> (HealthCell, Topics) {
        let health = HealthCell::default();
        (health.clone(), Topics::new(health, ["typo", "late", "a", "b", "c", "d"].map(String::from).into()))
    }

    fn miss(topics: &mut Topics, topic: &str, now: Duration) {
        let said = format!("Subscribed topic not available: {topic}: Broker: Unknown topic or partition");
        assert!(topics.reported(Code::UnknownTopicOrPartition, &said, now));
    }

    #[test]
    fn a_topic_that_is_not_there_is_said_until_it_is() {
        let (health, mut topics) = new();
        // The client says it once, and other topics go on.
        miss(&mut topics, "typo", SECOND);
        topics.expire(1_000 * SECOND);
        topics.is_there("orders", SECOND);
        topics.assigned(["orders".to_owned()].iter());
        assert!(only_reason(&health).contains("nothing can be read of typo"));
        assert_eq!(topics.due(2 * SECOND), Vec::<String>::new());
        assert_eq!(topics.due(6 * SECOND), ["typo"]);
        topics.assigned(["typo".to_owned()].iter());
        assert!(health.read().reasons.is_empty());
    }

    #[test]
    fn a_topic_that_is_there_is_said_until_the_group_has_given_it_out() {
        let (health, mut topics) = new();
        let late = |topics: &mut Topics| {
            miss(topics, "late", SECOND);
            topics.is_there("late", 10 * SECOND);
            topics.is_there("late", 15 * SECOND);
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
        let mut topics = Topics::new(health.clone(), vec!["^(?:a|b)-.*".to_owned()]);
        miss(&mut topics, "^(?:a|b)-.*", SECOND);
        topics.assigned(["c-1".to_owned()].iter());
        assert!(!health.read().ready);
        topics.assigned(["a-1".to_owned()].iter());
        miss(&mut topics, "b-1", SECOND);
        assert!(health.read().reasons.is_empty());
    }

    #[test]
    fn each_of_many_topics_is_asked_for_in_its_turn() {
        let (_, mut topics) = new();
        for topic in ["a", "b", "c", "d"] {
            miss(&mut topics, topic, Duration::ZERO);
        }
        assert_eq!(topics.due(10 * SECOND), ["a", "b", "c"]);
        assert_eq!(topics.due(20 * SECOND), ["d", "a", "b"]);
    }
}
