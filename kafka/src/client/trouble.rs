//! What the client says is wrong, and for how long the health says so: until there is a sign that it is over.

pub(crate) mod reading;
pub(crate) mod topics;

use std::collections::BTreeMap;
use std::time::Duration;

use einmal::worker::HealthCell;
use rdkafka::error::RDKafkaErrorCode as Code;

use self::reading::{READING, Reading, Unread};
use self::topics::{TOPICS, Topics};
use crate::client::membership::GROUP;
use crate::names;

/// What the client would say again and again is over when it has not been heard of for so long.
const TROUBLE_FOR: Duration = Duration::from_secs(60);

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
pub(crate) struct Troubles {
    health: HealthCell,
    /// Anything is noted that a sign of work takes back.
    noted: bool,
    /// What the last connection that failed failed of.
    connection: Option<String>,
    /// What the client says of batches that it can't read, and when it said so last. It tries each again every
    /// half second, and names no partition.
    unreadable: BTreeMap<String, Duration>,
    topics: Topics,
    reading: Reading,
    /// The error that the client's callback has just reported, in its words: polling returns it once more.
    said: Option<(Code, String)>,
    /// What was logged, and when: with no broker there the client reports it many times a second.
    logged: Vec<(Code, Duration)>,
}

impl Troubles {
    pub(crate) fn new(health: HealthCell, subscription: Vec<String>) -> Self {
        Self {
            topics: Topics::new(health.clone(), subscription),
            reading: Reading::new(health.clone()),
            health,
            noted: false,
            connection: None,
            unreadable: BTreeMap::new(),
            said: None,
            logged: Vec::new(),
        }
    }

    /// Whether this error was not logged lately.
    fn is_news(&mut self, code: Code, now: Duration) -> bool {
        self.logged.retain(|(_, at)| now < *at + TROUBLE_FOR);
        let news = self.logged.iter().all(|(logged, _)| *logged != code);
        if news {
            self.logged.push((code, now));
        }
        news
    }

    /// Notes what the client's callback reports.
    pub(crate) fn reported(&mut self, code: Code, reason: &str, now: Duration) {
        self.said = Some((code, reason.to_owned()));
        metrics::counter!(names::CLIENT_ERRORS).increment(1);
        if let Some(why) = why_unreadable(code, reason) {
            return self.unreadable(why, reason, now);
        }
        if self.topics.reported(code, reason, now) {
            return;
        }
        if is_refusal(code, reason) {
            // It stays until something works: a wrong password does not become right, and the client says the
            // same once in a while only.
            let sentence = format!("the broker and this client do not accept each other ({code}): {reason}");
            tracing::error!(%code, reason, "the broker and this client do not accept each other");
            self.noted = true;
            return self.health.trouble(SECURITY, sentence);
        }
        if self.is_news(code, now) {
            tracing::warn!(%code, reason, "the Kafka client reports an error");
        }
        // Of one broker among many, which the client goes on trying; all of them down is another code.
        if matches!(code, Code::BrokerTransportFailure | Code::Resolve) {
            self.connection = Some(reason.to_owned());
            return;
        }
        if code != Code::AllBrokersDown {
            let advice = advice(code);
            return self.reading.reported(format!("the Kafka client reports {code}: {reason}{advice}"), now);
        }
        // It is said once, and holds until something works again.
        self.noted = true;
        let cause = match &self.connection {
            Some(cause) => format!(" (the last: {cause})"),
            // A broker that expects TLS just hangs up on who speaks without it.
            None => " (a wrong security.protocol looks like this, too)".to_owned(),
        };
        self.health.trouble(CLIENT, format!("the Kafka client reports {code}: {reason}{cause}"));
    }

    /// Notes an error that polling returned.
    pub(crate) fn polled(&mut self, code: Code, now: Duration) {
        if self.words(code).is_none() {
            self.reported(code, "in place of a message", now);
            self.said = None;
        }
    }

    /// What the callback has just said of this error.
    pub(crate) fn words(&mut self, code: Code) -> Option<String> {
        self.said.take().filter(|(said, _)| *said == code).map(|(_, words)| words)
    }

    /// Missing topics that may be there by now, when it is time to ask.
    pub(crate) fn topics_to_ask_for(&mut self, now: Duration) -> Vec<String> {
        self.topics.due(now)
    }

    /// Notes that a topic is there.
    pub(crate) fn topic_is_there(&mut self, topic: &str, now: Duration) {
        self.topics.is_there(topic, now);
    }

    /// Notes that the group has given out its partitions, and these `topics` to this member.
    pub(crate) fn assigned<'a>(&mut self, topics: impl Iterator<Item = &'a String>) {
        self.topics.assigned(topics);
    }

    /// Records whether the consumer reads any of its partitions, or is a member without partitions.
    pub(crate) const fn can_work(&mut self, can_work: bool) {
        self.reading.can_work = can_work;
    }

    /// Notes what the client's statistics show: whether it `is_member` of its group, and what it does not read. `all` is
    /// false when it is kept from reading anything.
    pub(crate) fn looked(&mut self, is_member: bool, unread: Vec<Unread>, all: bool, now: Duration) {
        if !all || !unread.is_empty() {
            // What is not tried is not complained of.
            self.unreadable.values_mut().for_each(|said_at| *said_at = now);
        }
        self.reading.looked(is_member, unread, now);
    }

    fn unreadable(&mut self, why: String, reason: &str, now: Duration) {
        metrics::counter!(names::UNREADABLE).increment(1);
        if self.unreadable.insert(reason.to_owned(), now).is_none() {
            tracing::error!(reason, "{why}; nothing behind them in their partition is read");
        }
        let sentence = format!("{why}; nothing behind them in their partition is read ({reason})");
        // If no other partition is read either, `Reading` fails readiness.
        self.health.degrade(UNREADABLE, sentence);
    }

    /// Notes a sign that the client works. It says nothing of a partition that can't be read.
    pub(crate) fn works(&mut self) {
        self.connection = None;
        if std::mem::take(&mut self.noted) {
            self.health.clear(CLIENT);
            self.health.clear(SECURITY);
        }
    }

    /// Whether something stays noted until a sign of work. Without messages none comes by itself.
    pub(crate) const fn waits_for_a_sign(&self) -> bool {
        self.noted
    }

    /// Takes back what has not been heard of for long.
    pub(crate) fn expire(&mut self, now: Duration) {
        self.topics.expire(now);
        let before = self.unreadable.len();
        self.unreadable.retain(|_, said_at| now.saturating_sub(*said_at) < TROUBLE_FOR);
        if self.unreadable.is_empty() && before > 0 {
            self.health.clear(UNREADABLE);
        }
    }
}

