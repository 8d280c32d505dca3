//! Reads and edits message properties in AMQP's wire format, for messages that lapin can't parse.
//!
//! The broker validates the structure of the properties, but not the encoding of their strings.

use amq_protocol::protocol::basic::parse_properties;
use amq_protocol::types::parsing::parse_field_table;
use einmal::DeadLetter;
use lapin::BasicProperties;

use crate::message::PERSISTENT;

/// The wire type of each property, in protocol order.
const WIRE_TYPES: [WireType; 14] = {
    use WireType::{Octet, ShortString, Table, Timestamp};
    [
        ShortString,
        ShortString,
        Table,
        Octet,
        Octet,
        ShortString,
        ShortString,
        ShortString,
        ShortString,
        Timestamp,
        ShortString,
        ShortString,
        ShortString,
        ShortString,
    ]
};
/// The name of each property, in protocol order.
const NAMES: [&str; WIRE_TYPES.len()] = [
    "content_type",
    "content_encoding",
    "headers",
    "delivery_mode",
    "priority",
    "correlation_id",
    "reply_to",
    "expiration",
    "message_id",
    "timestamp",
    "type",
    "user_id",
    "app_id",
    "cluster_id",
];
// The indexes of some properties in `WIRE_TYPES`.
const HEADERS: usize = 2;
const DELIVERY_MODE: usize = 3;
const EXPIRATION: usize = 7;
const USER_ID: usize = 11;

/// The headers in which the broker counts deliveries. They differ on each redelivery.
const COUNTER_HEADERS: [&[u8]; 2] = [b"x-delivery-count", b"x-acquired-count"];

#[derive(Clone, Copy)]
enum WireType {
    ShortString,
    Table,
    Octet,
    Timestamp,
}

/// Reads bytes from the front of a slice. Each method returns `None` if too few bytes remain.
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

impl<'a> Reader<'a> {
    pub(crate) fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (head, tail) = self.0.split_at_checked(count)?;
        self.0 = tail;
        Some(head)
    }

    /// Reads a big-endian number of `N` bytes.
    pub(crate) fn number<const N: usize>(&mut self) -> Option<u64> {
        let bytes: [u8; N] = self.take(N)?.try_into().ok()?;
        Some(bytes.into_iter().fold(0, |number, byte| number << 8 | u64::from(byte)))
    }

    /// Reads a value that is preceded by its length in `N` bytes.
    pub(crate) fn length_prefixed<const N: usize>(&mut self) -> Option<&'a [u8]> {
        let length = self.number::<N>()?;
        self.take(usize::try_from(length).ok()?)
    }
}

/// The raw value of each property, in protocol order. Strings and tables are stored without their length prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Properties([Option<Vec<u8>>; WIRE_TYPES.len()]);

impl Properties {
    /// Splits raw properties into their values, or returns `None` if they are malformed.
    pub(crate) fn split(raw: &[u8]) -> Option<Self> {
        let mut reader = Reader(raw);
        let flags = reader.number::<2>()?;
        // Of the two lowest bits, one is unused. The other announces more flags, which no protocol version has.
        if flags & 0b11 != 0 {
            return None;
        }
        let mut all = Self(Default::default());
        for (index, (value, kind)) in all.0.iter_mut().zip(WIRE_TYPES).enumerate() {
            if flags & (1 << (15 - index)) != 0 {
                let bytes = match kind {
                    WireType::ShortString => reader.length_prefixed::<1>(),
                    WireType::Table => reader.length_prefixed::<4>(),
                    WireType::Octet => reader.take(1),
                    WireType::Timestamp => reader.take(8),
                };
                *value = Some(bytes?.to_vec());
            }
        }
        reader.0.is_empty().then_some(all)
    }

