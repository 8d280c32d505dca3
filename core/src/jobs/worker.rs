//! [`JobWorker`]: an ordinary worker whose source is a job queue in the store.

use std::sync::{Arc, OnceLock, PoisonError};

use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use super::Jobs;
use crate::dead_letter::DeadLetters;
use crate::error::InvalidSetting;
use crate::flow::Flow;
use crate::flow::outcome::retries::inputs::AskedOrder;
use crate::handler::{BatchHandler, Batched, Handler};
use crate::message::delivery::Delivery;
use crate::mode::Mode;
use crate::settings::Settings;
use crate::store::queue::QueueName;
use crate::worker::builder::build_worker;
use crate::worker::builder::choices::OrderChoice;
use crate::worker::follow::Gate;
use crate::worker::stored::queue_source;
use crate::worker::{
    Adapter, Chosen, HealthCell, Lanes, Summary, Worker, WorkerBuilder, WorkerConfig, WorkerError,
};

/// Builds a [`JobWorker`]. Jobs carry their own IDs and ordering keys, so `lanes`, `scope`, `identify` and `overtake`
/// are refused. Jobs always run under [`Enforce`](Mode::Enforce).
pub type JobWorkerBuilder = WorkerBuilder<Jobs>;

/// Where a job worker sends its dead letters ("letters" for short).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub enum JobLetters {
    /// To the store, next to the queue. See [`Jobs::dead_letters`]. This is the default.
    #[default]
    Store,
    /// To this dead-letter queue.
    To(Arc<dyn DeadLetters>),
}

/// Runs the jobs of a queue. On an embedded store, it runs in the process that has the store open. On a shared store,
/// any number of workers in any process share the jobs: whichever has a free slot takes the next due job.
///
/// A job that another process enqueued starts up to 250 ms later than a local job.
///
/// A job that was interrupted twice runs in isolation for its first second only, so that a long job does not block the
/// queue. Long jobs that are repeatedly interrupted together are therefore all dead-lettered after the seventh crash,
/// unless they keep finishing [steps](crate::Steps).
///
/// # Examples
///
/// ```
/// use einmal::jobs::Jobs;
/// use einmal::{Context, Failure, MemoryStore};
/// use tokio_util::sync::CancellationToken;
///
/// async fn send_email(context: Context) -> Result<(), Failure> {
///     println!("writing to {}", context.json::<String>()?);
///     Ok(())
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let store = MemoryStore::default();
/// let shutdown = CancellationToken::new();
/// # shutdown.cancel();
/// let jobs = Jobs::builder(store, "emails").build()?;
/// jobs.worker().handle(send_email)?.run(shutdown).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "jobs run only while `run` is awaited"]
pub struct JobWorker {
    pub(super) worker: Worker,
    jobs: Jobs,
    prepare: fn(Delivery) -> Delivery,
    ended: CancellationToken,
    /// Set if the queue follows consumers.
    pub(crate) gate: Arc<OnceLock<Gate>>,
}

impl Jobs {
    /// Returns a builder for the worker that runs these jobs. Finish it with [`handle`](JobWorkerBuilder::handle).
    pub fn worker(&self) -> JobWorkerBuilder {
        WorkerBuilder::new(self.clone(), WorkerConfig::default())
    }
}

impl JobWorkerBuilder {
    /// Like [`build`](Self::build), with the store that holds the queue. See [`JobWorker`] for an example.
    ///
    /// # Errors
    /// The same as for [`build`](Self::build).
    pub fn handle(self, handler: impl Handler) -> Result<JobWorker, InvalidSetting> {
        let store = self.adapter().shared.local.inner();
        build_worker(self, store, Arc::new(handler))
    }

    /// Like [`build_batch`](Self::build_batch), with the store that holds the queue.
    ///
    /// # Errors
    /// The same as for [`build`](Self::build).
    pub fn handle_batches(self, handler: impl BatchHandler) -> Result<JobWorker, InvalidSetting> {
        let store = self.adapter().shared.local.inner();
        build_worker(self, store, Arc::new(Batched(handler)))
    }
}

impl Adapter for Jobs {
    type Letters = JobLetters;
    type Worker = JobWorker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        self.name()
    }

    fn has_broker(&self) -> bool {
        false
    }

    fn join(
        self,
        mut chosen: Chosen<JobLetters>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<JobWorker, InvalidSetting> {
        if chosen.choices.scope.is_some() {
            return Err(InvalidSetting::new(
                "scope",
                "has no effect on a job queue: remove it, or enqueue through `Jobs::in_scope`",
            ));
        }
        if chosen.settings.order_field.is_some() {
            return Err(InvalidSetting::new(
                "order_by_field",
                "has no effect on a job queue, because a job's order is decided when it is enqueued: remove it, and set \
                 `Job::ordering_key`",
            ));
        }
        if chosen.choices.has_identify {
            return Err(InvalidSetting::new(
                "identify",
                "and ID settings such as `id_at` have no effect on a job queue, because each job has its own ID: remove \
                 them. `shared_across_origins` belongs on `Jobs::builder`",
            ));
        }
        chosen.settings = chosen.settings.clock(Arc::clone(&self.shared.store.clock));
        // A job has an ordering key only if the program has given it one.
        chosen.settings.retry_setup.order = AskedOrder::Keys;
        let worker =
            build(&self.shared.queue, chosen, |settings| settings.dead_letters(self.clone()), worker)?;
        if worker.store().is_different_store(&self.shared.local) {
            return Err(InvalidSetting::new(
                "store",
                "must be the store that holds the job queue: pass a clone of it",
            ));
        }
        Ok(JobWorker::new(worker, self))
    }
}

