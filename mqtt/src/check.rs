//! The checks of `einmal doctor mqtt`. MQTT has no API for a broker's settings, so they try a session of their own.

use std::hash::{BuildHasher, RandomState};
use std::io::ErrorKind;
use std::time::Duration;

use einmal::check::{Finding, Severity, with_skipped};
use rumqttc::{
    ConnAck, ConnectReturnCode as Code, Packet, PubAckReason, Publish, QoS, RetainForwardRule, Subscribe,
    SubscribeFilter, SubscribeReasonCode, Unsubscribe,
};

use crate::link::{Error, Link, Session};
use crate::{MqttConfig, MqttConnection, topic};

const CONNECTION: &str = "connection";
const SUBSCRIPTION: &str = "subscription";
const SHARED: &str = "shared subscription";
const SESSION: &str = "session";
const OFFLINE: &str = "offline messages";
const DROPPED: &str = "dropped messages";

/// Mosquitto retains the number of messages that it has dropped since its start, for all clients together.
const DROPPED_TOPIC: &str = "$SYS/broker/publish/messages/dropped";

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the session of an interrupted check remains.
const PROBE_EXPIRY_SECONDS: u32 = 300;
const SENT_OFFLINE: &str = "einmal doctor: offline";
const SENT_ONLINE: &str = "einmal doctor: online";

/// Checks the login, the subscriptions, and whether the broker keeps a session. It uses its own client IDs, so a running
/// worker keeps its connection and its messages. It also reads how many messages Mosquitto has dropped.
///
/// With a `probe_topic`, it also checks that the broker queues messages for an offline client. For that it publishes two
/// messages to a random topic below `probe_topic`, unless the worker would receive them.
pub async fn check(config: &MqttConfig, probe_topic: Option<&str>) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Err(error) = Box::pin(check_broker(config, probe_topic, &mut findings)).await {
        findings.push(match error.certificate_problem(&config.connection) {
            Some(problem) => Finding::failed(CONNECTION, problem, ""),
            None => connection_failure(&error),
        });
    }
    let mut findings = with_skipped(findings, &[SESSION, OFFLINE, SUBSCRIPTION, DROPPED]);
    findings.extend([
        Finding::unchecked(
            "queue limit",
            "a client can't read how many messages the broker queues before it drops them",
            "make it cover your longest outage; Mosquitto's `max_queued_messages` is 1000 by default",
        ),
        Finding::unchecked(
            "persistence",
            "a client can't read whether sessions survive a restart of the broker",
            "for Mosquitto, set `persistence true` and a short `autosave_interval`",
        ),
        Finding::unchecked(
            "session limit",
            "a broker can expire an offline client's session without announcing that limit",
            "make it cover your longest outage; Mosquitto's setting is `persistent_client_expiration`",
        ),
        Finding::unchecked(
            "permissions",
            "a broker can grant a subscription and still withhold its messages, as Mosquitto's `acl_file` does",
            "publish a message, and check that the worker receives it",
        ),
        Finding::unchecked(
            "client ID",
            "trying the worker's client ID would disconnect the worker",
            "give each device its own MQTT_CLIENT_ID",
        ),
    ]);
    findings
}

fn connection_failure(error: &Error) -> Finding {
    match error {
        // rustls reports its errors with this kind.
        Error::Io(cause) if cause.kind() == ErrorKind::InvalidData => Finding::failed(
            CONNECTION,
            error.to_string(),
            "check that the port uses TLS, and that the broker's certificate is trusted and names this host",
        ),
        Error::Io(_)
        | Error::Timeout(_)
        | Error::Closed
        | Error::Refused(Code::ServerUnavailable | Code::ServerBusy | Code::ConnectionRateExceeded) => {
            Finding::unreachable(
                error.to_string(),
                "check the address and its scheme, and that the broker is running",
            )
        }
        _ => Finding::failed(CONNECTION, error.to_string(), ""),
    }
}

/// Every broker must accept a client ID of up to 23 letters and digits.
fn temporary_session() -> Session {
    let client_id = format!("einmaldoctor{:010x}", RandomState::new().hash_one(0) >> 24);
    Session { client_id, ..Session::temporary() }
}

