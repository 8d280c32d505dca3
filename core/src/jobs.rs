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
pub(crate) mod failed_message;
pub(crate) mod hook;
pub(crate) mod intake;
mod job;
mod sent;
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
use crate::outbox::{Bound, FillLevel, Message, OutboxMonitor, SentJob, is_suppressed, lost_jobs};
use crate::process_state::TrackedStore;
use crate::process_state::origins::{Arrival, Tracker};
use crate::queue_format::{accept_divided, entry_id, sent_entry_id, split};
use crate::store::queue::{self, AcceptAnswer, AcceptRequest, Entry, EntryId, QueueName};
use crate::store::timed::TimedStore;
use crate::store::transactional::TransactionalStore;

pub use builder::JobsBuilder;
pub use dead_letters::DeadJob;
pub use failed_message::FailedMessage;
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
    /// A job with this ID but different content already exists. Nothing was added.
    #[error(
        "{0} was already used for a job with different content, so this job was not stored: give each job its own ID"
    )]
    Conflict(DedupKey),
    /// The ID is claimed by work that can still fail, and that is not an enqueued job, such as a broker's message.
    /// Nothing was added.
    #[error("other work is using {0}, so this job was not stored: try again with the same ID")]
    InProgress(DedupKey),
    /// The store is [full](StoreErrorKind::Full), or has failed. After a failure the job may or may not be stored, so
    /// repeat the call.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The result of enqueuing a job. In both cases the job is durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Enqueued {
    /// The job is stored durably and will run.
    New,
    /// A job with this ID already exists, with this status. Nothing was added.
    Known(Status),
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
    /// The limit of the queue, including its reserve.
    bound: Bound,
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
        let id = job.id.clone();
        let result = self.write([job], Write::Atomic).await?.pop().flatten();
        Ok(match result.ok_or_else(crate::store::missing_response)?? {
            // Read the full status, which includes a cancellation request.
            Enqueued::Known(open @ Status::Open { .. }) => {
                Enqueued::Known(self.status(&id).await?.unwrap_or(open))
            }
            enqueued => enqueued,
        })
    }

    /// Stores several jobs in one atomic write, and returns one result for each, in order. **Check each result**,
    /// because a job that is a [conflict](JobError::Conflict) or [in progress](JobError::InProgress) is left out. For a
    /// known job that is still open, the status includes neither its progress nor a cancellation request.
    ///
    /// One call can store up to 64 MiB.
    ///
    /// # Errors
    /// Any other [`JobError`] fails the whole call.
    pub async fn enqueue_all(
        &self,
        jobs: impl IntoIterator<Item = Job>,
    ) -> Result<Vec<Result<Enqueued, JobError>>, JobError> {
        let results: Vec<_> = self.write(jobs, Write::Atomic).await?.into_iter().flatten().collect();
        // The compiler does not notice a list of results that the caller drops.
        for error in results.iter().filter_map(|result| result.as_ref().err()) {
            tracing::warn!(queue = self.name(), "{error}");
        }
        Ok(results)
    }

    /// The result of a job is `None` if it is too large for the store.
    async fn write(
        &self,
        jobs: impl IntoIterator<Item = Job>,
        write: Write,
    ) -> Result<Vec<Option<Result<Enqueued, JobError>>>, JobError> {
        let mut bytes = 0;
        let mut compared = Vec::new();
        let request = |job: Job| {
            let payload = job.compared_payload();
            let request = self.request(job, entry_id)?;
            compared.push((request.key.clone(), payload));
            bytes += request.entry.body.len();
            if bytes > MAX_WRITE_BYTES {
                Err(JobError::Invalid("one write can hold at most 64 MiB"))
            } else {
                Ok(request)
            }
        };
        let requests = jobs.into_iter().map(request).collect::<Result<Vec<_>, _>>()?;
        if is_suppressed() {
            return Ok(requests.iter().map(|_| Some(Ok(Enqueued::New))).collect());
        }
        let responses = self.shared.write(requests, write).await?.into_iter().zip(compared);
        Ok(responses
            .map(|(response, (key, payload))| Some(enqueued(response?, key, payload.as_ref())))
            .collect())
    }

    /// Converts `job` into an outbox message, which a handler can [send](crate::Context::send) with its outcome. The
    /// outbox must declare this queue's [name](Self::name) as a destination.
    ///
    /// Such a job is deduplicated when it is due to run, not when it is stored. It has no status until then, and never
    /// reports progress. While it waits, it can be [cancelled](Self::cancel) or [rescheduled](Self::reschedule).
    ///
    /// At the queue's [limit](JobsBuilder::bound), a consumer or route that has sent such a job starts no more handlers.
    /// The worker of a job queue continues, because two full queues would otherwise wait for each other.
    ///
    /// If its ID is known with a different payload, the job becomes a dead letter.
    ///
    /// # Errors
    /// When the job's ID is invalid.
    pub fn message(&self, job: Job) -> Result<Message, JobError> {
        let key = self.key(&job.id)?;
        let delay = job.delay(&*self.shared.store.clock)?;
        self.observe_origin(&job);
        let sent = SentJob { id: sent_entry_id(&key), bound: self.shared.bound };
        Ok(Message::from_job(self.name().to_owned(), job.content(&self.shared.queue, &key), delay, sent))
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
        Ok(self.request(job, sent_entry_id)?.entry)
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

    fn request(&self, job: Job, entry_id: fn(&DedupKey) -> EntryId) -> Result<AcceptRequest, JobError> {
        let key = self.key(&job.id)?;
        let delay = job.delay(&*self.shared.store.clock)?;
        let fingerprint = job.fingerprint();
        self.observe_origin(&job);
        let queue = &self.shared.queue;
        let mut content = job.compared_by(fingerprint).content(queue, &key);
        if let Some(mark) = lost_jobs::task_mark() {
            lost_jobs::mark_job(&mut content, delay, mark, self.shared.store.clock.wall());
        }
        let entry = job::entry(queue, entry_id(&key), &content, delay)?;
        Ok(AcceptRequest { key, fingerprint, failed_in: None, entry })
    }
}

fn enqueued(
    response: AcceptAnswer,
    key: DedupKey,
    payload: Option<&job::Payload>,
) -> Result<Enqueued, JobError> {
    let record = match response {
        AcceptAnswer::Accepted(_) => return Ok(Enqueued::New),
        AcceptAnswer::Conflict => return Err(JobError::Conflict(key)),
        AcceptAnswer::Known(record) => record,
    };
    if payload
        .zip(record.fingerprint)
        .is_some_and(|(payload, stored)| payload.conflicts_by_other_rule(&stored))
    {
        return Err(JobError::Conflict(key));
    }
    match (record.is_accepted(), Status::from_phase(record.phase)) {
        (false, Status::Open { .. }) => Err(JobError::InProgress(key)),
        (_, status) => Ok(Enqueued::Known(status)),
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
