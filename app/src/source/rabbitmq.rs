//! [`RabbitMq`], the connection settings of a broker, and its queues as the source of a consumer.

use std::collections::BTreeSet;
use std::fmt;

use einmal::__private::Followed;
use einmal::connect::trimmed;
use einmal::worker::{Lanes, WorkerBuilder};
use einmal::{InvalidSetting, Password, Tls};
use einmal_amqp::lapin::options::{ExchangeDeclareOptions, QueueDeclareOptions};
use einmal_amqp::lapin::types::FieldTable;
use einmal_amqp::{
    AmqpConfig, AmqpConfigBuilder, AmqpDestination, AmqpDestinationBuilder, AmqpWorker, DeadLetterQueue,
    ExchangeKind, OrderKey, Queues,
};

use super::environment::{Environment, Names, both_set, missing, read_file};
use super::tls::read_tls;
use super::{Source, SpanFields, forward, system_field};
use crate::consumer::Consumer;

const URL: Names = &["AMQP_URL", "RABBITMQ_URL", "CLOUDAMQP_URL", "EINMAL_AMQP_URL"];
const URL_FILE: Names = &["AMQP_URL_FILE", "RABBITMQ_URL_FILE", "EINMAL_AMQP_URL_FILE"];
const TLS: [Names; 3] = [&["RABBITMQ_SSL_CACERTFILE"], &["RABBITMQ_SSL_CERTFILE"], &["RABBITMQ_SSL_KEYFILE"]];

/// The connection settings of a RabbitMQ broker. It creates consumers and destinations, and does not connect itself.
///
/// ```no_run
/// # fn example() -> anyhow::Result<()> {
/// let rabbitmq = einmal_app::RabbitMq::from_env()?;
/// let orders = rabbitmq.subscribe("orders", "billing").declare().id_at("/id");
/// let shipments = rabbitmq.destination("shipments")?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use]
pub struct RabbitMq {
    url: String,
    user: Option<String>,
    password: Option<Password>,
    vhost: Option<String>,
    tls: Tls,
}

/// Shows nothing, because the address contains a password.
impl fmt::Debug for RabbitMq {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RabbitMq").finish_non_exhaustive()
    }
}

impl RabbitMq {
    /// Creates the settings for an address such as `amqp://user:password@host:5672/vhost`. See
    /// [`AmqpConfig::builder`] for its parameters.
    pub fn new(url: impl Into<String>) -> Self {
        Self { url: url.into(), user: None, password: None, vhost: None, tls: Tls::default() }
    }

