//! What a store's callers do: decide under a key's lock, hand the write to the writer, wait for its end.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use tokio::sync::{Mutex, mpsc, oneshot};

use super::purge::PurgePlan;
use super::queue::QueueChange;
use super::shared_state::{SharedState, Step, Write, closed};
use super::writer::{WriterJob, MAX_BYTES, MAX_WRITES, WriteStatus};
use crate::claim::{ClaimAnswer, ClaimRequest, Refusal, SettleAnswer, SettleRequest, Verb};
use crate::error::{StoreError, StoreErrorKind};
use crate::store::key_counts::purge_batch_sizes;
use crate::store::queue::Attached;
use crate::store::{Groups, LocalState, Purged};

/// The most records that one purge takes away, whatever it was asked: they are one batch.
const MAX_PURGE: usize = 4096;

pub(super) struct StoreHandle {
    /// Dropped first, while the database is still locked.
    #[cfg(unix)]
    pub(super) socket: std::sync::OnceLock<super::socket::SocketServer>,
    // Dropped in this order: the writer's share is then the last, and the database is closed on its thread.
    pub(super) shared: Arc<SharedState>,
    pub(super) jobs: mpsc::Sender<WriterJob>,
    pub(super) thread: Mutex<Option<JoinHandle<()>>>,
    /// Held by the one purge that runs.
    pub(super) purging: Mutex<()>,
    pub(super) local: LocalState,
}

/// Writes that were decided together and wait together.
struct SentWrites {
    items: Vec<usize>,
    write_status: oneshot::Receiver<Result<WriteStatus, StoreError>>,
}

/// A place in the writer's queue, and what will go there. No future is waited for while it holds writes:
/// their keys would be kept from everybody if the caller were dropped there.
struct UnsentWrites<'a> {
    permit: mpsc::Permit<'a, WriterJob>,
    writes: Vec<Write>,
    items: Vec<usize>,
    /// Of entries.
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
    pub(super) async fn permit(&self) -> Result<mpsc::Permit<'_, WriterJob>, StoreError> {
        match self.jobs.reserve().await {
            Ok(permit) => Ok(permit),
            Err(_) => Err(self.shared.check().err().unwrap_or_else(closed)),
        }
    }

    pub(super) async fn write_status(
        &self,
        write_status: oneshot::Receiver<Result<WriteStatus, StoreError>>,
    ) -> Result<WriteStatus, StoreError> {
        write_status.await.unwrap_or_else(|_| {
            let gone = || StoreError::new(StoreErrorKind::Poisoned, "the writer is gone");
            Err(self.shared.check().err().unwrap_or_else(gone))
        })
    }

    /// Runs one call for one key to its durable end.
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
                    let sent = UnsentWrites { permit, writes: vec![write], items: Vec::new(), bytes: 0 }.send();
                    self.write_status(sent.write_status).await?;
                    return Ok(response);
                }
            }
        }
    }

    pub(super) async fn claim(&self, request: &ClaimRequest) -> Result<ClaimAnswer, StoreError> {
        let (mut batch_sizes, mut more) = (None, true);
        loop {
            match self.shared.claim(request, self.shared.time.now()) {
                Ok(Step::Done(response) | Step::Write(response, _)) => return Ok(response),
                Ok(Step::Wait(write_finished)) => {
                    let _ = write_finished.await;
                }
                Err(error) if error.kind() == StoreErrorKind::Full => {
                    let step = batch_sizes.get_or_insert_with(purge_batch_sizes).next().filter(|_| more);
                    let Some(step) = step else { return Err(error) };
                    // Apart, for it is rare, and would make each claim twice as large.
                    more = Box::pin(self.purge(step)).await?.more;
                    self.shared.disk_usage.measure(&*self.shared.disk()?, self.shared.counts.keys());
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// `attached` has one for each request, or none.
    pub(super) async fn settle_many(
        &self,
        requests: Vec<SettleRequest>,
        attached: Vec<Attached>,
    ) -> Vec<Result<SettleAnswer, StoreError>> {
        let mut groups = Groups::default();
        let mut responses = Vec::with_capacity(requests.len());
        let (mut unsent, mut sent, mut attached) = (None, Vec::new(), attached.into_iter());
        for (item, request) in requests.iter().enumerate() {
            let attached = attached.next().filter(|attached| !attached.is_empty());
            let response = if groups.is_behind(request.group) {
                Ok(SettleAnswer::Refused(Refusal::Behind))
            } else {
                let position = (item, requests.len() - item);
                self.settle(position, request, attached, &mut unsent, &mut sent).await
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

    /// Decides one item of a batch, after which so many are `remaining` with it; what it writes goes with its neighbours'
    /// writes.
    async fn settle<'a>(
        &'a self,
        (item, remaining): (usize, usize),
        request: &SettleRequest,
        attached: Option<Attached>,
        unsent: &mut Option<UnsentWrites<'a>>,
        sent: &mut Vec<SentWrites>,
    ) -> Result<SettleAnswer, StoreError> {
        // These two are of the memory, and must not wait behind the disk: a lease depends on them.
        let writes = !matches!(request.verb, Verb::Started | Verb::Renew);
        loop {
            sent.extend(unsent.take_if(|unsent| unsent.is_full()).map(UnsentWrites::send));
            if writes && unsent.is_none() {
                let (permit, capacity) = (self.permit().await?, remaining.min(MAX_WRITES));
                let (writes, items) = (Vec::with_capacity(capacity), Vec::with_capacity(capacity));
                *unsent = Some(UnsentWrites { permit, writes, items, bytes: 0 });
            }
            match self.shared.settle(&request.claim, &request.verb, self.shared.time.now())? {
                Step::Done(response) => return Ok(response),
                Step::Wait(write_finished) => {
                    // It may be one of ours that is waited for.
                    sent.extend(unsent.take().map(UnsentWrites::send));
                    let _ = write_finished.await;
                }
                Step::Write(response, mut write) => {
                    if let Some(unsent) = unsent {
                        unsent.bytes += attached.as_ref().map_or(0, Attached::bytes);
                        write.queue_change = attached.map(QueueChange::from_attached);
                        unsent.writes.push(write);
                        unsent.items.push(item);
                    }
                    return Ok(response);
                }
            }
        }
    }

    pub(super) async fn purge(&self, limit: usize) -> Result<Purged, StoreError> {
        let _guard = self.purging.lock().await;
        let permit = self.permit().await?;
        self.shared.check()?;
        // Here, because a worker purges every second.
        if self.shared.journal.is_deleted() || self.shared.disk()?.is_deleted() {
            let deleted = io::Error::new(io::ErrorKind::NotFound, "its files were deleted while it was open");
            let cause =
                StoreError::new(StoreErrorKind::Unavailable, deleted.to_string()).with_source(deleted);
            return Err(self.shared.poison(cause));
        }
        let mut plan = PurgePlan::make(&self.shared, limit.min(MAX_PURGE), self.shared.time.now());
        let purged = Purged { removed: plan.writes.len() as u64, more: plan.more };
        let failed = plan.failed.take();
        if !plan.is_empty() {
            let (done, write_status) = oneshot::channel();
            permit.send(WriterJob::Purge { plan, done });
            self.write_status(write_status).await?;
        }
        failed.map_or(Ok(purged), Err)
    }
}
