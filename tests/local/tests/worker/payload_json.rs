//! Tests of JSON payloads that an ID source can't read, for example because of a byte order mark.
//!
//! Such a message gets the same ID as in earlier releases, and a warning is logged. With `strict_json`, the payload
//! is either read correctly or refused.

use crate::common::*;
use bytes::Bytes;
use einmal::{
    Context, Delivery, Disposition, Failure, FingerprintPolicy, IdSource, Idempotent, Identify,
    MissingIdPolicy, Position, Settled,
};
use einmal_test_support::logs::TraceCapture;
use einmal_testkit::ManualClock;
use tokio_util::sync::CancellationToken;

const STRICT_JSON_HINT: &str = "Identify::strict_json";
const PLAIN: &str = r#"{"id":"a"}"#;

fn with_bom(json: &str) -> Vec<u8> {
    format!("\u{feff}{json}").into()
}

fn utf16(json: &str) -> Vec<u8> {
    format!("\u{feff}{json}").encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn record(payload: impl Into<Bytes>) -> Delivery {
    Delivery::new(Position::in_log("t", 0, 7), Some(payload.into())).with_key(Some("key".into()))
}

fn envelope(payload: Vec<u8>) -> Delivery {
    let content_type = header("content-type", "application/vnd.masstransit+json");
    record(payload).with_headers(vec![header("MessageId", "a"), content_type])
}

fn pointer_or_key() -> Identify {
    Identify::new([IdSource::json_pointer("/id"), IdSource::RecordKey])
}

async fn reply_id(context: Context) -> Result<Bytes, Failure> {
    Ok(context.key().id().as_str().to_owned().into())
}

/// Returns, for each delivery, the ID under which it ran or the reason why it did not run.
async fn results(identify: Identify, fingerprint: FingerprintPolicy, deliveries: &[Delivery]) -> Vec<String> {
    let clock = ManualClock::new();
    let settings =
        settings(&clock, &MemoryDeadLetters::default()).identify(identify).fingerprint(fingerprint);
    let idempotent = Idempotent::new(store(&clock), reply_id, settings).unwrap();
    let mut results = Vec::new();
    for delivery in deliveries {
        results.push(match idempotent.process(delivery, &CancellationToken::new()).await {
            Disposition::Settle(Settled::Ran { result }) => {
                String::from_utf8(result.unwrap().to_vec()).unwrap()
            }
            Disposition::Settle(Settled::Duplicate(_)) => "duplicate".to_owned(),
            Disposition::Settle(Settled::DeadLettered { reason, .. }) => reason.code().to_owned(),
            other => panic!("{other:?}"),
        });
    }
    results
}

#[tokio::test]
async fn unreadable_json_keeps_its_id_with_a_warning_and_is_read_or_refused_in_strict_mode() {
    let pointer = || Identify::new([IdSource::json_pointer("/id")]);
    let redelivered = r#"{"messageId":"a","headers":{"MT-Redelivery-Count":2}}"#;
    let decoded = IdSource::decoded("/id", |_| async { Ok(serde_json::json!({"id": "unpacked"})) });
    let pointer_or_decoded = Identify::new([IdSource::json_pointer("/id"), decoded]);
    // The columns are the ID sources, the delivery, the default result, a part of the warning, and the result with
    // `strict_json`.
    let cases = [
        (pointer_or_key(), record(with_bom(PLAIN)), "key", Some("byte order mark"), "a"),
        (pointer_or_key(), record("payload=x").with_json(PLAIN.into()), "key", Some("form"), "a"),
        (pointer_or_key(), record(utf16(PLAIN)), "key", Some("UTF-16"), "bad_id"),
        (pointer_or_key(), record(r#"{"id":"a","x":NaN}"#), "key", Some("NaN"), "bad_id"),
        (pointer_or_key(), record(r#"{"id":"a""#), "key", Some("is truncated"), "bad_id"),
        (pointer_or_key(), record(format!("{PLAIN:?}")), "key", Some("twice"), "bad_id"),
        (
            pointer().or(MissingIdPolicy::Position),
            record(with_bom(PLAIN)),
            "t[0]@7",
            Some("byte order mark"),
            "a",
        ),
        (Identify::default(), envelope(with_bom(redelivered)), "a", Some("byte order mark"), "a#retry-2"),
        (Identify::default(), envelope(utf16(redelivered)), "a", Some("UTF-16"), "bad_id"),
        (Identify::default(), envelope(redelivered.into()), "a#retry-2", None, "a#retry-2"),
        (Identify::default(), envelope(with_bom(r#"{"headers":{}}"#)), "a", None, "a"),
        (pointer(), record(with_bom(PLAIN)), "a", None, "a"),
        (pointer_or_key(), record(PLAIN), "a", None, "a"),
        (pointer_or_key(), record(with_bom("{}")), "key", None, "key"),
        (pointer_or_key(), record(""), "key", None, "key"),
        (pointer_or_decoded, record(&b"\x1f\x8b"[..]), "unpacked", None, "unpacked"),
    ];
    for (case, (identify, delivery, default_result, warning, strict_result)) in cases.into_iter().enumerate()
    {
        let (capture, twice) = (TraceCapture::start(), [delivery.clone(), delivery]);
        assert_eq!(
            results(identify.clone(), FingerprintPolicy::Message, &twice).await,
            [default_result, "duplicate"],
            "{case}"
        );
        assert_eq!(
            results(identify.strict_json(), FingerprintPolicy::Message, &twice).await[0],
            strict_result,
            "{case}"
        );
        let logged = capture.messages(STRICT_JSON_HINT);
        assert_eq!(logged.len(), usize::from(warning.is_some()), "{case}: {logged:?}");
        assert!(warning.is_none_or(|part| logged[0].contains(part)), "{case}: {logged:?}");
    }
}

#[tokio::test]
async fn strict_mode_ignores_a_byte_order_mark_when_comparing_content() {
    let canonical = || FingerprintPolicy::CanonicalJson { leave_out: Vec::new() };
    let (both, by_key) = ([record(PLAIN), record(with_bom(PLAIN))], || Identify::new([IdSource::RecordKey]));
    assert_eq!(
        results(pointer_or_key().strict_json(), FingerprintPolicy::Message, &both).await,
        ["a", "duplicate"]
    );
    assert_eq!(results(by_key().strict_json(), canonical(), &both).await, ["key", "duplicate"]);
    assert_eq!(results(by_key(), canonical(), &both).await, ["key", "conflict"], "as in released versions");
}
