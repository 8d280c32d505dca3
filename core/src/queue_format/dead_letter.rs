//! The stored form of a dead letter: the original message, and the metadata that is needed to redrive it unchanged.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::entry_id;
use crate::clock::Timestamp;
use crate::dead_letter::{DeadLetter, DeadLetterReason, FailedAttempt};
use crate::message::delivery::{Delivery, KeptOriginal, Position};
use crate::message::expiry::expiry_header;
use crate::message::id::{DedupKey, MessageId, Scope};
use crate::message::route;
use crate::message::stand_in::StandInId;
use crate::outbox::Content;
use crate::outcome::truncate_reason;
use crate::store::queue::{Entry, History, QueueName};

/// The `address` of a dead letter. Its `key` field holds an [`Envelope`], followed by the failed attempts if any are
/// known, and then by the delivery's decoded JSON if it has any, and by [`UNRECORDED`] if it applies. A stored dead letter
/// can end after the envelope.
pub(super) const ADDRESS: &str = "einmal:letter";

/// Stores [`StoredDeadLetter::is_unrecorded`]. Its first byte is a length that exceeds the rest, so that no version takes
/// it for decoded JSON. A header would reach the handler, which could forward it.
const UNRECORDED: &[u8] = b"\x7funrecorded";

/// The reason of a dead letter that the broker or another program created.
pub(crate) const FOREIGN: &str = "foreign";

/// The metadata of a dead letter. This is a stored format.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Metadata {
    /// The [`DeadLetter::id`], which encodes the generation in which the key failed. `None` if that is unknown.
    pub(crate) id: Option<String>,
    pub(crate) scope: Scope,
    /// The ID that the message carries.
    pub(crate) message_id: Option<MessageId>,
    /// Whether `message_id` identifies this message's own operation. After a conflict, for example, it belongs to
    /// another message.
    pub(crate) is_operation: bool,
    pub(crate) first_at: Option<Timestamp>,
    pub(crate) last_at: Option<Timestamp>,
}

/// The parts of a dead letter that [`Content`] has no field for. This is a stored format.
#[derive(Serialize, Deserialize)]
struct Envelope {
    metadata: Metadata,
    source: String,
    /// The partition and offset, if the source is a log such as a Kafka topic.
    in_log: Option<(i32, i64)>,
    record_key: Option<Bytes>,
    sent_at: Option<Timestamp>,
    /// The indexes of the headers that have no value.
    empty: Vec<usize>,
    original: Option<Bytes>,
}

#[derive(Clone)]
pub(crate) struct StoredDeadLetter {
    pub(crate) metadata: Metadata,
    pub(crate) delivery: Delivery,
    pub(crate) failed_attempts: Vec<FailedAttempt>,
    /// Whether it was imported while the store had no record of its ID. It may then be the broker's copy of a dead
    /// letter that was redriven long ago.
    pub(crate) is_unrecorded: bool,
}

impl StoredDeadLetter {
    /// Converts `dead_letter`. `scope` is used if it has no key.
    pub(crate) fn new(dead_letter: &DeadLetter, scope: &Scope) -> Self {
        let metadata = Metadata {
            id: Some(dead_letter.id.clone()),
            scope: dead_letter.key.as_ref().map_or(scope, DedupKey::scope).clone(),
            message_id: dead_letter.key.as_ref().map(|key| key.id().clone()),
            is_operation: dead_letter.key.is_some()
                && matches!(dead_letter.reason, DeadLetterReason::Failed(_)),
            first_at: dead_letter.first_at,
            last_at: Some(dead_letter.last_at),
        };
        Self {
            metadata,
            delivery: dead_letter.delivery.clone(),
            failed_attempts: dead_letter.failed_attempts.clone(),
            is_unrecorded: false,
        }
    }

    /// Returns an ID that all copies of this dead letter share. A dead letter without an operation, an offset or a stand-in
    /// ID has a [`DeadLetter::id`] that depends only on its bytes, so the time at which it failed is included too.
    pub(crate) fn id(&self) -> Option<String> {
        let Metadata { id, message_id, is_operation, last_at, .. } = &self.metadata;
        let id = id.clone()?;
        let is_unique =
            *is_operation || self.delivery.position().offset().is_some() || StandInId::parse(&id).is_some();
        Some(match last_at.filter(|_| !is_unique) {
            Some(at) => {
                let message_id = message_id.as_ref().map_or("", MessageId::as_str);
                format!("{:032x}", xxh3_128(format!("{id} {} {message_id}", at.as_micros()).as_bytes()))
            }
            None => id,
        })
    }

