//! The operations server: `/live`, `/ready`, `/metrics`, and optionally the admin page.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use einmal::worker::Health;
use einmal::{DedupStore, InvalidSetting};
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::net::TcpListener;

use super::handle::ServiceHandle;
use super::health::Probes;
use super::http::Listen;
use super::wiring::Part;
use super::{Service, metrics};

impl<S: DedupStore + Clone> Service<S> {
    /// Serves probes and metrics, until the shutdown is complete. These pages have no authentication, so do not
    /// expose the address to the internet.
    ///
    /// | path | response |
    /// |---|---|
    /// | `/live` | 503 if only a restart helps, and otherwise 200 |
    /// | `/ready` | 503 while a part can't work, for example without its store, and during the shutdown |
    /// | `/metrics` | Einmal's metrics and your own from `metrics` 0.24, in the Prometheus text format |
    ///
    /// Both probes list every health issue in a JSON body. A paused consumer and an open circuit breaker are listed,
    /// but fail neither probe: they would take all replicas out of their load balancer at the same time.
    ///
    /// If the service calls [`serve`](Self::serve) or [`start`](Self::start), `/ready` says whether it can take requests.
    /// Once each consumer has been ready, the issues of brokers and destinations are listed, but no longer fail it.
    ///
    /// This installs the global metrics recorder. If the program has installed its own for `metrics` 0.24, `/metrics`
    /// responds with 404. A recorder for another version stays, and gets none of Einmal's metrics unless an earlier
    /// service forwards them.
    #[doc(alias("health", "metrics", "prometheus", "probes"))]
    pub fn serve_ops(mut self, address: impl Into<Listen>) -> Self {
        self.plan.ops.listen = Some(address.into());
        self.install_recorder()
    }

    /// Installs a global Prometheus recorder when the service [starts](Self::start), which adds `/metrics` to
    /// [`ServiceHandle::ops_routes`].
    ///
    /// A program that has a recorder for the `metrics` crate does not need this. Its recorder stays, and gets Einmal's
    /// metrics if it is installed before the service starts. A recorder for `metrics` 0.25 needs the feature
    /// `metrics-0_25`, and a service that calls neither this method nor [`serve_ops`](Self::serve_ops).
    pub const fn install_recorder(mut self) -> Self {
        self.plan.ops.installs_recorder = true;
        self
    }

    /// Mounts the admin page at `/admin` on the address of [`serve_ops`](Self::serve_ops). `name` identifies the
    /// store on every page, and `configure` must set the authentication, as in `|admin| admin.token(token)`.
    ///
    /// Only loopback is served until you [allow other hosts](einmal_admin::Admin::host).
    #[cfg(feature = "admin")]
    pub fn admin(
        mut self,
        name: impl Into<String>,
        configure: impl FnOnce(einmal_admin::Admin) -> einmal_admin::Admin,
    ) -> Self {
        let operator = einmal::operator::Operator::new(self.store.clone());
        self.plan.ops.admin = Some(configure(einmal_admin::Admin::new(operator, name)).router());
        self
    }
}

impl ServiceHandle {
    /// Returns the `/live` and `/ready` of [`Service::serve_ops`] for your own server, and `/metrics` if the service
    /// has [installed the recorder](Service::install_recorder). They have no authentication.
    pub fn ops_routes(&self) -> Router {
        self.recorder.into_iter().fold(probe_routes(&self.probes), |routes, recorder| {
            routes.route("/metrics", get(async move || render(Some(recorder))))
        })
    }
}

/// The settings of the operations server.
#[derive(Default)]
pub(super) struct Ops {
    listen: Option<Listen>,
    installs_recorder: bool,
    admin: Option<Result<Router, InvalidSetting>>,
}

impl Ops {
    /// Installs the recorder if the user has asked for it. Otherwise it only describes the metrics to the program's own.
    pub(super) fn recorder(&self) -> Option<&'static PrometheusHandle> {
        if self.installs_recorder {
            return metrics::prometheus::recorder();
        }
        metrics::describe_all();
        None
    }

    /// Binds the address. Returns `None` if there is no address.
    pub(super) fn bind(&mut self) -> anyhow::Result<Option<BoundOps>> {
        let admin = self
            .admin
            .take()
            .transpose()
            .map_err(|error| anyhow::Error::new(error).context("the admin page can't start"))?;
        let Some(listen) = self.listen.take() else {
            let problem = "must be called, because the admin page is served on its address";
            return if admin.is_some() {
                Err(InvalidSetting::new("serve_ops", problem).into())
            } else {
                Ok(None)
            };
        };
        let (listener, address) = listen.bind("serve_ops")?;
        Ok(Some(BoundOps { listener, address, admin }))
    }
}

pub(super) struct BoundOps {
    listener: TcpListener,
    address: SocketAddr,
    admin: Option<Router>,
}

impl BoundOps {
    pub(super) fn server(self, handle: &ServiceHandle) -> Part {
        let Self { listener, address, admin } = self;
        let recorder = handle.recorder;
        let router = probe_routes(&handle.probes).route("/metrics", get(async move || render(recorder)));
        let router = admin.into_iter().fold(router, |router, admin| router.nest_service("/admin", admin));
        let run = async move {
            tracing::info!("serving /live, /ready and metrics at http://{address}/metrics");
            let server = axum::serve(listener, router.into_make_service_with_connect_info::<SocketAddr>());
            Ok(server.await?)
        };
        (format!("the operations server on {address}"), Box::pin(run))
    }
}

fn render(recorder: Option<&PrometheusHandle>) -> Response {
    match recorder {
        Some(recorder) => ([(CONTENT_TYPE, "text/plain; version=0.0.4")], recorder.render()).into_response(),
        None => (StatusCode::NOT_FOUND, "This program exports its metrics with its own recorder.\n")
            .into_response(),
    }
}

fn probe_routes(probes: &Arc<Probes>) -> Router {
    let probe = |passes: fn(&Health) -> bool| {
        let probes = Arc::clone(probes);
        get(async move || respond(&probes.read(), passes))
    };
    Router::new().route("/live", probe(|health| health.live)).route("/ready", probe(|health| health.ready))
}

fn respond(health: &Health, passes: fn(&Health) -> bool) -> Response {
    let status = if passes(health) { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let body = serde_json::json!({ "live": health.live, "ready": health.ready, "reasons": health.reasons });
    (status, [(CONTENT_TYPE, "application/json")], body.to_string()).into_response()
}
