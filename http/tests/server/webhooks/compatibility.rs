//! Tests of real-world variations: secret formats, byte order marks, form bodies, batches and invalid events.

use einmal::{Backoff, Policy};

use super::*;

const DAY: Duration = Duration::from_secs(24 * 3600);

fn mac<M: Mac + KeyInit>(key: &str, text: &str) -> Vec<u8> {
    <M as KeyInit>::new_from_slice(key.as_bytes())
        .unwrap()
        .chain_update(text)
        .finalize()
        .into_bytes()
        .to_vec()
}

pub(super) fn sha256(key: &str, text: &str) -> Vec<u8> {
    mac::<Hmac<sha2::Sha256>>(key, text)
}

pub(super) fn hex(bytes: Vec<u8>) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn request(headers: &[(&str, &str)], body: &str) -> Request<Full<Bytes>> {
    let request = Request::post("/hook?a=1").header("host", "test");
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    request.body(Full::new(Bytes::from(body.to_owned()))).unwrap()
}

/// Returns whether `provider` accepts the body `{}` with these headers, regardless of the signature's age.
async fn is_accepted(provider: Result<Provider, einmal::InvalidSetting>, headers: &[(&str, &str)]) -> bool {
    // The fixture uses wait mode, which is refused for GitHub.
    let fixture = Fixture::new(provider.unwrap().tolerance(Duration::MAX).comes_back(true)).await;
    fixture.work.release(1);
    fetch(fixture.server, request(headers, "{}")).await.status == StatusCode::OK
}

#[tokio::test]
async fn secrets_match_despite_quotes_whitespace_or_byte_order_mark() {
    let (url, hex, base64) =
        ("https://a.example/hook", |text| hex(sha256("hush", text)), |mac| STANDARD.encode(mac));
    let headers = [
        ("stripe-signature", &*format!("t=1,v1={}", hex("1.{}"))),
        ("paddle-signature", &format!("ts=1;h1={}", hex("1:{}"))),
        ("x-hub-signature-256", &format!("sha256={}", hex("{}"))),
        ("x-slack-signature", &format!("v0={}", hex("v0:1:{}"))),
        ("x-slack-request-timestamp", "1"),
        ("x-shopify-hmac-sha256", &base64(sha256("hush", "{}"))),
        ("x-square-hmacsha256-signature", &base64(sha256("hush", &format!("{url}{{}}")))),
        ("x-twilio-signature", &base64(mac::<Hmac<sha1::Sha1>>("hush", &format!("{url}?a=1{{}}")))),
        ("authorization", "Bearer hush"),
    ];
    for (saved, is_valid) in
        [("hush\n", true), ("\u{feff} hush\r\n", true), ("\"hush\"", true), ("hu sh", false)]
    {
        let plain =
            [Provider::stripe, Provider::paddle, Provider::github, Provider::slack, Provider::shopify];
        let others =
            [Provider::square([saved], url), Provider::twilio([saved], url), Provider::cloud_events([saved])];
        for provider in plain.map(|provider| provider([saved])).into_iter().chain(others) {
            assert_eq!(is_accepted(provider.clone(), &headers).await, is_valid, "{provider:?} {saved:?}");
        }
    }
    assert!(Provider::github(["\n"]).is_err());
}

#[tokio::test]
async fn id_is_found_after_a_byte_order_mark() {
    let body = "\u{feff}{\"id\":\"1\",\"event_id\":\"1\"}";
    let signed = |before| hex(sha256("hush", &format!("{before}{body}")));
    let headers = [
        ("stripe-signature", &*format!("t=1,v1={}", signed("1."))),
        ("paddle-signature", &format!("ts=1;h1={}", signed("1:"))),
        ("x-slack-signature", &format!("v0={}", signed("v0:1:"))),
        ("x-slack-request-timestamp", "1"),
    ];
    for provider in [Provider::stripe, Provider::paddle, Provider::slack] {
        let fixture = Fixture::new(provider(["hush"]).unwrap().tolerance(Duration::MAX)).await;
        fixture.work.release(1);
        fetch(fixture.server, request(&headers, body)).await;
        assert_eq!(fixture.work.effects(), 1);
    }
}