async fn check_broker(
    config: &MqttConfig,
    probe_topic: Option<&str>,
    findings: &mut Vec<Finding>,
) -> Result<(), Error> {
    let connection = &config.connection;
    let temporary = temporary_session();
    // A broker that ignores the client ID resumes the worker's session, which other settings would delete or shorten.
    let session = Session { client_id: temporary.client_id.clone(), ..config.session.clone() };
    let (link, first) = Link::open(connection, &session).await?;
    link.close().await;
    findings.push(Finding::passed(CONNECTION, "the broker accepts the login, and speaks MQTT 5"));
    for filter in config.filters.iter().filter(|filter| topic::is_shared(filter)) {
        findings.push(match topic::unsupported(filter, &first) {
            Some(problem) => Finding::failed(SHARED, problem, topic::SHARING_FIX),
            None => {
                Finding::warning(SHARED, format!("{filter:?}: {}", topic::SHARING_RISK), topic::SHARING_FIX)
            }
        });
    }
    if first.session_present {
        findings.push(Finding::unchecked(
            SESSION,
            "the broker gives all connections of this user one session, which further checks would delete",
            "use separate users for this command, each consumer and each destination",
        ));
        return Ok(());
    }

    let session = Session { expiry: PROBE_EXPIRY_SECONDS, ..session };
    let (link, second) = Link::open(connection, &session).await?;
    link.close().await;
    findings.push(check_session(&first, second.session_present, config.session.expiry));
    if second.session_present {
        findings.push(check_offline(config, &session, probe_topic).await);
    }

    // This clean start also deletes the session.
    let (mut link, _) = Link::open(connection, &temporary).await?;
    for filter in &config.filters {
        findings.push(check_filter(&mut link, filter).await?);
        // RabbitMQ closes the connection after a refusal.
        if findings.last().is_some_and(|finding| finding.severity == Severity::Failed) {
            link.close().await;
            (link, _) = Link::open(connection, &temporary).await?;
        }
    }
    link.close().await;
    findings.push(check_dropped(connection).await);
    Ok(())
}

async fn check_dropped(connection: &MqttConnection) -> Finding {
    match Box::pin(read_dropped(connection)).await {
        Ok(Some(0)) => Finding::passed(DROPPED, "the broker has dropped no message since it started"),
        Ok(Some(count)) => Finding::warning(
            DROPPED,
            format!(
                "the broker has dropped {count} messages since it started, because the queue of this or another \
                 client was full"
            ),
            "raise Mosquitto's `max_queued_messages` to cover your longest outage; its log names the client",
        ),
        _ => Finding::unchecked(
            DROPPED,
            "the broker does not show whether it has dropped messages",
            format!("on Mosquitto, let this user read {DROPPED_TOPIC}"),
        ),
    }
}

/// Uses a session of its own, because some brokers disconnect a client that subscribes to `$SYS`.
async fn read_dropped(connection: &MqttConnection) -> Result<Option<u64>, Error> {
    let (mut link, _) = Link::open(connection, &temporary_session()).await?;
    let filter = SubscribeFilter::new(DROPPED_TOPIC, QoS::AtMostOnce);
    link.send(&Packet::Subscribe(Subscribe { pkid: 1, ..Subscribe::new(filter, None) }))?;
    // A retained message precedes the response to the next request, so its absence needs no timeout.
    link.send(&Packet::Unsubscribe(Unsubscribe { pkid: 2, ..Unsubscribe::new(DROPPED_TOPIC, None) }))?;
    let count = receive(&mut link, |packet| match packet {
        Packet::Publish(message) => Some(String::from_utf8_lossy(&message.payload).parse().ok()),
        Packet::UnsubAck(_) => Some(None),
        _ => None,
    });
    let count = count.await;
    link.close().await;
    count
}

/// Removes the prefix of a shared or exclusive subscription, because joining that would take the workers' messages.
fn unshared(filter: &str) -> &str {
    match filter.split_once('/') {
        Some(("$share", rest)) => rest.split_once('/').map_or(rest, |(_group, filter)| filter),
        Some(("$queue" | "$exclusive", rest)) => rest,
        _ => filter,
    }
}

async fn check_filter(link: &mut Link, filter: &str) -> Result<Finding, Error> {
    let filter = unshared(filter);
    Ok(match subscribe(link, filter).await? {
        SubscribeReasonCode::Success(QoS::AtMostOnce) => Finding::warning(
            SUBSCRIPTION,
            format!("the broker grants only QoS 0 for {filter:?}, so any outage loses messages"),
            "allow QoS 1 (Mosquitto's `max_qos`)",
        ),
        SubscribeReasonCode::Success(_) => {
            Finding::passed(SUBSCRIPTION, format!("the broker grants QoS 1 for {filter:?}"))
        }
        refusal => Finding::failed(
            SUBSCRIPTION,
            format!("the broker refuses the subscription to {filter:?} ({refusal:?})"),
            "check the filter and the user's permissions",
        ),
    })
}

