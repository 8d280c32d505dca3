//! [`AmqpDestination`], through which a relay publishes outbox messages to an exchange or a queue.
//!
//! Each message in flight has its own channel. So a returned message is attributed correctly, and a channel that the
//! broker closes because of one message affects no other.

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Undelivered};
use einmal::{InvalidSetting, Password, Tls};
use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable};
use tokio::time::timeout;

use crate::client::connection::{ACCESS_REFUSED, Broker, BrokerError, NOT_FOUND, PRECONDITION_FAILED};
use crate::client::publisher::{PublishError, Publisher, Route, fits};
use crate::config::{AmqpConfig, AmqpConfigBuilder, short_string};
use crate::message::PERSISTENT;

/// The maximum number of messages in flight, and so of channels. Hosted brokers allow few channels per connection.
const CHANNELS: usize = 128;
/// The prefix of the headers that carry a CloudEvent's attributes.
const CLOUD_EVENTS_PREFIX: &str = "cloudEvents_";

/// Publishes the messages of a [`Relay`](einmal::relay::Relay) to an exchange or a queue. It declares neither.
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
/// A message is persistent, and has its `message_id`, content type and headers, plus the headers `cloudEvents_…` for
/// a CloudEvent. It counts as delivered when the broker has confirmed that a queue has it.
///
/// A message has [failed](Undelivered::failed) if the broker rejects its size or its headers. It is
/// [postponed](Undelivered::postponed) if it has its own [address](Outgoing::address) and no queue accepts it. Any
/// other error marks the destination as unavailable ([`Undelivered::down`]).
///
/// In particular, a message fails if it exceeds `max_message_size`, if its headers exceed a frame, or if it has a
/// `CC` or `BCC` header.
///
/// Each destination has its own connection, with up to 128 channels. If the broker's `channel_max` is lower, set the
/// policy's `at_once` below it. A message that is already in the socket when the broker blocks the connection arrives
/// when the broker resumes, even after the time limit. Its duplicate has the same ID.
pub struct AmqpDestination {
    publisher: Publisher,
    exchange: String,
    routing_key: String,
    policy: DeliveryPolicy,
    delayed_exchange: bool,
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
    delayed_exchange: bool,
}

impl AmqpDestinationBuilder {
    fn new(address: String, exchange: Option<String>, routing_key: String) -> Self {
        let name = format!("einmal relay to {}", exchange.as_ref().unwrap_or(&routing_key));
        // Only the connection settings are used, so the queue name is a placeholder.
        let broker = AmqpConfig::builder(address, "none").connection_name(name);
        Self { broker, exchange, routing_key, policy: DeliveryPolicy::default(), delayed_exchange: false }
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

    /// Sets the name of the connection in the broker's management UI. The default is `einmal relay to <name>`.
    pub fn connection_name(self, name: impl Into<String>) -> Self {
        Self { broker: self.broker.connection_name(name), ..self }
    }

    /// Sets the delivery policy. Its concurrency (`at_once`) is capped at 128, because each delivery needs a channel.
    pub fn policy(self, policy: DeliveryPolicy) -> Self {
        Self { policy, ..self }
    }

    /// Sets whether the exchange has the type `x-delayed-message`, from RabbitMQ's delayed-message plugin.
    ///
    /// That exchange reports every message with an `x-delay` header as unroutable, although it delivers it later. By
    /// default such a message is dead-lettered, because each retry could deliver a duplicate. With this setting, it
    /// counts as delivered when the broker confirms it, and **is lost if no queue is bound when its delay ends**.
    /// [`Message::after`](einmal::outbox::Message::after) delays a message without that risk.
    ///
    /// ```
    /// use einmal_amqp::AmqpDestination;
    ///
    /// let reminders = AmqpDestination::exchange("amqp://localhost", "later", "due").delayed_exchange(true).build()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn delayed_exchange(self, delayed_exchange: bool) -> Self {
        Self { delayed_exchange, ..self }
    }

