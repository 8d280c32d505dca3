//! Tests of `WebhookReceiver` in `wait` mode: each event is handled once, and is acknowledged only when it is
//! settled.

mod accept;
mod compatibility;
mod conflicts;
mod custom;
#[cfg(feature = "webhook-fetch")]
mod fetcher;
mod half_an_emoji;
mod harness;
mod presets;
#[cfg(feature = "webhook-keys")]
mod public_keys;
mod refused;
mod tenants;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::common::*;
use async_trait::async_trait;
use axum::Router;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use einmal::{
    Context, Failure, FingerprintPolicy, Reply as HandlerReply, SledConfig, SledStore, SledTx, TxHandler,
};
use einmal_http::webhook::{Provider, Verified, WebhookReceiver, WebhookReceiverBuilder};
use einmal_test_support::logs::Logs;
use einmal_testkit::{ManualClock, MemoryDeadLetters, Method};
use hmac::{Hmac, KeyInit, Mac};
use http::{Request, StatusCode};
use http_body_util::Full;
use metrics_util::debugging::{DebugValue, DebuggingRecorder};

const SECRET: &str = "whsec_C2FVsBQIhrscChlQIMV+b5sSYspob7oD";

struct Fixture {
    clock: ManualClock,
    store: TestStore,
    dead_letters: MemoryDeadLetters,
    work: GatedHandler,
    server: SocketAddr,
    receiver: WebhookReceiver,
}

impl Fixture {
    async fn new(provider: Provider) -> Self {
        Self::with(provider, |builder| builder).await
    }

    async fn with(
        provider: Provider,
        change: impl FnOnce(WebhookReceiverBuilder) -> WebhookReceiverBuilder,
    ) -> Self {
        let (clock, dead_letters, work) =
            (ManualClock::new(), MemoryDeadLetters::default(), GatedHandler::default());
        let store = store(&clock);
        let handled = work.clone();
        let handler = move |context: Context| {
            let work = handled.clone();
            async move {
                let effect = work.run().await;
                match context.payload() {
                    b"fails" if effect == 1 => Err(Failure::retry_after(Duration::ZERO)),
                    b"rejected" => Err(Failure::reject("not for us")),
                    _ => Ok(HandlerReply::bytes(format!("effect {effect}"))),
                }
            }
        };
        let builder = WebhookReceiver::builder(provider, "payments")
            .clock(clock.shared())
            .dead_letters(dead_letters.clone());
        let receiver = change(builder).build(store.clone(), handler).unwrap();
        let server = serve(Router::new().route_service("/hook", receiver.clone())).await;
        Self { clock, store, dead_letters, work, server, receiver }
    }

    /// Builds a delivery of an event, signed with the current time.
    fn signed(&self, id: &str, body: &'static str) -> Request<Full<Bytes>> {
        let time = (einmal::Clock::wall(&self.clock).as_micros() / 1_000_000).to_string();
        let secret = STANDARD.decode(SECRET.trim_start_matches("whsec_")).unwrap();
        let mut mac = Hmac::<sha2::Sha256>::new_from_slice(&secret).unwrap();
        mac.update(format!("{id}.{time}.{body}").as_bytes());
        let signature = format!("v1,{}", STANDARD.encode(mac.finalize().into_bytes()));
        let request = Request::post("/hook").header("host", "test").header("webhook-id", id);
        let request = request.header("webhook-timestamp", time).header("webhook-signature", signature);
        request.header("cookie", "secret").body(Full::new(Bytes::from_static(body.as_bytes()))).unwrap()
    }
}

fn standard() -> Provider {
    Provider::standard_webhooks([SECRET]).unwrap()
}

#[tokio::test]
async fn redelivered_event_is_handled_once() {
    let fixture = Fixture::new(standard()).await;
    fixture.work.release(10);
    for _ in 0..3 {
        let reply = fetch(fixture.server, fixture.signed("msg_1", "paid")).await;
        assert_eq!(
            (reply.status, &reply.body[..]),
            (StatusCode::OK, &b""[..]),
            "this sender must get only a status, not the result"
        );
        // The next delivery comes days later, with a new signature.
        fixture.clock.advance(Duration::from_secs(2 * 24 * 3600));
    }
    assert_eq!(fixture.work.effects(), 1);
    assert_eq!(fetch(fixture.server, fixture.signed("msg_2", "paid")).await.status, StatusCode::OK);
    assert_eq!(fixture.work.effects(), 2);
}

