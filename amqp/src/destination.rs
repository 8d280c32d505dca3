//! An exchange or a queue as the destination of a relay.
//!
//! Each message has a channel to itself while it is under way. So what the broker returns is that message, and a channel
//! that it closes over one takes no other with it.

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Undelivered};
use einmal::{InvalidSetting, Password, Tls};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, ErrorKind};
use tokio::time::timeout;

use crate::client::connection::{Broker, BrokerError};
use crate::client::publisher::{PublishError, Publisher, Route, fits};
use crate::config::{AmqpConfig, AmqpConfigBuilder, short};
use crate::message::PERSISTENT;

/// The most messages under way, and so the most channels: hosted brokers allow a connection few.
const CHANNELS: usize = 128;
/// How the headers of a CloudEvent's attributes begin.
const CLOUD_EVENTS_PREFIX: &str = "cloudEvents_";
const ACCESS_REFUSED: u16 = 403;
const NOT_FOUND: u16 = 404;
const PRECONDITION_FAILED: u16 = 406;

/// Publishes what a [`Relay`](einmal::relay::Relay) delivers to an exchange, or to a queue. It makes neither.
///
/// ```
/// use einmal::relay::Relay;
/// use einmal_amqp::AmqpDestination;
///
/// # fn example(store: einmal::MemoryStore) -> Result<(), Box<dyn std::error::Error>> {
/// let invoices = AmqpDestination::exchange("amqp://localhost", "billing", "invoice.made").build()?;
/// let relay = Relay::builder(store).destination("invoices", invoices).build()?;
/// # Ok(())
/// # }
/// ```
///
/// A message is persistent, and has its `message_id`, its content type, its headers and, of a CloudEvent, the headers
/// `cloudEvents_…`. It is delivered when the broker has confirmed that a queue has it.
///
/// What the broker refuses for its size or its headers has [failed](Undelivered::failed). What no queue takes under an
/// [address](Outgoing::address) of its own is [postponed](Undelivered::postponed). At all else the destination is
/// [down](Undelivered::down).
pub struct AmqpDestination {
    publisher: Publisher,
    exchange: String,
    routing_key: String,
    policy: DeliveryPolicy,
}

/// Builds an [`AmqpDestination`].
#[derive(Clone)]
#[must_use]
pub struct AmqpDestinationBuilder {
    broker: AmqpConfigBuilder,
    /// `None` for a queue.
    exchange: Option<String>,
    routing_key: String,
    policy: DeliveryPolicy,
}

impl AmqpDestinationBuilder {
    fn new(address: String, exchange: Option<String>, routing_key: String) -> Self {
        let name = format!("einmal relay to {}", exchange.as_ref().unwrap_or(&routing_key));
        // Only for its broker: nothing is consumed.
        let broker = AmqpConfig::builder(address, "none").connection_name(name);
        Self { broker, exchange, routing_key, policy: DeliveryPolicy::default() }
    }

    /// See [`AmqpConfigBuilder::user`].
    pub fn user(self, user: impl AsRef<str>) -> Self {
        Self { broker: self.broker.user(user), ..self }
    }

    /// See [`AmqpConfigBuilder::password`].
    pub fn password(self, password: impl Into<Password>) -> Self {
        Self { broker: self.broker.password(password), ..self }
    }

    /// See [`AmqpConfigBuilder::vhost`].
    pub fn vhost(self, vhost: impl AsRef<str>) -> Self {
        Self { broker: self.broker.vhost(vhost), ..self }
    }

    /// See [`AmqpConfigBuilder::tls`].
    pub fn tls(self, tls: Tls) -> Self {
        Self { broker: self.broker.tls(tls), ..self }
    }

    /// How the connection is called in the broker's lists: `einmal relay to <name>` by default.
    pub fn connection_name(self, name: impl Into<String>) -> Self {
        Self { broker: self.broker.connection_name(name), ..self }
    }

    /// Times and limits. Of `at_once` at most 128 count: each delivery needs a channel.
    pub fn policy(self, policy: DeliveryPolicy) -> Self {
        Self { policy, ..self }
    }

