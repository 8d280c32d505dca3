//! [`Plan`]: the parts and settings that a service has collected, and how they are built.
//!
//! The store's type is erased and the futures are boxed, so that this code is compiled once in this crate, instead of
//! in the user's crate after every edit.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use einmal::__private::{Confirmations, confirm};
use einmal::outbox::Outbox;
use einmal::relay::{Destination, Relay};
use einmal::worker::HealthCell;
use einmal::{Clock, DedupStore, InvalidSetting};
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use super::environment::Variables;
use super::handle::ServiceHandle;
use super::health::{PartHealth, Probes, Role};
#[cfg(feature = "http")]
use super::http;
#[cfg(feature = "ops")]
use super::ops;
use super::runner::{self, Deadline, Parts, Running};
use super::wiring::{BuildPart, TraceHooks, Wiring};
use super::{logs, publisher, signals, store_watch, volume};

/// Two clones of the user's store, because `close_store` does nothing on an `Arc` that has other owners.
pub(super) struct ErasedStore {
    for_parts: Arc<dyn DedupStore>,
    to_close: Box<dyn DedupStore>,
}

impl ErasedStore {
    pub(super) fn new(store: impl DedupStore + Clone) -> Self {
        Self { to_close: Box::new(store.clone()), for_parts: Arc::new(store) }
    }
}

/// Who sets up the logs, and serves the webhooks and APIs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Owner {
    Service,
    Application,
}

#[derive(Debug)]
struct Interrupted;

impl std::fmt::Display for Interrupted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the service was shut down before it had started")
    }
}

impl std::error::Error for Interrupted {}

pub(super) struct Plan {
    pub(super) parts: Vec<BuildPart>,
    pub(super) destinations: Vec<(String, Arc<dyn Destination>)>,
    /// The job queues that have a worker here. Handlers may send to them.
    pub(super) job_queues: Vec<String>,
    pub(super) outbox_changes: Vec<Box<dyn FnOnce(Outbox) -> Outbox + Send>>,
    pub(super) publishers: publisher::Publishers,
    /// The health of the service itself, for the failures that no part reports in its own.
    pub(super) health: HealthCell,
    pub(super) shutdown_timeout: Duration,
    pub(super) shutdown_delay: Option<Duration>,
    pub(super) clock: Option<Arc<dyn Clock>>,
    pub(super) traces: Option<TraceHooks>,
    #[cfg(feature = "http")]
    pub(super) servers: Vec<(http::Listen, axum::Router)>,
    #[cfg(feature = "ops")]
    pub(super) ops: ops::Ops,
}

impl Plan {
    pub(super) fn new() -> Self {
        Self {
            parts: Vec::new(),
            destinations: Vec::new(),
            job_queues: Vec::new(),
            outbox_changes: Vec::new(),
            publishers: publisher::Publishers::default(),
            health: HealthCell::default(),
            shutdown_timeout: Duration::from_secs(25),
            shutdown_delay: None,
            clock: None,
            traces: None,
            #[cfg(feature = "http")]
            servers: Vec::new(),
            #[cfg(feature = "ops")]
            ops: ops::Ops::default(),
        }
    }

