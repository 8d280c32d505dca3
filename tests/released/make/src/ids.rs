//! Computes the key and the fingerprint of one message of each kind, and the IDs that are derived from keys.
//!
//! The names of the cases are stored in `ids.txt`, so they must not change.

use std::fmt::Write;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use einmal::claim::{FailReason, Fence};
use einmal::handling::DeadLetterReason;
use einmal::identity::{Fingerprint, FingerprintPolicy, MissingIdPolicy};
use einmal::options::Clock;
use einmal::{
    Context, DeadLetter, DedupKey, Delivery, Failure, IdSource, Idempotent, Identify, MemoryStore, MessageId,
    Position, Scope, Settings, Timestamp,
};
use einmal_http::webhook::{Provider, Verified, WebhookReceiver};
use einmal_http::{Body, Fingerprints, IdempotencyLayer, IdempotencyLayerBuilder};
use http::{Request, Response};
use http_body_util::Full;
use tokio_util::sync::CancellationToken;
use tower::{Layer, ServiceExt};

use crate::recording_store::RecordingStore;

/// Returns one line per message, with the case's name, the encoded key, and the fingerprint's version and digest.
pub async fn compute() -> Result<String> {
    let mut lines = String::new();
    for (name, identify, fingerprint, delivery) in deliveries() {
        let store = RecordingStore::new(MemoryStore::default());
        let settings = Settings::new(Scope::new("Käufe")?).identify(identify).fingerprint(fingerprint);
        let idempotent = Idempotent::new(store.clone(), no_op, settings)?;
        let _ = idempotent.process(&delivery, &CancellationToken::new()).await;
        append_claims(&mut lines, name, &store)?;
    }
    for (name, provider, at, uri, headers, body) in webhooks()? {
        let store = RecordingStore::new(MemoryStore::default());
        // Wait mode is refused for a sender that never retries.
        let builder =
            WebhookReceiver::builder(provider.comes_back(true), "orders").clock(Arc::new(FixedClock(at)));
        let receiver = builder.fingerprint(FingerprintPolicy::RawPayload).build(store.clone(), no_op)?;
        let request =
            headers.iter().fold(Request::post(uri), |request, (name, value)| request.header(*name, *value));
        let response =
            receiver.oneshot(request.body(Full::new(Bytes::from_static(body.as_bytes())))?).await?;
        anyhow::ensure!(response.status().is_success(), "{name}: {}", response.status());
        append_claims(&mut lines, name, &store)?;
    }
    type ConfigureLayer = fn(IdempotencyLayerBuilder) -> IdempotencyLayerBuilder;
    let layers: [(&str, ConfigureLayer); 8] = [
        ("http", |layer| layer),
        ("http of a tenant", |layer| layer.scope(|_| async { Ok("Bäckerei".to_owned()) })),
        ("http with a prefix", |layer| layer.key_prefix("v2:")),
        ("http as JSON", |layer| layer.fingerprint(Fingerprints::default().canonical_json())),
        ("http without body", |layer| layer.fingerprint(Fingerprints::default().without_body())),
        ("http without query", |layer| layer.fingerprint(Fingerprints::default().without_query())),
        ("http without path", |layer| layer.fingerprint(Fingerprints::default().without_path())),
        ("http without method", |layer| layer.fingerprint(Fingerprints::default().without_method())),
    ];
    for (name, configure) in layers {
        let store = RecordingStore::new(MemoryStore::default());
        let layer = configure(IdempotencyLayer::builder(store.clone()).unscoped()).build()?;
        let handler = tower::service_fn(async |_: Request<Body<Full<Bytes>>>| {
            Ok::<_, http::Error>(Response::new(Full::new(Bytes::new())))
        });
        let request = Request::post("/pay?b=2&a=1").header("idempotency-key", "\"order-7\"");
        let request = request.header("content-type", "application/json");
        let body = Full::new(Bytes::from_static(br#"{"b": 1.0, "a": "x"}"#));
        layer.layer(handler).oneshot(request.body(body)?).await?;
        append_claims(&mut lines, name, &store)?;
    }
    append_derived_ids(&mut lines)?;
    Ok(lines)
}

async fn no_op(_: Context) -> Result<(), Failure> {
    Ok(())
}

fn append_claims(lines: &mut String, name: &str, store: &RecordingStore<MemoryStore>) -> Result<()> {
    let claims = store.take_claims();
    anyhow::ensure!(!claims.is_empty(), "{name}: nothing was claimed");
    for (key, fingerprint) in claims {
        writeln!(
            lines,
            "{name}\t{}\t{}",
            key.encode().escape_ascii(),
            fingerprint.map_or(Ok("-".into()), format_fingerprint)?
        )?;
    }
    Ok(())
}

fn format_fingerprint(fingerprint: Fingerprint) -> Result<String> {
    let fingerprint = serde_json::to_value(fingerprint)?;
    let digest = fingerprint["digest"].as_array().context("the fingerprint has no digest")?;
    let digest: String =
        digest.iter().map(|byte| format!("{:02x}", byte.as_u64().unwrap_or_default())).collect();
    Ok(format!("v{} {digest}", fingerprint["version"]))
}

/// Appends downstream keys and dead-letter IDs.
fn append_derived_ids(lines: &mut String) -> Result<()> {
    let key = DedupKey::new(Scope::new("Käufe")?, MessageId::new("№ 1")?);
    writeln!(lines, "downstream key\t{}", key.downstream_key("bank", 64)?)?;
    writeln!(lines, "downstream key, short\t{}", key.downstream_key("bank", 32)?)?;
    let (at, log) = (Timestamp::from_micros(1), delivery("x", &[]));
    let queue = Delivery::new(Position::in_queue("q"), Some(Bytes::from_static(b"x")));
    let dead_letters = [
        (
            "letter of an operation",
            DeadLetter::from_operation(log.clone(), key, Fence::new(7), FailReason::Attempts, at),
        ),
        ("letter of a record", DeadLetter::from_message(log, DeadLetterReason::Conflict, at)),
        ("letter of a queue's message", DeadLetter::from_message(queue, DeadLetterReason::Conflict, at)),
    ];
    for (name, dead_letter) in dead_letters {
        writeln!(lines, "{name}\t{}", dead_letter.id)?;
    }
    Ok(())
}

fn delivery(payload: &'static str, headers: &[(&str, &'static str)]) -> Delivery {
    let headers =
        headers.iter().map(|(name, value)| ((*name).into(), Some(Bytes::from_static(value.as_bytes()))));
    Delivery::new(Position::in_log("t\u{e4}glich", 2, 9), Some(Bytes::from_static(payload.as_bytes())))
        .with_headers(headers.collect())
}

