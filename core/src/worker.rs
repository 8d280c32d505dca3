//! [`Worker`], which processes many deliveries concurrently, with ordering, backpressure and graceful shutdown.
//!
//! An adapter provides a [`Source`] of deliveries. The worker settles each [`Ack`] only after the outcome of its
//! delivery is durable.

// The stages of a delivery (ARCHITECTURE.md has a diagram, and the layers of these modules):
// 1. An adapter's `source` yields it. With a format, `input` first turns it into events.
// 2. `intake` receives it, within the worker's limits, and wraps it as an `InFlight`.
// 3. `processing` passes it to the flow in its order, once its `next_step` is a claim.
// 4. `exit` settles it. If it can't finish yet, a `handover` moves it into the store, from which `stored` later returns
//    it to stage 2, as it does jobs. Otherwise `wait` delays it, and stage 3 is repeated.
//
// `builder` and `lifecycle` start and stop the worker, and `deployment` checks that it may start. `reports` has its
// health, and `operator_agent` is its side of the operator tools.
pub(crate) mod backups;
pub(crate) mod builder;
mod config;
pub(crate) mod deployment;
mod exit;
pub(crate) mod follow;
mod handover;
mod input;
mod intake;
mod lifecycle;
mod next_step;
mod operator_agent;
mod processing;
pub mod pull;
pub(crate) mod quota;
pub(crate) mod reader_lease;
pub(crate) mod reports;
pub(crate) mod rewind;
mod source;
pub(crate) mod state;
pub(crate) mod stored;
mod tasks;
mod wait;

use std::fmt;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, Once, OnceLock, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::{Receiver, Sender};
use tokio::task::JoinError;
use tokio_util::sync::CancellationToken;

use self::deployment::start_check::{self, StartCheck};
use self::input::decode;
use self::lifecycle::cutover;
use self::operator_agent::OperatorAgent;
use self::reports::housekeeping;
use self::source::erased::{AnySource, ErasedIncoming};
use self::state::blocked_partitions::BlockedPartitions;
use self::state::budget::Budget;
use self::state::counters::{Counters, DuplicateCounter};
use self::state::fair_semaphore::FairSemaphore;
use self::state::handovers::Handovers;
use self::state::slow_lanes::SlowLanes;
use self::state::{BatchLimits, Shared};
use self::stored::queue_source;
use self::tasks::Tasks;
use crate::cancellation::Signal;
use crate::clock::timeout;
use crate::error::{InvalidSetting, StoreError, within};
use crate::flow::Flow;
use crate::flow::disposition::Unsettled;
use crate::flow::outcome::retries::inputs::AskedOrder;
use crate::handler::Run;
use crate::health::IssueKind;
use crate::idempotent::Idempotent;
use crate::operator::stopped::report_stopped;
use crate::outbox::{Bound, FillLevel};
use crate::process_state::TrackedStore;
use crate::store::DedupStore;

pub use crate::flow::admission::control::{CircuitBreaker, PauseSwitch, RateLimit};
pub use crate::flow::execution::rebuild::Rebuild;
pub use crate::flow::ordering::Lanes;
pub use crate::flow::outcome::retries::DurableRetries;
pub use crate::health::{Health, HealthCell};
pub use builder::{Adapter, Chosen, WorkerBuilder};
pub use config::{Limits, WorkerConfig};
pub use lifecycle::member::Member;
pub use source::{Ack, Assignment, ClaimWatch, Incoming, Refetch, Source};
pub(crate) use state::counters::FinalResult;
pub use state::counters::Summary;

