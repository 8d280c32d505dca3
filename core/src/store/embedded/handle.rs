//! What a store's callers do: decide under a key's lock, hand the write to the writer, wait for its end.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use tokio::sync::{Mutex, mpsc, oneshot};

use super::purge::Plan;
use super::queue::Beside;
use super::shared::{Shared, Step, Write, closed};
use super::writer::{Job, MAX_BYTES, MAX_WRITES, Verdict};
use crate::claim::{ClaimAnswer, ClaimRequest, Refusal, SettleAnswer, SettleRequest, Verb};
use crate::error::{StoreError, StoreErrorKind};
use crate::store::counts::make_room;
use crate::store::queue::Attached;
use crate::store::{Groups, LocalState, Purged};

/// The most records that one purge takes away, whatever it was asked: they are one batch.
const MAX_PURGE: usize = 4096;

pub(super) struct Handle {
    /// Dropped first, while the database is still locked.
    #[cfg(unix)]
    pub(super) socket: std::sync::OnceLock<super::socket::Listening>,
    // Dropped in this order: the writer's share is then the last, and the database is closed on its thread.
    pub(super) shared: Arc<Shared>,
    pub(super) jobs: mpsc::Sender<Job>,
    pub(super) thread: Mutex<Option<JoinHandle<()>>>,
    /// Held by the one purge that runs.
    pub(super) purging: Mutex<()>,
    pub(super) local: LocalState,
}

/// Writes that were decided together and wait together.
struct Sent {
    items: Vec<usize>,
    verdict: oneshot::Receiver<Result<Verdict, StoreError>>,
}

/// A place in the writer's queue, and what will go there. No future is waited for while it holds writes:
/// their keys would be kept from everybody if the caller were dropped there.
struct Drafted<'a> {
    permit: mpsc::Permit<'a, Job>,
    writes: Vec<Write>,
    items: Vec<usize>,
    /// Of entries.
    bytes: usize,
}

impl Drafted<'_> {
    fn is_full(&self) -> bool {
        self.writes.len() >= MAX_WRITES || self.bytes >= MAX_BYTES
    }

    fn send(self) -> Sent {
        let (done, verdict) = oneshot::channel();
        self.permit.send(Job::Write { writes: self.writes, done });
        Sent { items: self.items, verdict }
    }
}

impl Handle {
    pub(super) async fn permit(&self) -> Result<mpsc::Permit<'_, Job>, StoreError> {
        match self.jobs.reserve().await {
            Ok(permit) => Ok(permit),
            Err(_) => Err(self.shared.check().err().unwrap_or_else(closed)),
        }
    }

    pub(super) async fn verdict(
        &self,
        verdict: oneshot::Receiver<Result<Verdict, StoreError>>,
    ) -> Result<Verdict, StoreError> {
        verdict.await.unwrap_or_else(|_| {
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
                Step::Done(answer) => return Ok(answer),
                Step::Wait(ended) => {
                    drop(permit);
                    let _ = ended.await;
                }
                Step::Write(answer, write) => {
                    let sent = Drafted { permit, writes: vec![write], items: Vec::new(), bytes: 0 }.send();
                    self.verdict(sent.verdict).await?;
                    return Ok(answer);
                }
            }
        }
    }

    pub(super) async fn claim(&self, request: &ClaimRequest) -> Result<ClaimAnswer, StoreError> {
        let (mut steps, mut more) = (None, true);
        loop {
            match self.shared.claim(request, self.shared.time.now()) {
                Ok(Step::Done(answer) | Step::Write(answer, _)) => return Ok(answer),
                Ok(Step::Wait(ended)) => {
                    let _ = ended.await;
                }
                Err(error) if error.kind() == StoreErrorKind::Full => {
                    let step = steps.get_or_insert_with(make_room).next().filter(|_| more);
                    let Some(step) = step else { return Err(error) };
                    // Apart, for it is rare, and would make each claim twice as large.
                    more = Box::pin(self.purge(step)).await?.more;
                    self.shared.space.look(&*self.shared.disk()?, self.shared.counts.keys());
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
        let mut answers = Vec::with_capacity(requests.len());
        let (mut drafted, mut sent, mut attached) = (None, Vec::new(), attached.into_iter());
        for (item, request) in requests.iter().enumerate() {
            let attached = attached.next().filter(|attached| !attached.is_empty());
            let answer = if groups.is_behind(request.group) {
                Ok(SettleAnswer::Refused(Refusal::Behind))
            } else {
                let at = (item, requests.len() - item);
                self.settle(at, request, attached, &mut drafted, &mut sent).await
            };
            groups.saw_settle(request.group, &answer);
            answers.push(answer);
        }
        sent.extend(drafted.map(Drafted::send));
        for Sent { items, verdict } in sent {
            if let Err(error) = self.verdict(verdict).await {
                for item in items {
                    if let Some(answer) = answers.get_mut(item) {
                        *answer = Err(error.clone());
                    }
                }
            }
        }
        answers
    }

    /// Decides one item of a batch, after which so many are `left` with it; what it writes goes with its neighbours'
    /// writes.
    async fn settle<'a>(
        &'a self,
        (item, left): (usize, usize),
        request: &SettleRequest,
        attached: Option<Attached>,
        drafted: &mut Option<Drafted<'a>>,
        sent: &mut Vec<Sent>,
    ) -> Result<SettleAnswer, StoreError> {
        // These two are of the memory, and must not wait behind the disk: a lease depends on them.
        let writes = !matches!(request.verb, Verb::Started | Verb::Renew);
        loop {
            sent.extend(drafted.take_if(|drafted| drafted.is_full()).map(Drafted::send));
            if writes && drafted.is_none() {
                let (permit, most) = (self.permit().await?, left.min(MAX_WRITES));
                let (writes, items) = (Vec::with_capacity(most), Vec::with_capacity(most));
                *drafted = Some(Drafted { permit, writes, items, bytes: 0 });
            }
            match self.shared.settle(&request.claim, &request.verb, self.shared.time.now())? {
                Step::Done(answer) => return Ok(answer),
                Step::Wait(ended) => {
                    // It may be one of ours that is waited for.
                    sent.extend(drafted.take().map(Drafted::send));
                    let _ = ended.await;
                }
                Step::Write(answer, mut write) => {
                    if let Some(drafted) = drafted {
                        drafted.bytes += attached.as_ref().map_or(0, Attached::bytes);
                        write.beside = attached.map(Beside::of);
                        drafted.writes.push(write);
                        drafted.items.push(item);
                    }
                    return Ok(answer);
                }
            }
        }
    }

    pub(super) async fn purge(&self, limit: usize) -> Result<Purged, StoreError> {
        let _only = self.purging.lock().await;
        let permit = self.permit().await?;
        self.shared.check()?;
        // Here, because a worker purges every second.
        if self.shared.journal.is_deleted() || self.shared.disk()?.is_deleted() {
            let deleted = io::Error::new(io::ErrorKind::NotFound, "its files were deleted while it was open");
            let cause =
                StoreError::new(StoreErrorKind::Unavailable, deleted.to_string()).with_source(deleted);
            return Err(self.shared.poison(cause));
        }
        let mut plan = Plan::make(&self.shared, limit.min(MAX_PURGE), self.shared.time.now());
        let purged = Purged { removed: plan.writes.len() as u64, more: plan.more };
        let failed = plan.failed.take();
        if !plan.is_empty() {
            let (done, verdict) = oneshot::channel();
            permit.send(Job::Purge { plan, done });
            self.verdict(verdict).await?;
        }
        failed.map_or(Ok(purged), Err)
    }
}