    /// Reads the settings from the environment. Only the URL or the host is required, and an empty variable is
    /// ignored.
    ///
    /// | variable | also read as | value |
    /// |---|---|---|
    /// | `AMQP_URL` | `RABBITMQ_URL`, `CLOUDAMQP_URL`, `EINMAL_AMQP_URL` | `amqp://user:password@host:5672/vhost` |
    /// | `AMQP_URL_FILE` | `RABBITMQ_URL_FILE`, `EINMAL_AMQP_URL_FILE` | a file with the URL |
    /// | `RABBITMQ_HOST`, `RABBITMQ_PORT` | | instead of a URL, for a broker without TLS |
    /// | `RABBITMQ_USERNAME` | `RABBITMQ_USER` | overrides the URL's user |
    /// | `RABBITMQ_PASSWORD` | `RABBITMQ_PASS` | overrides the URL's password |
    /// | `RABBITMQ_PASSWORD_FILE` | | a file with the password, read for each connection |
    /// | `RABBITMQ_VHOST` | `RABBITMQ_VIRTUAL_HOST` | overrides the URL's virtual host |
    /// | `RABBITMQ_SSL_CACERTFILE` | | a PEM file with certificates to trust in addition to the system's |
    /// | `RABBITMQ_SSL_CERTFILE`, `RABBITMQ_SSL_KEYFILE` | | the client certificate and its key |
    ///
    /// An `amqps` URL needs this crate's feature `amqp-tls`.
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
        let text =
            |names| Ok::<_, InvalidSetting>(environment.get(names)?.map(|(_, value)| value.to_owned()));
        let password =
            environment.password(&["RABBITMQ_PASSWORD", "RABBITMQ_PASS"], &["RABBITMQ_PASSWORD_FILE"])?;
        Ok(Self {
            url: read_url(environment)?,
            user: text(&["RABBITMQ_USERNAME", "RABBITMQ_USER"])?,
            password: password.map(|(_, password)| password),
            vhost: text(&["RABBITMQ_VHOST", "RABBITMQ_VIRTUAL_HOST"])?,
            tls: read_tls(environment, TLS)?.unwrap_or_default(),
        })
    }

    /// Sets the password, overriding the one in the address. Pass a string, or a [`Password`] that is fetched for
    /// each connection.
    pub fn password(mut self, password: impl Into<Password>) -> Self {
        self.password = Some(password.into());
        self
    }

    /// Sets the trusted CA certificates and the client certificate for an `amqps` address.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = tls;
        self
    }

    /// Creates a consumer of a queue. Unless you `declare` the queue, the consumer waits until it exists.
    /// [`subscribe`](Self::subscribe) also names the scope, which is otherwise the queue.
    ///
    /// A message whose properties the client library can't parse can't be stored as a dead letter. It needs a
    /// `dead_letter_queue`, and stays in its queue without one.
    pub fn queue(&self, queue: impl Into<String>) -> Consumer<RabbitMqQueue> {
        let queue = queue.into();
        let config = AmqpConfig::builder(&self.url, &queue).tls(self.tls.clone());
        let config = self.user.iter().fold(config, AmqpConfigBuilder::user);
        let config = self.vhost.iter().fold(config, AmqpConfigBuilder::vhost);
        let config = self.password.clone().into_iter().fold(config, AmqpConfigBuilder::password);
        Consumer::new(RabbitMqQueue { queue, config, order_headers: BTreeSet::new() })
    }

    /// Creates a consumer of [`queue`](Self::queue) with the [scope](Consumer::scope) `name`.
    /// [Every broker has this method](crate#changing-the-broker).
    pub fn subscribe(&self, queue: impl Into<String>, name: &str) -> Consumer<RabbitMqQueue> {
        self.queue(queue).with_default_scope(name)
    }

    /// Creates a destination that publishes to `queue`, for [`Service::destination`](crate::Service::destination).
    /// The queue must exist.
    ///
    /// # Errors
    /// Fails if a setting or the queue's name is invalid. An unavailable broker is not an error.
    pub fn destination(&self, queue: impl Into<String>) -> Result<AmqpDestination, InvalidSetting> {
        self.destination_builder(queue).build()
    }

    /// Creates a destination that publishes to `exchange`, which must exist. `routing_key` applies to messages
    /// without their own [address](einmal::outbox::Message::address).
    ///
    /// # Errors
    /// The same as for [`destination`](Self::destination).
    pub fn exchange(
        &self,
        exchange: impl Into<String>,
        routing_key: impl Into<String>,
    ) -> Result<AmqpDestination, InvalidSetting> {
        self.exchange_builder(exchange, routing_key).build()
    }

    /// Returns the builder of a [destination](Self::destination), to set its delivery policy.
    pub fn destination_builder(&self, queue: impl Into<String>) -> AmqpDestinationBuilder {
        self.with_login(AmqpDestination::queue(&self.url, queue))
    }

    /// Returns the builder of an [exchange destination](Self::exchange), to set its delivery policy.
    pub fn exchange_builder(
        &self,
        exchange: impl Into<String>,
        routing_key: impl Into<String>,
    ) -> AmqpDestinationBuilder {
        self.with_login(AmqpDestination::exchange(&self.url, exchange, routing_key))
    }

    fn with_login(&self, builder: AmqpDestinationBuilder) -> AmqpDestinationBuilder {
        let builder = self.user.iter().fold(builder.tls(self.tls.clone()), AmqpDestinationBuilder::user);
        let builder = self.vhost.iter().fold(builder, AmqpDestinationBuilder::vhost);
        self.password.clone().into_iter().fold(builder, AmqpDestinationBuilder::password)
    }
}

fn read_url(environment: &Environment) -> Result<String, InvalidSetting> {
    match (environment.get(URL)?, environment.get(URL_FILE)?, environment.get(&["RABBITMQ_HOST"])?) {
        (Some((_, url)), None, None) => Ok(url.to_owned()),
        (None, Some(file), None) => Ok(trimmed(&read_file(file)?).to_owned()),
        (None, None, Some((_, host))) => {
            // Kubernetes sets this variable to `tcp://address:port` for a service that is named `rabbitmq`.
            let port = environment.get(&["RABBITMQ_PORT"])?.filter(|(_, port)| !port.starts_with("tcp://"));
            let Some((name, port)) = port else { return Ok(format!("amqp://{host}")) };
            let port: u16 =
                port.parse().map_err(|_| InvalidSetting::new(name, "must be a port number, such as 5672"))?;
            Ok(format!("amqp://{host}:{port}"))
        }
        (Some((one, _)), Some((other, _)), _)
        | (Some((one, _)), None, Some((other, _)))
        | (None, Some((one, _)), Some((other, _))) => Err(both_set(one, other)),
        (None, None, None) => Err(missing(URL, "to the broker's address, such as `amqp://localhost`")),
    }
}

/// A RabbitMQ queue as the [`Source`] of a [`Consumer`]. See [`RabbitMq::subscribe`].
#[derive(Debug)]
pub struct RabbitMqQueue {
    queue: String,
    config: AmqpConfigBuilder,
    /// The headers that were passed to `order_by_header`.
    order_headers: BTreeSet<String>,
}

