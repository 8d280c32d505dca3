//! What must be equal in a true repeat.
//!
//! An id that comes back with another content is not a repeat: answering it with the old outcome would
//! lose the new content in silence. A record therefore keeps a hash of the content it was claimed with.

mod canonical;

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;
use sha2::{Digest, Sha256};

pub use self::canonical::Canonicalizer;
use self::canonical::ExactNumbers;
use crate::clock::Timestamp;
use crate::error::InvalidSetting;
use crate::message::cloud_event;
use crate::message::delivery::Delivery;
use crate::message::identify::is_envelope;
use crate::message::payload;
use crate::unwind::caught_at;

/// A SHA-256 of what must be equal in a true repeat, with the version of the rule that chose it.
///
/// Fingerprints of different versions are not compared: after a change of the rule the records of the
/// old one still answer, without the check, until their retention ends. The one exception is described at
/// [`conflicts_with`](Fingerprint::conflicts_with).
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
    /// Added to the version in [`Fingerprint::from_json`]. It stands alone for [`Fingerprint::FIRST_CUSTOM_VERSION`].
    const EXACT: u8 = 32;
    /// Added to the version of its content in [`Fingerprint::of_record`].
    const RECORD: u8 = 64;
    /// Versions from here on are the user's: see [`Fingerprint::custom`].
    pub const FIRST_CUSTOM_VERSION: u8 = 128;

    /// Of the bytes as they are. No payload (a Kafka tombstone) and an empty one differ.
    #[must_use]
    pub fn raw(payload: Option<&[u8]>) -> Self {
        Self { version: Self::RAW, digest: hash_optional_bytes(payload) }
    }

    /// Of the JSON value in its canonical form (RFC 8785), so that the order of keys, white space and the
    /// spelling of numbers don't matter; without the members that `leave_out` points at (JSON pointers,
    /// RFC 6901), such as a time of sending.
    ///
    /// Unlike in RFC 8785, a number that a double can't hold is compared with all its digits: an integer from 2^53 on, or
    /// a decimal with more digits than a double has. A payload with such a number has a version of its own.
    ///
    /// A payload that is not JSON is hashed as it is: the same garbage again is a repeat, other garbage a
    /// conflict.
    #[must_use]
    pub fn canonical_json(payload: Option<&[u8]>, leave_out: &[String]) -> Self {
        Self::from_json(|json| Self::canonicalized(payload, leave_out, json))
    }

    /// For adapters: the fingerprint that `compute` makes of canonical JSON, with exact numbers where that matters.
    ///
    /// If `compute` depends on a number that a double can't hold, the result has another version. The first half of its
    /// digest is that of the fingerprint with rounded numbers, which the releases stored, and the second half is exact.
    /// `compute` must return a built-in version, or the first custom one.
    #[doc(hidden)]
    #[must_use]
    pub fn from_json(compute: impl Fn(&Canonicalizer) -> Self) -> Self {
        let json = Canonicalizer::default();
        let rounded = compute(&json);
        // The number may be in a member that is left out.
        if !json.has_seen_wide() || compute(&Canonicalizer::new(ExactNumbers::Wide)) == rounded {
            return rounded;
        }
        let (mut digest, exact) = (rounded.digest, compute(&Canonicalizer::new(ExactNumbers::All)));
        digest.iter_mut().zip(exact.digest).skip(HALF_DIGEST_LEN).for_each(|(byte, exact)| *byte = exact);
        Self { version: rounded.version & !Self::FIRST_CUSTOM_VERSION | Self::EXACT, digest }
    }

    /// The version that it would have with rounded numbers.
    const fn rounded_version(self) -> u8 {
        match self.version {
            Self::EXACT => Self::FIRST_CUSTOM_VERSION,
            version @ ..Self::FIRST_CUSTOM_VERSION => version & !Self::EXACT,
            version => version,
        }
    }

    fn canonicalized(payload: Option<&[u8]>, leave_out: &[String], json: &Canonicalizer) -> Self {
        let canonical = payload.and_then(|bytes| canonicalize(bytes, leave_out, json));
        let digest = match canonical {
            Some(bytes) => Sha256::new().chain_update([2]).chain_update(bytes).finalize().into(),
            None => hash_optional_bytes(payload),
        };
        Self { version: Self::JSON, digest }
    }

    /// Of bytes that the caller has chosen under a rule of its own.
    ///
    /// `version` is taken as at least [`Fingerprint::FIRST_CUSTOM_VERSION`]; give a new one when the rule
    /// changes.
    #[must_use]
    pub fn custom(version: u8, bytes: &[u8]) -> Self {
        Self { version: version.max(Self::FIRST_CUSTOM_VERSION), digest: Sha256::digest(bytes).into() }
    }

    /// Of a record that is named by its position: a topic that is made anew has others there, with equal `content`
    /// perhaps, but of another time.
    fn for_record(content: Option<Self>, record: &Delivery, sent_at: Timestamp) -> Self {
        let Self { version, digest } = content.unwrap_or(Self { version: 0, digest: [0; 32] });
        let hash = Sha256::new().chain_update(digest).chain_update(sent_at.as_micros().to_be_bytes());
        let hash = hash.chain_update(record.key().map(AsRef::as_ref).unwrap_or_default());
        Self { version: Self::RECORD | version, digest: hash.finalize().into() }
    }

    /// Of the type and the message in an envelope of MassTransit, as they are written.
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

    pub(crate) const fn is_of_envelope(self) -> bool {
        self.version == Self::ENVELOPE
    }

    /// The version of the rule.
    #[must_use]
    pub const fn version(&self) -> u8 {
        self.version
    }

    /// Whether the two are of one version and differ.
    ///
    /// A payload with a number that a double can't hold has a version of its own. It conflicts with a fingerprint of the
    /// ordinary version of its rule if the two differ even with rounded numbers.
    #[must_use]
    pub fn conflicts_with(&self, other: &Self) -> bool {
        if self.version == other.version {
            return self.digest != other.digest;
        }
        self.rounded_version() == other.rounded_version()
            && self.digest.get(..HALF_DIGEST_LEN) != other.digest.get(..HALF_DIGEST_LEN)
    }
}