    /// Encodes the properties in the wire format.
    pub(crate) fn join(&self) -> Vec<u8> {
        let mut flags = 0_u16;
        let mut rest = Vec::new();
        for (index, (value, kind)) in self.0.iter().zip(WIRE_TYPES).enumerate() {
            let Some(value) = value else { continue };
            flags |= 1 << (15 - index);
            match kind {
                WireType::ShortString => rest.extend(value.len().to_be_bytes().last()),
                WireType::Table => rest.extend(encoded_length(value)),
                WireType::Octet | WireType::Timestamp => {}
            }
            rest.extend(value);
        }
        [flags.to_be_bytes().to_vec(), rest].concat()
    }

    /// Returns the properties without the broker's delivery counters, so that they are equal on each redelivery.
    pub(crate) fn without_delivery_counters(&self) -> Self {
        let mut properties = self.clone();
        properties.retain_headers(|name| !COUNTER_HEADERS.contains(&name));
        properties
    }

    /// Returns the properties for a dead letter, with `extra_headers` before the message's own.
    ///
    /// This removes `expiration`, because the dead letter could expire, and `user_id`, which the broker checks
    /// against the publishing user. It also removes `CC`, `BCC` and the headers of an earlier dead letter.
    pub(crate) fn dead_letter(mut self, extra_headers: &[(&str, &[u8])]) -> Self {
        self.retain_headers(|name| {
            !name.starts_with(DeadLetter::HEADER_PREFIX.as_bytes()) && name != b"CC" && name != b"BCC"
        });
        let mut headers = Vec::new();
        for (name, value) in extra_headers {
            headers.extend(name.len().to_be_bytes().last());
            headers.extend(name.as_bytes());
            headers.push(b'S');
            headers.extend(encoded_length(value));
            headers.extend(*value);
        }
        headers.extend(self.0[HEADERS].take().unwrap_or_default());
        self.0[HEADERS] = (!headers.is_empty()).then_some(headers);
        self.0[DELIVERY_MODE] = Some(vec![PERSISTENT]);
        self.0[EXPIRATION] = None;
        self.0[USER_ID] = None;
        self
    }

    /// Removes the headers that Einmal added to a dead letter.
    pub(crate) fn without_einmal_headers(mut self) -> Self {
        self.retain_headers(|name| !name.starts_with(DeadLetter::HEADER_PREFIX.as_bytes()));
        self.0[HEADERS].take_if(|table| table.is_empty());
        self
    }

    /// Returns the names of the properties that lapin can't parse.
    pub(crate) fn unreadable(&self) -> Vec<&'static str> {
        let is_readable = |bytes: &[u8], kind| match kind {
            WireType::ShortString => std::str::from_utf8(bytes).is_ok(),
            WireType::Table => is_table(bytes),
            WireType::Octet | WireType::Timestamp => true,
        };
        let all = self.0.iter().zip(WIRE_TYPES).zip(NAMES);
        all.filter(|((value, kind), _)| value.as_deref().is_some_and(|bytes| !is_readable(bytes, *kind)))
            .map(|(_, name)| name)
            .collect()
    }

    /// Converts to lapin's properties, leaving out each property and header that lapin can't parse.
    pub(crate) fn readable(mut self) -> BasicProperties {
        for (value, kind) in self.0.iter_mut().zip(WIRE_TYPES) {
            *value = value.take().and_then(|bytes| match kind {
                WireType::ShortString => std::str::from_utf8(&bytes).is_ok().then_some(bytes),
                WireType::Table => {
                    let all = headers(&bytes)?.into_iter().map(|(_, all)| all);
                    Some(all.filter(|field| is_table(field)).flatten().copied().collect())
                }
                WireType::Octet | WireType::Timestamp => Some(bytes),
            });
        }
        parse_properties(&*self.join()).map(|(_, properties)| properties).unwrap_or_default()
    }

    /// Retains only the headers whose name passes `keep`. A table with a value of an unknown type is left unchanged.
    fn retain_headers(&mut self, keep: impl Fn(&[u8]) -> bool) {
        if let Some(table) = &mut self.0[HEADERS]
            && let Some(headers) = headers(table)
        {
            *table = headers
                .into_iter()
                .filter(|(name, _)| keep(name))
                .flat_map(|(_, all)| all)
                .copied()
                .collect();
        }
    }
}

