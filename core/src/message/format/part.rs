//! What is stored about an event that came in one message with others.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{EVENT_HEADER, Event, ORDERING_KEY_HEADER, is_unsplit_event};
use crate::message::delivery::Delivery;

/// The data of a larger event is not stored a second time.
const MAX_DATA: usize = 1 << 20;
/// A smaller payload is not worth the extra writes. A larger one must pass an embedded store's check for space.
const SHARED_SIZES: std::ops::RangeInclusive<usize> = 1024..=2 << 20;
/// A payload that is at most this many times as large as the event is copied.
const MAX_COPIED_RATIO: usize = 8;

/// This is a stored format.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Part {
    /// The event's own data, by which an erasure tells it from the other events. Handlers get a newly decoded event.
    pub(crate) data: Bytes,
    /// `Some` if the payload is worth storing once for all events.
    pub(crate) original: Option<OriginalId>,
}

/// Identifies a payload by its content. This is a stored format.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct OriginalId {
    /// The start of its SHA-256 hash.
    pub(crate) hash: [u8; 16],
    pub(crate) len: usize,
}

impl OriginalId {
    /// Returns the order hash under which the payload is stored.
    pub(crate) fn order(&self) -> u64 {
        u64::from_be_bytes(self.hash.first_chunk().copied().unwrap_or_default())
    }
}

impl Part {
    pub(super) fn new(message: &Delivery, id: OriginalId, event: &Event) -> Option<Self> {
        let data = event.data().cloned().unwrap_or_default();
        let is_worth_sharing = SHARED_SIZES.contains(&id.len) && id.len / MAX_COPIED_RATIO > data.len();
        // A webhook with a form body is converted to JSON as soon as its entry is read from the store. A shared payload
        // is loaded only after that, so such a message needs its own copy.
        let is_converted = message.decoded_json().is_some();
        let is_shared = is_worth_sharing && !is_converted;
        (data.len() <= MAX_DATA).then_some(Self { data, original: is_shared.then_some(id) })
    }
}

/// Returns the message in which `event` came, or `None` if it came alone.
pub(crate) fn whole_message(event: &Delivery) -> Option<Delivery> {
    let message = Some(event.clone().without_view()).filter(is_unsplit_event)?;
    let mut headers = message.headers().to_vec();
    headers.retain(|(name, _)| ![EVENT_HEADER, ORDERING_KEY_HEADER].contains(&&**name));
    Some(message.with_part(None).with_headers(headers))
}
