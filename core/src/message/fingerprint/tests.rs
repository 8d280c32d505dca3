//! Tests of fingerprint comparison and JSON canonicalization.

use super::*;

fn json(text: &str, leave_out: &[&str]) -> Fingerprint {
    let leave_out: Vec<String> = leave_out.iter().map(ToString::to_string).collect();
    Fingerprint::canonical_json(Some(text.as_bytes()), &leave_out)
}

#[test]
fn tombstone_conflicts_with_empty_payload() {
    assert!(Fingerprint::raw(None).conflicts_with(&Fingerprint::raw(Some(b""))));
    assert!(!Fingerprint::raw(Some(b"x")).conflicts_with(&Fingerprint::raw(Some(b"x"))));
}

#[test]
fn fingerprints_of_different_versions_do_not_conflict() {
    assert!(!Fingerprint::raw(Some(b"1")).conflicts_with(&json("2", &[])));
    assert!(Fingerprint::custom(128, b"1").conflicts_with(&Fingerprint::custom(1, b"2")));
}

#[test]
fn canonical_json_ignores_formatting_and_key_order() {
    assert_eq!(json(r#"{"b":1.0,"a":"x"}"#, &[]), json("{ \"a\" : \"\\u0078\", \"b\": 1e0 }", &[]));
    assert!(json(r#"{"a":1}"#, &[]).conflicts_with(&json(r#"{"a":2}"#, &[])));
}

#[test]
fn canonical_json_ignores_excluded_members() {
    let one = r#"{"id":7,"m":{"sent/at":1,"x":2}}"#;
    let two = r#"{"id":7,"m":{"sent/at":9,"x":2}}"#;
    assert_ne!(json(one, &[]), json(two, &[]));
    assert_eq!(json(one, &["/m/sent~1at"]), json(two, &["/m/sent~1at"]));
    assert_eq!(json("[1,2]", &["/0"]), json("[9,2]", &["/0"]));
    assert_ne!(json("[1,2]", &["/0"]), json("[2]", &["/0"]));
    assert_eq!(json(one, &["nonsense", "/no/such"]), json(one, &[]));
}

#[test]
fn invalid_json_is_compared_byte_for_byte() {
    assert_eq!(json("{no", &[]), json("{no", &[]));
    assert!(json("{no", &[]).conflicts_with(&json("{yes", &[])));
    assert!(json("{no", &[]).conflicts_with(&json("1", &[])));
}

/// Uses the published test vectors of RFC 8785. Their origin is documented in `tests/data/jcs`.
#[test]
fn canonical_form_matches_rfc_8785_test_vectors() {
    let vectors = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/data/jcs");
    let mut compared = 0;
    for entry in std::fs::read_dir(vectors.join("input")).unwrap() {
        let input = entry.unwrap().path();
        let published = std::fs::read(vectors.join("output").join(input.file_name().unwrap())).unwrap();
        let canonical =
            canonicalize(&std::fs::read(&input).unwrap(), &[], &Canonicalizer::default()).unwrap();
        assert_eq!(canonical, published.trim_ascii_end(), "{}", input.display());
        compared += 1;
    }
    assert!(compared >= 4, "only {compared} vectors were found");
}

/// Stored records have these fingerprints. If they changed, their duplicates would become conflicts.
#[test]
fn fingerprint_with_a_context_matches_its_golden_value() {
    let record = Delivery::new(crate::Position::in_log("orders", 0, 7), Some("{}".into()))
        .with_key(Some("7".into()))
        .with_headers(vec![("type".into(), Some("placed".into()))]);
    let plain = FingerprintPolicy::Message.of(&record).unwrap();
    let fingerprint = plain.with_context(&Context::from_broker(&record, Address::Whole));
    assert_eq!(
        (fingerprint.version, hex::encode(fingerprint.digest).as_str()),
        (33, "e6a9d8dbd2b2941a6b6c47bf7910f0a6c063747856a0e67e1b02e06ce5573d83")
    );
}

#[test]
fn record_key_counts_only_if_both_messages_have_one() {
    let of = |topic: &str, key: &'static str, address| {
        let record =
            Delivery::new(crate::Position::in_log(topic, 0, 7), Some("{}".into())).with_key(Some(key.into()));
        Fingerprint::raw(Some(b"{}")).with_context(&Context::from_broker(&record, address))
    };
    let stored = of("orders", "7", Address::Whole);
    assert!(!stored.contradicts(&of("orders", "8", Address::Topic)));
    assert!(!stored.contradicts(&of("orders", "", Address::Whole)));
    assert!(stored.contradicts(&of("orders", "8", Address::Whole)));
    assert!(stored.contradicts(&of("refunds", "7", Address::Topic)));
}

#[test]
fn debug_shows_no_digest() {
    assert_eq!(format!("{:?}", Fingerprint::raw(Some(b"secret"))), "Fingerprint(v1)");
}
