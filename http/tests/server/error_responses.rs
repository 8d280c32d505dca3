//! Tests that storing an error response and committing its writes are separate decisions.

use std::net::SocketAddr;

use axum::response::{IntoResponse, Response};
use axum::routing::post as on_post;
use axum::{Extension, Router};
use einmal::outbox::{Message, Outbox, Sender};
use einmal::{FjallConfig, FjallStore, MemoryStore, Mode, SledConfig, SledStore, SledTx, TransactionalStore};
use einmal_http::{
    Accept, Accepting, DoNotKeep, IdempotencyLayer, IdempotencyLayerBuilder, Inbox, ResponsePolicy, Writes,
};
use http::StatusCode;
use tokio_util::sync::CancellationToken;

use crate::common::*;

/// Writes a row and sends a message. The body is the response's status, followed by options.
async fn transfer<S: TransactionalStore<Tx = SledTx>>(
    inbox: Option<Extension<Inbox<S>>>,
    Extension(sender): Extension<Sender>,
    body: String,
) -> Response {
    if !body.contains("early") {
        if let Some(inbox) = inbox {
            inbox.tx().await.unwrap().append("debits", "100").unwrap();
        }
        sender.send(Message::to("out")).unwrap();
    }
    let commit = body.contains("commit").then_some(Extension(Writes::Commit));
    let roll_back = body.contains("undo").then_some(Extension(Writes::RollBack));
    let release = body.contains("release").then_some(Extension(DoNotKeep));
    (body[..3].parse::<StatusCode>().unwrap(), commit, roll_back, release, ()).into_response()
}

async fn start<S: TransactionalStore<Tx = SledTx>>(layer: IdempotencyLayerBuilder, way: &str) -> SocketAddr {
    let layer = layer.unscoped().outbox(Outbox::new(["out"])).key_prefix(format!("{way}:"));
    let routes = Router::new().route("/", on_post(transfer::<S>));
    let mode = match way {
        "accepted" => {
            let Accepting { routes, worker, .. } =
                layer.build_accepting(Accept::new("q", "/operations"), |layer| routes.layer(layer)).unwrap();
            tokio::spawn(async move { worker.run(CancellationToken::new()).await });
            return serve(routes).await;
        }
        "observe" => Mode::Observe,
        "off" => Mode::Off,
        _ => Mode::Enforce,
    };
    serve(routes.layer(layer.mode(mode).build().unwrap())).await
}

async fn assert_errors_roll_back<S: TransactionalStore<Tx = SledTx> + Clone>(
    store: &S,
    rows: impl Fn() -> usize,
) {
    let mut committed = 0;
    for way in ["claimed", "accepted", "observe", "off"] {
        let layer = IdempotencyLayer::builder_in_tx(store.clone()).responses(ResponsePolicy::Everything);
        let server = start::<S>(layer, way).await;
        for (body, commits) in
            [("404", 0), ("500", 0), ("201", 1), ("303", 1), ("402-commit", 1), ("200-undo", 0)]
        {
            assert_eq!(fetch(server, post("/", body, body)).await.status.as_str(), &body[..3]);
            if matches!(way, "claimed" | "accepted") {
                let retry = fetch(server, post("/", body, body)).await;
                assert_eq!((retry.status.as_str(), retry.is_replayed()), (&body[..3], true), "{way}");
            }
            committed += commits;
            assert_eq!((rows(), outbox_messages(store).await.len()), (committed, committed), "{way} {body}");
        }
    }
}

#[tokio::test]
async fn error_response_is_replayed_without_its_writes_and_messages() {
    let directory = tempfile::tempdir().unwrap();
    let sled = SledStore::open(SledConfig::new(directory.path().join("sled")).unwrap()).await.unwrap();
    assert_errors_roll_back(&sled, || sled.view("debits").unwrap().len().unwrap()).await;
    let fjall = FjallStore::open(FjallConfig::new(directory.path().join("fjall")).unwrap()).await.unwrap();
    assert_errors_roll_back(&fjall, || fjall.view("debits").unwrap().len().unwrap()).await;
}

#[tokio::test]
async fn route_without_a_transaction_sends_with_an_error_only_on_request_and_only_once() {
    let store = MemoryStore::default();
    let layer = IdempotencyLayer::builder(store.clone());
    let server = start::<SledStore>(layer, "plain").await;
    // The default policy would not store a 409.
    for (body, is_stored, sent) in
        [("404", true, 0), ("409-commit-release", false, 0), ("409-commit", true, 1)]
    {
        for is_replayed in [false, is_stored] {
            assert_eq!(fetch(server, post("/", body, body)).await.is_replayed(), is_replayed, "{body}");
            assert_eq!(outbox_messages(&store).await.len(), sent, "{body}");
        }
    }
}

#[tokio::test]
async fn debit_before_a_404_is_committed_only_on_request() {
    for (chosen, committed) in [(None, 0), (Some(Writes::RollBack), 0), (Some(Writes::Commit), 1)] {
        let directory = tempfile::tempdir().unwrap();
        let store = SledStore::open(SledConfig::new(directory.path()).unwrap()).await.unwrap();
        let layer = IdempotencyLayer::builder_in_tx(store.clone());
        let layer = chosen.into_iter().fold(layer, IdempotencyLayerBuilder::on_error_response);
        let server = start::<SledStore>(layer, "claimed").await;
        for is_replayed in [false, true] {
            let reply = fetch(server, post("/", "k1", "404")).await;
            assert_eq!((reply.status.as_u16(), reply.is_replayed()), (404, is_replayed));
        }
        let debits = store.view("debits").unwrap().len().unwrap();
        assert_eq!((debits, outbox_messages(&store).await.len()), (committed, committed), "{chosen:?}");
    }
}
