//! A job queue in the store. A job is stored durably first, and a worker runs it afterwards, once per ID.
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
//! let store = MemoryStore::default();
//! let stop = CancellationToken::new();
//! let jobs = Jobs::builder(store, "reminders").build()?;
//! let worker = jobs.worker().handle(remind)?;
//! tokio::spawn(async move { worker.run(stop).await });
//!
//! jobs.enqueue(Job::json("invoice-4711", "Ada")?).await?;
//! let status = jobs.wait("invoice-4711", Duration::from_secs(60)).await?;
//! assert!(matches!(status, Some(Status::Done(_))));
//! # Ok(())
//! # }
//! ```

mod amend;
mod builder;
pub(crate) mod dead_letters;
pub(crate) mod decode;
pub(crate) mod intake;
mod job;
mod status;
mod worker;

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex, OnceLock, Weak};
use std::time::Duration;

use crate::claim::Fence;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::delivery::Position;
use crate::message::id::{DedupKey, InvalidId, MessageId, Scope};
use crate::message::origin::Origin;
use crate::outbox::{FillLevel, Message, OutboxMonitor, is_suppressed};
use crate::queue_format::{accept_divided, split};
use crate::store::local::TrackedStore;
use crate::store::local::origins::{Arrival, Tracker};
use crate::store::queue::{self, AcceptAnswer, AcceptRequest, Entry, QueueName};
use crate::store::timed::TimedStore;
use crate::store::transactional::TransactionalStore;

pub use builder::JobsBuilder;
pub use dead_letters::DeadJob;
#[doc(hidden)]
pub use decode::JobDecoder;
pub use intake::JobIntake;
pub use job::{Job, MAX_JOB};
pub use status::Status;
pub use worker::{JobLetters, JobWorker, JobWorkerBuilder};

/// The maximum total size of the jobs in one write.
const MAX_WRITE_BYTES: usize = 2 * MAX_JOB;

#[derive(Clone, Copy)]
enum Write {
    Atomic,
    /// See [`accept_divided`].
    Divided,
}

type OnConflict = fn(&QueueName, &DedupKey);

/// A caller that only checks for an error would otherwise lose the job without a trace.
fn log_conflict(queue: &QueueName, key: &DedupKey) {
    let position = Position::in_queue(queue.as_str());
    tracing::warn!(%key, %position, "the message ID was already used for a message with different content, so the job was not stored: give each job its own ID");
}

/// The error of an operation on a job queue.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JobError {
    /// The job's ID is invalid.
    #[error("the job's ID is invalid: {0}")]
    Id(#[from] InvalidId),
    /// The payload can't be serialized as JSON.
    #[error("the job's payload can't be serialized as JSON ({0:?})")]
    Json(serde_json::error::Category),
    /// The job is too large, or scheduled too far ahead.
    #[error("the job can't be stored: {0}")]
    Invalid(&'static str),
    /// The store is [full](StoreErrorKind::Full), or has failed. After a failure the job may or may not be stored, so
    /// repeat the call.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The result of enqueuing a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Enqueued {
    /// The job is stored durably and will run.
    New,
    /// A job with this ID already exists, with this status. Nothing was added.
    Known(Status),
    /// A job with this ID but different content already exists. Nothing was added, and a warning was logged.
    Conflict,
    /// The ID is claimed by work that did not come from this queue, such as a broker's message, and that work can
    /// still fail. Nothing was added, so try again.
    InProgress,
}

/// A handle to a job queue in a store. Clones refer to the same queue.
///
/// Whichever worker has a free slot takes the next due job.
///
/// - A worker prefetches only while its jobs are quick, and hands back a job that has not started within about half a
///   second.
/// - A worker that is paused, rate-limited or behind an open circuit breaker takes only what it may start.
/// - With `Unknown::Retry`, a job that one worker has no route for goes to another.
/// - On graceful shutdown, a worker hands back its jobs immediately. After a crash, the jobs that it had taken wait
///   until its lease expires, by default after 30 seconds.
///
/// # Examples
///
/// ```
/// use einmal::MemoryStore;
/// use einmal::jobs::{Enqueued, Job, Jobs};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let jobs = Jobs::builder(MemoryStore::default(), "emails").build()?;
/// let job = || Job::new("welcome-42", "ada@example.com");
/// assert!(matches!(jobs.enqueue(job()).await?, Enqueued::New));
/// assert!(matches!(jobs.enqueue(job()).await?, Enqueued::Known(_)));
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Jobs {
    shared: Arc<Shared>,
    scope: Scope,
}

struct Shared {
    store: TimedStore,
    /// The same store, with this process's key table and maintenance task.
    local: Arc<TrackedStore>,
    queue: QueueName,
    /// Checks the queue's capacity, and wakes the worker when a job is stored.
    monitor: Arc<OutboxMonitor>,
    fill_level: FillLevel,
    /// Set when a job was removed, which the monitor's cached counts don't show.
    has_freed_capacity: AtomicBool,
    /// Set by the builder, or else by the first worker.
    cancelled_retention: OnceLock<Duration>,
    /// The flow of the latest worker, which knows how its dead letters are compared.
    flow: Mutex<Weak<crate::flow::Flow>>,
    /// The origin tracker, and the position that identifies this queue as an origin.
    origins: Option<(Tracker, Position)>,
}

impl fmt::Debug for Jobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Jobs").field("queue", &self.name()).finish_non_exhaustive()
    }
}