    /// Validates the settings and builds the destination. It connects when the first message is delivered.
    ///
    /// # Errors
    /// Fails if a setting is invalid, or needs a feature of this crate that is not enabled. The error never shows the
    /// address.
    pub fn build(self) -> Result<AmqpDestination, InvalidSetting> {
        let Self { broker, exchange, routing_key, mut policy, delayed_exchange } = self;
        policy.check()?;
        policy.at_once = policy.at_once.min(CHANNELS);
        let (field, name) = exchange.as_ref().map_or(("queue", &routing_key), |name| ("exchange", name));
        if name.is_empty() || name.trim().len() != name.len() || !is_short_string(name) {
            let problem = format!("must be a name of 1 to 255 bytes without space around it, not {name:?}");
            return Err(InvalidSetting::new(field, problem));
        }
        if !is_short_string(&routing_key) {
            return Err(InvalidSetting::new("routing_key", "must have at most 255 bytes, and no NUL"));
        }
        let mut config = broker.build()?;
        // Divide the time among the hosts, so that an unresponsive host leaves time for the next one.
        let hosts = u32::try_from(config.address.nodes().count()).unwrap_or(u32::MAX);
        config.limits.connect = confirm_timeout(&policy).mul_f32(0.9) / hosts;
        let publisher = Publisher::with_channels(Broker::new(&config), policy.at_once);
        Ok(AmqpDestination {
            publisher,
            exchange: exchange.unwrap_or_default(),
            routing_key,
            policy,
            delayed_exchange,
        })
    }
}

impl fmt::Debug for AmqpDestinationBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("AmqpDestinationBuilder");
        debug.field("exchange", &self.exchange).field("routing_key", &self.routing_key);
        debug.field("policy", &self.policy).finish_non_exhaustive()
    }
}

/// Returns whether `text` is a valid AMQP short string.
fn is_short_string(text: &str) -> bool {
    text.len() <= 255 && !text.contains('\0')
}

/// Returns a timeout slightly below the relay's time limit, so that a delivery can still report the cause.
fn confirm_timeout(policy: &DeliveryPolicy) -> Duration {
    policy.time_limit - policy.time_limit / 20
}

impl AmqpDestination {
    /// Returns a builder for a destination that publishes to `exchange`. `routing_key` is the default for messages
    /// without their own [address](einmal::outbox::Message::address). The broker's `address` has the same form as for
    /// [`AmqpConfig::builder`].
    pub fn exchange(
        address: impl Into<String>,
        exchange: impl Into<String>,
        routing_key: impl Into<String>,
    ) -> AmqpDestinationBuilder {
        AmqpDestinationBuilder::new(address.into(), Some(exchange.into()), routing_key.into())
    }

    /// Returns a builder for a destination that publishes to `queue` through the default exchange. A message with its
    /// own address goes to the queue of that name instead.
    pub fn queue(address: impl Into<String>, queue: impl Into<String>) -> AmqpDestinationBuilder {
        AmqpDestinationBuilder::new(address.into(), None, queue.into())
    }

    fn blocked(&self) -> Option<Undelivered> {
        let reason = self.publisher.blocked()?;
        Some(Undelivered::down(format!("the broker has blocked publishing: {reason}")))
    }

