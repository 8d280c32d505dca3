//! The types and helpers for webhook verification. Verification comes before the claim, because otherwise an attacker
//! could use up the ID of a real event.

use std::fmt;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use ed25519_dalek::{Signature, VerifyingKey};
use einmal::__private::json;
use einmal::Timestamp;
use hmac::{Hmac, KeyInit, Mac};
use http::{HeaderMap, Uri};
use sha1::Sha1;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use super::events::Event;
use super::providers::{hides_member, repaired_json};
use super::response::Answer;

/// An incoming webhook request, as a [`Provider`](crate::webhook::Provider) sees it.
pub struct Webhook<'a> {
    /// The path and query as this server received them. A proxy may have changed them, and axum's `nest` strips its
    /// prefix. To read a segment of that prefix, make it part of the receiver's own route.
    pub uri: &'a Uri,
    /// The request headers.
    pub headers: &'a HeaderMap,
    /// The unmodified body, which is what the sender signed.
    pub body: &'a Bytes,
    /// The time of arrival.
    pub at: Timestamp,
}

/// Shows only sizes, because the URI, headers and body can contain secrets.
impl fmt::Debug for Webhook<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let headers = self.headers.len();
        let body = self.body.len();
        f.debug_struct("Webhook").field("headers", &headers).field("body", &body).finish_non_exhaustive()
    }
}

/// The content of a webhook that passed verification.
///
/// ```
/// use einmal_http::webhook::{Provider, Refused, Verified, Webhook};
///
/// # let token = String::from("secret");
/// let provider = Provider::custom("carrier", move |webhook| {
///     if !Webhook::is_equal(token.as_bytes(), webhook.header("x-token")?.as_bytes()) {
///         return Err(Refused::Unexpected("token"));
///     }
///     Ok(Verified::Event(webhook.id_at("/event/id")))
/// });
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verified {
    /// A single event with this ID, which must be the same on every delivery. An event without an ID is
    /// dead-lettered.
    Event(Option<String>),
    /// Several events, in order. Each is claimed and handled separately, with its own payload. The webhook is
    /// acknowledged when all of them are done. If it is redelivered, the events that are already done do not run
    /// again. See [`Webhook::events`].
    Events(Vec<Event>),
    /// A challenge. The receiver responds with this text, and does not call the handler.
    Challenge(String),
    /// A handshake. The receiver sends this response, and does not call the handler.
    Handshake(Answer),
}

/// The reason why a webhook is refused. It never contains any part of the webhook.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refused {
    /// A header needed for verification is missing, repeated or malformed.
    #[error("the header `{0}` is missing, repeated or malformed")]
    Header(&'static str),
    /// The timestamp is too old or in the future. The webhook may be a replay of a captured request.
    #[error(
        "the webhook's timestamp is {off:?} away from this server's time; the tolerance is {tolerance:?}"
    )]
    Time {
        /// The difference from this server's clock, in whole seconds.
        off: Duration,
        /// The maximum allowed difference.
        tolerance: Duration,
    },
    /// The body lacks the expected list of events, or has more than 10,000 events.
    #[error("the webhook's events must be a JSON array of at most 10,000 elements")]
    Events,
    /// The signature matches none of the secrets.
    #[error("the webhook's signature is invalid")]
    Signature,
    /// This part of the webhook, such as its topic or token, does not match the endpoint's configuration.
    #[error("the webhook's {0} is not accepted by this endpoint")]
    Unexpected(&'static str),
    /// The certificate is not on the sender's own host, or is not valid at this server's time.
    #[error("the webhook's certificate is not on the sender's host, or is not currently valid")]
    Certificate,
    /// The webhook cannot be verified now, for example because a key cannot be fetched. The sender gets 503 and
    /// retries.
    #[error("the webhook cannot be verified now")]
    Unavailable,
}

