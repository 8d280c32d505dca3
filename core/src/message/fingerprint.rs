//! Fingerprints: content hashes that distinguish a duplicate from a different message that reuses an ID.
//!
//! A message with a known ID but different content is not a duplicate. Replaying the old outcome would silently lose
//! the new content. Each record therefore stores a hash of the content that its key was claimed with.

mod canonical;
pub(super) mod context;
mod decoded;
pub(super) mod event_type;

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;
use sha2::{Digest, Sha256};

pub use self::canonical::Canonicalizer;
use self::canonical::ExactNumbers;
use self::context::{Address, Context};
use self::event_type::EventType;
use crate::clock::Timestamp;
use crate::error::InvalidSetting;
use crate::message::cloud_event;
use crate::message::delivery::Delivery;
use crate::message::identify::is_envelope;
use crate::message::payload;
use crate::unwind::caught_at;

/// A SHA-256 hash of the content that duplicates must share, with the version of the rule that selected that content.
///
/// Fingerprints of different versions are not compared. After the rule changes, records written under the old rule
/// still deduplicate, without a content check, until their retention ends. The only exception is described at
/// [`conflicts_with`](Fingerprint::conflicts_with).
///
/// # Examples
///
/// ```
/// use einmal::Fingerprint;
///
/// let fingerprint = |json: &str| Fingerprint::canonical_json(Some(json.as_bytes()), &[]);
/// let first = fingerprint(r#"{"id": 1, "cents": 100}"#);
/// assert!(!first.conflicts_with(&fingerprint(r#"{"cents": 100, "id": 1}"#)));
/// assert!(first.conflicts_with(&fingerprint(r#"{"id": 1, "cents": 999}"#)));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Fingerprint {
    version: u8,
    digest: [u8; 32],
}

impl Fingerprint {
    /// Version of [`Fingerprint::raw`].
    const RAW: u8 = 1;
    /// Version of [`Fingerprint::canonical_json`].
    const JSON: u8 = 2;
    /// Version of [`FingerprintPolicy::CloudEvent`].
    const CLOUD_EVENT: u8 = 3;
    /// Version of [`FingerprintPolicy::Message`], for an envelope.
    const ENVELOPE: u8 = 4;
    /// Version for an event that a format has decoded.
    const DECODED: u8 = 5;
    /// Version of [`Fingerprint::for_unknown_rule`].
    const UNKNOWN_RULE: u8 = 6;
    /// A version flag that [`Fingerprint::from_json`] sets if the digest includes exact numbers. As a special case,
    /// the version that consists of only this flag is the exact form of [`Fingerprint::FIRST_CUSTOM_VERSION`].
    /// [`Fingerprint::with_type`] sets it too, and [`Fingerprint::with_context`] inverts it.
    const EXACT: u8 = 32;
    /// A version flag that [`Fingerprint::for_record`] sets if the digest includes a Kafka record's timestamp and
    /// key.
    const RECORD: u8 = 64;
    /// The lowest version available for user-defined rules. See [`Fingerprint::custom`].
    pub const FIRST_CUSTOM_VERSION: u8 = 128;

    /// Hashes the payload's bytes unchanged. A missing payload (a Kafka tombstone) differs from an empty payload.
    #[must_use]
    pub fn raw(payload: Option<&[u8]>) -> Self {
        Self { version: Self::RAW, digest: hash_optional_bytes(payload) }
    }

    /// Hashes the payload as canonical JSON (RFC 8785), so that key order, whitespace and number formatting do not
    /// matter. `leave_out` lists JSON pointers (RFC 6901) to members that are ignored, such as a send timestamp.
    ///
    /// Unlike in RFC 8785, a number that a double cannot represent is compared with all its digits. This applies to
    /// integers from 2^53 upwards, and to decimals with more digits than a double has. A payload with such a number
    /// gets a separate fingerprint version.
    ///
    /// A payload that is not JSON is hashed unchanged, so identical bytes are a duplicate and different bytes are a
    /// conflict.
    #[must_use]
    pub fn canonical_json(payload: Option<&[u8]>, leave_out: &[String]) -> Self {
        Self::from_json(|canonicalizer| Self::canonicalized(payload, leave_out, canonicalizer))
    }

