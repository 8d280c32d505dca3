//! Tests of long-running operations that fail, are retried, are cancelled or are interrupted.

use axum::extract::State;
use einmal::outbox::{Message, Outbox, Sender};
use einmal::{Backoff, Failure, OnUnknown, Recovered, SledConfig, SledStore, Steps};
use einmal_http::{Inbox, Operation, ResponsePolicy};

use super::*;

const NO_BACKOFF: Backoff = Backoff { initial: Duration::ZERO, factor: 1.0, max: Duration::ZERO };

/// Submits `order` and returns its final status and result. Also checks that a duplicate gets the same result.
async fn run_to_end(fixture: &Fixture, server: &Server, order: &'static str) -> (Value, Reply) {
    let accepted = server.fetch(post("/reports", &order.replace(' ', "-"), order)).await;
    let (status, result) =
        (fixture.drive(server.final_status(&accepted)).await, server.get(expect_accepted(&accepted).1).await);
    let again = server.fetch(post("/reports", &order.replace(' ', "-"), order)).await;
    assert_eq!(
        (again.status, &again.body, again.is_replayed(), result.is_replayed()),
        (result.status, &result.body, true, true)
    );
    (status, result)
}

/// Like `final_status`, but lets the default backoff pass quickly.
async fn status_after_retries(fixture: &Fixture, server: &Server, accepted: &Reply) -> Value {
    loop {
        let status = json(&server.get(expect_accepted(accepted).0).await);
        if status["status"] != "running" {
            return status;
        }
        fixture.clock.advance(SECOND);
    }
}

#[tokio::test]
async fn server_error_is_retried_and_then_dead_lettered_with_its_steps() {
    async fn order(
        State((runs, charges)): State<(GatedHandler, GatedHandler)>,
        Extension(steps): Extension<Steps>,
    ) -> StatusCode {
        let charge = async { Ok::<_, std::io::Error>(charges.run().await) };
        steps.run("charge", |_| charge).await.unwrap();
        if runs.run().await <= 11 { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::CREATED }
    }
    let (fixture, charges) = (Fixture::new(), GatedHandler::default());
    fixture.work.release(100);
    charges.release(100);
    let routes = Router::new().route("/", on_post(order)).with_state((fixture.work.clone(), charges.clone()));
    let mut server = fixture.serve_routes(fixture.layer(), accept(), routes).await;
    let jobs = server.worker.as_ref().unwrap().jobs().clone();
    server.start_worker();
    let accepted = server.fetch(post("/", "k1", "")).await;
    assert_eq!(status_after_retries(&fixture, &server, &accepted).await["status"], "interrupted");
    assert_eq!(server.fetch(post("/", "k1", "")).await.code(), "interrupted");
    assert_eq!(fixture.work.effects(), 10);

    // The redrive fails once more, and its retry succeeds.
    assert!(jobs.redrive(&jobs.dead_letters(1).await.unwrap()[0]).await.unwrap());
    fixture.drive(fixture.work.wait_started(11)).await;
    assert_eq!(status_after_retries(&fixture, &server, &accepted).await["status"], "succeeded");
    assert_eq!((fixture.work.effects(), charges.effects()), (12, 1));
}

#[tokio::test]
async fn panic_and_timeout_are_retried_like_a_server_error() {
    for (order, released) in [("panics", 100), ("hangs", 0)] {
        let fixture = Fixture::new();
        let server = fixture.with_worker(accept().time_limit(10 * SECOND)).await;
        fixture.work.release(released);
        let accepted = server.fetch(post("/reports", "k1", order)).await;
        assert_eq!(status_after_retries(&fixture, &server, &accepted).await["status"], "interrupted");
        assert_eq!(*fixture.work.started.borrow(), 10, "{order}");
    }
}

