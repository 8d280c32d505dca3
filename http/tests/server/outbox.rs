//! Tests that a handler's outbox messages and its response are stored together or not at all.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use crate::common::*;
use axum::response::{IntoResponse, Response};
use axum::routing::post as on_post;
use axum::{Extension, Router};
use einmal::outbox::{Bound, Message, Outbox, SendError, Sender};
use einmal::relay::Outgoing;
use einmal::{Mode, ModeSwitch, SledConfig, SledStore};
use einmal_http::{
    IdempotencyLayer, IdempotencyLayerBuilder, Inbox, MissingKey, OnStoreError, ResponsePolicy, Writes,
};
use einmal_testkit::{Fault, ManualClock, Method};
use http::{Request, StatusCode};
use http_body_util::Full;

fn message(text: &str) -> Message {
    Message::to("out").payload(text.to_owned())
}

fn texts(messages: &[Outgoing]) -> Vec<&str> {
    let mut texts: Vec<_> =
        messages.iter().map(|it| std::str::from_utf8(it.payload().unwrap()).unwrap()).collect();
    texts.sort_unstable();
    texts
}

fn without_key(body: &'static str) -> Request<Full<bytes::Bytes>> {
    Request::post("/pay").header("host", "test").body(Full::from(body)).unwrap()
}

struct Fixture {
    clock: ManualClock,
    work: GatedHandler,
    store: TestStore,
    senders: Arc<Mutex<Vec<Sender>>>,
    server: SocketAddr,
}

impl Fixture {
    /// Starts a server whose handler sends the request body as a message. The handler then panics if the body is
    /// `panics`, responds with 500 if it is `fails`, and otherwise responds with 200.
    async fn new(change: impl FnOnce(IdempotencyLayerBuilder) -> IdempotencyLayerBuilder) -> Self {
        let (clock, work, senders) =
            (ManualClock::new(), GatedHandler::default(), Arc::<Mutex<Vec<_>>>::default());
        let (store, handled, captured) = (store(&clock), work.clone(), Arc::clone(&senders));
        let pay = on_post(move |Extension(sender): Extension<Sender>, body: String| async move {
            sender.send(message(&body)).unwrap();
            captured.lock().unwrap().push(sender);
            handled.run().await;
            assert_ne!(body, "panics", "deliberate handler panic");
            if body == "fails" { StatusCode::INTERNAL_SERVER_ERROR } else { StatusCode::OK }
        });
        let layer = change(layer(&clock, &store).outbox(Outbox::new(["out"]))).build().unwrap();
        let server = serve(Router::new().route("/pay", pay).layer(layer)).await;
        Self { clock, work, store, senders, server }
    }

    async fn queued_messages(&self) -> Vec<Outgoing> {
        outbox_messages(self.store.inner()).await
    }

    /// Asserts that the senders of all finished requests refuse further messages.
    fn assert_closed(&self) {
        for sender in &*self.senders.lock().unwrap() {
            assert_eq!(sender.send(message("late")), Err(SendError::Closed));
        }
    }

    /// Makes the next request's claim fail. The layer tries a claim twice, so both calls fail.
    fn fail_claims(&self) {
        (1..=2).for_each(|nth| self.store.faults().at(Method::ClaimMany, nth, Fault::ErrorBefore));
    }
}

#[tokio::test]
async fn messages_are_stored_with_the_response_once_and_continue_its_trace() {
    const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    let fixture = Fixture::new(|layer| layer).await;
    let mut request = post("/pay", "k1", "paid");
    for (name, value) in [("traceparent", PARENT), ("tracestate", "a=1"), ("authorization", "secret")] {
        request.headers_mut().insert(name, value.parse().unwrap());
    }
    let first = send(fixture.server, request);
    fixture.work.wait_started(1).await;
    assert!(fixture.queued_messages().await.is_empty());
    fixture.work.release(10);
    assert_eq!(first.await.unwrap().status, StatusCode::OK);
    assert!(fetch(fixture.server, post("/pay", "k1", "paid")).await.is_replayed());
    let sent = fixture.queued_messages().await;
    assert_eq!(
        (texts(&sent), sent[0].traceparent(), sent[0].headers().count()),
        (vec!["paid"], Some(PARENT), 2)
    );
    fixture.assert_closed();
}

#[tokio::test]
async fn messages_are_discarded_after_a_panic_or_an_unstored_response() {
    use ResponsePolicy::{Deterministic, Everything};
    for (body, policy, sent) in [
        ("fails", Deterministic, 0),
        ("panics", Deterministic, 0),
        ("panics", Everything, 0),
        ("fails", Everything, 1),
    ] {
        let fixture = Fixture::new(|layer| layer.responses(policy).on_error_response(Writes::Commit)).await;
        fixture.work.release(10);
        assert_eq!(
            fetch(fixture.server, post("/pay", "k1", body)).await.status,
            StatusCode::INTERNAL_SERVER_ERROR
        );
        assert_eq!(fixture.queued_messages().await.len(), sent, "{body}");
        fixture.assert_closed();
    }
}

