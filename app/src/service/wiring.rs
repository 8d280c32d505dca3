//! [`Wiring`]: what a service provides to each part that is built, and what it collects from them.

use std::any::TypeId;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use einmal::__private::{IssueKind, StoreUsers};
use einmal::outbox::Outbox;
use einmal::relay::Outgoing;
use einmal::store::LocalState;
use einmal::worker::{Adapter, HealthCell, Summary, WorkerBuilder};
use einmal::{Clock, DedupStore, Delivery, Run};
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use tracing::Span;

use super::environment::Variables;
use super::follows::Follows;
use super::health::{PartHealth, Role};
use super::hooks::Hooks;
use super::scopes::Scopes;
use crate::handler::IntoHandler;

/// The name under which the health of the store is reported.
pub(super) const STORE: &str = "the store";

/// A long-running part of a service, with the name by which errors and logs refer to it.
pub(crate) type Part = (String, BoxFuture<'static, anyhow::Result<()>>);

/// Builds a part when the service starts.
pub(crate) type BuildPart = Box<dyn FnOnce(&mut Wiring) -> anyhow::Result<()> + Send>;

/// A handler without its type, so that the code that builds its worker is not compiled again for each handler.
pub(crate) struct ErasedHandler {
    pub(crate) type_id: TypeId,
    pub(crate) into_run: Box<dyn FnOnce() -> Arc<dyn Run> + Send>,
}

impl ErasedHandler {
    pub(super) fn new<S: DedupStore, H: IntoHandler<S>>(handler: H, store: S) -> Self {
        Self { type_id: TypeId::of::<H>(), into_run: Box::new(move || Arc::new(handler.into_run(&store))) }
    }
}

/// The functions that connect Einmal's spans to OpenTelemetry.
#[derive(Clone, Copy)]
pub(crate) struct TraceHooks {
    pub(crate) on_delivery: fn(&Span, &Delivery),
    pub(crate) on_outgoing: fn(&Span, &Outgoing),
    /// Returns the trace headers of a message that the current handler sends.
    pub(crate) headers: fn() -> HashMap<String, String>,
}

pub(crate) struct Wiring {
    pub(crate) store: Arc<dyn DedupStore>,
    /// The store's own state, or a substitute if it has none.
    pub(crate) local: LocalState,
    /// The checks that must pass before any part starts.
    pub(crate) checks: Vec<Part>,
    /// Whether the service has a consumer whose broker drops messages while it is disconnected.
    pub(crate) must_keep_running: Arc<AtomicBool>,
    pub(crate) variables: Variables,
    pub(crate) outbox: Option<Outbox>,
    /// How long running handlers may continue after `stop`.
    pub(crate) drain: Duration,
    pub(crate) traces: Option<TraceHooks>,
    pub(crate) clock: Option<Arc<dyn Clock>>,
    /// Cancelled when the shutdown starts.
    pub(crate) stop: CancellationToken,
    /// Cancelled after the shutdown delay. It stops the HTTP servers, and the parts that their requests may need.
    pub(crate) stop_serving: CancellationToken,
    pub(crate) parts: Vec<Part>,
    /// The parts that take in work for as long as the store is open, and the token that stops them.
    pub(super) last_parts: Vec<Part>,
    pub(super) stop_last: CancellationToken,
    pub(super) health: Vec<PartHealth>,
    /// The scopes of the workers so far.
    pub(crate) scopes: Scopes,
    pub(crate) follows: Follows,
    /// The dead-letter hooks of the job queues so far.
    pub(crate) hooks: Hooks,
    #[cfg(feature = "http")]
    pub(crate) mounts: Vec<super::http::Mount>,
    /// The routes that the first server continues to serve during the drain.
    #[cfg(feature = "http")]
    pub(super) last_routes: Option<axum::Router>,
    /// Whether the routes are mounted on a server that the service can't stop.
    #[cfg(any(feature = "api", feature = "webhook"))]
    pub(crate) hands_out_routes: bool,
    /// The paths of the webhooks and long-running operations so far.
    #[cfg(any(feature = "api", feature = "webhook"))]
    pub(crate) paths: std::collections::BTreeSet<String>,
}

impl Wiring {
    pub(super) fn new(
        store: Arc<dyn DedupStore>,
        variables: Variables,
        outbox: Option<Outbox>,
        drain: Duration,
        traces: Option<TraceHooks>,
    ) -> Self {
        let health =
            store.local_state().map(|state| PartHealth::new(STORE, state.health().clone(), Role::Dependency));
        Self {
            local: store.local_state().cloned().unwrap_or_default(),
            checks: Vec::new(),
            must_keep_running: Arc::default(),
            store,
            variables,
            outbox,
            drain,
            traces,
            clock: None,
            stop: CancellationToken::new(),
            stop_serving: CancellationToken::new(),
            parts: Vec::new(),
            last_parts: Vec::new(),
            stop_last: CancellationToken::new(),
            health: health.into_iter().collect(),
            scopes: Scopes::default(),
            follows: Follows::default(),
            hooks: Hooks::default(),
            #[cfg(feature = "http")]
            mounts: Vec::new(),
            #[cfg(feature = "http")]
            last_routes: None,
            #[cfg(any(feature = "api", feature = "webhook"))]
            hands_out_routes: false,
            #[cfg(any(feature = "api", feature = "webhook"))]
            paths: std::collections::BTreeSet::new(),
        }
    }

    /// Gives a worker the service's clock, drain period, confirmations and outbox.
    pub(crate) fn with_defaults<A: Adapter>(&self, builder: WorkerBuilder<A>) -> WorkerBuilder<A> {
        let builder = self.clock.clone().into_iter().fold(builder, WorkerBuilder::clock);
        self.warn_if_unused(builder.explicit_drain());
        let builder = builder.drain(self.drain).accept(&self.variables.accepted);
        self.outbox.clone().into_iter().fold(builder, WorkerBuilder::outbox)
    }

    fn warn_if_unused(&self, drain: Option<Duration>) {
        if let Some(drain) = drain.filter(|drain| *drain != self.drain) {
            tracing::warn!(
                ?drain,
                "the `drain` of a webhook or a long-running operation has no effect in a service: set `shutdown_timeout` instead"
            );
        }
    }

    /// Adds the health of something that requests may need.
    pub(crate) fn add_health(&mut self, name: impl Into<String>, health: HealthCell) {
        self.health.push(PartHealth::new(name, health, Role::Dependency));
    }

    pub(crate) fn add_part(
        &mut self,
        name: String,
        run: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        self.parts.push((name, Box::pin(run)));
    }

    /// Adds a worker, which must run until the shutdown. The worker of a queue in the store logs its duplicates only
    /// if there are any, because those that `Jobs::enqueue` skips are not counted.
    pub(crate) fn add_worker(
        &mut self,
        name: String,
        health: HealthCell,
        sees_duplicates: bool,
        run: BoxFuture<'static, anyhow::Result<Summary>>,
    ) {
        self.health.push(PartHealth::new(&name, health.clone(), Role::Consumer));
        let stop = self.stop.clone();
        let must_keep_running = Arc::clone(&self.must_keep_running);
        let maintenance = StoreUsers(&self.local).keep_maintenance();
        self.add_part(name.clone(), async move {
            let _maintenance = maintenance;
            let result = run.await;
            if result.is_err() && stops_alone(&health, must_keep_running.load(Ordering::Relaxed)) {
                stop.cancelled().await;
            }
            let summary = result?;
            anyhow::ensure!(stop.is_cancelled(), "its source of messages has ended");
            log_summary(&name, &summary, sees_duplicates);
            Ok(())
        });
    }
}

/// Returns whether a worker that has ended did so at a hazard, for which the other parts of its service don't stop.
fn stops_alone(health: &HealthCell, must_keep_running: bool) -> bool {
    let was_refused = health.issue(IssueKind::StartCheck).is_reported();
    health.read().live
        && (health.issue(IssueKind::Stopped).is_reported() || (was_refused && must_keep_running))
}

/// Logs the result of every delivery, so that the other figures add up to `deliveries`. Rare results appear only if
/// they have occurred.
fn log_summary(name: &str, summary: &Summary, sees_duplicates: bool) {
    let if_any = |count: u64| (count > 0).then_some(count);
    let dead_lettered = summary.ran_failed
        + summary.conflict
        + summary.parked
        + summary.dead_lettered_without_run
        + summary.rejected_before_claim;
    tracing::info!(
        deliveries = summary.received,
        succeeded = summary.ran_ok,
        duplicates = if_any(summary.duplicate).or(sees_duplicates.then_some(0)),
        dead_lettered,
        ignored = if_any(summary.ignored),
        passed = if_any(summary.passed),
        postponed = if_any(summary.not_yet + summary.in_progress),
        unfinished = if_any(summary.unsettled + summary.in_flight),
        "{name} has stopped"
    );
}