#[tokio::test]
async fn first_response_is_final_if_it_is_a_4xx_or_is_stored_or_a_second_run_is_forbidden() {
    let unknown = accept().recover(async |_| Ok(Recovered::Unknown));
    for (policy, accept, order, code) in [
        (ResponsePolicy::Deterministic, accept(), "problem", 409),
        (ResponsePolicy::SuccessOnly, accept(), "unknown", 404),
        (ResponsePolicy::Everything, accept(), "fails", 502),
        (ResponsePolicy::Everything, accept(), "panics", 500),
        (ResponsePolicy::Deterministic, accept().on_unknown(OnUnknown::Park), "fails", 502),
        (ResponsePolicy::Deterministic, unknown, "fails", 502),
    ] {
        let fixture = Fixture::new();
        let mut server = fixture.serve(fixture.layer().responses(policy), accept).await;
        server.start_worker();
        fixture.work.release(100);
        let (status, result) = run_to_end(&fixture, &server, order).await;
        assert_eq!(status["status"], "failed", "{order}");
        assert_eq!((result.status.as_u16(), fixture.work.effects()), (code, 1), "{order}");
    }
}

#[tokio::test]
async fn with_one_attempt_every_response_is_final() {
    let fixture = Fixture::new();
    let server = fixture.with_worker(accept().retries(1, NO_BACKOFF)).await;
    fixture.work.release(100);
    let (status, result) = run_to_end(&fixture, &server, "fails").await;
    assert_eq!(
        (&status["status"], &status["error"]["status"], &*result.body),
        (&json!("failed"), &json!(502), &b"failure 1"[..])
    );
    let (status, result) = run_to_end(&fixture, &server, "problem").await;
    assert_eq!((&status["error"], result.status), (&json!({ "title": "taken" }), StatusCode::CONFLICT));
    let (status, result) = run_to_end(&fixture, &server, "panics").await;
    assert_eq!(
        (&status["error"]["code"], result.code()),
        (&json!("handler-panicked"), "handler-panicked".to_owned())
    );
    assert_eq!(fixture.work.effects(), 3);
}

#[tokio::test]
async fn result_that_is_too_large_to_store_gets_410() {
    let fixture = Fixture::new();
    let server = fixture.with_worker(accept()).await;
    fixture.work.release(100);
    let (status, result) = run_to_end(&fixture, &server, "long").await;
    assert_eq!((&status["status"], &status["response"]["body_kept"]), (&json!("succeeded"), &json!(false)));
    assert_eq!(status["response"]["headers"]["location"], "/reports/1");
    assert_eq!((result.status, result.code().as_str()), (StatusCode::GONE, "response-not-kept"));
    let first =
        fixture.drive(server.fetch(with_header(post("/reports", "k2", "long"), "prefer", "wait=600")));
    assert_eq!(first.await.code(), "response-not-kept");
    assert_eq!(fixture.work.effects(), 2);
}

#[tokio::test]
async fn with_retries_the_last_response_is_final() {
    let fixture = Fixture::new();
    let server = fixture.with_worker(accept().retries(3, NO_BACKOFF)).await;
    fixture.work.release(100);
    assert_eq!(run_to_end(&fixture, &server, "fails").await.1.body, "failure 3");
    assert_eq!(run_to_end(&fixture, &server, "panics").await.1.code(), "handler-panicked");
    assert_eq!(run_to_end(&fixture, &server, "fine").await.1.body, "effect 7");
}

