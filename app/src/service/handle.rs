//! [`Service::start`], for an application that owns `main`: it gets the routes and the health, and decides when to stop.
//!
//! Invariant: A failure of a started service ends `run_until`, fails liveness and stops its routes.
//! Tested by `failure_of_a_started_service_reaches_the_application`.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use einmal::DedupStore;
use einmal::worker::Health;
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::Service;
use super::health::Probes;
use super::plan::{ErasedStore, Owner, Plan};

impl<S: DedupStore + Clone> Service<S> {
    /// Starts the service inside an application that has its own server or main loop. Unlike [`run`](Self::run), it
    /// installs no signal handler and no `tracing` subscriber. If the program has no logger, it warns once on stderr.
    ///
    /// Webhooks and APIs are not added to an address that the service serves. Mount them on your own server:
    ///
    /// ```no_run
    /// use einmal_app::{CancellationToken, Service, SledStore, axum};
    ///
    /// async fn serve(service: Service<SledStore>, app: axum::Router, stop: CancellationToken) -> anyhow::Result<()> {
    ///     let listener = tokio::net::TcpListener::bind("127.0.0.1:8080").await?;
    ///     let (einmal, running) = service.start().await?;
    ///     let stopped = CancellationToken::new();
    ///     let server = axum::serve(listener, app.route("/hooks", axum::routing::post_service(einmal.routes())));
    ///     let server = tokio::spawn(server.with_graceful_shutdown(stopped.clone().cancelled_owned()).into_future());
    ///     running.run_until(stop.cancelled()).await?;
    ///     stopped.cancel();
    ///     Ok(server.await??)
    /// }
    /// ```
    ///
    /// All handlers run on the Tokio runtime of this call.
    ///
    /// # Errors
    /// Fails before anything has started if a setting is invalid, an address can't be bound, or a webhook or destination
    /// has [changed unsafely](Self#changes-that-need-a-confirmation). A consumer's refusal ends `run_until`.
    #[doc(alias("mount", "embed", "spawn"))]
    pub async fn start(self) -> anyhow::Result<(ServiceHandle, RunningService)> {
        start(self.plan, ErasedStore::new(self.store)).await
    }
}

fn start(
    plan: Plan,
    store: ErasedStore,
) -> BoxFuture<'static, anyhow::Result<(ServiceHandle, RunningService)>> {
    Box::pin(async move {
        let health = plan.health.clone();
        let (mut running, handle) = plan.start(store, Owner::Application, CancellationToken::new()).await?;
        let (stop, stop_requested) = oneshot::channel();
        // On its own task, the service also reacts to a failure while the application is not waiting for it.
        let task = tokio::spawn(async move {
            let failure = tokio::select! {
                requested = stop_requested => requested.err().map(|_| {
                    anyhow!("the `RunningService` was dropped, so the service stops: await its `run_until`")
                }),
                error = running.first_failure() => Some(error),
            };
            if let Some(error) = &failure {
                // The causes are left out, because probes have no authentication.
                health.fatal(error.to_string());
            }
            running.shut_down(failure).await
        });
        Ok((handle, RunningService { stop, task }))
    })
}

/// The routes and the health of a [started](Service::start) service. It is cheap to clone.
#[derive(Clone)]
pub struct ServiceHandle {
    pub(super) probes: Arc<Probes>,
    #[cfg(any(feature = "api", feature = "webhook"))]
    pub(super) routes: axum::Router,
    #[cfg(feature = "ops")]
    pub(super) recorder: Option<&'static metrics_exporter_prometheus::PrometheusHandle>,
    /// Gives the type the auto traits of a router under all features, so that features stay additive.
    pub(super) auto_traits: std::marker::PhantomData<Arc<dyn Send + Sync>>,
}

impl fmt::Debug for ServiceHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServiceHandle").finish_non_exhaustive()
    }
}

impl ServiceHandle {
    /// Returns the combined health of all parts, for your own probes. The service is not ready once its shutdown has
    /// begun, and not live after a failure. Once each consumer has been ready, an outage of a broker or destination
    /// leaves the service ready, and appears only in the reasons.
    #[must_use]
    pub fn health(&self) -> Health {
        self.probes.read()
    }
}

/// Controls the shutdown of a [started](Service::start) service, and reports its failure.
///
/// Dropping it counts as a failure: the service shuts down in the background, and nothing waits for its handlers.
#[derive(Debug)]
#[must_use = "the service stops when this is dropped: await `run_until`"]
pub struct RunningService {
    stop: oneshot::Sender<()>,
    task: JoinHandle<anyhow::Result<()>>,
}

impl RunningService {
    /// Awaits `application`, which is your shutdown signal, your loop or your server. It then
    /// [shuts the service down](Service#graceful-shutdown), and returns the output of `application`.
    ///
    /// The shutdown waits for the running handlers of mounted routes, even if their clients have disconnected.
    /// Prefer the signal to a server that may take long to stop, because consumers take new messages until then.
    ///
    /// # Errors
    /// Returns the first error of a part, like [`Service::run`]. If the service fails first, `application` continues
    /// until the other parts have drained, and is then dropped. Return the error from `main`.
    pub async fn run_until<T>(self, application: impl IntoFuture<Output = T>) -> anyhow::Result<T> {
        let Self { stop, task } = self;
        let mut stopped = pin!(async { task.await.context("the service was interrupted")? });
        let output = tokio::select! {
            output = application.into_future() => output,
            Err(error) = &mut stopped => return Err(error),
        };
        // This fails if the service is already shutting down.
        let _ = stop.send(());
        stopped.await.map(|()| output)
    }
}