    /// Returns the fingerprint that `compute` derives from canonical JSON, using exact numbers where rounding
    /// matters. For use by adapters.
    ///
    /// If `compute` depends on a number that a double cannot represent, the result has a separate version. The first
    /// half of its digest comes from the fingerprint with rounded numbers, which existing records can have,
    /// and the second half is exact. `compute` must return a built-in version or the first custom version.
    #[doc(hidden)]
    #[must_use]
    pub fn from_json(compute: impl Fn(&Canonicalizer) -> Self) -> Self {
        let canonicalizer = Canonicalizer::default();
        let rounded = compute(&canonicalizer);
        // A wide number is one that a double cannot represent. It has no effect if it is in a member that is ignored.
        if !canonicalizer.has_seen_wide() || compute(&Canonicalizer::new(ExactNumbers::Wide)) == rounded {
            return rounded;
        }
        let mut digest = rounded.digest;
        let exact = compute(&Canonicalizer::new(ExactNumbers::All));
        digest.iter_mut().zip(exact.digest).skip(HALF_DIGEST_LEN).for_each(|(byte, exact)| *byte = exact);
        Self { version: rounded.version & !Self::FIRST_CUSTOM_VERSION | Self::EXACT, digest }
    }

    /// Adds an event's type to the hash of its payload. Like exact numbers, the type changes only the second half of the
    /// digest, so every store still compares the payload with that of a fingerprint without a type.
    fn with_type(mut self, event_type: Option<EventType<'_>>) -> Self {
        let (Self::RAW | Self::JSON, Some([namespace, name])) = (self.version, event_type) else {
            return self;
        };
        let hash = Sha256::new().chain_update(self.digest).chain_update(Sha256::digest(namespace));
        let typed = hash.chain_update(name).finalize();
        self.digest.iter_mut().zip(typed).skip(HALF_DIGEST_LEN).for_each(|(byte, typed)| *byte = typed);
        Self { version: self.version | Self::EXACT, ..self }
    }

    pub(super) const fn is_exact(self) -> bool {
        self.rounded_version() != self.version
    }

    /// Returns the version that this fingerprint would have with rounded numbers, and without a type.
    const fn rounded_version(self) -> u8 {
        match self.version {
            Self::EXACT => Self::FIRST_CUSTOM_VERSION,
            version @ ..Self::FIRST_CUSTOM_VERSION => version & !Self::EXACT,
            version => version,
        }
    }

    fn canonicalized(payload: Option<&[u8]>, leave_out: &[String], canonicalizer: &Canonicalizer) -> Self {
        let canonical = payload.and_then(|bytes| canonicalize(bytes, leave_out, canonicalizer));
        let digest = match canonical {
            // The prefix 2 distinguishes JSON from the prefixes 0 and 1 that `hash_optional_bytes` uses.
            Some(bytes) => Sha256::new().chain_update([2]).chain_update(bytes).finalize().into(),
            None => hash_optional_bytes(payload),
        };
        Self { version: Self::JSON, digest }
    }

    /// Hashes bytes that the caller has selected by a custom rule.
    ///
    /// `version` is raised to at least [`Fingerprint::FIRST_CUSTOM_VERSION`]. Use a new version whenever the rule
    /// changes.
    #[must_use]
    pub fn custom(version: u8, bytes: &[u8]) -> Self {
        Self { version: version.max(Self::FIRST_CUSTOM_VERSION), digest: Sha256::digest(bytes).into() }
    }

    /// Hashes a redriven job whose producer's rule is unknown. Its own version keeps it from being compared with a
    /// fingerprint that the producer has chosen.
    pub(crate) fn for_unknown_rule(payload: Option<&[u8]>) -> Self {
        Self { version: Self::UNKNOWN_RULE, ..Self::canonical_json(payload, &[]) }
    }

