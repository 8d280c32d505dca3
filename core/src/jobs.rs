//! Work that no broker carries: stored first, and run afterwards by a worker, once for each id.
//!
//! ```
//! use einmal::jobs::{Job, Jobs, Status};
//! use einmal::{Context, Failure, MemoryStore};
//! use std::time::Duration;
//! use tokio_util::sync::CancellationToken;
//!
//! async fn remind(context: Context) -> Result<(), Failure> {
//!     println!("Dear {}", context.json::<String>()?);
//!     Ok(())
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let (store, stop) = (MemoryStore::default(), CancellationToken::new());
//! let jobs = Jobs::builder(store.clone(), "reminders").build()?;
//! let worker = jobs.worker().build(store, remind)?;
//! tokio::spawn(async move { worker.run(stop).await });
//!
//! jobs.enqueue(Job::json("invoice-4711", "Ada")?).await?;
//! let status = jobs.wait("invoice-4711", Duration::from_secs(60)).await?;
//! assert!(matches!(status, Some(Status::Done(_))));
//! # Ok(())
//! # }
//! ```

mod builder;
mod dead_letters;
mod job;
mod status;
mod worker;

use std::fmt;
use std::sync::{Arc, LazyLock};

use crate::claim::Fence;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::delivery::Position;
use crate::message::id::{DedupKey, InvalidId, MessageId, Scope};
use crate::message::origin::Origin;
use crate::outbox::{FillLevel, Message, OutboxMonitor};
use crate::store::local::User;
use crate::store::local::origins::{Arrival, Tracker};
use crate::store::queue::{self, AcceptAnswer, AcceptRequest, Entry, QueueName};
use crate::store::timed::TimedStore;

pub use builder::JobsBuilder;
pub use dead_letters::DeadJob;
pub use job::{Job, MAX_JOB};
pub use status::Status;
pub use worker::{JobLetters, JobWorker, JobWorkerBuilder};

/// The most bytes in one write.
const MAX_WRITE: usize = 2 * MAX_JOB;

/// Why a job was not stored, or nothing is known of it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JobError {
    /// Its id can't be used.
    #[error("the job can't be named so: {0}")]
    Id(#[from] InvalidId),
    /// Its payload can't be written as JSON.
    #[error("the job's payload can't be written as JSON ({0:?})")]
    Json(serde_json::error::Category),
    /// It is too large, or too far ahead.
    #[error("the job can't be stored: {0}")]
    Invalid(&'static str),
    /// The store failed, and may have it or not: make the same call again. Or it is [full](StoreErrorKind::Full).
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// What came of storing a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Enqueued {
    /// It is durable, and will run.
    New,
    /// Its id came before, and nothing was added. That job stands so.
    Known(Status),
    /// Its id came before with another content. Nothing was added.
    Conflict,
    /// Its id is held by work that was not stored first, and that can still fail. Nothing was added: ask again.
    InProgress,
}

/// A queue of jobs in a store. Cloning gives another handle of the same.
#[derive(Clone)]
pub struct Jobs {
    shared: Arc<Shared>,
    scope: Scope,
}

struct Shared {
    store: TimedStore,
    /// The same store, with this process's key table and maintenance task.
    local: Arc<User>,
    queue: QueueName,
    /// Checks the queue's capacity, and wakes the worker when a job is stored.
    monitor: Arc<OutboxMonitor>,
    fill_level: FillLevel,
    /// With the position that names this queue as an origin.
    origins: Option<(Tracker, Position)>,
}

impl fmt::Debug for Jobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Jobs").field("queue", &self.name()).finish_non_exhaustive()
    }
}

impl Jobs {
    /// The name of its queue in the store, and in metrics.
    #[must_use]
    pub fn name(&self) -> &str {
        self.shared.queue.as_str()
    }

    /// The same queue, with ids that are compared within `scope`: for tenants, whose ids must not meet.
    #[must_use]
    pub fn in_scope(&self, scope: Scope) -> Self {
        Self { shared: Arc::clone(&self.shared), scope }
    }

    /// Stores `job` together with its id, unless that is known. It is durable when this returns.
    ///
    /// # Errors
    /// See [`JobError`]. While the queue is full, known ids are still answered.
    ///
    /// # Cancel safety
    /// As after a store that failed.
    pub async fn enqueue(&self, job: Job) -> Result<Enqueued, JobError> {
        let id = job.id.clone();
        Ok(match self.enqueue_all([job]).await?.pop().ok_or_else(crate::store::missing_answer)? {
            // It may have been cancelled.
            Enqueued::Known(open @ Status::Open { .. }) => {
                Enqueued::Known(self.status(&id).await?.unwrap_or(open))
            }
            response => response,
        })
    }

