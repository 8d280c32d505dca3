//! The outbox relay, which delivers the messages that handlers have [sent](crate::outbox) and retries each until its
//! destination confirms it.
//!
//! With an embedded store, the relay runs in the worker's process. With a shared store, any number of relays can run
//! in any process, and they share the work. A message can be delivered more than once, always with the same ID.
//!
//! ```
//! use einmal::MemoryStore;
//! use einmal::relay::{Destination, Outgoing, Relay, Undelivered};
//! use tokio_util::sync::CancellationToken;
//!
//! struct Print;
//!
//! #[async_trait::async_trait]
//! impl Destination for Print {
//!     async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
//!         println!("{}", message.id());
//!         Ok(())
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let store = MemoryStore::default();
//! # let stop = CancellationToken::new();
//! # stop.cancel();
//! let relay = Relay::builder(store).destination("invoices", Print).build()?;
//! relay.run(stop).await?;
//! # Ok(())
//! # }
//! ```

// This file builds the relay and renews its leases on the shards (partitions) of each queue. The modules are:
//
// - `dispatcher`: the loop for one destination, which reads queue entries, delivers them and stores the results.
// - `read_ahead` and `chain`: the entries that a dispatcher has read but not yet finished.
// - `slots`: the choice of the entry that is delivered next.
// - `addresses`, `ramp` and `parking`: the turns, concurrency limits and backlogs of a destination's addresses.
// - `attempt`: one delivery, and the decision to retry or dead-letter it.
// - `holding` and `held_keys`: storing a dead letter that holds its key, and reporting and releasing that key.
// - `age_limit`: the decision that a message is too old.
// - `pause`: the circuit breaker for a destination that is unavailable.
// - `targets`: the check that no other service has a destination of the same name.
// - `watchdog` and `summary`: stall detection and counters.
// - `destination`: the public trait that users implement.
mod addresses;
mod age_limit;
mod attempt;
mod chain;
mod confirmed;
mod destination;
mod dispatcher;
mod held_keys;
mod holding;
mod indexing;
mod parking;
mod pause;
mod ramp;
mod read_ahead;
mod slots;
mod summary;
mod watchdog;

use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use tracing::Span;

use crate::check::hazard::Confirmations;
use crate::clock::{Clock, SystemClock, jittered, timeout};
use crate::error::{InvalidSetting, StoreError, timeout_error};
use crate::health::{HealthCell, HealthGauges, QueueIssueKind};
use crate::mode::ModeSwitch;
use crate::operator::Operator;
use crate::operator::queues::deliveries::DeliveryStatus;
use crate::policy::Policy;
use crate::process_state::TrackedStore;
use crate::process_state::hazards::{CheckError, confirm, until_checked};
use crate::process_state::server::ServerId;
use crate::store::lease_holder::LeaseHolder;
use crate::store::queue::{QueueName, QueueStore, ShardAssignment};
use crate::store::timed::{ADMIN_TIMEOUT, TimedStore};
use crate::store::{DedupStore, LocalState};
use crate::worker::deployment::targets::check_target;
use age_limit::AgeLimit;
pub use destination::{DeliveryPolicy, Destination, ErrorClass, Outgoing, Undelivered};
use held_keys::HeldKeys;
use summary::Counters;
pub use summary::Summary;

/// How often the leases are renewed and the queue statistics are read. An idle relay makes no other store calls.
const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of a store call.
const STORE_CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of a store call during shutdown.
const SHUTDOWN_CALL_TIMEOUT: Duration = Duration::from_secs(2);

type OnSpan = dyn Fn(&Span, &Outgoing) + Send + Sync;