impl Jobs {
    /// Returns the queue's name in the store and in metrics.
    #[must_use]
    pub fn name(&self) -> &str {
        self.shared.queue.as_str()
    }

    /// Returns a handle to the same queue whose IDs are deduplicated within `scope`. Use it to keep tenants' IDs
    /// apart.
    #[must_use]
    pub fn in_scope(&self, scope: Scope) -> Self {
        Self { shared: Arc::clone(&self.shared), scope }
    }

    /// Stores `job`, unless its ID is already known. The job is durable when this returns.
    ///
    /// # Errors
    /// See [`JobError`]. While the queue is full, known IDs still return their status.
    ///
    /// # Cancel safety
    /// If the future is dropped, the job may or may not be stored. It is safe to repeat the call.
    pub async fn enqueue(&self, job: Job) -> Result<Enqueued, JobError> {
        self.enqueue_one(job, log_conflict).await
    }

    /// For `einmal-http`, which logs a conflict in its own terms: works like [`enqueue`](Self::enqueue).
    ///
    /// # Errors
    /// See [`JobError`].
    #[doc(hidden)]
    pub async fn __private_enqueue(&self, job: Job) -> Result<Enqueued, JobError> {
        self.enqueue_one(job, |_, _| {}).await
    }

    async fn enqueue_one(&self, job: Job, on_conflict: OnConflict) -> Result<Enqueued, JobError> {
        let id = job.id.clone();
        let response = self.write_and_report([job], Write::Atomic, on_conflict).await?.pop().flatten();
        Ok(match response.ok_or_else(crate::store::missing_response)? {
            // Read the full status, which includes a cancellation request.
            Enqueued::Known(open @ Status::Open { .. }) => {
                Enqueued::Known(self.status(&id).await?.unwrap_or(open))
            }
            response => response,
        })
    }

    /// Stores several jobs in one atomic write, and returns one result for each. For a known job that is still open,
    /// the status includes neither its progress nor a cancellation request.
    ///
    /// One call can store up to 64 MiB.
    ///
    /// # Errors
    /// The same as for [`enqueue`](Self::enqueue).
    pub async fn enqueue_all(&self, jobs: impl IntoIterator<Item = Job>) -> Result<Vec<Enqueued>, JobError> {
        Ok(self.write_and_report(jobs, Write::Atomic, log_conflict).await?.into_iter().flatten().collect())
    }

    /// For callers that dead-letter a conflict, and report it then.
    async fn write(&self, jobs: Vec<Job>, write: Write) -> Result<Vec<Option<Enqueued>>, JobError> {
        self.write_and_report(jobs, write, |_, _| {}).await
    }