/// Of a digest, in bytes.
const HALF_DIGEST_LEN: usize = 16;

/// A hash cut from the secret content could be tried against guesses: it is not printed.
impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fingerprint(v{})", self.version)
    }
}

fn hash_optional_bytes(payload: Option<&[u8]>) -> [u8; 32] {
    let hash = Sha256::new().chain_update([u8::from(payload.is_some())]);
    hash.chain_update(payload.unwrap_or_default()).finalize().into()
}

fn canonicalize(payload: &[u8], leave_out: &[String], json: &Canonicalizer) -> Option<Vec<u8>> {
    let mut value: Value = json.read(payload)?;
    for pointer in leave_out {
        remove(&mut value, pointer);
    }
    serde_json_canonicalizer::to_vec(&value).ok()
}

/// Takes out what `pointer` names. An element of an array becomes null: its neighbours keep their places.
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

/// Which part of a delivery must be equal in a true repeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum FingerprintPolicy {
    /// The payload's bytes.
    #[default]
    RawPayload,
    /// The payload as canonical JSON, see [`Fingerprint::canonical_json`].
    CanonicalJson {
        /// JSON pointers of members that may differ.
        leave_out: Vec<String>,
    },
    /// Type and data of a CloudEvent, as canonical JSON if its data is JSON: the same in binary and in structured
    /// mode, so that an event may change its mode on its way, and its other attributes with it. Of what is no
    /// CloudEvent, the payload's bytes.
    CloudEvent,
    /// Nothing: an id that comes back with another content gets the old outcome in silence. For producers
    /// whose payload differs on every attempt.
    Unchecked,
    /// The payload's bytes; of an envelope of MassTransit only its message and that one's type, for `sentTime` and `host`
    /// differ when it is published again. What a worker and [`Settings`](crate::Settings) have unless told otherwise.
    Message,
    /// What a function says: see [`FingerprintPolicy::custom`].
    Custom(CustomFingerprint),
}

