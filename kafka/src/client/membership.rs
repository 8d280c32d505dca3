//! Reports a consumer that stays outside its group, and detects a lost `JoinGroup` response.
//!
//! librdkafka waits up to `max.poll.interval.ms` for that response, because a rebalance may take that long. Only the
//! coordinator can tell a slow rebalance from a lost response: it holds the response back only while the group
//! prepares a rebalance.
//!
//! Under the consumer protocol, librdkafka has no session timeout, and a member without partitions never leaves the
//! join state `init`. Only the heartbeats in its log show that it is a member.
//! Einmal enforces the session timeout itself, because librdkafka would keep fetching without a coordinator.

use std::time::Duration;

use einmal::__private::IssueKind;
use einmal::worker::HealthCell;

/// How long beyond the session timeout a consumer may stay outside its group. A consumer that replaces a killed one
/// normally waits for one session timeout.
const MARGIN: Duration = Duration::from_secs(5);
/// The upper limit of the time outside the group before it is reported. Including the interval of the client's
/// statistics, the issue appears within a minute.
const MAX_WAIT: Duration = Duration::from_secs(50);

/// The `debug` context in which librdkafka logs heartbeats.
pub(crate) const DEBUG_CONTEXT: &str = "cgrp";

/// How long after a rejoin a request from before the interruption may still reach the coordinator.
const STALE_REQUEST_WINDOW: Duration = Duration::from_secs(60);

// Three of librdkafka's join states.
const INIT: &str = "init";
const STEADY: &str = "steady";
const WAIT_JOIN: &str = "wait-join";

/// How many times in a row the coordinator must report that no rebalance is being prepared, before the `JoinGroup`
/// response counts as lost. A single report could coincide with the end of a rebalance.
const CONFIRMATIONS: u8 = 2;

/// An event that librdkafka reports only in its log.
#[derive(Clone, Copy, Debug)]
pub(crate) enum GroupEvent {
    /// A heartbeat of the consumer protocol succeeded.
    Heartbeat,
    /// The client has exceeded its session timeout or its poll interval, and has discarded its member ID.
    TimedOut,
    /// An established connection to the coordinator broke.
    Disconnected,
}

impl GroupEvent {
    pub(crate) fn parse(facility: &str, line: &str) -> Option<Self> {
        match facility {
            "HEARTBEAT" if line.contains("Heartbeat response received for member") => Some(Self::Heartbeat),
            "SESSTMOUT" | "MAXPOLL" => Some(Self::TimedOut),
            "FAIL" if line.contains("GroupCoordinator") && line.contains("in state UP") => {
                Some(Self::Disconnected)
            }
            _ => None,
        }
    }
}

/// Tracks whether the consumer is in its group, and for how long it has not been.
#[derive(Debug)]
pub(crate) struct Membership {
    health: HealthCell,
    group: String,
    max_wait: Duration,
    outside_since: Option<Duration>,
    was_member: bool,
    client_created_at: Duration,
    /// The `join_state` from librdkafka's statistics.
    join_state: String,
    /// Whether the coordinator is waiting for other members to join.
    rebalancing: bool,
    /// How often in a row the coordinator had no rebalance in preparation while the client waited for its response.
    confirmations: u8,
    session_timeout: Duration,
    /// The current client's last successful heartbeat under the consumer protocol.
    last_heartbeat: Option<Duration>,
    /// Until when the coordinator may receive a request that was sent with an earlier member ID, or without one.
    stale_requests_until: Duration,
}

impl Membership {
    pub(crate) fn new(health: HealthCell, group: &str, session_timeout: Duration, now: Duration) -> Self {
        Self {
            health,
            group: group.to_owned(),
            max_wait: session_timeout.saturating_add(MARGIN).min(MAX_WAIT),
            outside_since: Some(now),
            was_member: false,
            client_created_at: now,
            join_state: INIT.to_owned(),
            rebalancing: false,
            confirmations: 0,
            session_timeout,
            last_heartbeat: None,
            stale_requests_until: Duration::ZERO,
        }
    }

