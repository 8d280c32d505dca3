//! [`Delivery`], a message as an adapter passes it to Einmal, and its [`Position`] in the source.

use std::any::Any;
use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use crate::clock::Timestamp;
use crate::message::delivery_id::DeliveryId;
use crate::message::format::{Event, OriginalId, Part, View, celery};
use crate::message::marks::Marks;
use crate::message::origin::Origin;
use crate::message::{expiry, trace_context};

/// The position of a delivery in its source: a queue, or a topic with partition and offset.
///
/// # Examples
///
/// ```
/// use einmal::Position;
///
/// let kafka = Position::in_log("orders", 3, 4711);
/// assert_eq!((kafka.partition(), kafka.offset()), (Some(3), Some(4711)));
///
/// let rabbitmq = Position::in_queue("orders");
/// assert_eq!(rabbitmq.offset(), None);
/// ```
#[derive(Clone, PartialEq, Eq, Hash, Debug, PartialOrd, Ord)]
pub struct Position {
    source: Arc<str>,
    partition: Option<i32>,
    offset: Option<i64>,
}

impl Position {
    /// Creates a position in a log such as a Kafka topic. A redelivery has the same position.
    #[must_use]
    pub fn in_log(topic: impl Into<Arc<str>>, partition: i32, offset: i64) -> Self {
        Self { source: topic.into(), partition: Some(partition), offset: Some(offset) }
    }

    /// Creates a position in a queue, where messages have no offset.
    #[must_use]
    pub fn in_queue(queue: impl Into<Arc<str>>) -> Self {
        Self { source: queue.into(), partition: None, offset: None }
    }

    /// Returns the name of the topic or queue.
    #[must_use]
    pub fn source(&self) -> &Arc<str> {
        &self.source
    }

    /// Returns the partition, if the source is a log.
    #[must_use]
    pub const fn partition(&self) -> Option<i32> {
        self.partition
    }

    /// Returns the offset, if the source is a log.
    #[must_use]
    pub const fn offset(&self) -> Option<i64> {
        self.offset
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        super::id::write_escaped(f, &self.source)?;
        if let Some(partition) = self.partition {
            write!(f, "[{partition}]")?;
        }
        match self.offset {
            Some(offset) => write!(f, "@{offset}"),
            None => Ok(()),
        }
    }
}

/// A header's name and value. A name can occur more than once, and a value can be missing or invalid UTF-8.
pub type Header = (Arc<str>, Option<Bytes>);

/// One delivery of a message. It is cheap to clone.
///
/// `Debug` shows its position and size, but never its payload, key or header values.
///
/// # Examples
///
/// ```
/// use einmal::{Delivery, Identify, Position};
///
/// let delivery = Delivery::new(Position::in_queue("payments"), Some("100".into()))
///     .with_key(Some("customer-42".into()))
///     .with_headers(vec![("message-id".into(), Some("payment-1".into()))]);
/// assert_eq!(Identify::default().identify(&delivery)?.as_str(), "payment-1");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Delivery(Arc<Parts>);

#[derive(Clone)]
struct Parts {
    id: DeliveryId,
    size: usize,
    payload: Option<Bytes>,
    json: Option<Bytes>,
    view: Option<Arc<View>>,
    part: Option<Box<Part>>,
    key: Option<Bytes>,
    /// `Some` once `order_by_field` has been applied. The inner value is `None` if the message lacks the field.
    field_key: Option<Option<Bytes>>,
    route: Option<Bytes>,
    headers: Vec<Header>,
    position: Position,
    origin: Option<Origin>,
    attempt_hint: Option<u32>,
    redelivered: Option<bool>,
    marks: Marks,
    sent_at: Option<Timestamp>,
    expires_at: Option<Timestamp>,
    original: Option<Arc<dyn Any + Send + Sync>>,
}

/// For adapters: the broker client's [original message](Delivery::original) in serialized form, as it is stored with
/// a dead letter. See [`Settings::originals`](crate::Settings::originals).
#[doc(hidden)]
#[derive(Clone)]
pub struct KeptOriginal(pub Bytes);

impl fmt::Debug for KeptOriginal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeptOriginal({} bytes)", self.0.len())
    }
}

impl Delivery {
    /// Creates a delivery of `payload` at `position`, without a key or headers.
    ///
    /// `None` means no payload, as in a Kafka tombstone, which differs from an empty payload.
    #[must_use]
    pub fn new(position: Position, payload: Option<Bytes>) -> Self {
        let size = payload.as_ref().map_or(0, Bytes::len);
        Self(Arc::new(Parts {
            id: DeliveryId::new(),
            size,
            payload,
            json: None,
            view: None,
            part: None,
            key: None,
            field_key: None,
            route: None,
            headers: Vec::new(),
            position,
            origin: None,
            redelivered: None,
            marks: Marks::default(),
            attempt_hint: None,
            sent_at: None,
            expires_at: None,
            original: None,
        }))
    }

