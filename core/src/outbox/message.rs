//! [`Message`], the builder for an outbox message, and its stored encoding.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{Bound, SendError};
use crate::message::fingerprint::Fingerprint;
use crate::message::format::Part;
use crate::store::queue::EntryId;

/// A message to [send](crate::Context::send) through the outbox. `Debug` shows only its destination and size.
///
/// # Examples
///
/// ```
/// use einmal::outbox::Message;
/// use einmal::{Context, Failure};
///
/// async fn bill(context: Context) -> Result<(), Failure> {
///     let (customer, cents): (String, u64) = context.json()?;
///     // The invoices of one customer are delivered in order.
///     context.send(Message::to("invoices").named("invoice").in_order_of(&customer).json(&cents)?)?;
///     Ok(())
/// }
/// ```
#[derive(Clone)]
#[must_use]
pub struct Message {
    pub(super) destination: Cow<'static, str>,
    pub(super) name: Option<Cow<'static, str>>,
    pub(super) delay: Duration,
    pub(super) content: Content,
    order: Order,
    pub(super) job: Option<SentJob>,
}

/// What a message is ordered by.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    /// Its record key, if it has one.
    RecordKey,
    OrderingKey,
    /// Its ordering key together with its address.
    PerAddress,
    None,
}

/// What distinguishes the message of a job from other outbox messages.
#[derive(Clone, Copy)]
pub(crate) struct SentJob {
    pub(crate) id: EntryId,
    /// The limit of the job's queue.
    pub(crate) bound: Bound,
}

/// The content that a destination receives. It is stored as [`VERSION`] followed by its postcard encoding.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Content {
    pub(crate) ordering_key: Option<Bytes>,
    pub(crate) key: Option<Bytes>,
    pub(crate) partition: Option<i32>,
    pub(crate) address: Option<String>,
    pub(crate) content_type: Option<Cow<'static, str>>,
    pub(crate) headers: Vec<(Cow<'static, str>, Bytes)>,
    /// The CloudEvent attributes, except for `id` and `specversion`.
    pub(crate) attributes: Vec<(String, String)>,
    pub(crate) payload: Option<Bytes>,
    /// Set for one event of several. It is stored after the other fields, and only if it is set.
    #[serde(skip)]
    pub(crate) part: Option<Box<Part>>,
    /// Whether `key` orders the message. `ordering_key` is then unset. It is stored as [`KEY_ORDER_SUFFIX`].
    #[serde(skip)]
    pub(crate) is_ordered_by_key: bool,
}

/// The format version of an encoded [`Content`].
const VERSION: u8 = 1;
/// The version of an event whose payload is stored separately. With [`VERSION`], it would look like a tombstone.
const SHARED_VERSION: u8 = 2;
/// Ends an encoding that has a part.
const PART_SUFFIX: &[u8] = b"\xffpt";
/// Follows the fields of a message that its record key orders. No part begins with these bytes.
const KEY_ORDER_SUFFIX: &[u8] = b"\0ko";

impl Message {
    /// Creates an empty message to a destination that the [`Outbox`](super::Outbox) declares.
    pub fn to(destination: impl Into<Cow<'static, str>>) -> Self {
        let content = Content { payload: Some(Bytes::new()), ..Content::default() };
        Self {
            destination: destination.into(),
            name: None,
            delay: Duration::ZERO,
            content,
            order: Order::RecordKey,
            job: None,
        }
    }

    pub(crate) fn from_job(queue: String, content: Content, delay: Duration, job: SentJob) -> Self {
        // A job's `key` holds its ID.
        Self { delay, content, order: Order::OrderingKey, job: Some(job), ..Self::to(queue) }
    }

