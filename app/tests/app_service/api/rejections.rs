//! Requests that an extractor refuses before the handler runs.

use einmal_app::api::{Api, ResponsePolicy};
use einmal_app::axum::extract::{DefaultBodyLimit, Path};
use einmal_app::axum::http::StatusCode;
use einmal_app::axum::routing::{MethodRouter, get, post};
use einmal_app::axum::{self, Extension, Router};
use einmal_app::{Json, MemoryStore, Service};

use super::call;
use crate::common::{Running, listener};

const JSON: &str = "application/json";

/// Runs one release of a service, and returns its response to a request that always has the same key.
async fn respond(store: &MemoryStore, route: MethodRouter, content_type: &str, body: &str) -> (u16, String) {
    let (server, address) = listener();
    let api = Api::new(Router::new().route("/{name}", route)).unscoped();
    let api = api.configure(|layer| layer.responses(ResponsePolicy::Everything));
    let running = Running::start(Service::builder(store.clone()).api(api).serve(server, Router::new()));
    let response = call(address, "/ada", "k1", content_type, body).await;
    running.stop().await.unwrap();
    response
}

/// Rejections are recognized by their text, so this also fails if a new version of axum rewords one of these.
#[tokio::test]
async fn retry_after_a_rejection_reaches_the_fixed_handler() {
    let cases: [(MethodRouter, &str, &str, u16); 9] = [
        (post(async |_: Json<u8>| ()), JSON, "300", 422),
        (post(async |_: axum::Json<u8>| ()), JSON, "300", 422),
        (post(async |_: axum::Json<u8>| ()), JSON, "?", 400),
        (post(async |_: axum::Json<u8>| ()), "text/plain", "1", 415),
        (post(async |_: Path<u8>| ()), JSON, "1", 400),
        (post(async |_: Path<(u8, u8)>| ()), JSON, "1", 500),
        (post(async |_: Extension<u8>| ()), JSON, "1", 500),
        (post(async |_: String| ()).layer(DefaultBodyLimit::max(1)), JSON, "300", 413),
        (get(async || ()), JSON, "1", 405),
    ];
    for (bad_release, content_type, body, status) in cases {
        let store = MemoryStore::default();
        let (refused, text) = respond(&store, bad_release, content_type, body).await;
        assert_eq!(refused, status, "{text}");
        assert_eq!(respond(&store, post(async || ()), content_type, body).await.0, 200, "{text}");
    }
}

#[tokio::test]
async fn own_4xx_of_a_handler_is_still_replayed() {
    let store = MemoryStore::default();
    // axum's own rejections with this text have the status 400.
    let refuse = post(async |_: Json<u8>| (StatusCode::UNPROCESSABLE_ENTITY, "Invalid URL: Cannot parse it"));
    assert_eq!(respond(&store, refuse, JSON, "1").await.0, 422);
    let (status, text) = respond(&store, post(async || ()), JSON, "1").await;
    assert!(status == 422 && text.contains("idempotent-replayed"), "{text}");
}
