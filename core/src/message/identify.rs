//! Message ID extraction. [`Identify`] holds an ordered list of ID sources. [`MissingIdPolicy`] and [`Tombstones`]
//! determine what happens to messages without an ID or without a payload.

mod decoded;
mod derived;
mod envelope;
mod event_id;
mod form;
mod frameworks;
mod identity;
mod lookup;
mod member;
mod no_id;
mod normalize;
mod payload_reader;
mod qualify;
mod repaired;
mod rule;
mod search;
mod source;

use futures_util::FutureExt;

pub(crate) use self::event_id::event_id;
pub(crate) use self::frameworks::is_envelope;
pub(crate) use self::identity::{Identified, Identifier, Identity};
pub use self::lookup::{Decode, LookupId, NotNow, Undecoded};
pub(crate) use self::no_id::IdError;
pub use self::no_id::NoId;
pub(crate) use self::normalize::unwrapped;
pub(crate) use self::rule::IdRule;
pub use self::source::{CustomId, IdSource};
use crate::error::InvalidSetting;
use crate::message::delivery::Delivery;
use crate::message::fingerprint::{INVALID_POINTER, is_pointer};
use crate::message::id::MessageId;

/// The policy for tombstones: records without a value, which Kafka uses to delete a key.
///
/// # Examples
///
/// ```
/// use einmal::{Scope, Settings, Tombstones};
///
/// // This topic should never contain deletions.
/// let settings = Settings::new(Scope::new("billing")?).tombstones(Tombstones::DeadLetter);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Tombstones {
    /// Run the handler if the tombstone has an ID, and otherwise apply the [`MissingIdPolicy`]. This is the default.
    #[default]
    RunWithId,
    /// Always run the handler. A tombstone without an ID uses its position as its ID.
    Run,
    /// Skip the tombstone: settle it without running the handler, and count it as `passed`.
    #[doc(alias = "Skip")]
    PassOver,
    /// Dead-letter the tombstone without running the handler.
    DeadLetter,
}

/// The policy for messages that have no ID.
///
/// # Examples
///
/// ```
/// use einmal::{Delivery, Identify, MissingIdPolicy, Position};
///
/// let identify = Identify::default().or(MissingIdPolicy::Position);
/// let without_id = Delivery::new(Position::in_log("clicks", 0, 7), Some("{}".into()));
/// assert!(identify.identify(&without_id).is_ok());
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum MissingIdPolicy {
    /// Dead-letter the message without running the handler. This is the default.
    #[default]
    DeadLetter,
    /// Use the message's position as its ID. See [`IdSource::Position`] for the limitations.
    ///
    /// This applies if the ID is absent or empty. An incomplete, ambiguous or unreadable ID is still dead-lettered.
    Position,
    /// Stop the worker with an error, and leave the message unsettled.
    Fail,
    /// Use a hash of the content, so that equal messages are duplicates. **A message that is repeated on purpose
    /// within the retention is dropped**, such as a second `{"state":"ON"}`.
    ///
    /// The content is the payload's bytes, the [key](Delivery::key), the Kafka or SNS topic, and a header that
    /// [states a type](crate::FingerprintPolicy::Message). The key is the MQTT topic, the routing key or the NATS
    /// subject.
    ///
    /// An event in a list is identified by its own data, so an equal event in another envelope is a conflict. To use
    /// fields of the envelope, see [`IdSource::json_fields`]. **Some envelopes are not compared**, and the consumer then
    /// warns once: the attributes of a CloudEvent in binary or batched mode, the envelopes that the SQS adapter unwraps,
    /// and the envelope of events that are not verbatim in their message.
    Content,
    /// Give each delivery an ID of its own. The message keeps it through retries, the store's queue, dead letters and
    /// redrives, but **a message that is sent twice runs twice**.
    ///
    /// A redelivery has the same ID on Kafka, NATS and SQS. On RabbitMQ and MQTT, a message that was not acknowledged
    /// before a crash or a lost connection returns with a new ID. On RabbitMQ, a message that kills its process is
    /// therefore not recognized as a crash loop.
    ///
    /// In your own loop, retry with the same [`Delivery`] or a clone of it.
    #[doc(alias = "PerDelivery")]
    AtLeastOnce,
}

impl MissingIdPolicy {
    const fn derives_id(self) -> bool {
        matches!(self, Self::Content | Self::AtLeastOnce)
    }
}

/// Replaces the advice in the error for a message without an ID, for a receiver that has other settings than a consumer.
#[must_use]
pub const fn with_id_choices(mut identify: Identify, choices: &'static str) -> Identify {
    identify.id_choices = Some(choices);
    identify
}

