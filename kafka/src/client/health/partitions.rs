//! The health issue for assigned partitions that the client does not read.
//!
//! The client reports a partition or group error only once, usually without naming the partition, and never reports
//! recovery. Its statistics show both which partitions are stalled and when they recover.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use einmal::__private::IssueKind;
use einmal::worker::HealthCell;
use rdkafka::Statistics;
use rdkafka::statistics::{Broker, Partition};

use super::report;
use crate::source::TopicPartition;

/// A partition that is stalled for this long is reported, even if the client has reported no error.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for a throttled partition, which normally has to wait for its turn.
const THROTTLED_TIMEOUT: Duration = Duration::from_secs(60);
/// The cause for a partition that has lag and makes no progress while its broker throttles the consumer.
pub(crate) const THROTTLED: &str = "its broker throttles this client, so raise the client's quota, which is usually \
     consumer_byte_rate";
/// The maximum number of partitions that an issue lists.
const MAX_LISTED: usize = 10;

/// A partition that is not read, and the best known cause.
pub(crate) type StalledPartition = (Arc<TopicPartition>, &'static str);

#[derive(Debug)]
pub(super) struct PartitionHealth {
    health: HealthCell,
    /// Whether the consumer reads at least some of its partitions, or has none. If so, the issue does not fail
    /// readiness.
    pub(super) can_work: bool,
    /// The last error that the client has reported.
    last_error: Option<String>,
    /// Whether the previous statistics report was healthy. An error clears only after two healthy reports in a row,
    /// because the first may be older than the error.
    was_healthy: bool,
    /// The stalled partitions, each with the start and the cause of its stall.
    stalled: BTreeMap<Arc<TopicPartition>, (Duration, &'static str)>,
}

impl PartitionHealth {
    pub(super) const fn new(health: HealthCell) -> Self {
        Self { health, can_work: false, last_error: None, was_healthy: false, stalled: BTreeMap::new() }
    }

    /// Records a client error. It is reported until the statistics show that all partitions are read.
    pub(super) fn record_error(&mut self, message: String, now: Duration) {
        (self.last_error, self.was_healthy) = (Some(message), false);
        self.update_health(now);
    }

    /// Records from the statistics whether the client is a group member and which partitions are stalled.
    pub(super) fn observe_statistics(
        &mut self,
        is_member: bool,
        stalled: Vec<StalledPartition>,
        now: Duration,
    ) {
        let since =
            |partition: &Arc<TopicPartition>| self.stalled.get(partition).map_or(now, |(since, _)| *since);
        self.stalled = stalled.into_iter().map(|(tp, cause)| (tp.clone(), (since(&tp), cause))).collect();
        // Under a quota, some partition is always waiting for its turn, which must not keep an old error alive.
        let is_healthy = is_member && self.stalled.values().all(|(_, cause)| *cause == THROTTLED);
        if std::mem::replace(&mut self.was_healthy, is_healthy) && is_healthy {
            self.last_error = None;
        }
        self.update_health(now);
    }

    /// Returns whether the partition has been stalled for longer than a throttle normally delays it.
    pub(super) fn has_missed_its_turn(&self, tp: &TopicPartition, now: Duration) -> bool {
        self.stalled.get(tp).is_some_and(|(since, _)| now.saturating_sub(*since) >= THROTTLED_TIMEOUT)
    }

    fn update_health(&self, now: Duration) {
        let timeout = |cause: &str| if cause == THROTTLED { THROTTLED_TIMEOUT } else { STALL_TIMEOUT };
        let is_reportable = |since: Duration, cause: &str| {
            // A client error says nothing about a partition that waits for its turn.
            (self.last_error.is_some() && cause != THROTTLED) || now.saturating_sub(since) >= timeout(cause)
        };
        let stalled = || self.stalled.iter().filter(|(_, (since, cause))| is_reportable(*since, cause));
        let names = format_list(&stalled().map(|(partition, _)| &**partition).collect::<Vec<_>>());
        let message = match (&self.last_error, stalled().next()) {
            (None, None) => return self.health.issue(IssueKind::KafkaReading).clear(),
            (None, Some((first, (_, cause)))) => {
                format!(
                    "no messages could be read from {names} for {:?} or longer ({first}: {cause})",
                    timeout(cause)
                )
            }
            (Some(last_error), None) => last_error.clone(),
            // A throttle that outlasts `socket.timeout.ms` causes errors, which must not hide the quota.
            (Some(last_error), Some((first, (_, THROTTLED)))) => {
                format!("{last_error}; no messages are read from {names} ({first}: {THROTTLED})")
            }
            (Some(last_error), Some(_)) => format!("{last_error}; no messages are read from {names}"),
        };
        if !self.can_work
            && self.last_error.is_none()
            && !self.health.issue(IssueKind::KafkaReading).is_reported()
        {
            tracing::warn!(issue = IssueKind::KafkaReading.name(), "{message}");
        }
        report(&self.health, IssueKind::KafkaReading, message, self.can_work);
    }
}

/// Joins the first [`MAX_LISTED`] partitions with commas, and appends the number of the others.
pub(crate) fn format_list(partitions: &[impl ToString]) -> String {
    let listed: Vec<_> = partitions.iter().take(MAX_LISTED).map(ToString::to_string).collect();
    let listed = listed.join(", ");
    match partitions.len().saturating_sub(MAX_LISTED) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

pub(crate) fn partition_statistics<'a>(
    statistics: &'a Statistics,
    tp: &TopicPartition,
) -> Option<&'a Partition> {
    statistics.topics.get(&*tp.topic)?.partitions.get(&tp.partition)
}

/// Returns why the client can't fetch from this partition, if its statistics show a cause.
pub(crate) fn fetch_problem(
    statistics: &Statistics,
    tp: &TopicPartition,
    timeout: Duration,
) -> Option<&'static str> {
    let Some(partition) = partition_statistics(statistics, tp).filter(|partition| partition.broker >= 0)
    else {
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

    fn new() -> (HealthCell, PartitionHealth) {
        let health = HealthCell::default();
        (health.clone(), PartitionHealth::new(health))
    }

    fn stalled_partitions(count: i32) -> Vec<StalledPartition> {
        let one = |partition| (Arc::new(TopicPartition { topic: "orders".into(), partition }), "no leader");
        (0..count).map(one).collect()
    }

    #[test]
    fn client_error_is_reported_until_no_partition_is_stalled() {
        let (health, mut partition_health) = new();
        partition_health.record_error("no offset".to_owned(), SECOND);
        // These statistics may be older than the error.
        partition_health.observe_statistics(true, stalled_partitions(0), 2 * SECOND);
        assert_eq!(only_reason(&health), "no offset");
        for minute in 1..100 {
            partition_health.observe_statistics(true, stalled_partitions(2), minute * 60 * SECOND);
            assert_eq!(only_reason(&health), "no offset; no messages are read from orders [0], orders [1]");
        }
        partition_health.observe_statistics(false, stalled_partitions(0), 6_000 * SECOND);
        partition_health.observe_statistics(false, stalled_partitions(0), 6_005 * SECOND);
        partition_health.observe_statistics(true, stalled_partitions(0), 6_010 * SECOND);
        assert_eq!(only_reason(&health), "no offset");
        partition_health.observe_statistics(true, stalled_partitions(0), 6_015 * SECOND);
        assert!(health.read().reasons.is_empty());
    }

    #[test]
    fn partition_that_stalls_without_an_error_is_reported_after_30_seconds() {
        let (health, mut partition_health) = new();
        partition_health.observe_statistics(true, stalled_partitions(12), SECOND);
        partition_health.observe_statistics(true, stalled_partitions(12), 30 * SECOND);
        assert!(health.read().reasons.is_empty());
        partition_health.observe_statistics(true, stalled_partitions(12), 31 * SECOND);
        let reason = only_reason(&health);
        assert!(reason.contains("orders [0], orders [1], orders [2]") && reason.contains("and 2 more"));
        assert!(reason.contains("no leader") && !health.read().ready);
        partition_health.can_work = true;
        partition_health.observe_statistics(true, stalled_partitions(12), 31 * SECOND);
        assert!(health.read().is_degraded());
        partition_health.observe_statistics(true, stalled_partitions(0), 32 * SECOND);
        assert!(health.read().reasons.is_empty());
        // A new stall starts a new timeout.
        partition_health.observe_statistics(true, stalled_partitions(1), 33 * SECOND);
        assert!(health.read().reasons.is_empty());
    }

    #[test]
    fn throttled_partition_is_reported_with_the_quota_after_a_minute() {
        let (health, mut partition_health) = new();
        let throttled = || stalled_partitions(1).into_iter().map(|(tp, _)| (tp, THROTTLED)).collect();
        partition_health.observe_statistics(true, throttled(), SECOND);
        partition_health.observe_statistics(true, throttled(), 60 * SECOND);
        assert!(health.read().reasons.is_empty());
        partition_health.observe_statistics(true, throttled(), 61 * SECOND);
        assert!(only_reason(&health).contains("consumer_byte_rate"));
        partition_health.record_error("timed out".to_owned(), 62 * SECOND);
        let reason = only_reason(&health);
        assert!(reason.contains("timed out") && reason.contains("consumer_byte_rate"));
        partition_health.observe_statistics(true, throttled(), 67 * SECOND);
        partition_health.observe_statistics(true, throttled(), 72 * SECOND);
        let reason = only_reason(&health);
        assert!(!reason.contains("timed out") && reason.contains("for 60s"), "{reason}");
    }
}