    /// Converts the error of a publish with the routing key `key` into the result that the relay acts on.
    fn classify(&self, error: PublishError, key: &str, is_delayed: bool) -> Undelivered {
        let exchange = &self.exchange;
        // If only the message's own routing key fails, the destination can still accept other messages.
        let for_key = if key == self.routing_key { Undelivered::down } else { Undelivered::postponed };
        match error {
            PublishError::Unroutable(_) if exchange.is_empty() => {
                for_key(format!("there is no queue {key:?}: create it, or correct its name"))
            }
            PublishError::Unroutable(_) if is_delayed => Undelivered::rejected(format!(
                "the exchange returned a message with x-delay. An x-delayed-message exchange still delivers it: use \
                 `Message::after`, or set `delayed_exchange(true)`. Otherwise bind a queue with {key:?} to {exchange:?}"
            )),
            PublishError::Unroutable(_) => {
                for_key(format!("no queue is bound with {key:?} to the exchange {exchange:?}: bind one"))
            }
            PublishError::Refused if exchange.is_empty() => {
                for_key(format!("the queue {key:?} refuses messages: it is full, or its node is down"))
            }
            PublishError::Refused => for_key(format!(
                "a queue that the exchange {exchange:?} routes {key:?} to refuses messages: it is full, or its node is down"
            )),
            PublishError::Unwritable => Undelivered::failed(
                "the message's headers are larger than a frame: send fewer, or raise the broker's frame_max",
            ),
            PublishError::Broker(error) => match error.reply() {
                Some((PRECONDITION_FAILED, reply_text)) if reply_text.contains("message size") => {
                    Undelivered::failed(format!(
                        "the message is too large: raise the broker's max_message_size ({reply_text})"
                    ))
                }
                // Drop the broker's error text, because it quotes a header's value.
                Some((PRECONDITION_FAILED, _)) => Undelivered::failed(
                    "the broker rejects one of the message's headers, such as `CC` or `BCC`: see the broker's log",
                ),
                Some((NOT_FOUND, reply_text)) => {
                    Undelivered::down(format!("{reply_text}: create the exchange, or correct its name"))
                }
                Some((ACCESS_REFUSED, reply_text)) if reply_text.contains("access to topic") => {
                    for_key(format!("{reply_text}: let this user write with that routing key"))
                }
                Some((ACCESS_REFUSED, reply_text)) if reply_text.contains("internal exchange") => {
                    Undelivered::down(format!("{reply_text}: publish to an exchange that routes to it"))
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

/// Returns whether the delayed-message plugin would delay `message`. It accepts 1 to 2³² − 1 milliseconds.
fn has_plugin_delay(message: &BasicProperties) -> bool {
    let delay =
        message.headers().as_ref().and_then(|headers| headers.inner().get("x-delay")?.as_long_string());
    delay.is_some_and(|delay| delay.to_string().parse::<u32>().is_ok_and(|millis| millis > 0))
}

fn properties(message: &Outgoing) -> Result<BasicProperties, Undelivered> {
    let mut headers = FieldTable::default();
    for (name, value) in message.headers() {
        // Other clients decode a string as UTF-8, so send any other value as a byte array.
        let value = match std::str::from_utf8(value) {
            Ok(text) => AMQPValue::LongString(text.into()),
            Err(_) => AMQPValue::ByteArray(value.to_vec().into()),
        };
        headers.insert(short_string(name), value);
    }
    for (name, value) in message.cloud_event() {
        let name = format!("{CLOUD_EVENTS_PREFIX}{name}");
        if !is_short_string(&name) {
            return Err(Undelivered::rejected(
                "the name of a CloudEvent's attribute has more than 243 bytes",
            ));
        }
        headers.insert(short_string(&name), AMQPValue::LongString(value.into()));
    }
    let id = short_string(&message.id().to_string());
    let mut properties = BasicProperties::default().with_delivery_mode(PERSISTENT).with_message_id(id);
    if let Some(content_type) = message.content_type() {
        properties = properties.with_content_type(short_string(content_type));
    }
    Ok(if headers.inner().is_empty() { properties } else { properties.with_headers(headers) })
}

#[async_trait]
impl Destination for AmqpDestination {
    fn messaging_system(&self) -> &'static str {
        "rabbitmq"
    }

    fn __private_target(&self) -> Option<String> {
        Some(format!("rabbitmq {:?} {:?}", self.exchange, self.routing_key))
    }

    fn policy(&self) -> DeliveryPolicy {
        self.policy
    }

    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        let key = message.address().unwrap_or(&self.routing_key);
        if !is_short_string(key) {
            return Err(Undelivered::rejected(
                "the message's address is not a valid routing key: at most 255 bytes, and no NUL",
            ));
        }
        // On a blocked connection the message would wait in the socket, and arrive at an unknown later time.
        if let Some(blocked) = self.blocked() {
            return Err(blocked);
        }
        let properties = properties(message)?;
        let confirm_timeout = confirm_timeout(&self.policy);
        let is_delayed = !self.exchange.is_empty() && has_plugin_delay(&properties);
        let mandatory = !(is_delayed && self.delayed_exchange);
        let route = Route { exchange: &self.exchange, key, mandatory, confirm_timeout };
        let payload = message.payload().map(AsRef::as_ref).unwrap_or_default();
        let fitting = |frame_max| Some(properties).filter(|properties| fits(properties, frame_max));
        let published = timeout(confirm_timeout, self.publisher.publish_by(route, fitting, payload)).await;
        published
            .unwrap_or_else(|_| Err(BrokerError::Timeout(confirm_timeout).into()))
            .map_err(|error| self.classify(error, key, is_delayed))
    }
}

impl fmt::Debug for AmqpDestination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("AmqpDestination");
        debug.field("exchange", &self.exchange).field("routing_key", &self.routing_key);
        debug.field("policy", &self.policy).finish_non_exhaustive()
    }
}