    pub(super) fn run(self, store: ErasedStore) -> BoxFuture<'static, anyhow::Result<()>> {
        Box::pin(async move {
            let signalled = signals::watch().context("the signal handlers could not be installed")?;
            self.run_until(store, signalled.cancelled_owned()).await
        })
    }

    /// This stays generic, because `shutdown` need not be `Send`.
    pub(super) async fn run_until(self, store: ErasedStore, shutdown: impl Future) -> anyhow::Result<()> {
        let mut shutdown = std::pin::pin!(shutdown);
        let interrupt = CancellationToken::new();
        let mut start = self.start(store, Owner::Service, interrupt.clone());
        let (mut running, _) = tokio::select! {
            biased;
            started = &mut start => started?,
            _ = &mut shutdown => {
                interrupt.cancel();
                return match start.await {
                    Ok((running, _)) => running.shut_down(None).await,
                    Err(error) if error.is::<Interrupted>() => Ok(()),
                    Err(error) => Err(error),
                };
            }
        };
        let failure = tokio::select! {
            _ = shutdown => None,
            error = running.first_failure() => Some(error),
        };
        running.shut_down(failure).await
    }

    /// `interrupt` ends the checks, which wait for an unavailable store.
    pub(super) fn start(
        self,
        store: ErasedStore,
        owner: Owner,
        interrupt: CancellationToken,
    ) -> BoxFuture<'static, anyhow::Result<(Running, ServiceHandle)>> {
        Box::pin(async move {
            let checked = async {
                let (mut parts, handle) = self.build(store.for_parts, owner)?;
                interrupt.run_until_cancelled(parts.check()).await.ok_or(Interrupted)??;
                anyhow::Ok((parts, handle))
            };
            match checked.await {
                Ok((parts, handle)) => Ok((parts.start(store.to_close), handle)),
                Err(error) => {
                    // The cause of the failed start matters more than an error from closing.
                    let _ = store.to_close.close_store().await;
                    Err(error)
                }
            }
        })
    }

    fn build(mut self, store: Arc<dyn DedupStore>, owner: Owner) -> anyhow::Result<(Parts, ServiceHandle)> {
        let mut variables = Variables::from_process();
        logs::start(variables.json_logs(), owner);
        variables.check()?;
        let confirmations = Confirmations::parse("EINMAL_ACCEPT", &variables.accepted)?;
        #[cfg(feature = "http")]
        let serves_http = !self.servers.is_empty();
        #[cfg(not(feature = "http"))]
        let serves_http = false;
        let deadline = Deadline::new(self.shutdown_timeout, self.shutdown_delay)?;
        // The recorder comes first, because a part registers some of its metrics when it is built.
        #[cfg(feature = "ops")]
        let ops = self.ops.bind()?;
        #[cfg(feature = "ops")]
        let recorder = self.ops.recorder();
        // This has no effect if the service has just installed the recorder for its own `/metrics`.
        #[cfg(feature = "metrics-0_25")]
        super::metrics::forwarder::install();
        let outbox = self.build_outbox();
        let mut wiring = Wiring::new(store, variables, outbox, deadline.drain(), self.traces);
        confirm(&wiring.local, confirmations);
        wiring.clock = self.clock;
        volume::add_check(&mut wiring);
        #[cfg(any(feature = "api", feature = "webhook"))]
        {
            wiring.hands_out_routes = owner == Owner::Application;
        }
        self.parts.into_iter().try_for_each(|build| build(&mut wiring))?;
        std::mem::take(&mut wiring.follows).connect()?;
        #[cfg(any(feature = "api", feature = "webhook"))]
        let (routes, mounted) = super::mounted::hand_out(&mut wiring);
        #[cfg(not(any(feature = "api", feature = "webhook")))]
        let mounted: Option<runner::DrainRoutes> = None;
        let deadline = if serves_http || mounted.is_some() { deadline.serving_http() } else { deadline };
        #[cfg(feature = "http")]
        http::add_servers(self.servers, &mut wiring)?;
        wiring.variables.check()?;
        wiring.variables.warn_of_unused();
        let relay = build_relay(self.destinations, &mut wiring).context("the relay can't start")?;
        self.publishers.start(&wiring)?;
        if wiring.parts.is_empty() && mounted.is_none() && relay.is_none() {
            let problem = "has nothing to run: call `consume`, `destination`, `serve` or `task`";
            return Err(InvalidSetting::new("service", problem).into());
        }
        wiring.add_health("the service", self.health.clone());
        let store_watch =
            wiring.store.local_state().map(|state| store_watch::part(state.clone(), self.health));
        let handle = ServiceHandle {
            probes: Arc::new(Probes::new(&mut wiring, serves_http || owner == Owner::Application)),
            #[cfg(any(feature = "api", feature = "webhook"))]
            routes,
            #[cfg(feature = "ops")]
            recorder,
            auto_traits: std::marker::PhantomData,
        };
        #[cfg(feature = "ops")]
        let ops = ops
            .map(|ops| ops.server(&handle))
            .into_iter()
            .chain(recorder.map(super::metrics::prometheus::upkeep))
            .chain(store_watch)
            .collect();
        #[cfg(not(feature = "ops"))]
        let ops = Vec::from_iter(store_watch);
        let parts = Parts {
            checks: wiring.checks,
            intake: wiring.parts,
            stop_intake: wiring.stop,
            stop_serving: wiring.stop_serving,
            mounted,
            last: wiring.last_parts,
            stop_last: wiring.stop_last,
            relay,
            ops,
            deadline,
        };
        Ok((parts, handle))
    }

    /// Returns `None` if nothing can be sent, so that such a service needs no queue in its store.
    fn build_outbox(&mut self) -> Option<Outbox> {
        let names: Vec<_> = self.destinations.iter().map(|(name, _)| name).chain(&self.job_queues).collect();
        if names.is_empty() && self.outbox_changes.is_empty() {
            return None;
        }
        let mut outbox = Outbox::new(names);
        if let Some(traces) = self.traces {
            outbox = outbox.trace(traces.headers);
        }
        Some(self.outbox_changes.drain(..).fold(outbox, |outbox, change| change(outbox)))
    }
}

fn build_relay(
    destinations: Vec<(String, Arc<dyn Destination>)>,
    wiring: &mut Wiring,
) -> Result<Option<(Relay, Vec<String>)>, InvalidSetting> {
    if destinations.is_empty() {
        return Ok(None);
    }
    let mut relay = Relay::builder(Arc::clone(&wiring.store)).accept(&wiring.variables.accepted);
    let mut names = Vec::new();
    for (name, destination) in destinations {
        relay = relay.destination(&name, destination);
        names.push(name);
    }
    if let Some(traces) = wiring.traces {
        relay = relay.on_span(traces.on_outgoing);
    }
    let relay = wiring.clock.clone().into_iter().fold(relay, |relay, clock| relay.clock(clock)).build()?;
    wiring.health.push(PartHealth::new(runner::RELAY, relay.health().clone(), Role::Relay));
    Ok(Some((relay, names)))
}
