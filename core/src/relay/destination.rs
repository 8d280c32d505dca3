//! What a relay delivers to.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use crate::error::{InvalidSetting, within};
use crate::outbox::Content;
use crate::policy::Backoff;
use crate::store::queue::{EntryId, Listed};

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// A topic, an exchange, a webhook, or whatever else confirms messages.
#[async_trait]
pub trait Destination: Send + Sync + 'static {
    /// Asked once, when the relay is built.
    fn policy(&self) -> DeliveryPolicy {
        DeliveryPolicy::default()
    }

    /// Delivers one message, with its [id](Outgoing::id). `Ok` means that the other side has it for good.
    ///
    /// Many calls run at once, on one task, but never two of one ordering key. Nothing may be sent any more once the policy's
    /// [time limit](DeliveryPolicy::time_limit) is over: the future is dropped then.
    ///
    /// # Errors
    /// See [`Undelivered`]. A panic is a failure of the message.
    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered>;
}

#[async_trait]
impl<D: Destination + ?Sized> Destination for Arc<D> {
    fn policy(&self) -> DeliveryPolicy {
        (**self).policy()
    }

    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        (**self).deliver(message).await
    }
}

/// Times and limits of one destination.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct DeliveryPolicy {
    /// The longest that one delivery takes; past it, the destination counts as down. A shard's lease is three times this, so
    /// that is how long messages wait for a relay that has died. 100 ms to 10 min, default 10 s.
    pub time_limit: Duration,
    /// Deliveries at once. 1 to 10,000, default 1,024.
    pub at_once: usize,
    /// The failures at which a message becomes a dead letter. From 1, default 5.
    pub max_attempts: u32,
    /// The age at which it becomes one, charged or not. From 1 s, default 7 days.
    pub max_age: Duration,
    /// How long a message and its key wait after a failure. Up to a day.
    pub backoff: Backoff,
    /// The relay is not ready while a message is older than this. By default 15 min.
    pub stalled_after: Option<Duration>,
}

impl Default for DeliveryPolicy {
    fn default() -> Self {
        Self {
            time_limit: 10 * SECOND,
            at_once: 1024,
            max_attempts: 5,
            max_age: 7 * DAY,
            backoff: Backoff::default(),
            stalled_after: Some(900 * SECOND),
        }
    }
}

impl DeliveryPolicy {
    /// Whether all is within its bounds.
    ///
    /// # Errors
    /// Names the first setting that is not.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        within("time_limit", &self.time_limit, SECOND / 10..=600 * SECOND)?;
        within("at_once", &self.at_once, 1..=10_000)?;
        within("max_attempts", &self.max_attempts, 1..=u32::MAX)?;
        within("max_age", &self.max_age, SECOND..=Duration::MAX)?;
        within("backoff.max", &self.backoff.max, Duration::from_millis(1)..=DAY)?;
        within("backoff.initial", &self.backoff.initial, Duration::from_millis(1)..=self.backoff.max)?;
        within("backoff.factor", &self.backoff.factor, 1.0..=100.0)
    }

    pub(super) fn lease(&self) -> Duration {
        3 * self.time_limit
    }
}

/// Why a message is not delivered, by who is to blame. The words go into logs and dead letters: keep payloads and secrets out.
///
/// An `anyhow` error is recorded with its causes. Pass any other error as [`ErrorChain::new(&error)`](crate::ErrorChain).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Undelivered {
    pub(super) blame: Blame,
    pub(super) message: String,
    pub(super) retry_after: Option<Duration>,
}

/// Who is to blame for a message that is not delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Blame {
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
    fn new(blame: Blame, message: impl fmt::Display) -> Self {
        let message = crate::ErrorChain::from_display(&message).shortened().replace(char::is_control, " ");
        Self { blame, message, retry_after: None }
    }

    /// The destination takes nothing now. It is paused, and no message is charged.
    pub fn down(message: impl fmt::Display) -> Self {
        Self::new(Blame::Down, message)
    }

    /// A part of the destination takes nothing now, such as one endpoint. The message waits with its key, uncharged.
    pub fn postponed(message: impl fmt::Display) -> Self {
        Self::new(Blame::Postponed, message)
    }

    /// The message was refused. It is charged, and waits with its key. At the limit it becomes a dead letter.
    pub fn failed(message: impl fmt::Display) -> Self {
        Self::new(Blame::Failed, message)
    }

    /// The message will never be taken. It becomes a dead letter at once.
    pub fn rejected(message: impl fmt::Display) -> Self {
        Self::new(Blame::Rejected, message)
    }

    /// The next attempt is not made before `delay` is over.
    #[must_use]
    pub const fn retry_after(mut self, delay: Duration) -> Self {
        self.retry_after = Some(delay);
        self
    }

    /// Who is to blame.
    #[must_use]
    pub const fn blame(&self) -> Blame {
        self.blame
    }
}

/// A message on its way to its destination. `Debug` shows its id and its size.
#[derive(Clone)]
pub struct Outgoing {
    pub(super) id: EntryId,
    pub(super) content: Content,
}

impl Outgoing {
    /// The header in which brokers' destinations send the [id](Outgoing::id).
    pub const ID_HEADER: &str = "message-id";

    /// The message of an entry's `body`; `None` when this release can't read it.
    #[must_use]
    pub fn decode(id: EntryId, body: &[u8]) -> Option<Self> {
        Some(Self { id, content: Content::decode(body)? })
    }

    /// The same of a dead letter, or of an entry that waits.
    #[must_use]
    pub fn of_listed(listed: &Listed) -> Option<Self> {
        Self::decode(listed.id, &listed.body)
    }

    /// The same for every delivery of this message.
    #[must_use]
    pub const fn id(&self) -> EntryId {
        self.id
    }

    /// `None` for a tombstone.
    #[must_use]
    pub const fn payload(&self) -> Option<&Bytes> {
        self.content.payload.as_ref()
    }

    /// What kind of payload it has.
    #[must_use]
    pub fn content_type(&self) -> Option<&str> {
        self.content.content_type.as_deref()
    }

    /// Its [key](crate::outbox::Message::key), or else its ordering key.
    #[must_use]
    pub fn key(&self) -> Option<&Bytes> {
        self.content.key.as_ref().or(self.content.ordering_key.as_ref())
    }

    /// See [`Message::partition`](crate::outbox::Message::partition).
    #[must_use]
    pub const fn partition(&self) -> Option<i32> {
        self.content.partition
    }

    /// See [`Message::address`](crate::outbox::Message::address).
    #[must_use]
    pub fn address(&self) -> Option<&str> {
        self.content.address.as_deref()
    }

    /// The sender's own headers, and those of the trace.
    pub fn headers(&self) -> impl Iterator<WindowEntry = (&str, &Bytes)> {
        self.content.headers.iter().map(|(name, value)| (&**name, value))
    }

    /// The header `traceparent`.
    #[must_use]
    pub fn traceparent(&self) -> Option<&str> {
        let (_, value) = self.headers().find(|(name, _)| name.eq_ignore_ascii_case("traceparent"))?;
        std::str::from_utf8(value).ok().filter(|text| text.len() <= 128 && !text.contains(char::is_control))
    }

    /// All attributes of its CloudEvent, without a prefix. Empty when it is none.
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
