//! [`KafkaDestination`], through which a relay publishes outbox messages to a topic.

mod errors;

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use einmal::connect::trimmed;
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Undelivered};
use einmal::{InvalidSetting, Password, Tls};
use rdkafka::ClientConfig;
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{FutureRecord, Producer};
use rdkafka::types::RDKafkaType;
use tokio::time::{Instant, timeout_at};

use self::errors::ProducerErrors;
use crate::client::context::code;
use crate::client::producer::{
    DELIVERY_TIMEOUT_SETTINGS, Generation, LINGER_SETTINGS, ReplaceableProducer, idempotent_producer_config,
    is_unset_or, linger,
};
use crate::config::check::{self, TOPIC_NAME_RULE, is_valid_topic_name, millis, within};
use crate::config::redact::redacted;
use crate::config::{credentials, tidy};
use crate::token::TokenProvider;
use crate::worker::KafkaBuildError;

/// A delivery times out this long before the relay's time limit, so that it can still report the cause.
const MARGIN: Duration = Duration::from_millis(100);
/// How late the client can be in detecting a timed-out record. It checks once a second.
const TIMEOUT_DETECTION_DELAY: Duration = Duration::from_millis(1250);
const MAX_TIME_LIMIT: Duration = Duration::from_secs(600);

/// Publishes the messages of a [`Relay`](einmal::relay::Relay) to one topic.
///
/// ```no_run
/// use einmal::relay::Relay;
/// use einmal_kafka::KafkaDestination;
/// use einmal_kafka::rdkafka::ClientConfig;
///
/// # fn example(store: einmal::MemoryStore) -> Result<(), Box<dyn std::error::Error>> {
/// let mut client = ClientConfig::new();
/// client.set("bootstrap.servers", "localhost:9092");
/// let invoices = KafkaDestination::new(client, "invoices")?;
/// let relay = Relay::builder(store).destination("invoices", invoices).build()?;
/// # Ok(())
/// # }
/// ```
///
/// A record has the [key](Outgoing::key), partition and headers of its message, plus the headers `message-id`,
/// `content-type` and, for a CloudEvent, `ce_…`. It counts as delivered when all in-sync replicas have it.
///
/// A message has [failed](Undelivered::failed) if the broker rejects its size or format, or if it names a partition
/// that does not exist. It is [postponed](Undelivered::postponed) while the producer's queue is full. Any other error
/// marks the destination as unavailable ([`Undelivered::down`]).
///
/// # Throughput
/// A broker rejects a whole batch because of one bad record. The batch's records are then sent individually, so that
/// an attempt is counted only for that record. If the topic's `max.message.bytes` is below 1 MB, set `batch.size`
/// below it, or every full batch takes this slow path.
///
/// Each ordering key has one record in flight, which waits `linger.ms` (5 ms) for its batch. Lower that setting if
/// one key needs more than about 100 messages a second.
pub struct KafkaDestination {
    topic: String,
    policy: DeliveryPolicy,
    errors: ProducerErrors,
    batched: ReplaceableProducer<ProducerErrors>,
    /// The producer that retries each record in a batch of its own, because a broker rejects a whole batch for one
    /// bad record. It is created on first use.
    unbatched: ReplaceableProducer<ProducerErrors>,
    /// The time into a delivery after which it is too late for an unbatched retry.
    unbatched_deadline: Duration,
}

/// Builds a [`KafkaDestination`]. Its `Debug` output hides passwords, keys and tokens.
#[derive(Clone)]
#[must_use]
pub struct KafkaDestinationBuilder {
    client: ClientConfig,
    topic: String,
    tls: Tls,
    password: Option<Password>,
    tokens: Option<TokenProvider>,
    policy: DeliveryPolicy,
    is_policy_set: bool,
}

impl KafkaDestinationBuilder {
    /// Sets the user name for PLAIN and SCRAM, overriding `sasl.username`.
    pub fn user(mut self, user: impl AsRef<str>) -> Self {
        self.client.set("sasl.username", trimmed(user.as_ref()));
        self
    }

    /// Sets the password, overriding `sasl.password`. Pass a string, or a [`Password`], which is fetched again when
    /// the broker refuses the login.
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

    /// Sets the delivery policy. Its `time_limit` must be at least 2 s, because the client checks its timeouts once a
    /// second.
    pub const fn policy(mut self, policy: DeliveryPolicy) -> Self {
        self.policy = policy;
        self.is_policy_set = true;
        self
    }

