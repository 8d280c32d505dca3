//! The idempotent producer (`acks=all`) that publishes dead letters and relayed messages.

use std::panic::AssertUnwindSafe;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::{InvalidSetting, Password};
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::producer::{FutureProducer, Producer};
use rdkafka::{ClientConfig, ClientContext};
use tokio::time::Instant;

use crate::client::threads::Threads;
use crate::config::check::without_group;
use crate::config::credentials::PASSWORD_SETTING;
use crate::config::features::features;
use crate::error::{KafkaError, KafkaErrorKind};
use crate::token::TokenProvider;

/// The highest value that librdkafka allows for `message.max.bytes`.
pub(crate) const MAX_MESSAGE_BYTES: &str = "1000000000";
/// The two names of librdkafka's delivery timeout.
pub(crate) const DELIVERY_TIMEOUT_SETTINGS: [&str; 2] = ["message.timeout.ms", "delivery.timeout.ms"];
/// The two names of the time for which a record waits for its batch.
pub(crate) const LINGER_SETTINGS: [&str; 2] = ["linger.ms", "queue.buffering.max.ms"];

/// How long a producer may report only timeouts before it is replaced. It is long enough for a slow connection.
const MAX_SILENCE: Duration = Duration::from_secs(35);

/// Returns the name and the value of the user's linger time.
pub(crate) fn linger(client: &ClientConfig) -> Option<(&'static str, Duration)> {
    let read = |field| Duration::try_from_secs_f64(client.get(field)?.parse::<f64>().ok()? / 1e3).ok();
    LINGER_SETTINGS.into_iter().filter_map(|field| Some((field, read(field)?))).max_by_key(|(_, time)| *time)
}

/// Returns the settings of an idempotent producer for the cluster of `client`. Only the topic limits the record size,
/// unless the user has set a limit.
pub(crate) fn idempotent_producer_config(
    client: &ClientConfig,
    has_tokens: bool,
) -> Result<ClientConfig, InvalidSetting> {
    features(client, has_tokens)?;
    if !is_unset_or(client, "enable.idempotence", &["true", "t", "1"]) {
        return Err(InvalidSetting::new("enable.idempotence", "must be true or left out"));
    }
    for field in ["acks", "request.required.acks"] {
        if !is_unset_or(client, field, &["all", "-1"]) {
            return Err(InvalidSetting::new(field, "must be all or left out"));
        }
    }
    let mut config = without_group(client);
    config.remove("message.timeout.ms").remove("request.required.acks");
    config.set("enable.idempotence", "true").set("acks", "all");
    config.set("message.max.bytes", client.get("message.max.bytes").unwrap_or(MAX_MESSAGE_BYTES));
    Ok(config)
}

/// Returns the user's `message.max.bytes`, which the client applies to a record before it is compressed.
pub(crate) fn size_limit(client: &ClientConfig) -> Option<u64> {
    client.get("message.max.bytes")?.trim().parse().ok()
}

/// The advice for an error that satisfies [`is_compression_refused`].
pub(crate) const COMPRESSION_HINT: &str =
    "The broker may not accept this compression, as on Event Hubs Standard: set compression.type=none";

/// Returns whether `code` is how a broker rejects the codec of a batch.
pub(crate) const fn is_compression_refused(code: Code) -> bool {
    matches!(code, Code::UnsupportedForMessageFormat | Code::UnsupportedCompressionType)
}

/// Returns whether `field` is unset or has one of the `allowed` values.
pub(crate) fn is_unset_or(client: &ClientConfig, field: &str, allowed: &[&str]) -> bool {
    client.get(field).is_none_or(|value| allowed.contains(&value.to_ascii_lowercase().as_str()))
}

/// Returns the topic setting that a record exceeds, if `code` is a size error.
pub(crate) const fn size_setting(code: Code) -> Option<&'static str> {
    match code {
        Code::MessageSizeTooLarge => Some("max.message.bytes"),
        Code::MessageBatchTooLarge => Some("segment.bytes"),
        _ => None,
    }
}

/// Returns the likely cause if `code` is how a compacted topic rejects a record without a key. Brokers before Kafka
/// 2.4 respond with `InvalidMessage`.
pub(crate) fn compaction_hint(code: Code, has_key: bool) -> Option<&'static str> {
    (!has_key && matches!(code, Code::InvalidRecord | Code::InvalidMessage)).then_some(
        "The topic is probably compacted (cleanup.policy=compact), so it refuses records without a key",
    )
}

/// Identifies one of the successive producers of a [`ReplaceableProducer`].
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Generation(u64);

