//! Publishes dead letters as records of a Kafka topic.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use einmal::{DeadLetter, DeadLetterError, DeadLetters, InvalidSetting, Password};
use rdkafka::ClientConfig;
use rdkafka::error::{KafkaError as ClientError, RDKafkaErrorCode as Code};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{FutureProducer, FutureRecord, Producer};

use crate::client::auxiliary::AuxiliaryContext;
use crate::client::context::code;
use crate::client::producer::{
    COMPRESSION_HINT, DELIVERY_TIMEOUT_SETTINGS, ReplaceableProducer, compaction_hint,
    idempotent_producer_config, is_compression_refused, linger, size_limit, size_setting,
};
use crate::config::check::{TOPIC_NAME_RULE, is_valid_topic_name, millis, within};
use crate::config::credentials::use_tokens;
use crate::error::{KafkaError, KafkaErrorKind};
use crate::message::UNREADABLE_HEADER_NAME;
use crate::token::TokenProvider;

type DeadLetterProducer = FutureProducer<AuxiliaryContext>;

/// The delay before a send is retried when the producer's queue is full.
const QUEUE_FULL_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long to wait beyond `delivery.timeout.ms`, in case the client does not enforce that timeout.
const GRACE: Duration = Duration::from_secs(5);
/// How long a dropped publisher keeps sending. The exit of the process waits for it.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// The topic that receives the dead letters of a consumed topic.
///
/// Create it yourself, because Einmal does not. A broker with `auto.create.topics.enable` creates it with default
/// settings, even if its name is mistyped.
///
/// ```no_run
/// use einmal_kafka::{DeadLetterTopic, KafkaWorker};
///
/// # fn example(config: einmal_kafka::KafkaConfig) {
/// // The dead letters of `orders` go to `orders.dlq`.
/// let builder = KafkaWorker::builder(config).dead_letters(Some(DeadLetterTopic::Suffix(".dlq".into())));
/// # }
/// ```
///
/// Dead letters are never truncated. A compacted topic retains only the newest dead letter for each record key, and
/// rejects those without a key.
///
/// The consumer warns at startup if the topic is missing or misconfigured. While a dead letter cannot be published,
/// its partition's offset does not advance, and consumption pauses once 768 messages are waiting in memory. The
/// exception is a dead letter above the client's `message.max.bytes`, if you set that: it goes to the store instead,
/// if the store has a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeadLetterTopic {
    /// The name of the message's topic with this suffix appended. The default is the suffix `.dead-letter`.
    Suffix(String),
    /// One topic for all dead letters.
    Fixed(String),
}

impl Default for DeadLetterTopic {
    fn default() -> Self {
        Self::Suffix(".dead-letter".to_owned())
    }
}

impl DeadLetterTopic {
    /// Checks that the topic names are legal, and that the worker would not consume its own dead letters in a loop.
    pub(crate) fn check(&self, consumed: &[String]) -> Result<(), InvalidSetting> {
        let (Self::Suffix(name) | Self::Fixed(name)) = self;
        if !is_valid_topic_name(name) {
            let problem = format!("must be {TOPIC_NAME_RULE}, not {name:?}");
            return Err(InvalidSetting::new("dead_letters", problem));
        }
        let literal_topics = || consumed.iter().filter(|topic| !topic.starts_with('^'));
        if let Some(target) =
            literal_topics().map(|topic| self.for_source(topic)).find(|target| !is_valid_topic_name(target))
        {
            let problem = format!("must go to names {TOPIC_NAME_RULE}, not {target:?}");
            return Err(InvalidSetting::new("dead_letters", problem));
        }
        match literal_topics().map(|topic| self.for_source(topic)).find(|target| consumed.contains(target)) {
            Some(target) => {
                let problem = format!(
                    "must not go to {target:?}, which is consumed: each dead letter would be consumed and dead-lettered again"
                );
                Err(InvalidSetting::new("dead_letters", problem))
            }
            None => Ok(()),
        }
    }

    /// Returns a pattern for the dead-letter topics, to hide them from a pattern subscription. Returns `None` if
    /// there is no such subscription, or if a dead-letter topic is subscribed by name and so must stay visible.
    pub(crate) fn blacklist_pattern(&self, consumed: &[String]) -> Option<String> {
        let literal = |name: &str| name.replace('.', "[.]");
        let pattern = match self {
            Self::Suffix(suffix) => format!("{}$", literal(suffix)),
            Self::Fixed(name) => format!("^{}$", literal(name)),
        };
        let (patterns, names): (Vec<_>, Vec<_>) = consumed.iter().partition(|topic| topic.starts_with('^'));
        (!patterns.is_empty() && !names.into_iter().any(|topic| self.matches(topic))).then_some(pattern)
    }

