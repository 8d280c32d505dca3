//! Einmal for HTTP: a request that comes again gets the response of the first, and its effect happens once.
//!
//! [`IdempotencyLayer`] is a tower layer for the header `Idempotency-Key`. It works with axum, and with everything else
//! that is a tower service of `http` types.
//!
//! ```
//! use axum::{Extension, Router, routing::post};
//! use einmal::MemoryStore;
//! use einmal_http::{IdempotencyLayer, NoScope, Operation};
//!
//! async fn pay(Extension(operation): Extension<Operation>, order: String) -> String {
//!     // The same on every attempt: for the bank's own idempotency key.
//!     let key = operation.downstream_key("bank", 64).unwrap_or_default();
//!     format!("paid {order} under {key}")
//! }
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let layer = IdempotencyLayer::builder(MemoryStore::default())
//!     .scope(|request| {
//!         // Whoever authenticates the caller, outside this layer, has put it there.
//!         let tenant = request.extensions.get::<Tenant>().cloned();
//!         async move { tenant.map(|Tenant(name)| name).ok_or(NoScope::Unauthorized) }
//!     })
//!     .build()?;
//! let app: Router = Router::new().route("/payments", post(pay)).layer(layer);
//! # drop(app);
//! # Ok(())
//! # }
//! #[derive(Clone)]
//! struct Tenant(String);
//! ```
//!
//! # What a client sees
//!
//! | request | answer |
//! |---|---|
//! | the first with its key | the handler's response |
//! | the same again | the same status, content headers and bytes, with `idempotent-replayed: true` |
//! | the same while the first is worked on | 409 `in-progress` and `retry-after`, or the response when the first is done ([`InFlight`]) |
//! | another request with that key | 422 `key-reused` |
//! | without a key, with one that can't be used, or from nobody | 400 `key-missing`, `key-invalid`, `scope-missing`, `scope-invalid`; 401 `unauthorized` |
//! | longer than allowed, or broken off | 413 `body-too-long`, 400 `body-broken`; nothing is claimed |
//! | the same after a response that was too long, or took too long, to be kept | 410 `response-not-kept`; it is not run again |
//! | while the store fails, it or the outbox is full, too much runs, or the server stops | 503 `store-unavailable`, `full`, `busy`, `draining`, and `retry-after` |
//! | whose transaction ([`Inbox`]) or [messages](IdempotencyLayerBuilder::outbox) could not be stored | 503 `not-committed`, and `retry-after` |
//! | whose handler panicked | 500 `handler-panicked`, kept for its repeats [where any other 500 is](ResponsePolicy) |
//! | whose response broke off | 500 `response-broken`; it is not run again, as after a response that was too long |
//!
//! The layer's own answers are `application/problem+json` with the member `code`, and never repeat a key.
//!
//! # What runs again
//!
//! A response that is [not kept](ResponsePolicy) frees its key, and by default 5xx is not: a handler that had its effect
//! and then failed runs again. For money take [`ResponsePolicy::Everything`]. A handler that is cut off with its process
//! runs again too; its effect is single only if the callee dedups by [`Operation::downstream_key`], or if it is in the
//! layer's own store.
//!
//! # Effects that happen exactly once
//!
//! An effect in a database that is also the layer's store (sled, fjall or PostgreSQL) is one transaction with its
//! response: both are kept, or neither, whenever the process dies. The handler writes in its [`Inbox`]:
//!
//! ```
//! use axum::{Extension, Router, http::StatusCode, routing::post};
//! use einmal::{SledConfig, SledStore, StoreError};
//! use einmal_http::{IdempotencyLayer, Inbox};
//!
//! async fn pay(Extension(inbox): Extension<Inbox<SledStore>>, order: String) -> Result<String, StatusCode> {
//!     // A response that is not kept, as this one, rolls back.
//!     let failed = |_: StoreError| StatusCode::SERVICE_UNAVAILABLE;
//!     inbox.tx().await.map_err(failed)?.append("ledger", order.as_bytes()).map_err(failed)?;
//!     Ok(format!("paid {order}"))
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let directory = tempfile::tempdir()?;
//! # let directory = directory.path();
//! let store = SledStore::open(SledConfig::new(directory.join("payments"))?).await?;
//! let layer = IdempotencyLayer::builder_in_tx(store).unscoped().build()?;
//! let app: Router = Router::new().route("/payments", post(pay)).layer(layer);
//! # drop(app);
//! # Ok(())
//! # }
//! ```
//!
//! # Long operations
//!
//! A layer made by [`build_accepting`](IdempotencyLayerBuilder::build_accepting) stores each request first, and can answer
//! 202. A worker runs the handler, and [`Operations`] tells the client what became of it.
//!
//! # What is bounded
//!
//! Bodies, handlers that run, copies that wait and claims on their way, each by a setting or by the layer. What is left to
//! others: a time limit for uploads, which is the server's or a timeout's outside, and the keys of one caller. **By default
//! one caller can fill the store**, and nobody's new requests are taken until its keys end: set the store's
//! `max_keys_per_scope` well below its `max_keys` where callers are not trusted.
//!
//! # The order of layers
//!
//! Outside in: trace, CORS, timeout, compression, authentication, rate limit, body limit, **idempotency**, handler.
//!
//! - A timeout outside gives the client its 408 or 504 and the handler goes on: the retry gets its response. Inside it
//!   would cut off the handler.
//! - Nothing here ends a handler that hangs, and its key is in progress for as long. Where that can happen give the handler
//!   a limit of its own, longer than the one outside.
//! - CORS outside: its headers are not stored, and a browser needs them on replays and on the layer's own answers too.
//! - Compression outside: what is stored is plain, and each client gets the encoding that it asked for.
//! - Authentication outside: the scope is known, and a stored response goes to its owner only.
//! - A rate limit outside: its 429 is never stored.
//!
//! In axum the layer that is added last is the outermost, and a path that `nest` has cut is cut here too: put the layer
//! around the whole router, or give each nested one its own [`key_prefix`](IdempotencyLayerBuilder::key_prefix).
//!
//! ```text
//! .layer(idempotency).layer(auth).layer(timeout)   // right: timeout, auth, idempotency, handler
//! .layer(auth).layer(timeout).layer(idempotency)   // wrong: strangers get stored responses, and a slow handler is cut off
//! ```
//!
//! # Webhooks
//!
//! [`WebhookReceiver`](webhook::WebhookReceiver) (feature `webhook`, on by default) checks the signature, and then runs
//! the same [`Handler`](einmal::Handler) as a worker of a queue, once for each event:
//!
//! ```
//! # #[cfg(feature = "webhook")]
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use axum::Router;
//! use einmal::{Context, Failure, MemoryStore};
//! use einmal_http::webhook::{Provider, WebhookReceiver};
//!
//! async fn book(event: Context) -> Result<(), Failure> {
//!     println!("{} bytes under {}", event.payload().len(), event.key());
//!     Ok(())
//! }
//!
//! let stripe = Provider::stripe(["whsec_new", "whsec_old"])?;
//! let receiver = WebhookReceiver::builder(stripe, "payments").build(MemoryStore::default(), book)?;
//! let app: Router = Router::new().route_service("/hooks/stripe", receiver);
//! # drop(app);
//! # Ok(())
//! # }
//! # #[cfg(not(feature = "webhook"))]
//! # fn main() {}
//! ```
//!
//! Senders that sign with a key pair need the feature `webhook-keys`; `webhook-fetch` also brings what fetches their keys.
//!
//! `webhook::WebhookDestination` (feature `webhook-destination`) is the other side: a [relay](einmal::relay) sends messages
//! through it as signed webhooks.

mod accept;
mod attempt;
mod body;
#[cfg(feature = "client")]
pub mod client;
mod config;
mod fingerprint;
mod future;
mod identify;
mod inbox;
mod key;
mod layer;
pub mod names;
mod operation;
mod options;
mod problem;
mod replay;
mod request;
mod recording;
mod response_policy;
#[cfg(any(feature = "client", feature = "webhook-destination"))]
mod retry_after;
mod route;
mod outbox;
mod service;
mod tasks;
mod timeout;
#[cfg(feature = "webhook")]
pub mod webhook;

pub use accept::{Accept, Accepting, BODY_NOT_KEPT, Cancelled, Operations, Progress, Respond};
pub use body::Body;
pub use config::IdempotencyLayerBuilder;
pub use fingerprint::Fingerprints;
pub use future::ResponseFuture;
pub use inbox::Inbox;
pub use layer::IdempotencyLayer;
pub use operation::Operation;
pub use options::{Execution, InFlight, MissingKey, NoScope, OnAbandon, OnStoreError};
pub use replay::REPLAYED;
pub use response_policy::{DoNotKeep, ResponsePolicy};
pub use service::IdempotencyService;
