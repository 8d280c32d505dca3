//! [`IdSource`]: the locations that a message ID can be read from, and the code that reads each of them.

use std::fmt;
use std::sync::Arc;

use futures_util::FutureExt;
use serde_json::Value;

use super::{Decode, IdError, LookupId, NotNow, Undecoded, derived, event_id, frameworks, normalize};
use crate::message::delivery::Delivery;
use crate::message::id::MessageId;
use crate::message::{cloud_event, payload};
use crate::unwind::caught_at;

/// A location that may contain a message's ID.
///
/// # Examples
///
/// ```
/// use einmal::{Delivery, IdSource, Identify, Position};
///
/// // The ID is the first column of a CSV line.
/// let first_column = IdSource::custom(|delivery| {
///     let line = std::str::from_utf8(delivery.payload()?).ok()?;
///     Some(line.split_once(',')?.0.to_owned())
/// });
/// let delivery = Delivery::new(Position::in_queue("orders"), Some("evt-1,100".into()));
/// assert_eq!(Identify::new([first_column]).identify(&delivery)?.as_str(), "evt-1");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
#[non_exhaustive]
pub enum IdSource {
    /// The `source` and `id` of a CloudEvent, in either content mode. See [`IdSource::cloud_events`].
    CloudEvents,
    /// The value of the header with this case-insensitive name. If the header appears more than once, all its values
    /// must be equal.
    Header(Arc<str>),
    /// The ID that Debezium's outbox router puts into the header with this name. See [`IdSource::debezium_outbox`].
    DebeziumOutbox(Arc<str>),
    /// MassTransit's message ID. See [`IdSource::mass_transit`].
    MassTransit,
    /// The string or integer at this JSON pointer (RFC 6901) in the payload.
    ///
    /// If a message has no other ID and is a URL-encoded form, `/name` reads its field `name`, which must be UTF-8 and
    /// occur only once.
    ///
    /// With a [format](crate::format), the decoded data is read if no source except the position finds an ID in the
    /// message as it was sent. For an event in a list, its data is read first.
    JsonPointer(Arc<str>),
    /// The record's key. Use this only if every message has a unique key.
    RecordKey,
    /// The topic, partition and offset. This detects only redeliveries, because an operation that a producer sends
    /// twice has two positions. A recreated or mirrored topic reuses positions for new messages. Einmal recognizes
    /// those messages by their timestamps and keys, and reports them as conflicts.
    ///
    /// Only the content is compared if the record has no timestamp, or if the outcome was stored without one.
    Position,
    /// A user-defined function, which returns `None` if it finds no ID. It is called once per delivery.
    ///
    /// For an event in a [list](crate::format::Decoded::Many), it may also be called with the undecoded message. If both
    /// results are equal, the ID belongs to the whole message.
    Custom(CustomId),
    /// An async lookup in another system. See [`IdSource::lookup`].
    Lookup(LookupId),
    /// The member at a JSON pointer, after a function has decoded the payload. See [`IdSource::decoded`].
    Decoded(Arc<str>, Decode),
    /// The values at all of these JSON pointers together. See [`IdSource::json_fields`].
    JsonFields(Arc<[Arc<str>]>),
}

/// The function type of [`IdSource::Custom`].
pub type CustomId = Arc<dyn Fn(&Delivery) -> Option<String> + Send + Sync>;

impl fmt::Debug for IdSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CloudEvents => f.write_str("CloudEvents"),
            Self::Header(name) => write!(f, "Header({name:?})"),
            Self::DebeziumOutbox(name) => write!(f, "DebeziumOutbox({name:?})"),
            Self::MassTransit => f.write_str("MassTransit"),
            Self::JsonPointer(pointer) => write!(f, "JsonPointer({pointer:?})"),
            Self::JsonFields(pointers) => write!(f, "JsonFields({pointers:?})"),
            Self::RecordKey => f.write_str("RecordKey"),
            Self::Position => f.write_str("Position"),
            Self::Custom(_) => f.write_str("Custom"),
            Self::Lookup(_) => f.write_str("Lookup"),
            Self::Decoded(pointer, _) => write!(f, "Decoded({pointer:?})"),
        }
    }
}