#[tokio::test]
async fn resend_from_svix_is_a_duplicate_for_90_days() {
    let fixture = Fixture::new(Provider::svix([SECRET]).unwrap()).await;
    fixture.work.release(10);
    for (days, effects) in [(0, 1), (10, 1), (80, 1), (2, 2)] {
        fixture.clock.advance(Duration::from_secs(days * 24 * 3600));
        assert_eq!(fetch(fixture.server, fixture.signed("msg_1", "paid")).await.status, StatusCode::OK);
        assert_eq!(fixture.work.effects(), effects, "{days} days later");
    }
}

#[tokio::test]
async fn refusals_are_counted_by_reason_and_logged_once_a_minute() {
    let recorder = DebuggingRecorder::new();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let warnings = || {
        ["signature is invalid", "is missing", "max_body"]
            .map(|text| Logs::warnings().count(&["/refusing", text]))
    };
    assert_eq!(warnings(), [0, 0, 0]);
    let mut fixture = Fixture::new(standard()).await;
    let builder =
        WebhookReceiver::builder(standard(), "refusing").clock(fixture.clock.shared()).max_body(1024);
    let receiver = builder.build(fixture.store.clone(), |_: Context| async { Ok::<_, Failure>(()) }).unwrap();
    fixture.server = serve(Router::new().route_service("/hook", receiver.clone())).await;
    let with_body = |body: String| fixture.signed("msg_1", "paid").map(|_| Full::new(Bytes::from(body)));
    for minute in 1..=2 {
        for _ in 0..20 {
            assert_eq!(fetch(fixture.server, post("/hook", "none", "unsigned")).await.status, 401);
            assert_eq!(fetch(fixture.server, with_body("other".into())).await.status, 401);
        }
        assert_eq!(fetch(fixture.server, with_body("x".repeat(1025))).await.status, 413);
        assert_eq!(warnings(), [minute; 3]);
        fixture.clock.advance(Duration::from_secs(60));
    }
    assert_eq!(Logs::warnings().count(&["/refusing", "webhook refused", "suppressed=19"]), 2);
    assert!(receiver.health().read().is_degraded());
    assert_eq!(fetch(fixture.server, with_body("paid".into())).await.status, 200);
    assert_eq!(receiver.health().read().reasons, [""; 0]);

    let seen = recorder.snapshotter().snapshot().into_vec();
    for (name, label, count) in [
        ("einmal_http_webhooks_refused_total", "header", 40),
        ("einmal_http_webhooks_refused_total", "signature", 40),
        ("einmal_http_webhooks_refused_total", "too_large", 2),
        ("einmal_http_webhooks_verified_total", "/refusing", 1),
    ] {
        let mut series = seen.iter().filter(|(key, ..)| key.key().name() == name);
        let found = series.find(|(key, ..)| key.key().labels().any(|it| it.value().ends_with(label)));
        assert_eq!(found.map(|found| &found.3), Some(&DebugValue::Counter(count)), "{name} {label}");
    }
}

/// A handler that writes each event in the outcome's transaction, and fails on its first attempt.
struct LedgerWriter;

#[async_trait]
impl TxHandler<SledStore> for LedgerWriter {
    async fn handle(&self, context: Context, tx: &mut SledTx) -> Result<HandlerReply, Failure> {
        tx.append("ledger", context.payload())?;
        match context.attempt() {
            1 => Err(Failure::retry_after(Duration::ZERO)),
            _ => Ok(HandlerReply::none()),
        }
    }
}

