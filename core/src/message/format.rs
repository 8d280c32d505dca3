//! Message formats. A consumer names its [`Format`] once, with [`Settings::format`](crate::Settings::format). The ID,
//! the fingerprint, the ordering key and the handler then use the decoded [`Event`].
//!
//! Dead letters and waiting messages keep the original bytes, and are decoded again when they run.

pub(crate) mod array;
pub(crate) mod celery;
mod cloud_events;
mod connect;
pub(crate) mod debezium;
mod decoder;
pub(crate) mod envelope;
pub(crate) mod event;
pub(crate) mod hint;
mod part;
mod s3;

use std::error::Error;
use std::io::{self, Read};
use std::sync::Arc;

#[doc(no_inline)]
pub use async_trait::async_trait;
use bytes::Bytes;

pub use self::array::JsonArray;
pub(crate) use self::array::{split_array, value_at};
pub use self::cloud_events::CloudEvents;
pub use self::connect::KafkaConnect;
pub use self::debezium::Debezium;
pub(crate) use self::decoder::{
    Decoder, EVENT_HEADER, ORDERING_KEY_HEADER, View, is_unsplit_event, short_hash, with_ordering_header,
};
pub use self::event::Event;
pub(crate) use self::part::{OriginalId, Part, whole_message};
pub use self::s3::S3Events;
use crate::error::{ErrorChain, InvalidSetting};
use crate::message::delivery::Delivery;
pub use crate::message::identify::Undecoded;

/// The maximum size of the data that one message decodes to: 16 MiB.
pub const MAX_DECODED_SIZE: usize = 16 << 20;

/// The maximum number of events in one message.
pub const MAX_EVENTS: usize = 1_000;

/// The maximum of a message's size multiplied by the number of its events: 256 MiB. Each stored event is decoded from
/// the whole message, and a broker's dead-letter queue has a copy of it for each failed event.
pub const MAX_SPLIT_SIZE: usize = 256 << 20;

/// Decodes messages into events. If you only need to convert the payload, use [`from_fn`].
///
/// A message that is unreadable, exceeds a limit or makes the format panic becomes one dead letter, and none of its
/// events runs.
///
/// # Examples
///
/// ```
/// use einmal::Delivery;
/// use einmal::format::{Decoded, Event, Format, Undecoded, async_trait};
///
/// struct JsonLines;
///
/// #[async_trait]
/// impl Format for JsonLines {
///     async fn decode(&self, delivery: &Delivery) -> Result<Decoded, Undecoded> {
///         let Some(payload) = delivery.payload() else { return Ok(Decoded::Skip) };
///         let lines = payload.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
///         Ok(Decoded::Many(lines.map(|line| Event::new(payload.slice_ref(line))).collect()))
///     }
/// }
/// ```
#[async_trait]
pub trait Format: Send + Sync + 'static {
    /// Decodes `delivery`, which may be a tombstone. The same message must always give the same events, in the same
    /// order.
    ///
    /// # Errors
    /// [`Undecoded::Unreadable`] dead-letters the message. After [`Undecoded::NotNow`], the call is repeated later, and
    /// no attempt is counted.
    async fn decode(&self, delivery: &Delivery) -> Result<Decoded, Undecoded>;

    /// Validates the format's settings when the consumer is built.
    ///
    /// # Errors
    /// Fails if no message could be decoded with these settings.
    fn check(&self) -> Result<(), InvalidSetting> {
        Ok(())
    }
}

#[async_trait]
impl<F: Format + ?Sized> Format for Arc<F> {
    async fn decode(&self, delivery: &Delivery) -> Result<Decoded, Undecoded> {
        (**self).decode(delivery).await
    }

    fn check(&self) -> Result<(), InvalidSetting> {
        (**self).check()
    }
}

/// The events that a [`Format`] has found in a message.
///
/// # Examples
///
/// ```
/// use einmal::format::{Decoded, Event};
///
/// fn decode(text: String) -> Decoded {
///     if text == "ping" { Decoded::Skip } else { Decoded::One(Event::new(text)) }
/// }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Decoded {
    /// The message is one event.
    One(Event),
    /// The message is a list of events, each of which is deduplicated and retried separately. Use this for a list of one
    /// event too, so that the event gets the same ID as in a longer list.
    ///
    /// If an ID belongs to the whole message, as a header does, and there are several events, they get the suffixes
    /// `#0`, `#1` and so on.
    Many(Vec<Event>),
    /// The message is settled without running the handler, and counted as `passed`.
    Skip,
}

/// Creates a format from a function that decodes a payload, such as gzip or MessagePack. The function is not called
/// for tombstones.
///
/// An error dead-letters the message. Its text is logged, so keep the payload out of it.
///
/// # Examples
///
/// ```
/// use einmal::format::{self, Event};
/// use flate2::read::GzDecoder;
///
/// let gzip = format::from_fn(|payload| Ok(Event::new(format::read_limited(GzDecoder::new(&payload[..]))?)));
/// let settings = einmal::Settings::default().format(gzip);
/// ```
pub fn from_fn<F>(decode: F) -> impl Format
where
    F: Fn(&Bytes) -> Result<Event, Box<dyn Error + Send + Sync>> + Send + Sync + 'static,
{
    FromFn(Box::new(decode))
}

type DecodeFn = dyn Fn(&Bytes) -> Result<Event, Box<dyn Error + Send + Sync>> + Send + Sync;

struct FromFn(Box<DecodeFn>);

#[async_trait]
impl Format for FromFn {
    async fn decode(&self, delivery: &Delivery) -> Result<Decoded, Undecoded> {
        let event = delivery.payload().map_or_else(|| Ok(Event::tombstone()), &self.0);
        event.map(Decoded::One).map_err(|error| Undecoded::Unreadable(ErrorChain::new(&*error).shortened()))
    }
}

/// Reads a decompressor to its end, without letting a small payload fill the memory. See [`from_fn`] for an example.
///
/// # Errors
/// Fails if `reader` fails, or as soon as it has returned more than [`MAX_DECODED_SIZE`] bytes.
pub fn read_limited(reader: impl Read) -> io::Result<Bytes> {
    let mut data = Vec::new();
    if reader.take(MAX_DECODED_SIZE as u64 + 1).read_to_end(&mut data)? > MAX_DECODED_SIZE {
        return Err(io::Error::new(io::ErrorKind::InvalidData, too_large()));
    }
    Ok(data.into_boxed_slice().into())
}

fn too_large() -> String {
    format!("it decodes to more than the limit of {} MiB: send smaller messages", MAX_DECODED_SIZE >> 20)
}