    /// Checks the settings. It connects with the first message.
    ///
    /// # Errors
    /// When a setting is wrong, or needs a feature of this crate that is not turned on. The error never shows the address.
    pub fn build(self) -> Result<AmqpDestination, InvalidSetting> {
        let Self { broker, exchange, routing_key, mut policy } = self;
        policy.check()?;
        policy.at_once = policy.at_once.min(CHANNELS);
        let (field, name) = exchange.as_ref().map_or(("queue", &routing_key), |name| ("exchange", name));
        if name.is_empty() || name.trim().len() != name.len() || !is_short(name) {
            let problem = format!("must be a name of 1 to 255 bytes without space around it, not {name:?}");
            return Err(InvalidSetting::new(field, problem));
        }
        if !is_short(&routing_key) {
            return Err(InvalidSetting::new("routing_key", "must have at most 255 bytes, and no NUL"));
        }
        let mut config = broker.build()?;
        // A host that is silent must leave time for the next one.
        let hosts = u32::try_from(config.address.nodes().count()).unwrap_or(u32::MAX);
        config.limits.connect = confirm_timeout(&policy).mul_f32(0.9) / hosts;
        let publisher = Publisher::with_channels(Broker::new(&config), policy.at_once);
        Ok(AmqpDestination { publisher, exchange: exchange.unwrap_or_default(), routing_key, policy })
    }
}

impl fmt::Debug for AmqpDestinationBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("AmqpDestinationBuilder");
        debug.field("exchange", &self.exchange).field("routing_key", &self.routing_key);
        debug.field("policy", &self.policy).finish_non_exhaustive()
    }
}

/// Whether the protocol has room for it as a name.
fn is_short(text: &str) -> bool {
    text.len() <= 255 && !text.contains('\0')
}

/// A delivery ends by itself a little before the relay's time limit, and can still say why.
fn confirm_timeout(policy: &DeliveryPolicy) -> Duration {
    policy.time_limit - policy.time_limit / 20
}

impl AmqpDestination {
    /// To `exchange`, with `routing_key` where a message has no [address](einmal::outbox::Message::address) of its own. The
    /// broker's `address` is written as for [`AmqpConfig::builder`].
    pub fn exchange(
        address: impl Into<String>,
        exchange: impl Into<String>,
        routing_key: impl Into<String>,
    ) -> AmqpDestinationBuilder {
        AmqpDestinationBuilder::new(address.into(), Some(exchange.into()), routing_key.into())
    }

    /// Straight to `queue`, by the default exchange. A message's own address names another queue.
    pub fn queue(address: impl Into<String>, queue: impl Into<String>) -> AmqpDestinationBuilder {
        AmqpDestinationBuilder::new(address.into(), None, queue.into())
    }

    fn blocked(&self) -> Option<Undelivered> {
        let reason = self.publisher.blocked()?;
        Some(Undelivered::down(format!("the broker takes no messages: {reason}")))
    }