    /// Validates the settings and builds the destination. This succeeds even if the broker is unavailable.
    ///
    /// # Errors
    /// Fails if a setting is missing or out of range, would count a record as delivered before it is durable, or
    /// needs a feature of this crate that is not enabled.
    pub fn build(mut self) -> Result<KafkaDestination, KafkaBuildError> {
        // The default time limit must leave time to send a record after the user's linger time.
        if let Some((_, linger)) = linger(&self.client).filter(|_| !self.is_policy_set)
            && linger >= self.policy.time_limit.saturating_sub(TIMEOUT_DETECTION_DELAY)
        {
            self.policy.time_limit = self.policy.time_limit.saturating_add(linger).min(MAX_TIME_LIMIT);
        }
        let ProducerSettings { batched, unbatched, unbatched_deadline } = ProducerSettings::new(&self)?;
        let Self { topic, password, tokens, policy, .. } = self;
        let errors = ProducerErrors::new(&batched, tokens.clone());
        Ok(KafkaDestination {
            batched: ReplaceableProducer::new(batched, password.clone(), tokens.clone(), errors.clone())
                .started("a destination")?,
            unbatched: ReplaceableProducer::new(unbatched, password, tokens, errors.clone()),
            unbatched_deadline,
            topic,
            policy,
            errors,
        })
    }
}

impl fmt::Debug for KafkaDestinationBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("KafkaDestinationBuilder");
        debug.field("client", &redacted(&self.client));
        debug.field("topic", &self.topic).field("policy", &self.policy).finish_non_exhaustive()
    }
}

enum SendError {
    /// The broker rejected the size or format of this record, or of another record in its batch.
    RecordRejected(Code),
    Other(Undelivered),
}

impl KafkaDestination {
    /// Creates a destination for `topic` in the cluster that `client` names, with the default policy.
    ///
    /// # Errors
    /// See [`KafkaDestinationBuilder::build`].
    pub fn new(client: ClientConfig, topic: impl Into<String>) -> Result<Self, KafkaBuildError> {
        Self::builder(client, topic).build()
    }

    /// Returns a builder that starts from librdkafka's settings. Consumer settings in `client` are ignored.
    ///
    /// These settings are forced: `acks` is `all`, `enable.idempotence` is true, and `delivery.timeout.ms` stays below
    /// the policy's time limit.
    ///
    /// These defaults apply unless you set them: `partitioner` is `murmur2_random` (as in the Java client),
    /// `allow.auto.create.topics` is false, `topic.metadata.propagation.max.ms` is 0, and `message.max.bytes` is at its
    /// maximum, which leaves the size limit to the topic.
    ///
    /// `transactional.id`, `delivery.report.only.error` and `enable.gapless.guarantee` are rejected. New partitions
    /// are discovered after `topic.metadata.refresh.interval.ms`, which defaults to 30 s. A producer that fails
    /// permanently, or reports only timeouts for 35 s, is replaced.
    pub fn builder(client: ClientConfig, topic: impl Into<String>) -> KafkaDestinationBuilder {
        let tls = Tls::default();
        let policy = DeliveryPolicy::default();
        KafkaDestinationBuilder {
            client,
            topic: topic.into(),
            tls,
            password: None,
            tokens: None,
            policy,
            is_policy_set: false,
        }
    }

    async fn send(
        &self,
        producers: &ReplaceableProducer<ProducerErrors>,
        message: &Outgoing,
        deadline: Instant,
    ) -> Result<(), SendError> {
        let down = |reason: String| SendError::Other(Undelivered::down(reason));
        let (generation, producer) = match timeout_at(deadline, producers.get()).await {
            Ok(created) => created.map_err(down)?,
            Err(_) => return Err(down("the password or token did not arrive in time".to_owned())),
        };
        let sent = producer.send_result(self.record(message)).map_err(|(error, _)| code(&error));
        // A waiting delivery must not keep a replaced producer alive.
        drop(producer);
        let code = match sent {
            Ok(sent) => match timeout_at(deadline, sent).await {
                Ok(Ok(Ok(_))) => {
                    self.errors.clear();
                    producers.record_confirmation();
                    return Ok(());
                }
                Ok(Ok(Err((error, _)))) => code(&error),
                Ok(Err(_)) => Code::PurgeQueue,
                Err(_) => Code::OperationTimedOut,
            },
            Err(Code::MessageSizeTooLarge) => {
                return Err(SendError::Other(Undelivered::failed(errors::describe_client_limit(message))));
            }
            Err(code) => code,
        };
        if matches!(code, Code::MessageTimedOut | Code::OperationTimedOut) {
            self.errors.log_advice(&self.topic);
        }
        Err(self.classify(code, message, producers, generation))
    }