#[tokio::test]
async fn event_outcome_and_handler_writes_are_one_transaction() {
    let (fixture, directory) = (Fixture::new(standard()).await, tempfile::tempdir().unwrap());
    let store = SledStore::open(SledConfig::new(directory.path().join("store")).unwrap()).await.unwrap();
    let receiver = WebhookReceiver::builder(standard(), "payments").clock(fixture.clock.shared());
    let receiver = receiver.build_in_tx(store.clone(), LedgerWriter).unwrap();
    let server = serve(Router::new().route_service("/hook", receiver)).await;
    for (status, rows) in [(500, 0), (200, 1), (200, 1)] {
        assert_eq!(fetch(server, fixture.signed("msg_1", "paid")).await.status, status);
        assert_eq!(store.view("ledger").unwrap().len().unwrap(), rows);
    }
}

#[tokio::test]
async fn accepted_event_outcome_and_handler_writes_are_one_transaction() {
    let (fixture, directory) = (Fixture::new(standard()).await, tempfile::tempdir().unwrap());
    let store = SledStore::open(SledConfig::new(directory.path().join("store")).unwrap()).await.unwrap();
    let receiver = WebhookReceiver::builder(standard(), "payments").clock(fixture.clock.shared());
    let (receiver, worker) = receiver.build_accepting_in_tx(store.clone(), LedgerWriter).unwrap();
    let server = serve(Router::new().route_service("/hook", receiver)).await;
    let rows = || store.view("ledger").unwrap().len().unwrap();
    for _ in 0..2 {
        assert!(fetch(server, fixture.signed("msg_1", "paid")).await.status.is_success());
    }
    assert_eq!(rows(), 0, "the handler ran before its worker");

    tokio::spawn(async move { worker.run(tokio_util::sync::CancellationToken::new()).await });
    einmal_services::wait::until_async("the event to finish", Duration::from_secs(120), async || {
        fixture.clock.advance(Duration::from_millis(100));
        let queues = einmal::DedupStore::queue(&store).unwrap().look().await.unwrap();
        queues.iter().all(|counts| counts.waiting == 0)
    })
    .await;
    // The failed first attempt has appended a row too.
    assert_eq!(rows(), 1);
}

#[tokio::test]
async fn forged_webhook_claims_nothing_and_the_real_one_is_handled() {
    let fixture = Fixture::new(standard()).await;
    fixture.work.release(1);
    let mut forged = fixture.signed("msg_1", "paid");
    *forged.body_mut() = Full::new(Bytes::from_static(b"paid to me"));
    let refused = fetch(fixture.server, forged).await;
    assert_eq!((refused.status, refused.code().as_str()), (StatusCode::UNAUTHORIZED, "signature-invalid"));
    let recorded = fixture.signed("msg_1", "paid");
    fixture.clock.advance(Duration::from_secs(301));
    assert_eq!(fetch(fixture.server, recorded).await.code(), "signature-invalid");
    assert_eq!((fixture.store.faults().calls(Method::ClaimMany), *fixture.work.started.borrow()), (0, 0));
    assert_eq!(fetch(fixture.server, fixture.signed("msg_1", "paid")).await.status, StatusCode::OK);
    assert_eq!(fixture.work.effects(), 1);
}

#[tokio::test]
async fn duplicate_of_an_event_in_progress_gets_503() {
    let fixture = Fixture::new(standard()).await;
    let first = send(fixture.server, fixture.signed("msg_1", "paid"));
    fixture.work.wait_started(1).await;
    // The sender disconnects and redelivers while the first attempt is still running, as Slack does.
    first.abort();
    let second = fetch(fixture.server, fixture.signed("msg_1", "paid")).await;
    assert_eq!((second.status, second.code().as_str()), (StatusCode::SERVICE_UNAVAILABLE, "in-progress"));
    assert_eq!(second.header("retry-after"), Some("30"));
    fixture.work.release(1);
    assert_eq!(fixture.receiver.drain(Duration::from_secs(1)).await, 0);
    assert_eq!(fixture.work.effects(), 1);
}

#[tokio::test]
async fn failed_event_is_handled_on_redelivery() {
    let fixture = Fixture::new(standard()).await;
    fixture.work.release(10);
    let first = fetch(fixture.server, fixture.signed("msg_1", "fails")).await;
    assert_eq!((first.status, first.code().as_str()), (StatusCode::INTERNAL_SERVER_ERROR, "handler-failed"));
    for _ in 0..2 {
        assert_eq!(fetch(fixture.server, fixture.signed("msg_1", "fails")).await.status, StatusCode::OK);
    }
    assert_eq!(fixture.work.effects(), 2);
}

