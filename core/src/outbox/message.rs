//! What is sent, and its form in the store.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::SendError;

/// A message to be [sent](crate::Context::send). `Debug` shows its destination and its size.
#[derive(Clone)]
#[must_use]
pub struct Message {
    pub(super) destination: Cow<'static, str>,
    pub(super) name: Option<Cow<'static, str>>,
    pub(super) delay: Duration,
    pub(super) content: Content,
}

/// What a destination gets. Its serde form is stored, behind [`VERSION`].
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Content {
    pub(crate) ordering_key: Option<Bytes>,
    pub(crate) key: Option<Bytes>,
    pub(crate) partition: Option<i32>,
    pub(crate) address: Option<String>,
    pub(crate) content_type: Option<Cow<'static, str>>,
    pub(crate) headers: Vec<(Cow<'static, str>, Bytes)>,
    /// Those of a CloudEvent, but for `id` and `specversion`.
    pub(crate) attributes: Vec<(String, String)>,
    pub(crate) payload: Option<Bytes>,
}

const VERSION: u8 = 1;

impl Message {
    /// An empty message to a destination that the [`Outbox`](super::Outbox) declares.
    pub fn to(destination: impl Into<Cow<'static, str>>) -> Self {
        let content = Content { payload: Some(Bytes::new()), ..Content::default() };
        Self { destination: destination.into(), name: None, delay: Duration::ZERO, content }
    }

    pub(crate) fn from_content(destination: String, content: Content, delay: Duration) -> Self {
        Self { destination: destination.into(), name: None, delay, content }
    }

    /// Names it within its operation. Its id is made of the name; without one, of how many unnamed ones were sent before it.
    pub fn named(mut self, name: impl Into<Cow<'static, str>>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// It is delivered after those with the same `key` that were stored before it, for the same destination. Without one it
    /// keeps no order.
    pub fn in_order_of(mut self, key: impl AsRef<[u8]>) -> Self {
        self.content.ordering_key = Some(Bytes::copy_from_slice(key.as_ref()));
        self
    }

    /// With `value` as its payload, and the content type `application/json` unless one is set.
    ///
    /// # Errors
    /// When `value` can't be written as JSON.
    pub fn json<T: Serialize + ?Sized>(mut self, value: &T) -> Result<Self, SendError> {
        let payload = serde_json::to_vec(value).map_err(|error| SendError::Json(error.classify()))?;
        self.content.content_type.get_or_insert(Cow::Borrowed("application/json"));
        Ok(self.payload(payload))
    }

    /// With these bytes as its payload.
    pub fn payload(mut self, payload: impl Into<Bytes>) -> Self {
        self.content.payload = Some(payload.into());
        self
    }

    /// Without a payload: in Kafka it deletes its key. Other destinations get an empty one.
    pub fn tombstone(mut self) -> Self {
        self.content.payload = None;
        self
    }

    /// What kind of payload it has.
    pub fn content_type(mut self, content_type: impl Into<Cow<'static, str>>) -> Self {
        self.content.content_type = Some(content_type.into());
        self
    }

    /// With one more header. A `traceparent` of its own takes the place of the one that would go on.
    pub fn header(mut self, name: impl Into<Cow<'static, str>>, value: impl AsRef<[u8]>) -> Self {
        let name = name.into();
        // RabbitMQ has a property for it.
        if name.eq_ignore_ascii_case("content-type")
            && let Ok(content_type) = std::str::from_utf8(value.as_ref())
        {
            return self.content_type(content_type.to_owned());
        }
        self.content.headers.push((name, Bytes::copy_from_slice(value.as_ref())));
        self
    }

    /// Makes it a CloudEvent of this `source` and type, in the binary mode of its destination. Its id is the message's.
    pub fn cloud_event(self, source: impl Into<String>, event_type: impl Into<String>) -> Self {
        self.attribute("source", source).attribute("type", event_type)
    }

    /// Sets another attribute of its [CloudEvent](Message::cloud_event), such as `subject` or `time`.
    pub fn attribute(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        let name = name.into();
        self.content.attributes.retain(|(other, _)| *other != name);
        self.content.attributes.push((name, value.into()));
        self
    }

    /// Where it goes within its destination: the routing key in RabbitMQ, the endpoint of a webhook.
    pub fn address(mut self, address: impl Into<String>) -> Self {
        self.content.address = Some(address.into());
        self
    }

    /// The key of its Kafka record, where that is not its [ordering key](Message::in_order_of).
    pub fn key(mut self, key: impl AsRef<[u8]>) -> Self {
        self.content.key = Some(Bytes::copy_from_slice(key.as_ref()));
        self
    }

    /// Its Kafka partition, where its key is not to choose that.
    pub const fn partition(mut self, partition: i32) -> Self {
        self.content.partition = Some(partition);
        self
    }

    /// It is not sent before this time has passed, ten years at most. It takes its place in the order then.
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
    /// What no destination could take.
    pub(super) fn check(&self) -> Result<(), &'static str> {
        let is_name = |name: &str| (1..=255).contains(&name.len()) && !name.contains(char::is_control);
        let is_attribute = |name: &str| {
            is_name(name) && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
        };
        let has =
            |wanted: &str| self.attributes.iter().any(|(name, value)| name == wanted && !value.is_empty());
        Err(if !self.headers.iter().all(|(name, _)| is_name(name)) {
            "a header's name has 1 to 255 bytes and no control character"
        } else if self.headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("message-id")) {
            "the header `message-id` is Einmal's: give an id of your own another name"
        } else if self.content_type.as_deref().is_some_and(|content_type| !is_name(content_type)) {
            "a content type has 1 to 255 bytes and no control character"
        } else if !self.attributes.iter().all(|(name, _)| is_attribute(name)) {
            "the name of a CloudEvent's attribute has only small letters and digits"
        } else if self
            .attributes
            .iter()
            .any(|(name, _)| ["id", "specversion", "datacontenttype"].contains(&name.as_str()))
        {
            "a CloudEvent's `id` and `specversion` are Einmal's, and `datacontenttype` is the content type"
        } else if !(self.attributes.is_empty() || has("source") && has("type")) {
            "a CloudEvent needs a source and a type: call `cloud_event`"
        } else if self.partition.is_some_and(i32::is_negative) {
            "a partition is not below 0"
        } else {
            return Ok(());
        })
    }

    pub(crate) fn encode(&self) -> Option<Bytes> {
        let mut bytes = vec![VERSION; 1 + postcard::experimental::serialized_size(self).ok()?];
        postcard::to_slice(self, bytes.get_mut(1..)?).ok()?;
        Some(bytes.into())
    }

    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        postcard::from_bytes(body.strip_prefix(&[VERSION])?).ok()
    }
}