    /// The same for many, in one write: all that are new are stored, or none. One answer for each. Of a job that
    /// is open it does not read the progress, or whether it is cancelled.
    ///
    /// # Errors
    /// As for [`enqueue`](Self::enqueue).
    pub async fn enqueue_all(&self, jobs: impl IntoIterator<Item = Job>) -> Result<Vec<Enqueued>, JobError> {
        let mut bytes = 0;
        let request = |job| {
            let request = self.request(job)?;
            bytes += request.entry.body.len();
            if bytes > MAX_WRITE {
                Err(JobError::Invalid("one write takes 64 MiB at most"))
            } else {
                Ok(request)
            }
        };
        let requests = jobs.into_iter().map(request).collect::<Result<Vec<_>, _>>()?;
        let enqueued = |response| match response {
            AcceptAnswer::Accepted(_) => Enqueued::New,
            AcceptAnswer::Known(record) => match (record.is_accepted(), Status::from_phase(record.phase)) {
                (false, Status::Open { .. }) => Enqueued::InProgress,
                (_, status) => Enqueued::Known(status),
            },
            AcceptAnswer::Conflict => Enqueued::Conflict,
        };
        Ok(self.shared.accept(requests).await?.into_iter().map(enqueued).collect())
    }

    /// `job` as a message, which a handler [sends](crate::Context::send) with its outcome. Its outbox needs this queue's
    /// [name](Self::name) as a destination.
    ///
    /// Here the id is compared when the job is to run, and not when it is stored. Until then it has no status, and it never
    /// has progress or is cancelled.
    ///
    /// # Errors
    /// When its id can't be used.
    pub fn message(&self, job: Job) -> Result<Message, JobError> {
        let (key, delay) = (self.key(&job.id)?, job.delay(&*self.shared.store.clock)?);
        self.observe_origin(&job);
        Ok(Message::from_content(self.name().to_owned(), job.content(&key), delay))
    }

    /// `job` as an entry, to be [attached](crate::TransactionalStore::attach) to a transaction. Its id is compared as that
    /// of a [message](Self::message) is, and the queue's bound is not looked at.
    ///
    /// # Errors
    /// See [`JobError`].
    pub fn entry(&self, job: Job) -> Result<Entry, JobError> {
        Ok(self.request(job)?.entry)
    }

    fn key(&self, id: &str) -> Result<DedupKey, InvalidId> {
        Ok(DedupKey::new(self.scope.clone(), MessageId::new(id)?))
    }

    /// Duplicates are dropped here and never reach a worker, so this is where two origins of a scope meet.
    fn observe_origin(&self, job: &Job) {
        static JOB_QUEUE: LazyLock<Origin> = LazyLock::new(|| {
            Origin::new("job queue", None::<String>).separated_by("give each its own scope")
        });
        let Some((origins, position)) = &self.shared.origins else { return };
        // A webhook receiver is the same origin whether it accepts its events first or handles them directly.
        let own = job.origin.as_ref().filter(|origin| origin.0.separated_by.is_some());
        let origin = Some(own.unwrap_or(&JOB_QUEUE));
        origins.observe(&Arrival { scope: &self.scope, position, origin, id_has_source: false });
    }

    fn request(&self, job: Job) -> Result<AcceptRequest, JobError> {
        let (key, delay, fingerprint) =
            (self.key(&job.id)?, job.delay(&*self.shared.store.clock)?, job.fingerprint());
        self.observe_origin(&job);
        let entry = job::entry(&self.shared.queue, &key, &job.content(&key), delay)?;
        Ok(AcceptRequest { key, fingerprint, failed_in: None, entry })
    }
}

impl Shared {
    async fn accept(&self, requests: Vec<AcceptRequest>) -> Result<Vec<AcceptAnswer>, StoreError> {
        self.local.start_maintenance();
        let monitor = self.monitor.check_capacity().await;
        self.fill_level.update(&self.queue, self.monitor.waiting(&self.queue));
        match monitor {
            Err(full) if full.kind() == StoreErrorKind::Full => {
                return self.store.call(self.known(&requests, full)).await;
            }
            other => other?,
        }
        let entries: Vec<_> = requests.iter().map(|request| request.entry.clone()).collect();
        let responses = self.store.call(self.store.queue_store()?.accept(requests)).await?;
        if responses.len() != entries.len() {
            return Err(crate::store::missing_answer());
        }
        let stored =
            entries.iter().zip(&responses).filter(|(_, response)| matches!(response, AcceptAnswer::Accepted(_)));
        stored.for_each(|(entry, _)| self.monitor.stored(std::slice::from_ref(entry)));
        Ok(responses)
    }

    /// The answers of requests that would store nothing; `full` if one of them would.
    async fn known(
        &self,
        requests: &[AcceptRequest],
        full: StoreError,
    ) -> Result<Vec<AcceptAnswer>, StoreError> {
        let mut responses = Vec::new();
        for request in requests {
            let Some(record) = self.store.get(&request.key).await? else { return Err(full) };
            // The store has judged by its own time that it has not expired.
            match queue::accept(Some(&record), request, record.first_at, Fence::default()).1 {
                AcceptAnswer::Accepted(_) => return Err(full),
                response => responses.push(response),
            }
        }
        Ok(responses)
    }
}
