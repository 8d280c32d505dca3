//! Middleware and routers while the connection pool is full.

use std::sync::Arc;

use einmal::{Failure, MemoryStore, SystemClock, TransactionalStore};
use einmal_app::middleware::{Request, Response, from_fn};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{HandlerError, Router, Unknown, handler};
use serde_json::json;

use crate::database::{Database, Direct, Tx};

#[tokio::test(start_paused = true)]
async fn middleware_and_skipped_messages_need_no_connection() {
    async fn write(_: &mut Tx) {}
    async fn skip(_: Request<'_>) -> Result<Response, HandlerError> {
        Err(Failure::ignore().into())
    }
    let database = Database::new(Arc::new(SystemClock), MemoryStore::default());
    let store = database.connect(Arc::new(Direct)).with_pool(1);
    let _busy = store.tx_capacity().unwrap().acquire_for_route().await.unwrap();
    let layered = Harness::with_store(store.clone(), handler(write).layer(from_fn(skip)));
    assert_eq!(layered.deliver("a", &1).await, Outcome::Skipped);
    let router = Router::by_json_field("type").route("known", handler(write));
    let routed = Harness::with_store(store, router.unknown(Unknown::Skip).missing_type(Unknown::Skip));
    for (id, payload) in [("b", json!({ "type": "other" })), ("c", json!({}))] {
        assert_eq!(routed.deliver(id, &payload).await, Outcome::Skipped);
    }
}