    pub(crate) fn message_key(&self) -> Option<DedupKey> {
        Some(DedupKey::new(self.metadata.scope.clone(), self.metadata.message_id.clone()?))
    }

    /// Returns the key of the operation, or else a key made from the dead letter's own ID.
    pub(crate) fn key(&self) -> Option<DedupKey> {
        let own_id = || MessageId::new(self.metadata.id.as_ref()?).ok();
        let id = self.metadata.message_id.clone().filter(|_| self.metadata.is_operation).or_else(own_id)?;
        Some(DedupKey::new(self.metadata.scope.clone(), id))
    }

    /// Returns how often the message has been redriven.
    pub(crate) fn redrives(&self) -> u32 {
        let text = self.delivery.header(DeadLetter::REDRIVES).flatten().last();
        text.and_then(|text| std::str::from_utf8(text).ok()?.parse().ok()).unwrap_or_default()
    }

    /// Returns the message as it is redriven under `key`, with headers that record the redrive count and the earlier
    /// `cause`.
    pub(crate) fn for_redrive(&self, key: &DedupKey, cause: String) -> Self {
        let added = [
            (DeadLetter::REDRIVES, self.redrives().saturating_add(1).to_string()),
            (DeadLetter::FAILED_BEFORE, cause),
        ];
        let mut headers = self.delivery.headers().to_vec();
        headers
            .retain(|(name, _)| !added.iter().any(|(added_name, _)| name.eq_ignore_ascii_case(added_name)));
        headers.extend(added.map(|(name, value)| (name.into(), Some(value.into()))));
        let metadata = Metadata {
            id: None,
            message_id: Some(key.id().clone()),
            is_operation: true,
            ..self.metadata.clone()
        };
        let delivery = self.delivery.clone().with_headers(headers);
        Self { metadata, delivery, failed_attempts: Vec::new(), is_unrecorded: false }
    }

    /// Returns the entry of a broker's message that waits in the store. If it has a `held_key`, its order hash
    /// is [`key_order`].
    pub(crate) fn waiting_entry(
        mut delivery: Delivery,
        key: &DedupKey,
        queue: &QueueName,
        held_key: Option<&[u8]>,
    ) -> Option<Entry> {
        if let Some(id) = StandInId::parse(key.id().as_str()) {
            let added = id.headers(&delivery).map(|(name, value)| (name.into(), Some(value)));
            let headers = [delivery.headers(), &added].concat();
            delivery = delivery.with_headers(headers);
        }
        let scope = key.scope().clone();
        let message_id = Some(key.id().clone());
        let metadata =
            Metadata { id: None, scope, message_id, is_operation: true, first_at: None, last_at: None };
        let ordering_key = held_key.map(|key| ordering_key(delivery.position().source(), key).into());
        Self { metadata, delivery, failed_attempts: Vec::new(), is_unrecorded: false }
            .encode(queue, ordering_key)
    }

    pub(crate) fn entry(&self, queue: &QueueName) -> Option<Entry> {
        self.encode(queue, None)
    }

    fn encode(&self, queue: &QueueName, ordering_key: Option<Bytes>) -> Option<Entry> {
        let delivery = &self.delivery;
        let position = self.delivery.position();
        let envelope = Envelope {
            metadata: self.metadata.clone(),
            source: position.source().as_ref().to_owned(),
            in_log: position.partition().zip(position.offset()),
            record_key: delivery.key().cloned(),
            sent_at: delivery.sent_at(),
            empty: (0..)
                .zip(delivery.headers())
                .filter(|(_, (_, value))| value.is_none())
                .map(|(at, _)| at)
                .collect(),
            original: delivery.original().map(|KeptOriginal(bytes)| bytes.clone()),
        };
        let mut key = postcard::to_vec(&envelope).ok()?;
        if !self.failed_attempts.is_empty() || delivery.decoded_json().is_some() || self.is_unrecorded {
            key.extend(postcard::to_vec(&self.failed_attempts).ok()?);
        }
        if let Some(json) = delivery.decoded_json() {
            key.extend(postcard::to_vec(json).ok()?);
        }
        if self.is_unrecorded {
            key.extend_from_slice(UNRECORDED);
        }
        let headers = delivery.headers().iter();
        let content = Content {
            ordering_key,
            address: Some(ADDRESS.to_owned()),
            key: Some(key.into()),
            headers: headers
                .map(|(name, value)| (name.to_string().into(), value.clone().unwrap_or_default()))
                .chain(expiry_header(delivery).map(|(name, at)| (name.into(), at.into())))
                .chain(route::header(delivery).map(|(name, route)| (name.into(), route)))
                .collect(),
            payload: delivery.payload().cloned(),
            part: delivery.part().cloned().map(Box::new),
            ..Content::default()
        };
        let id = entry_id(&self.key()?);
        let order = content.order_hash(id);
        let body = content.encode()?;
        Some(Entry { queue: queue.clone(), id, order, delay: Duration::ZERO, body })
    }