    /// Sets the record key.
    #[must_use]
    pub fn with_key(self, key: Option<Bytes>) -> Self {
        self.change(|parts| parts.key = key)
    }

    /// Sets the headers, in order. The header `einmal-expires-at` becomes the [expiry time](Self::expires_at) instead.
    #[must_use]
    pub fn with_headers(self, mut headers: Vec<Header>) -> Self {
        self.change(|parts| {
            let expires_at = expiry::take_header(&mut headers).or(parts.expires_at);
            parts.expires_at = expires_at.into_iter().chain(celery::expires(&headers)).min();
            parts.headers = headers;
        })
    }

    /// Sets the system that the delivery comes from, such as its cluster.
    #[must_use]
    pub fn with_origin(mut self, origin: Origin) -> Self {
        Arc::make_mut(&mut self.0).origin = Some(origin);
        self
    }

    pub(crate) fn origin(&self) -> Option<&Origin> {
        self.0.origin.as_ref()
    }

    /// See [`route`](super::route).
    pub(crate) fn route(&self) -> Option<&Bytes> {
        self.0.route.as_ref()
    }

    pub(crate) fn with_route(mut self, route: Option<Bytes>) -> Self {
        Arc::make_mut(&mut self.0).route = route;
        self
    }

    pub(crate) fn marks(&self) -> Marks {
        self.0.marks
    }

    pub(super) fn marks_mut(&mut self) -> &mut Marks {
        &mut Arc::make_mut(&mut self.0).marks
    }

    /// Sets the broker's delivery count, starting at 1. It is only informational, because Einmal counts attempts
    /// itself.
    #[must_use]
    pub fn with_attempt_hint(self, attempt: Option<u32>) -> Self {
        self.change(|parts| parts.attempt_hint = attempt)
    }

    /// Sets whether the broker may have delivered this message before. A source without offsets needs it for
    /// [`InboxMode::SingleWrite`](crate::InboxMode::SingleWrite), which finds crash loops by it.
    ///
    /// # Examples
    ///
    /// ```
    /// use einmal::{Delivery, Position};
    ///
    /// let delivery = Delivery::new(Position::in_queue("orders"), None).with_redelivered(true);
    /// assert_eq!(delivery.redelivered(), Some(true));
    /// ```
    #[must_use]
    pub fn with_redelivered(mut self, redelivered: bool) -> Self {
        Arc::make_mut(&mut self.0).redelivered = Some(redelivered);
        self
    }

    /// Returns whether the broker may have delivered this message before, or `None` if the source does not say.
    #[must_use]
    pub fn redelivered(&self) -> Option<bool> {
        self.0.redelivered
    }

    /// Sets the time at which the message was sent, according to the producer or the broker.
    #[must_use]
    pub fn with_sent_at(self, at: Option<Timestamp>) -> Self {
        self.change(|parts| parts.sent_at = at)
    }

    /// Sets the [expiry time](Self::expires_at), for your own adapter or for a test.
    #[must_use]
    pub fn with_expires_at(self, at: Option<Timestamp>) -> Self {
        self.change(|parts| parts.expires_at = at)
    }

    /// Attaches the broker client's own message, for details that headers can't express.
    #[must_use]
    pub fn with_original<T: Any + Send + Sync>(self, original: T) -> Self {
        self.change(|parts| parts.original = Some(Arc::new(original)))
    }

    /// Sets the JSON that the payload wraps, for example in a form field. [`Context::json`](crate::Context::json)
    /// then reads this instead of the payload.
    #[must_use]
    pub fn with_json(self, json: Bytes) -> Self {
        self.change(|parts| parts.json = Some(json))
    }

    pub(super) fn delivery_id(&self) -> DeliveryId {
        self.0.id
    }

    pub(super) fn with_delivery_id(mut self, id: DeliveryId) -> Self {
        Arc::make_mut(&mut self.0).id = id;
        self
    }

    pub(crate) fn with_position(self, position: Position) -> Self {
        self.change(|parts| parts.position = position)
    }

    pub(crate) fn with_payload(self, payload: Option<Bytes>) -> Self {
        self.change(|parts| parts.payload = payload)
    }