/// An error that stopped a relay. Undelivered messages remain in the store.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RelayError {
    /// The store failed permanently.
    #[error("the relay stopped: {0}")]
    Store(#[source] StoreError),
    /// Another service uses the name of a destination for another target. The text says how to repair it or to
    /// [confirm](RelayBuilder::accept) it.
    #[error("{}", crate::logs::escape::escaped(.0))]
    Hazard(String),
    /// A task panicked because of a bug in Einmal or in the store.
    #[error("a task of the relay panicked: {0}")]
    Panicked(#[source] JoinError),
}

/// Builds a [`Relay`].
///
/// # Examples
///
/// ```
/// use einmal::relay::{Destination, Relay};
/// use einmal::{DedupStore, InvalidSetting};
///
/// // The relay must read the store that the handlers write to.
/// fn relay(store: impl DedupStore, invoices: impl Destination) -> Result<Relay, InvalidSetting> {
///     Relay::builder(store).destination("invoices", invoices).build()
/// }
/// ```
#[must_use]
pub struct RelayBuilder {
    store: Arc<dyn DedupStore>,
    destinations: Vec<(String, Arc<dyn Destination>)>,
    accepted: Vec<String>,
    clock: Arc<dyn Clock>,
    health: HealthCell,
    on_span: Option<Arc<OnSpan>>,
}

impl RelayBuilder {
    /// Adds a destination for the messages that are sent [to](crate::outbox::Message::to) `name`.
    ///
    /// The name belongs to the whole store: any relay that has it delivers any of its messages. So the relay refuses to
    /// run while another service has the same name for another topic, queue or URL. It can't see the target of a
    /// destination that you have written yourself.
    pub fn destination(mut self, name: impl Into<String>, destination: impl Destination) -> Self {
        self.destinations.push((name.into(), Arc::new(destination)));
        self
    }

    /// Confirms a change for which the relay has failed with a [`RelayError::Hazard`], like
    /// [`WorkerBuilder::accept`](crate::worker::WorkerBuilder::accept).
    pub fn accept(mut self, value: impl Into<String>) -> Self {
        self.accepted.push(value.into());
        self
    }

    /// Reports health issues to `health`. Pass a worker's health cell, so that one probe covers both the worker and
    /// the relay.
    pub fn health(mut self, health: HealthCell) -> Self {
        self.health = health;
        self
    }

    /// Calls `hook` with the `einmal.deliver` span of each delivery, like
    /// [`Settings::on_span`](crate::Settings::on_span).
    pub fn on_span(mut self, hook: impl Fn(&Span, &Outgoing) + Send + Sync + 'static) -> Self {
        self.on_span = Some(Arc::new(hook));
        self
    }

    /// Sets the clock. The default is the system clock.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    /// Builds the relay. It does nothing until [`Relay::run`] is called.
    ///
    /// # Errors
    /// Fails if the store has no queue, no destination was added, a name is invalid or used twice, or a delivery
    /// policy is out of range.
    pub fn build(self) -> Result<Relay, InvalidSetting> {
        let Self { store, destinations, accepted, clock, health, on_span } = self;
        let local = store.local_state().cloned().unwrap_or_default();
        confirm(&local, Confirmations::parse("accept", &accepted.join(","))?);
        crate::store::require_queue(&*store, "a relay")?;
        if destinations.is_empty() {
            return Err(InvalidSetting::new("destination", "must be set: a relay needs at least one"));
        }
        let mut targets: Vec<Arc<Target>> = Vec::new();
        for (name, destination) in destinations {
            let queue = QueueName::new(&name)?;
            let policy = destination.policy();
            policy.check()?;
            let max_per_address = destination.max_per_address();
            InvalidSetting::unless_within("max_per_address", &max_per_address.unwrap_or(1), 1..=10_000)?;
            if targets.iter().any(|target| target.queue == queue) {
                return Err(InvalidSetting::new(
                    "destination",
                    format!("{name:?} is registered twice: give each destination a unique name"),
                ));
            }
            targets.push(Arc::new(Target {
                age_limit: AgeLimit::new(&policy, max_per_address.is_some()),
                counters: Counters::new(&queue),
                held_keys: HeldKeys::default(),
                status: watch::Sender::default(),
                queue,
                destination,
                policy,
                max_per_address,
            }));
        }
        store.local_state().iter().for_each(|local| health.include(local.health()));
        Ok(Relay { context: Arc::new(RelayContext { store, local, clock, health, on_span }), targets })
    }
}

impl fmt::Debug for RelayBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RelayBuilder").field("destinations", &self.destinations.len()).finish_non_exhaustive()
    }
}