    /// Names the message within its operation. The name must be unique within the attempt.
    ///
    /// The message ID is derived from the store, the operation's key, the payload and this name, or for an unnamed
    /// message the number of unnamed messages sent before it. If the operation runs again, as after a restore, an equal
    /// payload therefore has the same ID. Only an operator's `force` changes that ID.
    pub fn named(mut self, name: impl Into<Cow<'static, str>>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets the ordering key. Messages with the same key and destination are delivered in the order in which they
    /// were stored, and a dead letter holds back the later ones. By default, the [`key`](Message::key) orders a message.
    #[doc(alias = "ordering_key")]
    pub fn in_order_of(mut self, key: impl AsRef<[u8]>) -> Self {
        self.content.ordering_key = Some(Bytes::copy_from_slice(key.as_ref()));
        self.order = Order::OrderingKey;
        self
    }

    /// Delivers the message in no particular order, although it has a [`key`](Message::key). Many messages with one key
    /// can then be in flight concurrently.
    ///
    /// ```
    /// # use einmal::outbox::Message;
    /// let click = Message::to("clicks").key("front-page").unordered();
    /// ```
    pub fn unordered(mut self) -> Self {
        self.content.ordering_key = None;
        self.order = Order::None;
        self
    }

    /// Sets an ordering key that applies separately to each [address](Message::address). Use it for webhooks, so that
    /// one customer's outage does not block the same events for another customer.
    ///
    /// There is no order between these messages and those that were sent with [`in_order_of`](Message::in_order_of).
    ///
    /// ```
    /// # use einmal::outbox::Message;
    /// let paid = Message::to("customers").address("endpoint-17").in_order_per_address("order-1041");
    /// ```
    #[doc(alias = "in_order_per_endpoint")]
    pub fn in_order_per_address(self, key: impl AsRef<[u8]>) -> Self {
        Self { order: Order::PerAddress, ..self.in_order_of(key) }
    }

    /// Puts the order into the content. An order per address makes the address part of the ordering key. The result is
    /// stored and compared between processes, so its format must never change.
    pub(super) fn resolve_ordering_key(&mut self) {
        self.content.is_ordered_by_key = self.order == Order::RecordKey && self.content.key.is_some();
        if self.order == Order::PerAddress
            && let Content { ordering_key: Some(ordering_key), address: Some(address), key, .. } =
                &mut self.content
        {
            key.get_or_insert_with(|| ordering_key.clone());
            *ordering_key =
                [format!("{}:{address}:", address.len()).as_bytes(), ordering_key].concat().into();
        }
    }

    /// Returns the fingerprint that tells this message from another with the same ID. It leaves out the headers and
    /// most attributes, because a retry has another trace context or timestamp.
    ///
    /// A message with a name or an event type gets a different fingerprint version, so that a store does not compare
    /// it with the [`content_fingerprint`](Self::content_fingerprint) that an existing record can have for it.
    pub(super) fn fingerprint(&self) -> Option<Fingerprint> {
        let content = self.content_fingerprint()?;
        let attributes = &self.content.attributes;
        if self.name.is_none() && attributes.is_empty() {
            return Some(content);
        }
        let event =
            ["source", "type", "subject"].map(|wanted| attributes.iter().find(|(name, _)| name == wanted));
        let parts = (postcard::to_vec(&content).ok()?, &self.name, event);
        Some(Fingerprint::canonical_json(Some(&serde_json::to_vec(&parts).ok()?), &[]))
    }

    /// Returns the fingerprint of the payload, the address and the keys.
    pub(super) fn content_fingerprint(&self) -> Option<Fingerprint> {
        let content = &self.content;
        let payload = Fingerprint::canonical_json(content.payload.as_deref(), &[]);
        let parts = (payload, &content.address, &content.key, &content.ordering_key);
        Some(Fingerprint::raw(Some(&postcard::to_vec(&parts).ok()?)))
    }

    /// Sets the payload to `value` as JSON, and the content type to `application/json` unless one is set.
    ///
    /// # Errors
    /// When `value` can't be serialized.
    pub fn json<T: Serialize + ?Sized>(mut self, value: &T) -> Result<Self, SendError> {
        let payload = serde_json::to_vec(value).map_err(|error| SendError::Json(error.classify()))?;
        self.content.content_type.get_or_insert(Cow::Borrowed("application/json"));
        Ok(self.payload(payload))
    }

    /// Sets the payload.
    pub fn payload(mut self, payload: impl Into<Bytes>) -> Self {
        self.content.payload = Some(payload.into());
        self
    }

    /// Removes the payload. In Kafka this makes the record a tombstone, and other destinations receive an empty
    /// payload.
    pub fn tombstone(mut self) -> Self {
        self.content.payload = None;
        self
    }

    /// Sets the content type of the payload.
    pub fn content_type(mut self, content_type: impl Into<Cow<'static, str>>) -> Self {
        self.content.content_type = Some(content_type.into());
        self
    }

    /// Adds a header. A `traceparent` header replaces the one that would be propagated.
    ///
    /// The header `message-id` is reserved for Einmal.
    pub fn header(mut self, name: impl Into<Cow<'static, str>>, value: impl AsRef<[u8]>) -> Self {
        let name = name.into();
        // RabbitMQ carries the content type as a property.
        if name.eq_ignore_ascii_case("content-type")
            && let Ok(content_type) = std::str::from_utf8(value.as_ref())
        {
            return self.content_type(content_type.to_owned());
        }
        self.content.headers.push((name, Bytes::copy_from_slice(value.as_ref())));
        self
    }

    /// Makes the message a CloudEvent with this `source` and type, in the destination's binary mode. The event's ID
    /// is the message ID.
    pub fn cloud_event(self, source: impl Into<String>, event_type: impl Into<String>) -> Self {
        self.attribute("source", source).attribute("type", event_type)
    }

    /// Sets another [CloudEvent](Message::cloud_event) attribute, such as `subject` or `time`.
    pub fn attribute(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        let name = name.into();
        self.content.attributes.retain(|(other, _)| *other != name);
        self.content.attributes.push((name, value.into()));
        self
    }

    /// Sets the address within the destination: the routing key for RabbitMQ, or the endpoint for a webhook.
    ///
    /// An operator sees it as the header `einmal-address`. If a delivery to a customer's endpoint fails, the relay
    /// logs the address, unless it contains `://` or `@`.
    pub fn address(mut self, address: impl Into<String>) -> Self {
        self.content.address = Some(address.into());
        self
    }

    /// Sets the Kafka record key, or the message group of an SQS FIFO queue.
    ///
    /// It is also the ordering key, unless you call [`in_order_of`](Message::in_order_of) or
    /// [`unordered`](Message::unordered). Its dead letter then holds back the later messages with this key.
    pub fn key(mut self, key: impl AsRef<[u8]>) -> Self {
        self.content.key = Some(Bytes::copy_from_slice(key.as_ref()));
        self
    }

    /// Sets the Kafka partition, instead of deriving it from the key.
    pub const fn partition(mut self, partition: i32) -> Self {
        self.content.partition = Some(partition);
        self
    }

    /// Delays the message by up to ten years. It joins the order of its key when the delay has passed.
    ///
    /// The relay finds a due message within about a second.
    pub const fn after(mut self, delay: Duration) -> Self {
        self.delay = delay;
        self
    }
}

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Message(to {:?}, {} bytes)",
            self.destination,
            self.content.payload.as_ref().map_or(0, Bytes::len)
        )
    }
}

