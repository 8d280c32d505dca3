//! Computes the IDs that are derived from several fields, from the content, from the delivery and from a tenant.
//!
//! The names of the cases are stored in `derived-ids.jsonl`, so they must not change.

use anyhow::{Result, ensure};
use bytes::Bytes;
use einmal::format::{CloudEvents, JsonArray};
use einmal::identity::FingerprintPolicy;
use einmal::{Context, Delivery, Failure, MemoryStore, Position, Timestamp};
use einmal_app::testing::Harness;
use einmal_app::types::CustomSource;
use einmal_app::{Consumer, handler};
use einmal_http::webhook::{Provider, Verified, WebhookReceiver};
use http::Request;
use http_body_util::Full;
use tower::ServiceExt;

use crate::format_ids::{Identity, identities};

const ORDER: &str = r#"{"order": 42, "event": "versandt: 50%/ß", "total": 7.50}"#;
const ORDERS: &str = r#"[{"order": 42, "event": "paid"}, {"order": "42", "event": "shipped"}]"#;
const READINGS: &str = r#"{"time": 2, "r": [{"v": 20}, {"v": 21.0}]}"#;
const EVENT: &str =
    r#"{"specversion":"1.0","id":"e/1","source":"/shop","type":"placed","data":{"order":1,"event":"a"}}"#;

/// Returns the case's name, the ID and the fingerprint of each event. The name of a webhook includes its scope.
pub async fn compute() -> Result<Vec<Identity>> {
    let mut all = Vec::new();
    for (name, consumer, delivery) in deliveries() {
        let harness = Harness::new(handler(|| async {})).consumer(consumer);
        let _ = Box::pin(harness.process(&delivery)).await;
        let found = identities(harness.store()).await?;
        ensure!(!found.is_empty(), "{name} has no ID: {:?}", harness.dead_letters());
        all.extend(found.into_iter().map(|(_, id, fingerprint)| (name.to_owned(), id, fingerprint)));
    }
    all.extend(Box::pin(tenants()).await?);
    all.sort_by(|a, b| (&a.0, &a.1).cmp(&(&b.0, &b.1)));
    Ok(all)
}

fn deliveries() -> Vec<(&'static str, Consumer<CustomSource>, Delivery)> {
    let consumer = || Consumer::from_loop("orders").0;
    let fields = || consumer().id_from_fields(["/order", "/event"]);
    let content = || consumer().id_from_content();
    let record =
        |payload: &str| Delivery::new(Position::in_log("täglich", 2, 9), Some(payload.to_owned().into()));
    let message = |key: &'static str, headers: &[(&str, &'static str)]| {
        let headers = headers.iter().map(|&(name, value)| (name.into(), Some(value.into())));
        let delivery = Delivery::new(Position::in_queue("q"), Some("ON".into()));
        delivery.with_key(Some(key.into())).with_headers(headers.collect())
    };
    let sent = |payload| record(payload).with_sent_at(Some(Timestamp::from_micros(5)));
    let sns = [("sns-TopicArn", "arn:aws:sns:eu-west-1:1:lamps"), ("sns-Subject", "switched")];
    let event_bridge = [("eventbridge-source", "home"), ("eventbridge-detail-type", "Switched")];
    vec![
        ("fields", fields(), record(ORDER)),
        ("fields, long", fields(), record(&ORDER.replace('ß', &"x".repeat(240)))),
        ("fields, byte order mark", fields(), record(&format!("\u{feff}{ORDER}"))),
        ("fields, list", fields().format(JsonArray), record(ORDERS)),
        ("fields, CloudEvent", fields().format(CloudEvents), record(EVENT)),
        ("fields, before the content", fields().id_from_content(), record(ORDER)),
        ("content, without the fields", fields().id_from_content(), record("online")),
        ("content, record", content(), record(ORDER)),
        ("content, record with a key", content(), record(ORDER).with_key(Some("Müller".into()))),
        ("content, routing key", content(), message("lamp.1", &[("traceparent", "00-1")])),
        ("content, type", content(), message("lamp.1", &[("X-Event-Type", "switched")])),
        ("content, MQTT", content(), message("lamp/1", &[("mqtt-topic-name", "lamp/1")])),
        ("content, NATS", content(), message("lamp.1", &[("stream-position", "7")])),
        ("content, SNS", content(), message("group", &sns)),
        ("content, EventBridge", content(), message("group", &event_bridge)),
        ("content, CloudEvent", content().format(CloudEvents), record(EVENT)),
        ("content, list", content().format(JsonArray), record(ORDERS)),
        ("content, list in an envelope", content().format(JsonArray::at("/r")), record(READINGS)),
        ("delivery", consumer().at_least_once(), sent(ORDER)),
        ("delivery, list", consumer().at_least_once().format(JsonArray), sent(ORDERS)),
    ]
}

/// Sends webhooks to a receiver with a provider for each tenant.
async fn tenants() -> Result<Vec<Identity>> {
    let long = format!(r#"{{"nr": "{}"}}"#, "7".repeat(250));
    let batch = format!("[{EVENT},{}]", EVENT.replace("e/1", "e/2"));
    let cases = [
        ("tenant", "B%C3%A4ckerei", "application/json", r#"{"nr": "№ 7"}"#),
        ("tenant, separators", "a%2Fb", "application/json", r#"{"nr": "50%/7"}"#),
        ("tenant, long", "B%C3%A4ckerei", "application/json", &long),
        ("tenant, body as ID", "B%C3%A4ckerei", "application/json", r#"{"total": 7.50}"#),
        ("tenant, CloudEvents", "events", "application/cloudevents-batch+json", &batch),
    ];
    let mut all = Vec::new();
    for (name, tenant, content_type, body) in cases {
        let provider = |tenant: String| async move {
            let erp = Provider::custom("erp", |webhook| Ok(Verified::Event(webhook.member("nr"))));
            Ok(Some(if tenant == "events" {
                Provider::cloud_events_from_anyone()
            } else {
                erp.or_body_as_id()
            }))
        };
        let store = MemoryStore::default();
        let receiver = WebhookReceiver::per_tenant("payments", |webhook| webhook.query("shop"), provider)
            .fingerprint(FingerprintPolicy::RawPayload)
            .build(store.clone(), |_: Context| async { Ok::<_, Failure>(()) })?;
        let request = Request::post(format!("/hook?shop={tenant}")).header("content-type", content_type);
        let response = receiver.oneshot(request.body(Full::new(Bytes::from(body.to_owned())))?).await?;
        let found = identities(&store).await?;
        ensure!(response.status().is_success() && !found.is_empty(), "{name}: {}", response.status());
        all.extend(
            found.into_iter().map(|(scope, id, fingerprint)| (format!("{name} in {scope}"), id, fingerprint)),
        );
    }
    Ok(all)
}