impl IdSource {
    /// Uses the `source` and `id` attributes of a [CloudEvent](https://cloudevents.io), which together identify it.
    ///
    /// In **binary** mode the attributes are headers: `ce_id` (Kafka), `ce-id` (HTTP, percent-decoded),
    /// `cloudEvents:id` or `cloudEvents_id` (AMQP), and likewise for `source`. In **structured** mode, which has the
    /// content type `application/cloudevents+json`, they are in the payload and the attribute headers are ignored. An
    /// event has the same ID in both modes. An event without that content type, as Dapr sends it, is recognized by
    /// its `specversion` if no source yields an ID.
    ///
    /// An event has no ID if either attribute is missing, ambiguous or unreadable, or if the event is a batch or in a
    /// format other than JSON. No other source is tried in that case. For a message that is not an event, the next
    /// source is tried.
    ///
    /// The message ID is `ce:<length of source in bytes>:<source>:<id>`, for example `ce:7:/orders:42`. If that
    /// exceeds 255 bytes, it is `ce-sha256:<hash>:` followed by as much of the source as fits. Different events never
    /// get the same ID. A message ID does not record which [`IdSource`] it came from, so the same text in another
    /// configured header identifies the same operation.
    ///
    /// Use [`FingerprintPolicy::CloudEvent`] if an event can arrive in either mode. Its payload differs between the
    /// modes, which would otherwise be a conflict.
    ///
    /// [`FingerprintPolicy::CloudEvent`]: crate::FingerprintPolicy::CloudEvent
    #[must_use]
    pub const fn cloud_events() -> Self {
        Self::CloudEvents
    }

    /// Uses the header `id` of [Debezium's outbox event router][router], which contains the key of the outbox row.
    ///
    /// The value may be plain text, or text as Kafka Connect's header converters encode it: a JSON string or
    /// `{"schema":…,"payload":…}`. All three forms give the same ID. For a binary key (`BINARY(16)`), use
    /// [`IdSource::custom`]. For a header with another name, use [`IdSource::DebeziumOutbox`].
    ///
    /// [router]: https://debezium.io/documentation/reference/stable/transformations/outbox-event-router.html
    #[must_use]
    pub fn debezium_outbox() -> Self {
        Self::DebeziumOutbox("id".into())
    }

    /// Uses MassTransit's header `MessageId`, or else `messageId` in an envelope with the content type
    /// `application/vnd.masstransit+json`. This ID is new for each publish. A message that MassTransit itself
    /// redelivers (`MT-Redelivery-Count`) is a separate operation with the ID `<id>#retry-1`.
    ///
    /// No suffix is added if the count is 0, or if MassTransit gave the redelivery a new ID.
    #[must_use]
    pub const fn mass_transit() -> Self {
        Self::MassTransit
    }

    /// Uses the header called `name`.
    #[must_use]
    pub fn header(name: impl Into<Arc<str>>) -> Self {
        Self::Header(name.into())
    }

    /// Uses the member at `pointer` in a JSON payload, such as `/event/id`.
    #[must_use]
    pub fn json_pointer(pointer: impl Into<Arc<str>>) -> Self {
        Self::JsonPointer(pointer.into())
    }

    /// Uses several members of a JSON payload together, such as `["/order", "/event"]`. Each is read as by
    /// [`IdSource::JsonPointer`]. A message that has only some of them has no usable ID.
    ///
    /// The ID is the values joined by `/`, as in `42/shipped`, with `/` and `%` percent-encoded in each value. If that
    /// is too long, the ID is `sha256:` followed by its hash.
    #[doc(alias("composite", "compound"))]
    #[must_use]
    pub fn json_fields(pointers: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        Self::JsonFields(pointers.into_iter().map(|pointer| Arc::from(pointer.as_ref())).collect())
    }

    /// Uses the ID that `function` returns.
    #[must_use]
    pub fn custom(function: impl Fn(&Delivery) -> Option<String> + Send + Sync + 'static) -> Self {
        Self::Custom(Arc::new(function))
    }

    /// Uses the ID that an async `function` looks up, for example in a database.
    ///
    /// An `Ok` result is final, including `Ok(None)`, which means that there is no ID. If the function returns an
    /// error or takes longer than a third of the lease, the lookup is retried with a growing delay of up to 10 s.
    /// Meanwhile the message is not claimed or dead-lettered, and no attempt is counted. Later messages in its lane
    /// wait too, the other lanes continue, and the worker reports a health issue.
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

    /// Uses the member at `pointer` in a payload that is not plain JSON. `decode` converts the payload to JSON or
    /// returns an [error](Undecoded).
    #[must_use]
    pub fn decoded<F, Fut>(pointer: impl Into<Arc<str>>, decode: F) -> Self
    where
        F: Fn(Delivery) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Value, Undecoded>> + Send + 'static,
    {
        Self::Decoded(pointer.into(), Arc::new(move |delivery| decode(delivery).boxed()))
    }