    /// Returns whether `topic` is one of the dead-letter topics.
    pub(crate) fn matches(&self, topic: &str) -> bool {
        match self {
            Self::Suffix(suffix) => topic.ends_with(suffix.as_str()),
            Self::Fixed(name) => topic == name,
        }
    }

    pub(crate) fn for_source(&self, source: &str) -> String {
        match self {
            Self::Suffix(suffix) => format!("{source}{suffix}"),
            Self::Fixed(topic) => topic.clone(),
        }
    }
}

/// Publishes dead letters to a topic of the same cluster.
///
/// A dead letter has the payload, key and headers of its message, byte for byte, and a null payload stays null.
/// Einmal appends these headers: `einmal-letter-id` (the same if a dead letter is published twice), `einmal-reason`,
/// `einmal-detail`, `einmal-scope`, `einmal-id`, `einmal-topic`, `einmal-partition`, `einmal-offset`,
/// `einmal-attempts`, `einmal-sent-at`, `einmal-first-at` and `einmal-last-at` (microseconds since 1970).
///
/// If the message was dead-lettered before, its old `einmal-` headers are replaced. A header whose name is not UTF-8
/// is not copied, because the client can't read it.
///
/// ```no_run
/// use einmal_kafka::rdkafka::ClientConfig;
/// use einmal_kafka::{DeadLetterTopic, KafkaDeadLetters};
///
/// let mut client = ClientConfig::new();
/// client.set("bootstrap.servers", "localhost:9092");
/// let dead_letters = KafkaDeadLetters::new(&client, DeadLetterTopic::Fixed("billing.dlq".into()))?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct KafkaDeadLetters {
    topic: DeadLetterTopic,
    /// The topics that are subscribed by name. `None` if the subscription has no pattern.
    subscribed_by_name: Option<Vec<String>>,
    timeout: Duration,
    /// The user's `message.max.bytes`.
    size_limit: Option<u64>,
    producer: ReplaceableProducer<AuxiliaryContext>,
    /// The fallback for a broker that refuses gzip, unless the user chose the codec. It is created on first use.
    uncompressed: Option<ReplaceableProducer<AuxiliaryContext>>,
    /// Whether the broker has refused gzip and accepted the fallback.
    is_gzip_refused: AtomicBool,
}

impl KafkaDeadLetters {
    /// Creates a publisher for the cluster that `client` names. Consumer settings in `client` are ignored.
    ///
    /// The producer is idempotent and uses `acks=all`. A dead letter is confirmed or fails within
    /// `delivery.timeout.ms`, which defaults to 30000.
    ///
    /// A dead letter must fit wherever its message did, although it has more headers and is not compressed together
    /// with a batch. So `message.max.bytes` defaults to its maximum, which leaves the size limit to the topic, and
    /// `compression.type` defaults to `gzip`, or to `none` once the broker has refused gzip.
    ///
    /// # Errors
    /// Fails if a setting in `client` contradicts these requirements, or if the client can't be created.
    pub fn new(client: &ClientConfig, topic: DeadLetterTopic) -> Result<Self, KafkaError> {
        Self::with_credentials(client, None, None, topic)
    }

    /// Like [`new`](Self::new), but logs in with the OAUTHBEARER tokens of `provider`. A worker's own publisher
    /// already uses the provider of its [`KafkaConfig`](crate::KafkaConfig).
    ///
    /// # Errors
    /// Fails like [`new`](Self::new), or if `client` selects another way to log in.
    pub fn with_token_provider(
        client: &ClientConfig,
        topic: DeadLetterTopic,
        provider: TokenProvider,
    ) -> Result<Self, KafkaError> {
        let mut client = client.clone();
        use_tokens(&mut client).map_err(setup_error)?;
        Self::with_credentials(&client, None, Some(provider), topic)
    }

    pub(crate) fn with_credentials(
        client: &ClientConfig,
        password: Option<Password>,
        tokens: Option<TokenProvider>,
        topic: DeadLetterTopic,
    ) -> Result<Self, KafkaError> {
        let (config, timeout) = producer_settings(client, tokens.is_some()).map_err(setup_error)?;
        let context = AuxiliaryContext::new(tokens.clone());
        let producer =
            |config| ReplaceableProducer::new(config, password.clone(), tokens.clone(), context.clone());
        let uncompressed =
            has_default_codec(client).then(|| config.clone().set("compression.type", "none").clone());
        Ok(Self {
            topic,
            subscribed_by_name: None,
            timeout,
            size_limit: size_limit(client),
            producer: producer(config).started("dead letters")?,
            uncompressed: uncompressed.map(producer),
            is_gzip_refused: AtomicBool::new(false),
        })
    }

