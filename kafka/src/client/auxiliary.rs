//! Clients that join no group: their callbacks, and a consumer for metadata and direct reads.

use std::error::Error;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::__private::log_repeated;
use rdkafka::client::OAuthToken;
use rdkafka::config::RDKafkaLogLevel as Level;
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
use rdkafka::error::{KafkaError as ClientError, RDKafkaErrorCode as Code};
use rdkafka::{ClientConfig, ClientContext, Statistics};
use tokio_util::sync::CancellationToken;

use crate::client::context::{LogContext, code};
use crate::client::health::topics::is_pattern;
use crate::client::health::{certificate_advice, is_refusal};
use crate::client::state::now;
use crate::config::KafkaConfig;
use crate::error::{KafkaError, KafkaErrorKind};
use crate::token::{self, TokenProvider};

/// The timeout of a blocking request that only warns or measures. It can't be interrupted, so a shutdown waits for
/// it, and it must end within the five seconds that the threads of a dropped consumer get.
pub(crate) const ADVISORY_TIMEOUT: Duration = Duration::from_secs(4);
/// How often a wait for a connection checks whether the consumer has stopped.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) type AuxiliaryConsumer = BaseConsumer<AuxiliaryContext>;

/// Supplies tokens, and remembers the client's last error, because a call that times out does not report the cause.
#[derive(Clone)]
pub(crate) struct AuxiliaryContext {
    tokens: Option<TokenProvider>,
    last_error: Arc<Mutex<Option<(Code, String)>>>,
    is_group_denied: Arc<AtomicBool>,
    advertised: Arc<Mutex<Vec<String>>>,
}

impl AuxiliaryContext {
    pub(crate) fn new(tokens: Option<TokenProvider>) -> Self {
        Self {
            tokens,
            last_error: Arc::default(),
            is_group_denied: Arc::default(),
            advertised: Arc::default(),
        }
    }

    /// Returns the addresses that the cluster has advertised to a [`consumer_with_statistics`].
    pub(crate) fn advertised(&self) -> Vec<String> {
        self.advertised.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns whether the broker has refused the client's lookup of its group.
    pub(crate) fn is_group_denied(&self) -> bool {
        self.is_group_denied.load(Ordering::Relaxed)
    }

    fn last_error(&self) -> MutexGuard<'_, Option<(Code, String)>> {
        self.last_error.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ClientContext for AuxiliaryContext {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn log(&self, level: Level, facility: &str, line: &str) {
        LogContext.log(level, facility, line);
    }

    fn stats(&self, statistics: Statistics) {
        let learned = statistics.brokers.into_values().filter(|broker| broker.source == "learned");
        let addresses: Vec<_> = learned.map(|broker| broker.nodename).collect();
        // The client forgets its brokers whenever it returns to the bootstrap servers.
        if !addresses.is_empty() {
            *self.advertised.lock().unwrap_or_else(PoisonError::into_inner) = addresses;
        }
    }

    fn error(&self, error: ClientError, reason: &str) {
        let code = code(&error);
        if is_refusal(code, reason) {
            self.tokens.iter().for_each(TokenProvider::refused);
        }
        // The consumer may report nothing, because its open connections outlive their certificates.
        if let Some(advice) = certificate_advice(code, reason) {
            log_repeated!(warn, reason; reason, "the TLS handshake of an auxiliary Kafka client failed{advice}");
        }
        self.is_group_denied.fetch_or(code == Code::GroupAuthorizationFailed, Ordering::Relaxed);
        if !matches!(code, Code::AllBrokersDown | Code::PartitionEOF) {
            *self.last_error() = Some((code, reason.to_owned()));
        }
        LogContext.error(error, reason);
    }

    fn generate_oauth_token(&self, _: Option<&str>) -> Result<OAuthToken, Box<dyn Error>> {
        token::callback(self.tokens.as_ref())
    }
}

impl ConsumerContext for AuxiliaryContext {}

/// Creates a consumer that never creates a topic.
pub(crate) fn consumer(
    mut client: ClientConfig,
    tokens: Option<TokenProvider>,
) -> Result<AuxiliaryConsumer, KafkaError> {
    client.set("statistics.interval.ms", "0");
    create(client, tokens)
}

/// Creates a [`consumer`] that records the advertised addresses. Statistics queue up, so it must be short-lived.
pub(crate) fn consumer_with_statistics(
    mut client: ClientConfig,
    tokens: Option<TokenProvider>,
) -> Result<AuxiliaryConsumer, KafkaError> {
    client.set("statistics.interval.ms", "300");
    create(client, tokens)
}

fn create(mut client: ClientConfig, tokens: Option<TokenProvider>) -> Result<AuxiliaryConsumer, KafkaError> {
    client.set("allow.auto.create.topics", "false");
    let consumer = client.create_with_context(AuxiliaryContext::new(tokens)).map_err(|error| {
        KafkaError::from_client(KafkaErrorKind::Setup, "the Kafka client could not be created", error)
    })?;
    // The client does not connect before it has a token.
    serve_callbacks(&consumer);
    Ok(consumer)
}

/// Creates a consumer, and waits until it has a connection or `stopped` is cancelled. A request can't be interrupted,
/// so without a broker it would delay the shutdown for its whole timeout.
pub(crate) fn connect(
    config: &KafkaConfig,
    timeout: Duration,
    stopped: &CancellationToken,
) -> Option<AuxiliaryConsumer> {
    let consumer = consumer(config.probe_settings(), config.tokens.clone()).ok()?;
    let topic = config.topics.iter().map(String::as_str).find(|topic| !is_pattern(topic));
    let deadline = now() + timeout;
    while !stopped.is_cancelled() && now() < deadline {
        match consumer.fetch_metadata(topic, STOP_CHECK_INTERVAL) {
            Err(error) if code(&error) == Code::BrokerTransportFailure => serve_callbacks(&consumer),
            // Even a timeout means that the request was sent.
            _ => return Some(consumer),
        }
    }
    None
}

/// Serves the waiting log lines, errors and requests for a token. It discards any fetched messages.
pub(crate) fn serve_callbacks(consumer: &AuxiliaryConsumer) {
    // Each poll serves at most one callback.
    for _ in 0..100 {
        let _ = consumer.poll(Duration::ZERO);
    }
}

/// Returns the code and text of the last error since the previous call.
pub(crate) fn take_last_error(consumer: &AuxiliaryConsumer) -> Option<(Code, String)> {
    serve_callbacks(consumer);
    consumer.context().last_error().take()
}

/// Checks that `topic` exists, or returns the error that the broker or the client reports.
pub(crate) fn look_up_topic(
    consumer: &AuxiliaryConsumer,
    topic: &str,
    timeout: Duration,
) -> Result<(), Code> {
    serve_callbacks(consumer);
    let metadata = consumer.fetch_metadata(Some(topic), timeout).map_err(|error| code(&error))?;
    let topic = metadata.topics().first().ok_or(Code::UnknownTopicOrPartition)?;
    topic.error().map_or(Ok(()), |error| Err(error.into()))
}