/// Extracts message IDs by trying a list of sources in order. The first source that contains an ID is used.
///
/// If a source contains an unusable ID, the search stops and the message has no ID. Falling back to the next source,
/// or to a default that many messages share, could treat the message as a different operation. If the ID is present
/// but empty, the [`MissingIdPolicy`] applies.
///
/// # Examples
///
/// ```
/// use einmal::{Delivery, IdSource, Identify, Position};
///
/// // Try a header first, and then a field of the payload.
/// let identify = Identify::new([IdSource::header("event-id"), IdSource::json_pointer("/id")]);
/// let delivery = Delivery::new(Position::in_queue("orders"), Some(r#"{"id": "evt-1"}"#.into()));
/// assert_eq!(identify.identify(&delivery)?.as_str(), "evt-1");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Identify {
    sources: Vec<IdSource>,
    /// Sources that are tried only in the [second pass](search).
    fallback: Vec<IdSource>,
    /// Whether the ID that a format sets is used, which is the case unless the user has chosen the sources.
    uses_format_id: bool,
    missing: MissingIdPolicy,
    per_topic: bool,
    shared_across_origins: bool,
    normalized: bool,
    strict_json: bool,
    /// See [`with_id_choices`].
    id_choices: Option<&'static str>,
}

/// Uses the locations where common producers put an ID by default:
///
/// 1. [CloudEvents](IdSource::cloud_events), whose specification defines `source` and `id` as the identity.
/// 2. The header `message-id`, whose name is unambiguous.
/// 3. [MassTransit's](IdSource::mass_transit) message ID.
/// 4. The header `id` of [Debezium's outbox](IdSource::debezium_outbox). It comes late because a header named `id`
///    can mean anything. If it identifies a customer instead of a message, that customer's second message is reported
///    as a conflict, so the mistake is visible. Celery puts its task ID in this header. A retry of a Celery task is a
///    separate operation with the ID `<id>#retry-1`.
/// 5. The headers `NServiceBus.MessageId` and `Nats-Msg-Id`, unless the policy for missing IDs is to use the position.
/// 6. The [ID that the consumer's format sets](crate::format::Event::with_id), with the same exception. For an event in
///    a list, it comes first.
///
/// Celery retries and MassTransit redeliveries reuse an ID because they want another run, so they get the ID
/// `<id>#retry-N`. To deduplicate them instead, read the ID with `IdSource::custom`. A Celery task with a future `eta`
/// waits until then.
///
/// A record's key is never used, because its purpose is ordering. Its position is not used, because it changes when a
/// producer resends. The header `idempotency-key` is not used, because services copy a request's key to every message
/// that the request causes. A message without any of the IDs above is dead-lettered
/// ([`MissingIdPolicy::DeadLetter`]).
///
/// If no source has an ID, a second pass also recognizes a CloudEvent without its content type (Dapr), header values
/// with AMQP type bytes (Azure Event Hubs), and JSON after a byte order mark. There is no second pass with
/// [`MissingIdPolicy::Position`].
impl Default for Identify {
    fn default() -> Self {
        let defaults = Self::new([
            IdSource::cloud_events(),
            IdSource::header("message-id"),
            IdSource::mass_transit(),
            IdSource::debezium_outbox(),
        ]);
        Self {
            fallback: ["NServiceBus.MessageId", "Nats-Msg-Id"].map(IdSource::header).into(),
            uses_format_id: true,
            ..defaults
        }
    }
}

impl Identify {
    /// Creates an extractor that tries `sources` in order.
    #[must_use]
    pub fn new(sources: impl IntoIterator<Item = IdSource>) -> Self {
        Self {
            sources: sources.into_iter().collect(),
            fallback: Vec::new(),
            uses_format_id: false,
            missing: MissingIdPolicy::default(),
            per_topic: false,
            shared_across_origins: false,
            normalized: false,
            strict_json: false,
            id_choices: None,
        }
    }

    /// Sets the policy for messages that have no ID.
    #[must_use]
    pub const fn or(mut self, missing: MissingIdPolicy) -> Self {
        self.missing = missing;
        self
    }

    /// Includes the topic or queue name in each ID. Use this if IDs are unique only within a topic, such as order 1
    /// and customer 1.
    ///
    /// The ID becomes `topic:6:orders:1` or `queue:6:orders:1`, where 6 is the length of the name. If that is too
    /// long, the ID is `sha256:` followed by its hash. Enabling this changes the IDs, so a message that was processed
    /// earlier runs again if it is redelivered.
    #[must_use]
    pub const fn per_topic(mut self) -> Self {
        self.per_topic = true;
        self
    }

    /// Declares that equal IDs mean the same operation in every topic, queue and cluster that feeds the scope. This
    /// is true of UUIDs, for example.
    ///
    /// Without this setting, Einmal warns when it sees two such [origins](crate::Origin) in one scope. The setting
    /// does not change any key. On Kafka and RabbitMQ, it also leaves a message's address out of its
    /// [fingerprint](crate::FingerprintPolicy::Message). To separate the origins instead, see
    /// [`per_topic`](Self::per_topic).
    #[must_use]
    pub const fn shared_across_origins(mut self) -> Self {
        self.shared_across_origins = true;
        self
    }