#[tokio::test]
async fn messages_are_stored_without_a_claim() {
    let mode = ModeSwitch::default();
    let fixture = Fixture::new(|layer| {
        layer.mode(mode.clone()).missing_header(MissingKey::Pass).on_store_error(OnStoreError::Run)
    })
    .await;
    fixture.work.release(100);
    for (round, now) in [Mode::Off, Mode::Observe, Mode::Enforce].into_iter().enumerate() {
        mode.set(now);
        let key = format!("{now:?}");
        for (body, status) in [("fails", StatusCode::INTERNAL_SERVER_ERROR), ("paid", StatusCode::OK)] {
            assert_eq!(fetch(fixture.server, without_key(body)).await.status, status);
            if now == Mode::Enforce {
                fixture.fail_claims();
            }
            assert_eq!(
                fetch(fixture.server, post("/pay", &format!("{key}-{body}"), body)).await.status,
                status
            );
        }
        assert_eq!(texts(&fixture.queued_messages().await), vec!["paid"; 2 * (round + 1)], "{now:?}");
    }
    fixture.assert_closed();
}

#[tokio::test]
async fn client_gets_503_if_its_messages_cannot_be_stored() {
    for way in ["off", "observe", "no key", "store ignored", "claimed"] {
        let fixture = Fixture::new(|layer| match way {
            "off" => layer.mode(Mode::Off),
            "observe" => layer.mode(Mode::Observe),
            _ => layer.missing_header(MissingKey::Pass).on_store_error(OnStoreError::Run).only_process(true),
        })
        .await;
        if way == "store ignored" {
            fixture.fail_claims();
        }
        let reply = send(
            fixture.server,
            if way == "no key" { without_key("paid") } else { post("/pay", "k1", "paid") },
        );
        fixture.work.wait_started(1).await;
        fixture.store.faults().down(true);
        fixture.work.release(1);
        let reply = advance_clock_until_done(&fixture.clock, reply).await;
        assert_eq!(
            (reply.status, reply.code().as_str()),
            (StatusCode::SERVICE_UNAVAILABLE, "not-committed"),
            "{way}"
        );
    }
}

#[tokio::test]
async fn full_outbox_refuses_new_requests_but_still_replays() {
    let mode = ModeSwitch::default();
    let fixture = Fixture::new(|layer| {
        let outbox = Outbox::new(["other"]).destination("out", Bound { messages: 1, bytes: 1 << 20 });
        layer
            .outbox(outbox)
            .mode(mode.clone())
            .missing_header(MissingKey::Pass)
            .on_store_error(OnStoreError::Run)
    })
    .await;
    fixture.work.release(100);
    assert_eq!(fetch(fixture.server, post("/pay", "k1", "paid")).await.status, StatusCode::OK);
    assert!(fetch(fixture.server, post("/pay", "k1", "paid")).await.is_replayed());
    for now in [Mode::Enforce, Mode::Observe, Mode::Off] {
        mode.set(now);
        for request in [post("/pay", "k2", "paid"), without_key("paid")] {
            let reply = fetch(fixture.server, request).await;
            let refused = (reply.status, reply.code(), reply.header("retry-after"));
            assert_eq!(refused, (StatusCode::SERVICE_UNAVAILABLE, "full".to_owned(), Some("1")), "{now:?}");
        }
    }
    assert_eq!(fixture.work.effects(), 1);
}

#[tokio::test]
async fn invalid_outbox_is_rejected_at_build() {
    let clock = ManualClock::new();
    let built = layer(&clock, &store(&clock)).outbox(Outbox::new([""; 0])).build();
    assert_eq!(built.unwrap_err().field(), "outbox");
}

async fn count(work: GatedHandler, inbox: Inbox<SledStore>, sender: Sender, body: String) -> Response {
    let next = inbox.tx().await.unwrap().get("counter", b"n").unwrap().map_or(0, |n| n[0]) + 1;
    inbox.tx().await.unwrap().put("counter", b"n", [next]).unwrap();
    sender.send(message(&next.to_string()).named("counted")).unwrap();
    work.run().await;
    if body == "is taken" {
        inbox.roll_back().unwrap();
        sender.send(message("taken").named("counted")).unwrap();
        return (StatusCode::UNPROCESSABLE_ENTITY, Extension(Writes::Commit)).into_response();
    }
    StatusCode::OK.into_response()
}

#[tokio::test]
async fn messages_commit_and_roll_back_with_the_inbox() {
    let (work, directory, mode) =
        (GatedHandler::default(), tempfile::tempdir().unwrap(), ModeSwitch::default());
    let store = SledStore::open(SledConfig::new(directory.path().join("store")).unwrap()).await.unwrap();
    let layer = IdempotencyLayer::builder_in_tx(store.clone()).unscoped().outbox(Outbox::new(["out"]));
    let handled = work.clone();
    let pay = on_post(move |inbox: Extension<Inbox<SledStore>>, sender: Extension<Sender>, body: String| {
        count(handled.clone(), inbox.0, sender.0, body)
    });
    let server =
        serve(Router::new().route("/pay", pay).layer(layer.mode(mode.clone()).build().unwrap())).await;

    // Both handlers send "1". One of them then conflicts and runs again.
    let both = ["k1", "k2"].map(|key| send(server, post("/pay", key, "counts")));
    work.wait_started(2).await;
    work.release(100);
    for reply in both {
        assert_eq!(reply.await.unwrap().status, StatusCode::OK);
    }
    assert_eq!((texts(&outbox_messages(&store).await), work.effects()), (vec!["1", "2"], 3));

    assert_eq!(fetch(server, post("/pay", "k3", "is taken")).await.status, StatusCode::UNPROCESSABLE_ENTITY);
    mode.set(Mode::Off);
    assert_eq!(fetch(server, post("/pay", "k4", "counts")).await.status, StatusCode::OK);
    assert_eq!(texts(&outbox_messages(&store).await), ["1", "2", "3", "taken"]);
}