    pub(crate) fn joined(&mut self, now: Duration) {
        self.stale_requests_until = self.stale_requests_until.min(now + STALE_REQUEST_WINDOW);
        (self.outside_since, self.was_member) = (None, true);
        (self.rebalancing, self.confirmations) = (false, 0);
        STEADY.clone_into(&mut self.join_state);
        self.health.issue(IssueKind::KafkaGroup).clear();
    }

    /// Records the join state from the client's statistics.
    pub(crate) fn observe(&mut self, join_state: &str, now: Duration) {
        if join_state == STEADY || (join_state == INIT && self.has_heartbeat()) {
            return self.joined(now);
        }
        self.outside_since.get_or_insert(now);
        join_state.clone_into(&mut self.join_state);
        if join_state != WAIT_JOIN {
            self.confirmations = 0;
        }
    }

    /// Records whether the coordinator is preparing a rebalance.
    pub(crate) fn observe_coordinator(&mut self, rebalancing: bool) {
        if self.join_state != WAIT_JOIN {
            return;
        }
        self.confirmations = if rebalancing { 0 } else { self.confirmations.saturating_add(1) };
        self.rebalancing = rebalancing || (self.rebalancing && self.confirmations < CONFIRMATIONS);
    }

    pub(crate) const fn observe_event(&mut self, event: GroupEvent, now: Duration) {
        match event {
            GroupEvent::Heartbeat => self.last_heartbeat = Some(now),
            // A member reconnects with the same member ID.
            GroupEvent::Disconnected if self.is_steady() => {}
            GroupEvent::Disconnected | GroupEvent::TimedOut => self.interrupted(),
        }
    }

    /// Records that the consumer must join again, while earlier requests may still be in flight.
    pub(crate) const fn interrupted(&mut self) {
        self.stale_requests_until = Duration::MAX;
    }

    /// Whether the coordinator may have mistaken an earlier request of this static member for another consumer's
    /// (confluentinc/librdkafka#3437).
    pub(crate) fn may_have_fenced_itself(&self, now: Duration) -> bool {
        now < self.stale_requests_until
    }

    /// Whether the current client has joined under the consumer protocol.
    pub(crate) const fn has_heartbeat(&self) -> bool {
        self.last_heartbeat.is_some()
    }

    /// Whether the coordinator may have reassigned the partitions without the client noticing.
    pub(crate) fn session_is_lost(&self, now: Duration) -> bool {
        self.last_heartbeat.is_some_and(|last| now.saturating_sub(last) >= self.session_timeout)
    }

    pub(crate) fn client_replaced(&mut self, now: Duration) {
        (self.client_created_at, self.confirmations, self.stale_requests_until) = (now, 0, Duration::ZERO);
        let last_contact = self.last_heartbeat.take().unwrap_or(now);
        if self.is_steady() {
            self.observe(INIT, last_contact);
        }
    }

    fn outside_for(&self, now: Duration) -> Duration {
        self.outside_since.map_or(Duration::ZERO, |since| now.saturating_sub(since))
    }

    /// Whether the consumer is a member and no rebalance is in progress.
    pub(crate) const fn is_steady(&self) -> bool {
        self.outside_since.is_none()
    }

    /// Whether the consumer is a member, or has been outside only for the time of an ordinary rebalance.
    pub(crate) fn is_member(&self, now: Duration) -> bool {
        self.was_member && self.outside_for(now) < self.max_wait
    }

    /// Whether to ask the coordinator for the group's state now, so that the state is known by the time the issue is
    /// reported.
    pub(crate) fn needs_group_state(&self, now: Duration) -> bool {
        self.join_state == WAIT_JOIN && self.outside_for(now) >= self.max_wait / 2
    }

    /// Whether the client waits for a response that will not come.
    pub(crate) fn join_is_lost(&self, now: Duration) -> bool {
        let waited = self.outside_for(now).min(now.saturating_sub(self.client_created_at));
        self.confirmations >= CONFIRMATIONS && waited >= self.max_wait
    }

