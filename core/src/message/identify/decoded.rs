//! Reads the ID of an event that a [format](crate::format) has decoded.
//!
//! A message that is one event keeps the ID that a source finds in the original, so that adding a format does not run
//! it again. An event in a list prefers an ID of its own, because a producer may resend it in another list.

use bytes::Bytes;

use super::source::{extract_id, id_at_pointer};
use super::{IdError, IdSource};
use crate::message::delivery::Delivery;
use crate::message::format::{EVENT_HEADER, Event};
use crate::message::id::MessageId;
use crate::message::payload;
use crate::message::payload::surrogates::repaired_with;

type IdResult = Result<Option<MessageId>, IdError>;

/// Reads a synchronous source. The flag says whether the ID belongs to the event, as opposed to the whole message.
/// Returns `None` if the format makes no difference to `source`.
pub(super) fn read(source: &IdSource, delivery: &Delivery, normalized: bool) -> Option<(IdResult, bool)> {
    let event = delivery.event()?;
    match (source, delivery.event_index()) {
        _ if source.reads_json() => Some(read_json(source, delivery, event, normalized, None)),
        (IdSource::CloudEvents, Some(_)) => {
            let is_cloud_event =
                event.id().is_some_and(|id| id.starts_with("ce:") || id.starts_with("ce-sha256:"));
            is_cloud_event.then(|| (from_format(event, normalized), true))
        }
        (IdSource::Custom(_), _) if index_among_several(delivery).is_some() => {
            let found = extract_id(source, delivery, false);
            let is_own = matches!(found, Ok(Some(_)))
                && found != extract_id(source, &delivery.clone().without_view(), false);
            Some((found, is_own))
        }
        _ => None,
    }
}

/// Like [`read`], for a source that reads JSON. With a `replacement`, lone surrogates are replaced by it.
pub(super) fn read_json(
    source: &IdSource,
    delivery: &Delivery,
    event: &Event,
    normalized: bool,
    replacement: Option<&[u8; 6]>,
) -> (IdResult, bool) {
    let mut is_of_event = false;
    let found = source.read_pointers(normalized, |pointer| {
        let (value, is_in_event) = member(delivery, event, pointer, replacement);
        is_of_event |= is_in_event;
        value
    });
    (found, is_of_event)
}

/// Returns the value at `pointer`, and whether it was read from the event.
fn member(
    delivery: &Delivery,
    event: &Event,
    pointer: &str,
    replacement: Option<&[u8; 6]>,
) -> (IdResult, bool) {
    let read = |in_event: bool| {
        let json = if in_event { event.id_data() } else { delivery.original_json() };
        let repaired = replacement.and_then(|replacement| repaired_with(json?, replacement)).map(Bytes::from);
        (at_pointer(repaired.as_ref().or(json), pointer), in_event)
    };
    match read(delivery.event_index().is_some()) {
        (Ok(None), in_event) => read(!in_event),
        found => found,
    }
}

pub(super) fn from_format(event: &Event, normalized: bool) -> IdResult {
    // A CloudEvent must have the same ID in a batch as on its own.
    let cloud_event = event.id().filter(|_| normalized).and_then(super::event_id::normalized);
    Ok(cloud_event.or_else(|| event.id().map(MessageId::new)).transpose()?)
}

/// Returns the event's index, unless it is the only event of its message.
pub(super) fn index_among_several(delivery: &Delivery) -> Option<u32> {
    delivery.event_index().filter(|_| delivery.header(EVENT_HEADER).next().is_some())
}

fn at_pointer(json: Option<&Bytes>, pointer: &str) -> IdResult {
    json.and_then(|json| payload::read(json).ok()).map_or(Ok(None), |value| id_at_pointer(&value, pointer))
}
