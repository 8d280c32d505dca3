//! Converts a Kafka record into Einmal's [`Delivery`].

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use einmal::{Delivery, Header, Position, Timestamp};
use rdkafka::message::{Headers, Message};

/// The placeholder for a header name that is not UTF-8.
pub(crate) const UNREADABLE_HEADER_NAME: &str = "\u{fffd}";

/// Copies an rdkafka message into a [`Delivery`], for your own loop around `einmal_app::Processor` or
/// [`Idempotent::process`](einmal::Idempotent::process).
///
/// By default, librdkafka commits the offsets of messages that you have not processed yet. Set
/// `enable.auto.offset.store` to `false`, and store each offset afterwards.
#[doc(alias = "to_delivery")]
pub fn delivery_of(message: &impl Message) -> Delivery {
    detach(message.topic().into(), message)
}

/// Copies `message` into a delivery. Holding the borrowed message would keep its whole fetch response in memory.
pub(crate) fn detach(topic: Arc<str>, message: &impl Message) -> Delivery {
    let bytes = |bytes: &[u8]| Bytes::copy_from_slice(bytes);
    let position = Position::in_log(topic, message.partition(), message.offset());
    // A tombstone has no payload. That differs from an empty payload, which is a value and deletes nothing.
    Delivery::new(position, message.payload().map(bytes))
        .with_key(message.key().map(bytes))
        .with_headers(message.headers().map(headers).unwrap_or_default())
        .with_sent_at(message.timestamp().to_millis().and_then(sent_at))
}

fn headers(source: &impl Headers) -> Vec<Header> {
    (0..source.count()).map(|index| header(source, index)).collect()
}

/// Reads one header. rdkafka panics on a header *name* that is not UTF-8, and has no other way to read it. The panic
/// is caught, because one such message must not stop the poll thread. No message ID is read from such a header.
fn header(source: &impl Headers, index: usize) -> Header {
    let read = || {
        source.try_get(index).map(|header| (Arc::from(header.key), header.value.map(Bytes::copy_from_slice)))
    };
    match catch_unwind(AssertUnwindSafe(read)) {
        Ok(Some(header)) => header,
        Ok(None) | Err(_) => (UNREADABLE_HEADER_NAME.into(), None),
    }
}

fn sent_at(millis: i64) -> Option<Timestamp> {
    Some(Timestamp::from_micros(u64::try_from(millis).ok()?.saturating_mul(1_000)))
}

#[cfg(test)]
mod tests {
    use rdkafka::message::{Header as Native, OwnedHeaders};

    use super::*;

    /// Panics for the second header, as the client does for a name that is not UTF-8.
    struct Unreadable(OwnedHeaders);

    impl Headers for Unreadable {
        fn count(&self) -> usize {
            self.0.count()
        }

        fn try_get(&self, index: usize) -> Option<Native<'_, &[u8]>> {
            assert_ne!(index, 1, "simulated panic of the client");
            self.0.try_get(index)
        }
    }

    #[test]
    fn header_that_makes_the_client_panic_is_marked_and_others_are_kept() {
        let add = |all: OwnedHeaders, key| all.insert(Native { key, value: Some(key) });
        let all = Unreadable(["a", "b", "c"].into_iter().fold(OwnedHeaders::new(), add));
        let read = headers(&all);
        let value = |text: &'static str| Some(Bytes::from_static(text.as_bytes()));
        assert_eq!(
            read,
            [("a".into(), value("a")), (UNREADABLE_HEADER_NAME.into(), None), ("c".into(), value("c"))]
        );
    }
}