#[tokio::test]
async fn delete_cancels_a_queued_operation_and_signals_a_running_one() {
    let fixture = Fixture::new();
    let mut server = fixture.serve(fixture.layer(), accept()).await;
    let cancel = async |server: &Server, accepted: &Reply| {
        let reply = server.fetch(empty_request("DELETE", expect_accepted(accepted).0)).await;
        assert_eq!((reply.status, &json(&reply)["cancel_requested"]), (StatusCode::ACCEPTED, &json!(true)));
    };
    let queued = server.fetch(post("/reports", "k1", "")).await;
    let removed = server.fetch(empty_request("DELETE", expect_accepted(&queued).0)).await;
    assert_eq!((removed.status, &json(&removed)["status"]), (StatusCode::OK, &json!("canceled")));
    server.start_worker();
    let (cancellable, not_cancellable) = (
        server.fetch(post("/reports", "k2", "can be cancelled")).await,
        server.fetch(post("/reports", "k3", "")).await,
    );
    fixture.work.wait_started(2).await;
    for accepted in [&cancellable, &not_cancellable] {
        cancel(&server, accepted).await;
    }
    for accepted in [&queued, &cancellable] {
        assert_eq!(fixture.drive(server.final_status(accepted)).await["status"], "canceled");
        assert_eq!(server.get(expect_accepted(accepted).1).await.code(), "canceled");
    }
    fixture.work.release(10);
    server.final_status(&not_cancellable).await;
    let too_late = server.fetch(empty_request("DELETE", expect_accepted(&not_cancellable).0)).await;
    assert_eq!((too_late.status, &json(&too_late)["status"]), (StatusCode::OK, &json!("succeeded")));
    assert_eq!((*fixture.work.started.borrow(), fixture.work.effects()), (2, 1));
}

#[tokio::test]
async fn run_interrupted_by_shutdown_is_retried_recovered_or_parked() {
    let calls = std::sync::Arc::new(std::sync::atomic::AtomicU32::new(0));
    let recover = move |request: Request<Bytes>| {
        let is_unavailable = calls.fetch_add(1, std::sync::atomic::Ordering::SeqCst) < 2;
        let found = format!("found {}", request.extensions().get::<Operation>().unwrap().key().id());
        async move {
            if is_unavailable {
                Err(Failure::retry("unavailable"))
            } else {
                Ok(Recovered::Done(http::Response::new(found.into())))
            }
        }
    };
    // Each case has the settings, the final status, a part of the result's body, and the number of handler runs.
    let cases = [
        (accept(), "succeeded", "effect 1", 2),
        (accept().recover(recover), "succeeded", "found slow", 1),
        (accept().on_unknown(OnUnknown::Park), "interrupted", "interrupted: outcome unknown", 1),
    ];
    for (accept, final_status, body, runs) in cases {
        let fixture = Fixture::new();
        let mut first = fixture.serve(fixture.layer(), accept.clone()).await;
        let (worker, accepted) = (first.start_worker(), first.fetch(post("/reports", "slow", "slow")).await);
        fixture.work.wait_started(1).await;
        first.stop.cancel();
        fixture.drive(worker).await.unwrap();
        fixture.work.release(10);
        let next = fixture.with_worker(accept).await;
        assert_eq!(fixture.drive(next.final_status(&accepted)).await["status"], final_status);
        let result = next.get(expect_accepted(&accepted).1).await;
        assert!(String::from_utf8_lossy(&result.body).contains(body) && result.is_replayed(), "{result:?}");
        assert_eq!(*fixture.work.started.borrow(), runs);
    }
}

#[tokio::test]
async fn handler_timeout_fails_the_operation() {
    let fixture = Fixture::new();
    let server = fixture.with_worker(accept().time_limit(SECOND).retries(1, NO_BACKOFF)).await;
    let (status, result) = run_to_end(&fixture, &server, "hangs").await;
    assert_eq!(
        (&status["status"], result.code(), *fixture.work.started.borrow()),
        (&json!("failed"), "operation-failed".to_owned(), 1)
    );
}

