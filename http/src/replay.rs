//! The stored format of a response: encodes a response as a record, and decodes it for replay.
//!
//! Headers are stored by allow-list, because replaying a session cookie or request ID is a bug that tests rarely
//! catch.
//!
//! If a response was too large to store, duplicates get 410 with the original status in the detail text. A 2xx would
//! be wrong because the body is missing, and a 5xx or 409 would make the client retry.

use bytes::Bytes;
use http::header::{self, HeaderName, HeaderValue};
use http::{HeaderMap, Response, StatusCode, response};
use serde::{Deserialize, Serialize};

use crate::body::Body;

/// The header that marks a response as replayed from the store.
pub const REPLAYED: HeaderName = HeaderName::from_static("idempotent-replayed");

/// The headers that are stored by default: those that describe the content. `content-encoding` is needed to decode
/// the body of a handler that compresses.
pub(crate) const DEFAULT_REPLAY_HEADERS: [HeaderName; 12] = [
    header::CACHE_CONTROL,
    header::CONTENT_DISPOSITION,
    header::CONTENT_ENCODING,
    header::CONTENT_LANGUAGE,
    header::CONTENT_LOCATION,
    header::CONTENT_TYPE,
    header::ETAG,
    header::EXPIRES,
    header::LAST_MODIFIED,
    header::LINK,
    header::LOCATION,
    header::VARY,
];

/// Request headers that carry credentials. They are never stored.
pub(crate) const CREDENTIALS: [HeaderName; 3] =
    [header::AUTHORIZATION, header::COOKIE, header::PROXY_AUTHORIZATION];

/// Headers that must never be replayed: short-lived credentials, and headers that belong to a single connection.
pub(crate) const FORBIDDEN_REPLAY_HEADERS: [HeaderName; 14] = [
    header::SET_COOKIE,
    header::WWW_AUTHENTICATE,
    header::AUTHORIZATION,
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::CONNECTION,
    header::CONTENT_LENGTH,
    header::DATE,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
];

/// The format version, which is the first byte of every record. Any change to the format needs a new version, and old
/// versions must remain readable.
const FORMAT: u8 = 1;

/// The part of a record that precedes the body.
#[derive(Serialize, Deserialize)]
struct Head<'a> {
    status: u16,
    #[serde(borrow)]
    headers: Vec<(&'a str, &'a [u8])>,
    /// Whether the body follows. The body is omitted if it was too large or did not end.
    whole: bool,
}

/// Encodes a response with its `allowed` headers. `body` is `None` if the body is not stored.
pub(crate) fn write(parts: &response::Parts, allowed: &[HeaderName], body: Option<&Bytes>) -> Bytes {
    let headers = parts.headers.iter().filter(|(name, _)| allowed.contains(name));
    let headers: Vec<_> = headers.map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
    // The 4 and the 8 below estimate the length prefixes and fixed fields. They affect only the initial capacity.
    let headers_len: usize = headers.iter().map(|(name, value)| name.len() + value.len() + 4).sum();
    let head = Head { status: parts.status.as_u16(), headers, whole: body.is_some() };
    let body = body.map(AsRef::as_ref).unwrap_or_default();
    let mut record = Vec::with_capacity(8 + headers_len + body.len());
    record.push(FORMAT);
    // Writing to memory cannot fail. If it did, the empty record would be read as "not stored".
    if postcard::to_extend(&head, &mut record).is_err() {
        return Bytes::new();
    }
    record.extend_from_slice(body);
    Bytes::from(record)
}

/// Decodes a record for replay.
///
/// Fails, with the original status if known, when the body was not stored. An unreadable record fails in the same
/// way, because its handler has already run.
pub(crate) fn read<B>(record: &Bytes) -> Result<Response<Body<B>>, Option<StatusCode>> {
    let (mut response, is_complete) = decode(record).ok_or(None)?;
    response.headers_mut().insert(REPLAYED, HeaderValue::from_static("true"));
    if is_complete { Ok(response) } else { Err(Some(response.status())) }
}

/// Decodes a record into a response, and whether its body was stored.
pub(crate) fn decode<B>(record: &Bytes) -> Option<(Response<Body<B>>, bool)> {
    let (head, body) = split(record)?;
    let mut headers = HeaderMap::with_capacity(head.headers.len() + 1);
    for (name, value) in &head.headers {
        headers.append(name.parse::<HeaderName>().ok()?, HeaderValue::from_bytes(value).ok()?);
    }
    let mut response = Response::new(Body::whole(record.slice_ref(body)));
    *response.status_mut() = StatusCode::from_u16(head.status).ok()?;
    *response.headers_mut() = headers;
    Some((response, head.whole))
}

/// Returns whether the record was stored without its body.
pub(crate) fn lacks_body(record: &[u8]) -> bool {
    split(record).is_some_and(|(head, _)| !head.whole)
}

fn split(record: &[u8]) -> Option<(Head<'_>, &[u8])> {
    postcard::take_from_bytes(record.strip_prefix(&[FORMAT])?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(headers: &[(HeaderName, &[u8])]) -> response::Parts {
        let mut response = Response::new(());
        *response.status_mut() = StatusCode::CREATED;
        for (name, value) in headers {
            response.headers_mut().append(name, HeaderValue::from_bytes(value).unwrap());
        }
        response.into_parts().0
    }

    /// Records written by one version must be readable by the next.
    #[test]
    fn record_format_is_stable() {
        let parts = parts(&[(header::LOCATION, b"/orders/7"), (header::SET_COOKIE, b"session=1")]);
        let record = write(&parts, &DEFAULT_REPLAY_HEADERS, Some(&Bytes::from_static(b"made")));
        assert_eq!(&record[..], b"\x01\xc9\x01\x01\x08location\x09/orders/7\x01made");
        assert_eq!(&write(&parts, &[], None)[..], b"\x01\xc9\x01\x00\x00");
    }

    #[test]
    fn repeated_header_values_round_trip_in_order() {
        let headers =
            [(header::LINK, &b"<a>"[..]), (header::VARY, b"accept"), (header::LINK, b"<b>; x=\xff")];
        let record = write(&parts(&headers), &DEFAULT_REPLAY_HEADERS, Some(&Bytes::new()));
        let response = read::<()>(&record).unwrap();
        let links: Vec<_> =
            response.headers().get_all(header::LINK).iter().map(HeaderValue::as_bytes).collect();
        assert_eq!(links, [&b"<a>"[..], b"<b>; x=\xff"]);
        assert_eq!(
            (response.status(), response.headers()[REPLAYED].as_bytes()),
            (StatusCode::CREATED, &b"true"[..])
        );
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_record_does_not_panic(record in proptest::collection::vec(0_u8.., 0..60)) {
            let _ = read::<()>(&Bytes::from(record.clone()));
            let _ = read::<()>(&Bytes::from([&[FORMAT, 0xc9, 1], &record[..]].concat()));
        }
    }
}
