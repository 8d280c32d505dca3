//! [`MqttConfig`], the settings of a subscription.

use std::time::Duration;

use einmal::InvalidSetting;
use einmal::outbox::Bound;

use crate::decoder::{PAYLOAD_LIMIT, PayloadLimits};
use crate::link::Session;
use crate::{MqttConnection, topic};

/// The validated settings of an [`MqttWorker`](crate::MqttWorker).
///
/// ```
/// let config = einmal_mqtt::MqttConfig::builder("mqtt://localhost", "sensors/#", "gateway").build()?;
/// # Ok::<(), einmal::InvalidSetting>(())
/// ```
#[derive(Clone, Debug)]
pub struct MqttConfig {
    pub(crate) connection: MqttConnection,
    pub(crate) name: String,
    pub(crate) filters: Vec<String>,
    pub(crate) old_filters: Vec<String>,
    pub(crate) session: Session,
    pub(crate) bound: Bound,
    pub(crate) max_dead_letters: Option<u64>,
    pub(crate) receives_retained: bool,
}

impl MqttConfig {
    /// Returns a builder for a subscription to `filter`. `name` is the default scope and client ID.
    pub fn builder(
        broker: impl Into<MqttConnection>,
        filter: impl Into<String>,
        name: impl Into<String>,
    ) -> MqttConfigBuilder {
        let name: String = name.into();
        MqttConfigBuilder(Self {
            connection: broker.into(),
            session: Session {
                client_id: name.clone(),
                clean_start: false,
                expiry: u32::MAX,
                ..Session::temporary()
            },
            name,
            filters: vec![filter.into()],
            old_filters: Vec::new(),
            bound: Bound::default(),
            max_dead_letters: None,
            receives_retained: false,
        })
    }
}

/// Builds an [`MqttConfig`].
#[derive(Clone, Debug)]
#[must_use]
pub struct MqttConfigBuilder(MqttConfig);

impl MqttConfigBuilder {
    /// Also subscribes to `filter`.
    pub fn filter(mut self, filter: impl Into<String>) -> Self {
        self.0.filters.push(filter.into());
        self
    }

    /// Removes a filter of an earlier version of the program, which the broker's session would otherwise keep.
    pub fn unsubscribe(mut self, filter: impl Into<String>) -> Self {
        self.0.old_filters.push(filter.into());
        self
    }

    /// Sets the ID of the session. It must stay the same across restarts, and no other client of the broker may use it.
    ///
    /// Two processes with one ID disconnect each other, back off, and report `mqtt client id`. With Mosquitto's
    /// `use_username_as_clientid`, each consumer, each destination and the doctor need separate users.
    pub fn client_id(mut self, id: impl Into<String>) -> Self {
        self.0.session.client_id = id.into();
        self
    }

    /// Sets how long the broker keeps the session and its messages without a connection, from 1 s. By default, the
    /// worker asks for a session that never expires, but the broker's own limit applies.
    pub fn session_expiry(mut self, expiry: Duration) -> Self {
        self.0.session.expiry = expiry.as_secs().try_into().unwrap_or(u32::MAX);
        self
    }

    /// Sets the time without a response after which the worker reconnects, from 1 s to 18 hours. The default is 30 s.
    pub const fn keep_alive(mut self, interval: Duration) -> Self {
        self.0.session.keep_alive = interval;
        self
    }

    /// Sets the size above which a message is dead-lettered, up to 16 MiB. The default is 1 MiB.
    ///
    /// Without this setting, such a dead letter keeps a payload of up to 16 MiB. Setting it also limits the memory for
    /// one message: if a message is more than 128 KiB too large, its dead letter has no payload.
    ///
    /// An embedded store needs room for three times a message's size, and all later messages wait until it has that.
    /// The worker warns when it is built if this is above a fifth of the store's `max_bytes`. A message above half of
    /// `max_bytes` can be dead-lettered without its payload.
    pub const fn max_payload(mut self, bytes: usize) -> Self {
        self.0.session.payload_limits = PayloadLimits::from_max_payload(bytes);
        self
    }

    /// Sets how many unacknowledged messages the broker may send. The default is 256.
    pub const fn receive_maximum(mut self, messages: u16) -> Self {
        self.0.session.receive_maximum = messages;
        self
    }

    /// Limits the messages that wait in the store. The default is a million messages and 1 GiB.
    #[doc(alias("limit", "capacity"))]
    pub const fn bound(mut self, bound: Bound) -> Self {
        self.0.bound = bound;
        self
    }

    /// Keeps only `count` dead letters. It first discards those of expired messages, and then the oldest, whose IDs it
    /// logs. By default all are kept, so on a device that nobody visits, one faulty sensor can fill the store.
    ///
    /// On such a device, nobody would release a key either, so the outbox's dead letters then hold none in this process.
    pub const fn max_dead_letters(mut self, count: u64) -> Self {
        self.0.max_dead_letters = Some(count);
        self
    }

    /// With `true`, a new subscription also receives the messages that were retained before it. They arrive again if
    /// the session is lost, and run again if their IDs have expired. The default is `false`.
    ///
    /// A retained message without a payload, which clears its topic, is skipped.
    pub const fn retained(mut self, receives_retained: bool) -> Self {
        self.0.receives_retained = receives_retained;
        self
    }

    /// Validates the settings. It does not connect.
    ///
    /// # Errors
    /// Names the first invalid setting.
    pub fn build(self) -> Result<MqttConfig, InvalidSetting> {
        let Self(config) = self;
        let session = &config.session;
        let seconds = Duration::from_secs;
        config
            .filters
            .iter()
            .chain(&config.old_filters)
            .try_for_each(|filter| topic::check_filter(filter))?;
        if config.old_filters.iter().any(|filter| config.filters.contains(filter)) {
            return Err(InvalidSetting::new(
                "unsubscribe",
                "must not name a filter that is also subscribed to",
            ));
        }
        topic::check_text("client_id", &session.client_id)?;
        if session.expiry == 0 {
            return Err(InvalidSetting::new("session_expiry", "must be at least 1s"));
        }
        InvalidSetting::unless_within("keep_alive", &session.keep_alive, seconds(1)..=seconds(18 * 3600))?;
        InvalidSetting::unless_within("max_payload", &session.payload_limits.handled, 1..=PAYLOAD_LIMIT)?;
        InvalidSetting::unless_within("receive_maximum", &session.receive_maximum, 1..=u16::MAX)?;
        Ok(MqttConfig { connection: config.connection.checked()?, ..config })
    }
}
