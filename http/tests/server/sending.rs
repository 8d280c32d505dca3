//! What a handler sends and its response: both are stored, or neither.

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
    IdempotencyLayer, IdempotencyLayerBuilder, Inbox, MissingKey, OnStoreError, ResponsePolicy,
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

struct Bench {
    clock: ManualClock,
    work: Work,
    store: TestStore,
    senders: Arc<Mutex<Vec<Sender>>>,
    server: SocketAddr,
}

impl Bench {
    /// Whose handler sends its request's body, and then does what that says.
    async fn new(change: impl FnOnce(IdempotencyLayerBuilder) -> IdempotencyLayerBuilder) -> Self {
        let (clock, work, senders) = (ManualClock::new(), Work::default(), Arc::<Mutex<Vec<_>>>::default());
        let (store, handled, kept) = (store(&clock), work.clone(), Arc::clone(&senders));
        let pay = on_post(move |Extension(sender): Extension<Sender>, body: String| async move {
            sender.send(message(&body)).unwrap();
            kept.lock().unwrap().push(sender);
            handled.run().await;
            assert_ne!(body, "panics", "the handler's fault");
            if body == "fails" { StatusCode::INTERNAL_SERVER_ERROR } else { StatusCode::OK }
        });
        let layer = change(layer(&clock, &store).outbox(Outbox::new(["out"]))).build().unwrap();
        let server = serve(Router::new().route("/pay", pay).layer(layer)).await;
        Self { clock, work, store, senders, server }
    }

    async fn sent(&self) -> Vec<Outgoing> {
        waiting(self.store.inner()).await
    }

    fn assert_closed(&self) {
        for sender in &*self.senders.lock().unwrap() {
            assert_eq!(sender.send(message("late")), Err(SendError::Closed));
        }
    }

    /// The next request finds the store away, and asks twice.
    fn fail_claims(&self) {
        (1..=2).for_each(|nth| self.store.faults().at(Method::ClaimMany, nth, Fault::ErrorBefore));
    }
}

#[tokio::test]
async fn messages_are_stored_with_the_response_once_and_continue_its_trace() {
    const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    let bench = Bench::new(|layer| layer).await;
    let mut request = post("/pay", "k1", "paid");
    for (name, value) in [("traceparent", PARENT), ("tracestate", "a=1"), ("authorization", "secret")] {
        request.headers_mut().insert(name, value.parse().unwrap());
    }
    let first = send(bench.server, request);
    bench.work.wait_began(1).await;
    assert!(bench.sent().await.is_empty());
    bench.work.let_go(10);
    assert_eq!(first.await.unwrap().status, StatusCode::OK);
    assert!(ask(bench.server, post("/pay", "k1", "paid")).await.is_replayed());
    let sent = bench.sent().await;
    assert_eq!(
        (texts(&sent), sent[0].traceparent(), sent[0].headers().count()),
        (vec!["paid"], Some(PARENT), 2)
    );
    bench.assert_closed();
}

#[tokio::test]
async fn nothing_is_sent_with_a_response_that_is_not_kept_nor_after_a_panic() {
    use ResponsePolicy::{Deterministic, Everything};
    for (body, policy, sent) in [
        ("fails", Deterministic, 0),
        ("panics", Deterministic, 0),
        ("panics", Everything, 0),
        ("fails", Everything, 1),
    ] {
        let bench = Bench::new(|layer| layer.responses(policy)).await;
        bench.work.let_go(10);
        assert_eq!(
            ask(bench.server, post("/pay", "k1", body)).await.status,
            StatusCode::INTERNAL_SERVER_ERROR
        );
        assert_eq!(bench.sent().await.len(), sent, "{body}");
        bench.assert_closed();
    }
}

#[tokio::test]
async fn without_a_claim_messages_are_stored_by_themselves() {
    let mode = ModeSwitch::default();
    let bench = Bench::new(|layer| {
        layer.mode(mode.clone()).missing_header(MissingKey::Pass).on_store_error(OnStoreError::Run)
    })
    .await;
    bench.work.let_go(100);
    for (round, now) in [Mode::Off, Mode::Observe, Mode::Enforce].into_iter().enumerate() {
        mode.set(now);
        let key = format!("{now:?}");
        for (body, status) in [("fails", StatusCode::INTERNAL_SERVER_ERROR), ("paid", StatusCode::OK)] {
            assert_eq!(ask(bench.server, without_key(body)).await.status, status);
            if now == Mode::Enforce {
                bench.fail_claims();
            }
            assert_eq!(ask(bench.server, post("/pay", &format!("{key}-{body}"), body)).await.status, status);
        }
        assert_eq!(texts(&bench.sent().await), vec!["paid"; 2 * (round + 1)], "{now:?}");
    }
    bench.assert_closed();
}