    /// Records the worker's subscription, because a pattern in it can match the worker's own dead-letter topics.
    pub(crate) fn with_subscription(mut self, topics: &[String]) -> Self {
        let (patterns, names): (Vec<_>, Vec<_>) =
            topics.iter().cloned().partition(|topic| topic.starts_with('^'));
        self.subscribed_by_name = (!patterns.is_empty()).then_some(names);
        self
    }

    /// Returns whether `source` is a dead-letter topic that is consumed only because a pattern matched it.
    fn is_dead_letter_topic(&self, source: &str) -> bool {
        self.topic.matches(source)
            && self.subscribed_by_name.as_ref().is_some_and(|names| !names.iter().any(|name| name == source))
    }

    /// Publishes with one of the producers. An error comes with the client's code, if there is one.
    async fn publish_with(
        &self,
        producers: &ReplaceableProducer<AuxiliaryContext>,
        dead_letter: &DeadLetter,
    ) -> Result<(), (Option<Code>, DeadLetterError)> {
        let unavailable = |reason: String| (None, DeadLetterError::new(reason));
        let (generation, producer) = producers.get().await.map_err(unavailable)?;
        let limit = self.timeout + GRACE;
        let sent = tokio::time::timeout(limit, self.send(&producer, dead_letter)).await;
        let sent = sent.map_err(|_| unavailable(format!("the broker did not respond within {limit:?}")))?;
        let Err(error) = sent else {
            producers.record_confirmation();
            return Ok(());
        };
        // A refused password appears only as a delivery timeout. The next publish creates a new producer.
        let is_unusable = match code(&error) {
            Code::MessageTimedOut if producers.record_timeout() || producers.has_password_provider() => true,
            _ => producer.client().fatal_error().is_some(),
        };
        drop(producer);
        if is_unusable && let Some(producer) = producers.take(generation) {
            producers.close_in_background(producer, None);
        }
        let topic = self.topic.for_source(dead_letter.delivery.position().source());
        if code(&error) == Code::MessageSizeTooLarge
            && let size = size(dead_letter)
            && let Some(limit) = self.size_limit.filter(|limit| size as u64 > *limit)
        {
            // Unlike a topic's limit, this one can't be raised while the worker waits.
            let problem = format!(
                "the dead letter of {} is too large for the client's message.max.bytes of {limit}, which applies \
                 before compression: raise it to {size}",
                dead_letter.delivery.position()
            );
            return Err((None, DeadLetterError::too_large(problem)));
        }
        let reason = producers.with_token_failure(problem(&error, &topic, dead_letter));
        Err((Some(code(&error)), DeadLetterError::new(reason).with_source(error)))
    }

    async fn send(&self, producer: &DeadLetterProducer, dead_letter: &DeadLetter) -> Result<(), ClientError> {
        let delivery = &dead_letter.delivery;
        let topic = self.topic.for_source(delivery.position().source());
        loop {
            let mut record: FutureRecord<'_, [u8], [u8]> =
                FutureRecord::to(&topic).headers(headers(dead_letter));
            record.key = delivery.key().map(AsRef::as_ref);
            record.payload = delivery.payload().map(AsRef::as_ref);
            // The timestamp is not copied, because the topic's retention could delete an old record immediately.
            let sent = match producer.send_result(record) {
                Ok(sent) => sent,
                Err((ClientError::MessageProduction(Code::QueueFull), _)) => {
                    tokio::time::sleep(QUEUE_FULL_RETRY_DELAY).await;
                    continue;
                }
                Err((error, _)) => return Err(error),
            };
            return match sent.await {
                Ok(delivered) => delivered.map(drop).map_err(|(error, _)| error),
                Err(_) => Err(ClientError::Canceled),
            };
        }
    }
}

