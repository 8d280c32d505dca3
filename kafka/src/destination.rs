//! A topic as the destination of a relay.

mod errors;
mod settings;

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use einmal::connect::trimmed;
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Undelivered};
use einmal::{Password, Tls};
use rdkafka::ClientConfig;
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{FutureProducer, FutureRecord, Producer};
use tokio::time::{Instant, timeout_at};

use self::errors::ProducerErrors;
use self::settings::Settings;
use crate::client::context::code;
use crate::client::producer::{Generation, ReplaceableProducer};
use crate::config::redact::redacted;
use crate::worker::KafkaBuildError;

/// So long before the relay's time limit a delivery ends by itself, and can still say why.
const MARGIN: Duration = Duration::from_millis(100);

/// Publishes what a [`Relay`](einmal::relay::Relay) delivers to one topic.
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
/// A record has its message's [key](Outgoing::key), partition and headers, and the headers `message-id`, `content-type`
/// and, of a CloudEvent, `ce_…`. It is delivered when all replicas in sync have it.
///
/// What the broker refuses for its size or its form, and what names a partition that is not there, has
/// [failed](Undelivered::failed). At all else the destination is [down](Undelivered::down).
pub struct KafkaDestination {
    topic: String,
    policy: DeliveryPolicy,
    errors: ProducerErrors,
    batched: ReplaceableProducer<ProducerErrors>,
    /// A broker refuses a whole batch for one record. This one sends each alone, and is made when that first happens.
    unbatched: ReplaceableProducer<ProducerErrors>,
    /// How far into a delivery there is still time for that.
    unbatched_deadline: Duration,
}

/// Builds a [`KafkaDestination`]. `Debug` shows no passwords, keys and tokens.
#[derive(Clone)]
#[must_use]
pub struct KafkaDestinationBuilder {
    client: ClientConfig,
    topic: String,
    tls: Tls,
    password: Option<Password>,
    policy: DeliveryPolicy,
}

impl KafkaDestinationBuilder {
    /// The user of PLAIN and SCRAM, in place of `sasl.username`.
    pub fn user(mut self, user: impl AsRef<str>) -> Self {
        self.client.set("sasl.username", trimmed(user.as_ref()));
        self
    }

    /// Its password, in place of `sasl.password`: a text, or a [`Password`] that is asked again when it is refused.
    pub fn password(mut self, password: impl Into<Password>) -> Self {
        self.password = Some(password.into());
        self
    }

