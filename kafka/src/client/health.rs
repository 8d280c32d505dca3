//! What the client says is wrong, and for how long the health says so: until there is a sign that it is over.

pub(crate) mod partitions;
pub(crate) mod topics;

use std::collections::BTreeMap;
use std::time::Duration;

use einmal::worker::HealthCell;
use rdkafka::error::RDKafkaErrorCode as Code;

use self::partitions::{READING, PartitionHealth, StalledPartition};
use self::topics::{TOPICS, TopicHealth};
use crate::client::membership::GROUP;
use crate::names;

/// What the client would say again and again is over when it has not been heard of for so long.
const ISSUE_TTL: Duration = Duration::from_secs(60);

const CLIENT: &str = "kafka client";
pub(crate) const SECURITY: &str = "kafka security";
const UNREADABLE: &str = "kafka unreadable messages";
pub(crate) const COMMITS: &str = "kafka commits";
pub(crate) const TRANSACTION: &str = "kafka open transaction";
/// The names of all health issues of a consumer.
pub(crate) const ISSUES: [&str; 8] =
    [CLIENT, SECURITY, UNREADABLE, COMMITS, TRANSACTION, READING, TOPICS, GROUP];

/// Reports an issue that fails readiness only if the consumer can't work at all.
pub(crate) fn report(health: &HealthCell, name: &str, reason: String, can_work: bool) {
    if can_work { health.degrade(name, reason) } else { health.trouble(name, reason) }
}

/// Whether broker and client do not accept each other. With TLS 1.3 a broker refuses the client's certificate after the
/// handshake: then it is the transport.
pub(crate) fn is_refusal(code: Code, reason: &str) -> bool {
    matches!(code, Code::Authentication | Code::SSL | Code::SaslAuthenticationFailed)
        || reason.contains("SSL alert number")
}

/// The errors of the client that are not fatal: it goes on trying by itself.
#[derive(Debug)]
pub(crate) struct ClientHealth {
    health: HealthCell,
    /// Anything is noted that a sign of work takes back.
    has_connection_issue: bool,
    /// What the last connection that failed failed of.
    connection: Option<String>,
    /// What the client says of batches that it can't read, and when it said so last. It tries each again every
    /// half second, and names no partition.
    unreadable: BTreeMap<String, Duration>,
    topics: TopicHealth,
    partitions: PartitionHealth,
    /// The error that the client's callback has just reported, in its words: polling returns it once more.
    last_reported: Option<(Code, String)>,
    /// What was logged, and when: with no broker there the client reports it many times a second.
    logged: Vec<(Code, Duration)>,
}

impl ClientHealth {
    pub(crate) fn new(health: HealthCell, subscription: Vec<String>) -> Self {
        Self {
            topics: TopicHealth::new(health.clone(), subscription),
            partitions: PartitionHealth::new(health.clone()),
            health,
            has_connection_issue: false,
            connection: None,
            unreadable: BTreeMap::new(),
            last_reported: None,
            logged: Vec::new(),
        }
    }

    /// Whether this error was not logged lately.
    fn should_log(&mut self, code: Code, now: Duration) -> bool {
        self.logged.retain(|(_, at)| now < *at + ISSUE_TTL);
        let is_new = self.logged.iter().all(|(logged, _)| *logged != code);
        if is_new {
            self.logged.push((code, now));
        }
        is_new
    }

    /// Notes what the client's callback reports.
    pub(crate) fn reported(&mut self, code: Code, reason: &str, now: Duration) {
        self.last_reported = Some((code, reason.to_owned()));
        metrics::counter!(names::CLIENT_ERRORS).increment(1);
        if let Some(reason) = unreadable_cause(code, reason) {
            return self.unreadable(reason, reason, now);
        }
        if self.topics.reported(code, reason, now) {
            return;
        }
        if is_refusal(code, reason) {
            // It stays until something works: a wrong password does not become right, and the client says the
            // same once in a while only.
            let message = format!("the broker and this client do not accept each other ({code}): {reason}");
            tracing::error!(%code, reason, "the broker and this client do not accept each other");
            self.has_connection_issue = true;
            return self.health.trouble(SECURITY, message);
        }
        if self.should_log(code, now) {
            tracing::warn!(%code, reason, "the Kafka client reports an error");
        }
        // Of one broker among many, which the client goes on trying; all of them down is another code.
        if matches!(code, Code::BrokerTransportFailure | Code::Resolve) {
            self.connection = Some(reason.to_owned());
            return;
        }
        if code != Code::AllBrokersDown {
            let advice = advice(code);
            return self.partitions.reported(format!("the Kafka client reports {code}: {reason}{advice}"), now);
        }
        // It is said once, and holds until something works again.
        self.has_connection_issue = true;
        let cause = match &self.connection {
            Some(cause) => format!(" (the last: {cause})"),
            // A broker that expects TLS just hangs up on who speaks without it.
            None => " (a wrong security.protocol looks like this, too)".to_owned(),
        };
        self.health.trouble(CLIENT, format!("the Kafka client reports {code}: {reason}{cause}"));
    }

