//! The server under test, which runs in a child process: a payment handler with or without the `Idempotency-Key`
//! layer.

use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use axum::Router;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use bytes::Bytes;
use clap::ValueEnum;
use einmal::{DedupStore, FjallConfig, FjallStore, MemoryStore, SledConfig, SledStore};
use einmal_bench::process::cpu_seconds;
use einmal_bench::tracker::Tracker;
use einmal_http::IdempotencyLayer;
use serde::{Deserialize, Serialize};

/// The capacity of the tracker, which is far more than any measurement reaches.
const MAX_KEYS: u64 = 64 << 20;

/// A server configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Subject {
    /// The handler without the layer.
    Bare,
    /// The layer on the memory store.
    Memory,
    /// The layer on sled, with `Fsync`.
    Sled,
    /// The layer on fjall, with `Fsync`.
    Fjall,
}

/// The body of both the request and the response.
#[derive(Debug, Serialize, Deserialize)]
struct Payment<'a> {
    payment: &'a str,
    amount: u64,
    currency: &'a str,
}

/// The response to `GET /stats`: the server's totals since it started.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct ServerStats {
    pub(crate) handled: u64,
    pub(crate) unique: u64,
    pub(crate) cpu_seconds: f64,
}

/// Prints the listening address, and serves requests until the process is killed.
pub(crate) async fn serve(subject: Subject, dir: &Path) -> Result<()> {
    let tracker = Arc::new(Tracker::new(MAX_KEYS)?);
    let handler_tracker = Arc::clone(&tracker);
    let pay = post(move |body: Bytes| std::future::ready(pay(&handler_tracker, &body)));
    let (app, path) = (Router::new().route("/payments", pay), dir.join("store"));
    let app = match subject {
        Subject::Bare => app,
        Subject::Memory => with_layer(app, MemoryStore::default())?,
        Subject::Sled => with_layer(app, SledStore::open(SledConfig::new(path)?).await?)?,
        Subject::Fjall => with_layer(app, FjallStore::open(FjallConfig::new(path)?).await?)?,
    };
    let stats = get(move || {
        let stats =
            ServerStats { handled: tracker.handled(), unique: tracker.unique(), cpu_seconds: cpu_seconds() };
        std::future::ready(serde_json::to_string(&stats).unwrap_or_default())
    });
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    println!("{}", listener.local_addr()?);
    Ok(axum::serve(listener, app.route("/stats", stats)).await?)
}

fn with_layer(app: Router, store: impl DedupStore) -> Result<Router> {
    Ok(app.layer(IdempotencyLayer::builder(store).unscoped().build()?))
}

fn pay(tracker: &Tracker, body: &[u8]) -> Response {
    let Ok(payment) = serde_json::from_slice::<Payment<'_>>(body) else {
        return StatusCode::BAD_REQUEST.into_response();
    };
    tracker.handle(payment.payment.as_bytes(), body);
    let receipt = serde_json::to_vec(&payment).unwrap_or_default();
    (StatusCode::CREATED, [(header::CONTENT_TYPE, "application/json")], receipt).into_response()
}
