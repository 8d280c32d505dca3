//! Decides when a client that has stopped fetching is replaced.
//!
//! librdkafka does not always recover by itself. For example, it never repeats a request for committed offsets that
//! the broker has rejected with `NotCoordinator`. The partitions then don't start, and a later revocation never
//! completes, so that other members wait too. It can also forget all addresses if a metadata response lists no broker,
//! which happens while the last broker of a cluster shuts down.
//!
//! A new client costs the group a rebalance. So a partition's stall counts only while the probe's client can reach it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use einmal::Backoff;
use rdkafka::statistics::Broker;

use crate::source::TopicPartition;

/// How long a stall may last. The first timeout lets the health issue appear, and it grows while new clients stall too.
const TIMEOUT: Backoff = Backoff::doubling(Duration::from_secs(35), Duration::from_secs(600));
/// How long a broker may be in the state `INIT` before it counts as idle. A client that is not connected tries one every
/// second.
const IDLE_MICROS: i64 = 5_000_000;

#[derive(Debug, Default)]
pub(crate) struct Stalls {
    /// The partitions that are not fetched, each with the time since which the probe has reached it.
    partitions: BTreeMap<Arc<TopicPartition>, Option<Duration>>,
    /// Since when the client has been releasing partitions that the worker has already drained.
    unassigning_since: Option<Duration>,
    /// Since when the client has had no address to connect to.
    without_brokers_since: Option<Duration>,
    /// Whether the client has named a cause that a new client would meet too. That cause may hide another, so it only
    /// postpones the replacement.
    pub(crate) needs_operator: bool,
    /// The number of replacements in a row.
    replacements: u32,
    replaced_at: Duration,
}

