//! Turns librdkafka's non-fatal errors into health issues, and clears each issue when there is evidence of recovery.

pub(crate) mod partitions;
pub(crate) mod topics;

use std::collections::BTreeMap;
use std::time::Duration;

use einmal::__private::{IssueKind, log_repeated};
use einmal::worker::HealthCell;
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::statistics::Partition;

use self::partitions::{PartitionHealth, StalledPartition};
use self::topics::TopicHealth;
use crate::names;
use crate::source::TopicPartition;

/// An error that the client normally repeats is considered resolved when it has not been reported for this long.
const ISSUE_TTL: Duration = Duration::from_secs(60);
/// The high watermark in a fetch response with an error. Before any response, it is -1001.
const REFUSED_FETCH: i64 = -1;
/// A sentence to append to the description of a broker that can't be reached.
pub(crate) const ADDRESS_ADVICE: &str = ". Check that this host can reach the addresses in bootstrap.servers and in the brokers' advertised.listeners";

/// All health issues that a consumer's poll thread reports.
pub(crate) const ISSUES: [IssueKind; 10] = [
    IssueKind::KafkaClientLog,
    IssueKind::KafkaClient,
    IssueKind::KafkaSecurity,
    IssueKind::KafkaToken,
    IssueKind::KafkaUnreadableMessages,
    IssueKind::KafkaCommits,
    IssueKind::KafkaOpenTransaction,
    IssueKind::KafkaReading,
    IssueKind::KafkaTopics,
    IssueKind::KafkaGroup,
];

/// Reports an issue. It degrades the health if the consumer `can_work` at least partly, and otherwise fails
/// readiness.
pub(crate) fn report(health: &HealthCell, kind: IssueKind, reason: String, can_work: bool) {
    if can_work { health.issue(kind).degrade(reason) } else { health.issue(kind).fail_readiness(reason) }
}

/// Fails readiness until a broker responds. Joining the group is not awaited, because that could stall a rollout.
pub(crate) fn await_broker(health: &HealthCell) {
    health.issue(IssueKind::KafkaClient).fail_readiness("no Kafka broker has responded yet");
}

/// Returns whether the error is a failed authentication or TLS handshake. With TLS 1.3, a broker rejects the client's
/// certificate after the handshake, which appears as a transport error.
pub(crate) fn is_refusal(code: Code, reason: &str) -> bool {
    matches!(code, Code::Authentication | Code::SSL | Code::SaslAuthenticationFailed)
        || reason.contains("SSL alert number")
}

/// Returns a sentence to append to the description of an error, if a certificate may have caused that error.
pub(crate) fn certificate_advice(code: Code, reason: &str) -> Option<&'static str> {
    // OpenSSL's texts for the other alerts about a certificate contain that word.
    let may_be_certificate =
        ["certificate", "unknown ca", "decrypt error"].iter().any(|text| reason.contains(text));
    (is_refusal(code, reason) && may_be_certificate)
        .then_some(". Certificates are read at startup, so restart the service after renewing one")
}

/// Tracks the client's non-fatal errors, after which it retries by itself.
#[derive(Debug)]
pub(crate) struct ClientHealth {
    health: HealthCell,
    /// Whether there is a connection or security issue, which the next successful request clears.
    has_connection_issue: bool,
    /// Whether no broker has responded yet, and no error says why.
    pub(crate) awaits_broker: bool,
    /// The error of the last failed connection.
    last_connection_error: Option<String>,
    /// The client's errors for unreadable batches, each with the time of its last report. The client retries such a
    /// batch every half second, and does not name its partition.
    unreadable: BTreeMap<String, Duration>,
    /// Whether the current issue of a topic or partition comes from an ACL or from `auto.offset.reset=error`.
    is_denied: bool,
    topics: TopicHealth,
    partitions: PartitionHealth,
    /// The code and text of the last error callback. The poll that served the callback returns the same error again.
    last_reported: Option<(Code, String)>,
}