    /// Hashes a Kafka record whose ID is its position. The record's timestamp and key are included, because a
    /// recreated topic reuses positions for other records, which may have equal `content`.
    fn for_record(content: Option<Self>, record: &Delivery, sent_at: Timestamp) -> Self {
        let Self { version, digest } = content.unwrap_or(Self { version: 0, digest: [0; 32] });
        let hash = Sha256::new().chain_update(digest).chain_update(sent_at.as_micros().to_be_bytes());
        let hash = hash.chain_update(record.key().map(AsRef::as_ref).unwrap_or_default());
        Self { version: Self::RECORD | version, digest: hash.finalize().into() }
    }

    /// Hashes the message type and the verbatim message of a MassTransit envelope.
    fn for_envelope(delivery: &Delivery) -> Option<Self> {
        #[derive(Deserialize)]
        struct Envelope<'a> {
            #[serde(rename = "messageType", default)]
            types: Value,
            #[serde(borrow)]
            message: &'a RawValue,
        }
        let payload = delivery.payload().filter(|_| is_envelope(delivery))?;
        let digest = match payload::read(payload) {
            Ok(Envelope { types, message }) => Sha256::digest(format!("[{types},{message}]")).into(),
            Err(_) => hash_optional_bytes(Some(payload)),
        };
        Some(Self { version: Self::ENVELOPE, digest })
    }

    pub(crate) const fn is_envelope_version(self) -> bool {
        self.version == Self::ENVELOPE
    }

    /// Returns the version of the rule that produced this fingerprint.
    #[must_use]
    pub const fn version(&self) -> u8 {
        self.version
    }

    /// Returns whether the two fingerprints have the same version and different digests.
    ///
    /// There is one exception. A payload with a number that a double cannot represent gets a separate version. Its
    /// fingerprint still conflicts with an ordinary fingerprint of the same rule if the two payloads differ even with
    /// rounded numbers. Likewise, a fingerprint with an [event's type](FingerprintPolicy::Message) conflicts with one
    /// without a type if the payloads differ.
    #[must_use]
    pub fn conflicts_with(&self, other: &Self) -> bool {
        if self.version == other.version {
            return self.digest != other.digest;
        }
        self.rounded_version() == other.rounded_version()
            && self.digest.get(..HALF_DIGEST_LEN) != other.digest.get(..HALF_DIGEST_LEN)
    }

    /// Returns whether [`conflicts_with`](Self::conflicts_with) compares the two at all.
    pub(crate) const fn is_comparable_with(self, other: Self) -> bool {
        self.rounded_version() == other.rounded_version()
    }

    /// Returns whether a built-in policy gives `delivery` this fingerprint, for callers that lack the worker's settings.
    pub(crate) fn is_known_to_match(self, delivery: &Delivery, id: &str) -> bool {
        use FingerprintPolicy::{CanonicalJson, CloudEvent, Message, RawPayload};
        if self.version == Self::UNKNOWN_RULE {
            return self == Self::for_unknown_rule(delivery.payload().map(AsRef::as_ref));
        }
        [Message, RawPayload, CloudEvent, CanonicalJson { leave_out: Vec::new() }].iter().any(|policy| {
            let content = policy.of(delivery);
            if self.has_context() {
                return content.is_some_and(|content| self.is_in_context_of(content, delivery));
            }
            [content, policy.for_payload_id(delivery, id), policy.for_record(content, delivery)]
                .contains(&Some(self))
        })
    }

    /// Returns whether this is `content` with the context of `delivery`, wherever its ID was found.
    fn is_in_context_of(self, content: Self, delivery: &Delivery) -> bool {
        let own = content.with_context(&Context::from_broker(delivery, Address::Whole));
        own.has_context() && own.version == self.version && !own.contradicts(&self)
    }
}

/// Adds the whole path to the fingerprint of an HTTP request whose router has stripped a prefix.
///
/// As in `Fingerprint::with_type`, only the second half of the digest changes. The version becomes the other one of
/// the first custom version and its exact form, so a fingerprint without the whole path is compared by the first half.
#[must_use]
pub fn with_whole_path(mut fingerprint: Fingerprint, path: &str) -> Fingerprint {
    let hash = Sha256::new().chain_update(fingerprint.digest).chain_update(path).finalize();
    fingerprint.digest.iter_mut().zip(hash).skip(HALF_DIGEST_LEN).for_each(|(byte, new)| *byte = new);
    let is_exact = fingerprint.version == Fingerprint::EXACT;
    let version = if is_exact { Fingerprint::FIRST_CUSTOM_VERSION } else { Fingerprint::EXACT };
    Fingerprint { version, ..fingerprint }
}

