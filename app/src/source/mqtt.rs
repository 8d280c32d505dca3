//! [`Mqtt`], the connection settings of a broker, and its topics as the source of a consumer.

use einmal::__private::environment::{Environment, Names, both_set, missing, read_file};
use einmal::InvalidSetting;
use einmal::jobs::JobLetters;
use einmal::worker::Lanes;
use einmal_mqtt::{
    MqttConfig, MqttConfigBuilder, MqttConnection, MqttDestination, MqttDestinationBuilder, MqttWorker,
};

use super::tls::read_tls;
use super::{Source, SpanFields, forward, system_field};
use crate::consumer::Consumer;

const URL: Names = &["MQTT_URL", "EINMAL_MQTT_URL"];

/// The connection settings of an MQTT 5 broker. It creates consumers and destinations, and does not connect itself.
///
/// ```no_run
/// # fn example() -> anyhow::Result<()> {
/// let mqtt = einmal_app::Mqtt::from_env()?;
/// let readings = mqtt.subscribe("sensors/#", "gateway").id_at("/id");
/// let totals = mqtt.destination("plant/totals")?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Mqtt {
    connection: MqttConnection,
    client_id_prefix: String,
}

impl Mqtt {
    /// Creates the settings from an address such as `mqtt://localhost`, or from an [`MqttConnection`] with a login and
    /// certificates.
    pub fn new(connection: impl Into<MqttConnection>) -> Self {
        Self { connection: connection.into(), client_id_prefix: String::new() }
    }

    /// Reads the settings from the environment. Only the URL is required, and an empty variable is ignored.
    ///
    /// | variable | also read as | value |
    /// |---|---|---|
    /// | `MQTT_URL` | `EINMAL_MQTT_URL` | an `mqtt://` or `mqtts://` URL |
    /// | `MQTT_URL_FILE` | | a file with the URL |
    /// | `MQTT_USER` | `MQTT_USERNAME` | the user, instead of the URL's |
    /// | `MQTT_PASSWORD`, `MQTT_PASSWORD_FILE` | | the password, or a file that is read for each connection |
    /// | `MQTT_CA` | | a PEM file with certificates to trust in addition to the system's |
    /// | `MQTT_CERT`, `MQTT_KEY` | | files with the client certificate and its key |
    /// | `MQTT_CLIENT_ID` | | this device's name; each consumer's client ID is then `<device>-<consumer>` |
    ///
    /// With any certificate, the connection requires TLS, which needs the feature `mqtt-tls`.
    ///
    /// # Errors
    /// Names the variable that is missing, contradicts another, or refers to an unreadable file.
    pub fn from_env() -> Result<Self, InvalidSetting> {
        Self::from_environment(&Environment::from_process())
    }

    /// Like [`from_env`](Self::from_env), but reads `variables` instead of the environment.
    ///
    /// # Errors
    /// The same as for [`from_env`](Self::from_env).
    pub fn from_vars(
        variables: impl IntoIterator<Item = (impl Into<String>, impl Into<String>)>,
    ) -> Result<Self, InvalidSetting> {
        Self::from_environment(&Environment::new(variables))
    }

    fn from_environment(environment: &Environment) -> Result<Self, InvalidSetting> {
        let mut connection = match (environment.get(URL)?, environment.get(&["MQTT_URL_FILE"])?) {
            (Some((_, url)), None) => MqttConnection::new(url),
            (None, Some(file)) => MqttConnection::new(read_file(file)?),
            (Some((one, _)), Some((other, _))) => return Err(both_set(one, other)),
            (None, None) => return Err(missing(URL, "to the broker's address, such as `mqtt://localhost`")),
        };
        if let Some((_, user)) = environment.get(&["MQTT_USER", "MQTT_USERNAME"])? {
            connection = connection.user(user);
        }
        if let Some((_, password)) = environment.password(&["MQTT_PASSWORD"], &["MQTT_PASSWORD_FILE"])? {
            connection = connection.password(password);
        }
        if let Some(tls) = read_tls(environment, [&["MQTT_CA"], &["MQTT_CERT"], &["MQTT_KEY"]])? {
            connection = connection.tls(tls);
        }
        let prefix = environment.get(&["MQTT_CLIENT_ID"])?.map(|(_, device)| format!("{device}-"));
        Ok(Self { connection, client_id_prefix: prefix.unwrap_or_default() })
    }

