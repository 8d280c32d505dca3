//! What the sender of a webhook sees when an existing application adds Einmal: responses, IDs, routes and compression.

use std::io::Write as _;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::format::JsonArray;
use einmal::{Context, Failure, MemoryConfig, MemoryStore, Mode};
use einmal_app::api::{Accept, Api, Out};
use einmal_app::axum::body::Body;
use einmal_app::axum::http::{Request, StatusCode};
use einmal_app::axum::routing::{get, post, post_service};
use einmal_app::axum::{self, Router};
use einmal_app::webhook::{
    Answer, Provider, Refused, Verified, Webhook, WebhookReceiver, WebhookReceiverBuilder,
};
use einmal_app::{Json, Plain, ResultExt, Service, handler};
use einmal_test_support::http::Reply;
use einmal_test_support::logs::Logs;
use einmal_testkit::{ManualClock, MemoryDeadLetters};
use serde_json::Value;
use tower_http::decompression::RequestDecompressionLayer;
use tower_service::Service as _;

use crate::common::{refusal, until};

async fn request(app: &Router, line: &str, headers: &[(&str, &str)], body: impl Into<Body>) -> Reply {
    let (method, path) = line.split_once(' ').unwrap();
    let request = Request::builder().method(method).uri(path);
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    Reply::collect(app.clone().call(request.body(body.into()).unwrap()).await.unwrap()).await
}

async fn deliver(app: &Router, path: &str, body: &'static str) -> (u16, String) {
    let reply = request(app, &format!("POST {path}"), &[], body).await;
    (reply.status.as_u16(), String::from_utf8_lossy(&reply.body).into_owned())
}

/// With only one subscriber, `tracing` would disable an event that another test reaches first.
fn capture(logs: &Logs) -> (tracing::Dispatch, tracing::dispatcher::DefaultGuard) {
    let subscriber = || logs.subscriber(tracing::Level::WARN);
    (subscriber(), tracing::dispatcher::set_default(&subscriber()))
}

fn provider() -> Provider {
    Provider::custom("test", |webhook| Ok(Verified::Event(webhook.id_at("/id"))))
}

fn bad_request(receiver: WebhookReceiverBuilder) -> WebhookReceiverBuilder {
    receiver.on_reject(|reason| Answer::text(reason.to_owned()).status(StatusCode::BAD_REQUEST))
}

/// The IDs for which a handler ran.
#[derive(Clone, Default)]
struct Runs(Arc<Mutex<Vec<String>>>);

impl Runs {
    /// Returns a handler that ends as the event's field `do` says.
    fn handler(&self) -> Plain<impl einmal::Handler + use<>> {
        let runs = self.clone();
        Plain(move |context: Context| {
            runs.0.lock().unwrap().push(context.key().id().as_str().to_owned());
            std::future::ready(context.json::<Value>().and_then(|event| match event["do"].as_str() {
                Some("reject") => Err(Failure::reject("unknown customer")),
                Some("fail") => Err(Failure::retry("the database is unavailable")),
                Some("park") => Err(Failure::park("needs a review")),
                Some("reply") => einmal::Reply::json(&std::collections::BTreeMap::from([((), ())])).map(drop),
                _ => Ok(()),
            }))
        })
    }

    fn ids(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }
}

