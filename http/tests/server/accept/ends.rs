//! How an operation ends when it does not simply succeed.

use einmal::outbox::{Message, Outbox, Sender};
use einmal::{Backoff, Failure, OnUnknown, Recovered, SledConfig, SledStore};
use einmal_http::{Inbox, Operation};

use super::*;

const AT_ONCE: Backoff = Backoff { initial: Duration::ZERO, factor: 1.0, max: Duration::ZERO };

/// Its status, and its result.
async fn end_of(bench: &Bench, server: &Server, order: &'static str) -> (Value, Reply) {
    let accepted = server.ask(post("/reports", &order.replace(' ', "-"), order)).await;
    let (status, result) =
        (bench.drive(server.end(&accepted)).await, server.get(addresses(&accepted).1).await);
    let again = server.ask(post("/reports", &order.replace(' ', "-"), order)).await;
    assert_eq!(
        (again.status, &again.body, again.is_replayed(), result.is_replayed()),
        (result.status, &result.body, true, true)
    );
    (status, result)
}

#[tokio::test]
async fn every_response_is_final() {
    let bench = Bench::new();
    let server = bench.working(accept()).await;
    bench.work.let_go(100);
    let (status, result) = end_of(&bench, &server, "fails").await;
    assert_eq!(
        (&status["status"], &status["error"]["status"], &*result.body),
        (&json!("failed"), &json!(502), &b"failure 1"[..])
    );
    let (status, result) = end_of(&bench, &server, "problem").await;
    assert_eq!((&status["error"], result.status), (&json!({ "title": "taken" }), StatusCode::CONFLICT));
    let (status, result) = end_of(&bench, &server, "panics").await;
    assert_eq!(
        (&status["error"]["code"], result.code()),
        (&json!("handler-panicked"), "handler-panicked".to_owned())
    );

    let (status, result) = end_of(&bench, &server, "long").await;
    assert_eq!((&status["status"], &status["response"]["body_kept"]), (&json!("succeeded"), &json!(false)));
    assert_eq!(status["response"]["headers"]["location"], "/reports/1");
    assert_eq!(
        (result.status, result.header("location"), result.body.len()),
        (StatusCode::CREATED, Some("/reports/1"), 0)
    );
    assert_eq!(
        (result.header("idempotent-body-not-kept"), result.header("content-type")),
        (Some("true"), None)
    );
    assert_eq!(bench.work.effects(), 4);
}

#[tokio::test]
async fn with_retries_the_last_response_is() {
    let bench = Bench::new();
    let server = bench.working(accept().retries(3, AT_ONCE)).await;
    bench.work.let_go(100);
    assert_eq!(end_of(&bench, &server, "fails").await.1.body, "failure 3");
    assert_eq!(end_of(&bench, &server, "panics").await.1.code(), "handler-panicked");
    assert_eq!(end_of(&bench, &server, "fine").await.1.body, "effect 7");
}

#[tokio::test]
async fn delete_keeps_a_handler_from_starting_and_asks_one_that_runs() {
    let bench = Bench::new();
    let mut server = bench.serve(bench.layer(), accept()).await;
    let cancel = async |server: &Server, accepted: &Reply| {
        let asked = server.ask(at("DELETE", addresses(accepted).0)).await;
        assert_eq!((asked.status, &json(&asked)["cancel_requested"]), (StatusCode::ACCEPTED, &json!(true)));
    };
    let waits = server.ask(post("/reports", "k1", "")).await;
    cancel(&server, &waits).await;
    server.work();
    let (agrees, goes_on) = (
        server.ask(post("/reports", "k2", "can be cancelled")).await,
        server.ask(post("/reports", "k3", "")).await,
    );
    bench.work.wait_began(2).await;
    for accepted in [&agrees, &goes_on] {
        cancel(&server, accepted).await;
    }
    for accepted in [&waits, &agrees] {
        assert_eq!(bench.drive(server.end(accepted)).await["status"], "canceled");
        assert_eq!(server.get(addresses(accepted).1).await.code(), "canceled");
    }
    bench.work.let_go(10);
    server.end(&goes_on).await;
    let too_late = server.ask(at("DELETE", addresses(&goes_on).0)).await;
    assert_eq!((too_late.status, &json(&too_late)["status"]), (StatusCode::OK, &json!("succeeded")));
    assert_eq!((*bench.work.began.borrow(), bench.work.effects()), (2, 1));
}

