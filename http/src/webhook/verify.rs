//! Whether a webhook comes from who it says: before anything is claimed, or a stranger could use up a real event's id.

use std::fmt;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use ed25519_dalek::{Signature, VerifyingKey};
use einmal::{Timestamp, json};
use hmac::{Hmac, KeyInit, Mac};
use http::{HeaderMap, Uri};
use sha1::Sha1;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use super::response::Answer;
use super::events::Event;
use super::providers::hides_member;

/// A webhook as it came: what a [`Provider`](crate::webhook::Provider) looks at.
pub struct Webhook<'a> {
    /// Path and query as this server got them. A proxy may have changed them.
    pub uri: &'a Uri,
    /// Its headers.
    pub headers: &'a HeaderMap,
    /// Its bytes, untouched: what was signed.
    pub body: &'a Bytes,
    /// When it came.
    pub at: Timestamp,
}

/// Without what could be a secret.
impl fmt::Debug for Webhook<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (headers, body) = (self.headers.len(), self.body.len());
        f.debug_struct("Webhook").field("headers", &headers).field("body", &body).finish_non_exhaustive()
    }
}

/// What a webhook is that comes from who it says.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verified {
    /// An event with this id, the same on each delivery. Without one it becomes a dead letter.
    Event(Option<String>),
    /// Several events, in their order. Each is claimed and handled by itself, and its handler gets its own payload. The
    /// sender is told that they are done when all of them are; sent again, those that were done before are not run again.
    /// See [`Webhook::events`].
    Events(Vec<Event>),
    /// No event: it asks for this text, and no handler hears of it.
    Challenge(String),
    /// No event: it asks for this answer, and no handler hears of it.
    Handshake(Answer),
}

/// Why a webhook is refused. It never repeats a part of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refused {
    /// A header that its signature needs is not there, is there twice, or can't be read.
    #[error("the header `{0}` is missing or can't be read")]
    Header(&'static str),
    /// It was signed too long ago, or in the future: it can be one that somebody recorded.
    #[error("it was signed {off:?} away from this server's time; at most {tolerance:?} are allowed")]
    Time {
        /// By this much, to whole seconds.
        off: Duration,
        /// What is allowed.
        tolerance: Duration,
    },
    /// It holds no list of events where it should have one, or more than 10,000 of them.
    #[error("its events can't be read: they must be a JSON array of at most 10,000")]
    Events,
    /// No secret fits its signature.
    #[error("its signature does not fit")]
    Signature,
    /// This part of it, such as its topic or its token, is not what the endpoint was set up for.
    #[error("its {0} is not what this endpoint takes")]
    Unexpected(&'static str),
    /// The certificate that it names is not on its sender's own host, or not valid at this server's time.
    #[error("its certificate is not on its sender's host, or is not valid now")]
    Certificate,
    /// It can't be checked now, as when a key can't be fetched. Its sender gets a 503, and comes again.
    #[error("it can't be checked now")]
    Unavailable,
}

impl Webhook<'_> {
    /// The one value of a header that is text.
    ///
    /// # Errors
    /// When it is missing, there twice, or no ASCII.
    pub fn header(&self, name: &'static str) -> Result<&str, Refused> {
        let mut values = self.headers.get_all(name).iter();
        match (values.next().map(|value| value.to_str()), values.next()) {
            (Some(Ok(text)), None) => Ok(text),
            _ => Err(Refused::Header(name)),
        }
    }

    /// Whether `signature` is the HMAC-SHA256 of `parts`, one after the other, under `secret`. It takes as long for one
    /// that is nearly right as for any other.
    #[must_use]
    pub fn is_signed(secret: &[u8], parts: &[&[u8]], signature: &[u8]) -> bool {
        signed::<Hmac<Sha256>>(secret, parts, signature)
    }

    /// The HMAC-SHA256 of `parts` under `secret`, for a handshake that asks for one. Check first who asks: a stranger
    /// could have a forged event signed. To check a signature take [`is_signed`](Self::is_signed).
    #[must_use]
    pub fn sign(secret: &[u8], parts: &[&[u8]]) -> Vec<u8> {
        mac::<Hmac<Sha256>>(secret, parts).map(|mac| mac.finalize().into_bytes().to_vec()).unwrap_or_default()
    }

    /// Whether `presented` is `secret`. It takes as long for one that is nearly right as for any other. An empty secret fits
    /// nothing.
    #[must_use]
    pub fn is_equal(secret: &[u8], presented: &[u8]) -> bool {
        // Hashed, so that another length does not end it early.
        !secret.is_empty() && Sha256::digest(secret)[..].ct_eq(&Sha256::digest(presented)[..]).into()
    }

    /// The one value of a parameter of the query, decoded. `None` when it is missing, or there twice.
    #[must_use]
    pub fn query(&self, name: &str) -> Option<String> {
        let mut values = form_urlencoded::parse(self.uri.query()?.as_bytes()).filter(|(key, _)| key == name);
        let (_, value) = values.next()?;
        values.next().is_none().then(|| value.into_owned())
    }

    /// A member of a body that is a JSON object, if that is text. [`id_at`](Self::id_at) finds more.
    #[must_use]
    pub fn member(&self, name: &str) -> Option<String> {
        let text = self.json()?.get(name)?.as_str()?.to_owned();
        (!json::has_mark(self.body) || !hides_member()).then_some(text)
    }

    /// The text or whole number that `pointer` names in a JSON body (RFC 6901), as `/data/id`.
    #[must_use]
    pub fn id_at(&self, pointer: &str) -> Option<String> {
        let value = self.json()?;
        let id = value.pointer(&format!("/{}", pointer.strip_prefix('/').unwrap_or(pointer)))?;
        id.as_str().map(str::to_owned).or_else(|| (id.is_u64() || id.is_i64()).then(|| id.to_string()))
    }

    pub(super) fn json(&self) -> Option<serde_json::Value> {
        json::read(self.body).ok()
    }

    /// Checks the time at which it was signed, in seconds since 1970. A retry is signed anew.
    ///
    /// # Errors
    /// When it is more than `tolerance` away, before or after, or is no number.
    pub fn signed_at(&self, seconds: &str, header: &'static str, tolerance: Duration) -> Result<(), Refused> {
        self.signed_near(seconds.parse().map_err(|_| Refused::Header(header))?, tolerance)
    }

    /// When it came, in seconds since 1970.
    pub(super) const fn seconds(&self) -> u64 {
        self.at.as_micros() / 1_000_000
    }

    pub(super) fn signed_near(&self, seconds: u64, tolerance: Duration) -> Result<(), Refused> {
        let off = Duration::from_secs(self.seconds().abs_diff(seconds));
        if off > tolerance { Err(Refused::Time { off, tolerance }) } else { Ok(()) }
    }
}

