//! [`Nats`], the connection settings of a server, and its JetStream consumers as the source of a consumer.

use einmal::__private::Followed;
use einmal::__private::environment::{Environment, Names, both_set, missing, read_file};
use einmal::InvalidSetting;
use einmal::connect::trimmed;
use einmal::worker::Lanes;
use einmal_nats::{
    DeadLetterSubject, NatsConfig, NatsConfigBuilder, NatsConnection, NatsDestination,
    NatsDestinationBuilder, NatsWorker,
};

use super::tls::read_tls;
use super::{Source, SpanFields, forward};
use crate::consumer::Consumer;

const URL: Names = &["NATS_URL", "EINMAL_NATS_URL"];
const USER: Names = &["NATS_USER", "NATS_USERNAME"];
const PASSWORD: Names = &["NATS_PASSWORD"];

/// The connection settings of NATS JetStream. It creates consumers and destinations, and does not connect itself.
///
/// ```no_run
/// # fn example() -> anyhow::Result<()> {
/// let nats = einmal_app::Nats::from_env()?;
/// let orders = nats.subscribe("orders", "billing").filter("orders.paid.*");
/// let invoices = nats.destination("invoices.made")?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Nats {
    connection: NatsConnection,
}

impl Nats {
    /// Creates the settings from an address such as `nats://localhost`, or from a [`NatsConnection`] with a login and
    /// certificates.
    pub fn new(connection: impl Into<NatsConnection>) -> Self {
        Self { connection: connection.into() }
    }

    /// Reads the settings from the environment. Only the URL is required, and an empty variable is ignored.
    ///
    /// | variable | also read as | value |
    /// |---|---|---|
    /// | `NATS_URL` | `EINMAL_NATS_URL` | `nats://` or `tls://` URLs, separated by commas |
    /// | `NATS_URL_FILE` | | a file with the URLs |
    /// | `NATS_USER` | `NATS_USERNAME` | the user |
    /// | `NATS_PASSWORD`, `NATS_PASSWORD_FILE` | | the user's password, or a file with it |
    /// | `NATS_TOKEN`, `NATS_TOKEN_FILE` | | a token, or a file with it |
    /// | `NATS_CREDS` | | a `.creds` file |
    /// | `NATS_NKEY` | | a file with the seed of an NKey |
    /// | `NATS_CA` | | a PEM file with certificates to trust in addition to the system's |
    /// | `NATS_CERT`, `NATS_KEY` | | files with the client certificate and its key |
    /// | `NATS_JS_DOMAIN` | | the JetStream domain |
    /// | `NATS_INBOX_PREFIX` | | the subject below which responses arrive, instead of `_INBOX` |
    ///
    /// Set at most one kind of login. It overrides the URL's, and its file is read for each connection. With any
    /// certificate, the connection requires TLS.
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
        let connection = match (environment.get(URL)?, environment.get(&["NATS_URL_FILE"])?) {
            (Some((_, url)), None) => NatsConnection::new(url),
            (None, Some(file)) => NatsConnection::new(trimmed(&read_file(file)?)),
            (Some((one, _)), Some((other, _))) => return Err(both_set(one, other)),
            (None, None) => return Err(missing(URL, "to the server's address, such as `nats://localhost`")),
        };
        let tls = read_tls(environment, [&["NATS_CA"], &["NATS_CERT"], &["NATS_KEY"]])?;
        let connection = tls.into_iter().fold(with_login(connection, environment)?, NatsConnection::tls);
        let prefix = environment.get(&["NATS_INBOX_PREFIX"])?.map(|(_, prefix)| prefix);
        let connection = prefix.into_iter().fold(connection, NatsConnection::inbox_prefix);
        let domain = environment.get(&["NATS_JS_DOMAIN"])?.map(|(_, domain)| domain);
        Ok(Self::new(domain.into_iter().fold(connection, NatsConnection::domain)))
    }

    /// Returns the connection settings, to change them or to use them with [`einmal_nats`] directly.
    pub fn connection(&self) -> NatsConnection {
        self.connection.clone()
    }

    /// Reads the durable pull consumer `name` of `stream`. Unless you call `declare` on the result, it waits until that
    /// consumer exists. [`subscribe`](Self::subscribe) declares it, and has the scope `name` instead of `<stream>.<name>`.
    pub fn consumer(&self, stream: impl Into<String>, name: impl Into<String>) -> Consumer<NatsStream> {
        let stream = stream.into();
        let name = name.into();
        let config = NatsConfig::builder(self.connection(), &stream, &name);
        Consumer::new(NatsStream { scope: format!("{stream}.{name}"), name, config })
    }

    /// Reads `stream` through the durable consumer `name`, which is created if it is missing, and is also the
    /// [scope](Consumer::scope). [Every broker has this method](crate#changing-the-broker).
    pub fn subscribe(&self, stream: impl Into<String>, name: &str) -> Consumer<NatsStream> {
        self.consumer(stream, name).declare().with_default_scope(name)
    }

    /// Creates a destination that publishes to `subject`, for [`Service::destination`](crate::Service::destination).
    /// A stream must store the subject.
    ///
    /// # Errors
    /// Fails if a setting or the subject is invalid. An unavailable server is not an error.
    pub fn destination(&self, subject: impl Into<String>) -> Result<NatsDestination, InvalidSetting> {
        self.destination_builder(subject).build()
    }

    /// Returns the builder of a [destination](Self::destination), to set its delivery policy.
    pub fn destination_builder(&self, subject: impl Into<String>) -> NatsDestinationBuilder {
        NatsDestination::subject(self.connection(), subject)
    }
}