/// Delivers the messages in the store's queues to their destinations.
///
/// While the store is unavailable, the relay starts no delivery that could outlast its lease. On an embedded store, a
/// relay that restarts after a crash does not wait for the old lease.
///
/// A dead letter has the reason `attempts`, `rejected` or `too_old`. To manage dead letters from code, use `list`,
/// `resend` and `discard` of the store's [queue](crate::DedupStore::queue), and decode each with
/// [`Outgoing::from_listed`]. By default, a dead letter [holds its ordering key](DeliveryPolicy::dead_letter_holds_key).
///
/// The relay delivers a message again if it crashes before recording the confirmation, if the confirmation is lost, or
/// if one of several bound RabbitMQ queues rejects the message. The duplicate has the same ID, and can arrive after
/// later messages. Receivers must deduplicate by that ID, as Einmal's consumers and webhook receivers do by default.
///
/// If a destination is unavailable, the relay pauses it and probes it at least every 10 seconds, unless the destination
/// asked for a longer delay. No attempt is counted, and other destinations continue.
///
/// If the backlogs of some ordering keys fill the relay's buffer for more than about 200 ms, the relay reads past them
/// to other keys. It can pass about 1,000 long backlogs at a time.
///
/// After a graceful shutdown, another relay takes over immediately. After a crash, a relay on a shared store first
/// waits for the lease to expire, which takes three times the delivery `time_limit`.
///
/// If no relay serves a destination, its messages wait, and the sender logs a warning within about 15 seconds.
///
/// # Examples
///
/// ```
/// use einmal::MemoryStore;
/// use einmal::relay::{Destination, Outgoing, Relay, Undelivered};
/// use tokio_util::sync::CancellationToken;
///
/// struct Print;
///
/// #[async_trait::async_trait]
/// impl Destination for Print {
///     async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
///         println!("{}", message.id());
///         Ok(())
///     }
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let store = MemoryStore::default();
/// let shutdown = CancellationToken::new();
/// # shutdown.cancel();
/// Relay::builder(store).destination("invoices", Print).build()?.run(shutdown).await?;
/// # Ok(())
/// # }
/// ```
pub struct Relay {
    context: Arc<RelayContext>,
    targets: Vec<Arc<Target>>,
}

impl fmt::Debug for Relay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Relay").field("destinations", &self.summary()).finish_non_exhaustive()
    }
}

/// The dependencies that all tasks of a relay share.
struct RelayContext {
    store: Arc<dyn DedupStore>,
    local: LocalState,
    clock: Arc<dyn Clock>,
    health: HealthCell,
    on_span: Option<Arc<OnSpan>>,
}

/// A destination with its queue, policy and counters.
struct Target {
    queue: QueueName,
    destination: Arc<dyn Destination>,
    policy: DeliveryPolicy,
    age_limit: AgeLimit,
    max_per_address: Option<usize>,
    counters: Counters,
    held_keys: HeldKeys,
    /// The deliveries in flight and any outage, as of the last lease renewal.
    status: watch::Sender<DeliveryStatus>,
}

/// A response to [`QueueStore::hold`].
struct Renewal {
    /// The monotonic time at which the request was sent.
    requested_at: Duration,
    server: Option<ServerId>,
    assignment: ShardAssignment,
}

/// The latest renewal.
type LeaseUpdate = Option<Renewal>;

impl RelayContext {
    /// Starts the store's background maintenance if the store's server expires records itself, as Redis does. For
    /// such a store, maintenance only checks the server, and a relay needs those checks as much as a worker does.
    /// Maintenance runs until the returned handle is dropped.
    fn start_server_checks(&self) -> Option<Arc<TrackedStore>> {
        crate::operator::steps::assist_sweep(&*self.store);
        (!self.store.capabilities().counts_keys).then(|| {
            let handle = TrackedStore::new(
                Arc::clone(&self.store),
                &Policy::default(),
                Arc::clone(&self.clock),
                ModeSwitch::default(),
            );
            handle.start_maintenance();
            handle
        })
    }

