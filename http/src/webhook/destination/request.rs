//! A message as a signed request.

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

/// They say where a request goes, where it ends, or who has signed it.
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

/// What the HTTP binding of CloudEvents escapes, beside all that is no ASCII.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');

/// Or why it can never be one.
pub(super) fn signed(
    endpoint: &Endpoint,
    message: &Outgoing,
    now: Timestamp,
) -> Result<Request<Full<Bytes>>, String> {
    let (url, payload) = (&endpoint.url, message.payload().cloned().unwrap_or_default());
    let mut request = Request::new(Full::new(payload.clone()));
    (*request.method_mut(), *request.uri_mut()) = (Method::POST, url.path.clone());
    let headers = request.headers_mut();
    let too_many = |_| "it has more headers than HTTP takes".to_owned();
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

    let (id, time) = (message.id().to_string(), (now.as_micros() / 1_000_000).to_string());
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
    let name = HeaderName::try_from(name).map_err(|_| format!("{name:?} is no name of a header in HTTP"))?;
    let value = HeaderValue::from_bytes(value)
        .map_err(|_| format!("the header `{name}` has a control character, which HTTP can't carry"))?;
    Ok((name, value))
}

/// HMAC takes a key of any length.
fn signature(key: &[u8], parts: &[&[u8]]) -> Option<String> {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).ok()?;
    parts.iter().for_each(|part| mac.update(part));
    Some(format!("v1,{}", STANDARD.encode(mac.finalize().into_bytes())))
}
