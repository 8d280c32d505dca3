//! Tests of the layer inside other layers: a timeout, compression and authentication.

use std::future::{Ready, ready};
use std::time::Duration;

use crate::common::*;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::post as on_post;
use axum::{Extension, Router};
use einmal::{Clock, DedupKey, DedupStore, MessageId, Scope};
use einmal_http::{IdempotencyLayer, NoScope, Operation};
use einmal_testkit::ManualClock;
use http::request::Parts;
use http::{HeaderMap, StatusCode, header};
use tower_http::compression::CompressionLayer;

#[tokio::test]
async fn outer_timeout_does_not_cancel_the_handler() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let handled = work.clone();
    let pay = on_post(move || async move { format!("effect {}", handled.run().await) });
    let time = clock.clone();
    // Like any timeout layer, this drops the inner future when it expires.
    let timeout = from_fn(move |request: Request, next: Next| {
        let over = time.sleep(Duration::from_secs(5));
        async move {
            tokio::select! {
                response = next.run(request) => response,
                () = over => StatusCode::GATEWAY_TIMEOUT.into_response(),
            }
        }
    });
    let idempotency = layer(&clock, &store(&clock)).build().unwrap();
    let server = serve(Router::new().route("/pay", pay).layer(idempotency.clone()).layer(timeout)).await;
    let first = send(server, post("/pay", "k1", "100"));
    work.wait_started(1).await;
    clock.advance(Duration::from_secs(5));
    assert_eq!(first.await.unwrap().status, StatusCode::GATEWAY_TIMEOUT);
    assert_eq!(fetch(server, post("/pay", "k1", "100")).await.code(), "in-progress");
    work.release(10);
    let retry = retry_while_in_progress(async || fetch(server, post("/pay", "k1", "100")).await).await;
    assert_eq!((&retry.body[..], retry.is_replayed(), work.effects()), (&b"effect 1"[..], true, 1));
}

#[tokio::test]
async fn outer_compression_encodes_the_stored_response_per_client() {
    let text = "plain text, long enough to be worth it. ".repeat(20);
    let (clock, response) = (ManualClock::new(), text.clone());
    let store = store(&clock);
    let idempotency = layer(&clock, &store).build().unwrap();
    let app = Router::new().route("/", on_post(|| async { response })).layer(idempotency);
    let server = serve(app.layer(CompressionLayer::new())).await;
    let accepting = async |encoding: &'static str| {
        let mut request = post("/", "k1", "100");
        request.headers_mut().insert(header::ACCEPT_ENCODING, encoding.parse().unwrap());
        fetch(server, request).await
    };
    let first = accepting("gzip").await;
    let again = accepting("gzip").await;
    assert_eq!((first.is_replayed(), again.is_replayed(), &first.body), (false, true, &again.body));
    let mut bodies = vec![again.body];
    for (encoding, sent) in [("deflate", Some("deflate")), ("identity", None)] {
        let reply = accepting(encoding).await;
        assert_eq!((reply.header("content-encoding"), reply.is_replayed()), (sent, true), "{encoding}");
        bodies.push(reply.body);
    }
    assert_eq!(again.headers[header::CONTENT_ENCODING], "gzip");
    assert!(bodies[0].starts_with(b"\x1f\x8b") && bodies[0] != bodies[1], "the two encodings must differ");
    assert_eq!(bodies[2], text);
    let key = DedupKey::new(Scope::new("http:").unwrap(), MessageId::new("k1").unwrap());
    let record = store.get(&key).await.unwrap().unwrap();
    let einmal::claim::Phase::Completed(outcome) = record.phase else { panic!("{record:?}") };
    assert!(
        outcome.result.bytes().unwrap().ends_with(text.as_bytes()),
        "the stored body must be uncompressed"
    );
}

type ScopeResolver = fn(&Parts) -> Ready<Result<String, NoScope>>;

#[derive(Clone)]
struct User(&'static str);

/// An outer authentication layer. It identifies users by tokens that change between attempts.
async fn authenticate(mut request: Request, next: Next) -> Response {
    let token = request.headers().get(header::AUTHORIZATION).and_then(|token| token.to_str().ok());
    let user = match token {
        Some("Bearer ann-1" | "Bearer ann-2") => User("ann"),
        Some("Bearer bob-1") => User("bob"),
        _ => return StatusCode::UNAUTHORIZED.into_response(),
    };
    request.extensions_mut().insert(user);
    next.run(request).await
}

fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let mut cookies = headers.get(header::COOKIE)?.to_str().ok()?.split("; ");
    cookies.find_map(|cookie| cookie.strip_prefix(name)?.strip_prefix('='))
}

#[tokio::test]
async fn same_key_from_two_users_is_two_operations() {
    let by_header: ScopeResolver = |request| {
        let tenant = request.headers.get("x-tenant").and_then(|tenant| tenant.to_str().ok());
        ready(tenant.map(str::to_owned).ok_or(NoScope::Missing))
    };
    let by_cookie: ScopeResolver =
        |request| ready(cookie(&request.headers, "account").map(str::to_owned).ok_or(NoScope::Missing));
    let by_token: ScopeResolver = |request| {
        ready(
            request
                .extensions
                .get::<User>()
                .map(|User(name)| (*name).to_owned())
                .ok_or(NoScope::Unauthorized),
        )
    };
    for (scope, header, [ann, ann_again, bob]) in [
        (by_header, "x-tenant", ["ann", "ann", "bob"]),
        (by_cookie, "cookie", ["account=ann", "seen=1; account=ann", "account=bob"]),
        (by_token, "authorization", ["Bearer ann-1", "Bearer ann-2", "Bearer bob-1"]),
    ] {
        let clock = ManualClock::new();
        let scoped = IdempotencyLayer::builder(store(&clock)).clock(clock.shared()).scope(scope);
        let pay =
            on_post(|operation: Extension<Operation>| async move { operation.key().scope().to_string() });
        let mut app = Router::new().route("/pay", pay).layer(scoped.build().unwrap());
        if header == "authorization" {
            app = app.layer(from_fn(authenticate));
        }
        let server = serve(app).await;
        for (caller, scope, replayed) in [
            (ann, "http:ann", false),
            (bob, "http:bob", false),
            (ann_again, "http:ann", true),
            (bob, "http:bob", true),
        ] {
            let mut request = post("/pay", "k1", "100");
            request.headers_mut().insert(header, caller.parse().unwrap());
            let reply = fetch(server, request).await;
            assert_eq!((&reply.body[..], reply.is_replayed()), (scope.as_bytes(), replayed), "{caller}");
        }
        assert!(
            fetch(server, post("/pay", "k1", "100")).await.status.is_client_error(),
            "{header}: an anonymous request must be refused"
        );
    }
}
