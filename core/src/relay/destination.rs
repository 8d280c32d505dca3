//! The [`Destination`] trait that a relay delivers to, with its policy, error and message types.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use crate::error::{InvalidSetting, within};
use crate::outbox::Content;
use crate::policy::Backoff;
use crate::store::queue::{EntryId, Listed, QueueName};

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// The target of a relay's deliveries, such as a topic, an exchange or a webhook. It confirms each message.
///
/// Pass `message.id()` to the receiver, and return `Ok` only when the receiver has durably accepted the message.
/// Otherwise, return an `Undelivered` error, whose constructor tells the relay to pause, retry or dead-letter.
///
/// The relay cancels a delivery that exceeds `time_limit`. Your client must not send the message after that, because
/// another relay may have taken over.
#[async_trait]
pub trait Destination: Send + Sync + 'static {
    /// Returns the delivery policy. It is called when the relay is built.
    fn policy(&self) -> DeliveryPolicy {
        DeliveryPolicy::default()
    }

    /// Returns the maximum number of concurrent deliveries to one [address](Outgoing::address), if the addresses are
    /// independent receivers, such as customers' endpoints. It is called once, when the relay is built. A destination
    /// that wraps another should forward it.
    ///
    /// The relay then starts each address with one delivery, and raises its concurrency while it confirms messages.
    /// [`Undelivered::postponed`] lowers the concurrency, and [`Undelivered::retry_after`] pauses the address. A
    /// message that waits for its address occupies no delivery slot.
    ///
    /// ```
    /// # use einmal::relay::{Destination, Outgoing, Undelivered};
    /// struct Tenants;
    ///
    /// #[async_trait::async_trait]
    /// impl Destination for Tenants {
    ///     fn max_per_address(&self) -> Option<usize> {
    ///         Some(16)
    ///     }
    ///     # async fn deliver(&self, _: &Outgoing) -> Result<(), Undelivered> { Ok(()) }
    /// }
    /// ```
    fn max_per_address(&self) -> Option<usize> {
        None
    }

    /// Returns the value of OpenTelemetry's `messaging.system` for the spans of deliveries, such as `kafka`. The
    /// default is `einmal`.
    fn messaging_system(&self) -> &'static str {
        "einmal"
    }

    /// Returns the topic, queue, subject or URL, without the broker's address and without credentials.
    #[doc(hidden)]
    fn __private_target(&self) -> Option<String> {
        None
    }

    /// Delivers one message together with its [ID](Outgoing::id). `Ok` means that the receiver has durably accepted
    /// it.
    ///
    /// Many calls run concurrently on one task, but never two with the same ordering key. The future is dropped when
    /// the policy's [time limit](DeliveryPolicy::time_limit) expires, and the implementation must not send anything
    /// after that.
    ///
    /// # Errors
    /// See [`Undelivered`]. A panic counts as a failed attempt.
    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered>;
}

#[async_trait]
impl<D: Destination + ?Sized> Destination for Arc<D> {
    fn policy(&self) -> DeliveryPolicy {
        (**self).policy()
    }

    fn max_per_address(&self) -> Option<usize> {
        (**self).max_per_address()
    }

    fn messaging_system(&self) -> &'static str {
        (**self).messaging_system()
    }

    fn __private_target(&self) -> Option<String> {
        (**self).__private_target()
    }

    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        (**self).deliver(message).await
    }
}

/// The timeouts and limits for one destination.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use einmal::relay::DeliveryPolicy;
///
/// // A slow API that accepts four concurrent requests.
/// let policy = DeliveryPolicy { at_once: 4, time_limit: Duration::from_secs(30), ..Default::default() };
/// policy.check()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct DeliveryPolicy {
    /// The timeout of one delivery, after which the destination counts as unavailable. The relay's lease on the queue
    /// is three times as long, which is how long messages wait after a relay has crashed. 100 ms to 10 min, default
    /// 10 s.
    #[doc(alias = "timeout")]
    pub time_limit: Duration,
    /// The maximum number of concurrent deliveries. 1 to 10,000, default 1,024.
    #[doc(alias = "concurrency")]
    pub at_once: usize,
    /// The number of failed attempts at which a message is dead-lettered. At least 1, default 5.
    pub max_attempts: u32,
    /// The deadline: the age at which a message is dead-lettered, regardless of its attempts. It is at least 1 s.
    ///
    /// With the default, `None`, retries that keep failing end after 7 days, or after 3 days for a webhook. An older
    /// message is still tried, and it waits for an unavailable destination without a limit, unless the destination has
    /// independent addresses.
    pub max_age: Option<Duration>,
    /// The age at which retries end if there is no deadline.
    #[doc(hidden)]
    pub __private_default_max_age: Duration,
    /// How long a failed message waits before it is retried. Later messages with its ordering key wait too. At most
    /// one day.
    pub backoff: Backoff,
    /// The relay is not ready while a waiting message is older than this, unless a dead letter holds its key. The
    /// default is 15 min.
    pub stalled_after: Option<Duration>,
    /// Whether the later messages of an ordering key wait until its dead letter has been redriven and delivered, or
    /// archived. Their age starts again when the key is released. The default is `true`.
    ///
    /// A message holds nothing if it has passed its deadline, or if an operator has cancelled it. The setting has no
    /// effect on a destination with [independent addresses](Destination::max_per_address), or in a process whose
    /// MQTT consumer has `max_dead_letters`.
    pub dead_letter_holds_key: bool,
}

