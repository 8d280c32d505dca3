//! Nested routes on the shared stores, which compare fingerprints in their own SQL and Lua.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::{Router, routing};
use einmal::DedupStore;
use einmal_http::IdempotencyLayer;
use einmal_postgres::{PostgresConfig, PostgresStore, migrate};
use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::redis::{Flavour, Server};
use einmal_services::{Service, address_or_skip};
use http::StatusCode;

use crate::http_common::{fetch, post, serve};

async fn assert_compares_nested_requests(store: impl DedupStore) {
    let has_run = Arc::new(AtomicBool::new(false));
    let fails_once = move || async move {
        if has_run.swap(true, Ordering::SeqCst) { StatusCode::OK } else { StatusCode::BAD_GATEWAY }
    };
    let layer = IdempotencyLayer::builder(store).unscoped().build().unwrap();
    let routes = Router::new().route("/pay", routing::post(fails_once)).route_layer(layer);
    // Up to version 0.1.4, a nested route had the fingerprints of an unnested one.
    let server = serve(routes.clone().nest("/accounts/{id}", routes)).await;
    let (old, new) = ("/pay", "/accounts/1/pay");
    let requests = [
        (old, "failed", "1", 502, false),
        (new, "failed", "2", 422, false),
        (new, "failed", "1", 200, false),
        (old, "old", "1", 200, false),
        (new, "old", "1", 200, true),
        (new, "old", "2", 422, false),
        (new, "new", "1", 200, false),
        (old, "new", "1", 200, true),
        (old, "new", "2", 422, false),
        ("/accounts/2/pay", "new", "1", 422, false),
    ];
    for (path, key, body, status, is_replayed) in requests {
        let reply = fetch(server, post(path, key, body)).await;
        assert_eq!(
            (reply.status.as_u16(), reply.is_replayed()),
            (status, is_replayed),
            "{path} {key} {body}"
        );
    }
}

#[tokio::test]
async fn postgres_compares_nested_requests_with_each_other_and_with_released_records() {
    let test = "postgres_compares_nested_requests_with_each_other_and_with_released_records";
    let Some(address) = address_or_skip(Service::Postgres, test) else { return };
    let schema = format!("nested_{:08x}", rand::random::<u32>());
    let config = PostgresConfig::builder(&address).schema(schema).build().unwrap();
    migrate(&config).await.unwrap();
    assert_compares_nested_requests(PostgresStore::connect(config).await.unwrap()).await;
}

#[tokio::test]
async fn redis_compares_nested_requests_with_each_other_and_with_released_records() {
    let Some(program) = Flavour::Redis.program_or_skip() else { return };
    let folder = tempfile::tempdir().unwrap();
    let mut redis = Server::new(&program, folder.path(), &[]).unwrap();
    redis.start().unwrap();
    let store = RedisStore::connect(RedisConfig::new(redis.address()).unwrap()).await.unwrap();
    assert_compares_nested_requests(store).await;
}
