//! [`Kafka`], the connection settings of a cluster, and its topics as the source of a consumer.

use std::fmt;

use einmal::__private::Followed;
use einmal::worker::{Adapter, Chosen, Lanes, Worker};
use einmal::{InvalidSetting, Password, Settings, Tls};
use einmal_kafka::__private::environment::Connection;
use einmal_kafka::rdkafka::ClientConfig;
use einmal_kafka::{
    DeadLetterTopic, KafkaBuildError, KafkaConfig, KafkaConfigBuilder, KafkaDestination,
    KafkaDestinationBuilder, KafkaWorker, TokenProvider,
};

use super::environment::Environment;
use super::{Source, SpanFields, forward};
use crate::consumer::Consumer;

/// The connection settings of a Kafka cluster. It creates consumers and destinations, and does not connect itself.
///
/// ```no_run
/// # fn example() -> anyhow::Result<()> {
/// let kafka = einmal_app::Kafka::from_env()?;
/// let payments = kafka.subscribe("payments", "ledger").id_at("/id");
/// let receipts = kafka.destination("receipts")?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use]
pub struct Kafka {
    client: ClientConfig,
    password: Option<Password>,
    tokens: Option<TokenProvider>,
    tls: Tls,
}

/// Shows only the brokers, because the other settings can be secrets.
impl fmt::Debug for Kafka {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Kafka")
            .field("brokers", &self.client.get("bootstrap.servers"))
            .finish_non_exhaustive()
    }
}

impl From<ClientConfig> for Kafka {
    fn from(client: ClientConfig) -> Self {
        Self { client, password: None, tokens: None, tls: Tls::default() }
    }
}

impl Kafka {
    /// Creates the settings for a comma-separated list of brokers, such as `localhost:9092`.
    pub fn new(brokers: impl Into<String>) -> Self {
        Self::from(ClientConfig::new()).set("bootstrap.servers", brokers)
    }

    /// Reads the settings from the environment. Only the brokers are required, and an empty variable is ignored.
    ///
    /// | variable | also read as | value |
    /// |---|---|---|
    /// | `KAFKA_BROKERS` | `KAFKA_BOOTSTRAP_SERVERS`, `EINMAL_KAFKA_BROKERS` | `host:port`, separated by commas |
    /// | `KAFKA_GROUP_ID` | `EINMAL_GROUP` | the group of consumers that don't set their own |
    /// | `KAFKA_CLIENT_ID` | | the client's name in the broker's logs |
    /// | `KAFKA_SECURITY_PROTOCOL` | | `PLAINTEXT`, `SSL`, `SASL_PLAINTEXT` or `SASL_SSL` |
    /// | `KAFKA_SASL_MECHANISM` | `KAFKA_SASL_MECHANISMS` | `PLAIN`, `SCRAM-SHA-256`, `SCRAM-SHA-512` or `OAUTHBEARER` |
    /// | `KAFKA_SASL_USERNAME` | `KAFKA_USERNAME` | the user |
    /// | `KAFKA_SASL_PASSWORD` | `KAFKA_PASSWORD` | the password |
    /// | `KAFKA_SASL_PASSWORD_FILE` | `KAFKA_PASSWORD_FILE` | a file with the password, read again after a rotation |
    /// | `KAFKA_SASL_TOKEN_FILE` | | a file with an OAUTHBEARER token, read again every few seconds |
    /// | `KAFKA_SSL_CA_LOCATION` | | a PEM file with the trusted certificates |
    /// | `KAFKA_SSL_CERTIFICATE_LOCATION`, `KAFKA_SSL_KEY_LOCATION`, `KAFKA_SSL_KEY_PASSWORD` | | the client certificate |
    /// | `KAFKA_PROPERTIES_FILE` | `EINMAL_KAFKA_PROPERTIES` | a file of `name=value` librdkafka settings, which the variables above override |
    ///
    /// TLS, SCRAM and tokens need this crate's feature `kafka-tls`.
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
        let Connection { client, password, tokens } =
            einmal_kafka::__private::environment::read(environment)?;
        Ok(Self { password, tokens, ..client.into() })
    }

    /// Sets a librdkafka setting for all consumers and destinations that are created afterwards.
    pub fn set(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        let name = name.into();
        if name == "sasl.password" {
            self.password = None;
        }
        self.client.set(name, value);
        self
    }

    /// Sets the SASL password. Pass a string, or a [`Password`] that is fetched again after a rotation.
    pub fn password(mut self, password: impl Into<Password>) -> Self {
        self.password = Some(password.into());
        self
    }

    /// Logs in with SASL OAUTHBEARER, using the tokens of `provider`. Set `security.protocol` to `SASL_SSL` too.
    pub fn token_provider(mut self, provider: TokenProvider) -> Self {
        self.tokens = Some(provider);
        self
    }

    /// Sets the trusted CA certificates and the client certificate.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = tls;
        self
    }

    /// Creates a consumer of a topic. It needs a [`group`](Consumer::group); [`subscribe`](Self::subscribe) sets both.
    pub fn topic(&self, topic: impl Into<String>) -> Consumer<KafkaTopics> {
        self.topics([topic])
    }

    /// Creates a consumer of `topic` in the group `name`. [Every broker has this method](crate#changing-the-broker).
    pub fn subscribe(&self, topic: impl Into<String>, name: &str) -> Consumer<KafkaTopics> {
        self.topic(topic).group(name)
    }

    /// Creates one consumer of several topics. A name that starts with `^` is a regular expression.
    pub fn topics(&self, topics: impl IntoIterator<Item = impl Into<String>>) -> Consumer<KafkaTopics> {
        let topics = topics.into_iter().map(Into::into).collect();
        Consumer::new(KafkaTopics { kafka: self.clone(), topics, changes: Vec::new() })
    }

    /// Creates a destination that publishes to `topic`, for [`Service::destination`](crate::Service::destination).
    /// The topic must exist.
    ///
    /// # Errors
    /// Fails if a setting or the topic's name is invalid. An unavailable broker is not an error.
    pub fn destination(&self, topic: impl Into<String>) -> Result<KafkaDestination, KafkaBuildError> {
        self.destination_builder(topic).build()
    }

    /// Returns the builder of a [destination](Self::destination), to set its delivery policy.
    pub fn destination_builder(&self, topic: impl Into<String>) -> KafkaDestinationBuilder {
        let builder = KafkaDestination::builder(self.client.clone(), topic).tls(self.tls.clone());
        let builder = self.tokens.clone().into_iter().fold(builder, KafkaDestinationBuilder::token_provider);
        self.password.clone().into_iter().fold(builder, KafkaDestinationBuilder::password)
    }
}

