//! CloudEvents, S3 notifications and Celery tasks, from the messages in `tests/data/cloud`.

use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use einmal::format::{CloudEvents, Format, MAX_EVENTS, S3Events};
use einmal::{Clock, Delivery, IdSource, Identify, MemoryStore, Position, Run, SystemClock};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{Bytes, Json, MessageId, Plain, Router, State, handler};
use serde_json::{Value, json};

const MESSAGES: &str = include_str!("../../../tests/data/cloud/messages.jsonl");
const S3: &str = include_str!("../../../tests/data/cloud/s3.json");
const ORDER: &[u8] = br#"{"order": "o-1", "total": 19.99, "serial": 1180591620717411303425}"#;
const STRUCTURED: [(&str, &str); 1] = [("content-type", "application/cloudevents+json")];
const BATCH: [(&str, &str); 1] = [("content-type", "application/cloudevents-batch+json")];

type Seen = Arc<Mutex<Vec<(String, Bytes)>>>;

fn message(body: impl Into<Bytes>, headers: &[(&str, &str)]) -> Delivery {
    let headers = headers.iter().map(|&(name, value)| (name.into(), Some(value.to_owned().into())));
    Delivery::new(Position::in_queue("events"), Some(body.into())).with_headers(headers.collect())
}

/// Returns one event in every captured mode and binding. The first is binary, and the last is structured.
fn captured(case: &str) -> Vec<Delivery> {
    let lines = MESSAGES.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let messages = Vec::from_iter(lines.filter(|line| line["case"] == case).map(|line| {
        let body = line["body"].as_str().unwrap().chars().map(|byte| u8::try_from(byte).unwrap());
        let headers = line["headers"].as_object().unwrap().iter();
        let headers = Vec::from_iter(headers.map(|(name, value)| (name.as_str(), value.as_str().unwrap())));
        message(Vec::from_iter(body), &headers)
    }));
    assert!(!messages.is_empty(), "{case}");
    messages
}

fn envelope(case: &str) -> String {
    String::from_utf8(captured(case).pop().unwrap().payload().unwrap().to_vec()).unwrap()
}

async fn record(State(seen): State<Seen>, id: MessageId, data: Bytes) {
    seen.lock().unwrap().push((id.as_str().to_owned(), data));
}

fn recorder(format: impl Format) -> (Harness<MemoryStore, impl Run>, Seen) {
    let seen = Seen::default();
    let test = Harness::new(handler(record).with_state(Arc::clone(&seen)));
    (test.settings(|settings| settings.format(format)), seen)
}

async fn assert_refused(test: &Harness<MemoryStore, impl Run>, message: Delivery, expected: &str) {
    assert_eq!(test.process(&message).await, Outcome::DeadLettered, "{expected}");
    let dead_letter = test.dead_letters().pop().unwrap();
    let text = format!("{:?}", dead_letter.headers());
    assert!(text.contains(expected), "{expected}: {text}");
    assert_eq!(dead_letter.delivery.payload(), message.payload());
}

#[tokio::test]
async fn cloud_event_has_the_same_data_in_every_mode_and_a_resend_is_a_duplicate() {
    for (case, data) in [
        ("json", ORDER),
        ("untyped", ORDER),
        ("serialized", ORDER),
        ("text", b"hello"),
        ("bytes", b"\x00\xff"),
        ("empty", b""),
    ] {
        let messages = captured(case);
        for (index, first) in messages.iter().enumerate() {
            let (test, seen) = recorder(CloudEvents);
            assert_eq!(test.process(first).await, Outcome::Handled, "{case} {index}");
            for resend in &messages {
                assert_eq!(test.process(resend).await, Outcome::Duplicate, "{case} {index}");
            }
            assert_eq!(*seen.lock().unwrap(), [(format!("ce:5:/shop:{case}"), Bytes::from(data))], "{index}");
        }
    }
}

