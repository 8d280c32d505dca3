//! Tests of what a route with long-running operations responds with, and when.

use super::*;

#[tokio::test]
async fn duplicate_finds_the_same_operation_before_during_and_after_its_run() {
    let fixture = Fixture::new();
    let mut server = fixture.serve(fixture.layer(), accept().retry_after(3 * SECOND)).await;
    let first = server.fetch(post("/reports", "k1", "may")).await;
    let (status, result) = expect_accepted(&first);
    assert_eq!(json(&first), json!({ "status": "running", "operation": status, "result": result }));
    assert_eq!((first.header("retry-after"), first.header("cache-control")), (Some("3"), Some("no-store")));
    assert_eq!(expect_accepted(&server.fetch(post("/reports", "k1", "may")).await), (status, result));

    assert_eq!(server.worker.as_ref().unwrap().summary().duplicate, 1);

    server.start_worker();
    fixture.work.wait_started(1).await;
    assert_eq!(expect_accepted(&server.fetch(post("/reports", "k1", "may")).await), (status, result));
    assert_eq!(server.fetch(post("/reports", "k1", "june")).await.code(), "key-reused");
    assert_eq!(expect_accepted(&server.get(result).await), (status, result));
    let running = server.get(status).await;
    assert_eq!((running.status, running.header("retry-after")), (StatusCode::OK, Some("3")));
    assert_eq!(
        (&json(&running)["status"], &json(&running)["progress"]),
        (&json!("running"), &json!({ "done": 40 }))
    );

    fixture.work.release(10);
    let ended = server.final_status(&first).await;
    assert_eq!((&ended["status"], &ended["response"]["status"]), (&json!("succeeded"), &json!(201)));
    let (again, fetched) = (server.fetch(post("/reports", "k1", "may")).await, server.get(result).await);
    for reply in [&again, &fetched] {
        assert_eq!(
            (reply.status, &*reply.body, reply.header("location")),
            (StatusCode::CREATED, &b"effect 1"[..], Some("/reports/1"))
        );
        assert!(reply.is_replayed());
    }
    assert_eq!(
        (again.header("cache-control"), fetched.header("cache-control")),
        (Some("max-age=60"), Some("no-store"))
    );
    assert_eq!(server.fetch(post("/reports", "k1", "june")).await.code(), "key-reused");
    assert_eq!(fixture.work.effects(), 1);
}

#[tokio::test]
async fn no_202_is_sent_before_the_request_is_stored() {
    let fixture = Fixture::new();
    let mut server = fixture.serve(fixture.layer(), accept()).await;
    expect_accepted(&server.fetch(post("/reports", "k0", "")).await);
    for (key, fault) in [("k1", Fault::ErrorBefore), ("k2", Fault::ErrorAfter)] {
        fixture.store.faults().at(Method::SettleMany, 1, fault);
        let refused = server.fetch(post("/reports", key, "")).await;
        assert_eq!(
            (refused.code(), refused.header("retry-after")),
            ("store-unavailable".to_owned(), Some("1"))
        );
        expect_accepted(&server.fetch(post("/reports", key, "")).await);
    }
    assert_eq!(fixture.store.queue().unwrap().look().await.unwrap()[0].waiting, 3);
    fixture.work.release(10);
    server.start_worker();
    server
        .final_status(&server.fetch(with_header(post("/echo/x", "k3", ""), "prefer", "respond-async")).await)
        .await;
    assert_eq!(fixture.work.effects(), 3);
}

#[tokio::test]
async fn waiting_client_gets_an_ordinary_synchronous_response() {
    let (wait, within) = (Respond::WhenDone, Respond::Within(9 * SECOND));
    for (respond, prefer, applied) in [
        (wait, None, None),
        (within, None, None),
        (Respond::AtOnce, Some("respond-async, wait=9"), Some("wait=9")),
    ] {
        let fixture = Fixture::new();
        let server = fixture.with_worker(accept().respond(respond)).await;
        let pending = send(
            server.address,
            prefer
                .into_iter()
                .fold(post("/reports", "k1", ""), |request, prefer| with_header(request, "prefer", prefer)),
        );
        fixture.work.wait_started(1).await;
        fixture.clock.advance(8 * SECOND);
        fixture.work.release(1);
        let reply = pending.await.unwrap();
        assert_eq!(
            (reply.status, &*reply.body, reply.is_replayed()),
            (StatusCode::CREATED, &b"effect 1"[..], false)
        );
        assert_eq!((reply.header("preference-applied"), reply.header("operation-location")), (applied, None));
    }
}

