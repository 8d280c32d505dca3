//! Shared fixtures for the tests of long-running operations, which are stored first and run by a worker.

mod addresses;
mod failures;
mod responses;

use std::net::SocketAddr;
use std::time::Duration;

use crate::common::*;
use axum::extract::Request as AxumRequest;
use axum::response::{IntoResponse, Response};
use axum::routing::post as on_post;
use axum::{Extension, Router};
use bytes::Bytes;
use einmal::jobs::JobWorker;
use einmal::outbox::Bound;
use einmal::{Clock, DedupStore, Mode};
use einmal_http::{
    Accept, Accepting, Cancelled, IdempotencyLayer, IdempotencyLayerBuilder, MissingKey, NoScope,
    OnStoreError, Progress, Respond,
};
use einmal_testkit::{Fault, ManualClock, Method};
use http::{HeaderName, Request, StatusCode};
use http_body_util::Full;
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, serde::Serialize, serde::Deserialize)]
struct Tenant(String);

/// The handler under test. The request body selects its behaviour.
async fn handle(work: GatedHandler, progress: Progress, order: Bytes) -> Response {
    progress.report(json!({ "done": 40 })).await.unwrap();
    let effect = tokio::select! {
        effect = work.run() => effect,
        () = progress.cancel_requested(), if order == "can be cancelled" => return Extension(Cancelled).into_response(),
    };
    match &*order {
        b"panics" => panic!("deliberate handler panic"),
        b"fails" => (StatusCode::BAD_GATEWAY, format!("failure {effect}")).into_response(),
        b"unknown" => StatusCode::NOT_FOUND.into_response(),
        b"problem" => {
            (StatusCode::CONFLICT, [("content-type", "application/problem+json")], r#"{"title":"taken"}"#)
                .into_response()
        }
        b"long" => (StatusCode::CREATED, [("location", "/reports/1")], "x".repeat(300_000)).into_response(),
        _ => (
            StatusCode::CREATED,
            [("location", "/reports/1"), ("cache-control", "max-age=60")],
            format!("effect {effect}"),
        )
            .into_response(),
    }
}

/// Responds with the method, URI, header names and caller that it received.
async fn echo(request: AxumRequest) -> String {
    let mut names: Vec<_> = request.headers().keys().map(HeaderName::as_str).collect();
    names.sort_unstable();
    let tenant = request.extensions().get::<Tenant>().map(|Tenant(name)| name);
    format!("{} {} {names:?} {tenant:?}", request.method(), request.uri())
}

/// One simulated server process. Its worker runs only after `start_worker`.
struct Server {
    address: SocketAddr,
    layer: IdempotencyLayer,
    worker: Option<JobWorker>,
    stop: CancellationToken,
}

impl Server {
    fn start_worker(&mut self) -> JoinHandle<()> {
        let (worker, stop) = (self.worker.take().unwrap(), self.stop.clone());
        tokio::spawn(async move { _ = worker.run(stop).await.unwrap() })
    }

    async fn fetch(&self, request: Request<Full<Bytes>>) -> Reply {
        fetch(self.address, request).await
    }

    async fn get(&self, address: &str) -> Reply {
        self.fetch(empty_request("GET", address)).await
    }

    /// Polls until the operation has ended, and returns its status document.
    async fn final_status(&self, accepted: &Reply) -> Value {
        loop {
            let status = json(&self.get(accepted.header("operation-location").unwrap()).await);
            if status["status"] != "running" {
                return status;
            }
        }
    }
}

/// The clock, store and handler that all processes of one service share.
struct Fixture {
    clock: ManualClock,
    store: TestStore,
    work: GatedHandler,
}

impl Fixture {
    fn new() -> Self {
        let clock = ManualClock::new();
        Self { store: store(&clock), clock, work: GatedHandler::default() }
    }

    fn layer(&self) -> IdempotencyLayerBuilder {
        layer(&self.clock, &self.store).scope(|request| {
            let tenant =
                request.headers.get("x-tenant").map_or("ada", |name| name.to_str().unwrap()).to_owned();
            async move { if tenant == "nobody" { Err(NoScope::Unauthorized) } else { Ok(tenant) } }
        })
    }

    fn routes(&self) -> Router {
        let work = self.work.clone();
        let report = on_post(move |Extension(progress): Extension<Progress>, order: Bytes| {
            handle(work, progress, order)
        });
        Router::new().route("/reports", report).route("/echo/{what}", on_post(echo))
    }

    async fn serve(&self, layer: IdempotencyLayerBuilder, accept: Accept) -> Server {
        self.serve_routes(layer, accept, self.routes()).await
    }

    async fn serve_routes(&self, layer: IdempotencyLayerBuilder, accept: Accept, routes: Router) -> Server {
        let Accepting { routes, layer, operations, worker } =
            layer.build_accepting(accept, |layer| routes.route_layer(layer)).unwrap();
        let app = routes.nest_service("/operations", operations);
        Server { address: serve(app).await, layer, worker: Some(worker), stop: CancellationToken::new() }
    }

    async fn with_worker(&self, accept: Accept) -> Server {
        let mut server = self.serve(self.layer(), accept).await;
        server.start_worker();
        server
    }

    /// Advances the clock until `future` completes.
    async fn drive<T>(&self, future: impl Future<Output = T>) -> T {
        let passing = async {
            loop {
                tokio::task::yield_now().await;
                self.clock.advance(SECOND / 100);
            }
        };
        tokio::select! {
            output = future => output,
            never = passing => never,
        }
    }
}

fn accept() -> Accept {
    Accept::new("reports", "/operations").respond(Respond::AtOnce)
}

fn empty_request(method: &str, address: &str) -> Request<Full<Bytes>> {
    Request::builder().method(method).uri(address).header("host", "test").body(Full::default()).unwrap()
}

fn with_header(mut request: Request<Full<Bytes>>, name: &'static str, value: &str) -> Request<Full<Bytes>> {
    request.headers_mut().append(name, value.parse().unwrap());
    request
}

fn json(reply: &Reply) -> Value {
    assert_eq!(reply.header("content-type"), Some("application/json"), "{reply:?}");
    serde_json::from_slice(&reply.body).unwrap()
}

/// Asserts that `reply` is a 202, and returns its status address and its result address.
fn expect_accepted(reply: &Reply) -> (&str, &str) {
    assert_eq!(reply.status, StatusCode::ACCEPTED, "{reply:?}");
    (reply.header("operation-location").unwrap(), reply.header("location").unwrap())
}