    fn classify(
        &self,
        code: Code,
        message: &Outgoing,
        producers: &ReplaceableProducer<ProducerErrors>,
        used: Generation,
    ) -> SendError {
        let topic = &self.topic;
        SendError::Other(match (code, message.partition()) {
            _ if errors::is_record_error(code) => return SendError::RecordRejected(code),
            (Code::UnknownPartition, Some(partition)) => {
                Undelivered::failed(format!("the topic {topic} has no partition {partition}"))
            }
            (Code::QueueFull, _) => Undelivered::postponed(
                "the producer's queue is full: raise queue.buffering.max.messages or queue.buffering.max.kbytes",
            ),
            // Keep the producer, which retries by itself, unless it stays silent or needs a new password.
            (Code::MessageTimedOut, _)
                if !(producers.record_timeout()
                    || (producers.has_password_provider() && self.errors.is_refused())) =>
            {
                Undelivered::down(producers.with_token_failure(self.errors.describe(code, topic)))
            }
            // Replace the producer. The new one rechecks the topic and its ACLs immediately, and the old one can't
            // send records late.
            _ => {
                let producer = producers.take(used);
                if let Some((code, reason)) = producer.as_ref().and_then(|old| old.client().fatal_error()) {
                    self.errors.fatal(code, &reason);
                }
                let reason = producers.with_token_failure(self.errors.describe(code, topic));
                if let Some(producer) = producer {
                    self.errors.set_closed_reason(reason.clone());
                    producers.close_in_background(producer, None);
                }
                Undelivered::down(reason)
            }
        })
    }

    fn record<'a>(&'a self, message: &'a Outgoing) -> FutureRecord<'a, [u8], [u8]> {
        let mut record = FutureRecord::to(&self.topic).headers(headers(message));
        record.key = message.key().map(AsRef::as_ref);
        record.payload = message.payload().map(AsRef::as_ref);
        record.partition = message.partition();
        record
    }
}

/// Returns Einmal's headers, followed by those of the sender's headers whose names differ from Einmal's. Consumers
/// disagree on which of two headers with the same name counts.
fn headers(message: &Outgoing) -> OwnedHeaders {
    let id = message.id().to_string();
    let event: Vec<_> =
        message.cloud_event().into_iter().map(|(name, value)| (format!("ce_{name}"), value)).collect();
    let einmal_headers = [(Outgoing::ID_HEADER, id.as_str())]
        .into_iter()
        .chain(message.content_type().map(|content_type| ("content-type", content_type)))
        .chain(event.iter().map(|(name, value)| (name.as_str(), value.as_str())));
    let sender_headers = message.headers().filter(|(sender_header, _)| {
        !einmal_headers.clone().any(|(name, _)| name.eq_ignore_ascii_case(sender_header))
    });
    let all = einmal_headers.clone().map(|(name, value)| (name, value.as_bytes()));
    all.chain(sender_headers.map(|(name, value)| (name, value.as_ref())))
        .fold(OwnedHeaders::new(), |all, (key, value)| all.insert(Header { key, value: Some(value) }))
}

#[async_trait]
impl Destination for KafkaDestination {
    fn messaging_system(&self) -> &'static str {
        "kafka"
    }

    fn __private_target(&self) -> Option<String> {
        Some(format!("kafka {}", self.topic))
    }

    fn policy(&self) -> DeliveryPolicy {
        self.policy
    }

    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        let began = Instant::now();
        let deadline = began + self.policy.time_limit.saturating_sub(MARGIN);
        let mut sent = self.send(&self.batched, message, deadline).await;
        if let Err(SendError::RecordRejected(code)) = sent {
            if began.elapsed() > self.unbatched_deadline {
                return Err(Undelivered::postponed(format!(
                    "the broker rejected the record's batch: {code}"
                )));
            }
            sent = self.send(&self.unbatched, message, deadline).await;
        }
        sent.map_err(|error| match error {
            SendError::RecordRejected(code) => {
                Undelivered::failed(errors::describe_rejection(code, &self.topic, message))
            }
            SendError::Other(undelivered) => undelivered,
        })
    }
}