    /// Returns the connection settings, to change them or to use them with [`einmal_mqtt`] directly.
    pub fn connection(&self) -> MqttConnection {
        self.connection.clone()
    }

    /// Subscribes to `filter` in a persistent session. `name` is the [scope](Consumer::scope) and the default client
    /// ID. [Every broker has this method](crate#changing-the-broker).
    ///
    /// Each message is stored, acknowledged, and then run as a job, in order within its topic. The topic is the
    /// delivery's [key](einmal::Delivery::key), and the user properties are its headers.
    pub fn subscribe(&self, filter: impl Into<String>, name: &str) -> Consumer<MqttTopics> {
        let config = MqttConfig::builder(self.connection(), filter, name);
        Consumer::new(MqttTopics { name: name.to_owned(), config })
            .client_id(format!("{}{name}", self.client_id_prefix))
            .with_default_scope(name)
    }

    /// Creates a destination that publishes to `topic`, for [`Service::destination`](crate::Service::destination).
    ///
    /// # Errors
    /// Fails if a setting or the topic is invalid. An unavailable broker is not an error.
    pub fn destination(&self, topic: impl Into<String>) -> Result<MqttDestination, InvalidSetting> {
        self.destination_builder(topic).build()
    }

    /// Returns the builder of a [destination](Self::destination), to set its delivery policy or client ID.
    pub fn destination_builder(&self, topic: impl Into<String>) -> MqttDestinationBuilder {
        MqttDestination::topic(self.connection(), topic)
    }
}

/// MQTT topics as the [`Source`] of a [`Consumer`]. See [`Mqtt::subscribe`].
#[derive(Debug)]
pub struct MqttTopics {
    name: String,
    config: MqttConfigBuilder,
}

/// # MQTT
impl Consumer<MqttTopics> {
    /// Also subscribes to `filter`.
    pub fn filter(self, filter: impl Into<String>) -> Self {
        self.configure_client(|config| config.filter(filter))
    }

    /// Removes a filter of an earlier version of the program, which the broker's session would otherwise keep.
    pub fn unsubscribe(self, filter: impl Into<String>) -> Self {
        self.configure_client(|config| config.unsubscribe(filter))
    }

    /// Sets the whole client ID. It must stay the same across restarts, and no other client of the broker may use it.
    pub fn client_id(self, id: impl Into<String>) -> Self {
        self.configure_client(|config| config.client_id(id))
    }

    /// Keeps only `count` dead letters. It first discards those of expired messages, and then the oldest, whose IDs it
    /// logs. By default all are kept, so on a device that nobody visits, one faulty sensor can fill the store.
    ///
    /// The same limit applies separately to the dead letters of the [`on_dead_letter`](Self::on_dead_letter) queue.
    pub fn max_dead_letters(self, count: u64) -> Self {
        self.configure_client(|config| config.max_dead_letters(count))
    }

    /// Gives access to all settings of the subscription, such as the maximum size of a message.
    pub fn configure_client(mut self, change: impl FnOnce(MqttConfigBuilder) -> MqttConfigBuilder) -> Self {
        self.source.config = change(self.source.config);
        self
    }
}

forward::adapter!(MqttTopics, scope: name, dead_letters: JobLetters, worker: MqttWorker);

impl Source for MqttTopics {
    fn default_lanes(&self) -> Lanes {
        Lanes::Key
    }

    fn describe(&self) -> String {
        format!("the MQTT consumer {}", self.name)
    }

    fn must_keep_running(&self) -> bool {
        true
    }

    fn span_fields(&self) -> SpanFields {
        system_field("mqtt")
    }

    fn explain(error: InvalidSetting) -> anyhow::Error {
        error.into()
    }

    forward::start!();
}