#[tokio::test]
async fn prefer_header_overrides_the_wait_time_of_the_route() {
    // Each case has the route's setting, `Prefer`, the seconds until the 202, and `Preference-Applied`.
    let cases = [
        (Respond::WhenDone, Some("respond-async"), 0, Some("respond-async")),
        (Respond::WhenDone, Some("wait=0"), 0, Some("wait=0")),
        (Respond::WhenDone, Some("wait=2"), 2, Some("wait=2")),
        (Respond::AtOnce, Some("respond-async, wait=2"), 2, Some("respond-async, wait=2")),
        (Respond::AtOnce, Some("wait=-1"), 0, None),
        (Respond::Within(3 * SECOND), None, 3, None),
        (Respond::Within(3 * SECOND), Some("respond-async"), 0, Some("respond-async")),
    ];
    for (respond, prefer, seconds, applied) in cases {
        let fixture = Fixture::new();
        let (server, started) =
            (fixture.with_worker(accept().respond(respond)).await, fixture.clock.monotonic());
        let pending = send(
            server.address,
            prefer
                .into_iter()
                .fold(post("/reports", "k1", ""), |request, prefer| with_header(request, "prefer", prefer)),
        );
        fixture.work.wait_started(1).await;
        if seconds > 0 {
            fixture.clock.advance(seconds * SECOND - SECOND / 10);
            server.get("/operations/none").await;
            assert!(!pending.is_finished(), "{respond:?}, {prefer:?}");
            fixture.clock.advance(SECOND / 10);
        }
        let reply = pending.await.unwrap();
        expect_accepted(&reply);
        assert_eq!(
            (reply.header("preference-applied"), fixture.clock.monotonic() - started),
            (applied, seconds * SECOND)
        );
    }
}

#[tokio::test]
async fn synchronous_client_never_gets_202_and_does_not_block_shutdown() {
    let fixture = Fixture::new();
    let crowded = fixture.serve(fixture.layer().max_waiting(0), accept().respond(Respond::WhenDone)).await;
    assert_eq!(crowded.fetch(post("/reports", "k1", "")).await.code(), "in-progress");

    for by_drain in [true, false] {
        let mut server =
            fixture.serve(fixture.layer(), accept().respond(Respond::WhenDone).drain(Duration::ZERO)).await;
        let (waiting, key) =
            (fixture.store.queue().unwrap().look().await.unwrap()[0].waiting, by_drain.to_string());
        let pending = send(server.address, post("/reports", &key, ""));
        while fixture.store.queue().unwrap().look().await.unwrap()[0].waiting == waiting {
            tokio::task::yield_now().await;
        }
        if by_drain {
            assert_eq!(server.layer.drain(SECOND).await, 0);
            assert_eq!(server.fetch(post("/reports", "late", "")).await.code(), "draining");
        } else {
            server.stop.cancel();
            server.start_worker().await.unwrap();
        }
        assert_eq!(pending.await.unwrap().code(), "in-progress");
    }
    // All three requests were stored, although their clients got 409.
    fixture.work.release(10);
    let next = fixture.with_worker(accept().respond(Respond::WhenDone)).await;
    assert_eq!(fixture.drive(next.fetch(post("/reports", "false", ""))).await.status, StatusCode::CREATED);
    assert_eq!(fixture.work.effects(), 3);
}