/// # RabbitMQ
impl Consumer<RabbitMqQueue> {
    /// Declares the queue as a quorum queue if it does not exist, together with its delay queues and the dead-letter
    /// queue `<queue>.dead-letter`. Dead letters then go to that queue as well as to the store.
    pub fn declare(self) -> Self {
        self.declare_as(Queues::quorum())
    }

    /// Like `declare`, with another kind of queue.
    pub fn declare_as(mut self, queues: Queues) -> Self {
        // The broker needs the dead-letter queue for the messages that it drops itself.
        self.dead_letters.get_or_insert_default();
        self.configure_client(|config| config.declare(queues))
    }

    /// Declares the queue as another program does. See [`AmqpConfigBuilder::declare_queue_with`].
    pub fn declare_queue_with(self, options: QueueDeclareOptions, arguments: FieldTable) -> Self {
        self.configure_client(|config| config.declare_queue_with(options, arguments))
    }

    /// Binds the queue to `exchange` with `key`, and keeps it bound. See [`AmqpConfigBuilder::bind`].
    ///
    /// ```
    /// # let rabbitmq = einmal_app::RabbitMq::new("amqp://localhost");
    /// let billing = rabbitmq.queue("billing").declare().bind("orders", "order.*").bind("refunds", "#");
    /// ```
    pub fn bind(self, exchange: impl Into<String>, key: impl Into<String>) -> Self {
        self.configure_client(|config| config.bind(exchange, key))
    }

    /// Like `bind`, with the arguments that a headers exchange needs. See [`AmqpConfigBuilder::bind_with`].
    pub fn bind_with(
        self,
        exchange: impl Into<String>,
        key: impl Into<String>,
        arguments: FieldTable,
    ) -> Self {
        self.configure_client(|config| config.bind_with(exchange, key, arguments))
    }

    /// Declares a durable exchange if it does not exist. See [`AmqpConfigBuilder::declare_exchange`].
    pub fn declare_exchange(self, name: impl Into<String>, kind: ExchangeKind) -> Self {
        self.configure_client(|config| config.declare_exchange(name, kind))
    }

    /// Declares an exchange as its publishers do. See [`AmqpConfigBuilder::declare_exchange_with`].
    pub fn declare_exchange_with(
        self,
        name: impl Into<String>,
        kind: ExchangeKind,
        options: ExchangeDeclareOptions,
        arguments: FieldTable,
    ) -> Self {
        self.configure_client(|config| config.declare_exchange_with(name, kind, options, arguments))
    }

    /// Also publishes dead letters to `queue`, which must exist or be declared.
    pub fn dead_letter_queue(mut self, queue: impl Into<String>) -> Self {
        self.dead_letters = Some(DeadLetterQueue::Fixed(queue.into()));
        self
    }

    /// Sets the maximum number of unacknowledged deliveries. The default is 256, or two full batches if that is more.
    pub fn prefetch(self, messages: u16) -> Self {
        self.configure_client(|config| config.prefetch(messages))
    }

    /// Handles messages in order if they have the same value in the header `name`. Messages without it share one
    /// key. As with [`order_by_key`](Self::order_by_key), a dead letter holds its key, and one replica reads at a time.
    ///
    /// A batch has only one value, unless you call [`order_by_key`](Self::order_by_key) too.
    pub fn order_by_header(mut self, name: impl Into<String>) -> Self {
        let name = name.into();
        self.source.order_headers.insert(name.to_ascii_lowercase());
        self.configure(WorkerBuilder::with_key_lanes)
            .configure_client(|config| config.order_key(OrderKey::Header(name)))
    }

    /// Gives access to all settings of the RabbitMQ consumer, such as replies.
    pub fn configure_client(mut self, change: impl FnOnce(AmqpConfigBuilder) -> AmqpConfigBuilder) -> Self {
        self.source.config = change(self.source.config);
        self
    }
}

forward::adapter!(RabbitMqQueue, scope: queue, dead_letters: DeadLetterQueue, worker: AmqpWorker);

impl Source for RabbitMqQueue {
    fn default_lanes(&self) -> Lanes {
        Lanes::None
    }

    fn describe(&self) -> String {
        format!("the RabbitMQ consumer of {}", self.queue)
    }

    fn check(&self) -> Result<(), InvalidSetting> {
        if self.order_headers.len() > 1 {
            let problem =
                "is called for several headers, but a message has one ordering key: remove the earlier calls";
            return Err(InvalidSetting::new("order_by_header", problem));
        }
        Ok(())
    }

    fn span_fields(&self) -> SpanFields {
        system_field("rabbitmq")
    }

    fn explain(error: InvalidSetting) -> anyhow::Error {
        error.into()
    }

    fn followed(worker: &AmqpWorker) -> Result<Followed, &'static str> {
        worker.followed()
    }

    forward::start!();
}