#[tokio::test]
async fn cloud_event_conflicts_only_if_its_type_or_data_differs() {
    let (test, _) = recorder(CloudEvents);
    for case in ["json", "string", "empty"] {
        assert_eq!(test.process(&captured(case)[0]).await, Outcome::Handled);
        let with_mark = message(format!("\u{feff}{}", envelope(case)), &[]);
        assert_eq!(test.process(&with_mark).await, Outcome::Duplicate, "{case}");
    }
    for no_data in [Some("null".into()), None] {
        let headers = captured("empty")[0].headers().to_vec();
        let resend = Delivery::new(Position::in_queue("events"), no_data).with_headers(headers);
        assert_eq!(test.process(&resend).await, Outcome::Duplicate, "{:?}", resend.payload());
    }
    for (from, to) in [("paid", "refunded"), ("303425}", "303426}")] {
        assert_refused(&test, message(envelope("json").replace(from, to), &STRUCTURED), "conflict").await;
    }
}

#[tokio::test]
async fn router_extractor_and_id_pointer_read_a_cloud_event_in_every_mode() {
    #[derive(serde::Deserialize)]
    struct Order {
        total: f64,
        serial: u128,
    }
    async fn paid(id: MessageId, Json(order): Json<Order>) {
        assert_eq!((id.as_str(), order.total, order.serial), ("o-1", 19.99, (1 << 70) + 1));
    }
    for event in captured("json").into_iter().chain([message(format!("[{}]", envelope("json")), &BATCH)]) {
        let identify = Identify::new([IdSource::json_pointer("/order")]);
        let router = Router::by_cloud_event_type().route("paid", handler(paid));
        let test = Harness::new(Plain(router.unknown(einmal_app::Unknown::DeadLetter)))
            .settings(|settings| settings.identify(identify).format(CloudEvents));
        assert_eq!(test.process(&event).await, Outcome::Handled, "{:?}", event.headers());
    }
}

#[tokio::test]
async fn each_cloud_event_of_a_batch_is_deduplicated_and_other_messages_pass_through() {
    for headers in [&BATCH[..], &[]] {
        let (test, seen) = recorder(CloudEvents);
        let batch = message(format!("[{}, {}]", envelope("bytes"), envelope("json")), headers);
        assert_eq!(test.process(&captured("json")[0]).await, Outcome::Handled);
        assert_eq!(test.process(&batch).await, Outcome::Handled);
        assert_eq!(test.process(&batch).await, Outcome::Duplicate);
        assert_eq!(test.deliver("plain", &[[1]]).await, Outcome::Handled);
        let data = Vec::from_iter(seen.lock().unwrap().iter().map(|(_, data)| data.clone()));
        assert_eq!(data, [ORDER, b"\x00\xff", b"[[1]]"]);
    }
}

#[tokio::test]
async fn normalized_cloud_event_has_the_same_id_in_a_batch() {
    let event = envelope("empty").replace("empty", "24827305-7B8E-474F-8E1A-74D649F157D8");
    for identify in [Identify::default(), Identify::new([IdSource::cloud_events()])] {
        let test = recorder(CloudEvents).0.settings(|settings| settings.identify(identify.normalized()));
        assert_eq!(test.process(&message(event.clone(), &STRUCTURED)).await, Outcome::Handled);
        assert_eq!(test.process(&message(format!("[{event}]"), &BATCH)).await, Outcome::Duplicate);
    }
}

#[tokio::test]
async fn invalid_cloud_event_is_refused_with_the_cause() {
    let (test, seen) = recorder(CloudEvents);
    let event = envelope("bytes");
    for (body, headers, expected) in [
        (event.replace("AP8=", "%"), STRUCTURED, "not valid base64"),
        (event.replace("subject", "data"), STRUCTURED, "both `data` and `data_base64`"),
        (event.replace("source", "origin"), STRUCTURED, "no `source`"),
        (event.replace('}', ""), STRUCTURED, "truncated"),
        (event.clone(), [("content-type", "application/cloudevents+avro")], "unsupported format"),
        (format!("[{event}, {{}}]"), BATCH, "index 1"),
        (format!("[{}{{}}]", "{},".repeat(MAX_EVENTS)), BATCH, "1000"),
    ] {
        assert_refused(&test, message(body, &headers), expected).await;
    }
    assert!(seen.lock().unwrap().is_empty());
}