/// Half the length of a digest, in bytes.
const HALF_DIGEST_LEN: usize = 16;

/// Omits the digest, because it could be used to confirm guesses about a secret payload.
impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fingerprint(v{})", self.version)
    }
}

fn hash_optional_bytes(payload: Option<&[u8]>) -> [u8; 32] {
    let hash = Sha256::new().chain_update([u8::from(payload.is_some())]);
    hash.chain_update(payload.unwrap_or_default()).finalize().into()
}

fn canonicalize(payload: &[u8], leave_out: &[String], canonicalizer: &Canonicalizer) -> Option<Vec<u8>> {
    let mut value: Value = canonicalizer.read(payload)?;
    for pointer in leave_out {
        remove(&mut value, pointer);
    }
    serde_json_canonicalizer::to_vec(&value).ok()
}

/// Removes the member at `pointer`. An array element is set to null instead, so that the other elements keep their
/// indexes.
fn remove(value: &mut Value, pointer: &str) {
    let Some((parent, last)) = pointer.rsplit_once('/') else { return };
    match value.pointer_mut(parent) {
        Some(Value::Object(members)) => {
            members.remove(&last.replace("~1", "/").replace("~0", "~"));
        }
        Some(Value::Array(_)) => {
            if let Some(element) = value.pointer_mut(pointer) {
                *element = Value::Null;
            }
        }
        _ => {}
    }
}

/// Selects the part of a delivery that must be equal for two messages with the same ID to be duplicates.
///
/// With a [format](crate::format), a consumer compares the [decoded event](crate::format::Event::compared_by) instead
/// of the payload, unless the policy is `Unchecked` or `Custom`, or the ID is the position.
///
/// # Examples
///
/// ```
/// use einmal::{Delivery, FingerprintPolicy, Position};
///
/// // The producer changes `sent_at` on each retry, which must not count as a conflict.
/// let policy = FingerprintPolicy::CanonicalJson { leave_out: vec!["/sent_at".into()] };
/// let order = |json: &'static str| Delivery::new(Position::in_queue("orders"), Some(json.into()));
/// let first = order(r#"{"id": 7, "sent_at": 1}"#);
/// let retry = order(r#"{"id": 7, "sent_at": 2}"#);
/// assert_eq!(policy.of(&first), policy.of(&retry));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum FingerprintPolicy {
    /// The payload's bytes.
    #[default]
    RawPayload,
    /// The payload as canonical JSON. See [`Fingerprint::canonical_json`]. On Kafka and RabbitMQ, the type and the address
    /// are included as for [`Message`](Self::Message). On NATS and SQS, a type that an event states is included, unless
    /// the payload has a number that a double cannot represent.
    CanonicalJson {
        /// JSON pointers to the members that may differ between duplicates.
        leave_out: Vec<String>,
    },
    /// The type and data of a CloudEvent, with JSON data in canonical form. The fingerprint is the same in binary and
    /// structured mode, so an event may change its mode and its other attributes in transit. For a message that is
    /// not a CloudEvent, the payload's bytes are used.
    CloudEvent,
    /// No content check: a known ID with different content silently gets the old outcome. Use this for producers
    /// whose payload differs on every attempt.
    Unchecked,
    /// The payload's bytes, except for a MassTransit envelope. For an envelope, only the message and its type are
    /// used, because `sentTime` and `host` change when a message is published again. Workers and
    /// [`Settings`](crate::Settings) use this policy by default, although `Default::default()` returns
    /// [`RawPayload`](Self::RawPayload).
    ///
    /// The content of an envelope is not compared with that of a message that has the same ID but no envelope.
    ///
    /// On Kafka and RabbitMQ, a worker includes the type's header and the address. The address is the Kafka topic, plus
    /// the record key or the routing key if the ID is only in the payload. The exchange stands in for an empty routing
    /// key, and the default exchange gives no address. A type or an address counts only if both messages have one, and
    /// [`shared_across_origins`](crate::Identify::shared_across_origins) leaves the address out. If the ID is the
    /// [content](crate::MissingIdPolicy::Content) of an event in a list, the envelope around the list is included.
    /// Nothing is added for a MassTransit envelope, or for an Avro event that has both a union of named types and a
    /// number that a double cannot represent.
    ///
    /// On NATS and SQS, the type that an event states is included: EventBridge's `source` and `detail-type`, or a header
    /// such as `type` or `event_type`. If it states none, and its ID is only in the payload, a worker includes the NATS
    /// subject, or the name of the SNS topic and the notification's `Subject`. On MQTT, it includes the topic if the
    /// ID is only in the payload. If you publish one event to several subjects or topics, repeat its ID in the header
    /// `message-id` or `Nats-Msg-Id`, or choose `RawPayload`.
    ///
    /// The type's header is the first of `ce_type`, `event_type`, `message_type`, `msg_type`, `detail_type`,
    /// `event_name`, `message_name`, `type` and `event`, also in spellings such as `eventType` and `X-Event-Type`.
    Message,
    /// The bytes that a user-defined function returns. See [`FingerprintPolicy::custom`].
    Custom(CustomFingerprint),
    /// For `einmal-http`, whose tenants share a scope but not a sender: the policy that a header selects. A header is
    /// stored with its message, so a redrive selects the same policy. Without a match, nothing is compared.
    #[doc(hidden)]
    ByHeader {
        /// The header's name.
        name: &'static str,
        /// Each value of the header, with its policy.
        policies: Vec<(&'static str, FingerprintPolicy)>,
    },
}