    async fn write_and_report(
        &self,
        jobs: impl IntoIterator<Item = Job>,
        write: Write,
        on_conflict: OnConflict,
    ) -> Result<Vec<Option<Enqueued>>, JobError> {
        let mut bytes = 0;
        let mut payloads = Vec::new();
        let request = |job: Job| {
            payloads.push(job.compared_payload());
            let request = self.request(job)?;
            bytes += request.entry.body.len();
            if bytes > MAX_WRITE_BYTES {
                Err(JobError::Invalid("one write can hold at most 64 MiB"))
            } else {
                Ok(request)
            }
        };
        let requests = jobs.into_iter().map(request).collect::<Result<Vec<_>, _>>()?;
        if is_suppressed() {
            return Ok(vec![Some(Enqueued::New); requests.len()]);
        }
        let enqueued = |(response, payload): (_, Option<job::Payload>)| match response {
            AcceptAnswer::Known(record)
                if payload
                    .as_ref()
                    .zip(record.fingerprint)
                    .is_some_and(|(payload, stored)| payload.conflicts_by_other_rule(&stored)) =>
            {
                Enqueued::Conflict
            }
            AcceptAnswer::Accepted(_) => Enqueued::New,
            AcceptAnswer::Known(record) => match (record.is_accepted(), Status::from_phase(record.phase)) {
                (false, Status::Open { .. }) => Enqueued::InProgress,
                (_, status) => Enqueued::Known(status),
            },
            AcceptAnswer::Conflict => Enqueued::Conflict,
        };
        let keys: Vec<_> = requests.iter().map(|request| request.key.clone()).collect();
        let responses = self.shared.write(requests, write).await?.into_iter().zip(payloads);
        let results: Vec<_> =
            responses.map(|(response, payload)| Some(enqueued((response?, payload)))).collect();
        for (key, result) in keys.iter().zip(&results) {
            if matches!(result, Some(Enqueued::Conflict)) {
                on_conflict(&self.shared.queue, key);
            }
        }
        Ok(results)
    }

    /// Converts `job` into an outbox message, which a handler can [send](crate::Context::send) with its outcome. The
    /// outbox must declare this queue's [name](Self::name) as a destination.
    ///
    /// Such a job is deduplicated when it is due to run, not when it is stored. It has no status until then, never
    /// reports progress, and can be cancelled only by an [operator](crate::operator::Operator::cancel_entry).
    ///
    /// If its ID is known with a different payload, the job becomes a dead letter.
    ///
    /// # Errors
    /// When the job's ID is invalid.
    pub fn message(&self, job: Job) -> Result<Message, JobError> {
        let key = self.key(&job.id)?;
        let delay = job.delay(&*self.shared.store.clock)?;
        self.observe_origin(&job);
        Ok(Message::from_content(self.name().to_owned(), job.content(&self.shared.queue, &key), delay))
    }

    /// Adds `job` to `tx`, a transaction in the queue's `store` that you commit yourself. It is deduplicated like a
    /// [message](Self::message).
    ///
    /// # Errors
    /// Fails if the job is invalid, the queue is full, or the transaction is unusable.
    pub async fn enqueue_in<S: TransactionalStore>(
        &self,
        store: &S,
        tx: &mut S::Tx,
        job: Job,
    ) -> Result<(), JobError> {
        let entry = self.entry(job)?;
        if is_suppressed() {
            return Ok(());
        }
        self.shared.monitor.check_capacity().await?;
        Ok(store.attach(tx, vec![entry].into()).await?)
    }

    /// Converts `job` into an entry that can be [attached](crate::TransactionalStore::attach) to a transaction. It is
    /// deduplicated like a [message](Self::message), and the queue's limit is not checked.
    ///
    /// # Errors
    /// See [`JobError`].
    pub fn entry(&self, job: Job) -> Result<Entry, JobError> {
        Ok(self.request(job)?.entry)
    }

    fn key(&self, id: &str) -> Result<DedupKey, InvalidId> {
        Ok(DedupKey::new(self.scope.clone(), MessageId::new(id)?))
    }