/// Why a worker stopped without being asked to.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WorkerError {
    /// No more messages can be processed until the process is restarted.
    #[error("the worker stopped: {0}")]
    Fatal(#[source] Unsettled),
    /// Going on would lose messages, or run them again. The text says what was found, and how to repair it or to
    /// [confirm](WorkerBuilder::accept) it.
    #[error("{}", crate::logs::escape::escaped(.0))]
    Hazard(String),
    /// A task of the worker panicked. This is a bug in Einmal, or a panic in a `Drop` that Einmal does not guard.
    #[error("a task of the worker panicked: {0}")]
    Panicked(#[source] JoinError),
}

/// Processes the deliveries of a [`Source`] with an [`Idempotent`] handler.
///
/// # Examples
///
/// ```
/// use einmal::worker::{Source, Summary, Worker, WorkerConfig};
/// use einmal::{Handler, Idempotent, MemoryStore, Scope, Settings};
/// use tokio_util::sync::CancellationToken;
///
/// async fn consume(
///     source: impl Source,
///     handler: impl Handler,
///     shutdown: CancellationToken,
/// ) -> Result<Summary, Box<dyn std::error::Error>> {
///     let settings = Settings::new(Scope::new("billing")?).store_dead_letters();
///     let idempotent = Idempotent::new(MemoryStore::default(), handler, settings)?;
///     Ok(Worker::new(&idempotent, WorkerConfig::default())?.run(source, shutdown).await?)
/// }
/// ```
///
/// # Running without a `Service`
///
/// A worker installs no signal handler. On SIGTERM, cancel the token that you passed to `run`, as `kafka_minimal.rs`
/// does. When the last worker has returned, call `store.close().await` on an embedded store.
///
/// This shutdown can take 44 seconds: 20 for running handlers (the worker's `drain`), 4 to cancel the rest and release
/// their claims, and 20 to disconnect (the broker configuration's `close`). Shorten those settings, or set
/// `terminationGracePeriodSeconds: 60`.
///
/// Install any exporter for the `metrics` crate. Each worker and relay has a cloneable `health()` handle, whose
/// `read()` returns `live`, `ready` and `reasons` for your own probes. The examples `kafka_worker` and `amqp_worker` do
/// both when you pass `--metrics 127.0.0.1:9464`.
pub struct Worker {
    shared: Arc<Shared>,
    config: WorkerConfig,
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Worker");
        debug
            .field("scope", &self.shared.flow.identifier.scope)
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}

impl Worker {
    /// Creates a worker. Call [`run`](Self::run) to start it.
    ///
    /// # Errors
    /// Names the first setting that is out of range, and its range.
    pub fn new<S: DedupStore, H: Run>(
        idempotent: &Idempotent<S, H>,
        config: WorkerConfig,
    ) -> Result<Self, InvalidSetting> {
        let handler = Arc::<H>::clone(&idempotent.handler);
        Self::from_flow(Arc::clone(&idempotent.flow), handler, config)
    }

    fn from_flow(
        flow: Arc<Flow>,
        handler: Arc<dyn Run>,
        config: WorkerConfig,
    ) -> Result<Self, InvalidSetting> {
        let limits = config.limits;
        within("limits.deliveries", &limits.deliveries, 1..=1_000_000)?;
        within("limits.bytes", &limits.bytes, 1..=usize::MAX)?;
        within("limits.handlers", &limits.handlers, 1..=100_000)?;
        within("limits.waiting", &limits.waiting, 1..=usize::MAX)?;
        within("drain", &config.drain, Duration::ZERO..=Duration::from_secs(3600))?;
        within("stalled_after", &config.stalled_after, Duration::from_secs(1)..=Duration::MAX)?;
        flow.origins.register(&flow.identifier.scope);
        flow.client.store.local().remove_stopped_consumers(&flow.identifier.scope);
        let health = HealthCell::default();
        health.include(flow.client.store.health());
        let has_distinct_keys = flow.retries.order == AskedOrder::Keys && handler.may_succeed_after_failure();
        let batch = handler.batch(&flow.policy).map(|(max_len, linger)| BatchLimits {
            max_len,
            linger,
            has_distinct_keys,
            is_routed: handler.has_routes(),
        });
        let slots = Arc::new(Semaphore::new(limits.handlers));
        let by_partition = flow.order_rule.orders_by_key();
        let fair = |permits| FairSemaphore::new(permits, Arc::clone(&flow.clock), by_partition);
        if by_partition {
            flow.tx.share.divide_by_partition();
        }
        let shared = Shared {
            batch,
            small_batch_warning: Once::new(),
            start_check: StartCheck::default(),
            partitions: rewind::Partitions::default(),
            blocked_partitions: (flow.order_rule.is_partition_by_default() && batch.is_none())
                .then(BlockedPartitions::default),
            handler,
            budget: Arc::new(Budget::new(limits, health.clone())),
            fair_slots: fair(Arc::clone(&slots)),
            slots,
            has_order: config.lanes != Lanes::None
                || !crate::store::system_tables::is_consumer_queue(&flow.queue),
            slow_lanes: SlowLanes::new(limits.handlers, fair),
            broker_lanes: AtomicUsize::new(0),
            has_enough_handlers: Arc::default(),
            handover: Handovers::new(&flow, config.lanes),
            handlers: limits.handlers,
            counters: Arc::new(Counters::new(&flow.client.scope_label)),
            health,
            stalled_after: config.stalled_after,
            closing: Signal::default(),
            cancelled: Signal::default(),
            fatal: Mutex::default(),
            hazard: OnceLock::new(),
            flow,
        };
        Ok(Self { shared: Arc::new(shared), config })
    }

    pub(crate) const fn with_lanes(mut self, lanes: Lanes) -> Self {
        self.config.lanes = lanes;
        self
    }

    pub(crate) fn store(&self) -> &TrackedStore {
        &self.shared.flow.client.store
    }

    pub(crate) fn flow(&self) -> &Arc<Flow> {
        &self.shared.flow
    }

    /// Counts a message that was settled before it reached the worker.
    pub(crate) fn count(&self, result: FinalResult) {
        self.shared.counters.record_received(1);
        self.shared.counters.record_result(result);
    }

    pub(crate) fn duplicate_counter(&self) -> DuplicateCounter {
        DuplicateCounter(Arc::clone(&self.shared.counters))
    }

    /// Stops the worker because its source has found that the store failed permanently.
    pub(crate) fn fail(&self, error: StoreError) {
        self.shared.fail(Unsettled::Store(error));
    }

    /// Returns the worker's health, for probes. Adapters report their own issues there too.
    #[must_use]
    pub fn health(&self) -> &HealthCell {
        &self.shared.health
    }

    /// Returns whether the worker is paused, by its [`PauseSwitch`] or by an operator. An adapter can then stop
    /// fetching messages.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.shared.flow.pause.is_paused()
    }

    /// Returns the counts of deliveries by result so far.
    #[must_use]
    pub fn summary(&self) -> Summary {
        self.shared.counters.summary(self.shared.flow.reports.observer.observed())
    }

    /// Processes the deliveries of `source` until it ends or `shutdown` is cancelled. Call this only once.
    ///
    /// When the source ends, all received deliveries are processed. On `shutdown`, no more handlers start. Running
    /// handlers may finish and be settled within the drain period; after that they are cancelled and their claims are
    /// released.
    ///
    /// # Errors
    /// When the store has failed permanently, at a [hazard](WorkerError::Hazard), or when a message has no ID and
    /// [`MissingIdPolicy::Fail`](crate::MissingIdPolicy::Fail) is set. Deliveries in flight stay unsettled.
    ///
    /// # Cancel safety
    /// Dropping the future stops all running handlers without releasing their claims, so cancel `shutdown` instead.
    /// Nothing is settled that is not durable, and the outcomes of finished handlers are still stored in the
    /// background.
    pub async fn run<S: Source>(
        &self,
        mut source: S,
        shutdown: CancellationToken,
    ) -> Result<Summary, WorkerError> {
        let (sender, redriven) = queue_source::channel();
        self.run_boxed(&mut source, Some((sender, redriven)), shutdown).await
    }

    /// Like [`run`](Self::run), for a source that reads the worker's own queue. Redriven messages arrive through that
    /// source too.
    pub(crate) async fn run_queue(
        &self,
        mut source: Receiver<ErasedIncoming>,
        shutdown: CancellationToken,
    ) -> Result<Summary, WorkerError> {
        self.run_boxed(&mut source, None, shutdown).await
    }

    /// Boxes the future so that it is compiled once in this crate, instead of in every crate that awaits it.
    fn run_boxed<'a>(
        &'a self,
        source: &'a mut dyn AnySource,
        redrives: Option<(Sender<ErasedIncoming>, Receiver<ErasedIncoming>)>,
        shutdown: CancellationToken,
    ) -> BoxFuture<'a, Result<Summary, WorkerError>> {
        Box::pin(self.work(source, redrives, shutdown))
    }

    async fn work(
        &self,
        source: &mut dyn AnySource,
        redrives: Option<(Sender<ErasedIncoming>, Receiver<ErasedIncoming>)>,
        shutdown: CancellationToken,
    ) -> Result<Summary, WorkerError> {
        if let Some(result) = self.check_start(&shutdown).await {
            return result;
        }
        let shared = &self.shared;
        let tasks = Tasks::new();
        let mut decoding;
        // Entries of the store's queue are single events already, and are decoded when they are identified.
        let source: &mut dyn AnySource = if redrives.is_some() && shared.flow.identifier.decodes() {
            decoding = decode::DecodingSource::new(shared, source);
            &mut decoding
        } else {
            source
        };
        let (sender, redriven) = redrives.unzip();
        let fill_level = FillLevel::new(Bound::default());
        let agent = OperatorAgent::new(shared, &fill_level, sender);
        let spawner = tasks.spawner();
        let process = async {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => shared.closing.raise(),
                () = tasks.panicked() => shared.closing.raise(),
                () = shared.closing.raised() => {}
                () = housekeeping::run_housekeeping(shared) => {}
                reason = shared.flow.replay.stopped() => shared.stop_before_harm(IssueKind::Stopped, reason),
                () = agent.serve_redrives() => {}
                () = async {
                    Box::pin(start_check::check_survey(shared)).await;
                    Box::pin(cutover::prepare(shared)).await;
                    let rename_check = shared.flow.origins.warn_if_new(&shared.flow.identifier.scope);
                    tokio::join!(Box::pin(agent.read_initial_pause()), Box::pin(rename_check));
                    intake::run_intake(shared, source, redriven, self.config.lanes, spawner).await;
                } => {}
            }
            tokio::join!(self.drain(&tasks, &shutdown), Box::pin(agent.release_leases())).0
        };
        let panicked = tokio::select! {
            biased;
            panicked = process => panicked,
            // This outlasts the source, whose last deliveries may wait for the end of a pause.
            () = agent.watch_store() => None,
            () = Box::pin(handover::maintain(shared)) => None,
            never = Box::pin(handover::settle_after_syncs(shared)) => match never {},
            never = Box::pin(shared.flow.positions.save_periodically(&shared.flow)) => match never {},
            never = Box::pin(rewind::rounds::run(shared)) => match never {},
        };
        if timeout(&*shared.flow.clock, RELEASE_TIMEOUT, tasks.shutdown()).await.is_none() {
            tracing::error!("a handler blocks its thread and can't be stopped");
        }
        if let outcomes @ 1.. = shared.flow.client.store.writes().backlog_len() {
            tracing::warn!(
                outcomes,
                "the store has not accepted the outcomes of some finished handlers; they are retried in the background, \
                 and the handlers run again if the process exits first"
            );
        }
        Box::pin(agent.save_history()).await;
        self.final_result(panicked)
    }

    /// Waits for running handlers, and returns the first panic of a task. After `shutdown`, it waits for at most the
    /// drain period, plus a short time to release claims.
    async fn drain(&self, tasks: &Tasks, shutdown: &CancellationToken) -> Option<JoinError> {
        let shared = &self.shared;
        let drain_period = async {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => shared.closing.raise(),
                () = shared.closing.raised() => {}
                // The source has ended, and its deliveries are still being processed.
                () = housekeeping::run_housekeeping(shared) => {}
            }
            shared.flow.clock.sleep(self.config.drain).await;
        };
        let finished = async {
            let panicked = tasks.join().await;
            if panicked.is_none() {
                shared.wait_for_delayed_acks().await;
                // The process may exit next, so the outcomes in the background may use the drain period too.
                shared.closing.raise();
                shared.flow.client.store.writes().backlog_drained().await;
            }
            panicked
        };
        let still_running = tokio::select! {
            biased;
            panicked = finished => return panicked,
            () = drain_period => self.summary().in_flight,
        };
        tracing::warn!(
            in_flight = still_running,
            "the drain period has ended; cancelling the handlers that are still running"
        );
        shared.cancelled.raise();
        timeout(&*shared.flow.clock, RELEASE_TIMEOUT, tasks.join()).await.flatten()
    }

    fn final_result(&self, panicked: Option<JoinError>) -> Result<Summary, WorkerError> {
        if let Some(error) = panicked {
            self.shared.health.fatal("a task of the worker panicked");
            return Err(WorkerError::Panicked(error));
        }
        if let Some(unsettled) = self.shared.fatal.lock().unwrap_or_else(PoisonError::into_inner).take() {
            return Err(WorkerError::Fatal(unsettled));
        }
        if let Some(reason) = self.shared.hazard.get() {
            report_stopped(&self.shared.flow, reason);
            return Err(WorkerError::Hazard(reason.clone()));
        }
        Ok(self.summary())
    }
}

/// How long cancelled handlers may take to release their claims.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
