//! Checks the login, the topics and the ACLs without joining the group. A running worker learns the same from its
//! client's errors.

use std::collections::BTreeSet;
use std::time::Duration;

use einmal::check::Finding;
use rdkafka::consumer::Consumer;
use rdkafka::error::{KafkaError as ClientError, RDKafkaErrorCode as Code};
use rdkafka::metadata::Metadata;
use rdkafka::{Offset, TopicPartitionList};

use crate::client::advertised;
use crate::client::auxiliary::{self, AuxiliaryConsumer, look_up_topic, take_last_error};
use crate::client::context::code;
use crate::client::health::topics::{is_pattern, matches};
use crate::client::health::{certificate_advice, is_refusal};
use crate::client::offset_checks::{self, OFFSETS};
use crate::client::state::now;
use crate::client::topic_checks::REQUEST_TIMEOUT;
use crate::config::KafkaConfig;
use crate::dead_letter::DeadLetterTopic;

// The names of the checks.
pub(crate) const CONNECTION: &str = "connection";
pub(crate) const TOPIC: &str = "topic";
pub(crate) const PERMISSIONS: &str = "permissions";

/// The timeouts of successive tries, in seconds. A request that is refused only times out, so the first is short.
const TRY_SECONDS: [u64; 3] = [1, 3, 6];

/// Adds the findings, and returns the existing topics that a worker would consume, or `None` without a connection.
/// This blocks.
pub(crate) fn run(
    config: &KafkaConfig,
    dead_letters: Option<&DeadLetterTopic>,
    findings: &mut Vec<Finding>,
) -> Option<Vec<String>> {
    let Connected { consumer, metadata, warnings } = match connect(config) {
        Ok(connected) => connected,
        Err(finding) => {
            findings.push(finding);
            return None;
        }
    };
    let brokers = metadata.brokers().len();
    let plural = if brokers == 1 { "" } else { "s" };
    findings.push(Finding::passed(CONNECTION, format!("connected to a cluster of {brokers} broker{plural}")));
    findings.extend(warnings);
    let visible = || metadata.topics().iter().map(|topic| topic.name());
    let mut topics = BTreeSet::new();
    for subscribed in config.topics() {
        let consumed: Vec<_> = visible()
            .filter(|topic| matches(subscribed, std::iter::once(*topic)))
            .filter(|topic| {
                !is_pattern(subscribed) || !dead_letters.is_some_and(|naming| naming.matches(topic))
            })
            .collect();
        findings.push(check_subscription(&consumer, subscribed, &consumed));
        topics.extend(consumed.into_iter().map(str::to_owned));
    }
    let topics = Vec::from_iter(topics);
    if topics.is_empty() {
        return Some(topics);
    }
    // A client that reads looks up its group, and the first lookup in a cluster creates the offsets topic.
    let has_offsets_topic = visible().any(|topic| topic == "__consumer_offsets")
        || consumer
            .fetch_group_list(Some(config.group()), REQUEST_TIMEOUT)
            .is_ok_and(|list| !list.groups().is_empty());
    let result = match has_offsets_topic {
        true => check_acls(config, &metadata, &topics, findings),
        false => {
            Err(format!("the group {} does not exist yet, or is not visible to this user", config.group()))
        }
    };
    findings.extend(result.err().map(|reason| {
        let fix = "make sure that the user has READ ACLs on the group and the topics";
        Finding::unchecked(PERMISSIONS, format!("the ACLs were not checked: {reason}"), fix)
    }));
    Some(topics)
}

struct Connected {
    consumer: AuxiliaryConsumer,
    metadata: Metadata,
    /// The findings about advertised brokers that can't be reached.
    warnings: Vec<Finding>,
}

fn connect(config: &KafkaConfig) -> Result<Connected, Finding> {
    let client = config.probe_settings();
    let protocol = client.get("security.protocol").unwrap_or_default().to_ascii_lowercase();
    let is_encrypted = protocol.ends_with("ssl");
    let consumer = auxiliary::consumer_with_statistics(client, config.tokens.clone())
        .map_err(|error| Finding::failed(CONNECTION, error.to_string(), ""))?;
    let mut cause = String::new();
    for timeout in TRY_SECONDS.map(Duration::from_secs) {
        if let Ok(metadata) = consumer.fetch_metadata(None, timeout) {
            let brokers = metadata.brokers().iter();
            let addresses: Vec<_> =
                brokers.map(|broker| format!("{}:{}", broker.host(), broker.port())).collect();
            let mut warnings = advertised::check(&addresses, is_encrypted)?;
            // Only the client can send a request over TLS.
            if is_encrypted && warnings.is_empty() && !any_broker_responds(&consumer, &metadata) {
                let found = format!(
                    "a bootstrap server responds, but a request to the advertised brokers timed out: {}",
                    addresses.join(", ")
                );
                warnings.push(Finding::warning(CONNECTION, found, advertised::FIX));
            }
            return Ok(Connected { consumer, metadata, warnings });
        }
        let last_error = take_last_error(&consumer);
        // The client closes its bootstrap connection once it knows the brokers, even with this request in flight.
        advertised::check(&consumer.context().advertised(), is_encrypted)?;
        let Some((code, reason)) = last_error else { continue };
        if is_refusal(code, &reason) {
            let found = format!("authentication or the TLS handshake with the broker failed: {reason}");
            let advice = certificate_advice(code, &reason).unwrap_or_default();
            let fix = format!("check the credentials, sasl.mechanism and the certificates{advice}");
            return Err(Finding::failed(CONNECTION, found, fix));
        }
        cause = format!(": {reason}");
    }
    Err(Finding::unreachable(
        format!("no broker responds{cause}"),
        "check bootstrap.servers, security.protocol and the brokers' advertised.listeners",
    ))
}