/// Builds a worker for the job queue `name`.
pub(super) fn build(
    name: &QueueName,
    chosen: Chosen<JobLetters>,
    store_dead_letters: impl FnOnce(Settings) -> Settings,
    worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
) -> Result<Worker, InvalidSetting> {
    let queue = name.as_str();
    if !chosen.settings.mode.get().is_enforced() {
        tracing::warn!(queue, "`mode` has no effect, because jobs are always deduplicated");
    }
    if let Some(order) = chosen.choices.order.filter(|order| *order != OrderChoice::ByKey) {
        let problem = format!(
            "can't be chosen with {order}, because the messages in the queue {queue:?} always run in the order of their \
             own ordering keys: remove that call"
        );
        return Err(InvalidSetting::new("order", problem));
    }
    let mut settings = chosen.settings.mode(Mode::Enforce).for_jobs(name);
    let keeps_dead_letters = match chosen.letters {
        Some(JobLetters::Store) => true,
        Some(JobLetters::To(_)) => false,
        None => settings.stores_dead_letters,
    };
    settings.retry_setup.may_lose_dead_letters |= !keeps_dead_letters;
    let has_destination = matches!(chosen.letters, Some(JobLetters::To(_)));
    let settings = match chosen.letters {
        Some(JobLetters::Store) => store_dead_letters(settings),
        Some(JobLetters::To(destination)) => settings.dead_letters(destination),
        None => settings,
    };
    let worker = worker(settings)?.with_lanes(Lanes::None);
    if has_destination && worker.flow().dead_letter_holds_key() {
        let problem = "needs the dead letters in the queue's store: remove `dead_letters`";
        return Err(InvalidSetting::new("dead_letter_holds_key", problem));
    }
    if worker.flow().retries.durable.is_some_and(|retries| retries.overtake) {
        let problem = format!(
            "has no effect on the messages in the queue {queue:?}: remove it, and enqueue jobs without an ordering key \
             if they need no order"
        );
        return Err(InvalidSetting::new("overtake", problem));
    }
    Ok(worker)
}

impl JobWorker {
    pub(super) fn new(worker: Worker, jobs: Jobs) -> Self {
        *jobs.shared.flow.lock().unwrap_or_else(PoisonError::into_inner) = Arc::downgrade(worker.flow());
        jobs.shared.cancelled_retention.get_or_init(|| worker.flow().policy.rules().retention);
        Self {
            worker,
            jobs,
            prepare: std::convert::identity,
            ended: CancellationToken::new(),
            gate: Arc::default(),
        }
    }

    pub(crate) fn flow(&self) -> &Arc<Flow> {
        self.worker.flow()
    }

    /// For adapters that reject messages before they reach the handler.
    #[doc(hidden)]
    #[must_use]
    pub fn unusable_messages(&self) -> Arc<crate::flow::UnusableMessages> {
        Arc::clone(&self.worker.flow().reports.unusable)
    }

    /// For adapters: sets a function that restores the parts of a delivery that its entry can't hold.
    #[doc(hidden)]
    pub fn preparing(mut self, prepare: fn(Delivery) -> Delivery) -> Self {
        self.prepare = prepare;
        self
    }

    /// Returns a token that is cancelled when [`run`](Self::run) has ended, for callers that wait for jobs.
    #[must_use]
    pub fn ended(&self) -> CancellationToken {
        self.ended.child_token()
    }

    /// Returns the queue, which gives access to job statuses and dead letters.
    #[must_use]
    pub const fn jobs(&self) -> &Jobs {
        &self.jobs
    }

    /// Returns the worker's health.
    #[must_use]
    pub fn health(&self) -> &HealthCell {
        self.worker.health()
    }

    /// Returns the counts of jobs by result so far.
    #[must_use]
    pub fn summary(&self) -> Summary {
        self.worker.summary()
    }

    /// Runs jobs until `shutdown` is cancelled. Call this only once.
    ///
    /// On shutdown, the queue is released to other workers immediately, and running handlers get the [drain
    /// period](WorkerConfig::drain). Unfinished jobs stay in the store.
    ///
    /// # Errors
    /// When the store has failed permanently.
    ///
    /// # Cancel safety
    /// No job is lost if the future is dropped, but the next worker has to wait for this worker's leases to expire.
    pub async fn run(&self, shutdown: CancellationToken) -> Result<Summary, WorkerError> {
        self.run_boxed(shutdown).await
    }

    /// Boxes the future so that it is compiled once in this crate, instead of in every crate that awaits it.
    fn run_boxed(&self, shutdown: CancellationToken) -> BoxFuture<'_, Result<Summary, WorkerError>> {
        Box::pin(self.work(shutdown))
    }

    async fn work(&self, shutdown: CancellationToken) -> Result<Summary, WorkerError> {
        let Jobs { shared, scope } = &self.jobs;
        let (sender, receiver) = queue_source::channel();
        let source = self.worker.queue_source(
            shared.store.clone(),
            scope,
            &shared.fill_level,
            self.prepare,
            self.gate.get(),
        );
        let closing = shutdown.child_token();
        let monitor = &shared.monitor;
        monitor.set_worker_stopped(false);
        monitor.watch();
        let working = async {
            let _ended = (closing.drop_guard_ref(), self.ended.drop_guard_ref());
            self.worker.run_queue(receiver, shutdown).await
        };
        let feeding = async {
            match closing.run_until_cancelled(source.run(&sender)).await {
                Some(Err(fatal)) => self.worker.fail(fatal),
                _ => {
                    monitor.set_worker_stopped(true);
                    source.release().await;
                }
            }
        };
        tokio::join!(working, feeding).0
    }
}
