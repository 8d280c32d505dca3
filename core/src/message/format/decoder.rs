//! Applies a consumer's format and the limits. Each event becomes the original delivery with a [`View`] attached.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use bytes::Bytes;
use sha2::{Digest, Sha256};

use super::envelope::Envelope;
use super::{
    Decoded, Event, Format, MAX_DECODED_SIZE, MAX_EVENTS, MAX_SPLIT_SIZE, OriginalId, Part, too_large,
};
use crate::error::{ErrorChain, InvalidSetting};
use crate::message::delivery::Delivery;
use crate::message::identify::{NotNow, Undecoded};
use crate::unwind::{Caught, drop_caught, panic_text};

/// `INDEX:HASH` selects one event of a stored message. The hash is that of the payload, so the header has no effect
/// if a service copies it to another message.
pub(crate) const EVENT_HEADER: &str = "einmal-event";

/// The hash of the ordering key, if that is not the message's key. A redrive needs it before decoding.
pub(crate) const ORDERING_KEY_HEADER: &str = "einmal-ordering-key";

/// The result of decoding a delivery. It is never stored.
pub(crate) enum View {
    Event {
        event: Event,
        /// `Some` for an event of [`Decoded::Many`].
        index: Option<u32>,
        /// The size of the event and of its share of the original.
        footprint: usize,
    },
    Skipped,
    Unreadable(String),
}

/// A consumer's format. Its panics are caught.
#[derive(Clone)]
pub(crate) struct Decoder(Arc<AssertUnwindSafe<Box<dyn Format>>>);

impl Decoder {
    pub(crate) fn new(format: Box<dyn Format>) -> Self {
        Self(Arc::new(AssertUnwindSafe(format)))
    }

    pub(crate) fn check(&self) -> Result<(), InvalidSetting> {
        self.0.0.check()
    }

    /// Returns one delivery for each event, or a single one that is skipped or unreadable. A delivery that is already
    /// decoded is returned unchanged.
    pub(crate) async fn decode(&self, delivery: &Delivery) -> Result<Vec<Delivery>, NotNow> {
        if delivery.is_decoded() {
            return Ok(vec![delivery.clone()]);
        }
        let format: &dyn Format = &*self.0.0;
        let events = match Caught::new(Box::pin(async move { format.decode(delivery).await })).await {
            Ok(Ok(decoded)) => deliveries(delivery, decoded),
            Ok(Err(Undecoded::NotNow(not_now))) => return Err(not_now),
            Ok(Err(Undecoded::Unreadable(reason))) => Err(ErrorChain::from_display(&reason).shortened()),
            Err(panic) => {
                let position = delivery.position();
                tracing::error!(%position, panic = panic_text(&*panic), "the consumer's format panicked");
                drop_caught(panic);
                Err("the consumer's format panicked".to_owned())
            }
        };
        Ok(events.unwrap_or_else(|reason| vec![delivery.clone().with_view(View::Unreadable(reason))]))
    }
}

impl fmt::Debug for Decoder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Decoder")
    }
}

/// The error completes the sentence "the payload can't be read: ".
fn deliveries(original: &Delivery, decoded: Decoded) -> Result<Vec<Delivery>, String> {
    match decoded {
        Decoded::One(event) => {
            check_limits(std::slice::from_ref(&event))?;
            Ok(vec![attach(original, event, None, None, 1)])
        }
        Decoded::Many(events) if !events.is_empty() => split(original, events),
        Decoded::Many(_) | Decoded::Skip => Ok(vec![original.clone().with_view(View::Skipped)]),
    }
}

fn check_limits(events: &[Event]) -> Result<(), String> {
    let count = events.len();
    if count > MAX_EVENTS {
        return Err(format!(
            "it has {count} events, but the limit is {MAX_EVENTS}: send fewer in each message"
        ));
    }
    let size: usize = events.iter().filter_map(Event::data).map(Bytes::len).sum();
    if size > MAX_DECODED_SIZE { Err(too_large()) } else { Ok(()) }
}

fn split(original: &Delivery, events: Vec<Event>) -> Result<Vec<Delivery>, String> {
    check_limits(&events)?;
    let count = events.len();
    let size = original.size();
    let payload: &[u8] = original.payload().map(AsRef::as_ref).unwrap_or_default();
    let digest: [u8; 32] = Sha256::digest(payload).into();
    let id = OriginalId { hash: digest.first_chunk().copied().unwrap_or_default(), len: payload.len() };
    let hash = hex::encode(id.order().to_be_bytes());
    let envelope = Envelope::new(original.json().unwrap_or(&Bytes::new()), &events);
    let mut events = (0..).zip(events.into_iter().map(|event| event.with_envelope(envelope.clone())));
    if let Some(selected) = selected_index(original, &hash) {
        let (index, event) = events.find(|(index, _)| *index == selected).ok_or_else(|| {
            format!("its header `{EVENT_HEADER}` selects index {selected}, but the format finds only {count} events")
        })?;
        return Ok(vec![attach(original, event.detached(), Some(index), Some(id), 1)]);
    }
    if size.saturating_mul(count) > MAX_SPLIT_SIZE {
        return Err(format!(
            "storing its {size} bytes with each of its {count} events would exceed the limit of {} MiB: send fewer \
             events in each message",
            MAX_SPLIT_SIZE >> 20
        ));
    }
    let id = (count > 1).then_some(id);
    Ok(events.map(|(index, event)| attach(original, event, Some(index), id, count)).collect())
}

/// Returns whether `delivery` stands for one event of its payload, although no format has extracted that event.
pub(crate) fn is_unsplit_event(delivery: &Delivery) -> bool {
    delivery.header(EVENT_HEADER).next().is_some()
        && delivery.event_index().is_none()
        && delivery.payload().is_some_and(|payload| selected_index(delivery, &short_hash(payload)).is_some())
}

pub(crate) fn short_hash(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes).get(..8).unwrap_or_default())
}

fn selected_index(delivery: &Delivery, payload_hash: &str) -> Option<u32> {
    let (index, hash) = str::from_utf8(delivery.header(EVENT_HEADER).last()??).ok()?.split_once(':')?;
    index.parse().ok().filter(|_| hash == payload_hash)
}

/// `shares` is the number of events that share the memory of `original`.
fn attach(
    original: &Delivery,
    event: Event,
    index: Option<u32>,
    id: Option<OriginalId>,
    shares: usize,
) -> Delivery {
    let selector = index.zip(id).map(|(index, id)| Bytes::from(format!("{index}:{:016x}", id.order())));
    let footprint = event.size() + original.size().div_ceil(shares);
    let delivery = original.clone().with_part(id.and_then(|id| Part::new(original, id, &event)));
    let delivery = with_own_header(delivery, EVENT_HEADER, selector);
    let delivery =
        with_ordering_header(delivery, event.ordering_key().filter(|key| Some(*key) != original.key()));
    delivery.with_view(View::Event { event, index, footprint })
}

/// Sets or removes the [`ORDERING_KEY_HEADER`].
pub(crate) fn with_ordering_header(delivery: Delivery, key: Option<&Bytes>) -> Delivery {
    with_own_header(delivery, ORDERING_KEY_HEADER, key.map(|key| short_hash(key).into()))
}

fn with_own_header(delivery: Delivery, name: &'static str, value: Option<Bytes>) -> Delivery {
    delivery.with_uncounted_headers(|headers| {
        headers.retain(|(other, _)| !other.eq_ignore_ascii_case(name));
        headers.extend(value.map(|value| (name.into(), Some(value))));
    })
}