#[tokio::test]
async fn rejected_event_and_its_duplicates_get_the_chosen_response() {
    let (runs, dead_letters) = (Runs::default(), MemoryDeadLetters::default());
    let receiver = |name| WebhookReceiver::builder(provider(), name);
    let service = Service::builder(MemoryStore::default())
        .webhook("/default", receiver("default"), runs.handler())
        .webhook("/chosen", bad_request(receiver("chosen")), runs.handler())
        .webhook("/observed", bad_request(receiver("observed").mode(Mode::Observe)), runs.handler())
        .webhook("/panics", receiver("panics").on_reject(|_| panic!("deliberate")), runs.handler())
        .webhook("/queue", bad_request(receiver("queue").dead_letters(dead_letters.clone())), runs.handler());
    let (einmal, _running) = service.start().await.unwrap();
    let (app, invalid) = (einmal.routes(), r#"{"id":1,"do":"reject"}"#);
    for _ in 0..3 {
        for path in ["/default", "/panics"] {
            assert_eq!(deliver(&app, path, invalid).await.0, 500, "{path}");
        }
        for path in ["/chosen", "/observed", "/queue"] {
            assert_eq!(deliver(&app, path, invalid).await, (400, "unknown customer".into()), "{path}");
        }
    }
    assert_eq!((runs.ids().len(), dead_letters.published().len()), (4 * 3 + 1, 1));
    // Only a rejection is the sender's fault, and the sender can correct it.
    assert_eq!(deliver(&app, "/chosen", r#"{"id":3,"do":"reply"}"#).await, (500, String::new()));
    for (body, status) in
        [(r#"{"id":1,"do":"fail"}"#, 500), (r#"{"id":1,"do":"park"}"#, 500), (r#"{"id":1}"#, 200)]
    {
        assert_eq!(deliver(&app, "/chosen", body).await.0, status, "{body}");
    }
    assert_eq!(deliver(&app, "/queue", r#"{"id":2,"do":"park"}"#).await.0, 200);
}

#[tokio::test]
async fn rejected_event_of_a_batch_hides_neither_later_events_nor_their_failures() {
    let split = Provider::custom("test", |webhook| webhook.events("", |event| event.id_at("/id")));
    let by_format = WebhookReceiver::builder(provider().id_from_fields(["/id"]), "batch").format(JsonArray);
    for receiver in [WebhookReceiver::builder(split, "batch"), by_format] {
        let runs = Runs::default();
        let service =
            Service::builder(MemoryStore::default()).webhook("/", bad_request(receiver), runs.handler());
        let (einmal, _running) = service.start().await.unwrap();
        let app = einmal.routes();
        assert_eq!(deliver(&app, "/", r#"[{"id":1,"do":"reject"},{"id":2}]"#).await.0, 400);
        assert_eq!(deliver(&app, "/", r#"[{"id":3,"do":"reject"},{"id":4,"do":"fail"}]"#).await.0, 500);
        assert_eq!(runs.ids(), ["1", "2", "3", "4"]);
    }
}

#[tokio::test]
async fn stripe_event_is_a_duplicate_for_as_long_as_it_can_be_resent() {
    const DAY: Duration = Duration::from_hours(24);
    const SIGNATURE: &str =
        "t=1492774577,v1=88a022085c6bdb887b02cb26ff76dd681234d9675c0f22844059f55552a8883a";
    let (clock, runs) = (ManualClock::new(), Runs::default());
    // The tolerance lets all deliveries use one signature.
    let stripe = Provider::stripe(["whsec_test_secret"]).unwrap().tolerance(36_500 * DAY);
    let service = Service::builder(MemoryStore::new(MemoryConfig::default(), clock.shared()))
        .clock(clock.shared())
        .webhook("/", WebhookReceiver::builder(stripe, "payments"), runs.handler());
    let (einmal, _running) = service.start().await.unwrap();
    let (app, event) = (einmal.routes(), r#"{"id":"evt_test_webhook","object":"event"}"#);
    let mut today = 0;
    for (day, expected) in [(0, 1), (14, 1), (30, 1), (32, 2)] {
        clock.advance((day - today) * DAY);
        today = day;
        assert_eq!(request(&app, "POST /", &[("stripe-signature", SIGNATURE)], event).await.status, 200);
        assert_eq!(runs.ids().len(), expected, "day {day}");
    }
}

#[tokio::test]
async fn webhook_settings_that_cannot_work_are_refused() {
    let receiver = |provider| WebhookReceiver::builder(provider, "test");
    for (receiver, problem) in [
        (bad_request(receiver(provider())), "requires wait mode"),
        (receiver(provider().id_from_fields(["order.id"])), "must be JSON pointers"),
        (receiver(provider().id_from_fields([""; 0])), "must be JSON pointers"),
        (receiver(provider().id_from_fields(["/id"]).or_body_as_id()), "cannot be combined"),
    ] {
        let service =
            Service::builder(MemoryStore::default()).accept_webhook("/", receiver, Runs::default().handler());
        let error = refusal(service.serve("127.0.0.1:0", Router::new())).await;
        assert!(error.contains(problem), "{error}");
    }
    let service = Service::builder(MemoryStore::default());
    let service = service.webhook("/hooks/:shop", receiver(provider()), Runs::default().handler());
    let error = refusal(service.serve("127.0.0.1:0", Router::new())).await;
    assert!(error.contains("as `{name}`"), "{error}");
}

#[tokio::test]
async fn sender_learns_that_its_id_is_too_long_even_as_a_tenant() {
    let by_header =
        || Provider::custom("test", |webhook| Ok(Verified::Event(Some(webhook.header("id")?.into()))));
    let lookup = move |_| std::future::ready(Ok(Some(by_header().or_at_least_once())));
    let tenants = WebhookReceiver::per_tenant("shops", |_| Some("ada".into()), lookup);
    let runs = Runs::default();
    let service = Service::builder(MemoryStore::default())
        .webhook("/one", WebhookReceiver::builder(by_header(), "one"), runs.handler())
        .webhook("/tenant", tenants, runs.handler());
    let (einmal, _running) = service.start().await.unwrap();
    for line in ["POST /one", "POST /tenant"] {
        let reply = request(&einmal.routes(), line, &[("id", &"x".repeat(300))], "{}").await;
        let body = String::from_utf8_lossy(&reply.body);
        assert!(reply.status == 400 && body.contains("the event's ID is invalid"), "{line}: {body}");
    }
    assert!(runs.ids().is_empty());
}

/// `Reply::collect` applies the same check to the error responses in all other tests.
#[tokio::test]
async fn advice_for_the_developer_goes_to_the_log_and_never_to_the_sender() {
    let logs = Logs::default();
    let _logging = capture(&logs);
    let receiver = |provider, name| bad_request(WebhookReceiver::builder(provider, name));
    let by_header =
        || Provider::custom("test", |webhook| Ok(Verified::Event(Some(webhook.header("id")?.into()))));
    let typed = || handler(async |_: Json<u8>| {});
    let permanent = handler(async || "x".parse::<u8>().permanent().map(drop));
    let routed = einmal_app::Router::by_json_field("/type")
        .route("known", typed())
        .unknown(einmal_app::Unknown::DeadLetter);
    // The service has no outbox, so this extractor fails with advice.
    let api = |path| Api::new(Router::new().route(path, post(async |_: Out| {}))).unscoped();
    let service = Service::builder(MemoryStore::default())
        .webhook("/id", receiver(provider(), "id"), typed())
        .webhook("/fields", receiver(provider().id_from_fields(["/a", "/b"]), "fields"), typed())
        .webhook("/cloud", receiver(Provider::cloud_events_from_anyone(), "cloud"), typed())
        .webhook("/format", receiver(provider(), "format").format(JsonArray), typed())
        .webhook("/typed", receiver(by_header(), "typed"), typed())
        .webhook("/permanent", receiver(by_header(), "permanent"), permanent)
        .webhook("/routed", receiver(by_header(), "routed"), routed)
        .api(api("/api"))
        .api(api("/long").long_running(Accept::new("long", "/operations")));
    let (einmal, _running) = service.start().await.unwrap();
    let app = einmal.routes();
    let bodies =
        ["{}", "", "text", "[{}]", r#"{"a":1}"#, r#"{"id":""}"#, r#"{"specversion":"1.0"}"#, "\0\0\0\0\x01"];
    for (index, body) in bodies.into_iter().enumerate() {
        let id = index.to_string();
        let headers = [("id", &*id), ("idempotency-key", &*id)];
        for path in ["/id", "/fields", "/cloud", "/format", "/typed", "/permanent", "/routed"] {
            let reply = request(&app, &format!("POST {path}"), &headers, body).await;
            assert_eq!(reply.status, 400, "{path} {body:?} {reply:?}");
            reply.assert_names_no_rust_item();
        }
        for line in ["POST /api", "POST /long", "GET /operations/unknown", "PUT /id"] {
            for headers in [&headers[..], &[]] {
                request(&app, line, headers, body).await.assert_names_no_rust_item();
            }
        }
    }
    for advice in ["`.or_body_as_id()`", "`.format(JsonArray)`", "`id_from_fields`", "`Service::api`"] {
        assert!(logs.count(&[advice]) > 0, "{advice} is not in {}", logs.text());
    }
}

#[tokio::test]
async fn id_from_fields_is_that_of_a_consumer_in_both_modes_and_for_tenants() {
    let fields = || provider().id_from_fields(["/order", "/event"]);
    for (accepts, tenant) in [(false, ""), (true, ""), (false, "ada/"), (true, "ada/")] {
        let receiver = match tenant {
            "" => WebhookReceiver::builder(fields(), "orders"),
            _ => WebhookReceiver::per_tenant(
                "orders",
                |_| Some("ada".into()),
                move |_| async move { Ok(Some(fields())) },
            ),
        };
        let (runs, dead_letters) = (Runs::default(), MemoryDeadLetters::default());
        let (receiver, service) =
            (receiver.dead_letters(dead_letters.clone()), Service::builder(MemoryStore::default()));
        let service = match accepts {
            true => service.accept_webhook("/", receiver, runs.handler()),
            false => service.webhook("/", receiver, runs.handler()),
        };
        let (einmal, running) = service.start().await.unwrap();
        for body in [
            r#"{"id":1,"order":42,"event":"shipped"}"#,
            r#"{"id":2,"order":"42","event":"shipped"}"#,
            r#"{"id":3,"order":42}"#,
            r#"{"id":1,"order":42,"event":"a/b"}"#,
        ] {
            assert_eq!(deliver(&einmal.routes(), "/", body).await.0, 200);
        }
        running.run_until(until("both events", || runs.ids().len() >= 2)).await.unwrap();
        let mut ids = runs.ids();
        ids.sort();
        let expected = match tenant {
            "" => ["42/a%2Fb", "42/shipped"],
            _ => ["ada/42%2Fa%252Fb", "ada/42%2Fshipped"],
        };
        assert_eq!(ids, expected);
        // The second event has the ID of the first, with other content.
        let reasons: Vec<_> =
            dead_letters.published().iter().map(|dead_letter| dead_letter.reason.code()).collect();
        assert_eq!(reasons, ["conflict", "bad_id"]);
    }
}

#[tokio::test]
async fn webhook_shares_its_path_with_a_get_route() {
    let runs = Runs::default();
    let receiver = WebhookReceiver::builder(provider(), "orders");
    let service =
        Service::builder(MemoryStore::default()).webhook("/orders/{shop}", receiver, runs.handler());
    let (einmal, _running) = service.start().await.unwrap();
    let own = || Router::new().route("/orders/{shop}", get(async |shop: axum::extract::Path<String>| shop.0));
    for app in [own().route("/orders/{shop}", post_service(einmal.routes())), own().merge(einmal.routes())] {
        assert_eq!(request(&app, "GET /orders/ada", &[], "").await.body, "ada");
        assert_eq!(deliver(&app, "/orders/ada", r#"{"id":1}"#).await.0, 200);
        assert_eq!(request(&app, "PUT /orders/ada", &[], "").await.status, 405);
    }
    assert_eq!(runs.ids(), ["1"]);
}

#[tokio::test]
#[should_panic(expected = "Overlapping method route")]
async fn leftover_post_route_cannot_hide_a_webhook() {
    let receiver = WebhookReceiver::builder(provider(), "orders");
    let service =
        Service::builder(MemoryStore::default()).webhook("/in", receiver, Runs::default().handler());
    let (einmal, _running) = service.start().await.unwrap();
    drop(Router::new().route("/in", post(async || ())).merge(einmal.routes()));
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

#[tokio::test]
async fn webhook_that_was_signed_before_compression_needs_a_layer_and_stays_bounded() {
    let (logs, runs, event) = (Logs::default(), Runs::default(), br#"{"id":1}"#);
    let _logging = capture(&logs);
    let signature = Webhook::sign(b"secret", &[event]);
    let signed = Provider::custom("test", move |webhook| {
        match Webhook::is_signed(b"secret", &[webhook.body], &signature) {
            true => Ok(Verified::Event(webhook.id_at("/id"))),
            false => Err(Refused::Signature),
        }
    });
    let receiver = WebhookReceiver::builder(signed, "orders").max_body(4096);
    let service = Service::builder(MemoryStore::default()).webhook("/", receiver, runs.handler());
    let (einmal, _running) = service.start().await.unwrap();
    let send = async |app: &Router, body: Vec<u8>| {
        request(app, "POST /", &[("content-encoding", "gzip")], body).await.status
    };
    let hints = || logs.count(&["`Content-Encoding`", "RequestDecompressionLayer"]);

    assert_eq!((deliver(&einmal.routes(), "/", "forged").await.0, hints()), (401, 0));
    for _ in 0..2 {
        assert_eq!((send(&einmal.routes(), gzip(event)).await.as_u16(), hints()), (401, 1));
    }

    let app = Router::new().route("/", post_service(einmal.routes().layer(RequestDecompressionLayer::new())));
    assert_eq!(send(&app, gzip(event)).await, 200);
    assert_eq!(deliver(&app, "/", r#"{"id":1}"#).await.0, 200);
    assert_eq!(send(&app, event.to_vec()).await, 400);
    // Without its checksum, this would give 400 if it were decompressed to its end.
    let mut large = gzip(&vec![b' '; 200_000]);
    large.truncate(large.len() - 8);
    assert!(large.len() < 4096);
    assert_eq!(send(&app, large).await, 413);
    assert_eq!(runs.ids(), ["1"]);
}

#[tokio::test]
async fn router_skips_an_accepted_event_without_an_id_but_no_webhook_that_is_not_decoded() {
    let provider = Provider::custom("shop", |webhook| Ok(Verified::Event(webhook.id_at("/id"))));
    let dead_letters = MemoryDeadLetters::default();
    let receiver = WebhookReceiver::builder(provider, "orders").format(JsonArray::at("/events"));
    let router = einmal_app::Router::by_json_field("type").route("paid", handler(|| async {}));
    let service = Service::builder(MemoryStore::default()).accept_webhook(
        "/orders",
        receiver.dead_letters(dead_letters.clone()),
        router.unknown(einmal_app::Unknown::Skip),
    );
    let (service, running) = service.start().await.unwrap();
    for (body, expected) in
        [(r#"{"events": [{"type": "viewed"}]}"#, 0), (r#"{"type": "batch", "events": 7}"#, 1)]
    {
        assert_eq!(request(&service.routes(), "POST /orders", &[], body).await.status, StatusCode::OK);
        assert_eq!(dead_letters.published().len(), expected, "{body}");
    }
    running.run_until(async {}).await.unwrap();
}
