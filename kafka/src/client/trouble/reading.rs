//! What the client does not read, though the group has given it to this member.
//!
//! The client says once what keeps it from a partition or from its group, mostly not which partition it is, and never
//! that it is over. Its own statistics show that.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use einmal::worker::HealthCell;
use rdkafka::Statistics;
use rdkafka::statistics::Broker;

use crate::source::TopicPartition;

const READING: &str = "kafka reading";

/// A partition that is not read for so long is a trouble, whatever the client says.
const UNREAD_FOR: Duration = Duration::from_secs(30);
/// So many partitions are named.
const NAMED: usize = 10;

#[derive(Debug)]
pub(super) struct Reading {
    health: HealthCell,
    /// What the client has reported.
    reported: Option<String>,
    /// Nothing was wrong in the statistics before: those alone can be older than the report.
    was_fine: bool,
    /// Partitions that are not read, and since when.
    unread: BTreeMap<Arc<TopicPartition>, Duration>,
}

impl Reading {
    pub(super) const fn new(health: HealthCell) -> Self {
        Self { health, reported: None, was_fine: false, unread: BTreeMap::new() }
    }

    /// Notes what the client reports. It holds until the statistics show that everything is read.
    pub(super) fn reported(&mut self, sentence: String, now: Duration) {
        (self.reported, self.was_fine) = (Some(sentence), false);
        self.tell(now);
    }

    /// Notes what the statistics show: whether the client `is_member` of its group, and what it does not read.
    pub(super) fn looked(&mut self, is_member: bool, unread: Vec<Arc<TopicPartition>>, now: Duration) {
        self.unread.retain(|partition, _| unread.contains(partition));
        for partition in unread {
            self.unread.entry(partition).or_insert(now);
        }
        let is_fine = is_member && self.unread.is_empty();
        if std::mem::replace(&mut self.was_fine, is_fine) && is_fine {
            self.reported = None;
        }
        self.tell(now);
    }

    fn tell(&self, now: Duration) {
        let counts = |since: Duration| self.reported.is_some() || now.saturating_sub(since) >= UNREAD_FOR;
        let unread =
            self.unread.iter().filter(|(_, since)| counts(**since)).map(|(partition, _)| &**partition);
        let unread: Vec<_> = unread.collect();
        let names = some_of(&unread);
        let sentence = match &self.reported {
            None if unread.is_empty() => return self.health.clear(READING),
            None => format!("nothing can be read of {names}, for {UNREAD_FOR:?} or longer"),
            Some(reported) if unread.is_empty() => reported.clone(),
            Some(reported) => format!("{reported}; nothing is read of {names}"),
        };
        self.health.trouble(READING, sentence);
    }
}

/// Their names, but for those that are too many.
pub(crate) fn some_of(partitions: &[&TopicPartition]) -> String {
    let some: Vec<_> = partitions.iter().take(NAMED).map(ToString::to_string).collect();
    let some = some.join(", ");
    match partitions.len().saturating_sub(NAMED) {
        0 => some,
        more => format!("{some} and {more} more"),
    }
}

/// Whether the client has its place in the group, with partitions or without.
pub(crate) fn is_member(statistics: &Statistics) -> bool {
    statistics.cgrp.as_ref().is_some_and(|group| group.join_state == "steady")
}

/// Whether the client reads this partition: the last fetch was answered, and told where the log ends.
pub(crate) fn is_read(statistics: &Statistics, at: &TopicPartition) -> bool {
    let partition = statistics.topics.get(&*at.topic).and_then(|topic| topic.partitions.get(&at.partition));
    partition.is_some_and(|partition| {
        let is_up = |broker: &Broker| {
            broker.nodeid == partition.broker && broker.source != "logical" && broker.state == "UP"
        };
        partition.fetch_state == "active"
            && partition.hi_offset >= 0
            && statistics.brokers.values().any(is_up)
    })
}

#[cfg(test)]
mod tests {
    use super::super::tests::{SECOND, only_reason};
    use super::*;

    fn new() -> (HealthCell, Reading) {
        let health = HealthCell::default();
        (health.clone(), Reading::new(health))
    }

    fn some(count: i32) -> Vec<Arc<TopicPartition>> {
        let one = |partition| Arc::new(TopicPartition { topic: "orders".into(), partition });
        (0..count).map(one).collect()
    }

    #[test]
    fn what_is_reported_holds_until_everything_is_read() {
        let (health, mut reading) = new();
        reading.reported("no offset".to_owned(), SECOND);
        // They can be older than the report.
        reading.looked(true, some(0), 2 * SECOND);
        assert_eq!(only_reason(&health), "no offset");
        for minute in 1..100 {
            reading.looked(true, some(2), minute * 60 * SECOND);
            assert_eq!(only_reason(&health), "no offset; nothing is read of orders [0], orders [1]");
        }
        reading.looked(false, some(0), 6_000 * SECOND);
        reading.looked(false, some(0), 6_005 * SECOND);
        reading.looked(true, some(0), 6_010 * SECOND);
        assert_eq!(only_reason(&health), "no offset");
        reading.looked(true, some(0), 6_015 * SECOND);
        assert!(health.read().ready);
    }

    #[test]
    fn a_partition_that_stands_still_in_silence_is_said_too() {
        let (health, mut reading) = new();
        reading.looked(true, some(12), SECOND);
        reading.looked(true, some(12), 30 * SECOND);
        assert!(health.read().ready);
        reading.looked(true, some(12), 31 * SECOND);
        let reason = only_reason(&health);
        assert!(reason.contains("orders [0], orders [1], orders [2]") && reason.contains("and 2 more"));
        reading.looked(true, some(0), 32 * SECOND);
        assert!(health.read().ready);
        // A new one, so that it counts anew.
        reading.looked(true, some(1), 33 * SECOND);
        assert!(health.read().ready);
    }
}