impl Webhook<'_> {
    /// Returns the single value of a header as text.
    ///
    /// # Errors
    /// Fails if the header is missing, repeated or not ASCII.
    pub fn header(&self, name: &'static str) -> Result<&str, Refused> {
        let mut values = self.headers.get_all(name).iter();
        match (values.next().map(|value| value.to_str()), values.next()) {
            (Some(Ok(text)), None) => Ok(text),
            _ => Err(Refused::Header(name)),
        }
    }

    /// Returns whether `signature` is the HMAC-SHA256 of the concatenated `parts` under `secret`. The comparison
    /// takes constant time.
    #[must_use]
    pub fn is_signed(secret: &[u8], parts: &[&[u8]], signature: &[u8]) -> bool {
        signed::<Hmac<Sha256>>(secret, parts, signature)
    }

    /// Returns the HMAC-SHA256 of `parts` under `secret`, for a handshake that requires one.
    ///
    /// Authenticate the request first, or an attacker could get a forged event signed. To verify a signature, use
    /// [`is_signed`](Self::is_signed).
    #[must_use]
    pub fn sign(secret: &[u8], parts: &[&[u8]]) -> Vec<u8> {
        mac::<Hmac<Sha256>>(secret, parts).map(|mac| mac.finalize().into_bytes().to_vec()).unwrap_or_default()
    }

    /// Returns whether `presented` equals `secret`, in constant time. An empty secret matches nothing.
    #[must_use]
    pub fn is_equal(secret: &[u8], presented: &[u8]) -> bool {
        // Compare hashes, so that a difference in length does not end the comparison early.
        !secret.is_empty() && Sha256::digest(secret)[..].ct_eq(&Sha256::digest(presented)[..]).into()
    }

    /// Returns the decoded value of a query parameter, or `None` if it is missing or repeated.
    #[must_use]
    pub fn query(&self, name: &str) -> Option<String> {
        let mut values = form_urlencoded::parse(self.uri.query()?.as_bytes()).filter(|(key, _)| key == name);
        let (_, value) = values.next()?;
        values.next().is_none().then(|| value.into_owned())
    }

    /// Returns a top-level string member of a JSON body. For nested values and integers, use [`id_at`](Self::id_at).
    #[must_use]
    pub fn member(&self, name: &str) -> Option<String> {
        let text =
            self.json()?.get(name)?.as_str().filter(|text| !repaired_json::may_be_repaired(text))?.to_owned();
        (!json::has_mark(self.body) || !hides_member()).then_some(text)
    }

    /// Returns the string or integer at a JSON pointer (RFC 6901) in the body, such as `/data/id`.
    #[must_use]
    pub fn id_at(&self, pointer: &str) -> Option<String> {
        let value = self.json()?;
        let id = value.pointer(&format!("/{}", pointer.strip_prefix('/').unwrap_or(pointer)))?;
        let text = id.as_str().filter(|text| !repaired_json::may_be_repaired(text));
        text.map(str::to_owned).or_else(|| (id.is_u64() || id.is_i64()).then(|| id.to_string()))
    }

    pub(super) fn json(&self) -> Option<serde_json::Value> {
        repaired_json::parse(self.body)
    }

    /// Checks the signature's timestamp, given in Unix seconds. `header` names the header that it came from, for the
    /// error. The check assumes that the sender signs each retry again.
    ///
    /// # Errors
    /// Fails if `seconds` is not a number, or differs from the time of arrival by more than `tolerance`.
    pub fn signed_at(&self, seconds: &str, header: &'static str, tolerance: Duration) -> Result<(), Refused> {
        self.check_signing_time(seconds.parse().map_err(|_| Refused::Header(header))?, tolerance)
    }

    /// Returns the time of arrival in Unix seconds.
    pub(super) const fn arrival_seconds(&self) -> u64 {
        self.at.as_micros() / 1_000_000
    }

    /// Checks that the signing time, in Unix seconds, is within `tolerance` of the time of arrival.
    pub(super) fn check_signing_time(&self, seconds: u64, tolerance: Duration) -> Result<(), Refused> {
        let off = Duration::from_secs(self.arrival_seconds().abs_diff(seconds));
        if off > tolerance { Err(Refused::Time { off, tolerance }) } else { Ok(()) }
    }
}

/// The keys that verify signatures. There can be several during a rotation.
#[derive(Clone, Default)]
pub(crate) struct Keys {
    pub(crate) secrets: Vec<Vec<u8>>,
    pub(crate) public: Vec<VerifyingKey>,
}

impl Keys {
    pub(crate) fn verify_hmac_sha256(&self, parts: &[&[u8]], signature: &[u8]) -> bool {
        self.secrets.iter().any(|secret| signed::<Hmac<Sha256>>(secret, parts, signature))
    }

    pub(crate) fn verify_hmac_sha1(&self, parts: &[&[u8]], signature: &[u8]) -> bool {
        self.secrets.iter().any(|secret| signed::<Hmac<Sha1>>(secret, parts, signature))
    }

    pub(crate) fn verify_ed25519(&self, parts: &[&[u8]], signature: &[u8]) -> bool {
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

/// Decodes base64. Callers treat `None` as an invalid signature.
pub(crate) fn decode_base64(text: &str) -> Option<Vec<u8>> {
    STANDARD.decode(text).ok()
}

pub(crate) fn decode_hex(text: &str) -> Option<Vec<u8>> {
    hex::decode(text).ok()
}
