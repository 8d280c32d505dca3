//! The caller's side of a store operation: decide under the key's lock, send the write to the writer thread, and wait
//! until it is durable.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;

use tokio::sync::{Mutex, mpsc, oneshot};

use super::purge::PurgePlan;
use super::queue::QueueWrite;
use super::shared_state::{SharedState, Step, Write, closed_error};
use super::writer::{MAX_BYTES, MAX_WRITES, WriteStatus, WriterJob};
use crate::claim::{ClaimAnswer, ClaimRequest, Refusal, SettleAnswer, SettleRequest, Transition};
use crate::error::{StoreError, StoreErrorKind};
use crate::store::key_counts::purge_batch_sizes;
use crate::store::queue::QueueChanges;
use crate::store::{Groups, LocalState, Purged};

/// The maximum number of records that one purge removes, regardless of the requested limit. They all go into one
/// batch.
const MAX_PURGE: usize = 16_384;

/// The state behind all clones of an `EmbeddedStore`. Dropping it shuts down the writer thread.
pub(super) struct StoreHandle {
    /// Declared first, so that it is dropped while the database is still locked.
    #[cfg(unix)]
    pub(super) socket: std::sync::OnceLock<super::socket::SocketServer>,
    // `shared` must be dropped before `jobs`. The writer then holds the last reference, and closes the database on
    // its own thread.
    pub(super) shared: Arc<SharedState>,
    pub(super) jobs: mpsc::Sender<WriterJob>,
    pub(super) thread: Mutex<Option<JoinHandle<()>>>,
    /// Ensures that only one purge runs at a time.
    pub(super) purging: Mutex<()>,
    pub(super) reclaim: std::sync::Mutex<super::disk_watch::ReclaimState>,
    /// How many entries of a backlog a relay has taken and not finished. They skip the commit interval.
    pub(super) backlog: AtomicUsize,
    pub(super) local: LocalState,
}

/// Writes that were sent to the writer as one job. `items` holds their indexes in the caller's batch.
struct SentWrites {
    items: Vec<usize>,
    write_status: oneshot::Receiver<Result<WriteStatus, StoreError>>,
}

/// A reserved slot in the writer's queue, and the writes collected for it. Never await while this holds writes: if
/// the caller were cancelled there, their keys would stay reserved forever.
struct UnsentWrites<'a> {
    permit: mpsc::Permit<'a, WriterJob>,
    writes: Vec<Write>,
    items: Vec<usize>,
    /// The total size of the queue entries that are written with these writes.
    bytes: usize,
}

impl UnsentWrites<'_> {
    fn is_full(&self) -> bool {
        self.writes.len() >= MAX_WRITES || self.bytes >= MAX_BYTES
    }

    fn send(self) -> SentWrites {
        let (done, write_status) = oneshot::channel();
        self.permit.send(WriterJob::Write { writes: self.writes, done });
        SentWrites { items: self.items, write_status }
    }
}

