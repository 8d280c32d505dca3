//! The operations server: `/live`, `/ready`, `/metrics`, and optionally the admin page.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use einmal::worker::{Health, HealthCell};
use einmal::{DedupStore, InvalidSetting};
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::http::Listen;
use super::wiring::{Part, Wiring};
use super::{Service, metrics};

impl<S: DedupStore + Clone> Service<S> {
    /// Serves probes and metrics, until the shutdown is complete. These pages have no authentication, so do not
    /// expose the address to the internet.
    ///
    /// | path | response |
    /// |---|---|
    /// | `/live` | 503 if only a restart helps, and otherwise 200 |
    /// | `/ready` | 503 while a part can't work, for example without its store, and during the shutdown |
    /// | `/metrics` | Einmal's metrics and your own from the `metrics` crate, in the Prometheus text format |
    ///
    /// Both probes list every health issue in a JSON body. A paused consumer and an open circuit breaker are listed,
    /// but fail neither probe: they would take all replicas out of their load balancer at the same time.
    ///
    /// This installs the global metrics recorder. If the program has installed its own, `/metrics` responds with 404.
    #[doc(alias("health", "metrics", "prometheus", "probes"))]
    pub fn serve_ops(mut self, address: impl Into<Listen>) -> Self {
        self.plan.ops.listen = Some(address.into());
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

/// The settings of the operations server.
#[derive(Default)]
pub(super) struct Ops {
    listen: Option<Listen>,
    admin: Option<Result<Router, InvalidSetting>>,
}

impl Ops {
    /// Binds the address and installs the metrics recorder. Returns `None` if there is no address.
    pub(super) fn bind(self) -> anyhow::Result<Option<BoundOps>> {
        let admin = self
            .admin
            .transpose()
            .map_err(|error| anyhow::Error::new(error).context("the admin page can't start"))?;
        let Some(listen) = self.listen else {
            let problem = "must be called, because the admin page is served on its address";
            return if admin.is_some() {
                Err(InvalidSetting::new("serve_ops", problem).into())
            } else {
                Ok(None)
            };
        };
        let (listener, address) = listen.bind("serve_ops")?;
        Ok(Some(BoundOps { listener, address, admin, recorder: metrics::recorder() }))
    }
}

pub(super) struct BoundOps {
    listener: TcpListener,
    address: SocketAddr,
    admin: Option<Router>,
    recorder: Option<&'static PrometheusHandle>,
}

impl BoundOps {
    pub(super) fn server(self, wiring: &Wiring) -> Part {
        let Self { listener, address, admin, recorder } = self;
        let probes = Arc::new(Probes { parts: wiring.health.clone(), stopping: wiring.stop.clone() });
        let probe = |passes: fn(&Health) -> bool| {
            let probes = Arc::clone(&probes);
            get(async move || probes.respond(passes))
        };
        let router = Router::new()
            .route("/live", probe(|health| health.live))
            .route("/ready", probe(|health| health.ready))
            .route("/metrics", get(async move || render(recorder)));
        let router = admin.into_iter().fold(router, |router, admin| router.nest_service("/admin", admin));
        let run = async move {
            tracing::info!("serving /live, /ready and metrics at http://{address}/metrics");
            let server = axum::serve(listener, router.into_make_service_with_connect_info::<SocketAddr>());
            tokio::select! {
                ended = server.into_future() => Ok(ended?),
                never = metrics::run_upkeep(recorder) => match never {},
            }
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

struct Probes {
    parts: Vec<(String, HealthCell)>,
    stopping: CancellationToken,
}

impl Probes {
    fn read(&self) -> Health {
        let is_stopping = self.stopping.is_cancelled();
        let reasons = is_stopping.then(|| "the service is shutting down".to_owned()).into_iter().collect();
        let (mut all, mut seen) = (Health { live: true, ready: !is_stopping, reasons }, Vec::new());
        for (name, cell) in &self.parts {
            let health = cell.read();
            (all.live, all.ready) = (all.live && health.live, all.ready && health.ready);
            // Each worker repeats the issues of the store, which comes first.
            let is_new = |reason: &&String| !seen.contains(*reason);
            all.reasons
                .extend(health.reasons.iter().filter(is_new).map(|reason| format!("{name}: {reason}")));
            if name == super::wiring::STORE {
                seen = health.reasons;
            }
        }
        all
    }

    fn respond(&self, passes: fn(&Health) -> bool) -> Response {
        let health = self.read();
        let status = if passes(&health) { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        let body =
            serde_json::json!({ "live": health.live, "ready": health.ready, "reasons": health.reasons });
        (status, [(CONTENT_TYPE, "application/json")], body.to_string()).into_response()
    }
}
