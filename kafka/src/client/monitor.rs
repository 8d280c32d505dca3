//! Derives health issues and consumer lag from the consumer's state and the client's statistics.

use std::time::Duration;

use einmal::__private::IssueKind;
use rdkafka::statistics::{Statistics, Topic};

use crate::client::health::partitions::{THROTTLED, fetch_problem, format_list, partition_statistics};
use crate::client::health::report;
use crate::client::metadata::MetadataRequest;
use crate::client::probe::{Request, Response};
use crate::client::resets::Reset;
use crate::client::state::{ConsumerState, RestartReason, now};
use crate::client::subscription::is_assigned;
use crate::client::topics::TopicEvent;
use crate::names;
use crate::offsets::partition::{Partition, StartCheck};

/// A transaction that blocks a partition for this long is reported. Producers time out after a minute by default.
const OPEN_TRANSACTION_THRESHOLD: Duration = Duration::from_secs(30);

impl ConsumerState {
    /// Updates the health issues that depend on the passage of time.
    pub(crate) fn check_health(&mut self) {
        let now = now();
        self.client_health.expire(now);
        self.check_commits(now);
        let read = self
            .ledger
            .iter()
            .filter(|partition| !partition.is_new() && partition.start == StartCheck::Checked);
        let read = read.map(|partition| (&*partition.tp.topic, self.topic_ids.is_known(&partition.tp.topic)));
        self.log_check.report(&self.health, read, self.membership.has_heartbeat());
        self.membership.report(!self.ledger.is_empty(), now);
        if self.restart.is_none() && !self.stopping && self.membership.join_is_lost(now) {
            tracing::warn!(
                "the JoinGroup response was lost; the consumer rejoins its group with a new client"
            );
            self.restart = Some(RestartReason::JoinLost);
        }
        if self.restart.is_none() && !self.stopping && self.membership.session_is_lost(now) {
            tracing::warn!(
                "no heartbeat has succeeded within broker_session_timeout; the consumer gives up its partitions and \
                 rejoins its group with a new client"
            );
            self.restart = Some(RestartReason::SessionLost);
        }
        if self.restart.is_none()
            && !self.stopping
            && let Some(stall) = self.stalls.take_overdue(now)
        {
            tracing::warn!("the client {stall}; the consumer rejoins its group with a new client");
            self.restart = Some(RestartReason::Stalled);
        }
        self.request_metadata(now);
    }

    fn check_commits(&self, now: Duration) {
        let timeout = self.limits.commit_failure_timeout;
        // Check each partition separately, because commits can fail for a single topic, for example for a missing
        // ACL.
        let is_failing = |partition: &&Partition| {
            partition.no_commit_since().is_some_and(|since| now.saturating_sub(since) >= timeout)
        };
        let failing: Vec<_> = self.ledger.iter().filter(is_failing).map(|partition| &*partition.tp).collect();
        if failing.is_empty() {
            return self.health.issue(IssueKind::KafkaCommits).clear();
        }
        let reason =
            format!("no offset could be committed for {timeout:?} or longer for {}", format_list(&failing));
        report(&self.health, IssueKind::KafkaCommits, reason, failing.len() < self.ledger.iter().count());
    }

