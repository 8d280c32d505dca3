//! Einmal for HTTP: a duplicate request gets the stored response of the first request, and the effect happens once.
//!
//! [`IdempotencyLayer`] is a tower layer for the `Idempotency-Key` header. It works with axum, and with any other
//! tower service that uses the `http` types. With `einmal-app`, use its `Service::api` instead.
//!
//! ```no_run
//! use axum::{Extension, Router, routing::post};
//! use einmal::{SledConfig, SledStore};
//! use einmal_http::{IdempotencyLayer, Operation};
//!
//! async fn pay(Extension(operation): Extension<Operation>, order: String) -> String {
//!     // This key is the same on every attempt. Pass it to the bank as its idempotency key.
//!     let key = operation.downstream_key("bank", 64).unwrap_or_default();
//!     format!("paid {order} under {key}")
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let store = SledStore::open(SledConfig::new("api-store")?).await?;
//!     let layer = IdempotencyLayer::builder(store).unscoped().build()?;
//!     let app = Router::new().route("/payments", post(pay)).route_layer(layer);
//!     axum::serve(tokio::net::TcpListener::bind("127.0.0.1:8080").await?, app).await?;
//!     Ok(())
//! }
//! ```
//!
//! `unscoped` is only for an API with a single caller. With several callers, give each its own
//! [`scope`](IdempotencyLayerBuilder::scope), so that no caller can get another's response. [`NoScope`] has an
//! example.
//!
//! # What a client sees
//!
//! | request | response |
//! |---|---|
//! | the first with its key | the handler's response |
//! | a duplicate | the same status, content headers and body, with `idempotent-replayed: true` |
//! | a duplicate while the first request is running | 409 `in-progress` with `retry-after`, or the response once it is ready ([`InFlight`]) |
//! | a different request with the same key | 422 `key-reused` |
//! | missing or invalid key or scope, or an unknown caller | 400 `key-missing`, `key-invalid`, `scope-missing`, `scope-invalid`; 401 `unauthorized` |
//! | the body is too large or truncated | 413 `body-too-long`, 400 `body-broken`; nothing is claimed |
//! | the body makes no progress for a minute | 408 `body-stalled`; nothing is claimed |
//! | a duplicate of a request whose response was too large or too slow to store | 410 `response-not-kept`; the handler does not run again |
//! | the store fails, the store or outbox is full, too many handlers are running, or the server is shutting down | 503 `store-unavailable`, `full`, `busy`, `draining`, with `retry-after` |
//! | the transaction ([`Inbox`]) or [messages](IdempotencyLayerBuilder::outbox) could not be committed | 503 `not-committed` with `retry-after`, or 500 `commit-refused` if the database refused the writes |
//! | the handler panicked | 500 `handler-panicked`, replayed to duplicates if the [response policy](ResponsePolicy) stores a 500 |
//! | a [step](einmal::Steps) broke a rule or met a store failure | 500 `step-failed` or 503 `store-unavailable`, whatever the handler responds; never stored |
//! | the response body failed | 500 `response-broken`; duplicates get 410 `response-not-kept` |
//!
//! The layer's own responses are `application/problem+json` with a `code` member. They never contain the key.
//!
//! # When a handler runs again
//!
//! If the [response policy](ResponsePolicy) does not select a response for storage, the key is released. By default
//! 5xx responses are not selected, so a handler that fails after its effect runs again. A handler also runs again if
//! its process dies. The effect then happens once only if the callee deduplicates by [`Operation::downstream_key`],
//! or if the effect is a write to the layer's own store. To let a retry skip the calls that have finished, use the
//! request's [`Steps`](einmal::Steps) extension. [`ResponsePolicy`] explains what to do for payments.
//!
//! # Effects that happen exactly once
//!
//! If the handler writes to the database that is also the layer's store (sled, fjall or PostgreSQL), its writes and
//! its response are one transaction. Both are committed or neither is, no matter when the process dies. The handler
//! writes through its [`Inbox`]:
//!
//! ```
//! use axum::{Extension, Router, http::StatusCode, routing::post};
//! use einmal::{SledConfig, SledStore, StoreError};
//! use einmal_http::{IdempotencyLayer, Inbox};
//!
//! async fn pay(Extension(inbox): Extension<Inbox<SledStore>>, order: String) -> Result<String, StatusCode> {
//!     // An error response rolls the transaction back. A 503 is not stored, so a retry runs again.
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
//! A layer built with [`build_accepting`](IdempotencyLayerBuilder::build_accepting) stores each request first and can
//! respond with 202. A worker runs the handler, and [`Operations`] serves the status and result to the client.
//!
//! # Limits
//!
//! The layer limits body sizes, running handlers, waiting duplicates and claims in flight. It does not limit the
//! duration of an upload, so use the server's timeout or an outer timeout layer for that. It also does not limit the
//! keys per caller. **By default one caller can fill the store**, and all new requests are then refused until that
//! caller's keys expire. If callers are not trusted, set the store's `max_keys_per_scope` well below its `max_keys`.
//!
//! # The order of layers
//!
//! From outermost to innermost: trace, CORS, timeout, compression, authentication, rate limit, body limit,
//! **idempotency**, handler.
//!
//! - With the timeout outside, the client gets its 408 or 504 while the handler keeps running, and a retry gets the
//!   response. A timeout inside would cancel the handler.
//! - This layer never cancels a handler that hangs, and the key stays in progress for that long. If a handler can
//!   hang, give it its own timeout, longer than the outer one.
//! - CORS goes outside because its headers are not stored, and a browser also needs them on replays and on the
//!   layer's own responses.
//! - With compression outside, responses are stored uncompressed, and each client gets the encoding that it asked
//!   for.
//! - With authentication outside, the scope is known, and a stored response goes only to its owner.
//! - With the rate limit outside, its 429 is never stored.
//!
//! In axum, the layer that is added last is the outermost.
//!
//! ```text
//! .layer(idempotency).layer(auth).layer(timeout)   // right: timeout, auth, idempotency, handler
//! .layer(auth).layer(timeout).layer(idempotency)   // wrong: replays skip auth, and a slow handler is cancelled
//! ```
//!
//! # Webhooks
//!
//! [`WebhookReceiver`](webhook::WebhookReceiver) (feature `webhook`, on by default) verifies the signature and then
//! runs a [`Handler`](einmal::Handler) once per event, just as a queue worker does:
//!
//! ```
//! # #[cfg(feature = "webhook")]
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use axum::Router;
//! use einmal::{Context, Failure, MemoryStore};
//! use einmal_http::webhook::{Provider, WebhookReceiver};
//!
//! async fn handle_event(event: Context) -> Result<(), Failure> {
//!     println!("{} bytes under {}", event.payload().len(), event.key());
//!     Ok(())
//! }
//!
//! let stripe = Provider::stripe(["whsec_new", "whsec_old"])?;
//! let receiver = WebhookReceiver::builder(stripe, "payments").build(MemoryStore::default(), handle_event)?;
//! let app: Router = Router::new().route("/hooks/stripe", axum::routing::post_service(receiver));
//! # drop(app);
//! # Ok(())
//! # }
//! # #[cfg(not(feature = "webhook"))]
//! # fn main() {}
//! ```
//!
//! Providers that sign with a key pair need the feature `webhook-keys`. The feature `webhook-fetch` adds an HTTPS
//! fetcher for their public keys.
//!
//! `webhook::WebhookDestination` (feature `webhook-destination`) is the sending side: a [relay](einmal::relay) uses
//! it to deliver messages as signed webhooks. `HttpDestination` (feature `http-destination`) posts them with an
//! `Idempotency-Key` instead.