#[async_trait]
impl DeadLetters for KafkaDeadLetters {
    async fn publish(&self, dead_letter: DeadLetter) -> Result<(), DeadLetterError> {
        let source = dead_letter.delivery.position().source();
        if self.is_dead_letter_topic(source) {
            // Each dead letter would be consumed and dead-lettered again, in an endless loop.
            let problem =
                format!("{source} holds dead letters itself: leave it out of the pattern that found it");
            return Err(DeadLetterError::new(problem));
        }
        let fallback = self.uncompressed.as_ref();
        if let Some(uncompressed) = fallback.filter(|_| self.is_gzip_refused.load(Ordering::Relaxed)) {
            return self.publish_with(uncompressed, &dead_letter).await.map_err(|(_, error)| error);
        }
        let Err((code, error)) = self.publish_with(&self.producer, &dead_letter).await else { return Ok(()) };
        let uncompressed = fallback.filter(|_| code.is_some_and(is_compression_refused)).ok_or(error)?;
        self.publish_with(uncompressed, &dead_letter).await.map_err(|(_, error)| error)?;
        if !self.is_gzip_refused.swap(true, Ordering::Relaxed) {
            tracing::info!("the broker refuses gzip, so dead letters are published uncompressed");
        }
        Ok(())
    }
}

impl Drop for KafkaDeadLetters {
    /// Flushes the records in flight on another thread for a short time, because dropping a producer discards them.
    /// These records belong to calls that were cancelled.
    fn drop(&mut self) {
        for producers in self.uncompressed.iter().chain([&self.producer]) {
            if let Some(producer) = producers.take_any().filter(|producer| producer.in_flight_count() > 0) {
                producers.close_in_background(producer, Some(FLUSH_TIMEOUT));
            }
        }
    }
}

impl fmt::Debug for KafkaDeadLetters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KafkaDeadLetters").field("topic", &self.topic).finish_non_exhaustive()
    }
}

/// Describes a failed publish, with the fix if it is known. A retry never helps a dead letter that is too large.
fn problem(error: &ClientError, topic: &str, dead_letter: &DeadLetter) -> String {
    if is_compression_refused(code(error)) {
        return format!("{error} (topic {topic}). {COMPRESSION_HINT}");
    }
    if let Some(hint) = compaction_hint(code(error), dead_letter.delivery.key().is_some()) {
        return format!("{error} (topic {topic}). {hint}. Set cleanup.policy=delete on that topic");
    }
    let Some(setting) = size_setting(code(error)) else { return format!("{error} (topic {topic})") };
    let size = size(dead_letter);
    let position = dead_letter.delivery.position();
    format!(
        "the dead letter of {position} is too large for the topic {topic}: raise that topic's {setting}, to {size} \
         at most"
    )
}

fn setup_error(error: InvalidSetting) -> KafkaError {
    KafkaError::new(KafkaErrorKind::Setup, format!("dead letters: {error}"))
}

fn has_default_codec(client: &ClientConfig) -> bool {
    ["compression.type", "compression.codec"].iter().all(|field| client.get(field).is_none())
}

fn producer_settings(
    client: &ClientConfig,
    has_tokens: bool,
) -> Result<(ClientConfig, Duration), InvalidSetting> {
    let mut config = idempotent_producer_config(client, has_tokens)?;
    let field = DELIVERY_TIMEOUT_SETTINGS.into_iter().find(|field| client.get(field).is_some());
    let mut timeout = millis(client, field.unwrap_or("delivery.timeout.ms"), 30_000)?;
    let allowed = Duration::from_secs(1)..=Duration::from_secs(300);
    // The client refuses a timeout that does not exceed the linger time.
    if let Some((_, linger)) = linger(client).filter(|(_, linger)| field.is_none() && *linger >= timeout) {
        timeout = timeout.saturating_add(linger).min(*allowed.end());
    }
    within("delivery.timeout.ms", &timeout, allowed)?;
    config.set("delivery.timeout.ms", timeout.as_millis().to_string());
    // gzip is not the fastest codec, but it is the most compact one that every build and every consumer supports.
    if has_default_codec(client) {
        config.set("compression.type", "gzip");
    }
    Ok((config, timeout))
}

/// Returns the message's headers unchanged, followed by Einmal's own.
fn headers(dead_letter: &DeadLetter) -> OwnedHeaders {
    let delivery = &dead_letter.delivery;
    let mut headers = OwnedHeaders::new();
    for (name, value) in delivery.headers() {
        // The name and value of an unreadable header are unknown, so it can't be copied.
        if &**name != UNREADABLE_HEADER_NAME && !name.starts_with(DeadLetter::HEADER_PREFIX) {
            headers = headers.insert(Header { key: name, value: value.as_deref() });
        }
    }
    for (name, value) in dead_letter.headers() {
        headers = headers.insert(Header { key: name, value: Some(value.as_bytes()) });
    }
    headers
}

