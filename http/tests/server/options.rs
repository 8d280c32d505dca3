//! Tests of the layer settings that no other test covers.

use crate::common::*;
use axum::Router;
use axum::routing::any;
use einmal_http::Accept;
use einmal_testkit::{ManualClock, Method};
use http::{HeaderName, StatusCode};

#[tokio::test]
async fn key_prefix_separates_layers_that_share_a_store() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let store = store(&clock);
    work.release(10);
    let one = serve_payments(layer(&clock, &store).build().unwrap(), &work).await;
    let other = serve_payments(layer(&clock, &store).key_prefix("v2:").build().unwrap(), &work).await;
    for (server, effect, replayed) in
        [(one, "effect 1", false), (other, "effect 2", false), (one, "effect 1", true)]
    {
        let reply = fetch(server, post("/pay", "k1", "100")).await;
        assert_eq!((&reply.body[..], reply.is_replayed()), (effect.as_bytes(), replayed));
    }
}

#[tokio::test]
async fn header_name_strictness_and_key_length_are_configurable() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let store = store(&clock);
    work.release(10);
    let named = layer(&clock, &store).header_name(HeaderName::from_static("paypal-request-id"));
    let server = serve_payments(named.max_key_length(5).strict_header(true).build().unwrap(), &work).await;
    let with = async |key: &str| {
        let mut request = post("/pay", "ignored", "100");
        request.headers_mut().insert("PayPal-Request-Id", key.parse().unwrap());
        fetch(server, request).await
    };
    assert_eq!(fetch(server, post("/pay", "k1", "100")).await.code(), "key-missing");
    assert_eq!(with("12345").await.code(), "key-invalid", "the key is not quoted");
    assert_eq!(with("\"123456\"").await.code(), "key-invalid", "too long");
    assert_eq!(with("\"12345\"").await.status, StatusCode::CREATED);
    assert!(with("\"12345\";a=1").await.is_replayed());
    assert_eq!(work.effects(), 1);
}

/// `idempotent-replayed` is a response header, and has no meaning in a request.
#[tokio::test]
async fn replayed_header_in_a_request_is_ignored() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let server = serve_payments(layer(&clock, &store(&clock)).build().unwrap(), &work).await;
    work.release(1);
    let mut request = post("/pay", "k1", "100");
    request.headers_mut().insert("idempotent-replayed", "true".parse().unwrap());
    let reply = fetch(server, request).await;
    assert_eq!((&reply.body[..], reply.is_replayed()), (&b"effect 1"[..], false));
}

#[tokio::test]
async fn other_methods_and_headers_can_be_added() {
    let clock = ManualClock::new();
    let store = store(&clock);
    let more = layer(&clock, &store).methods([http::Method::PUT, http::Method::DELETE]);
    let more = more.replay_header(HeaderName::from_static("x-request-id")).build().unwrap();
    let handler = any(|| async { [("x-request-id", "7"), ("x-node", "1")] });
    let server = serve(Router::new().route("/", handler).layer(more)).await;
    for method in [http::Method::PUT, http::Method::DELETE, http::Method::POST] {
        let covered = method != http::Method::POST;
        let calls = store.faults().calls(Method::ClaimMany);
        for again in [false, true] {
            let mut request = post("/", method.as_str(), "100");
            *request.method_mut() = method.clone();
            let reply = fetch(server, request).await;
            assert_eq!(reply.is_replayed(), again && covered, "{method}");
            assert_eq!(reply.header("x-request-id"), Some("7"), "{method}");
            assert_eq!(reply.header("x-node").is_none(), again && covered, "{method}");
        }
        assert_eq!(store.faults().calls(Method::ClaimMany) > calls, covered, "{method}");
    }
}

#[tokio::test]
async fn put_and_delete_with_a_key_are_deduplicated_where_that_changes_nothing_else() {
    let clock = ManualClock::new();
    let builder = || layer(&clock, &store(&clock));
    let routes = || Router::new().route("/", any(async |body: String| body));
    let long = builder().build_accepting(Accept::new("q", "/operations"), |layer| routes().layer(layer));
    for (case, app, is_deduplicated) in [
        ("default", routes().layer(builder().build().unwrap()), true),
        ("methods", routes().layer(builder().methods([http::Method::POST]).build().unwrap()), false),
        ("large", routes().layer(builder().max_request_body(2).build().unwrap()), false),
        ("long-running", long.unwrap().routes, false),
    ] {
        let server = serve(app).await;
        for method in [http::Method::PUT, http::Method::DELETE] {
            for is_replayed in [false, is_deduplicated] {
                let mut request = post("/", method.as_str(), "100");
                *request.method_mut() = method.clone();
                let reply = fetch(server, request).await;
                assert_eq!((reply.status, &reply.body[..]), (StatusCode::OK, &b"100"[..]), "{case} {method}");
                assert_eq!(reply.is_replayed(), is_replayed, "{case} {method}");
            }
        }
    }
}

/// Layers are nested when both a router and a nested router have one. The inner layer must not wait for the outer
/// layer's claim.
#[tokio::test]
async fn nested_layer_defers_to_the_outer_layer() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let idempotency = layer(&clock, &store(&clock)).build().unwrap();
    work.release(10);
    let counted = work.clone();
    let pay = any(move || async move { counted.run().await.to_string() });
    let inner = Router::new().route("/pay", pay).layer(idempotency.clone());
    let server = serve(Router::new().merge(inner).layer(idempotency)).await;
    for replayed in [false, true] {
        let reply = fetch(server, post("/pay", "k1", "100")).await;
        assert_eq!((&reply.body[..], reply.is_replayed()), (&b"1"[..], replayed));
    }
}
