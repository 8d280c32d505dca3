//! Dead letters as records of a Kafka topic.

mod letter;

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use einmal::{DeadLetter, DeadLetterError, DeadLetters, InvalidSetting, Password};
use rdkafka::ClientConfig;
use rdkafka::error::{KafkaError as ClientError, RDKafkaErrorCode as Code};
use rdkafka::producer::{FutureProducer, FutureRecord, Producer};

use crate::client::context::{LogContext, code};
use crate::client::producer::{
    Generation, ReplaceableProducer, TIMEOUTS, compaction_hint, idempotent_producer_config, size_setting,
};
use crate::config::check::{TOPIC_NAME_RULE, is_valid_topic_name, millis, within};
use crate::error::{KafkaError, KafkaErrorKind};

type DeadLetterProducer = FutureProducer<LogContext>;

/// How long a full queue of the producer is waited for, between two looks at it.
const QUEUE_FULL_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The client gives up on its own; this is for a client that doesn't.
const GRACE: Duration = Duration::from_secs(5);

/// The topic that dead letters of a topic go to. Make it yourself: Einmal does not, and a broker that makes
/// topics by itself (`auto.create.topics.enable`) gives it its defaults, and a mistyped one too.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeadLetterTopic {
    /// The message's own topic with this behind it. The default, with `.dead-dead_letter`.
    Suffix(String),
    /// The same for all.
    Fixed(String),
}

impl Default for DeadLetterTopic {
    fn default() -> Self {
        Self::Suffix(".dead-letter".to_owned())
    }
}

impl DeadLetterTopic {
    /// Whether letters would be consumed by who writes them, and become letters again, without end.
    pub(crate) fn check(&self, consumed: &[String]) -> Result<(), InvalidSetting> {
        let (Self::Suffix(name) | Self::Fixed(name)) = self;
        if !is_valid_topic_name(name) {
            let problem = format!("must be {TOPIC_NAME_RULE}, not {name:?}");
            return Err(InvalidSetting::new("dead_letters", problem));
        }
        let exact = || consumed.iter().filter(|topic| !topic.starts_with('^'));
        if let Some(target) = exact().map(|topic| self.for_source(topic)).find(|target| !is_valid_topic_name(target)) {
            let problem = format!("must go to names {TOPIC_NAME_RULE}, not {target:?}");
            return Err(InvalidSetting::new("dead_letters", problem));
        }
        match exact().map(|topic| self.for_source(topic)).find(|target| consumed.contains(target)) {
            Some(target) => {
                let problem =
                    format!("must not go to {target:?}, which is consumed: each would become another one");
                Err(InvalidSetting::new("dead_letters", problem))
            }
            None => Ok(()),
        }
    }

    /// With a pattern among `consumed`: the pattern of the letters' topics, which it must not find. None if one of
    /// them is consumed by its name, as by who sends letters again: that must be seen.
    pub(crate) fn blacklist_pattern(&self, consumed: &[String]) -> Option<String> {
        let literal = |name: &str| name.replace('.', "[.]");
        let pattern = match self {
            Self::Suffix(suffix) => format!("{}$", literal(suffix)),
            Self::Fixed(name) => format!("^{}$", literal(name)),
        };
        let (patterns, names): (Vec<_>, Vec<_>) = consumed.iter().partition(|topic| topic.starts_with('^'));
        (!patterns.is_empty() && !names.into_iter().any(|topic| self.matches(topic))).then_some(pattern)
    }