#[tokio::test]
async fn standard_webhooks_accepts_every_secret_format_in_use() {
    let public = "whpk_A6EHv/POEL4dcN0Y50vAmWfk1jCbpQ1fHdyGZBJVMbg=";
    for (given, key, is_valid) in [
        ("whsec_aHVzaA==\n", "hush", true),
        ("whsec_aHVzaA", "hush", true),
        ("v1,whsec_aHVzaA==", "hush", true),
        ("v1,whsec_b2xk|v1,whsec_aHVzaA==", "hush", true),
        ("abcd1234", "abcd1234", true),
        ("polar_whs_a!", "polar_whs_a!", true),
        ("whsec_aHVzaA==", "other", false),
        (public, public, false),
    ] {
        let signature = format!("v1,{}", STANDARD.encode(sha256(key, "m.1.{}")));
        let headers = [("webhook-id", "m"), ("webhook-timestamp", "1"), ("webhook-signature", &signature)];
        assert_eq!(is_accepted(Provider::standard_webhooks([given]), &headers).await, is_valid, "{given}");
    }
    assert!(Provider::standard_webhooks([format!("KEY={public}")]).is_err());
}

#[tokio::test]
async fn twilio_signature_matches_with_or_without_the_port() {
    for (given, signed, is_valid) in [
        ("https://a.example/hook", "https://a.example:443/hook", true),
        ("https://a.example:8443/hook", "https://a.example/hook", true),
        ("https://a.example:8443/hook", "https://a.example:8443/hook", true),
        ("https://app:pw@a.example/hook?a=1#rc=3\n", "https://a.example/hook", true),
        ("https://a.example/hook", "https://a.example/other", false),
    ] {
        let signature = STANDARD.encode(mac::<Hmac<sha1::Sha1>>("hush", &format!("{signed}?a=1{{}}")));
        assert_eq!(
            is_accepted(Provider::twilio(["hush"], given), &[("x-twilio-signature", &signature)]).await,
            is_valid,
            "{given}"
        );
    }
    assert_eq!(Provider::twilio(["hush"], "/hook").unwrap_err().field(), "url");
}

