//! Converts an outbox message to an HTTP request with a Standard Webhooks signature.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use einmal::Timestamp;
use einmal::relay::Outgoing;
use hmac::{Hmac, KeyInit, Mac};
use http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HOST, USER_AGENT};
use http::{HeaderName, HeaderValue, Method, Request};
use http_body_util::Full;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use sha2::Sha256;

use super::Endpoint;

/// Headers that a message may not set, because they control routing, framing or the signature.
const RESERVED_HEADERS: [&str; 13] = [
    "connection",
    "content-length",
    "expect",
    "host",
    "keep-alive",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "webhook-id",
    "webhook-signature",
    "webhook-timestamp",
];

/// The ASCII characters that the CloudEvents HTTP binding percent-encodes. Non-ASCII is always encoded.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');

/// Builds the signed request, or returns the reason why the message can never be sent over HTTP.
pub(super) fn signed_request(
    endpoint: &Endpoint,
    message: &Outgoing,
    now: Timestamp,
) -> Result<Request<Full<Bytes>>, String> {
    let url = &endpoint.url;
    let payload = message.payload().cloned().unwrap_or_default();
    let mut request = Request::new(Full::new(payload.clone()));
    (*request.method_mut(), *request.uri_mut()) = (Method::POST, url.path.clone());
    let headers = request.headers_mut();
    let too_many = |_| "the message has too many headers for an HTTP request".to_owned();
    headers.insert(HOST, url.host_header.clone());
    for (name, value) in message.headers() {
        let (name, value) = header(name, value)?;
        if RESERVED_HEADERS.contains(&name.as_str()) {
            return Err(format!(
                "the header `{name}` is set by the destination: send the message without it"
            ));
        }
        headers.try_append(name, value).map_err(too_many)?;
    }

    let id = message.id().to_string();
    let time = (now.as_micros() / 1_000_000).to_string();
    let parts: [&[u8]; 5] = [id.as_bytes(), b".", time.as_bytes(), b".", &payload];
    let signatures: Vec<_> = endpoint.keys.iter().filter_map(|key| signature(key, &parts)).collect();
    let mut generated = vec![
        header("webhook-id", id.as_bytes())?,
        header("webhook-timestamp", time.as_bytes())?,
        header("webhook-signature", signatures.join(" ").as_bytes())?,
        (CONTENT_LENGTH, payload.len().into()),
    ];
    generated.extend(url.authorization.clone().map(|value| (AUTHORIZATION, value)));
    if let Some(content_type) = message.content_type() {
        generated.push(header(CONTENT_TYPE.as_str(), content_type.as_bytes())?);
    }
    if !headers.contains_key(USER_AGENT) {
        generated.push((USER_AGENT, HeaderValue::from_static(concat!("einmal/", env!("CARGO_PKG_VERSION")))));
    }
    for (name, value) in message.cloud_event() {
        generated.push(header(
            &format!("ce-{name}"),
            utf8_percent_encode(&value, ESCAPED).to_string().as_bytes(),
        )?);
    }
    for (name, value) in generated {
        headers.try_insert(name, value).map_err(too_many)?;
    }
    Ok(request)
}

fn header(name: &str, value: &[u8]) -> Result<(HeaderName, HeaderValue), String> {
    let name = HeaderName::try_from(name).map_err(|_| format!("{name:?} is not a valid HTTP header name"))?;
    let value = HeaderValue::from_bytes(value).map_err(|_| {
        format!("the header `{name}` contains a control character, which HTTP does not allow")
    })?;
    Ok((name, value))
}

/// Returns one `v1` signature. It is never `None`, because HMAC accepts a key of any length.
fn signature(key: &[u8], parts: &[&[u8]]) -> Option<String> {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).ok()?;
    parts.iter().for_each(|part| mac.update(part));
    Some(format!("v1,{}", STANDARD.encode(mac.finalize().into_bytes())))
}
