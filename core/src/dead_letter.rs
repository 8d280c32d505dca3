//! Dead letters, which are messages that are no longer retried, and the [`DeadLetters`] trait that publishes them.
//!
//! The order of these steps ensures that no dead letter is lost:
//!
//! 1. The store durably records that the dead letter is pending.
//! 2. The dead letter is published and confirmed.
//! 3. The store records that it was published.
//! 4. The message is settled with the broker.
//!
//! A crash between the steps can publish a dead letter twice, with the same ID.

pub(crate) mod hook;

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::claim::Fence;
use crate::clock::Timestamp;
use crate::error::{ErrorChain, without_secrets};
use crate::logs::escape::escaped;
use crate::message::delivery::Delivery;
use crate::message::expiry::expiry_header;
use crate::message::format::{EVENT_HEADER, ORDERING_KEY_HEADER};
use crate::message::id::DedupKey;
use crate::outcome::FailReason;

/// The reason why a message was dead-lettered.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeadLetterReason {
    /// The operation failed permanently.
    Failed(FailReason),
    /// The message reuses a known ID with different content.
    Conflict,
    /// The message's ID is missing or invalid. The text explains the problem and does not include the ID.
    BadId(String),
    /// The store's record for the message's key cannot be decoded.
    Undecodable,
    /// The broker's client cannot read the message, so nothing is known about it.
    Unreadable,
    /// The message has no payload, and the tombstone policy is to [dead-letter it](crate::Tombstones::DeadLetter),
    /// or it may be all that remains of a [`Debezium`](crate::format::Debezium) deletion.
    Tombstone,
}

impl DeadLetterReason {
    /// Every value of [`code`](Self::code).
    pub(crate) const CODES: [&str; 10] = [
        "attempts",
        "crash_loop",
        "rejected",
        "parked",
        "too_old",
        "conflict",
        "bad_id",
        "undecodable",
        "unreadable",
        "tombstone",
    ];

    /// Returns the code that identifies the reason in metrics and headers.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Failed(reason) => reason.code(),
            Self::Conflict => "conflict",
            Self::BadId(_) => "bad_id",
            Self::Undecodable => "undecodable",
            Self::Unreadable => "unreadable",
            Self::Tombstone => "tombstone",
        }
    }

    /// Returns a human-readable explanation, if there is one.
    #[must_use]
    pub fn detail(&self) -> Option<&str> {
        match self {
            Self::Failed(reason) => reason.detail(),
            Self::BadId(explanation) => Some(explanation),
            Self::Conflict | Self::Undecodable | Self::Unreadable | Self::Tombstone => None,
        }
    }
}

/// The error of one attempt at a message. `Display` prints the error with its causes.
///
/// # Examples
///
/// ```
/// fn print_errors(dead_letter: &einmal::DeadLetter) {
///     for failed in &dead_letter.failed_attempts {
///         println!("attempt {}: {failed}", failed.attempt);
///     }
/// }
/// ```
// This is a stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FailedAttempt {
    /// The number of the attempt, from 1.
    pub attempt: u32,
    /// When it failed, by the worker's clock.
    pub at: Timestamp,
    /// The error and its causes, outermost first. They are shortened above 16 KiB for the last attempt, and above
    /// 1 KiB for an earlier one.
    pub chain: Vec<String>,
}

impl fmt::Display for FailedAttempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.chain.join(": "))
    }
}

/// A message for the dead-letter queue, with the information that is needed to investigate and redrive it.
///
/// # Examples
///
/// ```
/// use einmal::{DeadLetter, DeadLetterReason, Delivery, Position, Timestamp};
///
/// // Einmal creates dead letters itself. Build one to test a dead-letter destination.
/// let delivery = Delivery::new(Position::in_log("orders", 0, 7), None);
/// let dead_letter = DeadLetter::from_message(delivery, DeadLetterReason::Tombstone, Timestamp::MIN);
/// assert!(dead_letter.headers().iter().all(|(name, _)| name.starts_with("einmal-")));
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The ID of the dead letter. It is the same each time that this dead letter is published.
    pub id: String,
    /// The original message, with its payload, key, headers and position.
    pub delivery: Delivery,
    /// The key of the failed operation. For a [conflict](DeadLetterReason::Conflict) or an
    /// [undecodable](DeadLetterReason::Undecodable) record, this is the key that the message refers to.
    pub key: Option<DedupKey>,
    /// Why the message was dead-lettered.
    pub reason: DeadLetterReason,
    /// The error of the last attempt, with its causes, [shortened](ErrorChain::shortened) if necessary. It is known
    /// only to the process that ran that attempt. For a conflict, it can name a likely cause instead.
    pub last_error: Option<String>,
    /// The errors of the attempts that this process ran and still remembers, oldest first: at most the first and the
    /// last nine. A store retains them, but they are not among the [headers](Self::headers).
    pub failed_attempts: Vec<FailedAttempt>,
    /// The number of attempts that were made.
    pub attempts: u32,
    /// When the operation was first claimed, in the store's time.
    pub first_at: Option<Timestamp>,
    /// When the message was dead-lettered, by this machine's clock.
    pub last_at: Timestamp,
}