    pub(super) const fn reads_json(&self) -> bool {
        matches!(self, Self::JsonPointer(_) | Self::JsonFields(_))
    }

    /// For a source that [reads JSON](Self::reads_json): returns its ID, from the values that `read` finds at a pointer.
    pub(super) fn read_pointers(
        &self,
        normalized: bool,
        mut read: impl FnMut(&str) -> Result<Option<MessageId>, IdError>,
    ) -> Result<Option<MessageId>, IdError> {
        match self {
            Self::JsonPointer(pointer) => read(pointer),
            Self::JsonFields(pointers) => derived::from_fields(pointers, normalized, read),
            _ => Ok(None),
        }
    }

    /// Returns whether this source is a user's function. Such a source is called only once, with the original
    /// delivery.
    pub(super) const fn is_function(&self) -> bool {
        matches!(self, Self::Custom(_) | Self::Lookup(_) | Self::Decoded(..))
    }
}

/// Reads the ID from a synchronous source. Returns `Ok(None)` if the source contains no ID.
pub(super) fn extract_id(
    source: &IdSource,
    delivery: &Delivery,
    normalized: bool,
) -> Result<Option<MessageId>, IdError> {
    match source {
        IdSource::CloudEvents => match cloud_event::identity(delivery)? {
            Some(event) if normalized => {
                let source = normalize::normalize_id(&event.source);
                let id = normalize::normalize_id(&event.id);
                Ok(Some(event_id::event_id(&cloud_event::Identity { source, id })?))
            }
            Some(event) => Ok(Some(event_id::event_id(&event)?)),
            None => Ok(None),
        },
        IdSource::Header(name) => {
            // If the header is repeated, a missing value conflicts with a present one.
            let mut values = delivery.header(name);
            let first = values.next();
            if values.any(|other| Some(other) != first) {
                return Err(IdError::Ambiguous);
            }
            id_from_bytes(first.flatten().map(AsRef::as_ref))
        }
        IdSource::DebeziumOutbox(name) => frameworks::debezium(delivery, name),
        IdSource::MassTransit => frameworks::mass_transit(delivery),
        IdSource::JsonPointer(_) | IdSource::JsonFields(_) => id_from_json(delivery, source, normalized),
        IdSource::RecordKey => id_from_bytes(delivery.key().map(AsRef::as_ref)),
        IdSource::Position => id_from_position(delivery).transpose(),
        IdSource::Custom(function) => {
            let found = caught_at(delivery.position(), || function(delivery)).ok_or(IdError::Panicked)?;
            Ok(found.map(MessageId::new).transpose()?)
        }
        // Async sources are awaited in `Identify::search`.
        IdSource::Lookup(_) | IdSource::Decoded(..) => Ok(None),
    }
}

fn id_from_bytes(bytes: Option<&[u8]>) -> Result<Option<MessageId>, IdError> {
    Ok(bytes.map(MessageId::from_bytes).transpose()?)
}

fn id_from_json(
    delivery: &Delivery,
    source: &IdSource,
    normalized: bool,
) -> Result<Option<MessageId>, IdError> {
    let payload = delivery.payload().map(AsRef::as_ref).unwrap_or_default();
    let Ok(value) = payload::read_rejecting_bom(payload) else { return Ok(None) };
    source.read_pointers(normalized, |pointer| id_at_pointer(&value, pointer))
}

pub(super) fn id_at_pointer(value: &Value, pointer: &str) -> Result<Option<MessageId>, IdError> {
    match value.pointer(pointer) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) => Ok(Some(MessageId::new(text)?)),
        // Accept only integers, because 1.0 and 1 would be two IDs for the same number.
        Some(Value::Number(number)) if number.is_u64() || number.is_i64() => {
            Ok(Some(MessageId::new(number.to_string())?))
        }
        Some(_) => Err(IdError::Malformed("the value is neither a string nor an integer of at most 64 bits")),
    }
}

pub(super) fn id_from_position(delivery: &Delivery) -> Option<Result<MessageId, IdError>> {
    let position = delivery.position();
    position.offset()?;
    // `Display` escapes the topic name, so a crafted name cannot forge a position in another topic.
    Some(MessageId::new(position.to_string()).map_err(IdError::from))
}