/// Returns an upper bound for the size of a dead letter in the log, uncompressed and in a batch of its own.
fn size(dead_letter: &DeadLetter) -> usize {
    // Lengths and deltas are varints of up to 10 bytes.
    const BATCH_OVERHEAD: usize = 128;
    const HEADER_OVERHEAD: usize = 20;
    let delivery = &dead_letter.delivery;
    let len = |bytes: Option<usize>| bytes.unwrap_or_default();
    let message_headers =
        delivery.headers().iter().map(|(name, value)| name.len() + len(value.as_ref().map(|v| v.len())));
    let einmal_headers = dead_letter.headers().into_iter().map(|(name, value)| name.len() + value.len());
    let headers: usize = message_headers.chain(einmal_headers).map(|bytes| bytes + HEADER_OVERHEAD).sum();
    BATCH_OVERHEAD
        + headers
        + len(delivery.key().map(|key| key.len()))
        + len(delivery.payload().map(|p| p.len()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::producer::MAX_MESSAGE_BYTES;

    fn rejected_field(field: &str, value: &str) -> &'static str {
        let mut client = ClientConfig::new();
        client.set(field, value);
        producer_settings(&client, false).unwrap_err().field()
    }

    #[test]
    fn default_timeout_adapts_to_a_longer_linger_time() {
        for (linger, seconds) in [("29000", 30), ("60000", 90)] {
            let (_, timeout) =
                producer_settings(ClientConfig::new().set("linger.ms", linger), false).unwrap();
            assert_eq!(timeout, Duration::from_secs(seconds));
        }
    }

    #[test]
    fn producer_requires_acks_all_and_a_bounded_timeout() {
        assert_eq!(rejected_field("acks", "1"), "acks");
        assert_eq!(rejected_field("request.required.acks", "0"), "request.required.acks");
        assert_eq!(rejected_field("enable.idempotence", "false"), "enable.idempotence");
        assert_eq!(rejected_field("delivery.timeout.ms", "0"), "delivery.timeout.ms");
        assert_eq!(rejected_field("message.timeout.ms", "86400000"), "delivery.timeout.ms");

        let mut client = ClientConfig::new();
        client.set("group.id", "g").set("session.timeout.ms", "6000").set("message.timeout.ms", "7000");
        let (config, timeout) = producer_settings(&client, false).unwrap();
        assert_eq!(timeout, Duration::from_secs(7));
        assert_eq!((config.get("group.id"), config.get("acks")), (None, Some("all")));
        assert!(KafkaDeadLetters::new(&client, DeadLetterTopic::default()).is_ok());
    }

    #[test]
    fn producer_compresses_and_leaves_the_size_limit_to_the_topic() {
        let mut client = ClientConfig::new();
        let (config, _) = producer_settings(&client, false).unwrap();
        assert_eq!(config.get("message.max.bytes"), Some(MAX_MESSAGE_BYTES));
        assert_eq!(config.get("compression.type"), Some("gzip"));
        assert!(KafkaDeadLetters::new(&client, DeadLetterTopic::default()).is_ok());
        client.set("compression.codec", "none");
        let (config, _) = producer_settings(&client, false).unwrap();
        assert_eq!((config.get("compression.codec"), config.get("compression.type")), (Some("none"), None));
    }

    #[test]
    fn dead_letter_topic_name_is_derived_and_validated() {
        assert_eq!(DeadLetterTopic::default().for_source("orders"), "orders.dead-letter");
        assert_eq!(DeadLetterTopic::Fixed("all".to_owned()).for_source("orders"), "all");
        // With the suffix, the name exceeds the maximum length.
        let long = "a".repeat(240);
        assert_eq!(
            DeadLetterTopic::default().check(std::slice::from_ref(&long)).unwrap_err().field(),
            "dead_letters"
        );
        DeadLetterTopic::Fixed("all".to_owned()).check(&[long]).unwrap();
    }

    #[test]
    fn dead_letter_topics_are_blacklisted_for_pattern_subscriptions() {
        let hidden = |topic: &DeadLetterTopic, consumed: &[&str]| {
            topic.blacklist_pattern(&consumed.iter().map(|topic| (*topic).to_owned()).collect::<Vec<_>>())
        };
        let suffix = DeadLetterTopic::default();
        assert_eq!(hidden(&suffix, &["^a.*"]).as_deref(), Some("[.]dead-letter$"));
        assert_eq!(hidden(&suffix, &["a"]), None);
        assert_eq!(
            hidden(&suffix, &["^a.*", "b.dead-letter"]),
            None,
            "a topic that is subscribed by name must stay visible"
        );
        let fixed = DeadLetterTopic::Fixed("all.dlq".to_owned());
        assert_eq!(hidden(&fixed, &["^a.*", "b.dead-letter"]).as_deref(), Some("^all[.]dlq$"));
    }
}