impl Default for DeliveryPolicy {
    fn default() -> Self {
        Self {
            time_limit: 10 * SECOND,
            at_once: 1024,
            max_attempts: 5,
            max_age: None,
            __private_default_max_age: 7 * DAY,
            backoff: Backoff::default(),
            stalled_after: Some(900 * SECOND),
            dead_letter_holds_key: true,
        }
    }
}

impl DeliveryPolicy {
    /// Validates the policy.
    ///
    /// # Errors
    /// Returns an error for the first setting that is out of range.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        within("time_limit", &self.time_limit, SECOND / 10..=600 * SECOND)?;
        within("at_once", &self.at_once, 1..=10_000)?;
        within("max_attempts", &self.max_attempts, 1..=u32::MAX)?;
        within("max_age", &self.max_age.unwrap_or(SECOND), SECOND..=Duration::MAX)?;
        within("backoff.max", &self.backoff.max, Duration::from_millis(1)..=DAY)?;
        within("backoff.initial", &self.backoff.initial, Duration::from_millis(1)..=self.backoff.max)?;
        within("backoff.factor", &self.backoff.factor, 1.0..=100.0)
    }

    /// Returns the duration of a shard lease.
    pub(super) fn lease(&self) -> Duration {
        3 * self.time_limit
    }
}

/// A delivery error. Its constructor determines whether the relay pauses, retries or dead-letters the message.
///
/// The error's text appears in logs and dead letters, so keep payloads and secrets out of it. An `anyhow` error is
/// recorded with its causes. Pass any other error as [`ErrorChain::new(&error)`](crate::error::ErrorChain).
///
/// # Examples
///
/// ```
/// use einmal::relay::Undelivered;
///
/// fn check_response(status: u16) -> Result<(), Undelivered> {
///     match status {
///         200..=299 => Ok(()),
///         413 => Err(Undelivered::rejected("the message is too large")),
///         503 => Err(Undelivered::down("the service is unavailable")),
///         _ => Err(Undelivered::failed(format!("unexpected status {status}"))),
///     }
/// }
/// ```
#[doc(alias = "DeliveryError")]
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Undelivered {
    pub(super) error_class: ErrorClass,
    pub(super) message: String,
    pub(super) retry_after: Option<Duration>,
}

/// The error class of a failed delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorClass {
    /// See [`Undelivered::down`].
    Down,
    /// See [`Undelivered::postponed`].
    Postponed,
    /// See [`Undelivered::failed`].
    Failed,
    /// See [`Undelivered::rejected`].
    Rejected,
}

impl Undelivered {
    fn new(error_class: ErrorClass, message: impl fmt::Display) -> Self {
        let message =
            crate::error::ErrorChain::from_display(&message).shortened().replace(char::is_control, " ");
        Self { error_class, message, retry_after: None }
    }

    /// The whole destination is unavailable. The relay pauses it, and no attempt is counted.
    pub fn down(message: impl fmt::Display) -> Self {
        Self::new(ErrorClass::Down, message)
    }

    /// Part of the destination, such as one endpoint, is unavailable. The message is retried later and blocks its
    /// ordering key until then. No attempt is counted.
    pub fn postponed(message: impl fmt::Display) -> Self {
        Self::new(ErrorClass::Postponed, message)
    }

    /// The destination refused the message. This counts as an attempt. The message blocks its ordering key until it
    /// is retried, and is dead-lettered at the attempt limit.
    pub fn failed(message: impl fmt::Display) -> Self {
        Self::new(ErrorClass::Failed, message)
    }

    /// The destination will never accept the message. It is dead-lettered immediately.
    pub fn rejected(message: impl fmt::Display) -> Self {
        Self::new(ErrorClass::Rejected, message)
    }

