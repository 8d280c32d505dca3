//! The text form of a message or a request: lines of `name: value`, an empty line, and the payload.
//!
//! A mutation of text changes one header or the payload, whereas a changed length prefix would change all of them.

use bytes::Bytes;
use einmal::{Delivery, Position};

use crate::split_once;

/// A header's name and value.
pub type Line<'a> = (&'a str, Option<&'a [u8]>);

/// Returns the headers and the payload. A header without `: ` has no value, and a message without an empty line has no
/// payload.
#[must_use]
pub fn parse(input: &[u8]) -> (Vec<Line<'_>>, Option<&[u8]>) {
    let (head, payload) = split_once(input, b"\n\n").map_or((input, None), |(head, rest)| (head, Some(rest)));
    let lines = head.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).filter_map(|line| {
        let (name, value) = split_once(line, b": ").map_or((line, None), |(name, value)| (name, Some(value)));
        Some((str::from_utf8(name).ok()?, value))
    });
    (lines.collect(), payload)
}

/// Reads a delivery. The header `key` is also its record key, and the header `queue` takes away its offset.
#[must_use]
pub fn delivery(input: &[u8]) -> Delivery {
    let (lines, payload) = parse(input);
    let find = |wanted| lines.iter().find(|(name, _)| *name == wanted).map(|(_, value)| *value);
    let position =
        if find("queue").is_some() { Position::in_queue("q") } else { Position::in_log("t", 0, 7) };
    let headers = lines.iter().map(|(name, value)| ((*name).into(), value.map(Bytes::copy_from_slice)));
    Delivery::new(position, payload.map(Bytes::copy_from_slice))
        .with_key(find("key").flatten().map(Bytes::copy_from_slice))
        .with_headers(headers.collect())
}