fn with_login(
    connection: NatsConnection,
    environment: &Environment,
) -> Result<NatsConnection, InvalidSetting> {
    let secrets = [
        environment.password(PASSWORD, &["NATS_PASSWORD_FILE"])?,
        environment.password(&["NATS_TOKEN"], &["NATS_TOKEN_FILE"])?,
        environment.password(&[], &["NATS_CREDS"])?,
        environment.password(&[], &["NATS_NKEY"])?,
    ];
    let mut given = secrets.iter().flatten();
    if let (Some((one, _)), Some((other, _))) = (given.next(), given.next()) {
        return Err(both_set(one, other));
    }
    match (environment.get(USER)?, secrets) {
        (Some((_, user)), [Some((_, password)), ..]) => Ok(connection.login(user, password)),
        (Some((given, _)), _) => Err(missing(PASSWORD, &format!("because {given} is set"))),
        (None, [Some((given, _)), ..]) => Err(missing(USER, &format!("because {given} is set"))),
        (None, [_, Some((_, token)), ..]) => Ok(connection.token(token)),
        (None, [.., Some((_, credentials)), _]) => Ok(connection.credentials(credentials)),
        (None, [.., Some((_, seed))]) => Ok(connection.nkey(seed)),
        (None, _) => Ok(connection),
    }
}

/// A JetStream stream as the [`Source`] of a [`Consumer`]. See [`Nats::subscribe`].
#[derive(Debug)]
pub struct NatsStream {
    scope: String,
    name: String,
    config: NatsConfigBuilder,
}

/// # NATS JetStream
impl Consumer<NatsStream> {
    /// Creates the durable consumer if it is missing, and also a stream for the
    /// [dead-letter subject](Self::dead_letter_subject) if there is one. Existing ones are never changed.
    pub fn declare(self) -> Self {
        self.configure_client(NatsConfigBuilder::declare)
    }

    /// Like `declare`, but also creates the stream, with these subjects, one replica and no limits.
    pub fn declare_stream(self, subjects: impl IntoIterator<Item: Into<String>>) -> Self {
        self.configure_client(|config| config.declare_stream(subjects))
    }

    /// Sets the filter subject of a declared consumer. An existing consumer with another filter is refused.
    pub fn filter(self, subject: impl Into<String>) -> Self {
        self.configure_client(|config| config.filter(subject))
    }

    /// Also publishes dead letters to `subject`, whose stream must exist or be declared. By default they are only in
    /// the store.
    pub fn dead_letter_subject(mut self, subject: impl Into<String>) -> Self {
        self.dead_letters = Some(DeadLetterSubject::Fixed(subject.into()));
        self
    }

    /// Gives access to all settings of the NATS consumer, such as its `AckWait`.
    pub fn configure_client(mut self, change: impl FnOnce(NatsConfigBuilder) -> NatsConfigBuilder) -> Self {
        self.source.config = change(self.source.config);
        self
    }
}

forward::adapter!(NatsStream, scope: scope, dead_letters: DeadLetterSubject, worker: NatsWorker);

impl Source for NatsStream {
    fn default_lanes(&self) -> Lanes {
        Lanes::None
    }

    fn describe(&self) -> String {
        format!("the NATS consumer {}", self.scope)
    }

    fn span_fields(&self) -> SpanFields {
        let name = self.name.clone();
        Box::new(move |span, _| {
            span.record("messaging.system", "nats").record("messaging.consumer.group.name", name.as_str());
        })
    }

    fn explain(error: InvalidSetting) -> anyhow::Error {
        error.into()
    }

    fn followed(worker: &NatsWorker) -> Result<Followed, &'static str> {
        worker.__private_followed()
    }

    forward::start!();
}