    /// Updates the health. A member of a cooperative group retains its partitions while it rejoins.
    pub(crate) fn report(&self, has_partitions: bool, now: Duration) {
        if self.outside_for(now) < self.max_wait {
            return;
        }
        let Self { group, max_wait, join_state, .. } = self;
        let cause = match join_state.as_str() {
            _ if self.rebalancing => {
                "the rebalance waits for another member. Check the health of the other members".to_owned()
            }
            WAIT_JOIN => "the coordinator has not responded to the JoinGroup request".to_owned(),
            state => {
                format!("the client is in join state {state}. Check the coordinator, the topics and the ACLs")
            }
        };
        let reason = format!(
            "this consumer has not been a member of the consumer group {group} for {max_wait:?} or longer: {cause}"
        );
        // One blocked member must not fail the readiness of all others.
        if self.rebalancing || has_partitions {
            return self.health.issue(IssueKind::KafkaGroup).degrade(reason);
        }
        if !self.health.issue(IssueKind::KafkaGroup).is_reported() {
            tracing::warn!(issue = IssueKind::KafkaGroup.name(), "{reason}");
        }
        self.health.issue(IssueKind::KafkaGroup).fail_readiness(reason);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn joining(session_timeout: Duration) -> (HealthCell, Membership) {
        let health = HealthCell::default();
        let mut membership = Membership::new(health.clone(), "g", session_timeout, Duration::ZERO);
        membership.observe(WAIT_JOIN, SECOND);
        (health, membership)
    }

    #[test]
    fn consumer_outside_its_group_is_reported_after_the_default_session_and_within_a_minute() {
        for session_timeout in [45 * SECOND, 300 * SECOND] {
            let (health, mut membership) = joining(session_timeout);
            membership.report(false, 49 * SECOND);
            assert!(health.read().reasons.is_empty());
            membership.report(false, 50 * SECOND);
            assert!(!health.read().ready);
            membership.joined(50 * SECOND);
            assert!(health.read().reasons.is_empty());
        }
    }

    #[test]
    fn missing_heartbeats_end_the_session_once_and_are_reported_within_a_minute() {
        let (health, mut membership) = joining(45 * SECOND);
        membership.observe_event(GroupEvent::Heartbeat, 100 * SECOND);
        membership.observe(INIT, 101 * SECOND);
        assert!(membership.is_steady());
        assert!(!membership.session_is_lost(144 * SECOND) && membership.session_is_lost(145 * SECOND));
        membership.client_replaced(145 * SECOND);
        membership.report(false, 150 * SECOND);
        assert!(!health.read().ready && !membership.session_is_lost(500 * SECOND));
    }

    #[test]
    fn member_may_have_fenced_itself_only_until_a_minute_after_an_interrupted_session() {
        let (_, mut membership) = joining(45 * SECOND);
        membership.joined(SECOND);
        membership.observe_event(GroupEvent::Disconnected, SECOND);
        assert!(!membership.may_have_fenced_itself(SECOND));
        membership.observe_event(GroupEvent::TimedOut, 50 * SECOND);
        membership.joined(500 * SECOND);
        membership.joined(550 * SECOND);
        assert!(membership.may_have_fenced_itself(559 * SECOND));
        assert!(!membership.may_have_fenced_itself(560 * SECOND));
    }

    #[test]
    fn join_is_lost_only_if_the_coordinator_repeatedly_has_no_rebalance() {
        let (_, mut membership) = joining(45 * SECOND);
        for rebalancing in [true, true, false, true, false] {
            membership.observe_coordinator(rebalancing);
            assert!(!membership.join_is_lost(500 * SECOND));
        }
        membership.observe_coordinator(false);
        assert!(!membership.join_is_lost(49 * SECOND) && membership.join_is_lost(50 * SECOND));
        membership.client_replaced(50 * SECOND);
        (0..2).for_each(|_| membership.observe_coordinator(false));
        assert!(!membership.join_is_lost(99 * SECOND) && membership.join_is_lost(100 * SECOND));
    }
}