/// Kafka topics as the [`Source`] of a [`Consumer`]. See [`Kafka::subscribe`].
pub struct KafkaTopics {
    kafka: Kafka,
    topics: Vec<String>,
    changes: Vec<Box<dyn FnOnce(KafkaConfigBuilder) -> KafkaConfigBuilder + Send>>,
}

impl fmt::Debug for KafkaTopics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KafkaTopics")
            .field("kafka", &self.kafka)
            .field("topics", &self.topics)
            .finish_non_exhaustive()
    }
}

/// # Kafka
impl Consumer<KafkaTopics> {
    /// Sets the consumer group, which is also the default [scope](Self::scope). A new group starts at the earliest
    /// offset.
    pub fn group(self, group: impl Into<String>) -> Self {
        self.set("group.id", group)
    }

    /// Sets a librdkafka setting for this consumer. [`KafkaConfig::builder`] lists the defaults.
    pub fn set(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.source.kafka = self.source.kafka.set(name, value);
        self
    }

    /// Uses cooperative rebalancing, in which a rebalance stops only the partitions that move. Prefer it for a new
    /// group.
    ///
    /// It is not the default, because librdkafka can't mix it with eager rebalancing: the broker refuses a
    /// cooperative member while the group has an eager one, so a rolling upgrade would never finish. Nor can a
    /// consumer safely detect that its group is new, because an older replica may join at any time. To change an
    /// existing group, stop all of its members first.
    pub fn cooperative(self) -> Self {
        self.set("partition.assignment.strategy", "cooperative-sticky")
    }

    /// Also publishes dead letters to `topic`, which must exist. By default they are only in the store.
    pub fn dead_letter_topic(mut self, topic: impl Into<String>) -> Self {
        self.dead_letters = Some(DeadLetterTopic::Fixed(topic.into()));
        self
    }

    /// Gives access to all settings of the Kafka consumer, such as its commit interval.
    pub fn configure_client(
        mut self,
        change: impl FnOnce(KafkaConfigBuilder) -> KafkaConfigBuilder + Send + 'static,
    ) -> Self {
        self.source.changes.push(Box::new(change));
        self
    }
}

impl Adapter for KafkaTopics {
    type Letters = DeadLetterTopic;
    type Worker = KafkaWorker;
    type Error = KafkaBuildError;

    fn scope(&self) -> &str {
        self.kafka.client.get("group.id").unwrap_or_default()
    }

    /// Suppresses the warning about an embedded store, which a single replica can't act on. `Consumer` logs a note.
    fn has_broker(&self) -> bool {
        false
    }

    fn __private_has_partition_quotas(&self) -> bool {
        true
    }

    fn join(
        self,
        chosen: Chosen<DeadLetterTopic>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<KafkaWorker, KafkaBuildError> {
        self.join_boxed(chosen, Box::new(worker))
    }
}

impl KafkaTopics {
    /// Takes a boxed function so that it is compiled in this crate, instead of in the user's.
    fn join_boxed(
        self,
        chosen: Chosen<DeadLetterTopic>,
        worker: Box<dyn FnOnce(Settings) -> Result<Worker, InvalidSetting> + '_>,
    ) -> Result<KafkaWorker, KafkaBuildError> {
        let Self { kafka: Kafka { client, password, tokens, tls }, topics, changes } = self;
        let config = KafkaConfig::builder(client).topics(topics).tls(tls);
        let config = password.into_iter().fold(config, KafkaConfigBuilder::password);
        let config = tokens.into_iter().fold(config, KafkaConfigBuilder::token_provider);
        let config = changes.into_iter().fold(config, |config, change| change(config)).build()?;
        config.join(chosen, worker)
    }
}

impl Source for KafkaTopics {
    fn default_lanes(&self) -> Lanes {
        Lanes::Partition
    }

    fn describe(&self) -> String {
        format!("the Kafka consumer of {}", self.topics.join(", "))
    }

    fn check(&self) -> Result<(), InvalidSetting> {
        match self.scope().trim() {
            "" => Err(InvalidSetting::new(
                "group",
                "must be set: call `group` on the consumer, or set KAFKA_GROUP_ID",
            )),
            _ => Ok(()),
        }
    }

    fn span_fields(&self) -> SpanFields {
        let group = self.scope().to_owned();
        Box::new(move |span, delivery| {
            span.record("messaging.system", "kafka").record("messaging.consumer.group.name", group.as_str());
            span.record("messaging.kafka.offset", delivery.position().offset());
        })
    }

    fn explain(error: KafkaBuildError) -> anyhow::Error {
        match error {
            KafkaBuildError::Setting(setting) => setting.into(),
            other => other.into(),
        }
    }

    fn followed(worker: &KafkaWorker) -> Result<Followed, &'static str> {
        worker.__private_followed()
    }

    forward::start!();
}