    /// Whether letters go to this topic.
    fn matches(&self, topic: &str) -> bool {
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
/// A letter's payload, key and headers are those of its message, byte for byte, and no payload stays none.
/// Einmal's own headers come behind them: `einmal-dead_letter-id` (equal when a letter is published twice),
/// `einmal-reason`, `einmal-detail`, `einmal-scope`, `einmal-id`, `einmal-topic`, `einmal-partition`,
/// `einmal-offset`, `einmal-attempts`, `einmal-sent-at`, `einmal-first-at` and `einmal-last-at` (microseconds
/// since 1970). Those that an earlier dead letter left in a message that was sent again are replaced. A header
/// whose name is not UTF-8 can't be read through the client, nor copied.
pub struct KafkaDeadLetters {
    topic: DeadLetterTopic,
    /// With a pattern: the topics that are consumed by their own name.
    by_name: Option<Vec<String>>,
    timeout: Duration,
    producer: ReplaceableProducer<LogContext>,
}

impl KafkaDeadLetters {
    /// A publisher to the cluster that `client` names. Settings of a consumer in it are left out.
    ///
    /// `enable.idempotence` and `acks` are set, and `delivery.timeout.ms` is 30000 if it isn't: until then a
    /// letter is either confirmed or reported as not. `message.max.bytes` is at the client's most, so that the
    /// letters' topic alone says what is too large, and `compression.type` is `gzip` if it isn't set: a letter
    /// has to fit where its message has, with Einmal's headers and without the batch it came in.
    ///
    /// # Errors
    /// When a setting contradicts that, or the client can't be made of them.
    pub fn new(client: &ClientConfig, topic: DeadLetterTopic) -> Result<Self, KafkaError> {
        Self::with_password(client, None, topic)
    }

    pub(crate) fn with_password(
        client: &ClientConfig,
        password: Option<Password>,
        topic: DeadLetterTopic,
    ) -> Result<Self, KafkaError> {
        let (config, timeout) = producer_settings(client)
            .map_err(|error| KafkaError::new(KafkaErrorKind::Setup, format!("dead letters: {error}")))?;
        Ok(Self { topic, by_name: None, timeout, producer: create_producer(config, password)? })
    }

    /// Of a worker that consumes these: a pattern among them can find the topics of its own letters.
    pub(crate) fn consuming(mut self, topics: &[String]) -> Self {
        let (patterns, names): (Vec<_>, Vec<_>) =
            topics.iter().cloned().partition(|topic| topic.starts_with('^'));
        self.by_name = (!patterns.is_empty()).then_some(names);
        self
    }

    /// Whether a pattern has found a topic of letters.
    fn is_dead_letter_topic(&self, source: &str) -> bool {
        self.topic.matches(source)
            && self.by_name.as_ref().is_some_and(|names| !names.iter().any(|name| name == source))
    }

    fn discard_if_failed(&self, generation: Generation, used: &DeadLetterProducer, error: &ClientError) {
        // That is all that it says of a refused login.
        let may_be_refused = self.producer.has_password_provider() && code(error) == Code::MessageTimedOut;
        if may_be_refused || used.client().fatal_error().is_some() {
            self.producer.take(generation);
        }
    }

    async fn send(&self, producer: &DeadLetterProducer, dead_letter: &DeadLetter) -> Result<(), ClientError> {
        let delivery = &dead_letter.delivery;
        let topic = self.topic.for_source(delivery.position().source());
        loop {
            let mut record: FutureRecord<'_, [u8], [u8]> =
                FutureRecord::to(&topic).headers(letter::headers(dead_letter));
            record.key = delivery.key().map(AsRef::as_ref);
            record.payload = delivery.payload().map(AsRef::as_ref);
            // Not the timestamp: by an old one the topic's retention could delete the letter at once.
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
            // Each letter would be consumed, and become another, without end.
            let problem =
                format!("{source} holds dead letters itself: leave it out of the pattern that found it");
            return Err(DeadLetterError::new(problem));
        }
        let (generation, producer) = self.producer.get().await.map_err(DeadLetterError::new)?;
        let limit = self.timeout + GRACE;
        match tokio::time::timeout(limit, self.send(&producer, &dead_letter)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => {
                self.discard_if_failed(generation, &producer, &error);
                let topic = self.topic.for_source(dead_letter.delivery.position().source());
                Err(DeadLetterError::new(problem(&error, &topic, &dead_letter)).with_source(error))
            }
            Err(_) => Err(DeadLetterError::new(format!("no answer of the broker in {limit:?}"))),
        }
    }
}

impl Drop for KafkaDeadLetters {
    /// What somebody awaits is confirmed to them. Whatever else is on its way gets a little time, on another
    /// thread, for dropping a producer throws it away.
    fn drop(&mut self) {
        let Some(producer) = self.producer.take_any() else { return };
        if producer.in_flight_count() > 0 {
            let flush = move || {
                let _ = producer.flush(GRACE);
            };
            let _ = std::thread::Builder::new().name("einmal-kafka-flush".to_owned()).spawn(flush);
        }
    }
}

impl fmt::Debug for KafkaDeadLetters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KafkaDeadLetters").field("topic", &self.topic).finish_non_exhaustive()
    }
}

