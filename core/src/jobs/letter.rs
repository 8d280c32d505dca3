//! A dead letter in the store: the message, and all that is needed to give it back as it came.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::job::entry_id;
use crate::claim::Fence;
use crate::clock::Timestamp;
use crate::dead_letter::{DeadLetter, DeadLetterReason, operation_id};
use crate::message::delivery::{Delivery, KeptOriginal, Position};
use crate::message::id::{DedupKey, MessageId, Scope};
use crate::outbox::Content;
use crate::outcome::cut;
use crate::store::queue::{Entry, History, QueueName};

/// The address of a message whose `key` holds an [`Origin`]. A stored format.
pub(super) const ADDRESS: &str = "einmal:letter";

/// What is known of a letter beside its message.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct About {
    /// [`DeadLetter::id`]. `None` where it does not say in which generation its key failed.
    pub(crate) id: Option<String>,
    pub(crate) scope: Scope,
    /// The id that the message names.
    pub(crate) names: Option<MessageId>,
    /// That id is its own.
    pub(crate) is_operation: bool,
    pub(crate) first_at: Option<Timestamp>,
    pub(crate) last_at: Option<Timestamp>,
}

/// With what a [`Content`] has no place for. A stored format.
#[derive(Serialize, Deserialize)]
struct Origin {
    about: About,
    source: String,
    in_log: Option<(i32, i64)>,
    record_key: Option<Bytes>,
    sent_at: Option<Timestamp>,
    /// The places of headers that have no value.
    empty: Vec<usize>,
    original: Option<Bytes>,
}

#[derive(Clone)]
pub(crate) struct Kept {
    pub(crate) about: About,
    pub(crate) delivery: Delivery,
}

impl Kept {
    /// `scope` is for a letter that names none.
    pub(crate) fn of(letter: &DeadLetter, scope: &Scope) -> Self {
        let about = About {
            id: Some(letter.id.clone()),
            scope: letter.key.as_ref().map_or(scope, DedupKey::scope).clone(),
            names: letter.key.as_ref().map(|key| key.id().clone()),
            is_operation: letter.key.is_some() && matches!(letter.reason, DeadLetterReason::Failed(_)),
            first_at: letter.first_at,
            last_at: Some(letter.last_at),
        };
        Self { about, delivery: letter.delivery.clone() }
    }

    /// The same in each copy of this letter. In a queue, messages without an operation that have the same bytes have one
    /// [`DeadLetter::id`], and are told apart by when they were given up.
    pub(crate) fn id(&self) -> Option<String> {
        let About { id, names, is_operation, last_at, .. } = &self.about;
        let id = id.clone()?;
        Some(match last_at.filter(|_| !is_operation && self.delivery.position().offset().is_none()) {
            Some(at) => {
                let named = names.as_ref().map_or("", MessageId::as_str);
                format!("{:032x}", xxh3_128(format!("{id} {} {named}", at.as_micros()).as_bytes()))
            }
            None => id,
        })
    }

    pub(crate) fn named(&self) -> Option<DedupKey> {
        Some(DedupKey::new(self.about.scope.clone(), self.about.names.clone()?))
    }

    /// Of its operation, or else that of the letter.
    pub(crate) fn key(&self) -> Option<DedupKey> {
        let of_letter = || MessageId::new(self.about.id.as_ref()?).ok();
        let id = self.about.names.clone().filter(|_| self.about.is_operation).or_else(of_letter)?;
        Some(DedupKey::new(self.about.scope.clone(), id))
    }

    /// Whether it is the letter that `key` left when it failed in `generation`.
    pub(crate) fn is_of(&self, key: &DedupKey, generation: Fence) -> bool {
        self.about.id.as_ref().is_none_or(|id| *id == operation_id(key, generation))
    }

    /// How often it has been given back.
    pub(crate) fn redrives(&self) -> u32 {
        let text = self.delivery.header(DeadLetter::REDRIVES).flatten().last();
        text.and_then(|text| std::str::from_utf8(text).ok()?.parse().ok()).unwrap_or_default()
    }

