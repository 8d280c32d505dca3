//! Reads and validates the producer's W3C trace context. Headers are untrusted, so malformed values are ignored.

use std::collections::HashMap;

use crate::message::delivery::Delivery;

/// The length of `version-traceid-parentid-flags`. Future versions may append fields, which are ignored.
const TRACEPARENT_LEN: usize = 55;
/// The maximum length of `tracestate`, in bytes. The W3C recommendation requires values up to this length to be
/// propagated. A longer value is dropped.
const MAX_TRACESTATE_LEN: usize = 512;

/// Returns a valid `traceparent` header, truncated to its known fields.
pub(crate) fn parent(delivery: &Delivery) -> Option<&str> {
    let last = delivery.header("traceparent").flatten().last()?;
    // A Kafka client that forwards a record appends its own header, so the last one names the immediate producer.
    // Elsewhere, conflicting headers are treated as no header.
    let is_log_record = delivery.position().offset().is_some();
    if !is_log_record && delivery.header("traceparent").flatten().any(|other| other != last) {
        return None;
    }
    let (known_fields, extra_fields) = last.split_at_checked(TRACEPARENT_LEN)?;
    let known_fields = std::str::from_utf8(known_fields).ok()?;
    let mut parts = known_fields.split('-');
    let mut part =
        |len: usize| parts.next().filter(|part| part.len() == len && part.bytes().all(is_lower_hex));
    let version = part(2)?;
    let trace = part(32)?;
    let parent = part(16)?;
    let _flags = part(2)?;
    let is_zero = |id: &str| id.bytes().all(|digit| digit == b'0');
    let has_valid_end = extra_fields.is_empty() || version != "00" && extra_fields.starts_with(b"-");
    let is_valid = has_valid_end && version != "ff" && !is_zero(trace) && !is_zero(parent);
    is_valid.then_some(known_fields)
}

/// Returns all `tracestate` headers joined into one value. They are ignored without a valid `traceparent`.
pub(crate) fn state(delivery: &Delivery) -> Option<String> {
    parent(delivery)?;
    let mut state = String::new();
    for value in delivery.header("tracestate").flatten().filter(|value| !value.trim_ascii().is_empty()) {
        let printable = value.iter().all(|byte| matches!(byte, b' '..=b'~' | b'\t'));
        let value = std::str::from_utf8(value).ok().filter(|_| printable)?;
        if !state.is_empty() {
            state.push(',');
        }
        state.push_str(value.trim());
        if state.len() > MAX_TRACESTATE_LEN {
            return None;
        }
    }
    Some(state).filter(|state| !state.is_empty())
}

/// Returns the trace context headers as a map, which OpenTelemetry calls a carrier.
pub(crate) fn carrier(delivery: &Delivery) -> HashMap<String, String> {
    let parent = parent(delivery).map(|value| ("traceparent".to_owned(), value.to_owned()));
    let state = state(delivery).map(|value| ("tracestate".to_owned(), value));
    parent.into_iter().chain(state).collect()
}

const fn is_lower_hex(byte: u8) -> bool {
    matches!(byte, b'0'..=b'9' | b'a'..=b'f')
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::message::delivery::{Header, Position};

    const VALID: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    fn delivery_with(headers: &[(&str, &[u8])]) -> Delivery {
        let headers =
            headers.iter().map(|(name, value)| ((*name).into(), Some(Bytes::copy_from_slice(value))));
        Delivery::new(Position::in_queue("q"), None).with_headers(headers.collect::<Vec<Header>>())
    }

    fn parent_of(value: &str) -> Option<String> {
        delivery_with(&[("TraceParent", value.as_bytes())]).traceparent().map(str::to_owned)
    }

    #[test]
    fn malformed_traceparent_is_ignored() {
        assert_eq!(parent_of(VALID).as_deref(), Some(VALID));
        let not_sampled = VALID.replace("-01", "-00");
        assert_eq!(parent_of(&not_sampled), Some(not_sampled));
        for bad in [
            "",
            "password",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7",
            "00-4BF92F3577B34DA6A3CE929D0E0E4736-00f067aa0ba902b7-01",
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01",
            "ff-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "0g-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01-",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01-more",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-011",
            "01-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01more",
            " 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b-7-01",
        ] {
            assert_eq!(parent_of(bad), None, "{bad}");
        }
    }

    #[test]
    fn future_traceparent_version_is_truncated_to_known_fields() {
        let later = VALID.replacen("00", "cc", 1);
        assert_eq!(parent_of(&later).as_deref(), Some(&*later));
        assert_eq!(parent_of(&format!("{later}-what the future will be like")), Some(later));
    }

    #[test]
    fn conflicting_traceparent_headers_are_ignored() {
        let other = VALID.replace("4bf", "5bf");
        let twice = |second: &str| {
            delivery_with(&[("traceparent", VALID.as_bytes()), ("traceparent", second.as_bytes())])
        };
        assert_eq!(twice(VALID).traceparent(), Some(VALID));
        assert_eq!(twice(&other).traceparent(), None);
    }

    #[test]
    fn tracestate_is_propagated_only_with_a_traceparent() {
        let parent = ("traceparent", VALID.as_bytes());
        let two =
            delivery_with(&[("tracestate", b"a=1"), parent, ("tracestate", b""), ("tracestate", b" b=2 ")]);
        assert_eq!(two.tracestate().as_deref(), Some("a=1,b=2"));
        let carried = [("traceparent", VALID), ("tracestate", "a=1,b=2")];
        let carried = carried.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(two.trace_context(), HashMap::from(carried));
        assert_eq!(delivery_with(&[("tracestate", b"a=1")]).tracestate(), None);
        assert_eq!(delivery_with(&[("tracestate", b"a=1")]).trace_context(), HashMap::new());
        for bad in [&b"a=\n"[..], b"a=\xff", &[b'a'; 513]] {
            assert_eq!(delivery_with(&[parent, ("tracestate", bad)]).tracestate(), None);
        }
        assert!(delivery_with(&[parent, ("tracestate", &[b'a'; 512])]).tracestate().is_some());
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_yield_no_trace_context(
            value in proptest::collection::vec(any::<u8>(), 0..70), state in proptest::collection::vec(any::<u8>(), 0..9),
        ) {
            let delivery = delivery_with(&[("traceparent", &value), ("tracestate", &state)]);
            prop_assert_eq!(delivery.traceparent(), None);
            prop_assert_eq!(delivery.tracestate(), None);
        }
    }
}
