//! [`NatsConfig`]: which consumer a worker reads, and what it creates.

use std::time::Duration;

use einmal::InvalidSetting;

use crate::{NatsConnection, subject};

/// The validated settings of a consumer.
///
/// ```
/// let builder = einmal_nats::NatsConfig::builder("nats://localhost", "orders", "billing");
/// let config = builder.declare().filter("orders.paid.*").build()?;
/// # Ok::<(), einmal::InvalidSetting>(())
/// ```
#[derive(Clone, Debug)]
pub struct NatsConfig {
    pub(crate) connection: NatsConnection,
    pub(crate) stream: String,
    pub(crate) consumer: String,
    /// `<stream>.<consumer>`, because a consumer's name is unique only within its stream.
    pub(crate) queue: String,
    pub(crate) declares: bool,
    pub(crate) stream_subjects: Option<Vec<String>>,
    pub(crate) filter: Option<String>,
    pub(crate) ack_wait: Option<Duration>,
    pub(crate) fails_on_refusal: bool,
}

impl NatsConfig {
    /// Returns a builder for the durable pull consumer `consumer` of `stream`. By default, nothing is created.
    pub fn builder(
        connection: impl Into<NatsConnection>,
        stream: impl Into<String>,
        consumer: impl Into<String>,
    ) -> NatsConfigBuilder {
        let stream = stream.into();
        let consumer = consumer.into();
        NatsConfigBuilder(Self {
            connection: connection.into(),
            queue: format!("{stream}.{consumer}"),
            stream,
            consumer,
            declares: false,
            stream_subjects: None,
            filter: None,
            ack_wait: None,
            fails_on_refusal: false,
        })
    }

    /// Returns the server's address without its secrets.
    #[must_use]
    pub fn broker(&self) -> String {
        self.connection.address()
    }
}

/// Builds a [`NatsConfig`].
#[derive(Clone, Debug)]
#[must_use]
pub struct NatsConfigBuilder(NatsConfig);

impl NatsConfigBuilder {
    /// Creates the consumer and a stream for its dead letters if they are missing. Existing ones are never changed.
    ///
    /// They get as many replicas as the consumed stream. If the account requires `MaxBytes`, create all streams
    /// yourself.
    pub fn declare(self) -> Self {
        Self(NatsConfig { declares: true, ..self.0 })
    }

    /// Like [`declare`](Self::declare), but also creates the stream, with these subjects, one replica and no limits.
    pub fn declare_stream(self, subjects: impl IntoIterator<Item: Into<String>>) -> Self {
        let stream_subjects = Some(subjects.into_iter().map(Into::into).collect());
        Self(NatsConfig { declares: true, stream_subjects, ..self.0 })
    }

    /// Sets the filter subject of a declared consumer. An existing consumer with another filter is refused.
    pub fn filter(self, subject: impl Into<String>) -> Self {
        Self(NatsConfig { filter: Some(subject.into()), ..self.0 })
    }

    /// Sets the `AckWait` of a declared consumer, which is how long the messages of a crashed worker wait. It does not
    /// limit handlers. 1 s to 1 day, default 30 s.
    pub fn ack_wait(self, ack_wait: Duration) -> Self {
        Self(NatsConfig { ack_wait: Some(ack_wait), ..self.0 })
    }

    /// Sets whether the worker stops if its first login is refused. By default, it retries and is not ready.
    pub fn fail_on_refusal(self, fails_on_refusal: bool) -> Self {
        Self(NatsConfig { fails_on_refusal, ..self.0 })
    }

    /// Validates the settings, without connecting.
    ///
    /// # Errors
    /// Fails if a setting is invalid. The error never shows the address.
    pub fn build(self) -> Result<NatsConfig, InvalidSetting> {
        let config = self.0;
        subject::check_name("stream", &config.stream)?;
        subject::check_name("consumer", &config.consumer)?;
        config.filter.iter().try_for_each(|filter| subject::check_filter("filter", filter))?;
        let mut subjects = config.stream_subjects.iter().flatten();
        subjects.try_for_each(|filter| subject::check_filter("declare_stream", filter))?;
        if let Some(wait) = &config.ack_wait {
            let range = Duration::from_secs(1)..=Duration::from_hours(24);
            InvalidSetting::unless_within("ack_wait", wait, range)?;
        }
        Ok(NatsConfig { connection: config.connection.checked()?, ..config })
    }
}