    /// Notes an error that polling returned.
    pub(crate) fn polled(&mut self, code: Code, now: Duration) {
        if self.take_reason(code).is_none() {
            self.reported(code, "in place of a message", now);
            self.last_reported = None;
        }
    }

    /// What the callback has just said of this error.
    pub(crate) fn take_reason(&mut self, code: Code) -> Option<String> {
        self.last_reported.take().filter(|(last_reported, _)| *last_reported == code).map(|(_, error_text)| error_text)
    }

    /// Missing topics that may be there by now, when it is time to ask.
    pub(crate) fn topics_to_check(&mut self, now: Duration) -> Vec<String> {
        self.topics.due(now)
    }

    /// Notes that a topic is there.
    pub(crate) fn observe_topic_exists(&mut self, topic: &str, now: Duration) {
        self.topics.observe_exists(topic, now);
    }

    /// Notes that the group has given out its partitions, and these `topics` to this member.
    pub(crate) fn assigned<'a>(&mut self, topics: impl Iterator<Item = &'a String>) {
        self.topics.assigned(topics);
    }

    /// Records whether the consumer reads any of its partitions, or is a member without partitions.
    pub(crate) const fn can_work(&mut self, can_work: bool) {
        self.partitions.can_work = can_work;
    }

    /// Notes what the client's statistics show: whether it `is_member` of its group, and what it does not read. `all` is
    /// false when it is kept from reading anything.
    pub(crate) fn observe_statistics(&mut self, is_member: bool, stalled: Vec<StalledPartition>, all: bool, now: Duration) {
        if !all || !stalled.is_empty() {
            // What is not tried is not complained of.
            self.unreadable.values_mut().for_each(|reported_at| *reported_at = now);
        }
        self.partitions.observe_statistics(is_member, stalled, now);
    }

    fn unreadable(&mut self, reason: String, reason: &str, now: Duration) {
        metrics::counter!(names::UNREADABLE).increment(1);
        if self.unreadable.insert(reason.to_owned(), now).is_none() {
            tracing::error!(reason, "{reason}; nothing behind them in their partition is read");
        }
        let message = format!("{reason}; nothing behind them in their partition is read ({reason})");
        // If no other partition is read either, `PartitionHealth` fails readiness.
        self.health.degrade(UNREADABLE, message);
    }

    /// Notes a sign that the client works. It says nothing of a partition that can't be read.
    pub(crate) fn observe_success(&mut self) {
        self.connection = None;
        if std::mem::take(&mut self.has_connection_issue) {
            self.health.clear(CLIENT);
            self.health.clear(SECURITY);
        }
    }

    /// Whether something stays noted until a sign of work. Without messages none comes by itself.
    pub(crate) const fn needs_connection_check(&self) -> bool {
        self.has_connection_issue
    }

    /// Takes back what has not been heard of for long.
    pub(crate) fn expire(&mut self, now: Duration) {
        self.topics.expire(now);
        let before = self.unreadable.len();
        self.unreadable.retain(|_, reported_at| now.saturating_sub(*reported_at) < ISSUE_TTL);
        if self.unreadable.is_empty() && before > 0 {
            self.health.clear(UNREADABLE);
        }
    }
}

/// A batch that the client can't decompress is neither passed over nor given out: it fetches it again and again.
/// The number of the codec is only in its text.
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

