//! Serves the user's axum routers as parts of a service, and drains them at shutdown.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use axum::extract::State;
use axum::http::{HeaderValue, Version, header};
use axum::middleware::map_response_with_state;
use axum::response::Response;
use einmal::{DedupStore, InvalidSetting};
use futures_util::future::{BoxFuture, join_all};
use futures_util::{FutureExt, TryFutureExt};
use tokio::net::TcpListener;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::wiring::Wiring;
use super::{Service, last_routes};

/// Where an HTTP server listens. It is created from an address such as `"0.0.0.0:8080"`, from a [`SocketAddr`], or
/// from a [`std::net::TcpListener`], whose port a test can read beforehand.
///
/// ```no_run
/// use einmal_app::Service;
///
/// # let store = einmal::MemoryStore::default();
/// // With port 0, the operating system chooses a free port.
/// let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
/// let ready_url = format!("http://{}/ready", listener.local_addr()?);
/// let service = Service::builder(store).serve_ops(listener);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Listen(Target);

#[derive(Debug)]
enum Target {
    Address(String),
    Bound(std::net::TcpListener),
}

impl From<&str> for Listen {
    fn from(address: &str) -> Self {
        address.to_owned().into()
    }
}

impl From<String> for Listen {
    fn from(address: String) -> Self {
        Self(Target::Address(address))
    }
}

impl From<SocketAddr> for Listen {
    fn from(address: SocketAddr) -> Self {
        address.to_string().into()
    }
}

impl From<std::net::TcpListener> for Listen {
    fn from(listener: std::net::TcpListener) -> Self {
        Self(Target::Bound(listener))
    }
}

impl Listen {
    /// Binds the address. `setting` is the method that received it.
    pub(super) fn bind(self, setting: &str) -> anyhow::Result<(TcpListener, SocketAddr)> {
        let listener = match self.0 {
            Target::Bound(listener) => listener,
            Target::Address(address) => std::net::TcpListener::bind(&address).with_context(|| {
                format!(
                    "`{setting}` can't listen on {address:?}: pass a free address in the form `host:port`"
                )
            })?,
        };
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        Ok((TcpListener::from_std(listener)?, address))
    }
}

impl<S: DedupStore + Clone> Service<S> {
    /// Serves an axum router. Requests have [`ConnectInfo<SocketAddr>`](axum::extract::ConnectInfo).
    ///
    /// After the [shutdown delay](Self::shutdown_delay), the server stops accepting connections, and requests in
    /// flight get the same drain period as handlers. Call this once for each address. APIs and webhook receivers are
    /// mounted on the first, unless you call [`start`](Self::start).
    ///
    /// If the server has a webhook in `accept` mode whose sender never retries, or that has tenants, its port stays open
    /// for that webhook until the store closes, unless the store is in memory. Its other routes then respond with 503.
    pub fn serve(mut self, address: impl Into<Listen>, router: Router) -> Self {
        self.plan.servers.push((address.into(), router));
        self
    }
}

/// Routes that the service adds to its first server, or hands to the application.
#[cfg_attr(not(any(feature = "api", feature = "webhook")), allow(dead_code, reason = "nothing is mounted"))]
pub(crate) struct Mount {
    /// Completes the sentence "`serve` must be called to".
    pub(crate) purpose: &'static str,
    pub(crate) add_to: Box<dyn FnOnce(Router) -> Router + Send>,
    pub(crate) drain: Drain,
}

/// Refuses new handlers, and waits for the running ones, whose clients may have disconnected. Returns how many still
/// run after the timeout.
type Drain = Box<dyn FnOnce(Duration) -> BoxFuture<'static, usize> + Send>;

pub(super) fn take_mounts(mut router: Router, wiring: &mut Wiring) -> (Router, Vec<Drain>) {
    let mut drains = Vec::new();
    for mount in wiring.mounts.drain(..) {
        router = (mount.add_to)(router);
        drains.push(mount.drain);
    }
    (router, drains)
}

pub(super) async fn drain_all(drains: Vec<Drain>, timeout: Duration) {
    let draining: Vec<_> = drains.into_iter().map(|drain| drain(timeout)).collect();
    let running: usize = join_all(draining).await.iter().sum();
    if running > 0 {
        tracing::warn!(running, "the drain period has ended, and some HTTP handlers are still running");
    }
}

pub(super) fn add_servers(servers: Vec<(Listen, Router)>, wiring: &mut Wiring) -> anyhow::Result<()> {
    if let Some(Mount { purpose, .. }) = wiring.mounts.first().filter(|_| servers.is_empty()) {
        let problem = format!(
            "must be called to {purpose}, as in `serve(\"0.0.0.0:8080\", Router::new())`; to use your own \
             server, call `start` instead of `run`"
        );
        return Err(InvalidSetting::new("serve", problem).into());
    }
    for (listen, router) in servers {
        let (router, drains) = take_mounts(router, wiring);
        let (listener, address) = listen.bind("serve")?;
        let name = format!("the HTTP server on {address}");
        let stop = wiring.stop_serving.clone();
        let mut server = match wiring.last_routes.take() {
            None => serve_until(listener, router, wiring.stop.clone(), stop.clone()).boxed(),
            Some(last_routes) => {
                let (router, drained) = last_routes::switch_at(stop.clone(), router, last_routes);
                let server = serve_until(listener, router, wiring.stop.clone(), wiring.stop_last.clone());
                wiring.last_parts.push((name.clone(), server.err_into().boxed()));
                drained.map(Ok).boxed()
            }
        };
        let drain = wiring.drain;
        wiring.add_part(name, async move {
            tracing::info!("serving http://{address}");
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                ended = &mut server => return Ok(ended?),
            }
            let deadline = Instant::now() + drain;
            // A response that streams for ever must not fail the shutdown.
            timeout_at(deadline, server).await.unwrap_or_else(|_| {
                tracing::warn!(%address, "the drain period has ended, and some HTTP requests are still in flight");
                Ok(())
            })?;
            drain_all(drains, deadline.saturating_duration_since(Instant::now())).await;
            Ok(())
        });
    }
    Ok(())
}

/// Serves until `stop`, and then waits for the requests in flight. `stopping` marks the start of the shutdown.
async fn serve_until(
    listener: TcpListener,
    router: Router,
    stopping: CancellationToken,
    stop: CancellationToken,
) -> io::Result<()> {
    let router = router.layer(map_response_with_state(stopping, close_if_stopping));
    let server = axum::serve(listener, router.into_make_service_with_connect_info::<SocketAddr>());
    server.with_graceful_shutdown(stop.cancelled_owned()).await
}

/// Makes clients reconnect to another replica during the shutdown delay. Otherwise a request on a kept-alive connection
/// could race with its closing. HTTP/2 has a graceful shutdown of its own.
async fn close_if_stopping(
    State(stopping): State<CancellationToken>,
    version: Version,
    mut response: Response,
) -> Response {
    if version == Version::HTTP_11 && stopping.is_cancelled() {
        response.headers_mut().entry(header::CONNECTION).or_insert(HeaderValue::from_static("close"));
    }
    response
}
