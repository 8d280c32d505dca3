//! What a request is answered, and when.

use super::*;

#[tokio::test]
async fn the_same_key_finds_the_same_operation_before_during_and_after_its_run() {
    let bench = Bench::new();
    let mut server = bench.serve(bench.layer(), accept().retry_after(3 * SECOND)).await;
    let first = server.ask(post("/reports", "k1", "may")).await;
    let (status, result) = addresses(&first);
    assert_eq!(json(&first), json!({ "status": "running", "operation": status, "result": result }));
    assert_eq!((first.header("retry-after"), first.header("cache-control")), (Some("3"), Some("no-store")));
    assert_eq!(addresses(&server.ask(post("/reports", "k1", "may")).await), (status, result));

    server.work();
    bench.work.wait_began(1).await;
    assert_eq!(addresses(&server.ask(post("/reports", "k1", "may")).await), (status, result));
    assert_eq!(server.ask(post("/reports", "k1", "june")).await.code(), "key-reused");
    assert_eq!(addresses(&server.get(result).await), (status, result));
    let running = server.get(status).await;
    assert_eq!((running.status, running.header("retry-after")), (StatusCode::OK, Some("3")));
    assert_eq!(
        (&json(&running)["status"], &json(&running)["progress"]),
        (&json!("running"), &json!({ "done": 40 }))
    );

    bench.work.let_go(10);
    let ended = server.end(&first).await;
    assert_eq!((&ended["status"], &ended["response"]["status"]), (&json!("succeeded"), &json!(201)));
    let (again, fetched) = (server.ask(post("/reports", "k1", "may")).await, server.get(result).await);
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
    assert_eq!(server.ask(post("/reports", "k1", "june")).await.code(), "key-reused");
    assert_eq!(bench.work.effects(), 1);
}

#[tokio::test]
async fn rule_18_no_202_leaves_before_the_request_is_stored() {
    let bench = Bench::new();
    let mut server = bench.serve(bench.layer(), accept()).await;
    addresses(&server.ask(post("/reports", "k0", "")).await);
    for (key, fault) in [("k1", Fault::ErrorBefore), ("k2", Fault::ErrorAfter)] {
        bench.store.faults().at(Method::SettleMany, 1, fault);
        let refused = server.ask(post("/reports", key, "")).await;
        assert_eq!(
            (refused.code(), refused.header("retry-after")),
            ("store-unavailable".to_owned(), Some("1"))
        );
        addresses(&server.ask(post("/reports", key, "")).await);
    }
    assert_eq!(bench.store.queue().unwrap().look().await.unwrap()[0].waiting, 3);
    bench.work.let_go(10);
    server.work();
    server.end(&server.ask(with(post("/echo/x", "k3", ""), "prefer", "respond-async")).await).await;
    assert_eq!(bench.work.effects(), 3);
}

#[tokio::test]
async fn a_client_that_waits_is_answered_as_if_nothing_had_been_asynchronous() {
    let (wait, within) = (Respond::WhenDone, Respond::Within(9 * SECOND));
    for (respond, prefer, applied) in [
        (wait, None, None),
        (within, None, None),
        (Respond::AtOnce, Some("respond-async, wait=9"), Some("wait=9")),
    ] {
        let bench = Bench::new();
        let server = bench.working(accept().respond(respond)).await;
        let answer = send(
            server.address,
            prefer
                .into_iter()
                .fold(post("/reports", "k1", ""), |request, prefer| with(request, "prefer", prefer)),
        );
        bench.work.wait_began(1).await;
        bench.clock.advance(8 * SECOND);
        bench.work.let_go(1);
        let reply = answer.await.unwrap();
        assert_eq!(
            (reply.status, &*reply.body, reply.is_replayed()),
            (StatusCode::CREATED, &b"effect 1"[..], false)
        );
        assert_eq!((reply.header("preference-applied"), reply.header("operation-location")), (applied, None));
    }
}

#[tokio::test]
async fn the_client_says_how_long_it_waits_and_else_the_route() {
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
        let bench = Bench::new();
        let (server, began) = (bench.working(accept().respond(respond)).await, bench.clock.monotonic());
        let answer = send(
            server.address,
            prefer
                .into_iter()
                .fold(post("/reports", "k1", ""), |request, prefer| with(request, "prefer", prefer)),
        );
        bench.work.wait_began(1).await;
        if seconds > 0 {
            bench.clock.advance(seconds * SECOND - SECOND / 10);
            server.get("/operations/none").await;
            assert!(!answer.is_finished(), "{respond:?}, {prefer:?}");
            bench.clock.advance(SECOND / 10);
        }
        let reply = answer.await.unwrap();
        addresses(&reply);
        assert_eq!(
            (reply.header("preference-applied"), bench.clock.monotonic() - began),
            (applied, seconds * SECOND)
        );
    }
}

