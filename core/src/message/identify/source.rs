//! The places where a message's id can be.

use std::fmt;
use std::sync::Arc;

use futures_util::FutureExt;
use serde_json::Value;

use super::{Decode, IdError, LookupId, NotNow, Undecoded, event_id, normalize, frameworks};
use crate::message::delivery::Delivery;
use crate::message::id::MessageId;
use crate::message::{cloud_event, payload};
use crate::unwind::caught_at;

/// A place to look for a message's id.
#[derive(Clone)]
#[non_exhaustive]
pub enum IdSource {
    /// `source` and `id` of a CloudEvent, in either content mode: see [`IdSource::cloud_events`].
    CloudEvents,
    /// The header of this name, letter case ignored, as it is. Given more than once, its values must be equal.
    Header(Arc<str>),
    /// The id that Debezium's outbox router puts into the header of this name: see
    /// [`IdSource::debezium_outbox`].
    DebeziumOutbox(Arc<str>),
    /// MassTransit's id: see [`IdSource::mass_transit`].
    MassTransit,
    /// The member of a JSON payload that this pointer (RFC 6901) names: a string or an integer.
    JsonPointer(Arc<str>),
    /// The record's key. Only where every message has a key of its own.
    RecordKey,
    /// Topic, partition and offset. It answers redeliveries only: a producer that sends the same operation
    /// twice gives it two places. A topic that is deleted and made again, or mirrored, gives old places to new
    /// messages: their timestamps and keys tell, and they are conflicts.
    Position,
    /// A function of the delivery; `None` when it finds none. It is asked once: its first answer stays.
    Custom(CustomId),
    /// A look-up elsewhere: see [`IdSource::lookup`].
    Lookup(LookupId),
    /// The member at a pointer, in what a function makes of the payload: see [`IdSource::decoded`].
    Decoded(Arc<str>, Decode),
}

/// See [`IdSource::Custom`].
pub type CustomId = Arc<dyn Fn(&Delivery) -> Option<String> + Send + Sync>;

impl fmt::Debug for IdSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CloudEvents => f.write_str("CloudEvents"),
            Self::Header(name) => write!(f, "Header({name:?})"),
            Self::DebeziumOutbox(name) => write!(f, "DebeziumOutbox({name:?})"),
            Self::MassTransit => f.write_str("MassTransit"),
            Self::JsonPointer(pointer) => write!(f, "JsonPointer({pointer:?})"),
            Self::RecordKey => f.write_str("RecordKey"),
            Self::Position => f.write_str("Position"),
            Self::Custom(_) => f.write_str("Custom"),
            Self::Lookup(_) => f.write_str("Lookup"),
            Self::Decoded(pointer, _) => write!(f, "Decoded({pointer:?})"),
        }
    }
}

impl IdSource {
    /// `source` and `id` of a [CloudEvent](https://cloudevents.io), which only together identify it.
    ///
    /// In **binary** mode they are headers: `ce_id` (Kafka), `ce-id` (HTTP, percent-decoded),
    /// `cloudEvents:id` or `cloudEvents_id` (AMQP), and `…source` likewise. In **structured** mode, which is
    /// known by the content type `application/cloudevents+json`, they are in the payload, and headers that say
    /// the same or something else don't count. An event has one id in both modes. Without that content type (Dapr)
    /// an event is known by its `specversion`, where no place has an id.
    ///
    /// A message that is an event and has not both (or twice, or unreadable, or in a batch, or in a format
    /// other than JSON) has no id, and no other place is looked at. What is known to be no event is passed over.
    ///
    /// The message id is `ce:`, the length of the source in bytes, `:`, the source, `:`, the id, as in
    /// `ce:7:/orders:42`; of a pair that is too long for 255 bytes, `ce-sha256:` with its hash, `:`, and as much
    /// of the source as there is room for. No two events have one. A producer that writes the same text into
    /// another header that is looked at means the same operation: an id is always what its producer says.
    ///
    /// An event that can arrive in either mode needs [`FingerprintPolicy::CloudEvent`]: its payload's bytes
    /// differ from one to the other, which is a conflict otherwise.
    ///
    /// [`FingerprintPolicy::CloudEvent`]: crate::FingerprintPolicy::CloudEvent
    #[must_use]
    pub const fn cloud_events() -> Self {
        Self::CloudEvents
    }

    /// The header `id` of [Debezium's outbox event router][router]: the key of the outbox's row.
    ///
    /// Text, or what the header converters of Kafka Connect make of text: a JSON string, or
    /// `{"schema":…,"payload":…}`. All are the same id. A key that is written as bytes (`BINARY(16)`) is not
    /// text: look for it with [`IdSource::custom`]. For a header of another name there is
    /// [`IdSource::DebeziumOutbox`].
    ///
    /// [router]: https://debezium.io/documentation/reference/stable/transformations/outbox-event-router.html
    #[must_use]
    pub fn debezium_outbox() -> Self {
        Self::DebeziumOutbox("id".into())
    }

    /// MassTransit's header `MessageId`, or else `messageId` in an envelope, which is known by the content type
    /// `application/vnd.masstransit+json`. New for each publish. What MassTransit itself sends again
    /// (`MT-Redelivery-Count`) is another operation: `<id>#retry-1`.
    #[must_use]
    pub const fn mass_transit() -> Self {
        Self::MassTransit
    }

