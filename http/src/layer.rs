//! `IdempotencyLayer`, the tower layer that is this crate's main entry point.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use einmal::worker::HealthCell;
use einmal::{DedupStore, Observed, TransactionalStore};
use tower_layer::Layer;

use crate::config::IdempotencyLayerBuilder;
use crate::inbox;
use crate::route::Route;
use crate::service::IdempotencyService;

/// A tower layer that implements `Idempotency-Key`: the first request with a key runs the handler, and every
/// duplicate gets the stored response.
///
/// Clones share the same state.
///
/// ```
/// use axum::{Router, routing::post};
/// use einmal_http::IdempotencyLayer;
///
/// # let store = einmal::MemoryStore::default();
/// // `unscoped` is for an API with a single caller. With several callers, use `scope`.
/// let layer = IdempotencyLayer::builder(store).unscoped().build()?;
/// let app: Router = Router::new().route("/payments", post(async || "paid")).route_layer(layer);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct IdempotencyLayer(pub(crate) Arc<Route>);

impl IdempotencyLayer {
    /// Returns a builder for a layer that stores responses in `store`. You must also set a
    /// [`scope`](IdempotencyLayerBuilder::scope).
    pub fn builder(store: impl DedupStore) -> IdempotencyLayerBuilder {
        IdempotencyLayerBuilder::new(Arc::new(store), None)
    }

    /// Like [`builder`](Self::builder), but handlers can also write to `store` in the transaction that stores their
    /// response. See [`Inbox`](crate::Inbox).
    pub fn builder_in_tx(store: impl TransactionalStore) -> IdempotencyLayerBuilder {
        let store = Arc::new(store);
        IdempotencyLayerBuilder::new(Arc::clone(&store) as _, Some(Arc::new(inbox::StoreInboxes(store))))
    }

    /// Returns a builder with this layer's settings, to adjust them for other routes. Both layers share the store,
    /// and [draining](IdempotencyLayer::drain) either one drains both.
    pub fn to_builder(&self) -> IdempotencyLayerBuilder {
        self.0.config.clone().into()
    }

    /// Returns the counts collected in [`Observe`](einmal::Mode::Observe) mode.
    #[must_use]
    pub fn observed(&self) -> Observed {
        self.0.idempotent.observed()
    }

    /// Returns the layer's health, which is degraded while handlers keep panicking or responding with 5xx. It never
    /// fails readiness. Requests without a key or a caller, and 4xx responses, have no effect on it. A redirect only
    /// resolves the earlier failures of its own key.
    #[must_use]
    pub fn health(&self) -> &HealthCell {
        self.0.endpoint.health()
    }

    /// Shuts the layer down gracefully: new requests get 503, and running handlers get up to `timeout` to finish.
    ///
    /// Returns the number of handlers that are still running, which is 0 after a clean shutdown. Their keys stay
    /// claimed until their leases expire.
    ///
    /// A server's own graceful shutdown waits only for connections, so it misses handlers whose clients have
    /// disconnected. Call this method after it, while the runtime is still running. When it returns, stored responses
    /// are as durable as the store can make them. If the store has a `close` method, call that last.
    ///
    /// Without a `Service`, a program stops its server, calls `layer.drain(timeout).await`, and then closes the store.
    /// Stop the worker of long operations as soon as the signal arrives, because the server waits for clients that are
    /// waiting for that worker. Unfinished operations stay in the store. On Kubernetes, give the container
    /// `lifecycle: {preStop: {sleep: {seconds: 5}}}`, and add that time to the grace period.
    #[must_use = "handlers that are still running are interrupted when the process exits"]
    pub async fn drain(&self, timeout: Duration) -> usize {
        self.0.config.tasks.drain(&*self.0.config.clock, timeout).await
    }
}

impl fmt::Debug for IdempotencyLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Route { config, max_response, .. } = &*self.0;
        f.debug_struct("IdempotencyLayer")
            .field("store", &config.store)
            .field("prefix", &config.prefix)
            .field("retention", &config.retention)
            .field("key_lifetime", &config.key_lifetime)
            .field("methods", &config.methods)
            .field("missing_header", &config.missing)
            .field("fingerprint", &config.fingerprint)
            .field("in_flight", &config.in_flight)
            .field("responses", &config.responses)
            .field("on_error_response", &config.writes_of_error_response())
            .field("on_store_error", &config.on_store_error)
            .field("max_running", &config.max_running)
            .field("max_waiting", &config.max_waiting)
            .field("max_request_body", &config.max_request)
            .field("max_response_time", &config.response_time)
            .field("max_response_body", max_response)
            .finish_non_exhaustive()
    }
}

impl<S> Layer<S> for IdempotencyLayer {
    type Service = IdempotencyService<S>;

    fn layer(&self, inner: S) -> IdempotencyService<S> {
        IdempotencyService::new(inner, Arc::clone(&self.0))
    }
}