    /// Sets the minimum delay before the next attempt.
    #[must_use]
    pub const fn retry_after(mut self, delay: Duration) -> Self {
        self.retry_after = Some(delay);
        self
    }

    /// Returns the error class.
    #[must_use]
    pub const fn blame(&self) -> ErrorClass {
        self.error_class
    }
}

/// A message to be delivered to a destination. `Debug` shows only its ID and size.
#[derive(Clone)]
pub struct Outgoing {
    pub(super) id: EntryId,
    pub(super) content: Content,
    pub(super) destination: Option<QueueName>,
    pub(super) age: Option<Duration>,
    pub(super) is_limited_per_address: bool,
}

impl Outgoing {
    /// The header in which broker destinations send the [ID](Outgoing::id).
    pub const ID_HEADER: &str = "message-id";

    /// Decodes the message in a queue entry's `body`. Returns `None` if this version of Einmal cannot read it.
    #[must_use]
    pub fn decode(id: EntryId, body: &[u8]) -> Option<Self> {
        Some(Self {
            id,
            content: Content::decode(body)?,
            destination: None,
            age: None,
            is_limited_per_address: false,
        })
    }

    /// Decodes the message of a listed dead letter or waiting entry, like [`decode`](Self::decode).
    #[must_use]
    pub fn from_listed(listed: &Listed) -> Option<Self> {
        Self::decode(listed.id, &listed.body)
    }

    /// Returns the message's ID, which is the same on every delivery.
    #[must_use]
    pub const fn id(&self) -> EntryId {
        self.id
    }

    /// Returns the name of the message's destination. It is `None` unless a relay is delivering the message.
    #[must_use]
    pub fn destination(&self) -> Option<&str> {
        self.destination.as_ref().map(QueueName::as_str)
    }

    /// Returns how long the message had been due when this delivery started. A redrive resets the age, and so does
    /// the release of a held key. It is `None` unless a relay is delivering the message.
    #[must_use]
    pub const fn age(&self) -> Option<Duration> {
        self.age
    }

    /// Returns whether a relay applies [`Destination::max_per_address`] to this delivery. It does not if the
    /// destination is called directly, or through a wrapper that does not forward that method.
    #[must_use]
    pub const fn is_limited_per_address(&self) -> bool {
        self.is_limited_per_address
    }

    /// Returns the payload, or `None` for a tombstone.
    #[must_use]
    pub const fn payload(&self) -> Option<&Bytes> {
        self.content.payload.as_ref()
    }

    /// Returns the payload's content type.
    #[must_use]
    pub fn content_type(&self) -> Option<&str> {
        self.content.content_type.as_deref()
    }

    /// Returns the message's [key](crate::outbox::Message::key), or its ordering key if no key was set.
    #[must_use]
    pub fn key(&self) -> Option<&Bytes> {
        self.content.key.as_ref().or(self.content.ordering_key.as_ref())
    }

    /// Returns the partition that was set with [`Message::partition`](crate::outbox::Message::partition).
    #[must_use]
    pub const fn partition(&self) -> Option<i32> {
        self.content.partition
    }

    /// Returns the address that was set with [`Message::address`](crate::outbox::Message::address).
    #[must_use]
    pub fn address(&self) -> Option<&str> {
        self.content.address.as_deref()
    }

    /// Returns the headers that the sending handler set, and the trace context headers.
    pub fn headers(&self) -> impl Iterator<Item = (&str, &Bytes)> {
        self.content.headers.iter().map(|(name, value)| (&**name, value))
    }

    /// Returns the `traceparent` header, if it is safe to log.
    #[must_use]
    pub fn traceparent(&self) -> Option<&str> {
        let (_, value) = self.headers().find(|(name, _)| name.eq_ignore_ascii_case("traceparent"))?;
        std::str::from_utf8(value).ok().filter(|text| text.len() <= 128 && !text.contains(char::is_control))
    }

    /// Returns all CloudEvent attributes, with unprefixed names. The list is empty if the message is not a
    /// CloudEvent.
    #[must_use]
    pub fn cloud_event(&self) -> Vec<(String, String)> {
        if self.content.attributes.is_empty() {
            return Vec::new();
        }
        let ours = [("specversion".to_owned(), "1.0".to_owned()), ("id".to_owned(), self.id.to_string())];
        ours.into_iter().chain(self.content.attributes.iter().cloned()).collect()
    }
}

impl fmt::Debug for Outgoing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Outgoing({}, {} bytes)", self.id, self.payload().map_or(0, Bytes::len))
    }
}