type ContentFn = Box<dyn Fn(&Delivery) -> Option<Vec<u8>> + Send + Sync>;

/// A user-defined fingerprint rule, created by [`FingerprintPolicy::custom`]. It is equal only to its clones.
#[derive(Clone)]
pub struct CustomFingerprint {
    version: u8,
    /// Panics in this function are caught.
    content: Arc<AssertUnwindSafe<ContentFn>>,
}

impl PartialEq for CustomFingerprint {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.content, &other.content)
    }
}

impl Eq for CustomFingerprint {}

impl fmt::Debug for CustomFingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "v{}", self.version)
    }
}

pub(crate) const INVALID_POINTER: &str = "must use JSON pointers such as `/event/id`";

/// Returns whether `text` is a valid JSON pointer to a member. An invalid pointer would silently match nothing.
pub(crate) fn is_pointer(text: &str) -> bool {
    text.starts_with('/') && text.split('~').skip(1).all(|rest| rest.starts_with(['0', '1']))
}

impl FingerprintPolicy {
    /// Hashes the bytes that `content` derives from a delivery, such as the decompressed payload. If the function
    /// returns `None` or panics, the payload's bytes are used.
    ///
    /// Increment `version` (0 to 63) whenever the function changes. Older records then deduplicate without a content
    /// check.
    #[must_use]
    pub fn custom(
        version: u8,
        content: impl Fn(&Delivery) -> Option<Vec<u8>> + Send + Sync + 'static,
    ) -> Self {
        Self::Custom(CustomFingerprint { version, content: Arc::new(AssertUnwindSafe(Box::new(content))) })
    }

    /// Validates the policy. An invalid JSON pointer would exclude nothing, so every duplicate would become a
    /// conflict.
    pub(crate) fn check(&self) -> Result<(), InvalidSetting> {
        if let Self::Custom(custom) = self {
            return InvalidSetting::unless_within("fingerprint version", &custom.version, 0..=63);
        }
        let Self::CanonicalJson { leave_out } = self else { return Ok(()) };
        match leave_out.iter().find(|pointer| !is_pointer(pointer)) {
            Some(pointer) => {
                Err(InvalidSetting::new("fingerprint", format!("{INVALID_POINTER}, not {pointer:?}")))
            }
            None => Ok(()),
        }
    }

    /// Returns the fingerprint of `delivery`, or `None` for [`Unchecked`](Self::Unchecked). A worker can add
    /// [more](Self::Message) to it, depending on where it finds the ID.
    #[doc(alias = "fingerprint")]
    #[must_use]
    pub fn of(&self, delivery: &Delivery) -> Option<Fingerprint> {
        Some(self.of_payload(delivery)?.with_type(self.stated_type(delivery)))
    }