#[tokio::test]
async fn handler_gets_allowed_headers_and_caller_but_no_credentials() {
    let fixture = Fixture::new();
    let tenant = |request: &http::request::Parts| {
        Some(Tenant(request.headers.get("x-tenant")?.to_str().ok()?.to_owned()))
    };
    let mut server = fixture
        .serve(fixture.layer(), accept().header(HeaderName::from_static("x-chosen")).caller(tenant))
        .await;
    let headers = [
        ("authorization", "secret"),
        ("cookie", "secret"),
        ("x-api-key", "secret"),
        ("x-chosen", "1"),
        ("x-tenant", "bob"),
        ("content-type", "a/b"),
    ];
    let request =
        headers.into_iter().fold(post("/echo/a%20b?c=d", "k1", "body"), |request, (name, value)| {
            with_header(request, name, value)
        });
    let accepted = server.fetch(request).await;
    let queue = einmal::store::queue::QueueName::new("http:reports").unwrap();
    let stored = fixture
        .store
        .queue()
        .unwrap()
        .list(&queue, einmal::store::queue::ListKind::Waiting, None, 1)
        .await
        .unwrap();
    assert!(!String::from_utf8_lossy(&stored.entries[0].body).contains("secret"));

    server.start_worker();
    let result = fixture
        .drive(server.fetch(with_header(
            with_header(empty_request("GET", expect_accepted(&accepted).1), "x-tenant", "bob"),
            "prefer",
            "wait=600",
        )))
        .await;
    assert_eq!(
        result.body,
        r#"POST /echo/a%20b?c=d ["content-length", "content-type", "host", "idempotency-key", "x-chosen"] Some("bob")"#
    );
}

#[tokio::test]
async fn full_queue_refuses_new_requests_but_not_duplicates() {
    let fixture = Fixture::new();
    let server =
        fixture.serve(fixture.layer(), accept().bound(Bound { messages: 2, ..Bound::default() })).await;
    for key in ["k1", "k2", "k1"] {
        expect_accepted(&server.fetch(post("/reports", key, "")).await);
    }
    let refused = server.fetch(post("/reports", "k3", "")).await;
    assert_eq!((refused.code(), refused.header("retry-after")), ("full".to_owned(), Some("1")));
}

#[tokio::test]
async fn request_that_bypasses_the_queue_has_the_expected_extensions() {
    let fixture = Fixture::new();
    fixture.work.release(10);
    let without_key = || empty_request("POST", "/reports");
    for (mode, request) in [
        (Mode::Off, post("/reports", "k1", "")),
        (Mode::Observe, post("/reports", "k2", "")),
        (Mode::Enforce, without_key()),
    ] {
        let server =
            fixture.serve(fixture.layer().mode(mode).missing_header(MissingKey::Pass), accept()).await;
        assert_eq!(server.fetch(request).await.status, StatusCode::CREATED, "{mode}");
    }
}

#[test]
fn invalid_accept_settings_are_rejected_at_build() {
    let fixture = Fixture::new();
    let field = |layer: IdempotencyLayerBuilder, accept| {
        layer.build_accepting(accept, |layer| fixture.routes().layer(layer)).unwrap_err().field()
    };
    for name in ["Authorization", "cookie", "proxy-authorization"] {
        assert_eq!(field(fixture.layer(), accept().header(name.parse().unwrap())), "header");
    }
    for base in [
        "",
        "operations",
        "api.example.com/operations",
        "/operations/{id}",
        "/operations?x=1",
        "ftp://a/b",
        "//a/b",
        "/größe",
    ] {
        assert_eq!(field(fixture.layer(), Accept::new("reports", base)), "operations", "{base}");
    }
    assert_eq!(field(fixture.layer(), Accept::new("", "/operations")), "name");
    assert_eq!(field(fixture.layer().retention(3600 * SECOND), accept()), "retention");
    assert_eq!(field(fixture.layer().on_store_error(OnStoreError::Run), accept()), "on_store_error");
    assert_eq!(field(fixture.layer().max_request_body(32 << 20), accept()), "max_request_body");
    assert_eq!(field(fixture.layer(), accept().retries(0, einmal::Backoff::default())), "retries");
}

#[tokio::test]
async fn client_waits_for_the_result_by_default() {
    let fixture = Fixture::new();
    let server = fixture.with_worker(Accept::new("reports", "/operations")).await;
    let response = send(server.address, post("/reports", "k1", ""));
    fixture.work.wait_started(1).await;
    fixture.work.release(1);
    let reply = fixture.drive(response).await.unwrap();
    assert_eq!((reply.status, &*reply.body), (StatusCode::CREATED, &b"effect 1"[..]));
}