#[tokio::test]
async fn a_run_that_a_shutdown_cuts_off_runs_again_is_recovered_or_ends_as_interrupted() {
    let asked = std::sync::Arc::new(std::sync::atomic::AtomicU32::new(0));
    let recover = move |request: Request<Bytes>| {
        let is_away = asked.fetch_add(1, std::sync::atomic::Ordering::SeqCst) < 2;
        let found = format!("found {}", request.extensions().get::<Operation>().unwrap().key().id());
        async move {
            if is_away {
                Err(Failure::retry("away"))
            } else {
                Ok(Recovered::Done(http::Response::new(found.into())))
            }
        }
    };
    let cases = [
        (accept(), "succeeded", "effect 1", 2),
        (accept().recover(recover), "succeeded", "found slow", 1),
        (accept().on_unknown(OnUnknown::Park), "interrupted", "interrupted: outcome unknown", 1),
    ];
    for (accept, ends, body, runs) in cases {
        let bench = Bench::new();
        let mut first = bench.serve(bench.layer(), accept.clone()).await;
        let (working, accepted) = (first.work(), first.ask(post("/reports", "slow", "slow")).await);
        bench.work.wait_began(1).await;
        first.stop.cancel();
        bench.drive(working).await.unwrap();
        bench.work.let_go(10);
        let next = bench.working(accept).await;
        assert_eq!(bench.drive(next.end(&accepted)).await["status"], ends);
        let result = next.get(addresses(&accepted).1).await;
        assert!(String::from_utf8_lossy(&result.body).contains(body) && result.is_replayed(), "{result:?}");
        assert_eq!(*bench.work.began.borrow(), runs);
    }
}

#[tokio::test]
async fn a_handler_that_runs_too_long_has_failed() {
    let bench = Bench::new();
    let server = bench.working(accept().max_run(SECOND)).await;
    let (status, result) = end_of(&bench, &server, "hangs").await;
    assert_eq!(
        (&status["status"], result.code(), *bench.work.began.borrow()),
        (&json!("failed"), "operation-failed".to_owned(), 1)
    );
}

#[tokio::test]
async fn what_a_handler_wrote_and_sent_stays_only_with_a_response_that_the_policy_keeps() {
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
    let Accepting { routes, worker, .. } =
        layer.build_accepting(accept().respond(Respond::WhenDone), |layer| routes.layer(layer)).unwrap();
    tokio::spawn(async move { worker.run(CancellationToken::new()).await });
    let server = serve(routes).await;
    for (order, status) in [("fails", 502), ("fine", 201), ("fails", 502), ("fine", 201)] {
        assert_eq!(ask(server, post("/book", order, order)).await.status, status);
    }
    let sent = waiting(&store).await;
    assert_eq!(
        (store.view("books").unwrap().len().unwrap(), sent.len(), &**sent[0].payload().unwrap()),
        (1, 1, &b"fine"[..])
    );
}

#[tokio::test]
async fn a_process_without_the_route_leaves_the_request_to_the_next_and_in_the_end_to_a_person() {
    for is_deployed in [true, false] {
        let bench = Bench::new();
        let mut new = bench.serve(bench.layer(), accept()).await;
        let mut old =
            bench.serve_routes(bench.layer(), accept(), Router::new().route("/other", on_post(echo))).await;
        let (jobs, accepted) =
            (old.worker.as_ref().unwrap().jobs().clone(), new.ask(post("/reports", "k1", "unknown")).await);
        let (working, began) = (old.work(), bench.clock.monotonic());
        bench.drive(bench.clock.sleep(25 * SECOND)).await;
        addresses(&new.get(addresses(&accepted).1).await);
        if !is_deployed {
            bench.clock.advance(15 * 60 * SECOND - (bench.clock.monotonic() - began));
            assert_eq!(bench.drive(new.end(&accepted)).await["status"], "failed");
            assert!(jobs.redrive(&jobs.dead_letters(1).await.unwrap()[0]).await.unwrap());
        }
        old.stop.cancel();
        bench.drive(working).await.unwrap();
        bench.work.let_go(1);
        new.work();
        // This one is the handler's.
        assert_eq!(
            (&bench.drive(new.end(&accepted)).await["response"]["status"], bench.work.effects()),
            (&json!(404), 1)
        );
    }
}