    pub(super) fn read(Content { key, headers, payload, part, .. }: Content) -> Option<Self> {
        let (Envelope { metadata, source, in_log, record_key, sent_at, empty, original }, rest) =
            postcard::take_from_bytes(key.as_deref()?).ok()?;
        let (failed_attempts, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
        let (json, rest) = match postcard::take_from_bytes::<Bytes>(rest) {
            Ok((json, after_json)) => (Some(json), after_json),
            Err(_) => (None, rest),
        };
        let is_unrecorded = rest.starts_with(UNRECORDED);
        let position = match in_log {
            Some((partition, offset)) => Position::in_log(source, partition, offset),
            None => Position::in_queue(source),
        };
        let headers = headers.into_iter().enumerate().map(|(at, (name, value))| {
            (name.as_ref().into(), empty.binary_search(&at).is_err().then_some(value))
        });
        let mut headers = headers.collect();
        let route = route::take_header(&mut headers);
        let delivery = Delivery::new(position, payload)
            .with_route(route)
            .with_part(part.map(|part| *part))
            .with_key(record_key)
            .with_headers(headers)
            .with_sent_at(sent_at);
        let delivery = original.into_iter().map(KeptOriginal).fold(delivery, Delivery::with_original);
        let delivery = json.into_iter().fold(delivery, Delivery::with_json);
        Some(Self { metadata, delivery, failed_attempts, is_unrecorded }.without_guard())
    }

    /// Undoes the storing of a message under a stand-in ID. If a 0.2 worker has dead-lettered that message, it has taken
    /// the stand-in for the ID of an operation.
    fn without_guard(self) -> Self {
        let Self { mut metadata, mut delivery, failed_attempts, is_unrecorded } = self;
        let stand_in = metadata.message_id.as_ref().and_then(|id| StandInId::parse(id.as_str()));
        if let Some(id) = stand_in.filter(|id| id.guards(&delivery)) {
            delivery = id.restore(delivery);
            if metadata.id.is_some() {
                metadata.id = metadata.message_id.take().map(|id| id.as_str().to_owned());
                metadata.is_operation = false;
            }
        }
        Self { metadata, delivery, failed_attempts, is_unrecorded }
    }
}

/// Returns the ordering key of a broker's message. It leaves out the partition, which changes when a topic grows. This is
/// a stored format.
fn ordering_key(source: &str, key: &[u8]) -> Vec<u8> {
    [source.as_bytes(), b"\0", key].concat()
}

/// Returns the order hash that the waiting messages of one record key share.
pub(crate) fn key_order(source: &str, key: &[u8]) -> u64 {
    xxh3_64(&ordering_key(source, key))
}

/// Returns the [`key_order`] of the messages of `source` whose key is empty, or that share a missing key.
pub(crate) fn empty_key_order(source: &str) -> u64 {
    key_order(source, b"")
}

/// Returns the history that is stored next to a dead letter.
pub(crate) fn history(attempts: u32, description: Option<&str>) -> History {
    History {
        failures: attempts,
        postponed: 0,
        last_error: description.map(|description| truncate_reason(description.replace('\0', " "))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::claim::Fence;
    use crate::outcome::FailReason;

    #[test]
    fn route_is_stored_without_becoming_a_header() {
        let key = DedupKey::new(Scope::new("s").unwrap(), MessageId::new("k").unwrap());
        for route in [None, Some(Bytes::new()), Some("order.placed".into())] {
            let delivery = Delivery::new(Position::in_queue("q"), None).with_route(route.clone());
            let entry = StoredDeadLetter::waiting_entry(delivery, &key, &QueueName::new("q").unwrap(), None);
            let read = StoredDeadLetter::read(Content::decode(&entry.unwrap().body).unwrap()).unwrap();
            assert_eq!((read.delivery.route(), read.delivery.headers().len()), (route.as_ref(), 0));
        }
    }

    #[test]
    fn unrecorded_mark_is_stored_without_becoming_a_header_or_json() {
        assert!(postcard::from_bytes::<Bytes>(UNRECORDED).is_err(), "0.2.0 decodes the JSON this way");
        let scope = Scope::new("s").unwrap();
        for json in [None, Some(Bytes::from("{}"))] {
            let delivery = Delivery::new(Position::in_queue("q"), None);
            let delivery = json.clone().into_iter().fold(delivery, Delivery::with_json);
            let dead_letter = DeadLetter::from_message(delivery, DeadLetterReason::Conflict, Timestamp::MIN);
            for is_unrecorded in [false, true] {
                let stored =
                    StoredDeadLetter { is_unrecorded, ..StoredDeadLetter::new(&dead_letter, &scope) };
                let body = stored.entry(&QueueName::new("q").unwrap()).unwrap().body;
                let read = StoredDeadLetter::read(Content::decode(&body).unwrap()).unwrap();
                assert_eq!(read.is_unrecorded, is_unrecorded);
                assert_eq!(read.delivery.decoded_json().is_some(), json.is_some());
                assert_eq!(read.delivery.headers().len(), 0);
            }
        }
    }

    /// Dead letters that one version has stored must be redriven by the next.
    #[test]
    fn stored_dead_letter_format_is_stable() {
        let key = DedupKey::new(Scope::new("s").unwrap(), MessageId::new("k").unwrap());
        let delivery = Delivery::new(Position::in_log("t", 1, 2), Some("hi".into()))
            .with_key(Some("r".into()))
            .with_headers(vec![("a".into(), None), ("b".into(), Some(Bytes::new()))])
            .with_sent_at(Some(Timestamp::from_micros(3)))
            .with_original(KeptOriginal("o".into()));
        let at = Timestamp::from_micros(4);
        let mut dead_letter =
            DeadLetter::from_operation(delivery, key.clone(), Fence::new(7), FailReason::Attempts, at);
        dead_letter.id = "L".to_owned();
        let body = StoredDeadLetter::new(&dead_letter, key.scope())
            .entry(&QueueName::new("q").unwrap())
            .unwrap()
            .body;
        let golden = b"\x01\0\x01\x1b\x01\x01L\x01s\x01\x01k\x01\0\x01\x04\x01t\x01\x02\x04\x01\x01r\x01\x03\x01\0\x01\x01o\
                       \0\x01\reinmal:letter\0\x02\x01a\0\x01b\0\0\x01\x02hi";
        assert_eq!(body, &golden[..]);
        let read = StoredDeadLetter::read(Content::decode(&body).unwrap()).unwrap();
        let got = &read.delivery;
        let sent = &dead_letter.delivery;
        assert_eq!(read.key(), Some(key));
        assert_eq!((got.payload(), got.key(), got.headers()), (sent.payload(), sent.key(), sent.headers()));
        assert_eq!((got.position(), got.sent_at()), (sent.position(), sent.sent_at()));
        assert_eq!(got.original::<KeptOriginal>().unwrap().0, "o");
        assert_eq!(read.failed_attempts, []);

        let failed_attempts = vec![FailedAttempt { attempt: 2, at, chain: vec!["e".into(), "c".into()] }];
        let stored = StoredDeadLetter { failed_attempts, ..read };
        let content = Content::decode(&stored.entry(&QueueName::new("q").unwrap()).unwrap().body).unwrap();
        let (old, new) = (Content::decode(golden).unwrap().key.unwrap(), content.key.clone().unwrap());
        assert_eq!(new, [&old[..], b"\x01\x02\x04\x02\x01e\x01c"].concat());
        assert!(postcard::from_bytes::<Envelope>(&new).is_ok(), "the released versions decode it this way");
        assert_eq!(StoredDeadLetter::read(content).unwrap().failed_attempts, stored.failed_attempts);
    }
}
