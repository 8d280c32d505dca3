//! Tests of wide numbers: JSON numbers with more digits than an `f64` can hold. Canonical JSON fingerprints must
//! compare all their digits, on every store.

use crate::common::*;
use bytes::Bytes;
use einmal::claim::{ClaimAnswer, ClaimRequest, Token};
use einmal::jobs::{Enqueued, Job, Jobs};
use einmal::{
    Context, DedupStore, DedupStoreExt, Delivery, Disposition, Failure, Fingerprint, FingerprintPolicy,
    IdSource, Idempotent, Identify, MemoryStore, Policy, Position, Settled, SledConfig, SledStore, Timestamp,
};
use einmal_http::{Fingerprints, IdempotencyLayer};
use einmal_postgres::{PostgresConfig, PostgresStore, migrate};
use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::redis::{Flavour, Server};
use einmal_services::{Service, address_or_skip};
use einmal_testkit::ManualClock;
use http::Request;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

const ACCOUNT: &str = r#"{"account":1234567890123456789,"n":1}"#;
const NEXT_ACCOUNT: &str = r#"{"account":1234567890123456790,"n":1}"#;
/// The same content as `ACCOUNT`, with another member order and other spellings of its numbers.
const RESPELLED: &str = r#"{"n": 1.0, "account": 12345678901234567890e-1}"#;
const SMALL: &str = r#"{"account":7,"n":1}"#;
/// `ACCOUNT` rounded to an `f64`. Its fingerprint is the one that earlier releases computed for `ACCOUNT`,
/// `NEXT_ACCOUNT` and `RESPELLED`.
const ROUNDED: &str = r#"{"account":1.2345678901234568e18,"n":1}"#;

fn json(text: &str) -> Fingerprint {
    Fingerprint::canonical_json(Some(text.as_bytes()), &["/sent".to_owned()])
}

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

/// The stored payload, the duplicate's payload, and whether they conflict.
const CASES: [(&str, &str, bool); 6] = [
    (ACCOUNT, NEXT_ACCOUNT, true),
    (ACCOUNT, RESPELLED, false),
    (ROUNDED, ACCOUNT, false),
    (ACCOUNT, ROUNDED, false),
    (SMALL, ACCOUNT, true),
    (ACCOUNT, SMALL, true),
];

async fn assert_compares_exactly(store: impl DedupStore + Clone) {
    let jobs = Jobs::builder(store.clone(), "q").build().unwrap();
    for (case, (stored, duplicate, conflicts)) in CASES.into_iter().enumerate() {
        let request = |id: &str, text| ClaimRequest {
            key: key(&format!("{id} {case}")),
            token: Token::random(),
            fingerprint: Some(json(text)),
            rules: Policy::default().rules(),
            started: true,
            group: None,
        };
        for id in ["a", "b"] {
            let ClaimAnswer::Acquired(claim) = store.claim(request(id, stored)).await.unwrap() else {
                panic!()
            };
            let _ = store.complete(&claim, None).await.unwrap();
        }
        // A store can have separate fast paths for a single key that has had duplicates and for a batch, so both are
        // tried.
        for batch in [&[("a", stored)][..], &[("a", duplicate)], &[("b", stored), ("a", duplicate)]] {
            let responses =
                store.claim_many(batch.iter().map(|(id, text)| request(id, text)).collect()).await;
            for (response, (_, text)) in responses.into_iter().zip(batch) {
                assert_eq!(
                    response.unwrap() == ClaimAnswer::Conflict,
                    conflicts && *text == duplicate,
                    "{case}"
                );
            }
        }
        let job = |text| Job::new(case.to_string(), "").compared_by(Some(json(text)));
        let _ = jobs.enqueue(job(stored)).await.unwrap();
        assert_eq!(
            jobs.enqueue(job(duplicate)).await.unwrap() == Enqueued::Conflict,
            conflicts,
            "job {case}"
        );
    }
}

#[tokio::test]
async fn embedded_stores_compare_wide_numbers_exactly_and_accept_released_fingerprints() {
    assert_compares_exactly(MemoryStore::default()).await;
    let directory = tempfile::tempdir().unwrap();
    assert_compares_exactly(SledStore::open(SledConfig::new(directory.path()).unwrap()).await.unwrap()).await;
}

#[tokio::test]
async fn postgres_compares_wide_numbers_exactly_and_accepts_released_fingerprints() {
    let test = "postgres_compares_wide_numbers_exactly_and_accepts_released_fingerprints";
    let Some(address) = address_or_skip(Service::Postgres, test) else { return };
    let schema = format!("wide_{:08x}", rand::random::<u32>());
    let config = PostgresConfig::builder(&address).schema(schema).build().unwrap();
    migrate(&config).await.unwrap();
    assert_compares_exactly(PostgresStore::connect(config).await.unwrap()).await;
}

#[tokio::test]
async fn redis_compares_wide_numbers_exactly_and_accepts_released_fingerprints() {
    let Some(program) = Flavour::Redis.program_or_skip() else { return };
    let folder = tempfile::tempdir().unwrap();
    let mut redis = Server::new(&program, folder.path(), &[]).unwrap();
    redis.start().unwrap();
    assert_compares_exactly(RedisStore::connect(RedisConfig::new(redis.address()).unwrap()).await.unwrap())
        .await;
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
