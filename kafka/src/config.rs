//! [`KafkaConfig`], the settings of a consumer. They are validated once, when the configuration is built.

pub(crate) mod check;
pub(crate) mod credentials;
pub(crate) mod features;
mod normalize;
pub(crate) mod protocol;
pub(crate) mod redact;
mod timeouts;

use std::fmt;
use std::time::Duration;

use einmal::connect::trimmed;
use einmal::{InvalidSetting, Password, Tls};
use rdkafka::ClientConfig;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::types::RDKafkaType;

pub use self::normalize::tidy;
use self::redact::redacted;
use crate::client::rotation::fetch_password;
use crate::client::{membership, topic_ids};
use crate::token::TokenProvider;

/// The settings of a consumer, created with [`KafkaConfig::builder`].
///
/// With a topic pattern, each metadata refresh lists all topics. Einmal adds `topic` to the property `debug` to learn
/// topic IDs, but logs those lines only if you set `debug` and the log level yourself.
///
/// `Debug` shows the client's settings without passwords, keys and tokens.
///
/// ```
/// use einmal_kafka::KafkaConfig;
/// use einmal_kafka::rdkafka::ClientConfig;
///
/// let mut client = ClientConfig::new();
/// client.set("bootstrap.servers", "localhost:9092").set("group.id", "billing");
/// let config = KafkaConfig::builder(client).topics(["orders", "refunds"]).build()?;
/// assert_eq!(config.group(), "billing");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
#[non_exhaustive]
pub struct KafkaConfig {
    pub(crate) client: ClientConfig,
    /// The password provider, until its value is written to `client`.
    pub(crate) password: Option<Password>,
    pub(crate) tokens: Option<TokenProvider>,
    pub(crate) topics: Vec<String>,
    pub(crate) group: String,
    pub(crate) limits: Limits,
    pub(crate) max_poll_interval: Duration,
    pub(crate) session_timeout: Duration,
}

/// Einmal's own limits and timeouts, as opposed to librdkafka's settings. [`KafkaConfigBuilder`] describes them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) drain: Duration,
    is_drain_set: bool,
    is_max_poll_set: bool,
    pub(crate) close: Duration,
    pub(crate) commit_every: Duration,
    pub(crate) commit_failure_timeout: Duration,
    pub(crate) queue_len: usize,
    pub(crate) queue_bytes: usize,
    pub(crate) pause_after: Duration,
    pub(crate) max_span: usize,
    pub(crate) is_span_set: bool,
    pub(crate) batch: Option<einmal::__private::BatchNeeds>,
    pub(crate) broker_session_timeout: Option<Duration>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            drain: Duration::from_secs(10),
            is_drain_set: false,
            is_max_poll_set: false,
            close: Duration::from_secs(20),
            commit_every: Duration::from_millis(100),
            commit_failure_timeout: Duration::from_secs(30),
            queue_len: 256,
            queue_bytes: 16 * 1024 * 1024,
            pause_after: Duration::from_millis(500),
            max_span: 10_000,
            is_span_set: false,
            batch: None,
            broker_session_timeout: None,
        }
    }
}