impl ClientHealth {
    pub(crate) fn new(health: HealthCell, subscription: Vec<String>) -> Self {
        Self {
            topics: TopicHealth::new(health.clone(), subscription),
            partitions: PartitionHealth::new(health.clone()),
            health,
            has_connection_issue: false,
            awaits_broker: false,
            last_connection_error: None,
            unreadable: BTreeMap::new(),
            is_denied: false,
            last_reported: None,
        }
    }

    pub(crate) fn start(&mut self) {
        self.awaits_broker = true;
        await_broker(&self.health);
    }

    /// Removes the issue of [`await_broker`].
    pub(crate) fn stop_awaiting_broker(&mut self) {
        if std::mem::take(&mut self.awaits_broker) {
            self.health.issue(IssueKind::KafkaClient).clear();
        }
    }

    /// Records an error from the client's callback.
    pub(crate) fn record_error(&mut self, code: Code, reason: &str, now: Duration) {
        self.last_reported = Some((code, reason.to_owned()));
        metrics::counter!(names::CLIENT_ERRORS).increment(1);
        self.is_denied |= matches!(code, Code::TopicAuthorizationFailed | Code::AutoOffsetReset);
        if let Some(cause) = unreadable_cause(code, reason) {
            return self.unreadable(cause, reason, now);
        }
        if self.topics.record_error(code, reason, now) {
            return;
        }
        if is_refusal(code, reason) {
            // This issue stays until a request succeeds, because a wrong password does not fix itself and the client
            // repeats the error only occasionally.
            let advice = certificate_advice(code, reason).unwrap_or_default();
            let message = format!(
                "authentication or the TLS handshake with the broker failed ({code}): {reason}{advice}"
            );
            log_repeated!(error, reason;
                %code, reason, "authentication or the TLS handshake with the broker failed{advice}");
            self.has_connection_issue = true;
            self.health.issue(IssueKind::KafkaSecurity).fail_readiness(message);
            return self.stop_awaiting_broker();
        }
        let advice = advice(code);
        log_repeated!(warn, format_args!("{code} {reason}"); %code, reason, "the Kafka client reports an error{advice}");
        // These errors concern a single broker, which the client keeps retrying. `AllBrokersDown` is reported
        // separately.
        if matches!(code, Code::BrokerTransportFailure | Code::Resolve) {
            self.last_connection_error = Some(reason.to_owned());
            return;
        }
        if code != Code::AllBrokersDown {
            return self
                .partitions
                .record_error(format!("the Kafka client reports {code}: {reason}{advice}"), now);
        }
        // The client reports this only once, so the issue stays until a request succeeds.
        (self.has_connection_issue, self.awaits_broker) = (true, false);
        let cause = match &self.last_connection_error {
            Some(cause) => format!(" (last error: {cause})"),
            // A broker that expects TLS just closes a plaintext connection.
            None => " (a wrong security.protocol looks like this, too)".to_owned(),
        };
        self.health
            .issue(IssueKind::KafkaClient)
            .fail_readiness(format!("the Kafka client reports {code}: {reason}{cause}{advice}"));
    }

    /// Records an error that a poll returned, unless the callback has just reported it.
    pub(crate) fn record_poll_error(&mut self, code: Code, now: Duration) {
        if self.take_reason(code).is_none() {
            self.record_error(code, "returned by a poll", now);
            self.last_reported = None;
        }
    }

    /// Returns the text of the last error callback, if it had this code.
    pub(crate) fn take_reason(&mut self, code: Code) -> Option<String> {
        self.last_reported
            .take()
            .filter(|(last_reported, _)| *last_reported == code)
            .map(|(_, error_text)| error_text)
    }

    /// Returns the missing topics that are due to be checked again.
    pub(crate) fn topics_to_check(&mut self, now: Duration) -> Vec<String> {
        self.topics.due(now)
    }

