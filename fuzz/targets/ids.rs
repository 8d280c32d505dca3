//! Finds IDs and fingerprints in headers and JSON. The value of a field must agree with `serde_json`'s.
//!
//! The input is a [message](einmal_fuzz::message), whose header `pointer` selects the field.

#![no_main]

use std::collections::BTreeMap;

use einmal::__private::{json, value_at};
use einmal::{Delivery, Fingerprint, FingerprintPolicy, IdSource, Identify, MessageId, MissingIdPolicy};
use einmal_fuzz::{message, reached, seeds};
use serde::Deserialize;
use serde_json::Value;

libfuzzer_sys::fuzz_target!(init: write_seeds(), |input: &[u8]| check(&message::delivery(input)));

fn check(delivery: &Delivery) {
    let pointer = delivery.header("pointer").flatten().next().and_then(|text| str::from_utf8(text).ok());
    let pointer = pointer.filter(|text| text.is_empty() || text.starts_with('/')).unwrap_or("/id");
    let payload = delivery.payload().map_or(&[][..], |bytes| bytes);

    check_field(delivery, payload, pointer);
    check_header(delivery);
    check_fingerprints(delivery, payload, pointer);
    check_typed(payload);
    let fields = Identify::new([IdSource::json_fields([pointer, "/source"]), IdSource::RecordKey]);
    for identify in [
        Identify::default(),
        Identify::default().normalized().strict_json().per_topic(),
        fields.normalized().or(MissingIdPolicy::Content),
    ] {
        match identify.identify(delivery) {
            Ok(id) => assert_eq!(MessageId::new(id.as_str()), Ok(id)),
            Err(error) => drop(error.to_string()),
        }
    }
    drop(delivery.trace_context());
}

/// The documented differences are that a byte order mark is skipped, and that an ID is a string or an integer.
fn check_field(delivery: &Delivery, payload: &[u8], pointer: &str) {
    // `serde_json` refuses half of a surrogate pair, which hides no ID.
    if json::repaired(payload).is_some() {
        return;
    }
    let document = serde_json::from_slice::<Value>(json::without_mark(payload)).ok();
    let field = document.as_ref().and_then(|document| document.pointer(pointer));
    let expected = match field {
        Some(Value::String(text)) => MessageId::new(text).ok(),
        Some(Value::Number(number)) if !number.is_f64() => MessageId::new(number.to_string()).ok(),
        _ => None,
    };
    let identify = Identify::new([IdSource::json_pointer(pointer)]);
    assert_eq!(identify.identify(delivery).ok(), expected);
    assert_eq!(identify.strict_json().identify(delivery).ok(), expected);
    if expected.is_some() {
        reached("an ID in a field");
    }

    let raw = value_at(payload, pointer);
    // `Value` replaces an object that has serde_json's private name by the JSON in its string.
    if document.is_some_and(|_| !String::from_utf8_lossy(payload).contains("private")) {
        let expected = serde_json::from_slice::<Value>(json::without_mark(payload)).unwrap();
        let found = raw.map(|raw| serde_json::from_str::<Value>(raw.get()).unwrap());
        assert_eq!(found.as_ref(), expected.pointer(pointer));
    }
}

fn check_header(delivery: &Delivery) {
    if let [Some(value)] = delivery.header("message-id").collect::<Vec<_>>()[..]
        && let Ok(id) = MessageId::from_bytes(value)
        && delivery.header("task").chain(delivery.header("MT-Redelivery-Count")).next().is_none()
        && delivery.header("content-type").next().is_none()
    {
        reached("an ID in a header");
        assert_eq!(Identify::new([IdSource::header("message-id")]).identify(delivery), Ok(id));
    }
}

fn check_fingerprints(delivery: &Delivery, payload: &[u8], pointer: &str) {
    let canonical = FingerprintPolicy::CanonicalJson { leave_out: vec![pointer.to_owned()] };
    for policy in [canonical, FingerprintPolicy::CloudEvent, FingerprintPolicy::Message] {
        assert!(policy.of(delivery).is_some());
    }
    let Ok(document) = serde_json::from_slice::<Value>(payload) else { return };
    let fingerprint = |json: &[u8]| Fingerprint::canonical_json(Some(json), &[]);
    let original = fingerprint(payload);
    // `Value` rounds the numbers for which a fingerprint gets another version.
    if original.version() == fingerprint(b"0").version() {
        reached("a fingerprint of JSON");
        assert!(!original.conflicts_with(&fingerprint(format!("{document:#}").as_bytes())));
        assert!(original.conflicts_with(&fingerprint(format!("[{document}]").as_bytes())));
    }
}

#[derive(Debug, Deserialize, PartialEq)]
struct Order {
    id: Option<String>,
    total: Option<f64>,
    serial: Option<u64>,
    items: Option<Vec<Order>>,
    data: Option<BTreeMap<String, Order>>,
}

/// A decoded event is read more leniently than by `serde_json`, but never differently.
fn check_typed(payload: &[u8]) {
    let lenient = json::decoded::<Order>(Some(payload));
    if let Ok(strict) = serde_json::from_slice(payload) {
        assert_eq!(lenient, Ok(strict));
    }
}

fn write_seeds() {
    let files = [
        "core/src/message/identify/tests.rs",
        "core/src/message/identify/member.rs",
        "core/src/message/identify/qualify.rs",
        "core/src/message/fingerprint/tests.rs",
        "core/src/message/trace_context.rs",
        "core/tests/api/cloud_events.rs",
        "core/tests/api/producer_formats.rs",
    ];
    let literals: Vec<_> = files.into_iter().flat_map(seeds::literals).collect();
    let headers = literals.windows(4).map(|it| format!("{}: {}\n{}: {}\n\n{{}}", it[0], it[1], it[2], it[3]));
    let payloads = literals.iter().map(|text| format!("pointer: /id\nmessage-id: {text}\n\n{text}"));
    let captured = seeds::captured_messages().into_iter().filter(|message| message.len() < 1000);
    seeds::write("ids", headers.chain(payloads).chain(captured).map(String::into_bytes));
}