impl DeadLetter {
    /// Creates the dead letter for an operation that failed permanently. Its ID is derived from the key and the
    /// generation.
    #[must_use]
    pub fn from_operation(
        delivery: Delivery,
        key: DedupKey,
        generation: Fence,
        reason: FailReason,
        at: Timestamp,
    ) -> Self {
        let id = operation_id(&key, generation);
        let reason = DeadLetterReason::Failed(reason);
        Self {
            id,
            delivery,
            key: Some(key),
            reason,
            last_error: None,
            failed_attempts: Vec::new(),
            attempts: 0,
            first_at: None,
            last_at: at,
        }
    }

    /// Creates the dead letter for a message that was never claimed, for example because it has no usable ID. The
    /// dead letter's ID is derived from the message's position, and also from its payload if the position has no
    /// offset.
    #[must_use]
    pub fn from_message(delivery: Delivery, reason: DeadLetterReason, at: Timestamp) -> Self {
        let id = message_id(&delivery);
        Self {
            id,
            delivery,
            key: None,
            reason,
            last_error: None,
            failed_attempts: Vec::new(),
            attempts: 0,
            first_at: None,
            last_at: at,
        }
    }

    /// The prefix of all headers that Einmal adds. If a redriven message fails again, the headers with this prefix
    /// must not be copied from its earlier dead letter to the new one.
    pub const HEADER_PREFIX: &'static str = "einmal-";

    pub(crate) const ID_HEADER: &'static str = "einmal-letter-id";

    /// The header that counts how often a message has been [redriven](crate::operator).
    pub const REDRIVES: &'static str = "einmal-redrives";

    /// The header that records why a redriven message had failed.
    pub const FAILED_BEFORE: &'static str = "einmal-failed-before";

    /// Returns the dead letter's metadata as headers, to be published with the message's own headers.
    ///
    /// - `einmal-letter-id`, which is the same if a dead letter is published twice
    /// - `einmal-reason`, `einmal-detail`, `einmal-last-error` and `einmal-attempts`
    /// - `einmal-scope` and `einmal-id`
    /// - `einmal-topic`, `einmal-partition` and `einmal-offset`, or else `einmal-queue`
    /// - `einmal-sent-at`, `einmal-expires-at`, `einmal-first-at` and `einmal-last-at`, in Unix microseconds
    /// - `einmal-event` and `einmal-ordering-key`, if a [format](crate::format) or `order_by_field` has set them
    /// - `einmal-hooked`, if the consumer's `on_dead_letter` queue has got a job for a message that was handled
    ///
    /// A header whose value is unknown is omitted.
    #[must_use]
    pub fn headers(&self) -> Vec<(&'static str, String)> {
        let position = self.delivery.position();
        let micros = |at: Timestamp| at.as_micros().to_string();
        let source = if position.offset().is_some() { "einmal-topic" } else { "einmal-queue" };
        let copied = |name| (name, header_text(&self.delivery, name).map(str::to_owned));
        let all = [
            (Self::ID_HEADER, Some(self.id.clone())),
            ("einmal-reason", Some(self.reason.code().to_owned())),
            ("einmal-detail", self.reason.detail().map(str::to_owned)),
            ("einmal-last-error", self.last_error.clone()),
            ("einmal-scope", self.key.as_ref().map(|key| key.scope().as_str().to_owned())),
            ("einmal-id", self.key.as_ref().map(|key| key.id().as_str().to_owned())),
            (source, Some(position.source().as_ref().to_owned())),
            ("einmal-partition", position.partition().map(|number| number.to_string())),
            ("einmal-offset", position.offset().map(|offset| offset.to_string())),
            ("einmal-attempts", Some(self.attempts.to_string())),
            ("einmal-sent-at", self.delivery.sent_at().map(micros)),
            ("einmal-first-at", self.first_at.map(micros)),
            ("einmal-last-at", Some(micros(self.last_at))),
            copied(EVENT_HEADER),
            copied(ORDERING_KEY_HEADER),
            copied(hook::MARK),
        ];
        all.into_iter()
            .filter_map(|(name, value)| Some((name, value?)))
            .chain(expiry_header(&self.delivery))
            .collect()
    }