    /// Records a missing topic that the client has not reported.
    pub(crate) fn observe_topic_missing(&mut self, topic: &str, code: Code, now: Duration) {
        self.topics.observe_missing(topic, code, now);
    }

    /// Records that a missing topic exists now.
    pub(crate) fn observe_topic_exists(&mut self, topic: &str, now: Duration) {
        self.topics.observe_exists(topic, now);
    }

    /// Records a completed rebalance that assigned partitions of `topics` to this member.
    pub(crate) fn assigned<'a>(&mut self, topics: impl Iterator<Item = &'a String>) {
        self.topics.assigned(topics);
    }

    /// Records whether the consumer reads any of its partitions, or is a member without partitions.
    pub(crate) const fn set_can_work(&mut self, can_work: bool) {
        self.partitions.can_work = can_work;
    }

    /// Records from the client's statistics whether it is a group member and which partitions are stalled.
    /// `all_fetched` is false if a partition is stalled without a throttle, or is paused and has made no progress.
    pub(crate) fn observe_statistics(
        &mut self,
        is_member: bool,
        stalled: Vec<StalledPartition>,
        all_fetched: bool,
        now: Duration,
    ) {
        if !all_fetched {
            // The client reports no errors for a partition that it does not fetch, so their absence proves nothing.
            self.unreadable.values_mut().for_each(|reported_at| *reported_at = now);
        }
        self.partitions.observe_statistics(is_member, stalled, now);
        self.is_denied &= [IssueKind::KafkaTopics, IssueKind::KafkaReading]
            .into_iter()
            .any(|kind| self.health.issue(kind).is_reported());
    }

    /// Returns whether the client has named a cause for its stall that a new client would meet too.
    pub(crate) fn needs_operator(&self) -> bool {
        self.is_denied || !self.unreadable.is_empty()
    }

    /// Returns whether a cause that the client has named comes before the throttle of this partition. The client does
    /// not name the partition, and one that only waits for its turn must not count as failing.
    pub(crate) fn explains_stall(&self, tp: &TopicPartition, statistics: &Partition, now: Duration) -> bool {
        let is_refused = self.is_denied && statistics.hi_offset == REFUSED_FETCH;
        let may_be_unreadable = !self.unreadable.is_empty() && self.partitions.has_missed_its_turn(tp, now);
        is_refused || may_be_unreadable
    }

    fn unreadable(&mut self, cause: String, reason: &str, now: Duration) {
        metrics::counter!(names::UNREADABLE).increment(1);
        if self.unreadable.insert(reason.to_owned(), now).is_none() {
            tracing::error!(reason, "{cause}; their partition is blocked");
        }
        let message = format!("{cause}; their partition is blocked ({reason})");
        // If no other partition is read either, `PartitionHealth` fails readiness.
        self.health.issue(IssueKind::KafkaUnreadableMessages).degrade(message);
    }

    /// Records a successful request, which clears the connection issues but not those of individual partitions.
    pub(crate) fn observe_success(&mut self) {
        self.last_connection_error = None;
        self.stop_awaiting_broker();
        if std::mem::take(&mut self.has_connection_issue) {
            self.health.issue(IssueKind::KafkaClient).clear();
            self.health.issue(IssueKind::KafkaSecurity).clear();
        }
    }

    /// Returns whether an issue waits for a successful request. An idle consumer has to send one for that purpose.
    pub(crate) const fn needs_connection_check(&self) -> bool {
        self.has_connection_issue
    }

    /// Clears the issues that the client has not reported for [`ISSUE_TTL`].
    pub(crate) fn expire(&mut self, now: Duration) {
        self.topics.expire(now);
        let before = self.unreadable.len();
        self.unreadable.retain(|_, reported_at| now.saturating_sub(*reported_at) < ISSUE_TTL);
        if self.unreadable.is_empty() && before > 0 {
            self.health.issue(IssueKind::KafkaUnreadableMessages).clear();
        }
    }
}

