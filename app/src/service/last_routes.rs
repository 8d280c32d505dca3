//! Drains a server's routes while the server itself goes on, for the webhooks that are never resent.
//!
//! A graceful shutdown of the server would close the connections on which such a webhook is about to arrive.
//!
//! Invariant: A webhook that is never resent is stored for as long as the store is open.
//! Tested by `port_outlasts_the_drain_only_for_a_webhook_that_is_never_resent`.

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use http_body_util::BodyExt;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower_service::Service;

#[derive(Clone)]
struct Switch {
    draining: CancellationToken,
    /// The requests that began before the drain.
    requests: TaskTracker,
    last_routes: Router,
}

/// Returns a router that passes requests to `routes` until `draining`, and then to `last_routes`. The future completes
/// when the requests of `routes` have ended after that.
pub(super) fn switch_at(
    draining: CancellationToken,
    routes: Router,
    last_routes: Router,
) -> (Router, impl Future<Output = ()>) {
    let requests = TaskTracker::new();
    let switch = Switch { draining: draining.clone(), requests: requests.clone(), last_routes };
    let drained = async move {
        draining.cancelled().await;
        tracing::info!("still storing the webhooks that are never resent, until the store closes");
        requests.close();
        requests.wait().await;
    };
    (routes.layer(from_fn_with_state(switch, dispatch)), drained)
}

async fn dispatch(State(mut switch): State<Switch>, request: Request, next: Next) -> Response {
    // The token comes first, so that the drain can't miss a request that has passed the check.
    let in_flight = switch.requests.token();
    if switch.draining.is_cancelled() {
        drop(in_flight);
        let Ok(response) = switch.last_routes.call(request).await;
        return response;
    }
    // The body holds the token while it streams. Unlike `map_frame`, this adapter keeps the body's length.
    let hold_token = move |error| {
        let _in_flight = &in_flight;
        error
    };
    next.run(request).await.map(|body| Body::new(body.map_err(hold_token)))
}