    /// Normalizes IDs, so that different formats of the same ID are equal. Surrounding quotes and whitespace are
    /// removed. A GUID in braces, in upper case or without dashes is converted to lower case with dashes.
    ///
    /// Enabling this changes every ID that was not already in normal form. A message that was processed under such an
    /// ID runs again if it is redelivered.
    ///
    /// Quotes and whitespace are also removed from a CloudEvent's source. If the ID is in the payload, leave it out of
    /// the fingerprint, or its different formats will conflict.
    #[must_use]
    pub const fn normalized(mut self) -> Self {
        self.normalized = true;
        self
    }

    /// Never skips a payload that might contain the ID. JSON with a byte order mark is parsed like any other JSON. A
    /// message whose payload cannot be parsed has no ID, instead of getting its ID from the next source.
    ///
    /// Without this setting, such a message gets its ID from the next source, and a warning
    /// is logged. Enabling the setting can change that ID, so a message that was already processed runs again if it
    /// is redelivered. Enable it in new programs.
    ///
    /// A [`decoded`](IdSource::decoded) source can still find the ID in a payload that is not JSON.
    ///
    /// The setting also matters if the ID is in a header and the payload has a byte order mark. Without it, the
    /// redelivery count of a MassTransit envelope is missed, so a retry is treated as a duplicate, and the fingerprint
    /// policies `CanonicalJson` and `CloudEvent` compare bytes. After you enable it, the redelivery of such a message
    /// can be a conflict.
    #[must_use]
    pub const fn strict_json(mut self) -> Self {
        self.strict_json = true;
        self
    }

    pub(crate) const fn is_shared_across_origins(&self) -> bool {
        self.shared_across_origins
    }

    pub(crate) const fn is_per_topic(&self) -> bool {
        self.per_topic
    }

    /// Returns the policy for messages that have no ID.
    #[must_use]
    pub const fn missing(&self) -> MissingIdPolicy {
        self.missing
    }

    /// Returns whether `delivery` is certain to have the same ID after its broker has requeued it.
    pub(crate) fn keeps_id_in_requeue(&self, delivery: &Delivery) -> bool {
        self.missing != MissingIdPolicy::AtLeastOnce || delivery.survives_requeue()
    }

    /// Names the setting that works only for messages with an offset, if there is one.
    pub(crate) fn needs_offsets(&self, tombstones: Tombstones) -> Option<&'static str> {
        if self.missing == MissingIdPolicy::Position {
            Some("MissingIdPolicy::Position")
        } else if self.missing.derives_id() {
            None
        } else if self.sources.iter().any(|source| matches!(source, IdSource::Position)) {
            Some("IdSource::Position")
        } else {
            (tombstones == Tombstones::Run).then_some("Tombstones::Run")
        }
    }

    /// Rejects sources that can never yield an ID, because every message would be dead-lettered.
    pub(crate) fn check(&self) -> Result<(), InvalidSetting> {
        let problem = |problem: String| Err(InvalidSetting::new("identify", problem));
        if self.sources.is_empty() && self.missing != MissingIdPolicy::Position && !self.missing.derives_id()
        {
            return problem("must have at least one source of message IDs".to_owned());
        }
        for source in &self.sources {
            match source {
                IdSource::Header(name) | IdSource::DebeziumOutbox(name) if name.is_empty() => {
                    return problem("must name the header that holds the message ID".to_owned());
                }
                IdSource::JsonPointer(pointer) | IdSource::Decoded(pointer, _)
                    if !pointer.is_empty() && !is_pointer(pointer) =>
                {
                    return problem(format!("{INVALID_POINTER}, not {pointer:?}"));
                }
                IdSource::JsonFields(pointers)
                    if pointers.is_empty() || !pointers.iter().all(|pointer| is_pointer(pointer)) =>
                {
                    return problem(format!("{INVALID_POINTER}, not {pointers:?}"));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns the ID of `delivery`.
    ///
    /// # Errors
    /// Fails if no source contains an ID and the [`MissingIdPolicy`] provides none either, if a source contains
    /// an unusable ID, or if a [lookup](IdSource::lookup) does not complete immediately.
    pub fn identify(&self, delivery: &Delivery) -> Result<MessageId, NoId> {
        match self.find(delivery, self.missing).now_or_never() {
            Some(Ok(found)) => found.map(|found| found.id).map_err(|no_id| {
                let choices = self.id_choices.filter(|_| identity::never_had_id(&no_id, delivery));
                no_id.with_hint(choices)
            }),
            Some(Err(not_now)) => Err(NoId::NotNow(not_now)),
            None => Err(NoId::NotNow(NotNow::new("the lookup did not complete immediately"))),
        }
    }
}

#[cfg(test)]
mod tests;
