//! Tests that a handler's inbox writes and its response are committed together or not at all.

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
    Writes,
};
use einmal_testkit::ManualClock;
use http::{Request, StatusCode};
use http_body_util::Full;

struct Fixture {
    clock: ManualClock,
    work: GatedHandler,
    store: SledStore,
    server: SocketAddr,
    _directory: tempfile::TempDir,
}

impl Fixture {
    /// Starts a server whose handler writes a row. The request body selects what the handler does next; see `pay`.
    async fn new(change: impl FnOnce(IdempotencyLayerBuilder) -> IdempotencyLayerBuilder) -> Self {
        let (clock, work, directory) =
            (ManualClock::new(), GatedHandler::default(), tempfile::tempdir().unwrap());
        let config = SledConfig::builder(directory.path().join("store")).clock(clock.shared());
        let store = SledStore::open(config.build().unwrap()).await.unwrap();
        let layer = IdempotencyLayer::builder_in_tx(store.clone()).unscoped().clock(clock.shared());
        let handled = work.clone();
        let pay = on_post(
            move |inbox: Extension<Inbox<SledStore>>,
                  operation: Option<Extension<Operation>>,
                  body: String| { pay(handled.clone(), inbox.0, operation.is_some(), body) },
        );
        let server = serve(Router::new().route("/pay", pay).layer(change(layer).build().unwrap())).await;
        Self { clock, work, store, server, _directory: directory }
    }

    fn rows(&self) -> Vec<String> {
        let rows = self.store.view("ledger").unwrap().scan(None, 100).unwrap();
        rows.into_iter().map(|(_, row)| String::from_utf8(row.to_vec()).unwrap()).collect()
    }
}