/// A producer that is recreated on demand. An idempotent producer can fail permanently, and a running producer can't
/// be given a new password. It can also forget all addresses after a metadata response that lists no broker, and shows
/// that only by its timeouts.
pub(crate) struct ReplaceableProducer<C: ClientContext + 'static> {
    config: ClientConfig,
    password: Option<Password>,
    tokens: Option<TokenProvider>,
    context: C,
    slot: Mutex<(Generation, Option<FutureProducer<C>>)>,
    /// Locked while a producer is being created. Holds the time and reason of the last failure.
    creation: AssertUnwindSafe<tokio::sync::Mutex<Option<(Instant, String)>>>,
    /// The first timeout since the producer's creation or its last confirmed record.
    silent_since: Mutex<Option<Instant>>,
    /// The threads that close replaced producers.
    threads: Threads,
}

impl<C: ClientContext + 'static> Drop for ReplaceableProducer<C> {
    fn drop(&mut self) {
        self.threads.join_before_exit();
    }
}

impl<C: ClientContext + Clone + 'static> ReplaceableProducer<C> {
    pub(crate) fn new(
        config: ClientConfig,
        password: Option<Password>,
        tokens: Option<TokenProvider>,
        context: C,
    ) -> Self {
        Self {
            config,
            password,
            tokens,
            context,
            slot: Mutex::default(),
            creation: AssertUnwindSafe::default(),
            silent_since: Mutex::default(),
            threads: Threads::default(),
        }
    }

    /// Creates the first producer now, unless its password or token must be fetched first.
    /// `purpose` appears in the error.
    pub(crate) fn started(self, purpose: &str) -> Result<Self, KafkaError> {
        if self.password.is_none() && self.tokens.is_none() {
            let action = format!("the producer for {purpose} could not be created");
            let created = self.config.create_with_context(self.context.clone());
            self.slot().1 = Some(
                created.map_err(|error| KafkaError::from_client(KafkaErrorKind::Setup, &action, error))?,
            );
        }
        Ok(self)
    }

    pub(crate) const fn has_password_provider(&self) -> bool {
        self.password.is_some()
    }

    /// Returns `reason`, followed by the token provider's failure if there is one.
    pub(crate) fn with_token_failure(&self, reason: String) -> String {
        match self.tokens.as_ref().and_then(TokenProvider::failure) {
            Some(failure) => format!("{reason}; {failure}"),
            None => reason,
        }
    }

    fn slot(&self) -> MutexGuard<'_, (Generation, Option<FutureProducer<C>>)> {
        self.slot.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn silent_since(&self) -> MutexGuard<'_, Option<Instant>> {
        self.silent_since.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn record_confirmation(&self) {
        *self.silent_since() = None;
    }

    /// Records a delivery timeout, and returns whether the producer should be replaced.
    pub(crate) fn record_timeout(&self) -> bool {
        self.silent_since().get_or_insert_with(Instant::now).elapsed() >= MAX_SILENCE
    }

    fn current(&self) -> Option<(Generation, FutureProducer<C>)> {
        let (generation, producer) = &*self.slot();
        Some((*generation, producer.clone()?))
    }

    /// Returns the current producer, creating one if there is none.
    pub(crate) async fn get(&self) -> Result<(Generation, FutureProducer<C>), String> {
        if let Some(current) = self.current() {
            return Ok(current);
        }
        let requested_at = Instant::now();
        let mut failure = self.creation.lock().await;
        if let Some(current) = self.current() {
            return Ok(current);
        }
        // Callers that waited for a failed attempt share its error, instead of each fetching the password again.
        if let Some((_, reason)) = failure.as_ref().filter(|(at, _)| *at > requested_at) {
            return Err(reason.clone());
        }
        let producer =
            self.create().await.inspect_err(|reason| *failure = Some((Instant::now(), reason.clone())))?;
        *self.silent_since() = None;
        let mut slot = self.slot();
        *slot = (Generation(slot.0.0 + 1), Some(producer.clone()));
        Ok((slot.0, producer))
    }

    async fn create(&self) -> Result<FutureProducer<C>, String> {
        let mut config = self.config.clone();
        if let Some(password) = &self.password {
            config.set(PASSWORD_SETTING, crate::client::rotation::fetch_password(password).await?);
        }
        if let Some(tokens) = &self.tokens {
            tokens.ready().await?;
        }
        config.create_with_context(self.context.clone()).map_err(|error| {
            KafkaError::from_client(KafkaErrorKind::Setup, "a producer could not be created", error)
                .to_string()
        })
    }

    /// Removes the producer if it is still of generation `used`. The next [`get`](Self::get) creates a new one.
    pub(crate) fn take(&self, used: Generation) -> Option<FutureProducer<C>> {
        let (generation, producer) = &mut *self.slot();
        producer.take_if(|_| *generation == used)
    }

    /// Drops a producer on another thread, because that joins librdkafka's threads. Records that are still unsent
    /// after `flush` are discarded.
    pub(crate) fn close_in_background(&self, producer: FutureProducer<C>, flush: Option<Duration>) {
        let _ = self.threads.spawn("einmal-kafka-end", move || {
            if let Some(timeout) = flush {
                let _ = producer.flush(timeout);
            }
        });
    }

    pub(crate) fn take_any(&self) -> Option<FutureProducer<C>> {
        self.slot().1.take()
    }
}
