//! A response as the store keeps it, and back.
//!
//! Headers are kept by an allow-list. A session's cookie or a request's id in a replay is a fault that nobody sees in a
//! test.
//!
//! A response that was too long is a 410 to its repeats, with the first one's status in words. Not 2xx, for its body is
//! not there; not 5xx or 409, which ask for another try.

use bytes::Bytes;
use http::header::{self, HeaderName, HeaderValue};
use http::{HeaderMap, Response, StatusCode, response};
use serde::{Deserialize, Serialize};

use crate::body::Body;

/// Says that a response comes from the store.
pub const REPLAYED: HeaderName = HeaderName::from_static("idempotent-replayed");

/// The headers that are kept unless told otherwise: those that belong to the content. A handler that compresses
/// needs its `content-encoding`, or the bytes make no sense.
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

/// Headers of a request that let its sender in. They are never stored.
pub(crate) const CREDENTIALS: [HeaderName; 3] =
    [header::AUTHORIZATION, header::COOKIE, header::PROXY_AUTHORIZATION];

/// What no replay may carry: credentials of one moment, and what belongs to one connection.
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

/// The first byte of every record. A change of what follows needs another, and the old one must still be read.
const FORMAT: u8 = 1;

/// What stands before the body.
#[derive(Serialize, Deserialize)]
struct Head<'a> {
    status: u16,
    #[serde(borrow)]
    headers: Vec<(&'a str, &'a [u8])>,
    /// Whether the body follows. Else it was too long, or had no end.
    whole: bool,
}

/// The record of a response with this body, or of one whose body is not kept.
pub(crate) fn write(parts: &response::Parts, allowed: &[HeaderName], body: Option<&Bytes>) -> Bytes {
    let headers = parts.headers.iter().filter(|(name, _)| allowed.contains(name));
    let headers: Vec<_> = headers.map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
    let heads: usize = headers.iter().map(|(name, value)| name.len() + value.len() + 4).sum();
    let head = Head { status: parts.status.as_u16(), headers, whole: body.is_some() };
    let body = body.map(AsRef::as_ref).unwrap_or_default();
    let mut record = Vec::with_capacity(8 + heads + body.len());
    record.push(FORMAT);
    // It is written into memory, which does not fail; an empty record would be read as "not kept".
    let mut record = postcard::to_extend(&head, record).unwrap_or_default();
    record.extend_from_slice(body);
    Bytes::from(record)
}

/// The response of a record; an error, with its status if that is known, where it was not kept. So it is with a record
/// that can't be read: its handler has run.
pub(crate) fn read<B>(record: &Bytes) -> Result<Response<Body<B>>, Option<StatusCode>> {
    let (mut response, is_complete) = decode(record).ok_or(None)?;
    response.headers_mut().insert(REPLAYED, HeaderValue::from_static("true"));
    if is_complete { Ok(response) } else { Err(Some(response.status())) }
}

/// What is kept of the response, and whether that is all of it.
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

/// Whether it is the record of a response whose body is not kept.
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

    /// What is stored by one version is read by the next.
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
