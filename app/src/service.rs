//! [`Service`], which collects the parts of a program and builds them when it starts.

// - `plan` holds what the service has collected, and builds it.
// - `runner` runs the parts and shuts them down in order, and `signals` and `store_watch` tell it when.
// - `wiring` is what the service passes to each part when it is built.
// - `http`, `ops` and `webhook` are the HTTP servers, and `metrics`, `traces` and `logs` the telemetry.
// - `environment` reads the `EINMAL_` variables.
// - `handle`, `mounted` and `actix` are for an application that owns `main` and the server.
#[cfg(feature = "actix-web")]
pub(crate) mod actix;
pub(crate) mod environment;
pub(crate) mod failure;
pub(crate) mod follows;
pub(crate) mod handle;
mod health;
mod hooks;
#[cfg(feature = "http")]
pub(crate) mod http;
#[cfg(feature = "http")]
mod last_routes;
mod logs;
#[cfg(any(feature = "ops", feature = "metrics-0_25"))]
mod metrics;
#[cfg(any(feature = "api", feature = "webhook"))]
mod mounted;
#[cfg(feature = "ops")]
mod ops;
mod plan;
pub(crate) mod publisher;
mod runner;
pub(crate) mod scopes;
mod signals;
mod store_watch;
#[cfg(feature = "opentelemetry")]
mod traces;
mod volume;
#[cfg(feature = "webhook")]
mod webhook;
pub(crate) mod wiring;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use einmal::outbox::Outbox;
use einmal::relay::Destination;
use einmal::worker::HealthCell;
use einmal::{Clock, DedupStore};
use tokio_util::sync::CancellationToken;

use self::plan::{ErasedStore, Plan};
use self::wiring::{ErasedHandler, Wiring};
use crate::consumer::Consumer;
use crate::handler::IntoHandler;
use crate::source::Source;

/// Runs consumers, job workers, the outbox relay and HTTP servers on one store, and shuts them down gracefully.
///
/// Begin with [`builder`](Self::builder), add parts with [`consume`](Self::consume) and
/// [`destination`](Self::destination), and end with [`run`](Self::run). An application that has its own server ends with
/// [`start`](Self::start) instead.
///
/// The methods only collect the parts, in any order. [`run`](Self::run) validates and builds all of them before it
/// starts any. See the [crate's front page](crate) for a complete program.
///
#[cfg_attr(all(doctest, not(feature = "amqp")), doc = "```text")]
#[cfg_attr(any(not(doctest), feature = "amqp"), doc = "```no_run")]
/// use einmal_app::{Json, RabbitMq, Service, handler, store};
///
/// async fn ship(Json(order): Json<serde_json::Value>) {
///     println!("shipping order {}", order["id"]);
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let orders = RabbitMq::from_env()?.subscribe("orders", "shipping").declare().id_at("/id");
/// Service::builder(store::sled("shipping-store").await?)
///     .consume(orders, handler(ship))
///     .serve_ops("0.0.0.0:9464")
///     .run()
///     .await?;
/// # Ok(())
/// # }
/// ```
///
/// # Changes that need a confirmation
/// The service refuses to start where it would run old messages again, as with a renamed group, a new ID rule or an empty
/// store, or deliver them to another service's receivers. On Kubernetes, it also refuses an embedded store without a
/// persistent volume. The error says how to repair that, and prints a value for the variable `EINMAL_ACCEPT`, which
/// confirms a deliberate change. If a running consumer finds such a hazard, only that consumer stops, and it reports the
/// health issue `stopped`.
///
/// # Graceful shutdown
/// A shutdown starts on SIGTERM or Ctrl-C, when a part fails, or when the store fails permanently. All steps share one
/// [deadline](Self::shutdown_timeout), which is 25 s by default:
///
/// | step | ends after at most |
/// |---|---|
/// | `/ready` fails. Consumers and HTTP servers take no new work, and running handlers finish. | 15 s (60 %) |
/// | Handlers that still run are cancelled. Consumers settle their messages and disconnect. | 20 s (80 %) |
/// | The relay gets up to 2 s to empty the outbox, and finishes its deliveries in flight. | 23 s (92 %) |
/// | Handlers outside the service that share its embedded store finish. | 23 s (92 %) |
/// | The store is closed. | 25 s |
///
/// Under Kubernetes, HTTP servers and tasks stop [5 s later](Self::shutdown_delay). Their first step then ends after
/// 20 s, and the next steps after 22 s and 24 s.
///
/// No step loses a message if it is cut short. The broker redelivers what was not settled, and the outbox is durable.
#[must_use = "a service does nothing until `run` is awaited"]
pub struct Service<S> {
    pub(crate) store: S,
    plan: Plan,
}

impl<S: fmt::Debug> fmt::Debug for Service<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Service");
        debug.field("store", &self.store).field("shutdown_timeout", &self.plan.shutdown_timeout);
        debug.finish_non_exhaustive()
    }
}

impl<S: DedupStore + Clone> Service<S> {
    /// Creates a service that records its outcomes in `store`. The module [`store`](crate::store) opens the usual
    /// stores in one call.
    ///
    /// The variables `EINMAL_CONCURRENCY`, `EINMAL_RATE_LIMIT` and `EINMAL_RETENTION` override the settings of all
    /// consumers, or of one if its scope is appended. `EINMAL_RETENTION` also raises the retention of APIs and
    /// webhooks, but never lowers it. `EINMAL_LOG_FORMAT=json` selects JSON logs.
    pub fn builder(store: S) -> Self {
        Self { store, plan: Plan::new() }
    }

