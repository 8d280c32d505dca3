//! The headers of a letter.

use einmal::DeadLetter;
use rdkafka::message::{Header, OwnedHeaders};

use crate::message::UNREADABLE;

/// Those of the message as they are, then Einmal's own.
pub(super) fn headers(dead_letter: &DeadLetter) -> OwnedHeaders {
    let delivery = &dead_letter.delivery;
    let mut headers = OwnedHeaders::new();
    for (name, value) in delivery.headers() {
        // Nothing is known of an unreadable one but that it was there.
        if &**name != UNREADABLE && !name.starts_with(DeadLetter::HEADER_PREFIX) {
            headers = headers.insert(Header { key: name, value: value.as_deref() });
        }
    }
    for (name, value) in dead_letter.headers() {
        headers = headers.insert(Header { key: name, value: Some(value.as_bytes()) });
    }
    headers
}

/// A bound on its bytes in the log, in a batch of its own and without compression.
pub(super) fn size(dead_letter: &DeadLetter) -> usize {
    // Lengths and deltas are numbers of up to 10 bytes.
    const BATCH_OVERHEAD: usize = 128;
    const HEADER_OVERHEAD: usize = 20;
    let delivery = &dead_letter.delivery;
    let len = |bytes: Option<usize>| bytes.unwrap_or_default();
    let given =
        delivery.headers().iter().map(|(name, value)| name.len() + len(value.as_ref().map(|v| v.len())));
    let own = dead_letter.headers().into_iter().map(|(name, value)| name.len() + value.len());
    let headers: usize = given.chain(own).map(|bytes| bytes + HEADER_OVERHEAD).sum();
    BATCH_OVERHEAD + headers + len(delivery.key().map(|key| key.len())) + len(delivery.payload().map(|p| p.len()))
}
