//! IDs that are not a single value of the message: several fields, its content, or its delivery.
//!
//! These IDs are in users' stores. Any change to them would make known messages look new.

use std::sync::Arc;

use sha2::{Digest, Sha256};

use super::normalize::normalize_id;
use super::qualify::hash_if_too_long;
use super::{IdError, MissingIdPolicy};
use crate::message::delivery::Delivery;
use crate::message::delivery_id;
use crate::message::fingerprint::event_type;
use crate::message::format::Event;
use crate::message::id::MessageId;

/// Joins the values that `read` finds at `pointers`. The separator is escaped, so different values give different IDs.
pub(super) fn from_fields(
    pointers: &[Arc<str>],
    normalized: bool,
    mut read: impl FnMut(&str) -> Result<Option<MessageId>, IdError>,
) -> Result<Option<MessageId>, IdError> {
    const INCOMPLETE: &str = "that field is missing or empty, and the ID needs all of its fields";
    let in_field = |pointer: &Arc<str>, error| IdError::InField(Arc::clone(pointer), Box::new(error));
    let mut values = Vec::new();
    let mut absent = None;
    for pointer in pointers {
        match read(pointer) {
            Ok(Some(value)) => {
                let value = if normalized { normalize_id(value.as_str()) } else { value.as_str().into() };
                values.push(value.replace('%', "%25").replace('/', "%2F"));
            }
            Err(error) if error != IdError::EMPTY => return Err(in_field(pointer, error)),
            _ => absent = absent.or(Some(pointer)),
        }
    }
    match absent {
        _ if values.is_empty() => Ok(None),
        Some(pointer) => Err(in_field(pointer, IdError::Malformed(INCOMPLETE))),
        None => Ok(Some(hash_if_too_long(&values.join("/"))?)),
    }
}

/// Returns the ID that `policy` derives for a message without one.
pub(super) fn from_policy(policy: MissingIdPolicy, delivery: &Delivery) -> Option<MessageId> {
    let id = match policy {
        MissingIdPolicy::Content => format!("content:{}", content_hash(delivery)),
        MissingIdPolicy::AtLeastOnce => format!("delivery:{}", delivery_id::text(delivery)),
        MissingIdPolicy::DeadLetter | MissingIdPolicy::Position | MissingIdPolicy::Fail => return None,
    };
    MessageId::new(id).ok()
}

/// Other headers are left out, because trace contexts and delivery counts differ between duplicates.
fn content_hash(delivery: &Delivery) -> String {
    let position = delivery.position();
    // A message that is one event keeps its ID when a format is added.
    let event = delivery.event().filter(|_| delivery.event_index().is_some());
    let parts: [Option<&[u8]>; 4] = [
        position.offset().map(|_| position.source().as_bytes()),
        delivery.key().map(AsRef::as_ref),
        event.map_or(delivery.payload(), Event::data).map(AsRef::as_ref),
        event.and_then(Event::event_type).map(str::as_bytes),
    ];
    let mut hash = Sha256::new();
    for part in parts.into_iter().chain(event_type::all(delivery).into_iter().flatten().map(Some)) {
        hash.update(part.map_or(u64::MAX, |part| part.len() as u64).to_be_bytes());
        hash.update(part.unwrap_or_default());
    }
    hex::encode(hash.finalize())
}