    /// Returns the reason's explanation, followed by the handler's last error.
    pub(crate) fn error_message(&self) -> Option<String> {
        let mut parts = self.reason.detail().into_iter().chain(self.last_error.as_deref());
        let first = ErrorChain::from_display(parts.next()?);
        Some(parts.map(str::to_owned).fold(first, ErrorChain::then).shortened())
    }

    /// Sets the key that the message refers to.
    #[doc(alias = "with_key")]
    #[must_use]
    pub fn naming(mut self, key: Option<DedupKey>) -> Self {
        self.key = key;
        self
    }

    /// Sets the number of attempts and the time of the first claim.
    #[must_use]
    pub const fn with_history(mut self, attempts: u32, first_at: Timestamp) -> Self {
        self.attempts = attempts;
        self.first_at = Some(first_at);
        self
    }
}

/// Returns the ID of the dead letter for a failed operation.
pub(crate) fn operation_id(key: &DedupKey, generation: Fence) -> String {
    let hash = Sha256::new().chain_update(b"operation\0").chain_update(key.encode());
    hex::encode(hash.chain_update(generation.get().to_be_bytes()).finalize())
}

/// Returns the ID of the dead letter for a message that was never claimed. This is not the message's own ID.
pub(crate) fn message_id(delivery: &Delivery) -> String {
    let position = delivery.position();
    let hash = Sha256::new().chain_update(b"message\0").chain_update(position.to_string());
    let hash = match (position.offset(), delivery.payload()) {
        (None, payload) => hash
            .chain_update([0, u8::from(payload.is_some())])
            .chain_update(payload.map(AsRef::as_ref).unwrap_or_default()),
        (Some(_), _) => hash,
    };
    // The events of one message share its position and payload.
    hex::encode(hash.chain_update(header_text(delivery, EVENT_HEADER).unwrap_or_default()).finalize())
}

/// Returns which event of its message a dead letter is.
pub(crate) fn event_index(delivery: &Delivery) -> Option<u32> {
    header_text(delivery, EVENT_HEADER)?.split_once(':')?.0.parse().ok()
}

fn header_text<'a>(delivery: &'a Delivery, name: &'a str) -> Option<&'a str> {
    std::str::from_utf8(delivery.header(name).flatten().last()?).ok()
}

/// A dead letter could not be published, or its publication was not confirmed.
///
/// # Examples
///
/// ```
/// use einmal::DeadLetterError;
///
/// fn publish_error(cause: std::io::Error) -> DeadLetterError {
///     DeadLetterError::new("could not publish to orders.dlq").with_source(cause)
/// }
/// ```
#[derive(Clone, Debug, thiserror::Error)]
#[error("the dead letter was not confirmed: {}; its message stays unsettled", escaped(.message))]
pub struct DeadLetterError {
    message: String,
    /// The dead letter's reason. It is set only if the error is that no destination is configured.
    without_destination: Option<Box<DeadLetterReason>>,
    pub(crate) is_too_large: bool,
    #[source]
    source: Option<Arc<dyn Error + Send + Sync>>,
}

impl DeadLetterError {
    /// Creates an error with the given message.
    #[must_use]
    pub fn new(message: impl Into<String>) -> Self {
        Self {
            message: without_secrets(message.into()),
            without_destination: None,
            is_too_large: false,
            source: None,
        }
    }

    /// Creates the error for a dead letter that exceeds the broker's size limit. Retrying would block its message
    /// forever, so the dead letter goes to the store instead, if the store has a queue.
    #[must_use]
    pub fn too_large(message: impl Into<String>) -> Self {
        Self { is_too_large: true, ..Self::new(message) }
    }

    pub(crate) fn no_destination(reason: DeadLetterReason) -> Self {
        Self {
            without_destination: Some(Box::new(reason)),
            ..Self::new("no destination for dead letters is set")
        }
    }

