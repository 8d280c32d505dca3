//! Runs many deliveries at once: in order where order matters, within bounds, until it is told to stop.
//!
//! An adapter brings a [`Source`]; the worker brings back each [`Ack`] when, and only when, the outcome of
//! its delivery is durable.

// A delivery comes by `intake` as an `item`. A `lane` or `unordered` gives it to the flow. It is settled in the `pipeline`, or
// has to `wait`. `operators` brings dead letters back.
mod backups;
mod budget;
mod builder;
mod erased;
pub(crate) mod queue_source;
mod housekeeping;
mod intake;
mod in_flight;
mod lane;
mod ordering;
mod member;
mod operator_agent;
mod pipeline;
mod task_queues;
pub mod quota;
mod source;
mod summary;
mod tasks;
mod unordered;
mod wait;
mod watchdog;

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::Semaphore;
use tokio::task::JoinError;
use tokio_util::sync::CancellationToken;

use self::erased::{AnySource, Arrived}; use tokio::sync::mpsc::{Receiver, Sender};
use crate::clock::timeout;
use crate::error::{InvalidSetting, StoreError, within};
use crate::flow::Flow;
use crate::flow::disposition::Unsettled;
use crate::handler::Run;
use crate::idempotent::Idempotent;
use crate::mode::Mode;
use crate::health::HealthGauges;
use crate::cancellation::Signal;
use crate::store::DedupStore;
use crate::store::local::User;
use budget::Budget;
use operator_agent::OperatorAgent;
use summary::Counters;
use tasks::Tasks;

pub use backups::{BackupId, Backups};
pub use builder::{Adapter, Chosen, WorkerBuilder};
pub use crate::health::{Health, HealthCell};
pub use ordering::Lanes;
pub use member::Member;
pub use source::{Ack, Assignment, Incoming, Source};
pub use summary::Summary;

/// How much a worker does at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Deliveries taken in and not answered. 1 to 1,000,000, default 1,024.
    pub deliveries: usize,
    /// Bytes of these; passed by at most one delivery. From 1, default 64 MiB.
    pub bytes: usize,
    /// Handlers that run at once; a batch counts as one. 1 to 100,000, default 64.
    pub handlers: usize,
    /// Deliveries, or heads of lanes, that wait for a copy or their back-off. At this bound nothing more is
    /// taken in. From 1, default 768.
    pub waiting: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { deliveries: 1024, bytes: 64 * 1024 * 1024, handlers: 64, waiting: 768 }
    }
}

/// How a worker works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkerConfig {
    /// What is processed in order.
    pub lanes: Lanes,
    /// How much at once.
    pub limits: Limits,
    /// How long handlers that run may go on after the worker was told to stop. Up to 1 h, default 20 s.
    pub drain: Duration,
    /// How long a delivery may be in flight before the worker says that it is not ready. From 1 s, default 15 min.
    pub stalled_after: Duration,
}

impl Default for WorkerConfig {
    fn default() -> Self {
        Self {
            lanes: Lanes::default(),
            limits: Limits::default(),
            drain: Duration::from_secs(20),
            stalled_after: Duration::from_secs(900),
        }
    }
}