async fn pay(work: GatedHandler, inbox: Inbox<SledStore>, has_key: bool, body: String) -> Response {
    let counted = inbox.tx().await.unwrap().get("counter", b"n").unwrap().map_or(0, |n| n[0]);
    inbox.tx().await.unwrap().append("ledger", body.as_bytes()).unwrap();
    let run = work.run().await;
    let (first, effect) = (run == 1, format!("effect {run}"));
    match body.as_str() {
        "panics" if first => panic!("deliberate handler panic"),
        "fails" if first => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        "keyed" if has_key => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        "conflicts" if first => StatusCode::CONFLICT.into_response(),
        "counts" => {
            inbox.tx().await.unwrap().put("counter", b"n", [counted + 1]).unwrap();
            (counted + 1).to_string().into_response()
        }
        "is taken" => {
            inbox.roll_back().unwrap();
            (StatusCode::UNPROCESSABLE_ENTITY, Extension(Writes::Commit), effect).into_response()
        }
        "goes on" => {
            let (begun, has_begun) = tokio::sync::oneshot::channel();
            tokio::spawn(async move {
                let _tx = inbox.tx().await.unwrap();
                assert!(
                    inbox.tx().await.is_err() && inbox.roll_back().is_err(),
                    "a second access must fail instead of blocking"
                );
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
async fn stored_response_commits_the_writes_and_any_other_rolls_back() {
    for body in ["panics", "fails", "conflicts"] {
        let fixture = Fixture::new(|layer| layer).await;
        fixture.work.release(10);
        let failed = fetch(fixture.server, post("/pay", "k1", body)).await;
        assert!(!failed.status.is_success() && fixture.rows().is_empty(), "{body}: {failed:?}");
        let done = fetch(fixture.server, post("/pay", "k1", body)).await;
        assert_eq!((&done.body[..], fixture.rows()), (&b"effect 2"[..], vec![body.to_owned()]));
        let again = fetch(fixture.server, post("/pay", "k1", body)).await;
        assert_eq!((&again.body, again.is_replayed(), fixture.rows().len()), (&done.body, true, 1));
    }
}

/// Under `Everything`, the 500 of a panic is stored like any other response.
#[tokio::test]
async fn panic_rolls_back_even_if_its_500_is_stored() {
    let fixture = Fixture::new(|layer| layer.responses(ResponsePolicy::Everything)).await;
    fixture.work.release(10);
    for replayed in [false, true] {
        let reply = fetch(fixture.server, post("/pay", "k1", "panics")).await;
        assert_eq!((reply.status, reply.is_replayed()), (StatusCode::INTERNAL_SERVER_ERROR, replayed));
    }
    assert_eq!((fixture.rows().len(), fixture.work.effects()), (0, 1));
}

#[tokio::test]
async fn roll_back_stores_the_response_without_the_writes() {
    let fixture = Fixture::new(|layer| layer).await;
    fixture.work.release(10);
    for replayed in [false, true] {
        let reply = fetch(fixture.server, post("/pay", "k1", "is taken")).await;
        assert_eq!((reply.status, reply.is_replayed()), (StatusCode::UNPROCESSABLE_ENTITY, replayed));
    }
    assert!(fixture.rows().is_empty());
}

#[tokio::test]
async fn lost_claim_rolls_back_the_writes() {
    let fixture = Fixture::new(|layer| layer).await;
    let first = send(fixture.server, post("/pay", "k1", "100"));
    fixture.work.wait_started(1).await;
    // Another owner takes over the key before the lease can be renewed.
    fixture.clock.advance(Duration::from_secs(31));
    let key = DedupKey::new(Scope::new("http:").unwrap(), MessageId::new("k1").unwrap());
    let (token, rules) = (Token::random(), Policy::default().rules());
    let claim = ClaimRequest { key, token, fingerprint: None, rules, started: false, group: None };
    let taken = fixture.store.claim(claim).await.unwrap();
    let ClaimAnswer::Acquired(claim) = taken else { panic!("{taken:?}") };
    fixture.work.release(10);
    let reply = first.await.unwrap();
    assert_eq!((reply.status, fixture.rows().len()), (StatusCode::SERVICE_UNAVAILABLE, 0), "{reply:?}");
    fixture.store.release(&claim, Duration::ZERO).await.unwrap();
    assert_eq!(fetch(fixture.server, post("/pay", "k1", "100")).await.status, StatusCode::OK);
    assert_eq!(fixture.rows(), ["100"]);
}

#[tokio::test]
async fn transaction_still_held_after_the_response_is_not_committed() {
    let fixture = Fixture::new(|layer| layer).await;
    fixture.work.release(10);
    let reply = fetch(fixture.server, post("/pay", "k1", "goes on")).await;
    assert_eq!((reply.status, reply.code().as_str()), (StatusCode::SERVICE_UNAVAILABLE, "not-committed"));
    assert!(fixture.rows().is_empty());
}

/// Both handlers read the counter before either of them writes it.
#[tokio::test]
async fn transaction_conflict_reruns_the_handler_transparently() {
    let fixture = Fixture::new(|layer| layer).await;
    let both = ["k1", "k2"].map(|key| send(fixture.server, post("/pay", key, "counts")));
    fixture.work.wait_started(2).await;
    fixture.work.release(2);
    fixture.work.wait_started(3).await;
    fixture.work.release(1);
    let mut numbers = Vec::new();
    for reply in both {
        numbers.push(reply.await.unwrap().body);
    }
    numbers.sort();
    assert_eq!((&numbers[..], fixture.rows().len()), (&["1".into(), "2".into()][..], 2));
}

#[tokio::test]
async fn writes_are_committed_without_a_claim() {
    let mode = ModeSwitch::new(Mode::Off);
    let fixture =
        Fixture::new(|layer| layer.mode(mode.clone()).missing_header(MissingKey::Pass).max_request_body(10))
            .await;
    fixture.work.release(100);
    let without = |body: &'static str| Request::post("/pay").header("host", "test").body(Full::from(body));
    let mut rows = 0;
    for now in [Mode::Off, Mode::Observe, Mode::Enforce] {
        mode.set(now);
        for _ in 0..2 {
            assert_eq!(fetch(fixture.server, without("100").unwrap()).await.status, StatusCode::OK);
            let taken = fetch(fixture.server, without("is taken").unwrap()).await;
            assert_eq!(taken.status, StatusCode::UNPROCESSABLE_ENTITY);
            rows += 1;
            assert_eq!(fixture.rows().len(), rows, "{now:?}");
        }
        if now != Mode::Enforce {
            for (key, body) in [("k1", "100"), ("k1", "100"), ("k2", "longer than 10")] {
                assert_eq!(fetch(fixture.server, post("/pay", key, body)).await.status, StatusCode::OK);
                rows += 1;
                assert_eq!(fixture.rows().len(), rows, "{now:?} {key}");
            }
            let fails = fetch(fixture.server, post("/pay", &format!("{now:?}"), "keyed")).await;
            assert_eq!(
                fails.status.is_success(),
                now == Mode::Off,
                "the handler gets an `Operation` in `Observe` but not in `Off`"
            );
            rows += usize::from(now == Mode::Off);
        }
    }
    assert!(
        fetch(fixture.server, post("/pay", "k1", "100")).await.is_replayed(),
        "the response stored in `Observe` must be replayed"
    );
    assert_eq!(fixture.rows().len(), rows);
}

#[tokio::test]
async fn inbox_with_on_store_error_run_is_rejected_at_build() {
    let directory = tempfile::tempdir().unwrap();
    let store = SledStore::open(SledConfig::new(directory.path().join("store")).unwrap()).await.unwrap();
    let layer = IdempotencyLayer::builder_in_tx(store).unscoped().on_store_error(OnStoreError::Run);
    assert_eq!(layer.build().unwrap_err().field(), "on_store_error");
}