impl Content {
    /// Rejects content that no destination could accept.
    pub(super) fn check(&self) -> Result<(), &'static str> {
        let is_name = |name: &str| (1..=255).contains(&name.len()) && !name.contains(char::is_control);
        let is_attribute = |name: &str| {
            is_name(name) && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
        };
        let has =
            |wanted: &str| self.attributes.iter().any(|(name, value)| name == wanted && !value.is_empty());
        Err(if !self.headers.iter().all(|(name, _)| is_name(name)) {
            "a header name must have 1 to 255 bytes and no control characters"
        } else if self.headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("message-id")) {
            "the header `message-id` is set by Einmal: use another header for your own ID"
        } else if self.content_type.as_deref().is_some_and(|content_type| !is_name(content_type)) {
            "a content type must have 1 to 255 bytes and no control characters"
        } else if !self.attributes.iter().all(|(name, _)| is_attribute(name)) {
            "a CloudEvent attribute name may contain only a-z and 0-9"
        } else if self
            .attributes
            .iter()
            .any(|(name, _)| ["id", "specversion", "datacontenttype"].contains(&name.as_str()))
        {
            "a CloudEvent's `id` and `specversion` are set by Einmal, and `datacontenttype` is set with `content_type`"
        } else if !(self.attributes.is_empty() || has("source") && has("type")) {
            "a CloudEvent needs a source and a type: call `cloud_event`"
        } else if self.partition.is_some_and(i32::is_negative) {
            "a partition must not be negative"
        } else {
            return Ok(());
        })
    }

    /// Returns the [order hash](crate::store::queue::Entry::order) of the entry `id` with this content. It is stored and
    /// compared between processes, so it must never change.
    pub(crate) fn order_hash(&self, id: EntryId) -> u64 {
        xxh3_64(self.effective_ordering_key().unwrap_or(id.as_bytes()))
    }

    /// Returns the key that orders the message, which may be its record key.
    pub(crate) fn effective_ordering_key(&self) -> Option<&[u8]> {
        if self.is_ordered_by_key { self.key.as_deref() } else { self.ordering_key.as_deref() }
    }

    pub(crate) fn encode(&self) -> Option<Bytes> {
        let is_shared =
            self.payload.is_none() && self.part.as_ref().is_some_and(|part| part.original.is_some());
        let version = if is_shared { SHARED_VERSION } else { VERSION };
        let mut bytes = vec![version; 1 + postcard::serialized_size(self).ok()?];
        postcard::to_slice(self, bytes.get_mut(1..)?).ok()?;
        if let Some(part) = &self.part {
            bytes = [&bytes, postcard::to_vec(part).ok()?.as_slice(), PART_SUFFIX].concat();
        } else if self.is_ordered_by_key {
            bytes.extend_from_slice(KEY_ORDER_SUFFIX);
        }
        Some(bytes.into())
    }

    /// Reads only the ordering key, without copying the payload.
    pub(crate) fn decode_ordering_key(body: &[u8]) -> Option<&[u8]> {
        let [VERSION | SHARED_VERSION, fields @ ..] = body else { return None };
        postcard::from_bytes(fields).ok()?
    }

    /// Reads only the address, without copying the payload.
    pub(crate) fn decode_address(body: &[u8]) -> Option<&[u8]> {
        type Field<'a> = Option<&'a [u8]>;
        let (_ordering_key, _key, _partition, address): (Field<'_>, Field<'_>, Option<i32>, Field<'_>) =
            postcard::from_bytes(body.strip_prefix(&[VERSION])?).ok()?;
        address
    }

    /// Turns the `start` of an encoding into a complete one. A sample takes the place of the payload: its length and
    /// its first bytes, which tell most payloads apart. Returns `None` if `start` ends before that.
    pub(crate) fn complete_start(start: &[u8]) -> Option<Bytes> {
        const SAMPLE_LEN: usize = 1024;
        type Field<'a> = Option<&'a [u8]>;
        type Pairs<'a> = Vec<(&'a [u8], &'a [u8])>;
        type BeforePayload<'a> =
            (Field<'a>, Field<'a>, Option<i32>, Field<'a>, Field<'a>, Pairs<'a>, Pairs<'a>);
        let [VERSION | SHARED_VERSION, fields @ ..] = start else { return None };
        let (before_payload, rest) = postcard::take_from_bytes::<BeforePayload<'_>>(fields).ok()?;
        let sample = Some(rest.get(..SAMPLE_LEN)?);
        postcard::to_vec(&(VERSION, before_payload, sample)).ok().map(Bytes::from)
    }

    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        let [version @ (VERSION | SHARED_VERSION), fields @ ..] = body else { return None };
        let (content, rest): (Self, _) = postcard::take_from_bytes(fields).ok()?;
        let part: Option<Box<Part>> = postcard::from_bytes(rest).ok();
        let is_ordered_by_key = rest == KEY_ORDER_SUFFIX;
        (*version == VERSION || part.is_some()).then_some(Self { part, is_ordered_by_key, ..content })
    }

    /// Rules out nearly all other entries without decoding them.
    pub(crate) fn may_have_part(body: &[u8]) -> bool {
        body.ends_with(PART_SUFFIX)
    }
}