    /// As it is given back under `key`, after it failed of `cause`.
    pub(crate) fn again(&self, key: &DedupKey, cause: String) -> Self {
        let added = [
            (DeadLetter::REDRIVES, self.redrives().saturating_add(1).to_string()),
            (DeadLetter::FAILED_BEFORE, cause),
        ];
        let mut headers = self.delivery.headers().to_vec();
        headers.retain(|(name, _)| !added.iter().any(|(ours, _)| name.eq_ignore_ascii_case(ours)));
        headers.extend(added.map(|(name, value)| (name.into(), Some(value.into()))));
        let about =
            About { id: None, names: Some(key.id().clone()), is_operation: true, ..self.about.clone() };
        Self { about, delivery: self.delivery.clone().with_headers(headers) }
    }

    pub(crate) fn entry(&self, queue: &QueueName) -> Option<Entry> {
        let (delivery, position) = (&self.delivery, self.delivery.position());
        let origin = Origin {
            about: self.about.clone(),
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
        let headers = delivery.headers().iter();
        let content = Content {
            address: Some(ADDRESS.to_owned()),
            key: Some(postcard::to_allocvec(&origin).ok()?.into()),
            headers: headers
                .map(|(name, value)| (name.to_string().into(), value.clone().unwrap_or_default()))
                .collect(),
            payload: delivery.payload().cloned(),
            ..Content::default()
        };
        let id = entry_id(&self.key()?);
        let (order, body) = (xxh3_64(id.as_bytes()), content.encode()?);
        Some(Entry { queue: queue.clone(), id, order, delay: Duration::ZERO, body })
    }

    pub(super) fn read(Content { key, headers, payload, .. }: Content) -> Option<Self> {
        let Origin { about, source, in_log, record_key, sent_at, empty, original } =
            postcard::from_bytes(&key?).ok()?;
        let position = match in_log {
            Some((partition, offset)) => Position::in_log(source, partition, offset),
            None => Position::in_queue(source),
        };
        let headers = headers.into_iter().enumerate().map(|(at, (name, value))| {
            (name.as_ref().into(), empty.binary_search(&at).is_err().then_some(value))
        });
        let delivery = Delivery::new(position, payload)
            .with_key(record_key)
            .with_headers(headers.collect())
            .with_sent_at(sent_at);
        let delivery = original.into_iter().map(KeptOriginal).fold(delivery, Delivery::with_original);
        Some(Self { about, delivery })
    }
}

/// What a store keeps beside a letter.
pub(crate) fn history(attempts: u32, words: Option<&str>) -> History {
    History { failures: attempts, postponed: 0, last_error: words.map(|words| cut(words.replace('\0', " "))) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outcome::FailReason;

    /// What one version has stored is given back by the next.
    #[test]
    fn golden_letter() {
        let key = DedupKey::new(Scope::new("s").unwrap(), MessageId::new("k").unwrap());
        let delivery = Delivery::new(Position::in_log("t", 1, 2), Some("hi".into()))
            .with_key(Some("r".into()))
            .with_headers(vec![("a".into(), None), ("b".into(), Some(Bytes::new()))])
            .with_sent_at(Some(Timestamp::from_micros(3)))
            .with_original(KeptOriginal("o".into()));
        let at = Timestamp::from_micros(4);
        let mut letter =
            DeadLetter::of_operation(delivery, key.clone(), Fence::new(7), FailReason::Attempts, at);
        assert!(Kept::of(&letter, key.scope()).is_of(&key, Fence::new(7)));
        assert!(!Kept::of(&letter, key.scope()).is_of(&key, Fence::new(8)));

        letter.id = "L".to_owned();
        let body = Kept::of(&letter, key.scope()).entry(&QueueName::new("q").unwrap()).unwrap().body;
        let golden = b"\x01\0\x01\x1b\x01\x01L\x01s\x01\x01k\x01\0\x01\x04\x01t\x01\x02\x04\x01\x01r\x01\x03\x01\0\x01\x01o\
                       \0\x01\reinmal:letter\0\x02\x01a\0\x01b\0\0\x01\x02hi";
        assert_eq!(body, &golden[..]);
        let read = Kept::read(Content::decode(&body).unwrap()).unwrap();
        let (got, sent) = (&read.delivery, &letter.delivery);
        assert_eq!(read.key(), Some(key));
        assert_eq!((got.payload(), got.key(), got.headers()), (sent.payload(), sent.key(), sent.headers()));
        assert_eq!((got.position(), got.sent_at()), (sent.position(), sent.sent_at()));
        assert_eq!(got.original::<KeptOriginal>().unwrap().0, "o");
    }
}