/// What signatures are checked with. Several, while one takes the place of another.
#[derive(Clone, Default)]
pub(crate) struct Keys {
    pub(crate) secrets: Vec<Vec<u8>>,
    pub(crate) public: Vec<VerifyingKey>,
}

impl Keys {
    pub(crate) fn signed_sha256(&self, parts: &[&[u8]], signature: &[u8]) -> bool {
        self.secrets.iter().any(|secret| signed::<Hmac<Sha256>>(secret, parts, signature))
    }

    pub(crate) fn signed_sha1(&self, parts: &[&[u8]], signature: &[u8]) -> bool {
        self.secrets.iter().any(|secret| signed::<Hmac<Sha1>>(secret, parts, signature))
    }

    pub(crate) fn signed_ed25519(&self, parts: &[&[u8]], signature: &[u8]) -> bool {
        let Ok(signature) = Signature::from_slice(signature) else { return false };
        let signed = parts.concat();
        self.public.iter().any(|key| key.verify_strict(&signed, &signature).is_ok())
    }
}

fn signed<M: Mac + KeyInit>(secret: &[u8], parts: &[&[u8]], signature: &[u8]) -> bool {
    mac::<M>(secret, parts).is_some_and(|mac| mac.verify_slice(signature).is_ok())
}

fn mac<M: Mac + KeyInit>(secret: &[u8], parts: &[&[u8]]) -> Option<M> {
    let mut mac = <M as KeyInit>::new_from_slice(secret).ok()?;
    parts.iter().for_each(|part| mac.update(part));
    Some(mac)
}

/// What is no base64 is no signature either.
pub(crate) fn base64(text: &str) -> Option<Vec<u8>> {
    STANDARD.decode(text).ok()
}

pub(crate) fn hex(text: &str) -> Option<Vec<u8>> {
    let digit = |digit: u8| char::from(digit).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let (pairs, rest) = text.as_bytes().as_chunks::<2>();
    rest.is_empty()
        .then(|| pairs.iter().map(|[high, low]| Some(digit(*high)? << 4 | digit(*low)?)).collect())?
}