/// What is wrong, and what to do where that is known: a letter that is too large never becomes smaller.
fn problem(error: &ClientError, topic: &str, dead_letter: &DeadLetter) -> String {
    if let Some(hint) = compaction_hint(code(error), dead_letter.delivery.key().is_some()) {
        return format!("{error} (topic {topic}). {hint}. Set cleanup.policy=delete on that topic");
    }
    let Some(setting) = size_setting(code(error)) else { return format!("{error} (topic {topic})") };
    let (size, position) = (letter::size(dead_letter), dead_letter.delivery.position());
    format!(
        "the letter of {position} is too large for the topic {topic}: raise that topic's {setting}, to {size} at \
         most"
    )
}

fn create_producer(config: ClientConfig, password: Option<Password>) -> Result<ReplaceableProducer<LogContext>, KafkaError> {
    ReplaceableProducer::new(config, password, LogContext).started("dead letters")
}

fn producer_settings(client: &ClientConfig) -> Result<(ClientConfig, Duration), InvalidSetting> {
    let mut config = idempotent_producer_config(client)?;
    let field = TIMEOUTS.into_iter().find(|field| client.get(field).is_some());
    let timeout = millis(client, field.unwrap_or("delivery.timeout.ms"), 30_000)?;
    let bounds = Duration::from_secs(1)..=Duration::from_secs(300);
    within("delivery.timeout.ms", &timeout, bounds)?;
    config.set("delivery.timeout.ms", timeout.as_millis().to_string());
    // Not the fastest, but the smallest that every build has, and every reader.
    if ["compression.type", "compression.codec"].iter().all(|field| config.get(field).is_none()) {
        config.set("compression.type", "gzip");
    }
    Ok((config, timeout))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::producer::MAX_MESSAGE_BYTES;

    fn refused(field: &str, value: &str) -> &'static str {
        let mut client = ClientConfig::new();
        client.set(field, value);
        producer_settings(&client).unwrap_err().field()
    }

    #[test]
    fn producer_requires_acks_all_and_a_bounded_timeout() {
        assert_eq!(refused("acks", "1"), "acks");
        assert_eq!(refused("request.required.acks", "0"), "request.required.acks");
        assert_eq!(refused("enable.idempotence", "false"), "enable.idempotence");
        assert_eq!(refused("delivery.timeout.ms", "0"), "delivery.timeout.ms");
        assert_eq!(refused("message.timeout.ms", "86400000"), "delivery.timeout.ms");

        let mut client = ClientConfig::new();
        client.set("group.id", "g").set("session.timeout.ms", "6000").set("message.timeout.ms", "7000");
        let (config, timeout) = producer_settings(&client).unwrap();
        assert_eq!(timeout, Duration::from_secs(7));
        assert_eq!((config.get("group.id"), config.get("acks")), (None, Some("all")));
        assert!(create_producer(config, None).is_ok());
    }

    #[test]
    fn producer_compresses_and_leaves_the_size_limit_to_the_topic() {
        let mut client = ClientConfig::new();
        client.set("message.max.bytes", "1500000");
        let (config, _) = producer_settings(&client).unwrap();
        assert_eq!(config.get("message.max.bytes"), Some(MAX_MESSAGE_BYTES));
        assert_eq!(config.get("compression.type"), Some("gzip"));
        assert!(create_producer(config, None).is_ok());
        client.set("compression.codec", "none");
        let (config, _) = producer_settings(&client).unwrap();
        assert_eq!((config.get("compression.codec"), config.get("compression.type")), (Some("none"), None));
    }

    #[test]
    fn dead_letter_topic_name_is_derived_and_validated() {
        assert_eq!(DeadLetterTopic::default().for_source("orders"), "orders.dead-letter");
        assert_eq!(DeadLetterTopic::Fixed("all".to_owned()).for_source("orders"), "all");
        // With the suffix it is longer than a topic's name can be.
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
        assert_eq!(hidden(&suffix, &["^a.*", "b.dead-letter"]), None, "it is meant");
        let fixed = DeadLetterTopic::Fixed("all.letters".to_owned());
        assert_eq!(hidden(&fixed, &["^a.*", "b.dead-letter"]).as_deref(), Some("^all[.]letters$"));
    }
}