type ContentFn = Box<dyn Fn(&Delivery) -> Option<Vec<u8>> + Send + Sync>;

/// See [`FingerprintPolicy::custom`]. It equals its clones only.
#[derive(Clone)]
pub struct CustomFingerprint {
    version: u8,
    /// Its panics are caught.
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

pub(crate) const INVALID_POINTER: &str = "must name members by JSON pointers, as `/event/id`";

/// Whether `text` can name a member: else it names nothing, in any payload, and nobody would hear of that.
pub(crate) fn is_pointer(text: &str) -> bool {
    text.starts_with('/') && text.split('~').skip(1).all(|rest| rest.starts_with(['0', '1']))
}

impl FingerprintPolicy {
    /// The bytes that `content` makes of a delivery, such as its payload unpacked. Where it answers `None` or panics, the
    /// payload's own.
    ///
    /// Count `version` up, from 0 to 63, whenever the function changes: older records then answer without the check.
    #[must_use]
    pub fn custom(
        version: u8,
        content: impl Fn(&Delivery) -> Option<Vec<u8>> + Send + Sync + 'static,
    ) -> Self {
        Self::Custom(CustomFingerprint { version, content: Arc::new(AssertUnwindSafe(Box::new(content))) })
    }

    /// Finds what would leave nothing out: each repeat would be a conflict.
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

    /// The fingerprint of `delivery`.
    #[must_use]
    pub fn of(&self, delivery: &Delivery) -> Option<Fingerprint> {
        let payload = delivery.payload().map(AsRef::as_ref);
        match self {
            Self::RawPayload => Some(Fingerprint::raw(payload)),
            Self::CanonicalJson { .. } | Self::CloudEvent => {
                Some(Fingerprint::from_json(|json| self.json_fingerprint(delivery, json)))
            }
            Self::Unchecked => None,
            Self::Message => Fingerprint::for_envelope(delivery).or_else(|| Some(Fingerprint::raw(payload))),
            Self::Custom(CustomFingerprint { version, content }) => {
                let extracted = caught_at(delivery.position(), || (content.0)(delivery)).flatten();
                let digest = hash_optional_bytes(extracted.as_deref().or(payload));
                Some(Fingerprint { version: Fingerprint::FIRST_CUSTOM_VERSION | version, digest })
            }
        }
    }

    /// The fingerprint of a record whose position is its ID, given that of its `content`. `None` if it has no timestamp.
    pub(crate) fn of_record(&self, content: Option<Fingerprint>, record: &Delivery) -> Option<Fingerprint> {
        let sent_at = record.sent_at()?;
        let for_record = |content| Fingerprint::for_record(content, record, sent_at);
        Some(match content.is_some_and(|content| content.rounded_version() != content.version) {
            true => Fingerprint::from_json(|json| for_record(Some(self.json_fingerprint(record, json)))),
            false => for_record(content),
        })
    }

    /// For the two policies that read JSON.
    fn json_fingerprint(&self, delivery: &Delivery, json: &Canonicalizer) -> Fingerprint {
        let payload = delivery.payload().map(AsRef::as_ref);
        if let Self::CanonicalJson { leave_out } = self {
            return Fingerprint::canonicalized(payload, leave_out, json);
        }
        match cloud_event::fingerprint(delivery, json) {
            Some(digest) => Fingerprint { version: Fingerprint::CLOUD_EVENT, digest },
            None => Fingerprint::raw(payload),
        }
    }
}

#[cfg(test)]
mod tests;
