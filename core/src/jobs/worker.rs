//! The worker of a queue of jobs: an ordinary one, whose broker is the store.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::Jobs;
use crate::dead_letter::DeadLetters;
use crate::error::InvalidSetting;
use crate::message::delivery::Delivery;
use crate::mode::Mode;
use crate::settings::Settings;
use crate::worker::{
    Adapter, Chosen, HealthCell, Lanes, Summary, Worker, WorkerBuilder, WorkerConfig, WorkerError, queue_source,
};

/// Builds a [`JobWorker`]. Jobs keep no order and have their keys with them, so what is said of lanes, scope, ids and
/// fingerprints has no effect. They always run under [`Enforce`](Mode::Enforce).
pub type JobWorkerBuilder = WorkerBuilder<Jobs>;

/// Where jobs go that are given up.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub enum JobLetters {
    /// Into the store, beside their queue: see [`Jobs::dead_letters`]. The default.
    #[default]
    Store,
    /// There.
    To(Arc<dyn DeadLetters>),
}

/// Runs the jobs of a queue. On an embedded store it runs in the process that has the store open. On a shared store any
/// number of them run, in any process, and share the work.
#[derive(Debug)]
#[must_use = "nothing that is accepted runs unless its worker does"]
pub struct JobWorker {
    worker: Worker,
    jobs: Jobs,
    prepare: fn(Delivery) -> Delivery,
    ended: CancellationToken,
}

impl Jobs {
    /// For the worker that runs these jobs. Build it with the store that they are in.
    pub fn worker(&self) -> JobWorkerBuilder {
        WorkerBuilder::new(self.clone(), WorkerConfig::default())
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
        chosen: Chosen<JobLetters>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<JobWorker, InvalidSetting> {
        let settings = chosen
            .settings
            .clock(Arc::clone(&self.shared.store.clock))
            .mode(Mode::Enforce)
            .for_jobs(&self.shared.queue);
        let settings = match chosen.letters {
            Some(JobLetters::Store) => settings.dead_letters(self.clone()),
            Some(JobLetters::To(letters)) => settings.dead_letters(letters),
            None => settings,
        };
        let worker = worker(settings)?.with_lanes(Lanes::None);
        if worker.store().is_different_store(&self.shared.local) {
            return Err(InvalidSetting::new(
                "store",
                "must be the one that the jobs are in: give a clone of it",
            ));
        }
        Ok(JobWorker {
            worker,
            jobs: self,
            prepare: std::convert::identity,
            ended: CancellationToken::new(),
        })
    }
}

impl JobWorker {
    /// For an adapter: gives each delivery back what its entry can't hold.
    #[doc(hidden)]
    pub fn preparing(mut self, prepare: fn(Delivery) -> Delivery) -> Self {
        self.prepare = prepare;
        self
    }

    /// Cancelled when [`run`](Self::run) has ended: for those who wait for its jobs.
    #[must_use]
    pub fn ended(&self) -> CancellationToken {
        self.ended.child_token()
    }

    /// Its queue: for how a job stands, and for its dead letters.
    #[must_use]
    pub const fn jobs(&self) -> &Jobs {
        &self.jobs
    }

    /// How the worker is.
    #[must_use]
    pub fn health(&self) -> &HealthCell {
        self.worker.health()
    }

    /// What it has answered so far.
    #[must_use]
    pub fn summary(&self) -> Summary {
        self.worker.summary()
    }

    /// Runs jobs until `shutdown` is cancelled. Then the queue is another worker's at once, and handlers that run have the
    /// time to [drain](WorkerConfig::drain). What is left stays in the store. A worker runs once.
    ///
    /// # Errors
    /// When the store has failed for good.
    ///
    /// # Cancel safety
    /// Nothing is lost when it is dropped. The next worker waits for its leases to end.
    pub async fn run(&self, shutdown: CancellationToken) -> Result<Summary, WorkerError> {
        let (Jobs { shared, scope }, (sender, receiver)) = (&self.jobs, queue_source::channel());
        let source = self.worker.queue_source(shared.store.clone(), scope, &shared.fill_level, self.prepare);
        let (closing, monitor) = (shutdown.child_token(), &shared.monitor);
        monitor.watch();
        let working = async {
            let _ended = (closing.drop_guard_ref(), self.ended.drop_guard_ref());
            self.worker.run_queue(receiver, shutdown).await
        };
        let feeding = async {
            match closing.run_until_cancelled(source.run(&sender)).await {
                Some(Err(fatal)) => self.worker.fail(fatal),
                _ => {
                    monitor.expect_no_worker();
                    source.release().await;
                }
            }
        };
        tokio::join!(working, feeding).0
    }
}