#[tokio::test]
async fn github_forms_and_25_mb_bodies_are_accepted() {
    let handler = |context: Context| async move {
        assert_eq!(context.json::<serde_json::Value>()?["zen"], "a b");
        Ok::<(), Failure>(())
    };
    let receiver = WebhookReceiver::builder(Provider::github(["hush"]).unwrap().comes_back(true), "code");
    let receiver = receiver.build(einmal::MemoryStore::default(), handler).unwrap();
    let server = serve(Router::new().route_service("/hook", receiver)).await;
    let long = format!(r#"{{"zen":"a b","more":"{}"}}"#, "x".repeat(25_000_000));
    for (id, body) in [("1", "payload=%7B%22zen%22%3A%22a+b%22%7D"), ("2", &long)] {
        let headers = [
            ("x-github-delivery", id),
            ("x-hub-signature-256", &format!("sha256={}", hex(sha256("hush", body)))),
        ];
        assert_eq!(fetch(server, request(&headers, body)).await.status, StatusCode::OK);
    }
}

#[tokio::test]
async fn retention_covers_redeliveries_unless_the_policy_sets_it() {
    let own = Policy::builder().backoff(Backoff::default());
    for (policy, effects) in [(None, 1), (Some(own), 1), (Some(own.retention(DAY)), 2)] {
        let provider = Provider::custom("acme", |webhook| Ok(Verified::Event(webhook.id_at("/data/nr"))));
        let fixture = Fixture::with(provider, |builder| match policy {
            Some(policy) => builder.policy(policy.build().unwrap()),
            None => builder,
        });
        let fixture = fixture.await;
        fixture.work.release(2);
        for _ in 0..2 {
            assert_eq!(
                fetch(fixture.server, request(&[], "\u{feff}{\"data\":{\"nr\":7}}")).await.status,
                StatusCode::OK
            );
            fixture.clock.advance(30 * DAY);
        }
        assert_eq!(fixture.work.effects(), effects, "{policy:?}");
    }
}

#[tokio::test]
async fn unprocessable_event_is_dead_lettered_or_refused_with_its_cause() {
    let strict = |builder: WebhookReceiverBuilder| builder.fingerprint(FingerprintPolicy::RawPayload);
    let with_queue = Fixture::with(Provider::cloud_events_from_anyone(), strict).await;
    with_queue.work.release(10);
    let handler = |context: Context| async move {
        context.json::<serde_json::Value>()?.get("ok").map(drop).ok_or(Failure::retry("no"))
    };
    let without_queue = strict(WebhookReceiver::builder(Provider::cloud_events_from_anyone(), "other"));
    let without_queue = serve(
        Router::new().route_service("/hook", without_queue.build(with_queue.store.clone(), handler).unwrap()),
    )
    .await;
    let (one, batch) = ("application/cloudevents+json", "application/cloudevents-batch+json");
    let table = [
        (one, r#"{"id":"1","source":"s","ok":1}"#, 200, ""),
        (one, r#"{"id":"1","source":"s","ok":2}"#, 422, "different content"),
        (one, r#"{"id":"2"}"#, 400, "no `source`"),
        (one, r#"{"id":2,"source":"s"}"#, 400, "both strings"),
        ("application/cloudevents+avro", "x", 400, "unsupported format"),
        ("text/plain", "hello", 400, "no message id"),
        (batch, "{}", 400, "JSON array"),
        (batch, r#"[{"id":"3"},{"id":"4","source":"s"}]"#, 500, "send it again"),
    ];
    for (dead_letters, (kind, body, status, cause)) in table.into_iter().enumerate() {
        assert_eq!(
            fetch(with_queue.server, request(&[("content-type", kind)], body)).await.status,
            StatusCode::OK
        );
        assert_eq!(with_queue.dead_letters.published().len(), dead_letters, "{body}");
        let reply = fetch(without_queue, request(&[("content-type", kind)], body)).await;
        assert!(reply.status == status && String::from_utf8_lossy(&reply.body).contains(cause), "{reply:?}");
    }
}

/// Builds an unsigned webhook with one event per ID.
fn batch_request(ids: &[&str]) -> Request<Full<Bytes>> {
    let events: Vec<String> = ids.iter().map(|id| format!(r#"{{"id":"{id}"}}"#)).collect();
    let request = Request::post("/hook").header("host", "test").header("content-type", "application/json");
    request.body(Full::new(Bytes::from(format!("[{}]", events.join(","))))).unwrap()
}

#[tokio::test]
async fn custom_provider_can_split_a_body_into_events() {
    let provider = Provider::custom("acme", |webhook| webhook.events("", |event| event.member("id")));
    let fixture = Fixture::new(provider).await;
    fixture.work.release(10);
    for (ids, effects) in [(&["a", "b"][..], 2), (&["a", "d"], 3), (&["d", "b", "a"], 3), (&[], 3)] {
        assert_eq!(fetch(fixture.server, batch_request(ids)).await.status, StatusCode::OK);
        assert_eq!(fixture.work.effects(), effects, "{ids:?}");
    }
}

#[tokio::test]
async fn batch_is_acknowledged_only_when_every_event_is_done() {
    let fixture = Fixture::new(standard()).await;
    let runs = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&runs);
    let handler = move |context: Context| {
        let payload = String::from_utf8_lossy(context.payload()).into_owned();
        let fails = context.attempt() == 1 && payload.contains('b');
        seen.lock().unwrap().push(payload);
        std::future::ready(if fails { Err(Failure::retry_after(Duration::ZERO)) } else { Ok(()) })
    };
    let provider = Provider::custom("acme", |webhook| webhook.events("/value", |event| event.member("id")));
    let receiver =
        WebhookReceiver::builder(provider, "payments").build(fixture.store.clone(), handler).unwrap();
    let server = serve(Router::new().route_service("/hook", receiver)).await;
    let body = r#"{"more":1,"value":[{"id":"a"}, {"id":"b"}, {"id":"c"}]}"#;
    for status in [500, 200, 200] {
        assert_eq!(fetch(server, post("/hook", "", body)).await.status, status);
    }
    let wanted = [r#"{"id":"a"}"#, r#"{"id":"b"}"#, r#"{"id":"c"}"#, r#"{"id":"b"}"#];
    assert_eq!(*runs.lock().unwrap(), wanted);
    assert_eq!(fetch(server, post("/hook", "", r#"{"value":7}"#)).await.code(), "batch-invalid");
}
