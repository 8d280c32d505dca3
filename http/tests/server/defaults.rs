//! Tests of the setup that the documentation recommends, on stores with default settings.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::routing::post as on_post;
use axum::{Extension, Router};
use einmal::{Backoff, DedupStore, MemoryStore, SledConfig, SledStore};
use einmal_http::client::SameKey;
use einmal_http::{DoNotKeep, IdempotencyLayer, ResponsePolicy};
use http::StatusCode;
use tower_http::cors::CorsLayer;

use crate::common::{fetch, post, serve};

#[tokio::test]
async fn long_response_is_replayed_with_cors_and_404_consumes_no_key() {
    let directory = tempfile::tempdir().unwrap();
    let sled = SledStore::open(SledConfig::new(directory.path()).unwrap()).await.unwrap();
    for store in [Arc::new(sled) as Arc<dyn DedupStore>, Arc::new(MemoryStore::default())] {
        let layer = IdempotencyLayer::builder(store).unscoped().build().unwrap();
        let router = Router::new().route("/pay", on_post(async || "x".repeat(200_000)));
        let server = serve(router.route_layer(layer).layer(CorsLayer::permissive())).await;
        assert_eq!(fetch(server, post("/pya", "1", "")).await.status, 404);
        for is_replayed in [false, true] {
            let reply = fetch(server, post("/pay", "1", "")).await;
            assert_eq!((reply.body.len(), reply.is_replayed()), (200_000, is_replayed));
            assert_eq!(reply.header("access-control-allow-origin"), Some("*"));
        }
    }
}

#[tokio::test]
async fn client_stops_retrying_at_a_replayed_response() {
    let layer =
        IdempotencyLayer::builder(MemoryStore::default()).unscoped().responses(ResponsePolicy::Everything);
    let requests = Arc::new(AtomicUsize::new(0));
    let counted = requests.clone();
    let router = Router::new()
        .route("/kept", on_post(async || StatusCode::SERVICE_UNAVAILABLE))
        .route("/free", on_post(async || (StatusCode::SERVICE_UNAVAILABLE, Extension(DoNotKeep))))
        .route_layer(layer.build().unwrap())
        .layer(tower::util::MapRequestLayer::new(move |request: axum::extract::Request| {
            counted.fetch_add(1, Ordering::SeqCst);
            request
        }));
    let server = serve(router).await;
    let no_backoff = SameKey::default().backoff(Backoff { initial: Duration::ZERO, ..Backoff::default() });
    let plain = reqwest::Client::builder().no_proxy().build().unwrap();
    let client = reqwest_middleware::ClientBuilder::new(plain).with(no_backoff).build();
    for (path, sent) in [("kept", 2), ("free", 5)] {
        assert_eq!(client.post(format!("http://{server}/{path}")).send().await.unwrap().status(), 503);
        assert_eq!(requests.swap(0, Ordering::SeqCst), sent, "{path}");
    }
}
