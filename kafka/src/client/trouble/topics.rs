//! Topics that nobody reads: they are not there, or this user may not see them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use einmal::worker::HealthCell;
use rdkafka::error::RDKafkaErrorCode as Code;

use super::TROUBLE_FOR;

const TOPICS: &str = "kafka topics";

/// How the client begins what it says of such a topic. It says it once.
const NOT_AVAILABLE: &str = "Subscribed topic not available: ";
/// So often it is asked whether such a topic is there now.
const ASK_EVERY: Duration = Duration::from_secs(5);
/// Of so many topics: closing waits for what is asked.
const ASK_AT_ONCE: usize = 3;

/// They stay until they can be read.
#[derive(Debug)]
pub(super) struct Topics {
    health: HealthCell,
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
    pub(super) const fn new(health: HealthCell) -> Self {
        Self { health, missing: BTreeMap::new(), ask_at: Duration::ZERO, asked: String::new() }
    }

    /// Notes what the client says, if it is of a topic.
    pub(super) fn reported(&mut self, code: Code, reason: &str, now: Duration) -> bool {
        let said = reason.strip_prefix(NOT_AVAILABLE).and_then(|rest| rest.split_once(':'));
        let Some((topic, _)) = said else { return false };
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
        self.health.trouble(TOPICS, format!("nothing can be read of {}", all.join(", ")));
    }

    /// Those that may be there by now, when it is time to ask.
    pub(super) fn due(&mut self, now: Duration) -> Vec<String> {
        if self.missing.is_empty() || now < self.ask_at {
            return Vec::new();
        }
        self.ask_at = now + ASK_EVERY;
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
        let ours: BTreeSet<&String> = topics.collect();
        self.read_now(|topic, missing| ours.contains(topic) || missing.found_at.is_some());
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
        (health.clone(), Topics::new(health))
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
        assert!(health.read().ready);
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
        assert!(health.read().ready);
        // Or the group knew before: then it gives out nothing anew.
        late(&mut topics);
        topics.expire(69 * SECOND);
        assert!(!health.read().ready);
        topics.expire(70 * SECOND);
        assert!(health.read().ready);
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
