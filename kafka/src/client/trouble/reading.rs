//! What the client does not read, though the group has given it to this member.
//!
//! The client says once what keeps it from a partition or from its group, mostly not which partition it is, and never
//! that it is over. Its own statistics show that.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use einmal::worker::HealthCell;
use rdkafka::Statistics;
use rdkafka::statistics::{Broker, Partition};

use super::report;
use crate::source::TopicPartition;

pub(super) const READING: &str = "kafka reading";

/// A partition that is not read for so long is a trouble, whatever the client says.
const UNREAD_FOR: Duration = Duration::from_secs(30);
/// So many partitions are named.
const NAMED: usize = 10;

/// A partition that is not read, and the best known cause.
pub(crate) type Unread = (Arc<TopicPartition>, &'static str);

#[derive(Debug)]
pub(super) struct Reading {
    health: HealthCell,
    /// While this is true, the issue does not fail readiness.
    pub(super) can_work: bool,
    /// What the client has reported.
    reported: Option<String>,
    /// Nothing was wrong in the statistics before: those alone can be older than the report.
    was_fine: bool,
    /// Partitions that are not read, since when, and why.
    unread: BTreeMap<Arc<TopicPartition>, (Duration, &'static str)>,
}

impl Reading {
    pub(super) const fn new(health: HealthCell) -> Self {
        Self { health, can_work: false, reported: None, was_fine: false, unread: BTreeMap::new() }
    }

    /// Notes what the client reports. It holds until the statistics show that everything is read.
    pub(super) fn reported(&mut self, sentence: String, now: Duration) {
        (self.reported, self.was_fine) = (Some(sentence), false);
        self.tell(now);
    }

    /// Notes what the statistics show: whether the client `is_member` of its group, and what it does not read.
    pub(super) fn looked(&mut self, is_member: bool, unread: Vec<Unread>, now: Duration) {
        let since =
            |partition: &Arc<TopicPartition>| self.unread.get(partition).map_or(now, |(since, _)| *since);
        self.unread = unread.into_iter().map(|(at, cause)| (at.clone(), (since(&at), cause))).collect();
        let is_fine = is_member && self.unread.is_empty();
        if std::mem::replace(&mut self.was_fine, is_fine) && is_fine {
            self.reported = None;
        }
        self.tell(now);
    }

    fn tell(&self, now: Duration) {
        let counts = |since: Duration| self.reported.is_some() || now.saturating_sub(since) >= UNREAD_FOR;
        let unread = || self.unread.iter().filter(|(_, (since, _))| counts(*since));
        let names = some_of(&unread().map(|(partition, _)| &**partition).collect::<Vec<_>>());
        let sentence = match (&self.reported, unread().next()) {
            (None, None) => return self.health.clear(READING),
            (None, Some((first, (_, cause)))) => {
                format!("nothing can be read of {names}, for {UNREAD_FOR:?} or longer ({first}: {cause})")
            }
            (Some(reported), None) => reported.clone(),
            (Some(reported), Some(_)) => format!("{reported}; nothing is read of {names}"),
        };
        if !self.can_work && self.reported.is_none() && !self.health.has_issue(READING) {
            tracing::warn!(issue = READING, "{sentence}");
        }
        report(&self.health, READING, sentence, self.can_work);
    }
}

/// Their names, but for those that are too many.
pub(crate) fn some_of(partitions: &[impl ToString]) -> String {
    let some: Vec<_> = partitions.iter().take(NAMED).map(ToString::to_string).collect();
    let some = some.join(", ");
    match partitions.len().saturating_sub(NAMED) {
        0 => some,
        more => format!("{some} and {more} more"),
    }
}

pub(crate) fn of_partition<'a>(statistics: &'a Statistics, at: &TopicPartition) -> Option<&'a Partition> {
    statistics.topics.get(&*at.topic)?.partitions.get(&at.partition)
}

/// Why the client can't fetch from this partition, if its statistics show a cause.
pub(crate) fn fetch_fault(
    statistics: &Statistics,
    at: &TopicPartition,
    timeout: Duration,
) -> Option<&'static str> {
    let Some(partition) = of_partition(statistics, at).filter(|partition| partition.broker >= 0) else {
        return Some("it has no leader");
    };
    let is_up = |broker: &&Broker| {
        broker.nodeid == partition.broker && broker.source != "logical" && broker.state == "UP"
    };
    let Some(broker) = statistics.brokers.values().find(is_up) else {
        return Some("the client has no connection to its broker");
    };
    let silent_for = Duration::from_micros(u64::try_from(broker.rxidle).unwrap_or(0));
    if broker.waitresp_cnt > 0 && silent_for > timeout {
        Some("its broker does not respond")
    } else if partition.fetch_state != "active" {
        Some("the client has no valid offset to fetch from")
    } else if partition.hi_offset < 0 {
        Some("its broker has not accepted a fetch request")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{SECOND, only_reason};
    use super::*;

    fn new() -> (HealthCell, Reading) {
        let health = HealthCell::default();
        (health.clone(), Reading::new(health))
    }

    fn some(count: i32) -> Vec<Unread> {
        let one = |partition| (Arc::new(TopicPartition { topic: "orders".into(), partition }), "no leader");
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
        assert!(health.read().reasons.is_empty());
    }

    #[test]
    fn a_partition_that_stands_still_in_silence_is_said_too() {
        let (health, mut reading) = new();
        reading.looked(true, some(12), SECOND);
        reading.looked(true, some(12), 30 * SECOND);
        assert!(health.read().reasons.is_empty());
        reading.looked(true, some(12), 31 * SECOND);
        let reason = only_reason(&health);
        assert!(reason.contains("orders [0], orders [1], orders [2]") && reason.contains("and 2 more"));
        assert!(reason.contains("no leader") && !health.read().ready);
        reading.can_work = true;
        reading.looked(true, some(12), 31 * SECOND);
        assert!(health.read().is_degraded());
        reading.looked(true, some(0), 32 * SECOND);
        assert!(health.read().reasons.is_empty());
        // A new one, so that it counts anew.
        reading.looked(true, some(1), 33 * SECOND);
        assert!(health.read().reasons.is_empty());
    }
}