/// Why a worker stopped by itself.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WorkerError {
    /// Nothing more can be processed until the process is started again.
    #[error("the worker stopped: {0}")]
    Fatal(#[source] Unsettled),
    /// A task of the worker panicked: a fault of Einmal's, or of a `Drop` that it does not guard.
    #[error("a task of the worker panicked: {0}")]
    Panicked(#[source] JoinError),
}

/// Processes deliveries of a [`Source`] with an [`Idempotent`] handler.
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

struct Shared {
    flow: Arc<Flow>,
    handler: Arc<dyn Run>,
    budget: Arc<Budget>,
    slots: Arc<Semaphore>,
    /// How many slots there are.
    /// The handler's batch size and linger time; `None` if it takes one message at a time.
    batch: Option<(usize, Duration)>,
    handlers: usize,
    counters: Counters,
    health: HealthCell,
    stalled_after: Duration,
    /// Nothing more is started.
    closing: Signal,
    /// What runs is cancelled.
    cancelled: Signal,
    fatal: Mutex<Option<Unsettled>>,
}

impl Shared {
    /// How many messages run as one in `mode`, and how long they are waited for; `None` when each runs by itself.
    fn batch(&self, mode: Mode) -> Option<(usize, Duration)> {
        self.batch.filter(|_| mode.is_enforced())
    }

    fn fail(&self, unsettled: Unsettled) {
        tracing::error!(problem = %unsettled, "the worker stops");
        self.health.fatal(unsettled.to_string());
        self.fatal.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(unsettled);
        self.closing.raise();
        self.cancelled.raise();
    }
}

impl Worker {
    /// A worker that has not begun.
    ///
    /// # Errors
    /// Names the first setting that is out of its bounds, and the bounds.
    pub fn new<S: DedupStore, H: Run>(
        idempotent: &Idempotent<S, H>,
        config: WorkerConfig,
    ) -> Result<Self, InvalidSetting> {
        let limits = config.limits;
        within("limits.deliveries", &limits.deliveries, 1..=1_000_000)?;
        within("limits.bytes", &limits.bytes, 1..=usize::MAX)?;
        within("limits.handlers", &limits.handlers, 1..=100_000)?;
        within("limits.waiting", &limits.waiting, 1..=usize::MAX)?;
        within("drain", &config.drain, Duration::ZERO..=Duration::from_secs(3600))?;
        within("stalled_after", &config.stalled_after, Duration::from_secs(1)..=Duration::MAX)?;
        let (flow, health) = (Arc::clone(&idempotent.flow), HealthCell::default());
        health.include(flow.client.store.health());
        let shared = Shared {
            batch: idempotent.handler.batch(&flow.policy),
            handler: Arc::<H>::clone(&idempotent.handler),
            budget: Arc::new(Budget::new(limits, health.clone())),
            slots: Arc::new(Semaphore::new(limits.handlers)),
            handlers: limits.handlers,
            counters: Counters::new(&flow.client.scope_label),
            health,
            stalled_after: config.stalled_after,
            closing: Signal::default(),
            cancelled: Signal::default(),
            fatal: Mutex::default(),
            flow,
        };
        Ok(Self { shared: Arc::new(shared), config })
    }

    pub(crate) const fn with_lanes(mut self, lanes: Lanes) -> Self {
        self.config.lanes = lanes;
        self
    }

    pub(crate) fn store(&self) -> &User {
        &self.shared.flow.client.store
    }

    /// Its source has found that the store has failed for good.
    pub(crate) fn fail(&self, error: StoreError) {
        self.shared.fail(Unsettled::Store(error));
    }

    /// How the worker is, for whoever supervises it; adapters note their own troubles there.
    #[must_use]
    pub fn health(&self) -> &HealthCell {
        &self.shared.health
    }

    /// What it has answered so far.
    #[must_use]
    pub fn summary(&self) -> Summary {
        self.shared.counters.summary(self.shared.flow.observer.observed())
    }

    /// Processes what `source` delivers until it ends or `shutdown` is cancelled.
    ///
    /// When the source ends, everything taken in is processed. On `shutdown` nothing more is started; what
    /// runs may end and be settled within the drain budget, and is then cancelled and given back. A worker
    /// runs once.
    ///
    /// # Errors
    /// When the store has failed for good, or a message has no id and the policy is to stop. What was taken
    /// in stays unsettled.
    ///
    /// # Cancel safety
    /// Dropping the future stops all running handlers without releasing their claims, so cancel `shutdown` instead.
    /// Nothing is settled that is not durable, and the outcomes of finished handlers are still stored in the background.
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
    mut source: Receiver<Arrived>,
    shutdown: CancellationToken,
) -> Result<Summary, WorkerError> {
    self.run_boxed(&mut source, None, shutdown).await
}

    /// An `async fn` is compiled where it is awaited.
    fn run_boxed<'a>(
        &'a self,
        source: &'a mut dyn AnySource,
        redrives: Option<(Sender<Arrived>, Receiver<Arrived>)>,
        shutdown: CancellationToken,
    ) -> BoxFuture<'a, Result<Summary, WorkerError>> {
        Box::pin(self.work(source, redrives, shutdown))
    }

    async fn work(
        &self,
        source: &mut dyn AnySource,
        redrives: Option<(Sender<Arrived>, Receiver<Arrived>)>,
        shutdown: CancellationToken,
    ) -> Result<Summary, WorkerError> {
        let (shared, tasks) = (&self.shared, Tasks::new());
        let (sender, redriven) = redrives.unzip();
        let agent = OperatorAgent::new(shared, sender);
        tokio::select! {
            biased;
            () = shutdown.cancelled() => shared.closing.raise(),
            () = tasks.panicked() => shared.closing.raise(),
            () = shared.closing.raised() => {}
            () = housekeeping::run_housekeeping(shared) => {}
            () = agent.serve() => {}
            () = intake::run_intake(shared, source, redriven, self.config.lanes, tasks.spawner()) => {}
        }
        let (panicked, ()) = tokio::join!(self.drain(&tasks, &shutdown), Box::pin(agent.leave()));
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
        self.end(panicked)
    }

    /// Waits for what runs; after `shutdown` no longer than the budget, and then a little for claims to be
    /// given back.
    async fn drain(&self, tasks: &Tasks, shutdown: &CancellationToken) -> Option<JoinError> {
        let shared = &self.shared;
        let budget = async {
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
                // The process may exit next. Outcomes in the background get the drain budget too.
                shared.closing.raise();
                shared.flow.client.store.writes().backlog_drained().await;
            }
            panicked
        };
        let over = tokio::select! {
            biased;
            panicked = finished => return panicked,
            () = budget => self.summary().in_flight,
        };
        tracing::warn!(running = over, "the time to drain is over; what still runs is cancelled");
        shared.cancelled.raise();
        timeout(&*shared.flow.clock, RELEASE_TIMEOUT, tasks.join()).await.flatten()
    }

    fn end(&self, panicked: Option<JoinError>) -> Result<Summary, WorkerError> {
        if let Some(error) = panicked {
            self.shared.health.fatal("a task of the worker panicked");
            return Err(WorkerError::Panicked(error));
        }
        match self.shared.fatal.lock().unwrap_or_else(PoisonError::into_inner).take() {
            Some(unsettled) => Err(WorkerError::Fatal(unsettled)),
            None => Ok(self.summary()),
        }
    }
}

/// How long cancelled handlers may take to give their claims back.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
