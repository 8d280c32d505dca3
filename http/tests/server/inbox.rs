//! A handler's own writes and its response: both are kept, or neither.

use std::net::SocketAddr;
use std::time::Duration;

use crate::common::*;
use axum::response::{IntoResponse, Response};
use axum::routing::post as on_post;
use axum::{Extension, Router};
use einmal::claim::{ClaimAnswer, ClaimRequest, Token};
use einmal::{DedupKey, DedupStoreExt, MessageId, Mode, ModeSwitch, Policy, Scope, SledConfig, SledStore};
use einmal_http::{
    IdempotencyLayer, IdempotencyLayerBuilder, Inbox, MissingKey, OnStoreError, Operation, ResponsePolicy,
};
use einmal_testkit::ManualClock;
use http::{Request, StatusCode};
use http_body_util::Full;

struct Bench {
    clock: ManualClock,
    work: Work,
    store: SledStore,
    server: SocketAddr,
    _directory: tempfile::TempDir,
}

impl Bench {
    /// Whose handler writes a row, and then does what its request's body says.
    async fn new(change: impl FnOnce(IdempotencyLayerBuilder) -> IdempotencyLayerBuilder) -> Self {
        let (clock, work, directory) = (ManualClock::new(), Work::default(), tempfile::tempdir().unwrap());
        let config = SledConfig::builder(directory.path().join("store")).clock(clock.shared());
        let store = SledStore::open(config.build().unwrap()).await.unwrap();
        let layer = IdempotencyLayer::builder_in_tx(store.clone()).unscoped().clock(clock.shared());
        let handled = work.clone();
        let pay = on_post(
            move |inbox: Extension<Inbox<SledStore>>,
                  operation: Option<Extension<Operation>>,
                  body: String| {
                pay(handled.clone(), inbox.0, operation.is_some_and(|o| o.is_first_attempt()), body)
            },
        );
        let server = serve(Router::new().route("/pay", pay).layer(change(layer).build().unwrap())).await;
        Self { clock, work, store, server, _directory: directory }
    }

    fn rows(&self) -> Vec<String> {
        let rows = self.store.view("ledger").unwrap().scan(None, 100).unwrap();
        rows.into_iter().map(|(_, row)| String::from_utf8(row.to_vec()).unwrap()).collect()
    }
}

async fn pay(work: Work, inbox: Inbox<SledStore>, first: bool, body: String) -> Response {
    let counted = inbox.tx().await.unwrap().get("counter", b"n").unwrap().map_or(0, |n| n[0]);
    inbox.tx().await.unwrap().append("ledger", body.as_bytes()).unwrap();
    let effect = format!("effect {}", work.run().await);
    match body.as_str() {
        "panics" if first => panic!("the handler's fault"),
        "fails" if first => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        "conflicts" if first => StatusCode::CONFLICT.into_response(),
        "counts" => {
            inbox.tx().await.unwrap().put("counter", b"n", [counted + 1]).unwrap();
            (counted + 1).to_string().into_response()
        }
        "is taken" => {
            inbox.roll_back().unwrap();
            (StatusCode::UNPROCESSABLE_ENTITY, effect).into_response()
        }
        "goes on" => {
            let (begun, has_begun) = tokio::sync::oneshot::channel();
            tokio::spawn(async move {
                let _tx = inbox.tx().await.unwrap();
                assert!(inbox.tx().await.is_err() && inbox.roll_back().is_err(), "nobody waits for himself");
                begun.send(()).unwrap();
                std::future::pending::<()>().await;
            });
            has_begun.await.unwrap();
            effect.into_response()
        }
        _ => effect.into_response(),
    }
}

#[tokio::test]
async fn a_response_that_is_kept_is_committed_with_its_effect_and_any_other_rolls_back() {
    for body in ["panics", "fails", "conflicts"] {
        let bench = Bench::new(|layer| layer).await;
        bench.work.let_go(10);
        let failed = ask(bench.server, post("/pay", "k1", body)).await;
        assert!(!failed.status.is_success() && bench.rows().is_empty(), "{body}: {failed:?}");
        let done = ask(bench.server, post("/pay", "k1", body)).await;
        assert_eq!((&done.body[..], bench.rows()), (&b"effect 2"[..], vec![body.to_owned()]));
        let again = ask(bench.server, post("/pay", "k1", body)).await;
        assert_eq!((&again.body, again.is_replayed(), bench.rows().len()), (&done.body, true, 1));
    }
}

/// With a 500 that is kept, as for every other.
#[tokio::test]
async fn what_was_written_before_a_panic_is_rolled_back_also_where_its_500_is_kept() {
    let bench = Bench::new(|layer| layer.responses(ResponsePolicy::Everything)).await;
    bench.work.let_go(10);
    for replayed in [false, true] {
        let reply = ask(bench.server, post("/pay", "k1", "panics")).await;
        assert_eq!((reply.status, reply.is_replayed()), (StatusCode::INTERNAL_SERVER_ERROR, replayed));
    }
    assert_eq!((bench.rows().len(), bench.work.effects()), (0, 1));
}