    /// Runs `handler` once for each message ID of a broker's topic, stream or queue, or of a job queue.
    ///
    /// Pass a [`Consumer`], or a [`Jobs`](einmal::jobs::Jobs) queue to run it with the defaults. Each consumer of a
    /// service needs a [scope](Consumer::scope) of its own.
    pub fn consume<K: Source>(
        mut self,
        consumer: impl Into<Consumer<K>>,
        handler: impl IntoHandler<S>,
    ) -> Self {
        let consumer = consumer.into();
        self.plan.job_queues.extend(consumer.source.job_queue().map(str::to_owned));
        let handler = ErasedHandler::new(handler, self.store.clone());
        self.plan.parts.push(consumer.into_part(handler));
        self
    }

    /// Adds a destination for the messages that handlers send [to](einmal::outbox::Message::to) `name`.
    ///
    /// Every handler of the service may send to it. The messages are stored with the handler's outcome, and the
    /// service runs a [relay](einmal::relay) that delivers them.
    ///
    /// The name belongs to the whole store, so the service refuses to start while another one uses it for another topic,
    /// queue or URL. Einmal can't see the target of a destination that you have written yourself.
    pub fn destination(mut self, name: impl Into<String>, destination: impl Destination) -> Self {
        self.plan.destinations.push((name.into(), Arc::new(destination)));
        self
    }

    /// Changes the outbox, which starts with the service's [destinations](Self::destination) and job queues. Use it
    /// to set limits, or to add a destination whose relay or job worker runs in another process.
    pub fn outbox(mut self, change: impl FnOnce(Outbox) -> Outbox + Send + 'static) -> Self {
        self.plan.outbox_changes.push(Box::new(change));
        self
    }

    /// Runs a task of your own, such as a worker that you built yourself.
    ///
    /// The task must end when its token is cancelled, which happens when the HTTP servers stop. If it fails or panics,
    /// the service shuts down. If it returns `Ok`, the other parts continue.
    pub fn task<F, Fut>(self, name: impl Into<String>, task: F) -> Self
    where
        F: FnOnce(CancellationToken) -> Fut + Send + 'static,
        Fut: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        let name = format!("the task {:?}", name.into());
        self.add(move |wiring| {
            let stop = wiring.stop_serving.clone();
            wiring.add_part(name, async move { task(stop).await });
            Ok(())
        })
    }

    /// Includes `health` in `/live` and `/ready`, for a [task](Self::task) or a dependency of your own.
    pub fn health(self, name: impl Into<String>, health: HealthCell) -> Self {
        let name = name.into();
        self.add(move |wiring| {
            wiring.add_health(name, health);
            Ok(())
        })
    }

    /// Sets the deadline of the whole [shutdown](Self#graceful-shutdown), from 1 s to 1 h.
    ///
    /// The default is 25 s, which fits within the 30 s that Kubernetes waits before it kills a pod.
    #[doc(alias("grace_period", "drain"))]
    pub const fn shutdown_timeout(mut self, timeout: Duration) -> Self {
        self.plan.shutdown_timeout = timeout;
        self
    }

    /// Sets how long HTTP servers, mounted routes and [tasks](Self::task) keep working after the signal, so that a load
    /// balancer can remove the process before it refuses connections. `/ready` fails and consumers stop immediately.
    ///
    /// The delay is part of the [shutdown timeout](Self::shutdown_timeout), and at most a fifth of it. Within that
    /// limit, the default is 5 s for a service that calls `serve` or hands out routes, and runs under Kubernetes, which
    /// is detected by `KUBERNETES_SERVICE_HOST`. Otherwise it is zero. Set it to zero if your pod has a `preStop` sleep.
    #[doc(alias("preStop", "lame_duck"))]
    pub const fn shutdown_delay(mut self, delay: Duration) -> Self {
        self.plan.shutdown_delay = Some(delay);
        self
    }

    /// Sets the clock of all parts, for tests. Give the store and the job queues the same clock. The shutdown uses
    /// Tokio's timers.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.plan.clock = Some(clock);
        self
    }

    /// Runs the service until SIGTERM or Ctrl-C, and then [shuts it down](Self#graceful-shutdown). A second signal
    /// exits the process immediately, with the code 130.
    ///
    /// Return the result from `main`, so that the process exits with a failure code and prints the cause.
    ///
    /// # Errors
    /// Fails before anything has started if a setting is invalid, or an address can't be bound. Otherwise it returns
    /// the first error of a part, after the other parts have drained. That includes a consumer or task that misses
    /// the shutdown deadline. The error names the part, and `downcast_ref` finds the part's own error.
    ///
    /// # Cancel safety
    /// Dropping the future stops all parts without a drain. No message is lost, but claims last until their leases
    /// expire. Use [`run_until`](Self::run_until) instead.
    pub async fn run(self) -> anyhow::Result<()> {
        self.plan.run(ErasedStore::new(self.store)).await
    }

    /// Like [`run`](Self::run), but shuts down when `shutdown` completes, and does not handle signals. Use it in
    /// tests, or in a program that handles signals itself. If the program has its own server, use [`start`](Self::start).
    ///
    /// # Errors
    /// The same as for [`run`](Self::run).
    pub async fn run_until(self, shutdown: impl Future) -> anyhow::Result<()> {
        self.plan.run_until(ErasedStore::new(self.store), shutdown).await
    }

    pub(crate) fn add(
        mut self,
        build: impl FnOnce(&mut Wiring) -> anyhow::Result<()> + Send + 'static,
    ) -> Self {
        self.plan.parts.push(Box::new(build));
        self
    }
}