impl KafkaConfig {
    /// Returns a builder that starts from librdkafka's settings, including `bootstrap.servers`, `group.id` and any
    /// credentials.
    ///
    /// `enable.auto.commit` and `enable.auto.offset.store` are forced to false, because they would commit the offsets
    /// of unprocessed messages. `enable.partition.eof` is forced to false too.
    ///
    /// These defaults apply unless you set them: `auto.offset.reset` is `earliest`, `isolation.level` is
    /// `read_committed`, `check.crcs` is true, `max.poll.interval.ms` is 600000, `queued.max.messages.kbytes` is
    /// 16384, `queued.min.messages` is 1000, `fetch.queue.backoff.ms` is 10, `allow.auto.create.topics` is false, and
    /// `topic.metadata.refresh.interval.ms` is 30000. `session.timeout.ms`, `max.poll.interval.ms`, the drain timeout
    /// and a worker's `time_limit` must fit each other, so those that you leave out adapt to those that you set.
    ///
    /// `group.instance.id` makes the consumer a static member. On a graceful shutdown it commits and stays in its
    /// group, so there is no rebalance if it is back within `session.timeout.ms`. Its partitions are not consumed in
    /// the meantime. A second member with the same ID fences the first, which stops with a fatal error, so give each
    /// replica its own ID.
    ///
    /// `group.protocol=consumer` selects the group protocol of Kafka 4 (KIP-848). There, the second member with an ID
    /// waits until the first has left.
    ///
    /// # Fenced static members
    /// After a network fault, a static member can also be fenced by its own delayed request, and the broker reports
    /// both cases alike. If the member's session or its join was interrupted, and it is fenced before it has been
    /// back for a minute, it therefore logs a warning and rejoins once. Should another replica have the same ID after
    /// all, that replica stops instead.
    ///
    /// # The consumer group protocol
    /// These differences apply with `group.protocol=consumer`:
    ///
    /// - Leave out `session.timeout.ms`, `heartbeat.interval.ms` and `partition.assignment.strategy`. The first two
    ///   become the group's `consumer.session.timeout.ms` and `consumer.heartbeat.interval.ms` on the broker, and the
    ///   third becomes `group.remote.assignor`, which is `uniform` (the default) or `range`.
    /// - After 45 seconds without a successful heartbeat, the consumer gives up its partitions and rejoins. If your
    ///   group has another session timeout, pass it to `broker_session_timeout` in `configure_client`.
    /// - After a broker error in a heartbeat, the consumer reports the error and rejoins with a new client. Only an
    ///   invalid setting stops it.
    /// - A static member whose ID is in use waits for it, and is not ready meanwhile. librdkafka logs each refused
    ///   try as a fatal error. After a crash, that takes one session timeout.
    /// - The broker evaluates topic patterns, in RE2 syntax. `^orders` still matches every topic that starts with
    ///   `orders`. Matching dead-letter topics are not read, but the broker counts their partitions when it balances
    ///   the group.
    pub fn builder(client: ClientConfig) -> KafkaConfigBuilder {
        KafkaConfigBuilder {
            client,
            tls: Tls::default(),
            password: None,
            tokens: None,
            topics: Vec::new(),
            limits: Limits::default(),
        }
    }

    /// Returns the consumer group.
    #[must_use]
    pub fn group(&self) -> &str {
        &self.group
    }

    /// Returns the subscribed topics and topic patterns.
    #[must_use]
    pub fn topics(&self) -> &[String] {
        &self.topics
    }

    /// Returns whether `auto.offset.reset` moves the consumer to the end of the log.
    pub(crate) fn resets_to_end(&self) -> bool {
        check::resets_to_end(&self.client)
    }

    /// Returns whether a partition without a valid offset is an error.
    pub(crate) fn requires_committed_offset(&self) -> bool {
        self.client.get("auto.offset.reset").is_some_and(|reset| reset.eq_ignore_ascii_case("error"))
    }

    /// Returns the client's settings, extended so that it logs topic IDs and the heartbeats of the consumer protocol.
    pub(crate) fn with_debug_log(&self) -> ClientConfig {
        let existing = self.client.get("debug").filter(|existing| !existing.trim().is_empty());
        let heartbeats = protocol::is_consumer(&self.client).then_some(membership::DEBUG_CONTEXT);
        let contexts: Vec<_> =
            existing.into_iter().chain([topic_ids::DEBUG_CONTEXT]).chain(heartbeats).collect();
        let mut client = self.client.clone();
        client.set("debug", contexts.join(",")).set_log_level(RDKafkaLogLevel::Debug);
        client
    }

    /// Returns the settings of a client outside the group that sees the same end offsets as the consumer.
    pub(crate) fn probe_settings(&self) -> ClientConfig {
        let mut client = self.without_group();
        if let Some(level) = self.client.get("isolation.level") {
            client.set("isolation.level", level);
        }
        // The blacklist would hide the dead-letter topics.
        client.remove("topic.blacklist");
        // The consumer logs the same connection errors.
        client.remove("debug").set_log_level(RDKafkaLogLevel::Critical);
        client
    }

    /// Returns whether the consumer is a static member (`group.instance.id`).
    pub(crate) fn is_static(&self) -> bool {
        self.client.get("group.instance.id").is_some_and(|name| !name.is_empty())
    }

    /// Hides the topics that match `pattern` from the consumer.
    pub(crate) fn blacklist(&mut self, pattern: &str) {
        const FIELD: &str = "topic.blacklist";
        let all = self
            .client
            .get(FIELD)
            .map_or_else(|| pattern.to_owned(), |existing| format!("{existing},{pattern}"));
        self.client.set(FIELD, all);
    }

    /// Returns a copy that uses this fixed password.
    pub(crate) fn with_password(&self, password: &str) -> Self {
        let mut config = Self { password: None, ..self.clone() };
        config.client.set(credentials::PASSWORD_SETTING, password);
        config
    }