/// Returns whether lapin can parse `fields`, which are the content of a table.
fn is_table(fields: &[u8]) -> bool {
    parse_field_table(&*[&encoded_length(fields), fields].concat()).is_ok()
}

/// Returns the length of `bytes` as a four-byte prefix.
pub(crate) fn encoded_length(bytes: &[u8]) -> [u8; 4] {
    u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_be_bytes()
}

/// Splits a table into its headers, and returns the name and the complete encoding of each.
fn headers(table: &[u8]) -> Option<Vec<(&[u8], &[u8])>> {
    let mut reader = Reader(table);
    let mut all = Vec::new();
    while !reader.0.is_empty() {
        let before = reader.0;
        let name = reader.length_prefixed::<1>()?;
        match reader.take(1)? {
            b"V" => Some(&[][..]),
            b"t" | b"b" | b"B" => reader.take(1),
            b"s" | b"U" | b"u" => reader.take(2),
            b"I" | b"i" | b"f" => reader.take(4),
            b"D" => reader.take(5),
            b"l" | b"L" | b"d" | b"T" => reader.take(8),
            b"S" | b"F" | b"A" | b"x" => reader.length_prefixed::<4>(),
            _ => None,
        }?;
        all.push((name, before.get(..before.len() - reader.0.len())?));
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn header(name: &[u8], kind: u8, value: &[u8]) -> Vec<u8> {
        [&name.len().to_be_bytes()[7..], name, &[kind], value].concat()
    }

    fn with_headers(table: &[u8]) -> Properties {
        let mut all = Properties(Default::default());
        all.0[HEADERS] = Some(table.to_vec());
        all
    }

    proptest! {
        #[test]
        fn split_and_join_round_trip(raw in proptest::collection::vec(any::<u8>(), 0..60), flags: u16) {
            let raw = [&(flags & !0b11).to_be_bytes()[..], &raw].concat();
            // Try every prefix, so that many inputs end exactly where the properties do.
            for end in 0..=raw.len() {
                if let Some(all) = Properties::split(&raw[..end]) {
                    prop_assert_eq!(all.join(), &raw[..end]);
                    let dead_letter = all.dead_letter(&[("einmal-a", b"1")]);
                    prop_assert_eq!(Properties::split(&dead_letter.join()), Some(dead_letter));
                }
            }
        }
    }

    #[test]
    fn delivery_count_header_is_removed_at_any_position() {
        let own = header(b"a\xff", b'V', b"");
        let count = header(b"x-delivery-count", b'l', &[0; 8]);
        let expected = with_headers(&own).without_delivery_counters();
        for table in [[&*own, &count].concat(), [&*count, &own].concat()] {
            assert_eq!(with_headers(&table).without_delivery_counters(), expected);
        }
    }

    #[test]
    fn dead_letter_is_persistent_and_drops_cc_expiration_and_old_headers() {
        let own = header(b"a\xff", b't', b"\x01");
        let table =
            [header(b"CC", b'A', &[0; 4]), own.clone(), header(b"einmal-reason", b'S', &[0; 4])].concat();
        let mut all = with_headers(&table);
        all.0[EXPIRATION] = Some(b"1000".to_vec());
        all.0[USER_ID] = Some(b"guest".to_vec());
        let dead_letter = all.dead_letter(&[("einmal-reason", b"new")]);
        let wanted = [header(b"einmal-reason", b'S', b"\0\0\0\x03new"), own].concat();
        let mut all = with_headers(&wanted);
        all.0[DELIVERY_MODE] = Some(vec![PERSISTENT]);
        assert_eq!(dead_letter, all);
    }

    #[test]
    fn table_with_an_unknown_type_is_left_unchanged() {
        let table = [header(b"CC", b'A', &[0; 4]), header(b"a", b'?', b"1")].concat();
        let dead_letter = with_headers(&table).dead_letter(&[]);
        assert_eq!(dead_letter.0[HEADERS], Some(table));
    }
}
