//! The *stand-in ID* of a message that has an ordering key but no usable ID. With it, the message can wait in the store
//! for its turn, and its dead letter can hold its key. No handler runs under such an ID.
//!
//! It names the delivery, and not the content, because two equal messages without an ID may be two payments.

use bytes::Bytes;
use sha2::{Digest, Sha256};

use super::delivery::{Delivery, Header};
use super::delivery_id;
use super::format::{EVENT_HEADER, short_hash};
use super::id::MessageId;

/// Follows the hash. This is a stored format.
const SUFFIX: &str = "-no-id";
const HASH_LEN: usize = 16;
/// Begins the value of the [`guard`]. This is a stored format.
const NO_EVENT: &str = "4294967295:";

pub(crate) fn id(delivery: &Delivery) -> Option<MessageId> {
    let mut hash = Sha256::new().chain_update(delivery_id::text(delivery));
    // The events of one message share its delivery.
    delivery.header(EVENT_HEADER).flatten().for_each(|selector| hash.update(selector));
    hash.update(payload(delivery));
    MessageId::new(hex::encode(hash.finalize().get(..HASH_LEN)?) + SUFFIX).ok()
}

pub(crate) fn is_stand_in(id: &str) -> bool {
    id.strip_suffix(SUFFIX).is_some_and(|hash| hash.len() == 2 * HASH_LEN)
}

/// Returns the header with which such a message is stored. It selects an event that does not exist, so a 0.2 worker
/// dead-letters the message in its turn, instead of running it under the stand-in ID.
pub(crate) fn guard(delivery: &Delivery) -> Header {
    let selector = format!("{NO_EVENT}{}", short_hash(payload(delivery)));
    (EVENT_HEADER.into(), Some(Bytes::from(selector)))
}

pub(crate) fn is_guard(name: &str, value: Option<&Bytes>) -> bool {
    name == EVENT_HEADER && value.is_some_and(|value| value.starts_with(NO_EVENT.as_bytes()))
}

fn payload(delivery: &Delivery) -> &[u8] {
    delivery.payload().map(AsRef::as_ref).unwrap_or_default()
}