    fn classify(&self, error: PublishError, key: &str) -> Undelivered {
        let exchange = &self.exchange;
        // Under another key the destination may well take messages.
        let for_key = if key == self.routing_key { Undelivered::down } else { Undelivered::postponed };
        match error {
            PublishError::Unroutable(_) if exchange.is_empty() => {
                for_key(format!("there is no queue {key:?}: make it, or correct its name"))
            }
            PublishError::Unroutable(_) => {
                for_key(format!("no queue takes {key:?} from the exchange {exchange:?}: bind one"))
            }
            PublishError::Refused if exchange.is_empty() => {
                for_key(format!("the queue {key:?} refuses messages: it is full, or its node is down"))
            }
            PublishError::Refused => for_key(format!(
                "a queue that the exchange {exchange:?} routes {key:?} to refuses messages: it is full, or its node is down"
            )),
            PublishError::Unwritable => Undelivered::failed(
                "its headers are larger than a frame: send fewer, or raise the broker's frame_max",
            ),
            PublishError::Broker(error) => match close_reason(&error) {
                Some((PRECONDITION_FAILED, reply_text)) if reply_text.contains("message size") => Undelivered::failed(
                    format!("it is too large: raise the broker's max_message_size ({reply_text})"),
                ),
                // The broker's words repeat a header's value.
                Some((PRECONDITION_FAILED, _)) => Undelivered::failed(
                    "the broker refuses one of its headers, such as `CC` or `BCC`: see the broker's log",
                ),
                Some((NOT_FOUND, reply_text)) => {
                    Undelivered::down(format!("{reply_text}: make the exchange, or correct its name"))
                }
                Some((ACCESS_REFUSED, reply_text)) if reply_text.contains("access to topic") => {
                    for_key(format!("{reply_text}: let this user write with that routing key"))
                }
                Some((ACCESS_REFUSED, reply_text)) => {
                    Undelivered::down(format!("{reply_text}: let this user write to the exchange"))
                }
                _ => self.blocked().unwrap_or_else(|| {
                    Undelivered::down(format!("the connection to the broker has failed: {error}"))
                }),
            },
        }
    }
}

/// The code and the words with which the broker has closed a channel.
fn close_reason(error: &BrokerError) -> Option<(u16, &str)> {
    let BrokerError::Client(error) = error else { return None };
    let ErrorKind::ProtocolError(close_reason) = error.kind() else { return None };
    Some((close_reason.get_id(), close_reason.get_message().as_str()))
}

fn properties(message: &Outgoing) -> Result<BasicProperties, Undelivered> {
    let mut headers = FieldTable::default();
    for (name, value) in message.headers() {
        // Other clients decode a string as UTF-8.
        let value = match std::str::from_utf8(value) {
            Ok(text) => AMQPValue::LongString(text.into()),
            Err(_) => AMQPValue::ByteArray(value.to_vec().into()),
        };
        headers.insert(short(name), value);
    }
    for (name, value) in message.cloud_event() {
        let name = format!("{CLOUD_EVENTS_PREFIX}{name}");
        if !is_short(&name) {
            return Err(Undelivered::rejected(
                "the name of a CloudEvent's attribute has more than 243 bytes",
            ));
        }
        headers.insert(short(&name), AMQPValue::LongString(value.into()));
    }
    let id = short(&message.id().to_string());
    let mut properties = BasicProperties::default().with_delivery_mode(PERSISTENT).with_message_id(id);
    if let Some(content_type) = message.content_type() {
        properties = properties.with_content_type(short(content_type));
    }
    Ok(if headers.inner().is_empty() { properties } else { properties.with_headers(headers) })
}

#[async_trait]
impl Destination for AmqpDestination {
    fn policy(&self) -> DeliveryPolicy {
        self.policy
    }

    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        let key = message.address().unwrap_or(&self.routing_key);
        if !is_short(key) {
            return Err(Undelivered::rejected(
                "its address is no routing key: at most 255 bytes, and no NUL",
            ));
        }
        // It would wait in the socket, and arrive whenever the broker reads again.
        if let Some(blocked) = self.blocked() {
            return Err(blocked);
        }
        let (properties, confirm_timeout) = (properties(message)?, confirm_timeout(&self.policy));
        let route = Route { exchange: &self.exchange, key, mandatory: true, confirm_timeout };
        let payload = message.payload().map(AsRef::as_ref).unwrap_or_default();
        let fitting = |frame_max| Some(properties).filter(|properties| fits(properties, frame_max));
        let published = timeout(confirm_timeout, self.publisher.publish_by(route, fitting, payload)).await;
        published
            .unwrap_or_else(|_| Err(BrokerError::Timeout(confirm_timeout).into()))
            .map_err(|error| self.classify(error, key))
    }
}

impl fmt::Debug for AmqpDestination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("AmqpDestination");
        debug.field("exchange", &self.exchange).field("routing_key", &self.routing_key);
        debug.field("policy", &self.policy).finish_non_exhaustive()
    }
}