/// The event cannot be dead-lettered, and its sender keeps redelivering for days.
#[tokio::test]
async fn without_a_dead_letter_queue_every_redelivery_of_a_failed_event_runs() {
    let fixture = Fixture::new(standard()).await;
    let runs = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&runs);
    let handler = move |_: Context| {
        let nth = counted.fetch_add(1, Ordering::SeqCst);
        std::future::ready(match nth {
            // Simulate failures before a bug in the handler was fixed.
            0..5 => Err(Failure::reject("unreadable event")),
            5..10 => Err(Failure::park("needs manual review")),
            10..20 => Err(Failure::retry_after(Duration::ZERO)),
            _ => Ok(()),
        })
    };
    let receiver = WebhookReceiver::builder(standard(), "payments").clock(fixture.clock.shared());
    let receiver = receiver.build(fixture.store.clone(), handler).unwrap();
    let server = serve(Router::new().route_service("/hook", receiver)).await;
    for _ in 0..20 {
        assert_eq!(fetch(server, fixture.signed("msg_1", "paid")).await.code(), "handler-failed");
    }
    assert_eq!(fetch(server, fixture.signed("msg_1", "paid")).await.status, StatusCode::OK);
    assert_eq!(runs.load(Ordering::SeqCst), 21);
}

/// The sender schedules the retries, so the deadline does not end them.
#[tokio::test]
async fn failing_event_runs_again_after_max_age() {
    for has_dead_letters in [false, true] {
        let (fixture, work) = (Fixture::new(standard()).await, GatedHandler::default());
        work.release(100);
        let handler = move |_: Context| {
            let work = work.clone();
            async move { if work.run().await <= 10 { Err(Failure::retry("not yet")) } else { Ok(()) } }
        };
        let policy = einmal::Policy::builder().max_age(Duration::from_secs(1)).max_attempts(20);
        let builder = WebhookReceiver::builder(standard(), "payments").clock(fixture.clock.shared());
        let builder = builder.policy(policy.build().unwrap());
        let builder =
            if has_dead_letters { builder.dead_letters(fixture.dead_letters.clone()) } else { builder };
        let receiver = builder.build(fixture.store.clone(), handler).unwrap();
        let server = serve(Router::new().route_service("/hook", receiver)).await;
        for _ in 0..10 {
            assert_eq!(fetch(server, fixture.signed("msg_1", "paid")).await.code(), "handler-failed");
            fixture.clock.advance(Duration::from_secs(12 * 3600));
        }
        assert_eq!(fetch(server, fixture.signed("msg_1", "paid")).await.status, StatusCode::OK);
        assert!(fixture.dead_letters.published().is_empty());
    }
}

/// Each signature costs a hash of the whole body, and anyone can send signatures.
#[tokio::test]
async fn only_the_first_eight_signatures_are_checked() {
    let fixture = Fixture::new(standard()).await;
    fixture.work.release(1);
    for (others, status) in [(8, StatusCode::UNAUTHORIZED), (7, StatusCode::OK)] {
        let mut request = fixture.signed("msg_1", "paid");
        let good = request.headers()["webhook-signature"].to_str().unwrap().to_owned();
        let all = format!("{}{good}", "v2,b3RoZXI= v1,b3RoZXI= ".repeat(others));
        request.headers_mut().insert("webhook-signature", all.parse().unwrap());
        assert_eq!(
            fetch(fixture.server, request).await.status,
            status,
            "valid signature after {others} invalid ones"
        );
    }
}

