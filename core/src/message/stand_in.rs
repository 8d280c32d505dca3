//! The *stand-in ID* of a message that has an ordering key but no usable ID. With it, the message can wait in the store
//! for its turn, and its dead letter can hold its key. No handler runs under such an ID.
//!
//! It names the delivery, and not the content, because two equal messages without an ID may be two payments.

use bytes::Bytes;
use sha2::{Digest, Sha256};

use super::delivery::{Delivery, Header, Position};
use super::delivery_id;
use super::format::{EVENT_HEADER, short_hash};
use super::id::MessageId;

/// Follows the hash. This is a stored format.
const SUFFIX: &str = "-no-id";
const HASH_LEN: usize = 16;
// These belong to the [`headers`], and are stored formats.
const NO_EVENT: &str = "4294967295:";
const SOURCE_HEADER: &str = "einmal-source";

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

/// Returns the headers with which such a message is stored.
///
/// The first is the *guard*. It selects an event that does not exist, so a 0.2 worker dead-letters the message in its
/// turn, instead of running it under the stand-in ID. The second is the source, which a job would lose, and on which
/// the real ID can depend.
pub(crate) fn headers(delivery: &Delivery) -> [(&'static str, Bytes); 2] {
    let selector = format!("{NO_EVENT}{}", short_hash(payload(delivery)));
    let source = delivery.position().source().to_string();
    [(EVENT_HEADER, selector.into()), (SOURCE_HEADER, source.into())]
}

/// Returns whether a stored `delivery` has the [`headers`].
pub(crate) fn has_guard(delivery: &Delivery) -> bool {
    delivery.headers().iter().any(is_guard)
}

/// Returns a stored `delivery` as it arrived, without the [`headers`].
pub(crate) fn restore(mut delivery: Delivery) -> Delivery {
    let source =
        delivery.header(SOURCE_HEADER).flatten().last().and_then(|source| str::from_utf8(source).ok());
    if let Some(source) = source.filter(|_| delivery.position().offset().is_none()) {
        let position = Position::in_queue(source);
        delivery = delivery.with_position(position);
    }
    let mut headers = delivery.headers().to_vec();
    headers.retain(|header| !is_guard(header) && &*header.0 != SOURCE_HEADER);
    delivery.with_headers(headers)
}

fn is_guard((name, value): &Header) -> bool {
    &**name == EVENT_HEADER && value.as_ref().is_some_and(|value| value.starts_with(NO_EVENT.as_bytes()))
}

fn payload(delivery: &Delivery) -> &[u8] {
    delivery.payload().map(AsRef::as_ref).unwrap_or_default()
}
