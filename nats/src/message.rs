//! Converts between NATS messages and Einmal's headers.

use std::time::Duration;

use async_nats::{HeaderName, HeaderValue, Message};
use bytes::Bytes;
use einmal::__private::parse_duration;
use einmal::Header;

/// A header that the worker adds to each delivery, with the value `<stream>.<sequence>.<time stored>`. As a message ID,
/// it recognizes redeliveries, but not a message that was published twice.
pub const POSITION_HEADER: &str = "stream-position";
/// Such headers instruct the stream, which could drop the message as a duplicate, refuse it, or purge others.
/// NATS 2.9 looks for them even within other names and values, and then misses the real header.
pub(crate) const RESERVED: &str = "Nats-";

/// A message of a stream.
pub(crate) struct Received {
    pub(crate) subject: Bytes,
    pub(crate) headers: Vec<Header>,
    pub(crate) payload: Bytes,
    pub(crate) reply: String,
    pub(crate) sequence: u64,
    /// When the stream stored the message, in nanoseconds. Sequence numbers alone can be reused.
    pub(crate) time: u64,
    /// The number of deliveries, including this one.
    pub(crate) count: u32,
}

impl Received {
    /// Returns `None` for a status message.
    pub(crate) fn new(message: &Message) -> Option<Self> {
        let reply = message.reply.as_deref()?;
        // The longer form starts with the domain and the account.
        let tokens: Vec<_> = reply.strip_prefix("$JS.ACK.")?.split('.').collect();
        let ([_, _, count, sequence, _, time, _] | [_, _, _, _, count, sequence, _, time, _, ..]) = *tokens
        else {
            return None;
        };
        let mut headers: Vec<Header> = Vec::new();
        for (name, values) in message.headers.iter().flat_map(|headers| headers.iter()) {
            let name: &str = name.as_ref();
            let values = values.iter().map(|value| Bytes::copy_from_slice(value.as_ref()));
            headers.extend(values.map(|value| (name.into(), Some(value))));
        }
        // The client's map has a random order.
        headers.sort_by(|a, b| a.0.cmp(&b.0));
        Some(Self {
            subject: Bytes::copy_from_slice(message.subject.as_bytes()),
            headers,
            // A slice would retain the client's whole read buffer while the message waits.
            payload: Bytes::copy_from_slice(&message.payload),
            reply: reply.into(),
            sequence: sequence.parse().ok()?,
            time: time.parse().ok()?,
            count: count.parse().unwrap_or(u32::MAX),
        })
    }

    /// Returns the publisher's `Nats-TTL`, which is in seconds or has units. Zero and `never` mean no limit.
    pub(crate) fn ttl(&self) -> Option<Duration> {
        let (_, value) = self.headers.iter().find(|(name, _)| &**name == "Nats-TTL")?;
        let text = str::from_utf8(value.as_ref()?).ok()?;
        let ttl = text.parse().map(Duration::from_secs).or_else(|_| parse_duration(text));
        ttl.ok().filter(|ttl| !ttl.is_zero())
    }

    /// Returns whether the server wrote this message in place of the last one of a subject, which it has removed.
    pub(crate) fn is_delete_marker(&self) -> bool {
        let names = || self.headers.iter().map(|(name, _)| &**name);
        self.payload.is_empty()
            && names().any(|name| name == "Nats-Marker-Reason")
            && names().all(|name| name.starts_with(RESERVED) && name != "Nats-Msg-Id")
    }
}

/// Returns `None` if NATS can't carry this header.
pub(crate) fn header(name: &str, value: &[u8]) -> Option<(HeaderName, HeaderValue)> {
    Some((name.parse().ok()?, str::from_utf8(value).ok()?.parse().ok()?))
}