#[tokio::test]
async fn no_client_gets_a_success_whose_messages_are_lost() {
    for way in ["off", "observe", "no key", "store ignored", "claimed"] {
        let bench = Bench::new(|layer| match way {
            "off" => layer.mode(Mode::Off),
            "observe" => layer.mode(Mode::Observe),
            _ => layer.missing_header(MissingKey::Pass).on_store_error(OnStoreError::Run).only_process(true),
        })
        .await;
        if way == "store ignored" {
            bench.fail_claims();
        }
        let reply = send(
            bench.server,
            if way == "no key" { without_key("paid") } else { post("/pay", "k1", "paid") },
        );
        bench.work.wait_began(1).await;
        bench.store.faults().down(true);
        bench.work.let_go(1);
        let reply = in_time(&bench.clock, reply).await;
        assert_eq!(
            (reply.status, reply.code().as_str()),
            (StatusCode::SERVICE_UNAVAILABLE, "not-committed"),
            "{way}"
        );
    }
}

#[tokio::test]
async fn a_full_outbox_starts_no_handler_and_repeats_are_answered() {
    let mode = ModeSwitch::default();
    let bench = Bench::new(|layer| {
        let outbox = Outbox::new(["other"]).destination("out", Bound { messages: 1, bytes: 1 << 20 });
        layer
            .outbox(outbox)
            .mode(mode.clone())
            .missing_header(MissingKey::Pass)
            .on_store_error(OnStoreError::Run)
    })
    .await;
    bench.work.let_go(100);
    assert_eq!(ask(bench.server, post("/pay", "k1", "paid")).await.status, StatusCode::OK);
    assert!(ask(bench.server, post("/pay", "k1", "paid")).await.is_replayed());
    for now in [Mode::Enforce, Mode::Observe, Mode::Off] {
        mode.set(now);
        for request in [post("/pay", "k2", "paid"), without_key("paid")] {
            let reply = ask(bench.server, request).await;
            let refused = (reply.status, reply.code(), reply.header("retry-after"));
            assert_eq!(refused, (StatusCode::SERVICE_UNAVAILABLE, "full".to_owned(), Some("1")), "{now:?}");
        }
    }
    assert_eq!(bench.work.effects(), 1);
}

#[tokio::test]
async fn a_wrong_outbox_is_refused_when_the_layer_is_built() {
    let clock = ManualClock::new();
    let built = layer(&clock, &store(&clock)).outbox(Outbox::new([""; 0])).build();
    assert_eq!(built.unwrap_err().field(), "outbox");
}

async fn count(work: Work, inbox: Inbox<SledStore>, sender: Sender, body: String) -> Response {
    let next = inbox.tx().await.unwrap().get("counter", b"n").unwrap().map_or(0, |n| n[0]) + 1;
    inbox.tx().await.unwrap().put("counter", b"n", [next]).unwrap();
    sender.send(message(&next.to_string()).named("counted")).unwrap();
    work.run().await;
    if body == "is taken" {
        inbox.roll_back().unwrap();
        sender.send(message("taken").named("counted")).unwrap();
        return StatusCode::UNPROCESSABLE_ENTITY.into_response();
    }
    StatusCode::OK.into_response()
}

#[tokio::test]
async fn messages_share_the_fate_of_what_is_written_in_the_inbox() {
    let (work, directory, mode) = (Work::default(), tempfile::tempdir().unwrap(), ModeSwitch::default());
    let store = SledStore::open(SledConfig::new(directory.path().join("store")).unwrap()).await.unwrap();
    let layer = IdempotencyLayer::builder_in_tx(store.clone()).unscoped().outbox(Outbox::new(["out"]));
    let handled = work.clone();
    let pay = on_post(move |inbox: Extension<Inbox<SledStore>>, sender: Extension<Sender>, body: String| {
        count(handled.clone(), inbox.0, sender.0, body)
    });
    let server =
        serve(Router::new().route("/pay", pay).layer(layer.mode(mode.clone()).build().unwrap())).await;

    // Both have sent "1", and one runs again.
    let both = ["k1", "k2"].map(|key| send(server, post("/pay", key, "counts")));
    work.wait_began(2).await;
    work.let_go(100);
    for reply in both {
        assert_eq!(reply.await.unwrap().status, StatusCode::OK);
    }
    assert_eq!((texts(&waiting(&store).await), work.effects()), (vec!["1", "2"], 3));

    assert_eq!(ask(server, post("/pay", "k3", "is taken")).await.status, StatusCode::UNPROCESSABLE_ENTITY);
    mode.set(Mode::Off);
    assert_eq!(ask(server, post("/pay", "k4", "counts")).await.status, StatusCode::OK);
    assert_eq!(texts(&waiting(&store).await), ["1", "2", "3", "taken"]);
}
