//! Converts an outbox message to an HTTP request.

use bytes::Bytes;
use einmal::relay::Outgoing;
use http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HOST, USER_AGENT};
use http::{HeaderName, HeaderValue, Method, Request};
use http_body_util::Full;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use super::url::Url;

pub(crate) type Post = Request<Full<Bytes>>;

/// Headers that only the client may set, because they control routing or framing.
pub(crate) const RESERVED_HEADERS: [&str; 10] = [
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
];

const TOO_MANY_HEADERS: &str = "the message has too many headers for an HTTP request";

/// The ASCII characters that the CloudEvents HTTP binding percent-encodes. Non-ASCII is always encoded.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');

/// Builds the request, or returns the reason why the message can never be sent over HTTP. The message may not have any
/// of the `also_reserved` headers.
pub(crate) fn post(url: &Url, message: &Outgoing, also_reserved: &[&str]) -> Result<Post, String> {
    let payload = message.payload().cloned().unwrap_or_default();
    let mut generated = vec![(CONTENT_LENGTH, payload.len().into())];
    let mut request = Request::new(Full::new(payload));
    (*request.method_mut(), *request.uri_mut()) = (Method::POST, url.path.clone());
    let headers = request.headers_mut();
    headers.insert(HOST, url.host_header.clone());
    for (name, value) in message.headers() {
        let (name, value) = header(name, value)?;
        if RESERVED_HEADERS.contains(&name.as_str()) || also_reserved.contains(&name.as_str()) {
            return Err(format!(
                "the header `{name}` is set by the destination: send the message without it"
            ));
        }
        headers.try_append(name, value).map_err(|_| TOO_MANY_HEADERS)?;
    }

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
    for header in generated {
        set_header(&mut request, header)?;
    }
    Ok(request)
}

/// Replaces any value that the message has for this header.
pub(crate) fn set_header(request: &mut Post, (name, value): (HeaderName, HeaderValue)) -> Result<(), String> {
    request.headers_mut().try_insert(name, value).map(drop).map_err(|_| TOO_MANY_HEADERS.to_owned())
}

pub(crate) fn header(name: &str, value: &[u8]) -> Result<(HeaderName, HeaderValue), String> {
    let name = HeaderName::try_from(name).map_err(|_| format!("{name:?} is not a valid HTTP header name"))?;
    let value = HeaderValue::from_bytes(value).map_err(|_| {
        format!("the header `{name}` contains a control character, which HTTP does not allow")
    })?;
    Ok((name, value))
}
