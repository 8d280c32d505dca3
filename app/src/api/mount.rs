//! Builds an [`Api`], and adds its routes and its worker to a service.

use anyhow::Context as _;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::Uri;
use axum::middleware::{Next, from_fn_with_state, map_request};
use axum::response::{IntoResponse, Response};
use einmal::outbox::Outbox;
use einmal::{DedupStore, InvalidSetting, TransactionalStore};
use einmal_http::__private::prefix_addresses;
use einmal_http::{Accept, Accepting, IdempotencyLayer, IdempotencyLayerBuilder};
use tokio_util::task::TaskTracker;

use super::Api;
use super::extract::offer_tx;
use crate::Service;
use crate::service::environment::PartKind;
use crate::service::failure::without_repeats;
use crate::service::http::Mount;
use crate::service::wiring::Wiring;

impl<S: DedupStore + Clone> Service<S> {
    /// Serves [idempotent routes](crate::api) on the first address that the service [serves](Self::serve). Their
    /// handlers may send to the service's destinations and job queues. A shutdown waits for them, even if their
    /// clients have disconnected. For your own server, see [`start`](Self::start).
    ///
    /// The layers of the served router do not apply to these routes; see [`Api::layer`]. That router must not have the
    /// same method and path, because axum panics on overlapping routes.
    pub fn api(self, api: Api) -> Self {
        let store = self.store.clone();
        self.add(|wiring| {
            let layer = IdempotencyLayer::builder(store);
            api.build(layer, wiring).context("the API can't start")
        })
    }
}

impl<S: TransactionalStore + Clone> Service<S> {
    /// Like [`api`](Self::api), but handlers can also take the [transaction](super::Tx) that stores their response.
    pub fn api_in_tx(self, mut api: Api) -> Self {
        api.router = api.router.layer(map_request(offer_tx::<S>));
        let store = self.store.clone();
        self.add(|wiring| {
            store.tx_capacity().inspect(|capacity| capacity.reserve_for_routes());
            let layer = IdempotencyLayer::builder_in_tx(store);
            api.build(layer, wiring).context("the API can't start")
        })
    }
}

impl Api {
    fn build(self, layer: IdempotencyLayerBuilder, wiring: &mut Wiring) -> Result<(), InvalidSetting> {
        let Self { router, changes, outer_layers, mut accepts, operations_path } = self;
        let accept = accepts.pop();
        if !accepts.is_empty() {
            let problem = "is called twice, which would discard the queue and the retries of the first `Accept`: \
                remove one call. Removing the first one keeps the stored operations";
            return Err(InvalidSetting::new("long_running", problem));
        }
        // Neither authentication nor idempotency would cover a fallback.
        let router = router.reset_fallback();
        if !router.has_routes() {
            return Err(InvalidSetting::new("router", "must have at least one route"));
        }
        let layer = wiring.clock.clone().into_iter().fold(layer, IdempotencyLayerBuilder::clock);
        let layer = changes.into_iter().fold(layer, |layer, change| change(layer));
        let outbox = wiring.outbox.clone().map(Outbox::limiting_jobs_on_request);
        let layer = layer.add_outbox(outbox.as_ref()).authenticating();
        let layer = layer.min_retention(wiring.variables.min_retention());
        let (routes, layer) = match (accept, operations_path) {
            (Some(accept), path) => add_operations(router, layer, accept, path, wiring)?,
            (None, Some(_)) => return Err(InvalidSetting::new("operations_at", "needs `long_running`")),
            (None, None) => {
                let layer = layer.build()?;
                (router.route_layer(layer.clone()), layer)
            }
        };
        wiring.add_health("the API", layer.health().clone());
        let requests = TaskTracker::new();
        let routes = match wiring.hands_out_routes {
            true => routes.route_layer(from_fn_with_state(requests.clone(), track)),
            false => routes,
        };
        let routes = outer_layers.into_iter().fold(routes, |routes, wrap| wrap(routes));
        wiring.mounts.push(Mount {
            purpose: "serve an API",
            // In this order, unknown paths still pass through the layers of the served router.
            add_to: Box::new(|served| routes.merge(served)),
            drain: Box::new(move |timeout| {
                Box::pin(async move {
                    requests.close();
                    let (handlers, _) =
                        tokio::join!(layer.drain(timeout), tokio::time::timeout(timeout, requests.wait()));
                    handlers.max(requests.len())
                })
            }),
        });
        Ok(())
    }
}

/// Lets a shutdown refuse and await the requests that the idempotency layer passes through, such as those without a
/// key. On the service's own server, the server's shutdown does that.
async fn track(State(requests): State<TaskTracker>, request: Request, next: Next) -> Response {
    // Register before checking, so that a concurrent drain either sees this request or is seen here.
    let _running = requests.token();
    if requests.is_closed() {
        return einmal_http::__private::draining::<axum::body::Body>().into_response();
    }
    next.run(request).await
}

/// Adds the worker of long-running operations, and returns their routes together with those that clients poll.
fn add_operations(
    router: Router,
    layer: IdempotencyLayerBuilder,
    accept: Accept,
    path: Option<String>,
    wiring: &mut Wiring,
) -> Result<(Router, IdempotencyLayer), InvalidSetting> {
    // With `operations_at`, the address is the whole path that clients use.
    let is_address_relative = path.is_none();
    let path = path.or_else(|| Some(accept.operations().parse::<Uri>().ok()?.path().to_owned()));
    let scope = format!("http:{}", accept.name());
    let Accepting { routes, layer, operations, worker } = layer.build_accepting_with(
        accept.in_service(),
        |layer| router.route_layer(layer),
        |worker| {
            let worker = wiring.with_defaults(worker);
            let overrides = wiring.variables.overrides(&scope, worker.lease(), PartKind::Operations);
            let worker = worker.with_overrides(overrides);
            wiring.traces.into_iter().fold(worker, |worker, traces| worker.on_span(traces.on_delivery))
        },
    )?;

    let path = path.as_deref().unwrap_or_default().trim_end_matches('/');
    if !path.starts_with('/') || path.contains(['{', '}', '*']) || path.contains("/:") {
        return Err(InvalidSetting::new("operations", "must have a fixed path, such as `/operations`"));
    }
    if !wiring.paths.insert(path.to_owned()) {
        let problem = format!("is {path:?} for two APIs: give each `Accept` its own path");
        return Err(InvalidSetting::new("operations", problem));
    }
    let name = format!("the worker of {}", worker.jobs().name());
    if wiring.parts.iter().any(|(other, _)| *other == name) {
        let problem = format!("{:?} is used twice: give each `Accept` its own name", worker.jobs().name());
        return Err(InvalidSetting::new("name", problem));
    }
    let health = worker.health().clone();
    let stop = wiring.stop_serving.clone();
    let run = Box::pin(async move { worker.run(stop).await.map_err(without_repeats) });
    wiring.add_worker(name, health, false, run);
    let mut routes = routes.nest_service(path, operations);
    if is_address_relative {
        routes = routes.route_layer(map_request(async |request: Request| prefix_addresses(request)));
    }
    Ok((routes, layer))
}