    /// Evaluates the client's statistics.
    pub(crate) fn observe_statistics(&mut self, statistics: &Statistics) {
        let now = now();
        let join_state = statistics.cgrp.as_ref().map_or("init", |group| &group.join_state);
        self.membership.observe(join_state, now);
        self.throttles.observe(statistics.brokers.values(), now);
        let mut leaderless = Vec::new();
        let mut stalled = Vec::new();
        let mut with_leader = Vec::new();
        let mut all_fetched = true;
        let mut blocked = Vec::new();
        let mut paused = Vec::new();
        let mut total_lag = None;
        for partition in self.ledger.iter_mut() {
            let tp = partition.tp.clone();
            let partition_stats = partition_statistics(statistics, &tp);
            let measured = partition_stats
                .map(|partition_stats| partition.measure_lag(partition_stats))
                .unwrap_or_default();
            if let Some(lag) = measured.lag {
                let group = self.group.clone();
                let topic = tp.topic.clone();
                let number = tp.partition.to_string();
                let gauge =
                    metrics::gauge!(names::LAG, "group" => group, "topic" => topic, "partition" => number);
                partition.lag.export(gauge, lag);
                total_lag = Some(lag.unsigned_abs().saturating_add(total_lag.unwrap_or(0)));
            }
            // Probe only partitions with a leader, because one without would fail the whole request for end offsets.
            partition.has_leader = partition_stats.is_some_and(|partition_stats| partition_stats.leader >= 0);
            if partition.has_leader {
                with_leader.push((tp.clone(), partition.epoch));
                paused.extend(partition.is_paused().then(|| (tp.clone(), partition.epoch)));
            } else {
                leaderless.push(tp.clone());
            }
            // The next maintenance ends this state, unless it waits for the store, which is reported elsewhere.
            let is_looked_up = matches!(
                partition.start,
                StartCheck::Checked | StartCheck::Found(None) | StartCheck::Comparing
            );
            let throttled = partition_stats.filter(|partition_stats| self.throttles.delays(partition_stats));
            let problem = if !is_looked_up && !partition.is_new() {
                Some("its committed offset can't be checked")
            } else if partition.is_paused() {
                all_fetched &= measured.advanced;
                None
            } else if throttled
                .is_some_and(|throttled| !self.client_health.explains_stall(&tp, throttled, now))
            {
                // An unknown lag may hide messages too.
                (measured.starved || measured.lag.is_none()).then_some(THROTTLED)
            } else {
                let starved = measured.starved.then_some("it has lag, but the client fetches no messages");
                fetch_problem(statistics, &tp, self.fetch_timeout).or(starved)
            };
            // A throttled partition is fetched in its turn.
            all_fetched &= problem.is_none() || throttled.is_some();
            // Only a fetch updates the offsets in the statistics.
            let current = partition_stats.filter(|_| problem.is_none() && !partition.is_paused());
            if let Some((offset, open_for)) = partition.lag.track_transaction(current, now)
                && open_for >= OPEN_TRANSACTION_THRESHOLD
                && measured.lag == Some(0)
            {
                blocked.push(format!("{tp} at offset {offset}"));
            }
            stalled.extend(problem.map(|problem| (tp, problem)));
        }
        // Messages may wait in a partition that can't be read, so a lag of 0 would claim too much.
        self.health
            .set_lag(total_lag.filter(|lag| *lag > 0 || stalled.is_empty() && blocked.is_empty()), false);
        self.report_open_transactions(&blocked);
        // Neither a new client nor another replica would escape a quota.
        let failing = || stalled.iter().filter(|(_, cause)| *cause != THROTTLED).map(|(tp, _)| tp);
        let can_work = match self.ledger.iter().count() {
            0 => self.membership.is_member(now),
            assigned => failing().count() < assigned,
        };
        self.stalls.needs_operator = self.client_health.needs_operator();
        let has_coordinator = statistics.cgrp.as_ref().is_some_and(|group| group.state == "up");
        self.stalls.observe(join_state, has_coordinator, failing(), now);
        // Some Kafka-compatible services have no cluster ID.
        if has_coordinator {
            self.client_health.stop_awaiting_broker();
        }
        self.deployment.observe_other_consumers(&self.group, self.has_other_members(statistics));
        self.stalls.observe_brokers(statistics.brokers.values(), has_coordinator, now);
        self.client_health.set_can_work(can_work);
        self.client_health.observe_statistics(self.membership.is_steady(), stalled, all_fetched, now);
        let topics = if self.probing { Vec::new() } else { self.subscription.due(&self.ledger, now) };
        self.probe(Request {
            partitions: with_leader,
            paused,
            leaderless,
            topics,
            group_state: self.membership.needs_group_state(now),
        });
    }