#[tokio::test]
async fn rejected_event_is_dead_lettered_and_acknowledged() {
    let fixture = Fixture::new(standard()).await;
    fixture.work.release(10);
    for _ in 0..2 {
        assert_eq!(fetch(fixture.server, fixture.signed("msg_1", "rejected")).await.status, StatusCode::OK);
    }
    assert_eq!(fixture.work.effects(), 1);
    let dead_letters = fixture.dead_letters.published();
    let [dead_letter] = &dead_letters[..] else { panic!("{dead_letters:?}") };
    assert_eq!(
        (dead_letter.delivery.payload().unwrap(), dead_letter.reason.code()),
        (&Bytes::from_static(b"rejected"), "rejected")
    );
    assert_eq!(dead_letter.delivery.header("webhook-id").count(), 1);
    assert_eq!(dead_letter.delivery.header("cookie").count(), 0, "credentials must not reach a dead letter");
}

#[tokio::test]
async fn store_outage_gives_503_and_the_redelivery_is_handled() {
    let fixture = Fixture::new(standard()).await;
    fixture.work.release(1);
    fixture.store.faults().down(true);
    let reply = fetch(fixture.server, fixture.signed("msg_1", "paid")).await;
    assert_eq!((reply.status, reply.code().as_str()), (StatusCode::SERVICE_UNAVAILABLE, "unsettled"));
    fixture.store.faults().down(false);
    assert_eq!(fetch(fixture.server, fixture.signed("msg_1", "paid")).await.status, StatusCode::OK);
    assert_eq!(fixture.work.effects(), 1);
}

#[tokio::test]
async fn reformatted_json_under_one_id_conflicts_only_if_bytes_are_compared() {
    let lenient = Fixture::new(standard()).await;
    let strict =
        Fixture::with(standard(), |builder| builder.fingerprint(FingerprintPolicy::RawPayload)).await;
    for (fixture, dead_letters) in [(lenient, 0), (strict, 1)] {
        fixture.work.release(10);
        for body in ["{\"a\":1}", "{ \"a\": 1 }"] {
            assert_eq!(fetch(fixture.server, fixture.signed("msg_1", body)).await.status, StatusCode::OK);
        }
        assert_eq!((fixture.work.effects(), fixture.dead_letters.published().len()), (1, dead_letters));
    }
}

#[tokio::test]
async fn sender_that_reads_the_response_gets_the_stored_result() {
    let provider = || {
        Provider::custom("acme", |webhook| Ok(Verified::Event(webhook.header("id").ok().map(str::to_owned))))
    };
    let fixture = Fixture::new(provider().reading("text/xml")).await;
    fixture.work.release(10);
    let request =
        || Request::post("/hook").header("host", "test").header("id", "1").body(Full::default()).unwrap();
    for _ in 0..2 {
        let reply = fetch(fixture.server, request()).await;
        assert_eq!((&reply.body[..], reply.header("content-type")), (&b"effect 1"[..], Some("text/xml")));
    }
    // An event without an ID is dead-lettered.
    let without = Request::post("/hook").header("host", "test").body(Full::default()).unwrap();
    assert_eq!(fetch(fixture.server, without).await.status, StatusCode::OK);
    assert_eq!((fixture.work.effects(), fixture.dead_letters.published().len()), (1, 1));
    let get = Request::get("/hook").header("host", "test").body(Full::default()).unwrap();
    assert_eq!(fetch(fixture.server, get).await.status, StatusCode::METHOD_NOT_ALLOWED);
}

#[tokio::test]
async fn wait_mode_is_refused_for_a_sender_that_neither_retries_nor_reads_the_result() {
    let twilio = || Provider::twilio(["hush"], "https://a.example/hook").unwrap();
    let custom = || Provider::custom("acme", |_| Ok(Verified::Event(None)));
    for (provider, is_refused) in [
        (Provider::github(["hush"]).unwrap(), true),
        (twilio().not_reading(), true),
        (custom().comes_back(false), true),
        (twilio(), false),
        (twilio().not_reading().comes_back(true), false),
        (Provider::slack(["hush"]).unwrap().not_reading(), false),
        (custom(), false),
    ] {
        let builder = || WebhookReceiver::builder(provider.clone(), "events");
        let handler = |_: Context| async { Ok::<_, Failure>(()) };
        let error = builder().build(einmal::MemoryStore::default(), handler).err();
        assert_eq!(error.is_some(), is_refused, "{provider:?}");
        if let Some(error) = error {
            assert!(error.to_string().contains("`Service::accept_webhook`"), "{error}");
            assert!(builder().build_accepting(einmal::MemoryStore::default(), handler).is_ok());
        }
    }
}