    /// Returns a copy with which a client can log in immediately, or the reason why its password or token is
    /// unavailable.
    pub(crate) async fn with_fetched_credentials(&self) -> Result<Self, String> {
        match (&self.password, &self.tokens) {
            (Some(password), _) => Ok(self.with_password(&fetch_password(password).await?)),
            (None, Some(tokens)) => tokens.ready().await.map(|()| self.clone()),
            (None, None) => Ok(self.clone()),
        }
    }

    /// Returns the settings for an auxiliary client of the same cluster.
    pub(crate) fn without_group(&self) -> ClientConfig {
        check::without_group(&self.client)
    }

    /// Checks that a handler that runs for `time_limit` finishes before the group reassigns its partition.
    ///
    /// # Errors
    /// Fails if `time_limit` plus the drain timeout reaches `max.poll.interval.ms`.
    pub fn check_time_limit(&self, time_limit: Duration) -> Result<(), InvalidSetting> {
        let drain = self.limits.drain;
        let limit = self.max_poll_interval;
        if time_limit.saturating_add(drain) < limit {
            return Ok(());
        }
        Err(InvalidSetting::new(
            "time_limit",
            format!(
                "plus the drain timeout of {drain:?} must stay below max.poll.interval.ms of {limit:?}, but is \
                 {time_limit:?}"
            ),
        ))
    }
}

impl fmt::Debug for KafkaConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("KafkaConfig");
        debug.field("client", &redacted(&self.client));
        debug.field("topics", &self.topics).field("limits", &self.limits).finish_non_exhaustive()
    }
}

/// Builds a [`KafkaConfig`].
#[derive(Clone)]
#[must_use]
pub struct KafkaConfigBuilder {
    client: ClientConfig,
    tls: Tls,
    password: Option<Password>,
    tokens: Option<TokenProvider>,
    topics: Vec<String>,
    limits: Limits,
}

impl KafkaConfigBuilder {
    /// Subscribes to `topics`. A name that starts with `^` is a regular expression.
    pub fn topics<T: Into<String>>(mut self, topics: impl IntoIterator<Item = T>) -> Self {
        for topic in topics.into_iter().map(Into::into) {
            // The client rejects a list with duplicates, without reporting why.
            if !self.topics.contains(&topic) {
                self.topics.push(topic);
            }
        }
        self
    }

    /// Sets the user name for PLAIN and SCRAM, overriding `sasl.username`.
    pub fn user(mut self, user: impl AsRef<str>) -> Self {
        self.client.set("sasl.username", trimmed(user.as_ref()));
        self
    }

    /// Sets the password, overriding `sasl.password`. Pass a string or a [`Password`].
    ///
    /// A [`KafkaWorker`](crate::KafkaWorker) fetches the password at start-up, and again while the broker refuses the
    /// login. When the password has changed, it rejoins its group. A [`KafkaConsumer`](crate::KafkaConsumer) keeps
    /// the password that it was started with.
    ///
    /// While its login is refused, a worker fetches the password every second. It drains its handlers before it
    /// rejoins, which can take `session.timeout.ms`.
    pub fn password(mut self, password: impl Into<Password>) -> Self {
        self.password = Some(password.into());
        self
    }

    /// Logs in with SASL OAUTHBEARER, using the tokens of `provider`. Set `security.protocol` to `SASL_SSL` too.
    pub fn token_provider(mut self, provider: TokenProvider) -> Self {
        self.tokens = Some(provider);
        self
    }