#[tokio::test]
async fn writes_and_messages_commit_only_if_the_policy_stores_the_response() {
    let directory = tempfile::tempdir().unwrap();
    let store = SledStore::open(SledConfig::new(directory.path()).unwrap()).await.unwrap();
    let book = async |Extension(inbox): Extension<Inbox<SledStore>>,
                      Extension(sender): Extension<Sender>,
                      order: String| {
        inbox.tx().await.unwrap().append("books", order.clone()).unwrap();
        sender.send(Message::to("out").payload(order.clone())).unwrap();
        if order == "fails" { StatusCode::BAD_GATEWAY } else { StatusCode::CREATED }
    };
    let routes = Router::new().route("/book", on_post(book));
    let layer = IdempotencyLayer::builder_in_tx(store.clone()).unscoped().outbox(Outbox::new(["out"]));
    let accept = accept().respond(Respond::WhenDone).retries(1, NO_BACKOFF);
    let Accepting { routes, worker, .. } =
        layer.build_accepting(accept, |layer| routes.layer(layer)).unwrap();
    tokio::spawn(async move { worker.run(CancellationToken::new()).await });
    let server = serve(routes).await;
    for (order, status) in [("fails", 502), ("fine", 201), ("fails", 502), ("fine", 201)] {
        assert_eq!(fetch(server, post("/book", order, order)).await.status, status);
    }
    let sent = outbox_messages(&store).await;
    assert_eq!(
        (store.view("books").unwrap().len().unwrap(), sent.len(), &**sent[0].payload().unwrap()),
        (1, 1, &b"fine"[..])
    );
}

#[tokio::test]
async fn worker_without_the_route_postpones_the_request_and_finally_parks_it() {
    for is_deployed in [true, false] {
        let fixture = Fixture::new();
        let mut new = fixture.serve(fixture.layer(), accept()).await;
        let mut old = fixture
            .serve_routes(fixture.layer(), accept(), Router::new().route("/other", on_post(echo)))
            .await;
        let (jobs, accepted) =
            (old.worker.as_ref().unwrap().jobs().clone(), new.fetch(post("/reports", "k1", "unknown")).await);
        let (worker, started) = (old.start_worker(), fixture.clock.monotonic());
        fixture.drive(fixture.clock.sleep(25 * SECOND)).await;
        expect_accepted(&new.get(expect_accepted(&accepted).1).await);
        if !is_deployed {
            fixture.clock.advance(15 * 60 * SECOND - (fixture.clock.monotonic() - started));
            assert_eq!(fixture.drive(new.final_status(&accepted)).await["status"], "failed");
            assert!(jobs.redrive(&jobs.dead_letters(1).await.unwrap()[0]).await.unwrap());
        }
        old.stop.cancel();
        fixture.drive(worker).await.unwrap();
        fixture.work.release(1);
        new.start_worker();
        // This 404 comes from the handler, not from the router.
        assert_eq!(
            (&fixture.drive(new.final_status(&accepted)).await["response"]["status"], fixture.work.effects()),
            (&json!(404), 1)
        );
    }
}

#[tokio::test]
async fn requests_for_a_new_route_move_to_the_worker_that_has_it() {
    let fixture = Fixture::new();
    let mut old =
        fixture.serve_routes(fixture.layer(), accept(), Router::new().route("/other", on_post(echo))).await;
    let mut new = fixture.serve(fixture.layer(), accept()).await;
    old.start_worker();
    fixture.work.release(20);
    for key in 0..20 {
        expect_accepted(&new.fetch(post("/reports", &format!("k{key}"), "unknown")).await);
    }
    fixture.drive(fixture.clock.sleep(SECOND)).await;
    new.start_worker();
    fixture.drive(fixture.clock.sleep(5 * SECOND)).await;
    assert_eq!(fixture.work.effects(), 20);
}

#[tokio::test]
async fn unknown_result_of_recover_ends_the_operation_unless_it_may_run_again() {
    let unknown = || accept().recover(async |_| Ok(Recovered::Unknown));
    for (accept, final_status, runs) in
        [(unknown().on_unknown(OnUnknown::RunAgain), "succeeded", 2), (unknown(), "interrupted", 1)]
    {
        let fixture = Fixture::new();
        let mut first = fixture.serve(fixture.layer(), accept.clone()).await;
        let (worker, accepted) = (first.start_worker(), first.fetch(post("/reports", "slow", "slow")).await);
        fixture.work.wait_started(1).await;
        first.stop.cancel();
        fixture.drive(worker).await.unwrap();
        fixture.work.release(10);
        let next = fixture.with_worker(accept).await;
        assert_eq!(fixture.drive(next.final_status(&accepted)).await["status"], final_status);
        assert_eq!(*fixture.work.started.borrow(), runs);
    }
}