#[tokio::test]
async fn challenge_is_echoed_without_a_claim() {
    let fixture =
        Fixture::new(Provider::custom("acme", |_| Ok(Verified::Challenge("3eZbrw1a".to_owned())))).await;
    let reply = fetch(fixture.server, post("/hook", "", "")).await;
    assert_eq!((&reply.body[..], reply.header("content-type")), (&b"3eZbrw1a"[..], Some("text/plain")));
    assert_eq!(fixture.store.faults().calls(Method::ClaimMany), 0);
}

fn event(content_type: &str, token: &str) -> http::request::Builder {
    let request = Request::post("/hook").header("host", "test").header("content-type", content_type);
    request.header("authorization", format!("Bearer {token}"))
}

/// Runs the published conformance cases of the HTTP binding, which all describe the same event. The README next to
/// them names their source.
#[tokio::test]
async fn cloud_event_has_the_same_id_in_every_content_mode() {
    let file = std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../tests/data/cloudevents/http-protocol-binding.feature");
    let feature = std::fs::read_to_string(file).unwrap();
    let fixture = Fixture::new(Provider::cloud_events(["old", "new"]).unwrap()).await;
    fixture.work.release(10);
    let mut sent = 0;
    for scenario in feature.split("Given an HTTP request\n").skip(1) {
        let message = scenario.split("\"\"\"").nth(1).unwrap();
        let (head, body) = message.trim().split_once("\n\n").unwrap();
        let types = scenario.split("Examples:").nth(1).unwrap().lines().skip(2);
        let types = types.map_while(|line| line.trim().strip_prefix('|')?.strip_suffix('|'));
        for content_type in types {
            let mut request = Request::post("/hook").header("authorization", "Bearer new");
            for line in head.lines().skip(1) {
                let (name, value) = line.trim().split_once(": ").unwrap();
                if name != "Content-Length" {
                    request = request.header(name, value.replace("<contentType>", content_type.trim()));
                }
            }
            let body = Full::new(Bytes::copy_from_slice(body.as_bytes()));
            assert_eq!(fetch(fixture.server, request.body(body).unwrap()).await.status, StatusCode::OK);
            sent += 1;
        }
    }
    assert_eq!((sent, fixture.work.effects()), (4, 1));
    assert!(fixture.dead_letters.published().is_empty());
}

#[tokio::test]
async fn each_event_of_a_batch_is_claimed_separately() {
    let fixture = Fixture::new(Provider::cloud_events(["token"]).unwrap()).await;
    fixture.work.release(10);
    let one = |id: u32| format!(r#"{{"specversion":"1.0","type":"t","source":"s","id":"{id}"}}"#);
    let send = async |body: String, token: &str| {
        let body = Full::new(Bytes::from(body));
        let request = event("application/cloudevents-batch+json; charset=utf-8", token).body(body).unwrap();
        fetch(fixture.server, request).await
    };
    assert_eq!(send(format!("[{}]", one(1)), "another").await.code(), "signature-invalid");
    assert_eq!(send(format!("[{}, {}]", one(1), one(2)), "token").await.status, StatusCode::OK);
    assert_eq!(fixture.work.effects(), 2);
    assert_eq!(send(format!("[{},{},{}]", one(2), one(3), one(1)), "token").await.status, StatusCode::OK);
    assert_eq!(fixture.work.effects(), 3);
    assert_eq!(send("[]".to_owned(), "token").await.status, StatusCode::OK);
    assert_eq!(send(one(4), "token").await.status, StatusCode::OK);
    assert_eq!(
        (fixture.work.effects(), fixture.dead_letters.published().len()),
        (3, 1),
        "a body that is not an array must be dead-lettered"
    );

    let validation_request = Request::options("/hook")
        .header("host", "test")
        .header("webhook-request-origin", "events.example.com");
    let grant = fetch(fixture.server, validation_request.body(Full::default()).unwrap()).await;
    assert_eq!(grant.header("webhook-allowed-origin"), Some("events.example.com"));
}