    /// Replaces the payload, and drops the JSON that the old one wrapped.
    pub(crate) fn with_new_payload(self, payload: Bytes) -> Self {
        self.with_payload(Some(payload)).change(|parts| parts.json = None)
    }

    pub(super) fn with_field_key(mut self, key: Option<Bytes>) -> Self {
        Arc::make_mut(&mut self.0).field_key = Some(key);
        self
    }

    /// Returns whether the ordering key, or its absence, comes from `order_by_field`.
    pub(crate) fn is_ordered_by_field(&self) -> bool {
        self.0.field_key.is_some()
    }

    /// Changes the headers but not the size, by which a message that is fetched again is recognized.
    pub(super) fn with_uncounted_headers(mut self, change: impl FnOnce(&mut Vec<Header>)) -> Self {
        change(&mut Arc::make_mut(&mut self.0).headers);
        self
    }

    pub(crate) fn with_view(mut self, view: View) -> Self {
        Arc::make_mut(&mut self.0).view = Some(Arc::new(view));
        self
    }

    pub(crate) fn with_part(mut self, part: Option<Part>) -> Self {
        Arc::make_mut(&mut self.0).part = part.map(Box::new);
        self
    }

    pub(crate) fn part(&self) -> Option<&Part> {
        self.0.part.as_deref()
    }

    /// Returns `Some` for a stored event whose payload has yet to be read from the store.
    pub(crate) fn unloaded_original(&self) -> Option<OriginalId> {
        self.part()?.original.filter(|_| self.0.payload.is_none())
    }

    pub(crate) fn without_view(mut self) -> Self {
        if self.is_decoded() {
            Arc::make_mut(&mut self.0).view = None;
        }
        self
    }

    pub(crate) fn json(&self) -> Option<&Bytes> {
        self.event().map_or_else(|| self.original_json(), Event::data)
    }

    pub(super) fn original_json(&self) -> Option<&Bytes> {
        self.0.json.as_ref().or(self.payload())
    }

    /// Returns what was set with [`with_json`](Self::with_json).
    pub(crate) fn decoded_json(&self) -> Option<&Bytes> {
        self.0.json.as_ref()
    }

    fn change(mut self, change: impl FnOnce(&mut Parts)) -> Self {
        let parts = Arc::make_mut(&mut self.0);
        change(parts);
        let len = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
        let headers = parts.headers.iter().map(|(name, value)| name.len() + len(value));
        parts.size = len(&parts.payload) + len(&parts.key) + headers.sum::<usize>();
        self
    }

    /// Returns the payload as it was sent, or `None` if the message has none. See also [`data`](Self::data).
    #[must_use]
    pub fn payload(&self) -> Option<&Bytes> {
        self.0.payload.as_ref()
    }

    /// Returns the event that the consumer's [format](crate::format) has decoded, or `None` without a format.
    #[must_use]
    pub fn event(&self) -> Option<&Event> {
        let View::Event { event, .. } = self.0.view.as_deref()? else { return None };
        Some(event)
    }

    /// Returns the data of the decoded [event](Self::event). Without a format, it returns the payload.
    #[must_use]
    pub fn data(&self) -> Option<&Bytes> {
        self.event().map_or(self.payload(), Event::data)
    }

    /// Returns the ordering key of the decoded [event](Self::event) if it has one, and otherwise the [key](Self::key).
    /// With [`order_by_field`](crate::worker::WorkerBuilder::order_by_field), it returns only that field's value.
    #[must_use]
    pub fn ordering_key(&self) -> Option<&Bytes> {
        match &self.0.field_key {
            Some(key) => key.as_ref(),
            None => self.event().and_then(Event::ordering_key).or(self.key()),
        }
    }

    /// Returns whether a format was applied, even if it has found no event.
    pub(crate) fn is_decoded(&self) -> bool {
        self.0.view.is_some()
    }

    pub(crate) fn is_skipped(&self) -> bool {
        matches!(self.0.view.as_deref(), Some(View::Skipped))
    }

    pub(crate) fn decode_error(&self) -> Option<&str> {
        let View::Unreadable(reason) = self.0.view.as_deref()? else { return None };
        Some(reason)
    }

    /// Returns the event's index, if the message is a list of events.
    pub(crate) fn event_index(&self) -> Option<u32> {
        let View::Event { index, .. } = self.0.view.as_deref()? else { return None };
        *index
    }

    /// Like [`size`](Self::size), but a decoded event counts its data and its share of the original.
    pub(crate) fn footprint(&self) -> usize {
        match self.0.view.as_deref() {
            Some(View::Event { footprint, .. }) => *footprint,
            _ => self.0.size.saturating_add(self.unloaded_original().map_or(0, |id| id.len)),
        }
    }