    /// Sets the trusted CA certificates and the client certificate, overriding the `ssl.…` settings.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = tls;
        self
    }

    /// Sets the drain timeout: how long a revocation waits for the partition's deliveries in flight. The value must
    /// be below `session.timeout.ms`. The default is 10 s, or half of a session timeout that is no longer than that.
    ///
    /// The whole group waits during this time. Handlers that don't finish in time are cancelled, and their messages
    /// run again on the partition's next owner.
    #[doc(alias = "drain_timeout")]
    pub const fn drain(mut self, timeout: Duration) -> Self {
        self.limits.drain = timeout;
        self.limits.is_drain_set = true;
        self
    }

    /// Tells a consumer with `group.protocol=consumer` the session timeout that the broker applies to its group. The
    /// default is 45 s, like the broker's.
    ///
    /// After this long without a successful heartbeat, the consumer treats its partitions as lost and rejoins.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # fn example(builder: einmal_kafka::KafkaConfigBuilder) {
    /// // The group has `consumer.session.timeout.ms=60000`.
    /// let builder = builder.broker_session_timeout(Duration::from_secs(60));
    /// # }
    /// ```
    pub const fn broker_session_timeout(mut self, timeout: Duration) -> Self {
        self.limits.broker_session_timeout = Some(timeout);
        self
    }

    /// Sets the timeout for closing, which covers the final commit and leaving the group. The default is 20 s, and
    /// the range is 1 s to 10 min.
    #[doc(alias = "close_timeout")]
    pub const fn close(mut self, timeout: Duration) -> Self {
        self.limits.close = timeout;
        self
    }

    /// Sets the minimum interval between two commits of a partition. The default is 100 ms, and the range is 10 ms to
    /// 1 min.
    ///
    /// Messages that were settled since the last commit are redelivered after a crash, and recognized as duplicates.
    #[doc(alias = "commit_interval")]
    pub const fn commit_every(mut self, interval: Duration) -> Self {
        self.limits.commit_every = interval;
        self
    }

    /// Sets how long commits may keep failing before a health issue is reported. The default is 30 s, and the range
    /// is 1 s to 1 h.
    pub const fn commit_failure_timeout(mut self, after: Duration) -> Self {
        self.limits.commit_failure_timeout = after;
        self
    }

    /// Sets the size of the queue between the consumer and the worker. The default is 256 messages and 16 MiB, and
    /// the ranges are 1 to 100,000 messages and 1 KiB to 1 GiB. A single larger message is still delivered.
    ///
    /// Before they enter this queue, received messages wait in a backlog for each partition. The backlogs together
    /// hold up to 64 times as many messages as the queue, and the same number of bytes. One partition may use at most
    /// as much of that space, and of the worker's capacity, as it leaves free for the others. Blocked partitions
    /// drop their messages and fetch them again later, with a cache of half as many bytes as the queue.
    pub const fn queue(mut self, messages: usize, bytes: usize) -> Self {
        self.limits.queue_len = messages;
        self.limits.queue_bytes = bytes;
        self
    }

    /// Sets when a partition whose backlog is full is paused: once its oldest waiting message has waited this long.
    /// The default is 500 ms, and the range is 0 to 10 s.
    ///
    /// A pause discards the messages that the client has prefetched for the partition. Until the pause, those
    /// messages stay in the client's queue, where they delay rebalances and the messages of other partitions.
    pub const fn pause_after(mut self, after: Duration) -> Self {
        self.limits.pause_after = after;
        self
    }

    /// Sets how many messages of a partition may be received, counting from its first unsettled one. The default is
    /// 10,000, and the range is 1 to 10 million.
    ///
    /// A stuck message pauses its own partition at this limit, and does not affect other partitions.
    pub const fn max_span(mut self, messages: usize) -> Self {
        self.limits.max_span = messages;
        self.limits.is_span_set = true;
        self
    }

    /// Validates the settings and builds the configuration.
    ///
    /// # Errors
    /// Fails if a setting is missing or out of range, contradicts another, would commit offsets before outcomes are
    /// stored, or needs a feature of this crate that is not enabled. The error names the setting and the feature.
    pub fn build(self) -> Result<KafkaConfig, InvalidSetting> {
        let Self { mut client, tls, password, tokens, topics, mut limits } = self;
        normalize::tidy(&mut client)?;
        credentials::set(&mut client, &tls, password.as_ref(), tokens.is_some())?;
        check::limits(&limits)?;
        check::topics(&topics)?;
        let group = check::group(&client)?;
        check::brokers(&client)?;
        features::features(&client, tokens.is_some())?;
        check::force_safe_settings(&mut client)?;
        check::apply_defaults(&mut client);
        protocol::check_settings(&mut client, &limits)?;
        check::strategy(&client)?;
        let (session_timeout, max_poll_interval) = timeouts::fit(&mut client, &mut limits)?;
        // This check comes last, because the checks above give clearer errors.
        check::accepted_by_client(&client, RDKafkaType::RD_KAFKA_CONSUMER)?;
        Ok(KafkaConfig {
            client,
            password,
            tokens,
            topics,
            group,
            limits,
            max_poll_interval,
            session_timeout,
        })
    }
}

impl fmt::Debug for KafkaConfigBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("KafkaConfigBuilder");
        debug.field("client", &redacted(&self.client));
        debug.field("topics", &self.topics).field("limits", &self.limits).finish()
    }
}
