//! The *stand-in ID* of a message that has an ordering key but no usable ID. With it, the message can wait in the store
//! for its turn, and its dead letter can hold its key. No handler runs under such an ID.
//!
//! It names the delivery, and not the content, because two equal messages without an ID may be two payments.

use bytes::Bytes;
use sha2::{Digest, Sha256};

use super::delivery::{Delivery, Header, Position};
use super::delivery_id;
use super::format::{EVENT_HEADER, short_hash};
use super::id::{DedupKey, MessageId, Scope};

/// Follows the hash. This is a stored format.
const SUFFIX: &str = "-no-id";
const HASH_LEN: usize = 16;
// These belong to `StandInId::headers`, and are stored formats.
const NO_EVENT: &str = "4294967295:";
const SOURCE_HEADER: &str = "einmal-source";

/// An ID that has the form of a stand-in. A producer can choose one too, so a message that is stored under it is
/// identified again before it runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StandInId(MessageId);

/// A [`StandInId`] in its scope.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StandInKey(DedupKey);

impl StandInId {
    pub(crate) fn new(delivery: &Delivery) -> Option<Self> {
        let mut hash = Sha256::new().chain_update(delivery_id::text(delivery));
        // The events of one message share its delivery.
        delivery.header(EVENT_HEADER).flatten().for_each(|selector| hash.update(selector));
        hash.update(payload(delivery));
        Self::parse(&(hex::encode(hash.finalize().get(..HASH_LEN)?) + SUFFIX))
    }

    /// Returns `None` for any other ID.
    pub(crate) fn parse(id: &str) -> Option<Self> {
        id.strip_suffix(SUFFIX).filter(|hash| hash.len() == 2 * HASH_LEN)?;
        MessageId::new(id).ok().map(Self)
    }

    pub(crate) fn as_str(&self) -> &str {
        self.0.as_str()
    }

    pub(crate) fn in_scope(self, scope: Scope) -> StandInKey {
        StandInKey(DedupKey::new(scope, self.0))
    }

    /// Returns the headers with which `delivery` is stored under this ID.
    ///
    /// The first is the *guard*. It selects an event that does not exist, so a 0.2 worker dead-letters the message in
    /// its turn, instead of running it under the stand-in ID. The second is the source, which a job would lose, and on
    /// which the real ID can depend.
    pub(crate) fn headers(&self, delivery: &Delivery) -> [(&'static str, Bytes); 2] {
        let selector = format!("{NO_EVENT}{}", short_hash(payload(delivery)));
        let source = delivery.position().source().to_string();
        [(EVENT_HEADER, selector.into()), (SOURCE_HEADER, source.into())]
    }

    /// Returns whether a `delivery` that is stored under this ID has the [`headers`](Self::headers).
    pub(crate) fn guards(&self, delivery: &Delivery) -> bool {
        delivery.headers().iter().any(is_guard)
    }

    /// Returns a `delivery` that is stored under this ID as it arrived, without the [`headers`](Self::headers).
    pub(crate) fn restore(&self, mut delivery: Delivery) -> Delivery {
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
}

impl StandInKey {
    /// Returns `None` for any other key.
    pub(crate) fn parse(key: &DedupKey) -> Option<Self> {
        StandInId::parse(key.id().as_str()).map(|id| id.in_scope(key.scope().clone()))
    }

    pub(crate) const fn key(&self) -> &DedupKey {
        &self.0
    }
}

fn is_guard((name, value): &Header) -> bool {
    &**name == EVENT_HEADER && value.as_ref().is_some_and(|value| value.starts_with(NO_EVENT.as_bytes()))
}

fn payload(delivery: &Delivery) -> &[u8] {
    delivery.payload().map(AsRef::as_ref).unwrap_or_default()
}
