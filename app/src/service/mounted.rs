//! Hands the routes of webhooks and APIs to the application's own server, and drains them at shutdown.
//!
//! Invariant: The store stays open until the running requests of mounted routes have finished.
//! Tested by `shutdown_waits_for_mounted_requests_and_refuses_later_ones`.

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use tokio::runtime::Handle;
use tokio::task::JoinError;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument;

use super::handle::ServiceHandle;
use super::http::{drain_all, take_mounts};
use super::runner::DrainRoutes;
use super::wiring::Wiring;

impl ServiceHandle {
    /// Returns the routes of all webhooks and APIs. Mount them with `.route(path, post_service(einmal.routes()))` on
    /// axum 0.7 or 0.8, or pass them to `actix_route`. On axum 0.8, you can also merge or nest them after your router's
    /// `with_state`, which an API whose paths have parameters needs.
    ///
    /// **The layers that your router already has do not cover these routes**, so authenticate in `Api::scope` or with
    /// `Api::layer`. Each request runs on a task of its own, which has the request's extensions and span, but no
    /// task-local values.
    ///
    /// During a shutdown, they keep working until its [delay](crate::Service::shutdown_delay) has passed and the
    /// consumers and tasks have stopped. They then respond with 503, and do so earlier if a new request would get less
    /// than half of the drain period.
    /// Only a webhook in `accept` mode whose sender never retries is still stored, for as long as the store is open.
    pub fn routes(&self) -> Router {
        self.routes.clone()
    }
}

/// Takes the routes from `wiring` if the application serves them. Also returns the function that drains them.
pub(super) fn hand_out(wiring: &mut Wiring) -> (Router, Option<DrainRoutes>) {
    if !wiring.hands_out_routes || wiring.mounts.is_empty() {
        return (Router::new(), None);
    }
    #[cfg(feature = "actix-web")]
    warn_of_single_thread();
    let (routes, drains) = take_mounts(Router::new(), wiring);
    let drain: DrainRoutes = Box::new(move |timeout| Box::pin(drain_all(drains, timeout)));
    (routes.route_layer(from_fn_with_state(Handle::current(), run_on)), Some(drain))
}

/// The application's handlers had a thread for each actix-web worker, and lose that when they move to the service.
#[cfg(feature = "actix-web")]
fn warn_of_single_thread() {
    let is_single_thread = Handle::current().runtime_flavor() == tokio::runtime::RuntimeFlavor::CurrentThread;
    if is_single_thread && actix_web::rt::System::try_current().is_some() {
        tracing::warn!(
            "all handlers of this service share one thread, because it was started on the runtime of \
             `#[actix_web::main]`. Use `#[tokio::main]` instead, under which actix-web's server runs too"
        );
    }
}

/// Moves a request to the service's runtime. Each worker of actix-web has a runtime that ends with the worker, which
/// would cancel the handlers, lease renewals and store connections that were started on it.
///
/// A disconnect still cancels the request, but not the handler that the request has spawned.
async fn run_on(State(runtime): State<Handle>, request: Request, next: Next) -> Response {
    let task = AbortOnDropHandle::new(runtime.spawn(next.run(request).in_current_span()));
    match task.await.map_err(JoinError::try_into_panic) {
        Ok(response) => response,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        Err(Err(_cancelled)) => einmal_http::__private::draining::<axum::body::Body>().into_response(),
    }
}