    fn queue(&self) -> Result<&dyn QueueStore, StoreError> {
        self.store.queue().ok_or_else(crate::store::no_queue_error)
    }

    /// Awaits a store call, and fails it if it takes longer than `limit`.
    async fn call<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        timeout(&*self.clock, limit, call).await.unwrap_or_else(|| Err(timeout_error(limit)))
    }
}

impl Relay {
    /// Creates a builder for a relay that reads the queues in `store`. An embedded store can be opened only once, so
    /// pass a clone of it.
    pub fn builder(store: impl DedupStore) -> RelayBuilder {
        let store = Arc::new(store);
        let clock = Arc::new(SystemClock);
        RelayBuilder {
            store,
            destinations: Vec::new(),
            accepted: Vec::new(),
            clock,
            health: HealthCell::default(),
            on_span: None,
        }
    }

    /// Returns the relay's health. The relay is not ready while its store is failing or a message is [too
    /// old](DeliveryPolicy::stalled_after). An unavailable destination only
    /// [degrades](crate::worker::Health::is_degraded) it.
    #[must_use]
    pub fn health(&self) -> &HealthCell {
        &self.context.health
    }

    /// Returns the delivery counts and queue statistics of each destination.
    #[must_use]
    pub fn summary(&self) -> Vec<Summary> {
        self.targets.iter().map(|target| target.counters.summary()).collect()
    }

    /// For `einmal-app`: makes the check with which [`run`](Self::run) begins, before any handler can send a message.
    ///
    /// # Errors
    /// When another service uses a destination's name for another target, or the store has failed permanently.
    #[doc(hidden)]
    pub async fn check_targets(&self) -> Result<(), RelayError> {
        let RelayContext { store, local, clock, health, .. } = &*self.context;
        let store = TimedStore::new(Arc::clone(store), Arc::clone(clock), ADMIN_TIMEOUT);
        for target in &self.targets {
            let issue = health.queue_issue(QueueIssueKind::Relay, &target.queue);
            let Some(name) = target.destination.__private_target() else { continue };
            let check = || Box::pin(check_target(&store, local, &target.queue, &name));
            let result = until_checked(&**clock, check, |reason| issue.fail_readiness(reason)).await;
            issue.clear();
            result.map_err(|error| match error {
                CheckError::Hazard(reason) => RelayError::Hazard(reason),
                CheckError::Store(error) => RelayError::Store(error),
            })?;
        }
        Ok(())
    }

    /// Delivers messages until `shutdown` is cancelled. It then waits for the deliveries in flight, for at most their
    /// [time limit](DeliveryPolicy::time_limit), and leaves the remaining messages to the next relay.
    ///
    /// # Errors
    /// Fails at a [hazard](RelayError::Hazard), or if the store fails permanently or a task of the relay panics.
    ///
    /// # Cancel safety
    /// Dropping the future loses no message. Other relays wait for its leases to expire, and then redeliver the
    /// messages that were in flight.
    pub async fn run(&self, shutdown: CancellationToken) -> Result<Vec<Summary>, RelayError> {
        self.run_boxed(shutdown).await
    }