/// Returns whether an advertised broker has sent `first`, or responds now. A bootstrap server has no ID.
fn any_broker_responds(consumer: &AuxiliaryConsumer, first: &Metadata) -> bool {
    if first.orig_broker_id() >= 0 {
        return true;
    }
    for timeout in TRY_SECONDS.map(Duration::from_secs) {
        match consumer.fetch_metadata(None, timeout) {
            Ok(metadata) if metadata.orig_broker_id() >= 0 => return true,
            // The client may still be connecting to the broker.
            Ok(_) => std::thread::sleep(timeout),
            Err(_) => {}
        }
    }
    false
}

fn check_subscription(consumer: &AuxiliaryConsumer, name: &str, consumed: &[&str]) -> Finding {
    match (is_pattern(name), consumed.is_empty()) {
        (true, false) => Finding::passed(TOPIC, format!("{name} matches {}", consumed.join(", "))),
        (true, true) => Finding::failed(
            TOPIC,
            format!("{name} matches no topic that this user can see"),
            "check the pattern and the ACLs",
        ),
        (false, false) => Finding::passed(TOPIC, format!("topic {name} exists")),
        (false, true) => match look_up_topic(consumer, name, REQUEST_TIMEOUT) {
            Err(Code::TopicAuthorizationFailed) => denied("topic", name),
            Err(Code::OperationTimedOut | Code::BrokerTransportFailure) => Finding::unreachable(
                format!("the lookup of topic {name} got no response"),
                "check the brokers",
            ),
            _ => {
                Finding::failed(TOPIC, format!("there is no topic {name}"), "create it, or correct its name")
            }
        },
    }
}

fn denied(kind: &str, name: &str) -> Finding {
    Finding::failed(
        PERMISSIONS,
        format!("this user may not read the {kind} {name}"),
        format!("grant it a READ ACL on the {kind}"),
    )
}

fn check_acls(
    config: &KafkaConfig,
    metadata: &Metadata,
    topics: &[String],
    findings: &mut Vec<Finding>,
) -> Result<(), String> {
    let mut client = config.probe_settings();
    let group = config.group();
    client.set("group.id", group).set("enable.auto.commit", "false");
    client.set("enable.partition.eof", "true").set("fetch.wait.max.ms", "10");
    // An offset is valid up to the high watermark, even beyond the start of an open transaction.
    client.set("isolation.level", "read_uncommitted");
    let consumer = auxiliary::consumer(client, config.tokens.clone()).map_err(|error| error.to_string())?;
    for topic in topics {
        findings.push(
            match may_read(&consumer, topic).map_err(|error| format!("topic {topic}: {error}"))? {
                true => Finding::passed(PERMISSIONS, format!("this user may read the topic {topic}")),
                false => denied("topic", topic),
            },
        );
    }
    let assignment = consumer.assignment().map_err(|error| error.to_string())?;
    // The client reports a refused group only once, and a poll above may have served that error.
    let is_denied = || consumer.context().is_group_denied();
    let offsets = (!is_denied()).then(|| consumer.committed_offsets(assignment, REQUEST_TIMEOUT));
    auxiliary::serve_callbacks(&consumer);
    findings.push(match offsets {
        Some(Ok(_)) => Finding::passed(PERMISSIONS, format!("this user may describe the group {group}")),
        Some(Err(error)) if !is_denied() && code(&error) != Code::GroupAuthorizationFailed => {
            return Err(format!("group {group}: {error}"));
        }
        _ => denied("group", group),
    });
    if findings.iter().all(|finding| finding.check != PERMISSIONS || !finding.is_failure()) {
        findings.push(offset_checks::committed(config, &consumer, metadata, topics).unwrap_or_else(
            |error| {
                Finding::unchecked(OFFSETS, format!("the group's offsets could not be read: {error}"), "")
            },
        ));
    }
    Ok(())
}

/// Fetches from the end of the first partition, because only a fetch needs the READ ACL.
fn may_read(consumer: &AuxiliaryConsumer, topic: &str) -> Result<bool, ClientError> {
    let mut list = TopicPartitionList::new();
    list.add_partition_offset(topic, 0, Offset::End)?;
    consumer.assign(&list)?;
    let deadline = now() + REQUEST_TIMEOUT;
    while let Some(polled) = deadline.checked_sub(now()).and_then(|left| consumer.poll(left)) {
        match polled {
            Ok(_) | Err(ClientError::PartitionEOF(_)) => return Ok(true),
            Err(error) if code(&error) == Code::TopicAuthorizationFailed => return Ok(false),
            Err(_) => {}
        }
    }
    Err(ClientError::MessageConsumption(Code::OperationTimedOut))
}