/// Returns the broker messages, each as the case's name, the ID sources, the fingerprint policy and the delivery.
fn deliveries() -> Vec<(&'static str, Identify, FingerprintPolicy, Delivery)> {
    let event =
        r#"{"specversion":"1.0","type":"paid","id":"42","source":"/orders","data":{"b":1.0,"a":"x"}}"#;
    let envelope = r#"{"messageId":"5d0c0000-7b44","messageType":["urn:message:Paid"],"message":{}}"#;
    let kafka_connect_header = r#"{"schema":{"type":"string","optional":false},"payload":"7e1b"}"#;
    let long_source: &'static str = "/eine/sehr/lange/quelle/für/ereignisse/von/bestellungen/in/allen/läden/dieser/kette/\
        /eine/sehr/lange/quelle/für/ereignisse/von/bestellungen/in/allen/läden/dieser/kette/\
        /eine/sehr/lange/quelle/für/ereignisse/von/bestellungen/in/allen/läden/dieser/kette/";
    let json = r#"{"id":"evt-1","n":{"id":42},"sent":1,"amount":1.50}"#;
    let structured_headers = [("content-type", "application/cloudevents+json; charset=utf-8")];
    let default = Identify::default;
    let only_source = |source| Identify::new([source]);
    let leave_out = || FingerprintPolicy::CanonicalJson { leave_out: vec!["/sent".into()] };
    let raw = || FingerprintPolicy::RawPayload;
    let binary_headers = [
        ("ce_id", "42"),
        ("ce_source", "/orders"),
        ("ce_type", "paid"),
        ("content-type", "application/json"),
    ];
    vec![
        ("CloudEvent of Kafka", default(), raw(), delivery("{}", &binary_headers)),
        (
            "CloudEvent of HTTP",
            default(),
            raw(),
            delivery("{}", &[("ce-id", "%E2%82%AC"), ("ce-source", "/a")]),
        ),
        (
            "CloudEvent of AMQP",
            default(),
            raw(),
            delivery("{}", &[("cloudEvents:id", "42"), ("cloudEvents:source", "/orders")]),
        ),
        (
            "CloudEvent of JMS",
            default(),
            raw(),
            delivery("{}", &[("cloudEvents_id", "№ 42"), ("cloudEvents_source", "/Aufträge")]),
        ),
        (
            "CloudEvent, long",
            default(),
            raw(),
            delivery("{}", &[("ce_id", "42"), ("ce_source", long_source)]),
        ),
        (
            "CloudEvent, structured",
            default(),
            FingerprintPolicy::CloudEvent,
            delivery(event, &structured_headers),
        ),
        (
            "CloudEvent, the same binary",
            default(),
            FingerprintPolicy::CloudEvent,
            delivery(r#"{"a":"x","b":1}"#, &binary_headers),
        ),
        ("header message-id", default(), raw(), delivery("x", &[("Message-Id", "№ 1: ß")])),
        (
            "header of another name",
            only_source(IdSource::header("event-id")),
            raw(),
            delivery("", &[("event-id", "a b")]),
        ),
        ("MassTransit, header", default(), raw(), delivery("{}", &[("MessageId", "5d0c0000-7b44")])),
        (
            "MassTransit, envelope",
            default(),
            raw(),
            delivery(envelope, &[("content-type", "application/vnd.masstransit+json")]),
        ),
        ("Debezium", default(), raw(), delivery("{}", &[("id", "7e1b")])),
        ("Debezium, JSON", default(), raw(), delivery("{}", &[("id", "\"7e1b\"")])),
        ("Debezium, with schema", default(), raw(), delivery("{}", &[("id", kafka_connect_header)])),
        (
            "Debezium, another header",
            only_source(IdSource::DebeziumOutbox("key".into())),
            raw(),
            delivery("", &[("key", "1")]),
        ),
        (
            "Celery, first try",
            default(),
            raw(),
            delivery(
                "[[],{},{}]",
                &[("lang", "py"), ("task", "shop.pay"), ("id", "9a5c-77"), ("retries", "0")],
            ),
        ),
        ("JSON, text", only_source(IdSource::json_pointer("/id")), leave_out(), delivery(json, &[])),
        ("JSON, number", only_source(IdSource::json_pointer("/n/id")), leave_out(), delivery(json, &[])),
        (
            "record key",
            only_source(IdSource::RecordKey),
            FingerprintPolicy::Unchecked,
            delivery("x", &[]).with_key(Some(Bytes::from_static("Schlüssel".as_bytes()))),
        ),
        ("position", only_source(IdSource::Position), raw(), delivery("x", &[])),
        (
            "position, for want of an id",
            default().or(MissingIdPolicy::Position),
            raw(),
            delivery("x", &[]).with_sent_at(Some(Timestamp::from_micros(5))),
        ),
        (
            "custom",
            only_source(IdSource::custom(|delivery| Some(format!("{}!", delivery.position().source())))),
            raw(),
            delivery("x", &[]),
        ),
        (
            "no payload",
            only_source(IdSource::RecordKey),
            raw(),
            Delivery::new(Position::in_log("t", 0, 1), None).with_key(Some(Bytes::from_static(b"k"))),
        ),
    ]
}

/// The case's name, the provider, the Unix time of the signature in seconds, the URI, the headers and the body.
type SignedWebhook =
    (&'static str, Provider, u64, &'static str, Vec<(&'static str, &'static str)>, &'static str);

/// Returns a webhook for each provider, signed as that provider signs it.
fn webhooks() -> Result<Vec<SignedWebhook>> {
    let secret = "whsec_C2FVsBQIhrscChlQIMV+b5sSYspob7oD";
    let user = r#"{"email":"test@example.com","username":"test_user"}"#;
    let form =
        "To=%2B18005551212&CallSid=CA1234567890ABCDE&Caller=%2B14158675309&Digits=1234&From=%2B14158675309";
    let command = "token=xyzz0WbapA4vBCDEFasx0q6G&team_id=T1DC2JH3J&team_domain=testteamnow&channel_id=G8PSS9T3V&\
        channel_name=foobar&user_id=U2CERLKJA&user_name=roadrunner&command=%2Fwebhook-collect&text=&response_url=https%3A\
        %2F%2Fhooks.slack.com%2Fcommands%2FT1DC2JH3J%2F397700885554%2F96rGlfmibIGlgcZRskXaIFfN&trigger_id=398738663015\
        .47445629121.803a0bc887a14d10d2c447fce8b6703c";
    let batch = r#"[{"specversion":"1.0","type":"t","id":"1","source":"/a"},{"specversion":"1.0","type":"t","id":"2","source":"/a"}]"#;
    Ok(vec![
        (
            "Standard Webhooks",
            Provider::standard_webhooks([secret])?,
            1_649_367_553,
            "/hook",
            vec![
                ("webhook-id", "msg_27UH4WbU6Z5A5EzD8u03UvzRbpk"),
                ("webhook-timestamp", "1649367553"),
                ("webhook-signature", "v1,tZ1I4/hDygAJgO5TYxiSd6Sd0kDW6hPenDe+bTa3Kkw="),
            ],
            user,
        ),
        (
            "Svix",
            Provider::svix(["MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"])?,
            1_614_265_330,
            "/hook",
            vec![
                ("svix-id", "msg_p5jXN8AQM9LWM0D4loKWxJek"),
                ("svix-timestamp", "1614265330"),
                ("svix-signature", "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="),
            ],
            r#"{"test": 2432232314}"#,
        ),
        (
            "Stripe",
            Provider::stripe(["whsec_test_secret"])?,
            1_492_774_577,
            "/hook",
            vec![(
                "stripe-signature",
                "t=1492774577,v1=88a022085c6bdb887b02cb26ff76dd681234d9675c0f22844059f55552a8883a,v0=6ffbb59b",
            )],
            r#"{"id":"evt_test_webhook","object":"event"}"#,
        ),
        (
            "GitHub",
            Provider::github(["It's a Secret to Everybody"])?,
            0,
            "/hook",
            vec![
                (
                    "x-hub-signature-256",
                    "sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17",
                ),
                ("x-github-hook-id", "7"),
                ("x-github-delivery", "72d3162e"),
            ],
            "Hello, World!",
        ),
        (
            "Shopify",
            Provider::shopify(["hush"])?,
            0,
            "/hook",
            vec![
                ("x-shopify-hmac-sha256", "qBvrsZF7RfB1iS6BX6IHqJTp5L911P7intnPeTPsH0I="),
                ("x-shopify-webhook-id", "b54557e4"),
            ],
            r#"{"id":820982911946154508}"#,
        ),
        (
            "Slack, by its body",
            Provider::slack(["8f742231b10e8888abcd99yyyzzz85a5"])?.or_body_as_id(),
            1_531_420_618,
            "/hook",
            vec![
                ("x-slack-signature", "v0=a2114d57b48eac39b9ad189dd8316235a7b4a8d21a10bd27519666489c69b503"),
                ("x-slack-request-timestamp", "1531420618"),
            ],
            command,
        ),
        (
            "Twilio",
            Provider::twilio(["12345"], "https://mycompany.com/myapp.php")?,
            0,
            "/behind/a/proxy?foo=1&bar=2",
            vec![
                ("x-twilio-signature", "RSOYDt4T1cUTdK1PDd93/VVr8B8="),
                ("i-twilio-idempotency-token", "token-1"),
            ],
            form,
        ),
        (
            "Square",
            Provider::square(["sigkey"], "https://example.com/webhook")?,
            0,
            "/hook",
            vec![("x-square-hmacsha256-signature", "JI0t1Cc0/7JQU351TERc7UHc28P1GHXfBIn0Wd05rqc=")],
            r#"{"event_id":"e1"}"#,
        ),
        (
            "Paddle",
            Provider::paddle(["pdl_ntfset_test"])?,
            1_671_552_777,
            "/hook",
            vec![(
                "paddle-signature",
                "ts=1671552777;h1=d827279759fa5f6dbdc1658a932652edc57a4fabe682004fc4398a4257a61974",
            )],
            r#"{"event_id":"evt_01"}"#,
        ),
        (
            "CloudEvents over HTTP, two at once",
            Provider::cloud_events(["hush"])?,
            0,
            "/hook",
            vec![("authorization", "Bearer hush"), ("content-type", "application/cloudevents-batch+json")],
            batch,
        ),
        (
            "custom webhook",
            Provider::custom("erp", |webhook| Ok(Verified::Event(webhook.member("nr")))),
            0,
            "/hook",
            vec![],
            r#"{"nr":"№ 7"}"#,
        ),
    ])
}

/// A clock that is fixed at this Unix time, in seconds.
#[derive(Debug)]
struct FixedClock(u64);

impl Clock for FixedClock {
    fn wall(&self) -> Timestamp {
        Timestamp::from_micros(self.0 * 1_000_000)
    }

    fn monotonic(&self) -> Duration {
        Duration::ZERO
    }

    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(tokio::time::sleep(duration))
    }
}