#[tokio::test]
async fn a_refusal_can_be_kept_without_what_was_written() {
    let bench = Bench::new(|layer| layer).await;
    bench.work.let_go(10);
    for replayed in [false, true] {
        let reply = ask(bench.server, post("/pay", "k1", "is taken")).await;
        assert_eq!((reply.status, reply.is_replayed()), (StatusCode::UNPROCESSABLE_ENTITY, replayed));
    }
    assert!(bench.rows().is_empty());
}

#[tokio::test]
async fn who_has_lost_its_claim_leaves_nothing() {
    let bench = Bench::new(|layer| layer).await;
    let first = send(bench.server, post("/pay", "k1", "100"));
    bench.work.wait_began(1).await;
    // Another takes over before it can be renewed.
    bench.clock.advance(Duration::from_secs(31));
    let key = DedupKey::new(Scope::new("http:").unwrap(), MessageId::new("k1").unwrap());
    let (token, rules) = (Token::random(), Policy::default().rules());
    let claim = ClaimRequest { key, token, fingerprint: None, rules, started: false, group: None };
    let taken = bench.store.claim(claim).await.unwrap();
    let ClaimAnswer::Acquired(claim) = taken else { panic!("{taken:?}") };
    bench.work.let_go(10);
    let reply = first.await.unwrap();
    assert_eq!((reply.status, bench.rows().len()), (StatusCode::SERVICE_UNAVAILABLE, 0), "{reply:?}");
    bench.store.release(&claim, Duration::ZERO).await.unwrap();
    assert_eq!(ask(bench.server, post("/pay", "k1", "100")).await.status, StatusCode::OK);
    assert_eq!(bench.rows(), ["100"]);
}

#[tokio::test]
async fn what_is_still_written_when_the_response_is_given_is_not_cut_in_two() {
    let bench = Bench::new(|layer| layer).await;
    bench.work.let_go(10);
    let reply = ask(bench.server, post("/pay", "k1", "goes on")).await;
    assert_eq!((reply.status, reply.code().as_str()), (StatusCode::SERVICE_UNAVAILABLE, "not-committed"));
    assert!(bench.rows().is_empty());
}

/// Two have read a counter before either has written it.
#[tokio::test]
async fn a_handler_that_is_outrun_runs_again_and_its_client_notices_nothing() {
    let bench = Bench::new(|layer| layer).await;
    let both = ["k1", "k2"].map(|key| send(bench.server, post("/pay", key, "counts")));
    bench.work.wait_began(2).await;
    bench.work.let_go(2);
    bench.work.wait_began(3).await;
    bench.work.let_go(1);
    let mut numbers = Vec::new();
    for reply in both {
        numbers.push(reply.await.unwrap().body);
    }
    numbers.sort();
    assert_eq!((&numbers[..], bench.rows().len()), (&["1".into(), "2".into()][..], 2));
}

#[tokio::test]
async fn without_a_claim_the_writes_are_committed_all_the_same() {
    let mode = ModeSwitch::new(Mode::Off);
    let bench =
        Bench::new(|layer| layer.mode(mode.clone()).missing_header(MissingKey::Pass).max_request_body(10))
            .await;
    bench.work.let_go(100);
    let without = |body: &'static str| Request::post("/pay").header("host", "test").body(Full::from(body));
    let mut rows = 0;
    for now in [Mode::Off, Mode::Observe, Mode::Enforce] {
        mode.set(now);
        for _ in 0..2 {
            assert_eq!(ask(bench.server, without("100").unwrap()).await.status, StatusCode::OK);
            let taken = ask(bench.server, without("is taken").unwrap()).await;
            assert_eq!(taken.status, StatusCode::UNPROCESSABLE_ENTITY);
            rows += 1;
            assert_eq!(bench.rows().len(), rows, "{now:?}");
        }
        if now != Mode::Enforce {
            for (key, body) in [("k1", "100"), ("k1", "100"), ("k2", "longer than 10")] {
                assert_eq!(ask(bench.server, post("/pay", key, body)).await.status, StatusCode::OK);
                rows += 1;
                assert_eq!(bench.rows().len(), rows, "{now:?} {key}");
            }
            let fails = ask(bench.server, post("/pay", &format!("{now:?}"), "fails")).await;
            assert_eq!(
                fails.status.is_success(),
                now == Mode::Off,
                "it is told its operation in `Observe` only"
            );
            rows += usize::from(now == Mode::Off);
        }
    }
    assert!(ask(bench.server, post("/pay", "k1", "100")).await.is_replayed(), "what was observed first");
    assert_eq!(bench.rows().len(), rows);
}

#[tokio::test]
async fn handlers_that_write_in_the_store_cant_run_without_it() {
    let directory = tempfile::tempdir().unwrap();
    let store = SledStore::open(SledConfig::new(directory.path().join("store")).unwrap()).await.unwrap();
    let layer = IdempotencyLayer::builder_in_tx(store).unscoped().on_store_error(OnStoreError::Run);
    assert_eq!(layer.build().unwrap_err().field(), "on_store_error");
}