impl fmt::Debug for KafkaDestination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("KafkaDestination");
        debug.field("topic", &self.topic).field("policy", &self.policy).finish_non_exhaustive()
    }
}

/// The settings of a destination's two producers.
struct ProducerSettings {
    batched: ClientConfig,
    unbatched: ClientConfig,
    unbatched_deadline: Duration,
}

impl ProducerSettings {
    fn new(builder: &KafkaDestinationBuilder) -> Result<Self, InvalidSetting> {
        let KafkaDestinationBuilder { client, topic, tls, password, tokens, policy, .. } = builder;
        policy.check()?;
        within("time_limit", &policy.time_limit, Duration::from_secs(2)..=MAX_TIME_LIMIT)?;
        if !is_valid_topic_name(topic) {
            return Err(InvalidSetting::new(
                "topic",
                format!("must be a name {TOPIC_NAME_RULE}, not {topic:?}"),
            ));
        }
        let mut client = client.clone();
        tidy(&mut client)?;
        credentials::set(&mut client, tls, password.as_ref(), tokens.is_some())?;
        check::brokers(&client)?;
        reject_incompatible(&client)?;

        let mut batched = idempotent_producer_config(&client, tokens.is_some())?;
        for (field, default) in [
            ("partitioner", "murmur2_random"),
            ("allow.auto.create.topics", "false"),
            // Otherwise the client waits for a missing topic beyond the time limit, and never reports it as missing.
            ("topic.metadata.propagation.max.ms", "0"),
        ] {
            batched.set(field, client.get(field).unwrap_or(default));
        }
        check::set_metadata_refresh_default(&mut batched);
        let timeout = delivery_timeout(&client, policy.time_limit)?;
        if let Some((field, _)) = linger(&client).filter(|(_, linger)| *linger >= timeout) {
            let problem = format!(
                "must be below {timeout:?}, the delivery timeout of a record: lower it, or raise the policy's time_limit"
            );
            return Err(InvalidSetting::new(field, problem));
        }
        batched.set("delivery.timeout.ms", timeout.as_millis().to_string());
        check::accepted_by_client(&batched, RDKafkaType::RD_KAFKA_PRODUCER)?;

        let mut unbatched = batched.clone();
        for field in LINGER_SETTINGS.into_iter().chain(["message.send.max.retries"]) {
            unbatched.remove(field);
        }
        unbatched.set("batch.num.messages", "1").set("linger.ms", "0");
        // An idempotent producer would restart its sequence numbers at each rejection. Disable retries instead.
        unbatched.set("enable.idempotence", "false").set("retries", "0");
        unbatched.set("delivery.timeout.ms", (timeout / 2).as_millis().to_string());
        Ok(Self { batched, unbatched, unbatched_deadline: timeout / 2 })
    }
}

fn reject_incompatible(client: &ClientConfig) -> Result<(), InvalidSetting> {
    if client.get("transactional.id").is_some() {
        return Err(InvalidSetting::new(
            "transactional.id",
            "must be left out: a relay does not use transactions",
        ));
    }
    for (field, problem) in [
        ("delivery.report.only.error", "must be false or left out: the relay waits for each delivery report"),
        (
            "enable.gapless.guarantee",
            "must be false or left out: one rejected record would be fatal for the producer",
        ),
    ] {
        if !is_unset_or(client, field, &["false", "f", "0"]) {
            return Err(InvalidSetting::new(field, problem));
        }
    }
    Ok(())
}

/// Returns the delivery timeout. A longer configured timeout is shortened instead of rejected, because it may be
/// meant for the dead letters of a consumer that shares these settings.
fn delivery_timeout(client: &ClientConfig, time_limit: Duration) -> Result<Duration, InvalidSetting> {
    let mut timeout = time_limit.saturating_sub(TIMEOUT_DETECTION_DELAY).max(time_limit / 2);
    for field in DELIVERY_TIMEOUT_SETTINGS {
        let set = millis(client, field, 0)?;
        if !set.is_zero() {
            within(field, &set, Duration::from_secs(1)..=Duration::MAX)?;
            timeout = timeout.min(set);
        }
    }
    Ok(timeout)
}
