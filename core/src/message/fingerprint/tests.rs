use super::*;

fn json(text: &str, leave_out: &[&str]) -> Fingerprint {
    let leave_out: Vec<String> = leave_out.iter().map(ToString::to_string).collect();
    Fingerprint::canonical_json(Some(text.as_bytes()), &leave_out)
}

#[test]
fn a_tombstone_is_not_an_empty_payload() {
    assert!(Fingerprint::raw(None).conflicts_with(&Fingerprint::raw(Some(b""))));
    assert!(!Fingerprint::raw(Some(b"x")).conflicts_with(&Fingerprint::raw(Some(b"x"))));
}

#[test]
fn versions_are_not_compared_with_each_other() {
    assert!(!Fingerprint::raw(Some(b"1")).conflicts_with(&json("2", &[])));
    assert!(Fingerprint::custom(128, b"1").conflicts_with(&Fingerprint::custom(1, b"2")));
}

#[test]
fn scenario_35_spelling_does_not_matter() {
    assert_eq!(json(r#"{"b":1.0,"a":"x"}"#, &[]), json("{ \"a\" : \"\\u0078\", \"b\": 1e0 }", &[]));
    assert!(json(r#"{"a":1}"#, &[]).conflicts_with(&json(r#"{"a":2}"#, &[])));
}

#[test]
fn members_are_left_out_on_request() {
    let (one, two) = (r#"{"id":7,"m":{"sent/at":1,"x":2}}"#, r#"{"id":7,"m":{"sent/at":9,"x":2}}"#);
    assert_ne!(json(one, &[]), json(two, &[]));
    assert_eq!(json(one, &["/m/sent~1at"]), json(two, &["/m/sent~1at"]));
    assert_eq!(json("[1,2]", &["/0"]), json("[9,2]", &["/0"]));
    assert_ne!(json("[1,2]", &["/0"]), json("[2]", &["/0"]));
    assert_eq!(json(one, &["nonsense", "/no/such"]), json(one, &[]));
}

#[test]
fn garbage_is_compared_as_it_is() {
    assert_eq!(json("{no", &[]), json("{no", &[]));
    assert!(json("{no", &[]).conflicts_with(&json("{yes", &[])));
    assert!(json("{no", &[]).conflicts_with(&json("1", &[])));
}

/// The published vectors of RFC 8785; where they come from is said beside them.
#[test]
fn the_vectors_of_rfc_8785_come_out_as_published() {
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

#[test]
fn debug_shows_no_digest() {
    assert_eq!(format!("{:?}", Fingerprint::raw(Some(b"secret"))), "Fingerprint(v1)");
}