    /// Returns whether the group has assigned partitions to another member. Listing the members would need an ACL.
    fn has_other_members(&self, statistics: &Statistics) -> bool {
        let is_divided = |(name, topic): (&String, &Topic)| {
            let own = self.ledger.iter().filter(|partition| *partition.tp.topic == **name).count();
            // The partition -1 is librdkafka's placeholder.
            own > 0 && own < topic.partitions.keys().filter(|number| **number >= 0).count()
        };
        let is_standby = self.ledger.is_empty() && !self.health.issue(IssueKind::KafkaTopics).is_reported();
        self.membership.is_steady() && (is_standby || statistics.topics.iter().any(is_divided))
    }

    /// Reports the partitions that an open transaction blocks. The issue never fails readiness, because no other
    /// consumer could read these partitions either.
    fn report_open_transactions(&self, blocked: &[String]) {
        let reason = (!blocked.is_empty()).then(|| {
            format!(
                "a producer's open transaction has blocked {} for {OPEN_TRANSACTION_THRESHOLD:?} or longer. Later records \
                 can't be read until it is committed, is aborted or reaches its transaction.timeout.ms. Find the \
                 producer with `kafka-transactions.sh describe-producers`",
                format_list(blocked)
            )
        });
        self.health.issue(IssueKind::KafkaOpenTransaction).set_degraded(reason);
    }

    /// Sends `request` to the probe thread, unless the request is empty or another one is in flight.
    fn probe(&mut self, request: Request) {
        let is_due = !self.probing
            && (request.group_state
                || !request.partitions.is_empty()
                || !request.leaderless.is_empty()
                || !request.topics.is_empty());
        if let Some(prober) = self.prober.as_ref().filter(|_| is_due) {
            self.probing = prober.send(request).is_ok();
        }
    }

    pub(crate) fn probed(&mut self, response: Response) {
        self.probing = false;
        let reachable = response.ends.iter().map(|(tp, ..)| tp).chain(&response.with_leader);
        self.stalls.observe_reachable(&reachable.collect(), now());
        for (tp, epoch, end) in response.ends {
            if let Some(partition) = self.ledger.live(&tp, epoch) {
                partition.lag.probed_end = Some(end);
            }
        }
        for (tp, epoch, start) in response.starts {
            let deleted_from =
                self.ledger.live(&tp, epoch).and_then(|partition| partition.observe_log_start(start));
            if let Some((at, topics_thread)) = deleted_from.zip(self.topics.as_ref()) {
                let reset = Reset { topic: tp.topic.to_string(), partition: tp.partition, at };
                let _ = topics_thread.send(TopicEvent::Reset(reset));
            }
        }
        for (topic, code) in response.missing.iter().filter(|(topic, _)| !is_assigned(topic, &self.ledger)) {
            self.client_health.observe_topic_missing(topic, *code, now());
        }
        if let Some(rebalancing) = response.rebalancing {
            self.membership.observe_coordinator(rebalancing);
        }
    }

    /// Asks the metadata thread to check the connection and the missing topics, if necessary.
    ///
    /// The client reports when all brokers are down, but never when one is back, so on an idle topic the health issue
    /// would never clear. It also looks for a missing topic only after minutes, and does not report that the topic
    /// exists if it is assigned to another member.
    fn request_metadata(&mut self, now: Duration) {
        let Some(metadata_thread) = self.metadata_thread.as_ref().filter(|_| !self.metadata_pending) else {
            return;
        };
        let check_connection = self.client_health.needs_connection_check();
        let missing = self.client_health.topics_to_check(now);
        if check_connection || !missing.is_empty() {
            let existing_topic = self.ledger.iter().next().map(|partition| partition.tp.topic.clone());
            self.metadata_pending =
                metadata_thread.send(MetadataRequest { check_connection, existing_topic, missing }).is_ok();
        }
    }
}