    /// Returns the dead letter's reason if the error is that no destination is configured. Retrying does not help in
    /// that case.
    #[must_use]
    pub fn without_destination(&self) -> Option<&DeadLetterReason> {
        self.without_destination.as_deref()
    }

    /// Sets the cause, and appends its [whole error chain](ErrorChain) to this error's message.
    #[must_use]
    pub fn with_source(mut self, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        let source = source.into();
        self.message = ErrorChain::from_display(&self.message).caused_by(&*source).to_string();
        self.source = Some(source.into());
        self
    }
}

/// A dead-letter queue, or any other destination for dead letters.
#[doc(alias = "DLQ", alias = "DeadLetterQueue")]
#[async_trait]
pub trait DeadLetters: fmt::Debug + Send + Sync + 'static {
    /// Publishes `dead_letter` and waits for confirmation that it is stored.
    ///
    /// # Errors
    /// Must fail unless the dead letter was confirmed, even if the result is unknown. Einmal then publishes it again
    /// with the same ID.
    async fn publish(&self, dead_letter: DeadLetter) -> Result<(), DeadLetterError>;
}

#[async_trait]
impl<D: DeadLetters + ?Sized> DeadLetters for Arc<D> {
    async fn publish(&self, dead_letter: DeadLetter) -> Result<(), DeadLetterError> {
        (**self).publish(dead_letter).await
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::message::delivery::Position;
    use crate::message::id::{MessageId, Scope};

    const EARLY: Timestamp = Timestamp::from_micros(1);
    const LATE: Timestamp = Timestamp::from_micros(u64::MAX);

    fn id_from_message(position: Position, payload: Option<&'static str>, at: Timestamp) -> String {
        let delivery = Delivery::new(position, payload.map(Bytes::from));
        DeadLetter::from_message(delivery, DeadLetterReason::Conflict, at).id
    }

    fn id_from_operation(id: &str, generation: u64, offset: i64, at: Timestamp) -> String {
        let delivery = Delivery::new(Position::in_log("topic", 0, offset), None);
        let key = DedupKey::new(Scope::new("orders").unwrap(), MessageId::new(id).unwrap());
        DeadLetter::from_operation(delivery, key, Fence::new(generation), FailReason::Attempts, at).id
    }

    #[test]
    fn dead_letter_id_of_log_message_depends_only_on_position() {
        let position = || Position::in_log("topic", 3, 7);
        let dead_letter_id = id_from_message(position(), Some("a"), EARLY);
        assert_eq!(id_from_message(position(), Some("a"), LATE), dead_letter_id);
        let elsewhere = [
            Position::in_log("topic", 3, 8),
            Position::in_log("topic", 4, 7),
            Position::in_log("other", 3, 7),
            Position::in_queue("topic"),
        ];
        for other in elsewhere {
            assert_ne!(id_from_message(other.clone(), Some("a"), EARLY), dead_letter_id, "{other}");
        }
    }

    #[test]
    fn dead_letter_id_of_queue_message_depends_on_payload() {
        let dead_letter_id = |payload, at| id_from_message(Position::in_queue("queue"), payload, at);
        let all = [Some("a"), Some("b"), Some(""), None];
        for (number, payload) in all.into_iter().enumerate() {
            assert_eq!(dead_letter_id(payload, EARLY), dead_letter_id(payload, LATE));
            for other in all.into_iter().skip(number + 1) {
                assert_ne!(
                    dead_letter_id(payload, EARLY),
                    dead_letter_id(other, EARLY),
                    "{payload:?}, {other:?}"
                );
            }
        }
        assert_ne!(
            id_from_message(Position::in_queue("other"), Some("a"), EARLY),
            dead_letter_id(Some("a"), EARLY)
        );
    }

    #[test]
    fn dead_letter_id_of_operation_depends_on_key_and_generation() {
        let dead_letter_id = id_from_operation("a", 1, 0, EARLY);
        assert_eq!(id_from_operation("a", 1, 0, LATE), dead_letter_id);
        assert_eq!(id_from_operation("a", 1, 5, LATE), dead_letter_id, "duplicates share one dead letter");
        assert_ne!(id_from_operation("a", 2, 0, EARLY), dead_letter_id);
        assert_ne!(id_from_operation("b", 1, 0, EARLY), dead_letter_id);
    }
}