    /// Boxes the future so that it is compiled once in this crate, instead of in every crate that awaits it.
    fn run_boxed(&self, shutdown: CancellationToken) -> BoxFuture<'_, Result<Vec<Summary>, RelayError>> {
        Box::pin(self.work(shutdown))
    }

    async fn work(&self, shutdown: CancellationToken) -> Result<Vec<Summary>, RelayError> {
        let RelayContext { store, clock, health, .. } = &*self.context;
        let Some(checked) = shutdown.run_until_cancelled(self.check_targets()).await else {
            return Ok(self.summary());
        };
        checked.inspect_err(|error| health.fatal(error.to_string()))?;
        let holder =
            LeaseHolder::new(TimedStore::new(Arc::clone(store), Arc::clone(clock), STORE_CALL_TIMEOUT));
        let mut dispatchers = JoinSet::new();
        let mut lease_senders = Vec::new();
        let _maintenance = self.context.start_server_checks();
        for target in &self.targets {
            let (sender, receiver) = watch::channel(None);
            dispatchers.spawn(dispatcher::run(
                Arc::clone(&self.context),
                Arc::clone(target),
                holder.token,
                receiver,
                shutdown.clone(),
            ));
            lease_senders.push(sender);
        }
        let all_dispatchers = async {
            while let Some(result) = dispatchers.join_next().await {
                result.map_err(RelayError::Panicked)?.map_err(RelayError::Store)?;
            }
            Ok(())
        };
        let result = tokio::select! {
            biased;
            result = all_dispatchers => result,
            // This is polled first, so that it does not miss the first renewal.
            never = Box::pin(self.watch_held_keys(&lease_senders)) => match never {},
            error = self.renew_leases(&holder, &lease_senders) => Err(RelayError::Store(error)),
            never = Box::pin(indexing::run(self)) => match never {},
            never = Box::pin(self.report_deliveries()) => match never {},
        };
        if let Err(error) = result {
            self.context.health.fatal(error.to_string());
            return Err(error);
        }
        let release = holder.release_with(|| async {
            for target in &self.targets {
                self.context.queue()?.release(holder.token, &target.queue, None).await?;
            }
            Ok(())
        });
        if let Err(error) = self.context.call(SHUTDOWN_CALL_TIMEOUT, release).await {
            tracing::warn!(%error, "the relay's shards could not be released; the next relay may have to wait for their leases to expire");
        }
        Ok(self.summary())
    }

    async fn report_deliveries(&self) -> Infallible {
        let operator = Operator::from_parts(Arc::clone(&self.context.store), Arc::clone(&self.context.clock));
        let reports = self
            .targets
            .iter()
            .map(|target| operator.report_deliveries(&target.queue, target.status.subscribe()));
        join_all(reports).await;
        std::future::pending().await
    }

    async fn watch_held_keys(&self, lease_updates: &[watch::Sender<LeaseUpdate>]) -> Infallible {
        let watchers = self.targets.iter().zip(lease_updates);
        join_all(
            watchers.map(|(target, updates)| held_keys::watch(&self.context, target, updates.subscribe())),
        )
        .await;
        std::future::pending().await
    }

    /// Renews the shard leases and passes them to the dispatchers. Returns only if the store fails permanently.
    async fn renew_leases(
        &self,
        holder: &LeaseHolder,
        dispatchers: &[watch::Sender<LeaseUpdate>],
    ) -> StoreError {
        let context = &*self.context;
        let queues: Vec<_> =
            self.targets.iter().map(|target| (target.queue.clone(), target.policy.lease())).collect();
        // Renew at least eight times during the shortest lease.
        let interval = queues.iter().map(|(_, lease)| *lease / 8).fold(LEASE_RENEWAL_INTERVAL, Duration::min);
        let label = queues.iter().map(|(queue, _)| queue.as_str()).collect::<Vec<_>>().join(", ");
        let issue = context.health.queue_issue(QueueIssueKind::Relay, &label);
        let mut gauges = HealthGauges::new(&context.health, "relay");
        // Clear the issues on exit, because the health cell may be shared with a worker that outlives this relay.
        let _clear = scopeguard::guard((), |()| {
            issue.clear();
            self.targets.iter().for_each(|target| target.counters.clear_stalled_issue(&context.health));
        });
        loop {
            let requested_at = context.clock.monotonic();
            let server = context.local.server();
            let Some(result) = context.local.while_on(server, holder.hold(queues.clone())).await else {
                continue;
            };
            let assignments = match issue.track_store_call(result) {
                Ok(assignments) => assignments.unwrap_or_default(),
                Err(fatal) => return fatal,
            };
            for ((target, dispatcher), assignment) in self.targets.iter().zip(dispatchers).zip(assignments) {
                target.counters.record_stats(
                    &assignment.counts,
                    target.held_keys.oldest(&assignment.counts),
                    target.policy.stalled_after,
                    &context.health,
                );
                dispatcher.send_replace(Some(Renewal { requested_at, server, assignment }));
            }
            gauges.update();
            // The jitter prevents relays that started together from polling the store at the same moment.
            context.clock.sleep(jittered(&*context.clock, interval, 1.0..1.1)).await;
        }
    }
}
