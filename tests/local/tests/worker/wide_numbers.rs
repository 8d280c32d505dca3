//! Tests of wide numbers: JSON numbers with more digits than an `f64` can hold. Canonical JSON fingerprints must
//! compare all their digits, on every store.

use self::cases::*;
use crate::common::*;
use bytes::Bytes;
use einmal::{
    Context, Delivery, Disposition, Failure, Fingerprint, FingerprintPolicy, IdSource, Idempotent, Identify,
    MemoryStore, Position, Settled, SledConfig, SledStore, Timestamp,
};
use einmal_http::{Fingerprints, IdempotencyLayer};
use einmal_test_support::wide_numbers as cases;
use einmal_testkit::ManualClock;
use http::Request;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

#[test]
fn only_a_compared_number_that_a_double_cannot_hold_changes_the_version() {
    let ordinary = json(SMALL).version();
    for text in [
        ROUNDED,
        "[9007199254740991, -9007199254740991, 0.1, 0.30000000000000004, 1e30, 4.50000000000000000000, -0.0]",
        r#"{"sent":1234567890123456789}"#,
        r#"["\\", "\"1234567890123456789"]"#,
        "not JSON 1234567890123456789",
    ] {
        assert_eq!(json(text).version(), ordinary, "{text}");
    }
    for (one, other) in [
        (ACCOUNT, NEXT_ACCOUNT),
        ("9007199254740992", "9007199254740993"),
        ("[-9007199254740993]", "[-9007199254740992]"),
        ("1000000000000000000000000", "1000000000000000000000001"),
        ("1234567890.1234567891", "1234567890.1234567892"),
        ("1e-400", "2e-400"),
        ("1234567890123456789", r#""1234567890123456789e0""#),
    ] {
        assert!(json(one).version() != ordinary && json(one).conflicts_with(&json(other)), "{one}");
    }
    assert_eq!(json(ACCOUNT), json(RESPELLED));
    assert!(!json(ACCOUNT).conflicts_with(&Fingerprint::raw(Some(b"another rule"))));
}

#[tokio::test]
async fn embedded_stores_compare_wide_numbers_exactly_and_accept_released_fingerprints() {
    assert_compares_exactly(MemoryStore::default()).await;
    let directory = tempfile::tempdir().unwrap();
    assert_compares_exactly(SledStore::open(SledConfig::new(directory.path()).unwrap()).await.unwrap()).await;
}

#[tokio::test]
async fn cloud_events_and_records_named_by_position_compare_wide_numbers_exactly() {
    let binary = |text: &str| {
        let headers = vec![header("ce_id", "1"), header("ce_source", "s")];
        Delivery::new(Position::in_log("t", 0, 7), Some(Bytes::from(text.to_owned())))
            .with_headers(headers)
            .with_sent_at(Some(Timestamp::from_micros(1)))
    };
    let structured = |text: &str| {
        let content_type = header("content-type", "application/cloudevents+json");
        binary(&format!(r#"{{"id":"1","source":"s","data":{text}}}"#)).with_headers(vec![content_type])
    };
    for (stored, duplicate, conflicts) in CASES {
        for (source, fingerprint, duplicate) in [
            (IdSource::CloudEvents, FingerprintPolicy::CloudEvent, structured(duplicate)),
            (
                IdSource::Position,
                FingerprintPolicy::CanonicalJson { leave_out: Vec::new() },
                binary(duplicate),
            ),
        ] {
            let (clock, cancel) = (ManualClock::new(), CancellationToken::new());
            let settings = settings(&clock, &MemoryDeadLetters::default()).identify(Identify::new([source]));
            let handler = |_: Context| async { Ok::<_, Failure>(()) };
            let idempotent =
                Idempotent::new(store(&clock), handler, settings.fingerprint(fingerprint)).unwrap();
            let _ = idempotent.process(&binary(stored), &cancel).await;
            let disposition = idempotent.process(&duplicate, &cancel).await;
            assert_eq!(
                matches!(disposition, Disposition::Settle(Settled::Duplicate(_))),
                !conflicts,
                "{stored}"
            );
        }
    }
}

#[tokio::test]
async fn http_layer_responds_422_to_another_wide_number_under_the_same_key() {
    let layer = IdempotencyLayer::builder(MemoryStore::default()).unscoped();
    let layer = layer.fingerprint(Fingerprints::default().canonical_json()).build().unwrap();
    let router = axum::Router::new().route("/", axum::routing::post(|| async { "paid" })).layer(layer);
    for (case, (stored, duplicate, conflicts)) in CASES.into_iter().enumerate() {
        for (body, status) in [(stored, 200), (duplicate, if conflicts { 422 } else { 200 })] {
            let request = Request::post("/").header("idempotency-key", format!("key-{case}"));
            let response =
                router.clone().oneshot(request.body(axum::body::Body::from(body)).unwrap()).await.unwrap();
            assert_eq!(response.status(), status, "{case}");
        }
    }
}