    /// Returns the broker's record key. It determines the order of messages, and is neither the message ID nor the
    /// dedup key.
    #[must_use]
    pub fn key(&self) -> Option<&Bytes> {
        self.0.key.as_ref()
    }

    /// Returns all headers, in order.
    #[must_use]
    pub fn headers(&self) -> &[Header] {
        &self.0.headers
    }

    /// Returns the values of all headers named `name`, in order. The name is case-insensitive.
    pub fn header<'a>(&'a self, name: &'a str) -> impl Iterator<Item = Option<&'a Bytes>> {
        let named = self.0.headers.iter().filter(move |(n, _)| n.eq_ignore_ascii_case(name));
        named.map(|(_, value)| value.as_ref())
    }

    /// Returns the W3C `traceparent` header. It is `None` if the header is malformed. For versions after 00, it
    /// returns the part that version 00 defines.
    ///
    /// If a Kafka record has several of these headers, the last one counts. Any other message whose headers have
    /// different values has no `traceparent`.
    #[must_use]
    pub fn traceparent(&self) -> Option<&str> {
        trace_context::parent(self)
    }

    /// Returns the `tracestate` that belongs to the [`traceparent`](Delivery::traceparent). It is `None` if it is
    /// missing, is not printable ASCII, or exceeds 512 bytes. It is never recorded in spans, because vendors can put
    /// anything in it.
    #[must_use]
    pub fn tracestate(&self) -> Option<String> {
        trace_context::state(self)
    }

    /// Returns `traceparent` and `tracestate` as a map, from which an OpenTelemetry propagator can extract the
    /// context. The map is empty if there is no trace context.
    #[must_use]
    pub fn trace_context(&self) -> HashMap<String, String> {
        trace_context::carrier(self)
    }

    /// Returns the position in the source.
    #[must_use]
    pub fn position(&self) -> &Position {
        &self.0.position
    }

    /// Returns the broker's delivery count.
    #[must_use]
    pub fn attempt_hint(&self) -> Option<u32> {
        self.0.attempt_hint
    }

    /// Returns when the message was sent, according to the producer or the broker.
    #[must_use]
    pub fn sent_at(&self) -> Option<Timestamp> {
        self.0.sent_at
    }

    /// Returns when the message expires, if its publisher has set MQTT's message expiry interval, RabbitMQ's
    /// `expiration`, NATS's `Nats-TTL`, Celery's `expires` or a job's [`expires_at`](crate::jobs::Job::expires_at).
    /// [`OnExpired`](crate::OnExpired) decides whether it still runs after that.
    #[doc(alias("deadline", "ttl", "expiration"))]
    #[must_use]
    pub fn expires_at(&self) -> Option<Timestamp> {
        self.0.expires_at
    }

    /// Returns the broker client's own message, if the adapter attached one of type `T`.
    #[must_use]
    pub fn original<T: Any>(&self) -> Option<&T> {
        self.0.original.as_ref()?.downcast_ref()
    }

    /// Returns the size of the payload, key and headers, which counts towards the limit on bytes in flight.
    #[must_use]
    pub fn size(&self) -> usize {
        self.0.size
    }
}

impl fmt::Debug for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Delivery");
        debug.field("position", &format_args!("{}", self.0.position));
        debug.field("payload_len", &self.0.payload.as_ref().map(Bytes::len));
        debug.field("headers", &self.0.headers.len());
        debug.finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_omits_payload_key_and_headers() {
        let delivery = Delivery::new(Position::in_log("t", 1, 7), Some(Bytes::from_static(b"secret")))
            .with_key(Some(Bytes::from_static(b"hush")))
            .with_headers(vec![("authorization".into(), Some(Bytes::from_static(b"token")))]);
        let shown = format!("{delivery:?}");
        assert!(shown.contains("t[1]@7") && shown.contains("payload_len: Some(6)"), "{shown}");
        assert!(!["secret", "hush", "token"].iter().any(|text| shown.contains(text)), "{shown}");
        // The payload, the key, the header's name and the header's value.
        assert_eq!(delivery.size(), 6 + 4 + 13 + 5);
    }

    #[test]
    fn repeated_headers_keep_their_order() {
        let header = |value: &'static [u8]| ("Id".into(), Some(Bytes::from_static(value)));
        let delivery =
            Delivery::new(Position::in_queue("q"), None).with_headers(vec![header(b"1"), header(b"2")]);
        let values: Vec<_> = delivery.header("id").flatten().map(AsRef::as_ref).collect();
        assert_eq!(values, [b"1", b"2"]);
    }
}