impl StoreHandle {
    /// Reserves a slot in the writer's queue.
    pub(super) async fn permit(&self) -> Result<mpsc::Permit<'_, WriterJob>, StoreError> {
        match self.jobs.reserve().await {
            Ok(permit) => Ok(permit),
            Err(_) => Err(self.shared.check_usable().err().unwrap_or_else(closed_error)),
        }
    }

    /// Waits for the writer's response to a job.
    pub(super) async fn write_status(
        &self,
        write_status: oneshot::Receiver<Result<WriteStatus, StoreError>>,
    ) -> Result<WriteStatus, StoreError> {
        write_status.await.unwrap_or_else(|_| {
            let writer_stopped =
                || StoreError::new(StoreErrorKind::Poisoned, "the store's writer thread has stopped");
            Err(self.shared.check_usable().err().unwrap_or_else(writer_stopped))
        })
    }

    /// Runs an operation on one key, and waits until its write, if any, is durable.
    pub(super) async fn run<A>(
        &self,
        step: impl Fn() -> Result<Step<A>, StoreError>,
    ) -> Result<A, StoreError> {
        loop {
            let permit = self.permit().await?;
            match step()? {
                Step::Done(response) => return Ok(response),
                Step::Wait(write_finished) => {
                    drop(permit);
                    let _ = write_finished.await;
                }
                Step::Write(response, write) => {
                    let sent =
                        UnsentWrites { permit, writes: vec![write], items: Vec::new(), bytes: 0 }.send();
                    self.write_status(sent.write_status).await?;
                    return Ok(response);
                }
            }
        }
    }

    pub(super) async fn claim(&self, request: &ClaimRequest) -> Result<ClaimAnswer, StoreError> {
        let mut batch_sizes = None;
        let mut more = true;
        loop {
            match self.shared.claim(request, self.shared.time.now()) {
                // A claim is never written to the database, so `Step::Write` does not occur.
                Ok(Step::Done(response) | Step::Write(response, _)) => return Ok(response),
                Ok(Step::Wait(write_finished)) => {
                    let _ = write_finished.await;
                }
                Err(error) if error.kind() == StoreErrorKind::Full => {
                    let batch_size =
                        batch_sizes.get_or_insert_with(purge_batch_sizes).next().filter(|_| more);
                    let Some(batch_size) = batch_size else { return Err(error) };
                    // Boxed, because this path is rare and would otherwise double the size of every claim future.
                    more = Box::pin(self.purge(batch_size)).await?.more;
                    self.watch_disk()?;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Applies a batch of transitions. `queue_changes` is either empty or has one element per request.
    pub(super) async fn settle_many(
        &self,
        requests: Vec<SettleRequest>,
        queue_changes: Vec<QueueChanges>,
    ) -> Vec<Result<SettleAnswer, StoreError>> {
        let mut groups = Groups::default();
        let mut responses = Vec::with_capacity(requests.len());
        let mut unsent = None;
        let mut sent = Vec::new();
        let mut queue_changes = queue_changes.into_iter();
        for (item, request) in requests.iter().enumerate() {
            let queue_changes = queue_changes.next().filter(|queue_changes| !queue_changes.is_empty());
            let response = if groups.is_behind(request.group) {
                Ok(SettleAnswer::Refused(Refusal::Behind))
            } else {
                let position = (item, requests.len() - item);
                self.settle(position, request, queue_changes, &mut unsent, &mut sent).await
            };
            groups.saw_settle(request.group, &response);
            responses.push(response);
        }
        sent.extend(unsent.map(UnsentWrites::send));
        for SentWrites { items, write_status } in sent {
            if let Err(error) = self.write_status(write_status).await {
                for item in items {
                    if let Some(response) = responses.get_mut(item) {
                        *response = Err(error.clone());
                    }
                }
            }
        }
        responses
    }

    /// Decides one item of a batch, and adds its write to `unsent`. `item` is its index, and `remaining` is the
    /// number of items left, including this one.
    async fn settle<'a>(
        &'a self,
        (item, remaining): (usize, usize),
        request: &SettleRequest,
        queue_changes: Option<QueueChanges>,
        unsent: &mut Option<UnsentWrites<'a>>,
        sent: &mut Vec<SentWrites>,
    ) -> Result<SettleAnswer, StoreError> {
        // `Started` and `Renew` bypass the writer. They must not wait for a sync, because a lease depends on them.
        let needs_writer = !matches!(request.verb, Transition::Started | Transition::Renew);
        loop {
            sent.extend(unsent.take_if(|unsent| unsent.is_full()).map(UnsentWrites::send));
            if needs_writer && unsent.is_none() {
                let permit = self.permit().await?;
                let capacity = remaining.min(MAX_WRITES);
                let writes = Vec::with_capacity(capacity);
                let items = Vec::with_capacity(capacity);
                *unsent = Some(UnsentWrites { permit, writes, items, bytes: 0 });
            }
            match self.shared.settle(&request.claim, &request.verb, self.shared.time.now())? {
                Step::Done(response) => return Ok(response),
                Step::Wait(write_finished) => {
                    // The write that blocks this key may be among our own unsent writes, so send those first.
                    sent.extend(unsent.take().map(UnsentWrites::send));
                    let _ = write_finished.await;
                }
                Step::Write(response, mut write) => {
                    if let Some(unsent) = unsent {
                        unsent.bytes += queue_changes.as_ref().map_or(0, QueueChanges::bytes);
                        write.queue_write = queue_changes.map(QueueWrite::from_changes);
                        unsent.writes.push(write);
                        unsent.items.push(item);
                    }
                    return Ok(response);
                }
            }
        }
    }

    /// Removes up to `limit` expired records. Also poisons the store if its files have been deleted.
    pub(super) async fn purge(&self, limit: usize) -> Result<Purged, StoreError> {
        let _guard = self.purging.lock().await;
        let permit = self.permit().await?;
        self.shared.check_usable()?;
        // Deleted files are detected here because a worker purges every second.
        if self.shared.journal.is_deleted() || self.shared.disk()?.is_deleted() {
            let deleted =
                io::Error::new(io::ErrorKind::NotFound, "the store's files were deleted while it was open");
            let cause =
                StoreError::new(StoreErrorKind::Unavailable, deleted.to_string()).with_source(deleted);
            return Err(self.shared.poison(cause));
        }
        let now = self.shared.time.now();
        let mut plan = PurgePlan::make(&self.shared, limit.min(MAX_PURGE), now);
        let mut purged = Purged { removed: plan.writes.len() as u64, more: plan.more };
        let purged_by_period = Arc::clone(&plan.purged_by_period);
        let failed = plan.failed.take();
        if !plan.is_empty() || self.shared.downtime.needs_write(now) || self.shared.steps.has_removals() {
            let (done, write_status) = oneshot::channel();
            permit.send(WriterJob::Purge { plan, done });
            self.write_status(write_status).await?;
        }
        purged.removed += purged_by_period.load(Ordering::Relaxed);
        let until = self.shared.downtime.timeline.purge_until(now);
        purged.more |= self.shared.periods.as_ref().is_some_and(|periods| periods.is_due(until));
        failed.map_or(Ok(purged), Err)
    }
}
