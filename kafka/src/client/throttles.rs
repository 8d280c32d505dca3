//! Tracks the brokers that throttle this consumer because it has exceeded a quota.
//!
//! Such a broker responds to a fetch with a throttle time and no messages, and then ignores the connection for that
//! time. This looks like a stalled client, but a new client would be throttled too. Only one statistics report shows the
//! throttle time, so its end is remembered.

use std::collections::BTreeMap;
use std::time::Duration;

use rdkafka::statistics::{Broker, Partition};

/// How long a throttle is remembered beyond its end. Two statistics reports bridge the gap until the next throttle.
const MARGIN: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct Throttles {
    /// When each broker's throttle ends, by node ID.
    ends: BTreeMap<i32, Duration>,
}

impl Throttles {
    /// Records the throttle times in a statistics report, and forgets the throttles that have ended.
    pub(crate) fn observe<'a>(&mut self, brokers: impl IntoIterator<Item = &'a Broker>, now: Duration) {
        let was_throttled = !self.ends.is_empty();
        self.ends.retain(|_, end| now < *end);
        // The ID -1 stands for a bootstrap address here, but for a missing leader in a partition's statistics.
        for broker in brokers.into_iter().filter(|broker| broker.nodeid >= 0) {
            if let Some(window) = broker.throttle.as_ref().filter(|window| window.max > 0) {
                let end = now + Duration::from_millis(window.max.unsigned_abs()) + MARGIN;
                self.ends.entry(broker.nodeid).and_modify(|known| *known = end.max(*known)).or_insert(end);
            }
        }
        match (was_throttled, !self.ends.is_empty()) {
            (false, true) => tracing::info!("a broker throttles this consumer, which has exceeded a quota"),
            (true, false) => tracing::info!("no broker throttles this consumer any more"),
            _ => {}
        }
    }

    /// Returns whether a throttle delays the partition's fetches. It does not explain a partition that never started.
    pub(crate) fn delays(&self, partition: &Partition) -> bool {
        partition.fetch_state == "active" && self.ends.contains_key(&partition.broker)
    }
}

#[cfg(test)]
mod tests {
    use rdkafka::statistics::Window;

    use super::*;

    fn broker(nodeid: i32, throttle_millis: i64) -> Broker {
        let throttle = Some(Window { max: throttle_millis, ..Window::default() });
        Broker { nodeid, throttle, ..Broker::default() }
    }

    fn partition(broker: i32, fetch_state: &str) -> Partition {
        Partition { broker, fetch_state: fetch_state.into(), ..Partition::default() }
    }

    #[test]
    fn throttle_is_remembered_until_it_has_ended() {
        let mut throttles = Throttles::default();
        throttles.observe([&broker(1, 40_000)], Duration::ZERO);
        // A shorter throttle on another connection does not end the first.
        throttles.observe([&broker(1, 1)], Duration::from_secs(5));
        throttles.observe([&broker(1, 0)], Duration::from_secs(49));
        assert!(throttles.delays(&partition(1, "active")));
        throttles.observe([&broker(1, 0)], Duration::from_secs(50));
        assert!(!throttles.delays(&partition(1, "active")));
    }

    #[test]
    fn throttle_delays_only_the_started_partitions_of_its_broker() {
        let mut throttles = Throttles::default();
        throttles.observe([&broker(-1, 500), &broker(1, 500), &broker(2, 0)], Duration::ZERO);
        assert!(throttles.delays(&partition(1, "active")));
        assert!(!throttles.delays(&partition(1, "none")));
        assert!(!throttles.delays(&partition(2, "active")));
        assert!(!throttles.delays(&partition(-1, "active")));
    }
}
