//! Settings of a consumer, checked once, when they are built.

pub(crate) mod check;
pub(crate) mod features;
pub(crate) mod credentials;
mod normalize;
pub(crate) mod redact;

use std::fmt;
use std::time::Duration;

use einmal::connect::trimmed;
use einmal::{InvalidSetting, Password, Tls};
use rdkafka::ClientConfig;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::types::RDKafkaType;

pub use self::normalize::tidy;
use self::redact::redacted;
use crate::client::topic_ids::DEBUG_CONTEXT;

/// Settings of a consumer. Made by [`KafkaConfig::builder`].
///
/// `Debug` shows the client's settings without passwords, keys and tokens.
#[derive(Clone)]
#[non_exhaustive]
pub struct KafkaConfig {
    pub(crate) client: ClientConfig,
    /// Until it is put into `client`.
    pub(crate) password: Option<Password>,
    pub(crate) topics: Vec<String>,
    pub(crate) group: String,
    pub(crate) limits: Limits,
    pub(crate) max_poll_interval: Duration,
    pub(crate) session_timeout: Duration,
}

/// What is Einmal's own, beside the settings of the client.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) drain: Duration,
    pub(crate) close: Duration,
    pub(crate) commit_every: Duration,
    pub(crate) commit_failure_timeout: Duration,
    pub(crate) queue_len: usize,
    pub(crate) queue_bytes: usize,
    pub(crate) pause_after: Duration,
    pub(crate) max_span: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            drain: Duration::from_secs(10),
            close: Duration::from_secs(20),
            commit_every: Duration::from_millis(100),
            commit_failure_timeout: Duration::from_secs(30),
            queue_len: 256,
            queue_bytes: 16 * 1024 * 1024,
            pause_after: Duration::from_millis(500),
            max_span: 10_000,
        }
    }
}

impl KafkaConfig {
    /// Begins with the settings of librdkafka, among them `bootstrap.servers`, `group.id` and what the
    /// broker asks for as credentials.
    ///
    /// Forced, because they would commit offsets of messages that nobody has handled: `enable.auto.commit`
    /// and `enable.auto.offset.store` are false; and so is `enable.partition.eof`.
    ///
    /// Where nothing is set: `auto.offset.reset` is `earliest`, `isolation.level` is `read_committed`,
    /// `check.crcs` is true, `max.poll.interval.ms` is 600000, `queued.max.messages.kbytes` is 16384,
    /// `queued.min.messages` is 1000, `fetch.queue.backoff.ms` is 10, `allow.auto.create.topics` is false,
    /// `topic.metadata.refresh.interval.ms` is 30000.
    ///
    /// `group.instance.id` makes a static member: one that stops in order commits and stays in its group, so that
    /// nobody else's partitions move when it is back within `session.timeout.ms`. Until then nobody reads its own. A
    /// second member under the same one fences the first, which then ends with a fatal error: give one to each
    /// replica, never one to all.
    pub fn builder(client: ClientConfig) -> KafkaConfigBuilder {
        KafkaConfigBuilder {
            client,
            tls: Tls::default(),
            password: None,
            topics: Vec::new(),
            limits: Limits::default(),
        }
    }

    /// The consumer group.
    #[must_use]
    pub fn group(&self) -> &str {
        &self.group
    }

    /// The topics, or patterns of topics.
    #[must_use]
    pub fn topics(&self) -> &[String] {
        &self.topics
    }

    /// Whether the client goes on at the end of a log that does not have the group's offset.
    pub(crate) fn resets_to_end(&self) -> bool {
        check::resets_to_end(&self.client)
    }

    /// Whether a partition without a valid offset is an error.
    pub(crate) fn needs_offset(&self) -> bool {
        self.client.get("auto.offset.reset").is_some_and(|reset| reset.eq_ignore_ascii_case("error"))
    }

    /// The client's settings, extended so that it logs topic IDs.
    pub(crate) fn with_topic_id_log(&self) -> ClientConfig {
        let contexts = self.client.get("debug").filter(|set| !set.trim().is_empty());
        let contexts =
            contexts.map_or_else(|| DEBUG_CONTEXT.to_owned(), |set| format!("{set},{DEBUG_CONTEXT}"));
        let mut client = self.client.clone();
        client.set("debug", contexts).set_log_level(RDKafkaLogLevel::Debug);
        client
    }

    /// The settings of a client outside the group that sees the same ends of logs as the consumer.
    pub(crate) fn for_probe(&self) -> ClientConfig {
        let mut client = self.without_group();
        if let Some(level) = self.client.get("isolation.level") {
            client.set("isolation.level", level);
        }
        // The consumer logs the same connection errors.
        client.remove("debug").set_log_level(RDKafkaLogLevel::Critical);
        client
    }

    /// Whether the group knows this member by a name of its own, and expects it back.
    pub(crate) fn is_static(&self) -> bool {
        self.client.get("group.instance.id").is_some_and(|name| !name.is_empty())
    }

    /// Keeps topics that this pattern finds from being seen by the consumer.
    pub(crate) fn blacklist(&mut self, pattern: &str) {
        const FIELD: &str = "topic.blacklist";
        let all = self.client.get(FIELD).map_or_else(|| pattern.to_owned(), |set| format!("{set},{pattern}"));
        self.client.set(FIELD, all);
    }

    /// With this as its password from now on.
    pub(crate) fn with_password(&self, password: &str) -> Self {
        let mut config = Self { password: None, ..self.clone() };
        config.client.set(credentials::PASSWORD, password);
        config
    }

    /// The settings of another client of the same cluster.
    pub(crate) fn without_group(&self) -> ClientConfig {
        check::without_group(&self.client)
    }

