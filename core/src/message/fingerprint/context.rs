//! Adds what tells two events with equal payloads apart to their fingerprint: the type header and the address on Kafka
//! and RabbitMQ, or the envelope of an event whose ID is its content.
//!
//! The result has the other form of its version, so every store and every release compares it with a fingerprint without
//! a context by the first half of the digest. The second half has a tag and four fields, and this is a stored format:
//!
//! ```text
//! TAG, hash of the fingerprint without a context, of the type, of the topic or envelope, of the key or route
//! ```
//!
//! A store compares the second half as a whole. That is too strict if a duplicate lacks a field, as after a resend through
//! RabbitMQ's default exchange, or if an early release has used the same version for a fingerprint without a context. So
//! a worker checks each conflict that a store reports with [`Fingerprint::contradicts`].

use bytes::Bytes;
use sha2::{Digest, Sha256};

use super::canonical::{Canonicalizer, ExactNumbers};
use super::{Fingerprint, FingerprintPolicy, HALF_DIGEST_LEN, canonicalize, event_type};
use crate::message::delivery::Delivery;
use crate::message::format::Event;
use crate::message::payload;

/// The hashes are short, because they only tell apart messages that have the same ID and the same payload.
type Field = [u8; 3];

const TAG: [u8; 4] = *b"\xc0ctx";
const ABSENT: Field = [0; 3];

/// The parts of a message that count besides its payload.
#[derive(Clone, Debug, Default)]
pub(in crate::message) struct Context<'a> {
    event_type: Option<&'a [u8]>,
    /// The topic or the envelope.
    place: Option<Bytes>,
    /// The record key or the route.
    key: Option<&'a Bytes>,
}

/// How much of a message's address counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::message) enum Address {
    None,
    Topic,
    /// The topic and the record key, or the route on RabbitMQ.
    Whole,
}

impl<'a> Context<'a> {
    /// Returns the type header and the address of a message from Kafka or RabbitMQ.
    pub(in crate::message) fn from_broker(delivery: &'a Delivery, address: Address) -> Self {
        if delivery.position().offset().is_none() && delivery.route().is_none() {
            return Self::default();
        }
        // A CloudEvent has its type in a header in only one of its modes.
        let decoded_type = delivery.event().and_then(Event::event_type).map(str::as_bytes);
        let event_type = event_type::in_header(delivery).map(|[_, name]| name);
        let event_type = event_type.filter(|name| Some(*name) != decoded_type);
        let place = (delivery.route().is_none() && address != Address::None).then(|| topic(delivery));
        let key =
            delivery.route().or(delivery.key()).filter(|key| address == Address::Whole && !key.is_empty());
        Self { event_type, place, key }
    }

    /// Returns the envelope of an event in a list, if it is known.
    pub(in crate::message) fn from_envelope(delivery: &Delivery, policy: &FingerprintPolicy) -> Self {
        let Some(envelope) = delivery.event().and_then(Event::envelope) else { return Self::default() };
        let leave_out = match policy {
            FingerprintPolicy::CanonicalJson { leave_out } => leave_out.as_slice(),
            _ => &[],
        };
        let json = payload::without_mark(&envelope);
        let canonical = canonicalize(json, leave_out, &Canonicalizer::new(ExactNumbers::Wide));
        Self { place: Some(canonical.unwrap_or(envelope).into()), ..Self::default() }
    }

    pub(in crate::message) fn is_empty(&self) -> bool {
        self.event_type.is_none() && self.place.is_none() && self.key.is_none()
    }
}

/// A worker may consume a topic of dead letters, which have their original topic in a header.
fn topic(record: &Delivery) -> Bytes {
    let original = record.header("einmal-topic").last().flatten().cloned();
    original.unwrap_or_else(|| Bytes::copy_from_slice(record.position().source().as_bytes()))
}

impl Delivery {
    /// Returns whether the two messages have different type headers or addresses.
    pub(crate) fn has_other_context_than(&self, other: &Self) -> bool {
        let of =
            |delivery| Fingerprint::raw(None).with_context(&Context::from_broker(delivery, Address::Whole));
        of(self).contradicts(&of(other))
    }
}

impl FingerprintPolicy {
    pub(in crate::message) const fn compares_context(&self) -> bool {
        matches!(self, Self::Message | Self::CanonicalJson { .. })
    }
}

impl Fingerprint {
    pub(in crate::message) fn with_context(mut self, context: &Context<'_>) -> Self {
        if context.is_empty() {
            return self;
        }
        let fields = [
            self.hash_field(Some(&self.digest)),
            self.hash_field(context.event_type),
            self.hash_field(context.place.as_deref()),
            self.hash_field(context.key.map(Bytes::as_ref)),
        ];
        let second_half = self.digest.iter_mut().skip(HALF_DIGEST_LEN);
        for (byte, new) in second_half.zip(TAG.iter().chain(fields.as_flattened())) {
            *byte = *new;
        }
        Self { version: self.version ^ Self::EXACT, ..self }
    }

    /// The hash depends on the payload too, so that no pair of types or addresses always collides.
    fn hash_field(&self, part: Option<&[u8]>) -> Field {
        let Some(part) = part else { return ABSENT };
        let digest: [u8; 32] =
            Sha256::new().chain_update(self.first_half()).chain_update(part).finalize().into();
        digest.first_chunk().copied().unwrap_or_default()
    }

    fn first_half(&self) -> &[u8] {
        self.digest.get(..HALF_DIGEST_LEN).unwrap_or_default()
    }

    /// Returns the fields that follow the tag.
    fn context_fields(&self) -> Option<&[u8]> {
        self.digest.get(HALF_DIGEST_LEN..)?.strip_prefix(&TAG)
    }

    pub(super) fn has_context(&self) -> bool {
        self.context_fields().is_some()
    }

    /// Like [`conflicts_with`](Self::conflicts_with), but compares only the parts of a context that both have.
    pub(crate) fn contradicts(&self, other: &Self) -> bool {
        if !self.conflicts_with(other) {
            return false;
        }
        if self.first_half() != other.first_half() {
            return true;
        }
        match (self.context_fields(), other.context_fields()) {
            (Some(own), Some(other)) => {
                let mut pairs = own.chunks(ABSENT.len()).zip(other.chunks(ABSENT.len()));
                pairs.any(|(own, other)| own != other && own != ABSENT && other != ABSENT)
            }
            (None, None) => true,
            _ => false,
        }
    }
}