#![cfg_attr(docsrs, feature(doc_cfg))]

mod accept;
mod attempt;
mod body;
#[cfg(feature = "client")]
pub mod client;
mod config;
#[cfg(feature = "http-destination")]
mod destination;
mod failures;
mod fingerprint;
mod future;
mod identify;
mod inbox;
mod key;
mod layer;
pub mod names;
mod nesting;
mod operation;
mod options;
#[cfg(feature = "http-destination")]
#[cfg_attr(
    not(feature = "webhook-destination"),
    allow(dead_code, unreachable_pub, reason = "only webhooks export and configure the address guard")
)]
mod outbound;
mod outbox;
mod problem;
mod recording;
mod rejection;
mod replay;
mod request;
mod response_policy;
#[cfg(any(feature = "client", feature = "http-destination"))]
mod retry_after;
mod route;
mod service;
mod steps;
mod tasks;
mod timeout;
#[cfg(feature = "webhook")]
pub mod webhook;
mod writes;

pub use accept::{Accept, Accepting, Cancelled, Operations, Progress, Respond};
pub use body::Body;
pub use config::IdempotencyLayerBuilder;
#[cfg(feature = "http-destination")]
pub use destination::{HttpDestination, HttpDestinationBuilder};
pub use fingerprint::Fingerprints;
pub use future::ResponseFuture;
pub use inbox::Inbox;
pub use layer::IdempotencyLayer;
pub use operation::Operation;
pub use options::{Execution, InFlight, MissingKey, NoScope, OnAbandon, OnStoreError};
pub use replay::REPLAYED;
pub use response_policy::{DoNotKeep, ResponsePolicy};
pub use service::IdempotencyService;
pub use writes::Writes;

/// Items for Einmal's other crates. They are exempt from the compatibility promise.
#[doc(hidden)]
pub mod __private {
    pub use crate::accept::prefix_addresses;
    pub use crate::failures::FailureCause;

    /// Returns the 503 of a server that is shutting down.
    #[must_use]
    pub fn draining<B>() -> http::Response<crate::body::Body<B>> {
        crate::problem::draining().response(None)
    }
}
