//! The ordering keys of queue entries. They are stored and compared between processes, so their formats must never
//! change.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::message::delivery::Delivery;
use crate::message::format::ORDERING_KEY_HEADER;
use crate::message::id::Scope;
use crate::outbox::Content;
use crate::store::queue::{Entry, EntryId, QueueName};

/// Returns the [order hash](Entry::order) of an entry: that of its ordering key, or else that of its ID. Returns `None` if
/// the entry can't be read.
pub(crate) fn order_hash(id: EntryId, body: &[u8]) -> Option<u64> {
    Some(Content::decode(body)?.order_hash(id))
}

pub(crate) fn with_ordering_key(entry: Entry, key: Bytes) -> Option<Entry> {
    let order = xxh3_64(&key);
    let body = Content { ordering_key: Some(key), ..Content::decode(&entry.body)? }.encode()?;
    Some(Entry { order, body, ..entry })
}

/// Returns the prefix of the ordering keys of jobs in `scope`, which keeps one tenant's failure from delaying another.
pub(crate) fn job_key_prefix(queue: &QueueName, scope: &Scope) -> String {
    if scope.as_str() == queue.as_str() { String::new() } else { format!("{}\0", scope.as_str()) }
}

/// Returns the ordering key under which `delivery` is redriven. It differs from that of live messages, which a redrive
/// must not delay.
pub(crate) fn redrive_key(scope: &Scope, delivery: &Delivery) -> Option<Bytes> {
    let key = delivery
        .header(ORDERING_KEY_HEADER)
        .flatten()
        .last()
        .or(delivery.key())
        .filter(|key| !key.is_empty())?;
    let prefix = format!("\0redrive\0{}\0{}\0", scope.as_str(), delivery.position().source());
    Some([prefix.as_bytes(), key].concat().into())
}
