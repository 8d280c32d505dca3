//! [`KafkaConnect`], the envelope that Kafka Connect's `JsonConverter` writes.

mod decimals;

use async_trait::async_trait;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;

use self::decimals::{Decimals, Schema};
use super::{Decoded, Event, Format, Undecoded};
use crate::message::delivery::Delivery;
use crate::message::payload;

/// The format of Kafka Connect's `JsonConverter`. The handler gets the payload of `{"schema": …, "payload": …}`, and
/// any other message unchanged.
///
/// Decimals become exact strings such as `"19.99"`. This needs the schema, because only the schema has their scale. A
/// payload that is `null` is a tombstone. The envelope has no ID, so the consumer's ID sources apply.
///
/// # Examples
///
/// ```
/// use einmal::format::KafkaConnect;
///
/// let settings = einmal::Settings::default().format(KafkaConnect);
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct KafkaConnect;

#[async_trait]
impl Format for KafkaConnect {
    async fn decode(&self, delivery: &Delivery) -> Result<Decoded, Undecoded> {
        Ok(Decoded::One(match delivery.json().and_then(Unwrapped::new) {
            Some(value) => Event::new(value.data()?),
            None => Event::tombstone(),
        }))
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Envelope<'a> {
    /// The attribute makes the member required, although it may be `null`.
    #[serde(deserialize_with = "Option::deserialize")]
    schema: Option<Schema>,
    #[serde(borrow)]
    payload: &'a RawValue,
}

/// A record's key or value without its envelope.
pub(super) struct Unwrapped {
    /// What the converter writes with `schemas.enable=false`.
    pub(super) payload: Bytes,
    decimals: Option<Decimals>,
}

impl Unwrapped {
    /// Returns `None` if the value is `null`.
    pub(super) fn new(bytes: &Bytes) -> Option<Self> {
        let (payload, schema) = match read_object::<Envelope<'_>>(bytes) {
            Some(envelope) => (bytes.slice_ref(envelope.payload.get().as_bytes()), envelope.schema),
            None => (bytes.clone(), None),
        };
        (payload != "null").then(|| Self { payload, decimals: schema.and_then(Decimals::find) })
    }

    /// Returns the payload with its decimals as strings.
    pub(super) fn data(&self) -> Result<Bytes, Undecoded> {
        let Some(decimals) = &self.decimals else { return Ok(self.payload.clone()) };
        let mut data = Vec::with_capacity(self.payload.len());
        decimals.convert(&self.payload, &mut data).map_err(Undecoded::Unreadable)?;
        Ok(data.into())
    }
}

/// Parses a JSON object. Serde alone would also read a struct from an array.
pub(super) fn read_object<'a, T: Deserialize<'a>>(json: &'a [u8]) -> Option<T> {
    payload::without_mark(json).trim_ascii_start().starts_with(b"{").then(|| payload::read(json).ok())?
}