    /// Records the job's origin, to detect a scope that receives IDs from several origins. A worker could not detect
    /// that, because duplicates are dropped before they reach it.
    fn observe_origin(&self, job: &Job) {
        static JOB_QUEUE: LazyLock<Origin> = LazyLock::new(|| {
            Origin::new("job queue", None::<String>).separated_by("give each its own scope")
        });
        let Some((origins, position)) = &self.shared.origins else { return };
        // A webhook receiver is the same origin whether it accepts its events first or handles them directly.
        let own_origin = job.origin.as_ref().filter(|origin| origin.0.separated_by.is_some());
        let origin = Some(own_origin.unwrap_or(&JOB_QUEUE));
        origins.observe(&Arrival { scope: &self.scope, position, origin, id_has_source: false });
    }

    fn request(&self, job: Job) -> Result<AcceptRequest, JobError> {
        let key = self.key(&job.id)?;
        let delay = job.delay(&*self.shared.store.clock)?;
        let fingerprint = job.fingerprint();
        self.observe_origin(&job);
        let queue = &self.shared.queue;
        let entry = job::entry(queue, &key, &job.compared_by(fingerprint).content(queue, &key), delay)?;
        Ok(AcceptRequest { key, fingerprint, failed_in: None, entry })
    }
}

impl Shared {
    async fn accept(&self, mut requests: Vec<AcceptRequest>) -> Result<Vec<AcceptAnswer>, StoreError> {
        split::share(&self.store, requests.iter_mut().map(|request| &mut request.entry).collect()).await?;
        Ok(self.write(requests, Write::Atomic).await?.into_iter().flatten().collect())
    }

    async fn write(
        &self,
        mut requests: Vec<AcceptRequest>,
        write: Write,
    ) -> Result<Vec<Option<AcceptAnswer>>, StoreError> {
        self.local.start_maintenance();
        self.local.throttle().admit(&*self.store.clock).await;
        let mut capacity = self.monitor.check_capacity().await;
        if capacity.is_err() && self.has_freed_capacity.swap(false, Ordering::Relaxed) {
            self.monitor.expire_counts();
            capacity = self.monitor.check_capacity().await;
        }
        self.fill_level.update(&self.queue, self.monitor.waiting(&self.queue));
        match capacity {
            Err(full) if full.kind() == StoreErrorKind::Full => {
                let responses = self.store.call(self.respond_while_full(&requests, full)).await?;
                return Ok(responses.into_iter().map(Some).collect());
            }
            other => other?,
        }
        let responses = match write {
            Write::Atomic => {
                let accept = self.store.queue_store()?.accept(requests.clone());
                self.store.call(accept).await?.into_iter().map(Some).collect()
            }
            Write::Divided => Box::pin(accept_divided(&self.store, &mut requests)).await?,
        };
        if responses.len() != requests.len() {
            return Err(crate::store::missing_response());
        }
        let stored = requests
            .iter()
            .zip(&responses)
            .filter(|(_, response)| matches!(response, Some(AcceptAnswer::Accepted(_))));
        for (AcceptRequest { entry, .. }, _) in stored {
            self.monitor.record_stored(std::slice::from_ref(entry));
            self.local.throttle().count_new_id();
        }
        Ok(responses)
    }

    /// Handles requests while the queue is full: known IDs get their usual response. Returns the error `full` if any
    /// request would store a new job.
    async fn respond_while_full(
        &self,
        requests: &[AcceptRequest],
        full: StoreError,
    ) -> Result<Vec<AcceptAnswer>, StoreError> {
        let mut responses = Vec::new();
        for request in requests {
            let Some(record) = self.store.get(&request.key).await? else { return Err(full) };
            // The store returned the record, so it has not expired by the store's clock.
            match queue::accept(Some(&record), request, record.first_at, Fence::default()).1 {
                AcceptAnswer::Accepted(_) => return Err(full),
                response => responses.push(response),
            }
        }
        Ok(responses)
    }
}
