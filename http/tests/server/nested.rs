//! Tests of routes under axum's `nest`, which strips a prefix from the path that the layer and the receiver see.

use axum::Router;
use axum::extract::{OriginalUri, Path, Request};
use axum::middleware::map_request;
use axum::routing::post as on_post;
use einmal_http::{Accept, Accepting, Fingerprints, IdempotencyLayer, IdempotencyLayerBuilder};
use einmal_test_support::wide_numbers::{ACCOUNT, NEXT_ACCOUNT, RESPELLED, ROUNDED, SMALL};
use einmal_testkit::ManualClock;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use crate::common::{Reply, layer, post, store};

fn under_accounts(routes: Router) -> Router {
    Router::new().nest("/accounts/{id}", routes)
}

/// Hides the whole path, so that `routes` store and compare fingerprints and origins that lack the prefix.
fn without_prefix(routes: Router) -> Router {
    routes.layer(map_request(async |mut request: Request| {
        request.extensions_mut().remove::<OriginalUri>();
        request
    }))
}

fn payments(layer: IdempotencyLayerBuilder) -> Router {
    let pay = on_post(async || "paid");
    Router::new().route("/", pay.clone()).route("/pay", pay).route_layer(layer.build().unwrap())
}

async fn call(app: &Router, path: &str, key: &str, body: &'static str) -> Reply {
    Reply::collect(app.clone().oneshot(post(path, key, body)).await.unwrap()).await
}

async fn result(app: &Router, path: &str, key: &str, body: &'static str) -> &'static str {
    let reply = call(app, path, key, body).await;
    match (reply.status.as_u16(), reply.is_replayed()) {
        (200, false) => "ran",
        (200, true) => "replayed",
        (422, false) => "conflict",
        _ => panic!("{reply:?}"),
    }
}

#[tokio::test]
async fn same_key_and_body_under_another_prefix_gets_422() {
    let clock = ManualClock::new();
    let json = Fingerprints::default().canonical_json();
    for (rule, body, other_body) in
        [(Fingerprints::default(), "1", "2"), (json, SMALL, ACCOUNT), (json, ACCOUNT, NEXT_ACCOUNT)]
    {
        let routes = payments(layer(&clock, &store(&clock)).fingerprint(rule));
        let app = under_accounts(routes.clone()).nest_service("/banks/{id}", under_accounts(routes));
        for (path, other_path) in [
            ("/accounts/1/pay", "/accounts/2/pay"),
            ("/accounts/1", "/accounts/2"),
            ("/banks/1/accounts/1/pay", "/banks/2/accounts/1/pay"),
        ] {
            assert_eq!(result(&app, path, path, body).await, "ran");
            assert_eq!(result(&app, other_path, path, body).await, "conflict", "{other_path} {body}");
            assert_eq!(result(&app, path, path, other_body).await, "conflict", "{path} {other_body}");
            assert_eq!(result(&app, path, path, body).await, "replayed");
        }
    }
}

#[tokio::test]
async fn without_path_ignores_the_prefix_too() {
    let clock = ManualClock::new();
    let rule = Fingerprints::default().without_path();
    let app = under_accounts(payments(layer(&clock, &store(&clock)).fingerprint(rule)));
    assert_eq!(result(&app, "/accounts/1/pay", "k", "1").await, "ran");
    assert_eq!(result(&app, "/accounts/2/pay", "k", "1").await, "replayed");
}

#[tokio::test]
async fn fingerprints_with_and_without_the_prefix_match_retries_and_detect_conflicts() {
    let (clock, path) = (ManualClock::new(), "/accounts/1/pay");
    let rule = Fingerprints::default().canonical_json();
    let routes = payments(layer(&clock, &store(&clock)).fingerprint(rule));
    let (old, new) = (under_accounts(without_prefix(routes.clone())), under_accounts(routes));
    let cases = [
        (&old, SMALL, &new, SMALL, "replayed"),
        (&new, SMALL, &old, SMALL, "replayed"),
        (&old, SMALL, &new, "{}", "conflict"),
        (&new, SMALL, &old, "{}", "conflict"),
        (&old, ACCOUNT, &new, RESPELLED, "replayed"),
        (&new, ACCOUNT, &old, RESPELLED, "replayed"),
        (&old, ACCOUNT, &new, NEXT_ACCOUNT, "conflict"),
        (&old, ACCOUNT, &new, SMALL, "conflict"),
        (&new, ACCOUNT, &old, SMALL, "conflict"),
        // A stored fingerprint can have rounded numbers.
        (&old, ROUNDED, &new, ACCOUNT, "replayed"),
    ];
    for (case, (first, body, second, second_body, expected)) in cases.into_iter().enumerate() {
        let key = case.to_string();
        assert_eq!(result(first, path, &key, body).await, "ran");
        assert_eq!(result(second, path, &key, second_body).await, expected, "{case}");
    }
}

#[tokio::test]
async fn stored_request_reaches_its_handler_wherever_the_routes_are_nested() {
    let export = on_post(async |Path(id): Path<u8>, OriginalUri(uri): OriginalUri| format!("{id} {uri}"));
    let Accepting { routes, worker, .. } = IdempotencyLayer::builder(einmal::MemoryStore::default())
        .unscoped()
        .build_accepting(Accept::new("exports", "/operations"), |layer| {
            under_accounts(Router::new().route("/export", export).route_layer(layer))
        })
        .unwrap();
    tokio::spawn(async move { worker.run(CancellationToken::new()).await });
    let app = routes.clone().nest("/v1", routes);
    for (path, other_path) in
        [("/accounts/1/export?a", "/accounts/2/export?a"), ("/v1/accounts/1/export", "/v1/accounts/2/export")]
    {
        let reply = tokio::time::timeout(std::time::Duration::from_secs(20), call(&app, path, path, ""));
        assert_eq!(reply.await.unwrap().body, format!("1 {path}"));
        assert_eq!(result(&app, other_path, path, "").await, "conflict");
    }
}

#[cfg(feature = "webhook")]
#[tokio::test]
async fn webhooks_under_two_prefixes_are_reported_as_two_origins() {
    use einmal_http::webhook::{Provider, Verified, WebhookReceiver};
    use einmal_test_support::logs::Logs;

    let (clock, logs) = (ManualClock::new(), Logs::default());
    let _logs = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::WARN));
    // Providers and tenant functions rely on the path without the prefix.
    let provider = Provider::custom("test", |webhook| {
        assert_eq!(webhook.uri.path(), "/hook");
        Ok(Verified::Event(Some("1".to_owned())))
    });
    let handler = async |_: einmal::Context| Ok::<_, einmal::Failure>(());
    let receiver = WebhookReceiver::builder(provider, "nested").build(store(&clock), handler).unwrap();
    let routes = Router::new().route_service("/hook", receiver);
    let (old, new) = (under_accounts(without_prefix(routes.clone())), under_accounts(routes));
    for app in [&old, &new] {
        assert_eq!(call(app, "/accounts/1/hook", "k", "").await.status, 200);
    }
    assert_eq!(logs.count(&["different origins"]), 0, "an upgrade is no second origin");
    assert_eq!(call(&new, "/accounts/a-long-secret-token/hook", "k", "").await.status, 200);
    assert_eq!(logs.count(&["different origins", "path /hook under /accounts/1"]), 1, "{}", logs.text());
    assert_eq!(logs.count(&["secret-token"]), 0);
}
