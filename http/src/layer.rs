//! The layer.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use einmal::{DedupStore, Observed, TransactionalStore};
use tower_layer::Layer;

use crate::config::IdempotencyLayerBuilder;
use crate::inbox;
use crate::route::Route;
use crate::service::IdempotencyService;

/// Gives the endpoints behind it the semantics of `Idempotency-Key`: the first request with a key runs its handler, and
/// every repeat gets the first one's response.
///
/// Cloning gives another handle of the same layer.
#[derive(Clone)]
pub struct IdempotencyLayer(pub(crate) Arc<Route>);

impl IdempotencyLayer {
    /// Remembers in `store`. Required besides: [`scope`](IdempotencyLayerBuilder::scope).
    pub fn builder(store: impl DedupStore) -> IdempotencyLayerBuilder {
        IdempotencyLayerBuilder::new(Arc::new(store), None)
    }

    /// The same, with handlers that can write in `store` themselves, in the transaction of their response: see [`Inbox`](crate::Inbox).
    pub fn builder_in_tx(store: impl TransactionalStore) -> IdempotencyLayerBuilder {
        let store = Arc::new(store);
        IdempotencyLayerBuilder::new(Arc::clone(&store) as _, Some(Arc::new(inbox::StoreInboxes(store))))
    }

    /// This layer's settings, to be changed for other routes. Both share the store, and a
    /// [`drain`](IdempotencyLayer::drain) of one is one of both.
    pub fn to_builder(&self) -> IdempotencyLayerBuilder {
        self.0.config.clone().into()
    }

    /// What was counted in the mode [`Observe`](einmal::Mode::Observe).
    #[must_use]
    pub fn observed(&self) -> Observed {
        self.0.idempotent.observed()
    }

    /// For a shutdown: from now on requests get 503, and the handlers that run are waited for, `timeout` at the longest.
    /// Says how many still run then; 0 is all well. Their claims stay until their leases end.
    ///
    /// A server's own graceful shutdown waits for connections, and knows nothing of a handler whose client has left.
    /// Call this after it, while the runtime still runs. A response that was kept is as durable by then as the store
    /// gets; close the store last, if it has a `close`.
    #[must_use = "what still runs is cut off when the process ends"]
    pub async fn drain(&self, timeout: Duration) -> usize {
        self.0.config.tasks.drain(&*self.0.config.clock, timeout).await
    }
}

impl fmt::Debug for IdempotencyLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("IdempotencyLayer");
        debug
            .field("store", &self.0.config.store)
            .field("prefix", &self.0.config.prefix)
            .finish_non_exhaustive()
    }
}

impl<S> Layer<S> for IdempotencyLayer {
    type Service = IdempotencyService<S>;

    fn layer(&self, inner: S) -> IdempotencyService<S> {
        IdempotencyService::new(inner, Arc::clone(&self.0))
    }
}