#[tokio::test]
async fn who_knows_no_202_gets_none_and_holds_up_no_shutdown() {
    let bench = Bench::new();
    let crowded = bench.serve(bench.layer().max_waiting(0), accept().respond(Respond::WhenDone)).await;
    assert_eq!(crowded.ask(post("/reports", "k1", "")).await.code(), "in-progress");

    for by_drain in [true, false] {
        let mut server =
            bench.serve(bench.layer(), accept().respond(Respond::WhenDone).drain(Duration::ZERO)).await;
        let (waiting, key) =
            (bench.store.queue().unwrap().look().await.unwrap()[0].waiting, by_drain.to_string());
        let answer = send(server.address, post("/reports", &key, ""));
        while bench.store.queue().unwrap().look().await.unwrap()[0].waiting == waiting {
            tokio::task::yield_now().await;
        }
        if by_drain {
            assert_eq!(server.layer.drain(SECOND).await, 0);
            assert_eq!(server.ask(post("/reports", "late", "")).await.code(), "draining");
        } else {
            server.stop.cancel();
            server.work().await.unwrap();
        }
        assert_eq!(answer.await.unwrap().code(), "in-progress");
    }
    // All three were stored all the same.
    bench.work.let_go(10);
    let next = bench.working(accept().respond(Respond::WhenDone)).await;
    assert_eq!(bench.drive(next.ask(post("/reports", "false", ""))).await.status, StatusCode::CREATED);
    assert_eq!(bench.work.effects(), 3);
}

#[tokio::test]
async fn a_handler_gets_the_chosen_headers_and_its_caller_and_no_credential_is_stored() {
    let bench = Bench::new();
    let tenant = |request: &http::request::Parts| {
        Some(Tenant(request.headers.get("x-tenant")?.to_str().ok()?.to_owned()))
    };
    let mut server =
        bench.serve(bench.layer(), accept().header(HeaderName::from_static("x-chosen")).caller(tenant)).await;
    let headers = [
        ("authorization", "secret"),
        ("cookie", "secret"),
        ("x-api-key", "secret"),
        ("x-chosen", "1"),
        ("x-tenant", "bob"),
        ("content-type", "a/b"),
    ];
    let request = headers
        .into_iter()
        .fold(post("/echo/a%20b?c=d", "k1", "body"), |request, (name, value)| with(request, name, value));
    let accepted = server.ask(request).await;
    let queue = einmal::store::queue::QueueName::new("http:reports").unwrap();
    let stored = bench
        .store
        .queue()
        .unwrap()
        .list(&queue, einmal::store::queue::Which::Waiting, None, 1)
        .await
        .unwrap();
    assert!(!String::from_utf8_lossy(&stored.entries[0].body).contains("secret"));

    server.work();
    let result = bench
        .drive(server.ask(with(
            with(at("GET", addresses(&accepted).1), "x-tenant", "bob"),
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
async fn a_full_queue_refuses_new_requests_and_answers_their_repeats() {
    let bench = Bench::new();
    let server = bench.serve(bench.layer(), accept().bound(Bound { messages: 2, ..Bound::default() })).await;
    for key in ["k1", "k2", "k1"] {
        addresses(&server.ask(post("/reports", key, "")).await);
    }
    let refused = server.ask(post("/reports", "k3", "")).await;
    assert_eq!((refused.code(), refused.header("retry-after")), ("full".to_owned(), Some("1")));
}

#[tokio::test]
async fn a_request_that_is_not_stored_reaches_its_handler_with_all_that_it_expects() {
    let bench = Bench::new();
    bench.work.let_go(10);
    let without_key = || at("POST", "/reports");
    for (mode, request) in [
        (Mode::Off, post("/reports", "k1", "")),
        (Mode::Observe, post("/reports", "k2", "")),
        (Mode::Enforce, without_key()),
    ] {
        let server = bench.serve(bench.layer().mode(mode).missing_header(MissingKey::Pass), accept()).await;
        assert_eq!(server.ask(request).await.status, StatusCode::CREATED, "{mode}");
    }
}

#[test]
fn what_cannot_work_is_refused_at_build() {
    let bench = Bench::new();
    let field = |layer: IdempotencyLayerBuilder, accept| {
        layer.build_accepting(accept, |layer| bench.routes().layer(layer)).unwrap_err().field()
    };
    for name in ["Authorization", "cookie", "proxy-authorization"] {
        assert_eq!(field(bench.layer(), accept().header(name.parse().unwrap())), "header");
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
        assert_eq!(field(bench.layer(), Accept::new("reports", base)), "operations", "{base}");
    }
    assert_eq!(field(bench.layer(), Accept::new("", "/operations")), "name");
    assert_eq!(field(bench.layer().retention(3600 * SECOND), accept()), "retention");
    assert_eq!(field(bench.layer().on_store_error(OnStoreError::Run), accept()), "on_store_error");
    assert_eq!(field(bench.layer().max_request_body(32 << 20), accept()), "max_request_body");
    assert_eq!(field(bench.layer(), accept().retries(0, einmal::Backoff::default())), "retries");
}
