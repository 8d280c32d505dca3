//! [`MqttDestination`], through which a relay publishes outbox messages.

use std::sync::{Mutex, PoisonError};

use async_trait::async_trait;
use einmal::InvalidSetting;
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Undelivered};
use rumqttc::{PubAckReason, Publish, QoS};
use tokio::sync::{mpsc, oneshot};

use crate::link::Session;
use crate::publisher::{self, Request};
use crate::{MqttConnection, message, topic};

/// Brokers accept few unacknowledged messages, and on a slow uplink the others would time out while they wait.
const CONCURRENCY: usize = 64;

/// Publishes the messages of a [`Relay`](einmal::relay::Relay) with QoS 1, and with their ID in the user property
/// `message-id`. A message counts as delivered when the broker has acknowledged it.
///
/// ```
/// let totals = einmal_mqtt::MqttDestination::topic("mqtt://localhost", "plant/totals").build()?;
/// # Ok::<(), einmal::InvalidSetting>(())
/// ```
///
/// On a slow link, raise the policy's `time_limit` of 10 s, and keep messages small enough to upload within 30 s. An
/// oversized message, an invalid topic, or a header with invalid UTF-8 or a control character ends as a dead letter.
#[derive(Debug)]
pub struct MqttDestination {
    settings: MqttDestinationBuilder,
    publisher: Mutex<Option<mpsc::Sender<Request>>>,
}

impl MqttDestination {
    /// Returns a builder. `topic` is used for messages without their own [address](Outgoing::address).
    pub fn topic(broker: impl Into<MqttConnection>, topic: impl Into<String>) -> MqttDestinationBuilder {
        MqttDestinationBuilder {
            connection: broker.into(),
            topic: topic.into(),
            client_id: None,
            retain: false,
            requires_subscriber: true,
            policy: DeliveryPolicy { at_once: CONCURRENCY, ..DeliveryPolicy::default() },
        }
    }

    /// Returns the channel to the current connection's task, and starts one if there is none.
    fn publisher(&self) -> mpsc::Sender<Request> {
        let MqttDestinationBuilder { connection, client_id, .. } = &self.settings;
        let mut current = self.publisher.lock().unwrap_or_else(PoisonError::into_inner);
        current.take_if(|sender| sender.is_closed());
        let start = || {
            let (sender, requests) = mpsc::channel(CONCURRENCY);
            let session =
                Session { client_id: client_id.clone().unwrap_or_default(), ..Session::temporary() };
            tokio::spawn(publisher::run(connection.clone(), session, requests));
            sender
        };
        current.get_or_insert_with(start).clone()
    }
}

/// Builds an [`MqttDestination`].
#[derive(Clone, Debug)]
#[must_use]
pub struct MqttDestinationBuilder {
    connection: MqttConnection,
    topic: String,
    client_id: Option<String>,
    retain: bool,
    requires_subscriber: bool,
    policy: DeliveryPolicy,
}

impl MqttDestinationBuilder {
    /// Sets the delivery policy. Without one, 64 messages are delivered concurrently.
    pub fn policy(self, policy: DeliveryPolicy) -> Self {
        Self { policy, ..self }
    }

    /// With `true`, the broker retains each topic's latest message for future subscribers.
    pub fn retain(self, retain: bool) -> Self {
        Self { retain, ..self }
    }

    /// With `false`, a message without a subscriber counts as delivered. By default, it waits in the outbox, unless it
    /// is retained or its topic starts with `$`. Not every broker reports that it has no subscriber.
    ///
    /// Pass `false` if only a rule of the broker reads the topic, as on EMQX, because each retry would trigger the rule
    /// again. Without a rule or a subscriber, the broker discards the message.
    pub fn require_subscriber(self, requires_subscriber: bool) -> Self {
        Self { requires_subscriber, ..self }
    }

    /// Sets the client ID, which the broker chooses by default. Never use a consumer's ID, because connecting deletes
    /// the ID's session.
    pub fn client_id(self, id: impl Into<String>) -> Self {
        Self { client_id: Some(id.into()), ..self }
    }

    /// Builds the destination, which connects when the first message is delivered.
    ///
    /// # Errors
    /// Fails if a setting is invalid.
    pub fn build(self) -> Result<MqttDestination, InvalidSetting> {
        topic::check("topic", &self.topic)?;
        self.client_id.iter().try_for_each(|id| topic::check_text("client_id", id))?;
        self.policy.check()?;
        let settings = Self { connection: self.connection.checked()?, ..self };
        Ok(MqttDestination { settings, publisher: Mutex::default() })
    }
}

#[async_trait]
impl Destination for MqttDestination {
    fn messaging_system(&self) -> &'static str {
        "mqtt"
    }

    fn __private_target(&self) -> Option<String> {
        Some(format!("mqtt {}", self.settings.topic))
    }

    fn policy(&self) -> DeliveryPolicy {
        self.settings.policy
    }

    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        let topic = message.address().unwrap_or(&self.settings.topic);
        let retain = self.settings.retain;
        topic::check("the message's address", topic).map_err(Undelivered::rejected)?;
        let invalid = "an MQTT header needs at most 65,535 bytes of UTF-8 without control characters, and \
            `response-topic` needs a valid topic";
        let properties = message::properties(message).ok_or_else(|| Undelivered::rejected(invalid))?;
        let payload = message.payload().cloned().unwrap_or_default();
        let publish = Publish { retain, ..Publish::new(topic, QoS::AtLeastOnce, payload, Some(properties)) };
        let (reply, response) = oneshot::channel();
        // A failure drops `reply`.
        let _ = self.publisher().send((publish, reply)).await;
        let reason = response
            .await
            .map_err(|_| Undelivered::down("the connection to the MQTT broker has ended"))??;
        let refusal = || format!("the MQTT broker refused a message for {topic:?} ({reason:?})");
        let unavailable = |problem: String| match topic == self.settings.topic {
            true => Undelivered::down(problem),
            false => Undelivered::postponed(problem),
        };
        // The broker itself consumes topics such as EMQX's `$delayed/`.
        let needs_subscriber = self.settings.requires_subscriber && !retain && !topic.starts_with('$');
        match reason {
            PubAckReason::Success => Ok(()),
            PubAckReason::NoMatchingSubscribers if !needs_subscriber => Ok(()),
            PubAckReason::NoMatchingSubscribers => Err(unavailable(format!(
                "the MQTT broker has no subscriber for {topic:?}: start one, or set `require_subscriber(false)` if \
                 a rule of the broker reads the topic, because each retry triggers that rule again"
            ))),
            PubAckReason::NotAuthorized => Err(unavailable(refusal())),
            PubAckReason::QuotaExceeded => Err(Undelivered::down(refusal())),
            PubAckReason::TopicNameInvalid | PubAckReason::PayloadFormatInvalid => {
                Err(Undelivered::failed(refusal() + ": check its topic, size and format"))
            }
            _ => Err(Undelivered::postponed(refusal())),
        }
    }
}