fn check_session(response: &ConnAck, was_resumed: bool, expiry: u32) -> Finding {
    let granted = response.properties.as_ref().and_then(|all| all.session_expiry_interval);
    match granted {
        _ if !was_resumed => Finding::warning(
            SESSION,
            "the broker did not keep a session between two connections, so any outage loses messages",
            "allow persistent sessions",
        ),
        Some(seconds) if seconds < expiry => Finding::warning(
            SESSION,
            format!(
                "the broker keeps a session for only {seconds} seconds, so a longer outage loses messages"
            ),
            "raise the broker's maximum session expiry",
        ),
        _ => Finding::passed(SESSION, "the broker keeps a session between two connections"),
    }
}

async fn check_offline(config: &MqttConfig, session: &Session, probe_topic: Option<&str>) -> Finding {
    let Some(prefix) = probe_topic else { return not_probed("no test message was published") };
    let topic = format!("{}/{}", prefix.trim_end_matches('/'), session.client_id);
    if let Err(invalid) = topic::check("probe_topic", &topic) {
        return Finding::failed(OFFLINE, invalid.to_string(), "");
    }
    if config.filters.iter().any(|filter| rumqttc::matches(&topic, unshared(filter))) {
        return not_probed(format!("the worker would receive a test message on {topic:?}"));
    }
    // Some brokers ignore or disconnect a client that lacks a permission.
    let probed = Box::pin(probe(&config.connection, session, &topic)).await;
    probed.unwrap_or_else(|error| not_probed(format!("no test message arrived on {topic:?}: {error}")))
}

fn not_probed(reason: impl Into<String>) -> Finding {
    let fix =
        "choose a probe topic outside the worker's filters, below which the user may publish and subscribe";
    Finding::unchecked(OFFLINE, reason, fix)
}

async fn probe(connection: &MqttConnection, session: &Session, topic: &str) -> Result<Finding, Error> {
    let (mut subscriber, _) = Link::open(connection, session).await?;
    let granted = subscribe(&mut subscriber, topic).await?;
    subscriber.close().await;
    if granted != SubscribeReasonCode::Success(QoS::AtLeastOnce) {
        return Ok(not_probed(format!("the broker does not grant QoS 1 for {topic:?} ({granted:?})")));
    }
    let (mut publisher, _) = Link::open(connection, &temporary_session()).await?;
    let reason = publish(&mut publisher, topic, SENT_OFFLINE).await?;
    if !matches!(reason, PubAckReason::Success | PubAckReason::NoMatchingSubscribers) {
        return Ok(not_probed(format!("the broker refuses a test message on {topic:?} ({reason:?})")));
    }
    // The second message distinguishes a loss from a missing permission to read.
    let (mut subscriber, _) = Link::open(connection, session).await?;
    publish(&mut publisher, topic, SENT_ONLINE).await?;
    publisher.close().await;
    let first = receive(&mut subscriber, |packet| match packet {
        Packet::Publish(message) => Some(message.payload),
        _ => None,
    });
    let was_queued = first.await? == SENT_OFFLINE;
    subscriber.close().await;
    Ok(if was_queued {
        Finding::passed(OFFLINE, "the broker queued a test message while its subscriber was offline")
    } else {
        Finding::warning(
            OFFLINE,
            "the broker lost a test message while its subscriber was offline, so any outage loses messages",
            "check its queue limits; with Mosquitto 2.0.12 to 2.0.18, upgrade or remove `per_listener_settings`",
        )
    })
}

async fn subscribe(link: &mut Link, filter: &str) -> Result<SubscribeReasonCode, Error> {
    let filter = SubscribeFilter {
        retain_forward_rule: RetainForwardRule::Never,
        ..SubscribeFilter::new(filter, QoS::AtLeastOnce)
    };
    link.send(&Packet::Subscribe(Subscribe { pkid: 1, ..Subscribe::new(filter, None) }))?;
    let code = |packet| match packet {
        Packet::SubAck(response) => response.return_codes.into_iter().next(),
        _ => None,
    };
    receive(link, code).await
}

async fn publish(link: &mut Link, topic: &str, payload: &'static str) -> Result<PubAckReason, Error> {
    link.send(&Packet::Publish(Publish { pkid: 1, ..Publish::new(topic, QoS::AtLeastOnce, payload, None) }))?;
    let reason = |packet| match packet {
        Packet::PubAck(response) => Some(response.reason),
        _ => None,
    };
    receive(link, reason).await
}

/// Skips packets until `select` returns a value.
async fn receive<T>(link: &mut Link, select: fn(Packet) -> Option<T>) -> Result<T, Error> {
    let selected = async {
        loop {
            if let Some(value) = select(link.next().await?) {
                return Ok(value);
            }
        }
    };
    tokio::time::timeout(RESPONSE_TIMEOUT, selected).await.unwrap_or(Err(Error::Timeout(RESPONSE_TIMEOUT)))
}