    /// Checks that a handler that may run for `max_run` ends before the broker gives its partition away.
    ///
    /// # Errors
    /// When `max_run` and the drain budget together reach `max.poll.interval.ms`.
    pub fn check_max_run(&self, max_run: Duration) -> Result<(), InvalidSetting> {
        let (drain, limit) = (self.limits.drain, self.max_poll_interval);
        if max_run.saturating_add(drain) < limit {
            return Ok(());
        }
        Err(InvalidSetting::new(
            "max_run",
            format!(
                "must, with the drain budget of {drain:?}, stay below max.poll.interval.ms of {limit:?}, \
                 and is {max_run:?}"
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
    topics: Vec<String>,
    limits: Limits,
}

impl KafkaConfigBuilder {
    /// Consumes `topics`. One that begins with `^` is a pattern.
    pub fn topics<T: Into<String>>(mut self, topics: impl IntoIterator<Item = T>) -> Self {
        for topic in topics.into_iter().map(Into::into) {
            // The client refuses a list that names one twice, and does not say why.
            if !self.topics.contains(&topic) {
                self.topics.push(topic);
            }
        }
        self
    }

    /// The user of PLAIN and SCRAM, in place of `sasl.username`.
    pub fn user(mut self, user: impl AsRef<str>) -> Self {
        self.client.set("sasl.username", trimmed(user.as_ref()));
        self
    }

    /// Its password, in place of `sasl.password`: a text, or a [`Password`].
    ///
    /// A [`KafkaWorker`](crate::KafkaWorker) asks for it at its start, and while the broker refuses it. With a new one it
    /// joins its group anew. A [`KafkaConsumer`](crate::KafkaConsumer) keeps the one that it was started with.
    pub fn password(mut self, password: impl Into<Password>) -> Self {
        self.password = Some(password.into());
        self
    }

    /// What a broker is trusted by, and what the client shows, in place of the settings `ssl.…`.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = tls;
        self
    }

    /// How long a partition that is taken away waits for the work that is under way in it: 10 s by default,
    /// 0 to below `session.timeout.ms`. All members wait for it. What doesn't end in time is cancelled and
    /// runs again elsewhere.
    pub const fn drain(mut self, budget: Duration) -> Self {
        self.limits.drain = budget;
        self
    }

    /// How long closing may take: the last commit, and leaving the group. 20 s by default, 1 s to 10 min.
    pub const fn close(mut self, budget: Duration) -> Self {
        self.limits.close = budget;
        self
    }

    /// The least time between two commits of a partition: 100 ms by default, 10 ms to 1 min. What is settled
    /// in between is delivered again after a crash, and answered by its outcome.
    pub const fn commit_every(mut self, interval: Duration) -> Self {
        self.limits.commit_every = interval;
        self
    }

    /// How long commits may fail until the health says so: 30 s by default, 1 s to 1 h.
    pub const fn commit_failure_timeout(mut self, after: Duration) -> Self {
        self.limits.commit_failure_timeout = after;
        self
    }

    /// The bounds of what waits for the worker: 256 messages and 16 MiB by default, 1 to 100,000 messages and
    /// 1 KiB to 1 GiB. Beside it at most 64 times as many messages, and as many bytes again, wait for their
    /// partition's turn: of what the worker takes, and of what waits, a partition has at most as much as is left
    /// for the others, so that one which stands still leaves them room. A larger single message passes.
    pub const fn queue(mut self, messages: usize, bytes: usize) -> Self {
        self.limits.queue_len = messages;
        self.limits.queue_bytes = bytes;
        self
    }

    /// When a partition has all the room that there is for it, its fetching is paused if its next message has waited
    /// for so long: 500 ms by default, 0 to 10 s. A pause throws away what the client has fetched ahead; until then
    /// that waits in the client, and so does what lies behind it of other partitions, and a rebalance.
    pub const fn pause_after(mut self, after: Duration) -> Self {
        self.limits.pause_after = after;
        self
    }

    /// How many messages of a partition may be received from its first unfinished one on: 10,000 by default,
    /// 1 to 10 million. One message that doesn't end holds back its own partition at this bound, and no other.
    pub const fn max_span(mut self, messages: usize) -> Self {
        self.limits.max_span = messages;
        self
    }

    /// Checks the settings.
    ///
    /// # Errors
    /// When one is missing or outside its bounds, when two contradict each other, when one would make offsets
    /// be committed before outcomes are stored, or when one needs a feature of this crate that is not turned
    /// on. The error names the field, and the feature.
    pub fn build(self) -> Result<KafkaConfig, InvalidSetting> {
        let Self { mut client, tls, password, topics, limits } = self;
        normalize::tidy(&mut client)?;
        credentials::set(&mut client, &tls, password.as_ref())?;
        check::limits(&limits)?;
        check::topics(&topics)?;
        let group = check::group(&client)?;
        check::brokers(&client)?;
        features::features(&client)?;
        check::forced(&mut client)?;
        check::defaults(&mut client);
        check::strategy(&client)?;
        let (session_timeout, max_poll_interval) = check::intervals(&client, &limits)?;
        // Last, for the checks above have better words.
        check::accepted_by_client(&client, RDKafkaType::RD_KAFKA_CONSUMER)?;
        Ok(KafkaConfig { client, password, topics, group, limits, max_poll_interval, session_timeout })
    }
}

impl fmt::Debug for KafkaConfigBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("KafkaConfigBuilder");
        debug.field("client", &redacted(&self.client));
        debug.field("topics", &self.topics).field("limits", &self.limits).finish()
    }
}
