//! Idempotent HTTP routes and long-running operations, as parts of a [`Service`](crate::Service).
//!
//! The first request with an `Idempotency-Key` runs the handler, and every retry gets the stored response.
//!
//! ```no_run
//! use einmal_app::api::{self, Api, Tx};
//! use einmal_app::axum::{Router, routing::post};
//! use einmal_app::{Service, SledTx, store};
//!
//! async fn pay(mut tx: Tx<SledTx>, order: String) -> api::Result<&'static str> {
//!     tx.append("ledger", order)?;
//!     Ok("paid")
//! }
//!
//! # async fn example() -> anyhow::Result<()> {
//! Service::builder(store::sled("api-store").await?)
//!     // With more than one caller, use `scope` instead of `unscoped`.
//!     .api_in_tx(Api::new(Router::new().route("/payments", post(pay))).unscoped())
//!     .serve("127.0.0.1:8080", Router::new())
//!     .run()
//!     .await
//! # }
//! ```
//!
//! Handlers are ordinary axum handlers. They can also take [`Tx`], [`LazyTx`], [`Out`], [`Steps`](crate::Steps),
//! [`Json`](crate::Json) and [`Form`](crate::extract::Form).

mod error;
mod extract;
mod mount;

use std::convert::Infallible;
use std::fmt;

use axum::Router;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::response::IntoResponse;
use axum::routing::Route;
#[cfg(feature = "api-client")]
pub use einmal_http::client;
pub use einmal_http::{
    Accept, Cancelled, DoNotKeep, Execution, Fingerprints, IdempotencyLayer, IdempotencyLayerBuilder,
    InFlight, MissingKey, NoScope, OnAbandon, OnStoreError, Operation, Progress, REPLAYED, Respond,
    ResponsePolicy, Writes,
};
use tower_layer::Layer;

pub use self::error::{Error, Result};
pub use self::extract::{LazyTx, Out, Tx};

type Change<T> = Box<dyn FnOnce(T) -> T + Send>;

/// Routes whose POST and PATCH requests need an `Idempotency-Key`. PUT and DELETE requests may have one. See the
/// [module](self) for an example.
///
/// An error response rolls the handler's writes and messages back, and a multipart retry may have a new boundary.
#[must_use = "routes do nothing until they are passed to `Service::api`"]
pub struct Api {
    router: Router,
    changes: Vec<Change<IdempotencyLayerBuilder>>,
    outer_layers: Vec<Change<Router>>,
    /// One for each call of `long_running`.
    accepts: Vec<Accept>,
    operations_path: Option<String>,
}

impl fmt::Debug for Api {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Api").field("accept", &self.accepts.last()).finish_non_exhaustive()
    }
}

impl Api {
    /// Makes the routes of `router` idempotent. You must also call [`scope`](Self::scope) or
    /// [`unscoped`](Self::unscoped).
    ///
    /// A replay skips the layers of `router`, so authenticate in `scope` or with [`layer`](Self::layer). Its
    /// fallback is not served: unknown paths go to the router that the service serves.
    pub fn new(router: Router) -> Self {
        Self {
            router,
            changes: Vec::new(),
            outer_layers: Vec::new(),
            accepts: Vec::new(),
            operations_path: None,
        }
    }

    /// Sets the function that names the authenticated caller, such as a tenant. A caller never gets another's
    /// response. The function is called once for every request except OPTIONS, in every mode, and the request gets
    /// 401 if it returns `None`. Put public routes into the router that the service serves.
    ///
    /// The name appears in logs, so it must not be a secret. [`IdempotencyLayerBuilder::scope`] is the async form.
    /// All APIs of a store share these names, unless each has a [`key_prefix`](IdempotencyLayerBuilder::key_prefix).
    pub fn scope(self, scope: impl Fn(&Parts) -> Option<String> + Send + Sync + 'static) -> Self {
        self.configure(|layer| {
            layer.scope(move |request| std::future::ready(scope(request).ok_or(NoScope::Unauthorized)))
        })
    }

    /// Puts all callers into one scope. Use this only for an API with a single caller. Otherwise **anyone who guesses
    /// a key and its request gets another caller's response**.
    pub fn unscoped(self) -> Self {
        self.configure(IdempotencyLayerBuilder::unscoped)
    }

    /// Adds a layer that sees every request to these routes, including replays and the polls of long-running
    /// operations. Use it for authentication, timeouts and CORS. The layer that is added last is the outermost.
    pub fn layer<L>(mut self, layer: L) -> Self
    where
        L: Layer<Route> + Clone + Send + Sync + 'static,
        L::Service: tower_service::Service<
                Request,
                Response: IntoResponse + 'static,
                Error: Into<Infallible> + 'static,
                Future: Send + 'static,
            > + Clone
            + Send
            + Sync
            + 'static,
    {
        self.outer_layers.push(Box::new(move |router| router.route_layer(layer)));
        self
    }

    /// Stores each request, responds with 202, and runs the handler in a worker of the service. The service also
    /// serves the URLs that clients poll. [`Accept::respond`] can let clients wait instead. Call this only once.
    pub fn long_running(mut self, accept: Accept) -> Self {
        self.accepts.push(accept);
        self
    }

    /// Serves the polls of [long-running](Self::long_running) operations at `path`, instead of the path in
    /// [`Accept::new`]. Use it if a proxy strips or adds a prefix. Clients then get the path in `Accept::new`
    /// unchanged, without the prefix under which the routes are nested.
    pub fn operations_at(mut self, path: impl Into<String>) -> Self {
        self.operations_path = Some(path.into());
        self
    }

    /// Gives access to all settings of the idempotency layer. An outbox that you set is added to the service's.
    pub fn configure(
        mut self,
        change: impl FnOnce(IdempotencyLayerBuilder) -> IdempotencyLayerBuilder + Send + 'static,
    ) -> Self {
        self.changes.push(Box::new(change));
        self
    }
}