/// What whoever reads of it can do.
const fn advice(code: Code) -> &'static str {
    match code {
        Code::AutoOffsetReset => {
            ". The group has no valid offset there, and auto.offset.reset is error: stop its members, set an offset, and \
             start them again"
        }
        Code::GroupAuthorizationFailed => ". The user of this client needs the right to read the group",
        Code::TopicAuthorizationFailed => ". The user of this client needs the right to read the topic",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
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
        client_health.reported(Code::NotImplemented, ZSTD, SECOND);
        client_health.polled(Code::NotImplemented, SECOND);
        assert!(only_reason(&health).contains("the feature `zstd`") && health.read().ready);
        // Other partitions go on.
        client_health.observe_success();
        assert!(only_reason(&health).contains("at 7"));
        client_health.reported(Code::NotImplemented, ZSTD, 50 * SECOND);
        client_health.expire(109 * SECOND);
        assert!(only_reason(&health).contains("at 7"));
        // Nobody has tried to read it.
        client_health.observe_statistics(true, Vec::new(), false, 109 * SECOND);
        client_health.expire(168 * SECOND);
        assert!(only_reason(&health).contains("at 7"));
        client_health.observe_statistics(true, Vec::new(), true, 168 * SECOND);
        client_health.expire(169 * SECOND);
        assert!(health.read().reasons.is_empty());
        let damaged =
            "Decompression (codec 0x1) of message at 9 of 80 bytes failed: Local: Invalid compressed data";
        client_health.reported(Code::BadCompression, damaged, SECOND);
        assert!(only_reason(&health).contains("damaged"));
    }

    #[test]
    fn repeated_error_is_logged_once_a_minute() {
        let (_, mut client_health) = new();
        assert!(client_health.should_log(Code::AllBrokersDown, SECOND));
        assert!(client_health.should_log(Code::BrokerTransportFailure, SECOND));
        assert!(!client_health.should_log(Code::AllBrokersDown, 60 * SECOND));
        assert!(client_health.should_log(Code::AllBrokersDown, 61 * SECOND));
    }

    #[test]
    fn wrong_password_is_reported_until_a_request_succeeds() {
        let (health, mut client_health) = new();
        client_health.reported(Code::Authentication, "SASL authentication error", SECOND);
        client_health.expire(1_000 * SECOND);
        assert!(only_reason(&health).contains("SASL authentication error") && !health.read().ready);
        // What follows from it does not hide it.
        client_health.reported(Code::AllBrokersDown, "1/1 brokers are down", SECOND);
        assert_eq!(health.read().reasons.len(), 2);
        client_health.observe_success();
        assert!(health.read().reasons.is_empty());
        client_health.reported(Code::BrokerTransportFailure, "Receive failed: SSL alert number 42", SECOND);
        assert!(only_reason(&health).contains("alert number 42"));
    }

    #[test]
    fn all_brokers_down_is_reported_with_the_last_connection_error() {
        let (health, mut client_health) = new();
        client_health.reported(Code::BrokerTransportFailure, "connecting to a SSL listener?", SECOND);
        assert!(health.read().ready, "one among many");
        assert!(!client_health.needs_connection_check());
        client_health.reported(Code::AllBrokersDown, "1/1 brokers are down", SECOND);
        client_health.expire(1_000 * SECOND);
        assert!(only_reason(&health).contains("SSL listener?") && !health.read().ready);
        assert!(client_health.needs_connection_check());
        client_health.observe_success();
        assert!(health.read().ready && !client_health.needs_connection_check());
        client_health.reported(Code::AllBrokersDown, "1/1 brokers are down", SECOND);
        assert!(only_reason(&health).contains("security.protocol"));
        client_health.observe_success();
        assert!(health.read().reasons.is_empty());
    }

    /// It is said once, of one partition among others that go on.
    #[test]
    fn client_error_clears_only_when_all_partitions_are_read() {
        let (health, mut client_health) = new();
        client_health.reported(Code::AutoOffsetReset, "no previously committed offset", SECOND);
        client_health.observe_success();
        client_health.expire(1_000 * SECOND);
        assert!(only_reason(&health).contains("set an offset"));
        client_health.observe_statistics(true, Vec::new(), true, 1_001 * SECOND);
        client_health.observe_statistics(true, Vec::new(), true, 1_002 * SECOND);
        assert!(health.read().reasons.is_empty());
    }
}