#[tokio::test]
async fn each_s3_event_runs_once() {
    let (test, seen) = recorder(S3Events);
    let later = |body: &str| body.replace("2026", "2027");
    let (restore, unsequenced) =
        (S3.replace("Created:Put", "Restore:Post"), S3.replace("sequencer", "other"));
    let bodies = [
        S3.to_owned(),
        S3.replace("0A1B", "0A1C"),
        S3.replace("may", &"long".repeat(250)),
        S3.replace("invoices", "receipts"),
        S3.replace("null", "\"v2\""),
        S3.replace("Created:Put", "Removed:Delete"),
        later(&restore),
        restore,
        unsequenced.replace("REQUEST1", "REQUEST2"),
        unsequenced,
    ];
    let records = bodies.map(|body| serde_json::from_str::<Value>(&body).unwrap()["Records"][0].take());
    let all = message(json!({ "Records": records }).to_string(), &[]);
    assert_eq!(test.process(&message(S3, &[])).await, Outcome::Handled);
    assert_eq!(test.process(&message(later(S3), &[("message-id", "of-sns")])).await, Outcome::Duplicate);
    assert_eq!(test.process(&all).await, Outcome::Handled);
    assert_eq!(test.process(&all).await, Outcome::Duplicate);

    let seen = seen.lock().unwrap();
    assert_eq!(seen[0].0, "s3:invoices:ObjectCreated:Put::0A1B2C3D4E5F678901:may+1.pdf");
    assert_eq!(
        Vec::from_iter(seen.iter().map(|(_, data)| serde_json::from_slice::<Value>(data).unwrap())),
        records
    );
}

#[tokio::test]
async fn s3_test_event_is_skipped_and_other_messages_are_refused() {
    let (test, seen) = recorder(S3Events);
    let probe =
        r#"{"Service":"Amazon S3","Event":"s3:TestEvent","Time":"2026-01-01T00:00:00.000Z","Bucket":"b"}"#;
    assert_eq!(test.process(&message(probe, &[])).await, Outcome::Skipped);
    assert_refused(&test, message("{}", &[]), "/Records").await;
    assert_refused(&test, message("{}", &[("eventbridge-source", "aws.s3")]), "needs no format").await;
    assert_refused(&test, message(S3.replace("key", "other"), &[]), "/s3/object/key").await;
    assert!(seen.lock().unwrap().is_empty());
}

#[tokio::test]
async fn celery_task_is_postponed_until_its_eta() {
    let task = |eta: &str| message("[]", &[("id", "1"), ("task", "remind"), ("eta", eta)]);
    let now = UNIX_EPOCH + Duration::from_micros(SystemClock.wall().as_micros());
    let soon = humantime::format_rfc3339_seconds(now + Duration::from_secs(600)).to_string();
    let now = humantime::format_rfc3339_micros(now).to_string();
    for (task, expected) in [
        (captured("eta").remove(0), Outcome::Postponed),
        (task(&soon.replace('Z', "")), Outcome::Postponed),
        (task(&soon.replace('Z', "+00:30")), Outcome::Handled),
        (task(&now.replace('Z', "-01:00")), Outcome::Postponed),
        (task(&now.replace('Z', "+00:00")), Outcome::Handled),
        (task("soon"), Outcome::Handled),
        (message("{}", &[("id", "parcel"), ("eta", &soon)]), Outcome::Handled),
    ] {
        let test = Harness::new(handler(|| async {}));
        assert_eq!(test.process(&task).await, expected, "{:?}", task.headers());
    }
}
