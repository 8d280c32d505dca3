//! [`NatsDestination`], through which a relay publishes outbox messages to a stream.

use std::time::Duration;

use async_nats::HeaderMap;
use async_trait::async_trait;
use einmal::InvalidSetting;
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Undelivered};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use tokio::time::Instant;

use crate::client::{Connector, Content, Error, Session};
use crate::message::{RESERVED, header};
use crate::stream_check::StreamCheck;
use crate::{NatsConnection, subject};

/// The characters that the CloudEvents binding for NATS escapes.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');

/// Publishes the messages of a [`Relay`](einmal::relay::Relay) with their ID in `Nats-Msg-Id` and `message-id`. A
/// message counts as delivered when a stream has acknowledged it.
///
/// ```
/// let invoices = einmal_nats::NatsDestination::subject("nats://localhost", "invoices.made").build()?;
/// # Ok::<(), einmal::InvalidSetting>(())
/// ```
///
/// A missing or full stream delays messages without counting an attempt. A cluster on NATS 2.10 or 2.11 can keep
/// refusing such a message until the stream's duplicate window has passed.
///
/// An oversized message, an invalid header or a `Nats-` header that the stream refuses ends as a dead letter. A
/// header is also invalid if it has `Nats-` anywhere but at the start of its name, as in `Original-Nats-Msg-Id`, or
/// if its name extends `Nats-Msg-Id`. NATS 2.9 could then miss the real ID, and store a retried message twice. In the
/// attributes of a CloudEvent, `Nats-` is percent-encoded instead.
#[derive(Debug)]
pub struct NatsDestination {
    connector: Connector,
    subject: String,
    policy: DeliveryPolicy,
    stream_check: StreamCheck,
}

impl NatsDestination {
    /// Returns a builder. `subject` is used for messages without their own [address](Outgoing::address).
    pub fn subject(nats: impl Into<NatsConnection>, subject: impl Into<String>) -> NatsDestinationBuilder {
        NatsDestinationBuilder(nats.into(), subject.into(), DeliveryPolicy::default())
    }

    async fn publish(&self, session: &Session, subject: &str, content: Content) -> Result<(), Error> {
        // Stop before the relay does, so that the error names the cause.
        let deadline = Instant::now() + self.policy.time_limit.mul_f32(0.9);
        if self.stream_check.is_stream_missing(session, subject, self.policy.time_limit / 4).await {
            return Err(Error::NoStream(subject.into()));
        }
        let published = session.publish(subject, content, deadline.duration_since(Instant::now())).await;
        match published {
            Ok(()) => {
                let limit = deadline.duration_since(Instant::now()).min(Duration::from_secs(1));
                self.stream_check.record_confirmed(session, subject, limit).await;
            }
            Err(Error::NoResponse(_)) => self.stream_check.record_unconfirmed(subject),
            Err(_) => {}
        }
        published
    }
}

/// Builds a [`NatsDestination`].
#[derive(Clone, Debug)]
#[must_use]
pub struct NatsDestinationBuilder(NatsConnection, String, DeliveryPolicy);

impl NatsDestinationBuilder {
    /// Sets the delivery policy.
    pub fn policy(self, policy: DeliveryPolicy) -> Self {
        Self(self.0, self.1, policy)
    }

    /// Builds the destination, which connects when the first message is delivered.
    ///
    /// # Errors
    /// Fails if a setting is invalid.
    pub fn build(self) -> Result<NatsDestination, InvalidSetting> {
        let Self(connection, subject, policy) = self;
        subject::check("subject", &subject)?;
        policy.check()?;
        let connector = Connector::new(connection.checked()?);
        Ok(NatsDestination { connector, subject, policy, stream_check: StreamCheck::default() })
    }
}

#[async_trait]
impl Destination for NatsDestination {
    fn messaging_system(&self) -> &'static str {
        "nats"
    }

    fn __private_target(&self) -> Option<String> {
        Some(format!("nats {}", self.subject))
    }

    fn policy(&self) -> DeliveryPolicy {
        self.policy
    }

    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        let subject = message.address().unwrap_or(&self.subject);
        subject::check("the message's address", subject).map_err(Undelivered::rejected)?;
        let invalid = "a NATS header needs an ASCII name without spaces or `:`, and one line of UTF-8; \
            `Nats-` is reserved for the names of the server's own headers";
        let headers = headers(message).ok_or_else(|| Undelivered::rejected(invalid))?;
        let session = self.connector.publishing_session().await.map_err(Undelivered::down)?;
        let payload = message.payload().cloned().unwrap_or_default();
        self.publish(&session, subject, (headers, payload)).await.map_err(|error| match error {
            Error::TooLarge => Undelivered::failed(error),
            Error::Api(code, _) if is_bad_header(code) => Undelivered::failed(error),
            // This concerns one ID, so messages with other ordering keys can continue.
            Error::NotStored => Undelivered::postponed(error),
            Error::Unavailable(_) => Undelivered::down(error),
            _ if subject == self.subject => Undelivered::down(error),
            _ => Undelivered::postponed(error),
        })
    }
}

/// Returns whether the stream refuses one message for its `Nats-…` headers, and would accept others.
const fn is_bad_header(code: u32) -> bool {
    let is_expectation = matches!(code, 10060 | 10070 | 10071 | 10185 | 10193);
    let is_rollup_ttl_or_source = matches!(code, 10111 | 10165 | 10166 | 10227);
    let is_counter = matches!(code, 10168..=10172);
    let is_batch = matches!(code, 10174..=10177 | 10179 | 10199..=10201 | 10205..=10208);
    let is_schedule = matches!(code, 10188..=10192 | 10203 | 10212 | 10223);
    is_expectation || is_rollup_ttl_or_source || is_counter || is_batch || is_schedule
}

fn headers(message: &Outgoing) -> Option<HeaderMap> {
    let mut headers = HeaderMap::new();
    let content_type = message.content_type().map(|value| ("content-type", value.as_bytes()));
    for (name, value) in message.headers().map(|(name, value)| (name, &**value)).chain(content_type) {
        let hides_id = name.strip_prefix("Nats-Msg-Id").is_some_and(|rest| !rest.is_empty());
        let is_ambiguous = |text: &str| hides_id || name.rfind(RESERVED) > Some(0) || text.contains(RESERVED);
        let (name, value) = header(name, value).filter(|(_, value)| !is_ambiguous(value.as_str()))?;
        headers.append(name, value);
    }
    for (name, value) in message.cloud_event() {
        let value = utf8_percent_encode(&value, ESCAPED).to_string().replace(RESERVED, "Nats%2D");
        header(&format!("ce-{name}"), value.as_bytes()).map(|(name, value)| headers.insert(name, value))?;
    }
    headers.insert("Nats-Msg-Id", message.id().to_string());
    headers.insert(Outgoing::ID_HEADER, message.id().to_string());
    Some(headers)
}