impl Stalls {
    /// Records the client's join state and its stalled partitions. Without a coordinator, a revocation normally waits
    /// for the last commit.
    pub(crate) fn observe<'a>(
        &mut self,
        join_state: &str,
        has_coordinator: bool,
        stalled: impl IntoIterator<Item = &'a Arc<TopicPartition>>,
        now: Duration,
    ) {
        self.partitions =
            stalled.into_iter().map(|tp| (tp.clone(), self.partitions.get(tp).copied().flatten())).collect();
        self.unassigning_since = (has_coordinator && join_state.ends_with("unassign-to-complete"))
            .then(|| self.unassigning_since.unwrap_or(now));
    }

    /// Records whether the client has the address of any broker, reachable or not.
    ///
    /// A broker that librdkafka has discarded stays listed and idle for as long as anything refers to it. A client that
    /// looks for its coordinator would connect to any other. The state does not show that by itself, because a client
    /// whose connections are refused recreates its brokers, in the state `INIT`, many times a second.
    pub(crate) fn observe_brokers<'a>(
        &mut self,
        brokers: impl IntoIterator<Item = &'a Broker>,
        has_coordinator: bool,
        now: Duration,
    ) {
        // The other sources are librdkafka's placeholders, such as the one for the coordinator.
        let has_address = brokers.into_iter().any(|broker| {
            let is_idle = broker.state == "INIT" && broker.stateage >= IDLE_MICROS;
            matches!(&*broker.source, "configured" | "learned") && (has_coordinator || !is_idle)
        });
        self.without_brokers_since = (!has_address).then(|| self.without_brokers_since.unwrap_or(now));
    }

    /// Records the partitions that the probe has just reached.
    pub(crate) fn observe_reachable(&mut self, reachable: &BTreeSet<&Arc<TopicPartition>>, now: Duration) {
        for (tp, since) in &mut self.partitions {
            *since = reachable.contains(tp).then(|| since.unwrap_or(now));
        }
    }

    /// Forgets the stalls. The client fetches nothing while the worker drains revoked partitions.
    pub(crate) fn reset(&mut self) {
        self.partitions.clear();
        (self.unassigning_since, self.without_brokers_since) = (None, None);
    }

    /// Describes a stall for which the client must be replaced now, and counts the replacement.
    pub(crate) fn take_overdue(&mut self, now: Duration) -> Option<String> {
        if now.saturating_sub(self.replaced_at) > 2 * TIMEOUT.ceiling(self.replacements + 1) {
            self.replacements = 0;
        }
        let timeout = TIMEOUT.ceiling(self.replacements + 1);
        let fetch_timeout = if self.needs_operator { TIMEOUT.max } else { timeout };
        let is_overdue =
            |since: Option<Duration>, timeout: Duration| since.is_some_and(|since| now >= since + timeout);
        let stall = match self.partitions.iter().find(|(_, since)| is_overdue(**since, fetch_timeout)) {
            Some((tp, _)) => {
                format!("has not fetched {tp} for {fetch_timeout:?}, although the partition is available")
            }
            None if is_overdue(self.unassigning_since, timeout) => {
                format!("has not completed a revocation for {timeout:?}")
            }
            None if is_overdue(self.without_brokers_since, timeout) => {
                format!("has had no address of a broker for {timeout:?}")
            }
            None => return None,
        };
        *self = Self { replacements: self.replacements + 1, replaced_at: now, ..Self::default() };
        Some(stall)
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::sync::Mutex;

    use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
    use rdkafka::{ClientConfig, ClientContext, Statistics};

    use super::*;

    /// Returns the seconds at which the client is replaced, if one partition is stalled throughout.
    fn replacements(join_state: &str, is_reachable: impl Fn(u64) -> bool) -> Vec<u64> {
        let tp = Arc::new(TopicPartition { topic: "orders".into(), partition: 0 });
        let mut stalls = Stalls::default();
        let is_replaced = |second: &u64| {
            let now = Duration::from_secs(*second);
            stalls.observe(join_state, true, [&tp], now);
            stalls.observe_reachable(&is_reachable(*second).then_some(&tp).into_iter().collect(), now);
            stalls.take_overdue(now).is_some()
        };
        (0..400).filter(is_replaced).collect()
    }

    #[test]
    fn stall_counts_only_while_the_partition_is_reachable() {
        assert_eq!(replacements("steady", |second| !(30..300).contains(&second)), [335]);
    }

    #[test]
    fn timeout_doubles_only_while_new_clients_stall_too() {
        assert_eq!(replacements("steady", |_| true), [35, 106, 247]);
        assert_eq!(replacements("steady", |second| !(40..300).contains(&second)), [35, 335]);
    }

    #[test]
    fn known_cause_only_postpones_the_replacement() {
        let tp = Arc::new(TopicPartition { topic: "orders".into(), partition: 0 });
        let mut stalls = Stalls { needs_operator: true, ..Stalls::default() };
        stalls.observe("steady", true, [&tp], Duration::ZERO);
        stalls.observe_reachable(&[&tp].into(), Duration::ZERO);
        assert_eq!(
            (0..700).find(|second| stalls.take_overdue(Duration::from_secs(*second)).is_some()),
            Some(600)
        );
    }

    /// Returns whether the client is replaced, if its statistics list these brokers at intervals of five seconds.
    fn is_replaced(statistics: &[Vec<Broker>], has_coordinator: bool) -> bool {
        let mut stalls = Stalls::default();
        (0..).step_by(5).map(Duration::from_secs).zip(statistics).any(|(now, brokers)| {
            stalls.observe_brokers(brokers, has_coordinator, now);
            stalls.take_overdue(now).is_some()
        })
    }

    #[test]
    fn idle_broker_is_no_address_for_a_client_without_a_coordinator() {
        let always = |source: &str, state: &str| {
            let broker = Broker {
                source: source.into(),
                state: state.into(),
                stateage: IDLE_MICROS,
                ..Broker::default()
            };
            vec![vec![broker]; 20]
        };
        assert!(
            is_replaced(&always("learned", "INIT"), false) && is_replaced(&always("logical", "UP"), true)
        );
        assert!(!is_replaced(&always("learned", "INIT"), true));
        assert!(!is_replaced(&always("configured", "CONNECT"), false));
    }

    /// Records the brokers in each of a real client's statistics.
    #[derive(Default)]
    struct Recorder(Mutex<Vec<Vec<Broker>>>);

    impl ClientContext for Recorder {
        fn stats(&self, statistics: Statistics) {
            self.0.lock().unwrap().push(statistics.brokers.into_values().collect());
        }
    }

    impl ConsumerContext for Recorder {}

    #[test]
    fn client_whose_connections_are_refused_is_not_replaced() {
        let closed = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let mut client = ClientConfig::new();
        client.set("bootstrap.servers", closed.to_string()).set("group.id", "refused");
        client.set("statistics.interval.ms", "20");
        let consumer: BaseConsumer<_> = client.create_with_context(Recorder::default()).unwrap();
        consumer.subscribe(&["orders"]).unwrap();
        let statistics = || consumer.context().0.lock().unwrap().clone();
        while statistics().len() < 50 {
            let _ = consumer.poll(Duration::from_millis(20));
        }
        assert!(!is_replaced(&statistics(), false));
    }

    #[test]
    fn revocation_without_a_coordinator_is_no_stall() {
        let mut stalls = Stalls::default();
        stalls.observe("wait-unassign-to-complete", false, [], Duration::ZERO);
        assert_eq!(stalls.take_overdue(Duration::from_secs(100)), None);
    }

    #[test]
    fn incomplete_revocation_is_a_stall_but_waiting_for_other_members_is_not() {
        assert_eq!(replacements("wait-incr-unassign-to-complete", |_| false), [35, 106, 247]);
        assert!(replacements("wait-join", |_| false).is_empty());
    }
}
