//! Signs a request according to Standard Webhooks.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use einmal::Timestamp;
use einmal::relay::Outgoing;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use super::Endpoint;
use crate::outbound::request::{self, Post};

/// The headers of the signature, which a message may not set.
const SIGNATURE_HEADERS: [&str; 3] = ["webhook-id", "webhook-timestamp", "webhook-signature"];

/// Builds the signed request, or returns the reason why the message can never be sent over HTTP.
pub(super) fn signed_request(
    endpoint: &Endpoint,
    message: &Outgoing,
    now: Timestamp,
) -> Result<Post, String> {
    let mut post = request::post(&endpoint.url, message, &SIGNATURE_HEADERS)?;
    let id = message.id().to_string();
    let time = (now.as_micros() / 1_000_000).to_string();
    let payload = message.payload().map(AsRef::as_ref).unwrap_or_default();
    let parts: [&[u8]; 5] = [id.as_bytes(), b".", time.as_bytes(), b".", payload];
    let signatures: Vec<_> = endpoint.keys.iter().filter_map(|key| signature(key, &parts)).collect();
    for (name, value) in SIGNATURE_HEADERS.into_iter().zip([id, time, signatures.join(" ")]) {
        request::set_header(&mut post, request::header(name, value.as_bytes())?)?;
    }
    Ok(post)
}

/// Returns one `v1` signature. It is never `None`, because HMAC accepts a key of any length.
fn signature(key: &[u8], parts: &[&[u8]]) -> Option<String> {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).ok()?;
    parts.iter().for_each(|part| mac.update(part));
    Some(format!("v1,{}", STANDARD.encode(mac.finalize().into_bytes())))
}