/// Explains the error if it is about a batch that can't be decompressed. The client neither skips nor delivers such a
/// batch, but refetches it forever. The codec number appears only in the error text.
fn unreadable_cause(code: Code, reason: &str) -> Option<String> {
    let codec = reason.split_once("codec 0x").map(|(_, rest)| rest.split(')').next().unwrap_or_default());
    match (code, codec) {
        (Code::NotImplemented, Some("4")) => Some(
            "messages are compressed with zstd, which this build can't read: turn on the feature `zstd` of \
             einmal-kafka"
                .to_owned(),
        ),
        (Code::NotImplemented, Some(codec)) => {
            Some(format!("messages are compressed with codec {codec}, which this build can't read"))
        }
        (Code::BadCompression, _) => Some("messages can't be decompressed: their data is damaged".to_owned()),
        _ => None,
    }
}

/// Returns how to fix the error, as a sentence to append to its description.
const fn advice(code: Code) -> &'static str {
    match code {
        Code::AllBrokersDown => ADDRESS_ADVICE,
        Code::AutoOffsetReset => {
            ". The group has no valid offset there, and auto.offset.reset is error: stop its members, set an offset, and \
             start them again"
        }
        Code::UnreleasedInstanceId => {
            ". The consumer waits until its group.instance.id is free. After a crash or a network fault, that takes \
             one session timeout. If it takes longer, check that each replica has its own ID"
        }
        Code::GroupAuthorizationFailed => ". The client's principal needs a READ ACL on the group",
        Code::TopicAuthorizationFailed => ". The client's principal needs a READ ACL on the topic",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::partitions::THROTTLED;
    use super::*;

    pub(super) const SECOND: Duration = Duration::from_secs(1);
    const ZSTD: &str = "Decompression (codec 0x4) of message at 7 of 81 bytes failed: Local: Not implemented";

    fn new() -> (HealthCell, ClientHealth) {
        let health = HealthCell::default();
        (health.clone(), ClientHealth::new(health, Vec::new()))
    }

    pub(super) fn only_reason(health: &HealthCell) -> String {
        let health = health.read();
        assert!(health.live && health.reasons.len() == 1, "{health:?}");
        health.reasons[0].clone()
    }

    #[test]
    fn unreadable_batch_is_reported_until_fetches_stop_hitting_it() {
        let (health, mut client_health) = new();
        client_health.record_error(Code::NotImplemented, ZSTD, SECOND);
        client_health.record_poll_error(Code::NotImplemented, SECOND);
        assert!(only_reason(&health).contains("the feature `zstd`") && health.read().ready);
        // Progress on other partitions does not clear the issue.
        client_health.observe_success();
        assert!(only_reason(&health).contains("at 7"));
        client_health.record_error(Code::NotImplemented, ZSTD, 50 * SECOND);
        client_health.expire(109 * SECOND);
        assert!(only_reason(&health).contains("at 7"));
        // The issue does not expire while the partition is not fetched.
        client_health.observe_statistics(true, Vec::new(), false, 109 * SECOND);
        client_health.expire(168 * SECOND);
        assert!(only_reason(&health).contains("at 7"));
        client_health.observe_statistics(true, Vec::new(), true, 168 * SECOND);
        client_health.expire(169 * SECOND);
        assert!(health.read().reasons.is_empty());
        let corrupt =
            "Decompression (codec 0x1) of message at 9 of 80 bytes failed: Local: Invalid compressed data";
        client_health.record_error(Code::BadCompression, corrupt, SECOND);
        assert!(only_reason(&health).contains("damaged"));
    }

    #[test]
    fn unreadable_batch_explains_only_a_throttled_partition_that_has_missed_its_turn() {
        let (health, mut client_health) = new();
        let tp = std::sync::Arc::new(TopicPartition { topic: "orders".into(), partition: 0 });
        client_health.set_can_work(true);
        client_health.observe_statistics(true, vec![(tp.clone(), THROTTLED)], true, SECOND);
        assert!(!client_health.explains_stall(&tp, &Partition::default(), 61 * SECOND));
        client_health.record_error(Code::NotImplemented, ZSTD, 2 * SECOND);
        assert!(!client_health.explains_stall(&tp, &Partition::default(), 60 * SECOND));
        assert!(client_health.explains_stall(&tp, &Partition::default(), 61 * SECOND));
        // A throttled partition does not keep the issue alive, so the quota is named once the batch is gone.
        client_health.observe_statistics(true, vec![(tp.clone(), "it has lag")], true, 61 * SECOND);
        client_health.expire(62 * SECOND);
        assert!(!client_health.explains_stall(&tp, &Partition::default(), 62 * SECOND));
        client_health.observe_statistics(true, vec![(tp, THROTTLED)], true, 62 * SECOND);
        assert!(only_reason(&health).contains("consumer_byte_rate"));
    }

    #[test]
    fn missing_acl_explains_only_a_partition_whose_fetch_was_refused() {
        let (_, mut client_health) = new();
        let tp = TopicPartition { topic: "orders".into(), partition: 0 };
        let refused = Partition { hi_offset: REFUSED_FETCH, ..Partition::default() };
        // A former leader refuses a fetch too.
        assert!(!client_health.explains_stall(&tp, &refused, SECOND));
        client_health.record_error(Code::TopicAuthorizationFailed, "Fetch from broker 1 failed", SECOND);
        assert!(client_health.explains_stall(&tp, &refused, SECOND));
        assert!(!client_health.explains_stall(&tp, &Partition::default(), SECOND));
    }

    #[test]
    fn wrong_password_is_reported_until_a_request_succeeds() {
        let (health, mut client_health) = new();
        client_health.record_error(Code::Authentication, "SASL authentication error", SECOND);
        client_health.expire(1_000 * SECOND);
        assert!(only_reason(&health).contains("SASL authentication error") && !health.read().ready);
        // A follow-up error does not hide the authentication failure.
        client_health.record_error(Code::AllBrokersDown, "1/1 brokers are down", SECOND);
        assert_eq!(health.read().reasons.len(), 2);
        client_health.observe_success();
        assert!(health.read().reasons.is_empty());
        client_health.record_error(
            Code::BrokerTransportFailure,
            "Receive failed: SSL alert number 42",
            SECOND,
        );
        assert!(only_reason(&health).contains("alert number 42"));
    }

    #[test]
    fn all_brokers_down_is_reported_with_the_last_connection_error() {
        let (health, mut client_health) = new();
        client_health.record_error(Code::BrokerTransportFailure, "connecting to a SSL listener?", SECOND);
        assert!(health.read().ready, "a single unreachable broker must not fail readiness");
        assert!(!client_health.needs_connection_check());
        client_health.record_error(Code::AllBrokersDown, "1/1 brokers are down", SECOND);
        client_health.expire(1_000 * SECOND);
        assert!(only_reason(&health).contains("SSL listener?") && !health.read().ready);
        assert!(client_health.needs_connection_check());
        client_health.observe_success();
        assert!(health.read().ready && !client_health.needs_connection_check());
        client_health.record_error(Code::AllBrokersDown, "1/1 brokers are down", SECOND);
        assert!(only_reason(&health).contains("security.protocol"));
        client_health.observe_success();
        assert!(health.read().reasons.is_empty());
    }

    /// The client reports the error once, for one partition, while the others make progress.
    #[test]
    fn client_error_clears_only_when_all_partitions_are_read() {
        let (health, mut client_health) = new();
        client_health.record_error(Code::AutoOffsetReset, "no previously committed offset", SECOND);
        client_health.observe_success();
        client_health.expire(1_000 * SECOND);
        assert!(only_reason(&health).contains("set an offset"));
        client_health.observe_statistics(true, Vec::new(), true, 1_001 * SECOND);
        client_health.observe_statistics(true, Vec::new(), true, 1_002 * SECOND);
        assert!(health.read().reasons.is_empty());
    }
}