    fn stated_type<'a>(&self, delivery: &'a Delivery) -> Option<EventType<'a>> {
        // The type of a Kafka record is part of its `Context`, because `for_record` expects none.
        let has_type = self.compares_context() && delivery.position().offset().is_none();
        has_type.then(|| event_type::stated(delivery)).flatten()
    }

    /// Returns the fingerprint of a message whose `id` was read from its payload. That may be the ID of an entity, whose
    /// events differ only in their address. An ID in a header names the message, whichever address it was sent to.
    pub(crate) fn for_payload_id(&self, delivery: &Delivery, id: &str) -> Option<Fingerprint> {
        Some(self.of(delivery)?.with_type(self.implied_type(delivery, id)))
    }

    fn implied_type<'a>(&self, delivery: &'a Delivery, id: &str) -> Option<EventType<'a>> {
        let is_in_header = |name| delivery.header(name).flatten().any(|value| value == id);
        let has_type = *self == Self::Message && delivery.position().offset().is_none();
        let implied = has_type.then(|| event_type::implied(delivery)).flatten();
        implied.filter(|_| !["message-id", "Nats-Msg-Id"].into_iter().any(is_in_header))
    }

    /// Returns the policy that [`ByHeader`](Self::ByHeader) selects for `delivery`.
    fn selected_by(&self, delivery: &Delivery) -> Option<&Self> {
        let Self::ByHeader { name, policies } = self else { return None };
        let value: &[u8] = delivery.header(name).flatten().last()?;
        policies.iter().find(|(known, _)| known.as_bytes() == value).map(|(_, policy)| policy)
    }

    fn of_payload(&self, delivery: &Delivery) -> Option<Fingerprint> {
        let payload = delivery.payload().map(AsRef::as_ref);
        match self {
            Self::RawPayload => Some(Fingerprint::raw(payload)),
            Self::CanonicalJson { .. } | Self::CloudEvent => {
                Some(Fingerprint::from_json(|canonicalizer| self.json_fingerprint(delivery, canonicalizer)))
            }
            Self::Unchecked => None,
            Self::ByHeader { .. } => self.selected_by(delivery)?.of_payload(delivery),
            Self::Message => Fingerprint::for_envelope(delivery).or_else(|| Some(Fingerprint::raw(payload))),
            Self::Custom(CustomFingerprint { version, content }) => {
                let extracted = caught_at(delivery.position(), || (content.0)(delivery)).flatten();
                let digest = hash_optional_bytes(extracted.as_deref().or(payload));
                Some(Fingerprint { version: Fingerprint::FIRST_CUSTOM_VERSION | version, digest })
            }
        }
    }

    /// Extends the fingerprint `content` with the timestamp and key of a Kafka record whose ID is its position.
    /// Returns `None` if the record has no timestamp.
    pub(crate) fn for_record(&self, content: Option<Fingerprint>, record: &Delivery) -> Option<Fingerprint> {
        let sent_at = record.sent_at()?;
        let for_record = |content| Fingerprint::for_record(content, record, sent_at);
        Some(match content.is_some_and(Fingerprint::is_exact) {
            true => Fingerprint::from_json(|canonicalizer| {
                for_record(Some(self.json_fingerprint(record, canonicalizer)))
            }),
            false => for_record(content),
        })
    }

    /// Computes the fingerprint for `CanonicalJson` and `CloudEvent`, the two policies that parse JSON.
    fn json_fingerprint(&self, delivery: &Delivery, canonicalizer: &Canonicalizer) -> Fingerprint {
        let payload = delivery.payload().map(AsRef::as_ref);
        if let Self::CanonicalJson { leave_out } = self {
            return Fingerprint::canonicalized(payload, leave_out, canonicalizer);
        }
        match cloud_event::fingerprint(delivery, canonicalizer) {
            Some(digest) => Fingerprint { version: Fingerprint::CLOUD_EVENT, digest },
            None => Fingerprint::raw(payload),
        }
    }
}

#[cfg(test)]
mod tests;