    /// What a broker is trusted by, and what the client shows, in place of the settings `ssl.…`.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = tls;
        self
    }

    /// Times and limits. Its `time_limit` is at least 2 s: the client looks at its own time-outs once a second.
    pub const fn policy(mut self, policy: DeliveryPolicy) -> Self {
        self.policy = policy;
        self
    }

    /// Checks the settings. A broker that is away is no error here.
    ///
    /// # Errors
    /// When a setting is missing or out of bounds, would let a record count as delivered that is not safe, or needs a
    /// feature of this crate that is not turned on.
    pub fn build(self) -> Result<KafkaDestination, KafkaBuildError> {
        let Settings { batched, unbatched, unbatched_deadline } = Settings::new(&self)?;
        let (Self { topic, password, policy, .. }, errors) = (self, ProducerErrors::new(&batched));
        Ok(KafkaDestination {
            batched: ReplaceableProducer::new(batched, password.clone(), errors.clone()).started("a destination")?,
            unbatched: ReplaceableProducer::new(unbatched, password, errors.clone()),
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
    /// For its size or its form, or for those of another record in its batch.
    RecordRejected(Code),
    Other(Undelivered),
}

impl KafkaDestination {
    /// To `topic` of the cluster that `client` names, with the default policy.
    ///
    /// # Errors
    /// As for [`KafkaDestinationBuilder::build`].
    pub fn new(client: ClientConfig, topic: impl Into<String>) -> Result<Self, KafkaBuildError> {
        Self::builder(client, topic).build()
    }

    /// Begins with the settings of librdkafka. Those of a consumer among them are left out.
    ///
    /// Forced: `acks` is `all`, `enable.idempotence` is true, `delivery.timeout.ms` stays below the policy's time limit, and
    /// `message.max.bytes` is at the client's most, so that the topic alone says what is too large.
    ///
    /// Where nothing is set: `partitioner` is `murmur2_random`, which chooses as Java's client does,
    /// `allow.auto.create.topics` is false, and `topic.metadata.propagation.max.ms` is 0.
    pub fn builder(client: ClientConfig, topic: impl Into<String>) -> KafkaDestinationBuilder {
        let (tls, policy) = (Tls::default(), DeliveryPolicy::default());
        KafkaDestinationBuilder { client, topic: topic.into(), tls, password: None, policy }
    }

    async fn send(&self, producers: &ReplaceableProducer<ProducerErrors>, message: &Outgoing, until: Instant) -> Result<(), SendError> {
        let down = |reason: String| SendError::Other(Undelivered::down(reason));
        let (generation, producer) = match timeout_at(until, producers.get()).await {
            Ok(created) => created.map_err(down)?,
            Err(_) => return Err(down("the function of the password has not answered in time".to_owned())),
        };
        let sent = producer.send_result(self.record(message)).map_err(|(error, _)| code(&error));
        // Who waits must not keep a producer alive that is to end.
        drop(producer);
        let code = match sent {
            Ok(sent) => match timeout_at(until, sent).await {
                Ok(Ok(Ok(_))) => {
                    self.errors.clear();
                    return Ok(());
                }
                Ok(Ok(Err((error, _)))) => code(&error),
                Ok(Err(_)) => Code::PurgeQueue,
                Err(_) => Code::OperationTimedOut,
            },
            Err(code) => code,
        };
        Err(self.classify(code, message, producers, generation))
    }

    fn classify(&self, code: Code, message: &Outgoing, producers: &ReplaceableProducer<ProducerErrors>, used: Generation) -> SendError {
        let topic = &self.topic;
        SendError::Other(match (code, message.partition()) {
            _ if errors::is_record_error(code) => return SendError::RecordRejected(code),
            (Code::UnknownPartition, Some(partition)) => {
                Undelivered::failed(format!("the topic {topic} has no partition {partition}"))
            }
            (Code::QueueFull, _) => Undelivered::postponed(
                "the producer's queue is full: raise queue.buffering.max.messages or queue.buffering.max.kbytes",
            ),
            // The client goes on trying by itself, but not with another password.
            (Code::MessageTimedOut, _) if !(producers.has_password_provider() && self.errors.is_refused()) => {
                Undelivered::down(self.errors.describe(code, topic))
            }
            // A new one asks for the topic and its rights at once, and the old one sends nothing late.
            _ => {
                let producer = producers.take(used);
                if let Some((code, reason)) = producer.as_ref().and_then(|old| old.client().fatal_error()) {
                    self.errors.fatal(code, &reason);
                }
                let reason = self.errors.describe(code, topic);
                if let Some(producer) = producer {
                    self.errors.set_closed_reason(reason.clone());
                    close_in_background(producer);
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

/// Einmal's, then the sender's own that have another name: of two, readers differ in which one counts.
fn headers(message: &Outgoing) -> OwnedHeaders {
    let id = message.id().to_string();
    let event: Vec<_> =
        message.cloud_event().into_iter().map(|(name, value)| (format!("ce_{name}"), value)).collect();
    let ours = [(Outgoing::ID_HEADER, id.as_str())]
        .into_iter()
        .chain(message.content_type().map(|content_type| ("content-type", content_type)))
        .chain(event.iter().map(|(name, value)| (name.as_str(), value.as_str())));
    let own =
        message.headers().filter(|(own, _)| !ours.clone().any(|(name, _)| name.eq_ignore_ascii_case(own)));
    let all = ours.clone().map(|(name, value)| (name, value.as_bytes()));
    all.chain(own.map(|(name, value)| (name, value.as_ref())))
        .fold(OwnedHeaders::new(), |all, (key, value)| all.insert(Header { key, value: Some(value) }))
}

/// Throws away what it has not sent. On another thread, for that waits for the client's own.
fn close_in_background(producer: FutureProducer<ProducerErrors>) {
    let _ = std::thread::Builder::new().name("einmal-kafka-end".to_owned()).spawn(move || drop(producer));
}

#[async_trait]
impl Destination for KafkaDestination {
    fn policy(&self) -> DeliveryPolicy {
        self.policy
    }

    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        let began = Instant::now();
        let until = began + self.policy.time_limit.saturating_sub(MARGIN);
        let mut sent = self.send(&self.batched, message, until).await;
        if let Err(SendError::RecordRejected(code)) = sent {
            if began.elapsed() > self.unbatched_deadline {
                return Err(Undelivered::postponed(format!("its batch was refused: {code}")));
            }
            sent = self.send(&self.unbatched, message, until).await;
        }
        sent.map_err(|error| match error {
            SendError::RecordRejected(code) => Undelivered::failed(errors::describe_rejection(code, &self.topic, message)),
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