    /// The header called `name`.
    #[must_use]
    pub fn header(name: impl Into<Arc<str>>) -> Self {
        Self::Header(name.into())
    }

    /// The member of a JSON payload at `pointer`, such as `/event/id`.
    #[must_use]
    pub fn json_pointer(pointer: impl Into<Arc<str>>) -> Self {
        Self::JsonPointer(pointer.into())
    }

    /// What `function` finds.
    #[must_use]
    pub fn custom(function: impl Fn(&Delivery) -> Option<String> + Send + Sync + 'static) -> Self {
        Self::Custom(Arc::new(function))
    }

    /// What an async `function` finds elsewhere, as in a database.
    ///
    /// `Ok` is its answer for good, also `Ok(None)`: there is none. With an error, or after a third of the lease, it
    /// has not answered: the message is neither claimed nor charged nor a dead letter, but waits and is asked again,
    /// longer each time (up to 10 s). An ordered lane waits with it; the other lanes go on, and the worker's health
    /// says why.
    ///
    /// ```
    /// # async fn find(_: &[u8]) -> std::io::Result<Option<String>> { Ok(None) }
    /// use einmal::{Delivery, IdSource};
    ///
    /// let source = IdSource::lookup(|delivery: Delivery| async move {
    ///     let Some(key) = delivery.key() else { return Ok(None) };
    ///     Ok(find(key).await?)
    /// });
    /// ```
    #[must_use]
    pub fn lookup<F, Fut>(function: F) -> Self
    where
        F: Fn(Delivery) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Option<String>, NotNow>> + Send + 'static,
    {
        Self::Lookup(Arc::new(move |delivery| function(delivery).boxed()))
    }

    /// The member at `pointer` of a payload that is no plain JSON: `decode` makes JSON of it, or says
    /// [why not](Undecoded).
    #[must_use]
    pub fn decoded<F, Fut>(pointer: impl Into<Arc<str>>, decode: F) -> Self
    where
        F: Fn(Delivery) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Value, Undecoded>> + Send + 'static,
    {
        Self::Decoded(pointer.into(), Arc::new(move |delivery| decode(delivery).boxed()))
    }

    /// Whether it is a function of the user's, which is asked once, and of the delivery as it came.
    pub(super) const fn is_function(&self) -> bool {
        matches!(self, Self::Custom(_) | Self::Lookup(_) | Self::Decoded(..))
    }
}

pub(super) fn extract_id(
    source: &IdSource,
    delivery: &Delivery,
    normalized: bool,
) -> Result<Option<MessageId>, IdError> {
    match source {
        IdSource::CloudEvents => match cloud_event::identity(delivery)? {
            Some(event) if normalized => {
                let (source, id) = (normalize::normalize_id(&event.source), normalize::normalize_id(&event.id));
                Ok(Some(event_id::event_id(&cloud_event::Identity { source, id })?))
            }
            Some(event) => Ok(Some(event_id::event_id(&event)?)),
            None => Ok(None),
        },
        IdSource::Header(name) => {
            // One without a value is another value, too.
            let mut values = delivery.header(name);
            let first = values.next();
            if values.any(|other| Some(other) != first) {
                return Err(IdError::Ambiguous);
            }
            id_from_bytes(first.flatten().map(AsRef::as_ref))
        }
        IdSource::DebeziumOutbox(name) => frameworks::debezium(delivery, name),
        IdSource::MassTransit => frameworks::mass_transit(delivery),
        IdSource::JsonPointer(pointer) => id_from_json(delivery, pointer),
        IdSource::RecordKey => id_from_bytes(delivery.key().map(AsRef::as_ref)),
        IdSource::Position => id_from_position(delivery).transpose(),
        IdSource::Custom(function) => {
            let found = caught_at(delivery.position(), || function(delivery)).ok_or(IdError::Panicked)?;
            Ok(found.map(MessageId::new).transpose()?)
        }
        // Waited for, where that can be done.
        IdSource::Lookup(_) | IdSource::Decoded(..) => Ok(None),
    }
}

fn id_from_bytes(bytes: Option<&[u8]>) -> Result<Option<MessageId>, IdError> {
    Ok(bytes.map(MessageId::from_bytes).transpose()?)
}

fn id_from_json(delivery: &Delivery, pointer: &str) -> Result<Option<MessageId>, IdError> {
    let payload = delivery.payload().map(AsRef::as_ref).unwrap_or_default();
    payload::read_as_released(payload).map_or(Ok(None), |value| id_at_pointer(&value, pointer))
}

pub(super) fn id_at_pointer(value: &Value, pointer: &str) -> Result<Option<MessageId>, IdError> {
    match value.pointer(pointer) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) => Ok(Some(MessageId::new(text)?)),
        // Only whole numbers: 1.0 and 1 would be two ids of one number.
        Some(Value::Number(number)) if number.is_u64() || number.is_i64() => {
            Ok(Some(MessageId::new(number.to_string())?))
        }
        Some(_) => Err(IdError::Malformed("it is neither a text nor a whole number of at most 64 bits")),
    }
}

pub(super) fn id_from_position(delivery: &Delivery) -> Option<Result<MessageId, IdError>> {
    let position = delivery.position();
    position.offset()?;
    // Escaped as it is printed, a topic's name can't forge another's place.
    Some(MessageId::new(position.to_string()).map_err(IdError::from))
}