/// A batch that the client can't decompress is neither passed over nor given out: it fetches it again and again.
/// The number of the codec is only in its text.
fn why_unreadable(code: Code, reason: &str) -> Option<String> {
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

    fn new() -> (HealthCell, Troubles) {
        let health = HealthCell::default();
        (health.clone(), Troubles::new(health, Vec::new()))
    }

    pub(super) fn only_reason(health: &HealthCell) -> String {
        let health = health.read();
        assert!(health.live && health.reasons.len() == 1, "{health:?}");
        health.reasons[0].clone()
    }

    #[test]
    fn what_can_not_be_read_is_said_until_it_is_not_met_any_more() {
        let (health, mut troubles) = new();
        troubles.reported(Code::NotImplemented, ZSTD, SECOND);
        troubles.polled(Code::NotImplemented, SECOND);
        assert!(only_reason(&health).contains("the feature `zstd`") && health.read().ready);
        // Other partitions go on.
        troubles.works();
        assert!(only_reason(&health).contains("at 7"));
        troubles.reported(Code::NotImplemented, ZSTD, 50 * SECOND);
        troubles.expire(109 * SECOND);
        assert!(only_reason(&health).contains("at 7"));
        // Nobody has tried to read it.
        troubles.looked(true, Vec::new(), false, 109 * SECOND);
        troubles.expire(168 * SECOND);
        assert!(only_reason(&health).contains("at 7"));
        troubles.looked(true, Vec::new(), true, 168 * SECOND);
        troubles.expire(169 * SECOND);
        assert!(health.read().reasons.is_empty());
        let damaged =
            "Decompression (codec 0x1) of message at 9 of 80 bytes failed: Local: Invalid compressed data";
        troubles.reported(Code::BadCompression, damaged, SECOND);
        assert!(only_reason(&health).contains("damaged"));
    }

    #[test]
    fn what_is_reported_again_and_again_is_logged_once_a_minute() {
        let (_, mut troubles) = new();
        assert!(troubles.is_news(Code::AllBrokersDown, SECOND));
        assert!(troubles.is_news(Code::BrokerTransportFailure, SECOND));
        assert!(!troubles.is_news(Code::AllBrokersDown, 60 * SECOND));
        assert!(troubles.is_news(Code::AllBrokersDown, 61 * SECOND));
    }

    #[test]
    fn a_wrong_password_is_said_until_something_works() {
        let (health, mut troubles) = new();
        troubles.reported(Code::Authentication, "SASL authentication error", SECOND);
        troubles.expire(1_000 * SECOND);
        assert!(only_reason(&health).contains("SASL authentication error") && !health.read().ready);
        // What follows from it does not hide it.
        troubles.reported(Code::AllBrokersDown, "1/1 brokers are down", SECOND);
        assert_eq!(health.read().reasons.len(), 2);
        troubles.works();
        assert!(health.read().reasons.is_empty());
        troubles.reported(Code::BrokerTransportFailure, "Receive failed: SSL alert number 42", SECOND);
        assert!(only_reason(&health).contains("alert number 42"));
    }

    #[test]
    fn why_all_brokers_are_away_is_said_too() {
        let (health, mut troubles) = new();
        troubles.reported(Code::BrokerTransportFailure, "connecting to a SSL listener?", SECOND);
        assert!(health.read().ready, "one among many");
        assert!(!troubles.waits_for_a_sign());
        troubles.reported(Code::AllBrokersDown, "1/1 brokers are down", SECOND);
        troubles.expire(1_000 * SECOND);
        assert!(only_reason(&health).contains("SSL listener?") && !health.read().ready);
        assert!(troubles.waits_for_a_sign());
        troubles.works();
        assert!(health.read().ready && !troubles.waits_for_a_sign());
        troubles.reported(Code::AllBrokersDown, "1/1 brokers are down", SECOND);
        assert!(only_reason(&health).contains("security.protocol"));
        troubles.works();
        assert!(health.read().reasons.is_empty());
    }

    /// It is said once, of one partition among others that go on.
    #[test]
    fn an_error_of_the_client_is_over_when_everything_is_read_and_not_before() {
        let (health, mut troubles) = new();
        troubles.reported(Code::AutoOffsetReset, "no previously committed offset", SECOND);
        troubles.works();
        troubles.expire(1_000 * SECOND);
        assert!(only_reason(&health).contains("set an offset"));
        troubles.looked(true, Vec::new(), true, 1_001 * SECOND);
        troubles.looked(true, Vec::new(), true, 1_002 * SECOND);
        assert!(health.read().reasons.is_empty());
    }
}
