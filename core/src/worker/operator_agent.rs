//! The worker's side of the [operator](crate::operator) tools.
//!
//! The agent acts on the process's [poll](crate::process_state::poll) of the store. It applies an operator's pause,
//! reports the worker's status while an operator watches, records the history, executes redrives, and feeds stored and
//! redriven messages to the worker. While the worker is idle and nobody watches, it writes nothing.

mod release;
mod retry_report;
mod shared_scope;
mod status;
mod stored_gauges;
mod unattended;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{BoxFuture, join};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::{Mutex, mpsc, watch};

use self::status::Status;
use crate::clock::timeout;
use crate::error::StoreError;
use crate::flow::SHORT_TIMEOUT;
use crate::flow::disposition::Unsettled;
use crate::health::IssueKind;
use crate::operator::index::Upkeep;
use crate::operator::originals::OriginalSweep;
use crate::operator::{Operator, RetryCounts, pause};
use crate::outbox::FillLevel;
use crate::process_state::poll::{Poller, Snapshot};
use crate::store::lease_holder::LeaseHolder;
use crate::store::queue::Counts;
use crate::store::system_tables::{find, redrive_queue};
use crate::worker::Shared;
use crate::worker::source::erased::ErasedIncoming;
use crate::worker::stored::queue_source::QueueSource;
use crate::worker::stored::{probe, waker};
use crate::worker_duties::redrive;
use crate::worker_duties::reports::{remove_reports, report_if_watched};

const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a starting worker waits to learn whether its scope is paused, and how often it asks.
const INITIAL_READ_TIMEOUT: Duration = Duration::from_secs(5);
const INITIAL_READ_ATTEMPTS: usize = 3;

/// The work that the last poll found in the store.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct PendingWork {
    /// A redrive is waiting or running.
    has_redrive: bool,
    /// The worker's queue has waiting entries.
    has_entries: bool,
}

impl PendingWork {
    const fn is_any(&self) -> bool {
        self.has_redrive || self.has_entries
    }
}

pub(in crate::worker) struct OperatorAgent<'a> {
    shared: &'a Shared,
    operator: Operator,
    poller: Poller,
    /// Holds the lease on the redrives of the worker's queue.
    holder: LeaseHolder,
    pending: watch::Sender<PendingWork>,
    /// The statistics of all queues at the last poll.
    counts: watch::Sender<Arc<[Counts]>>,
    /// The messages that wait in the store, while they are a health issue.
    retries: watch::Sender<Option<RetryCounts>>,
    /// The hashes of the sources in its queue that the worker does not consume.
    unread_sources: watch::Sender<Vec<u64>>,
    status: Mutex<Status>,
    source: QueueSource<'a>,
    /// Whether it reads the worker's queue, and so must release it.
    is_feeding: AtomicBool,
    /// The channel for stored and redriven messages. `None` for a job worker, which reads its queue anyway.
    redriven: Option<mpsc::Sender<ErasedIncoming>>,
}

impl<'a> OperatorAgent<'a> {
    pub(in crate::worker) fn new(
        shared: &'a Shared,
        fill_level: &'a FillLevel,
        redriven: Option<mpsc::Sender<ErasedIncoming>>,
    ) -> Self {
        let operator = Operator::from_parts(shared.flow.client.store.inner(), Arc::clone(&shared.flow.clock));
        crate::operator::steps::assist_sweep(&*operator.store);
        let pending = watch::Sender::default();
        let source = QueueSource::for_consumer(shared, fill_level);
        let counts = watch::Sender::default();
        let status = Mutex::new(Status::new(shared));
        let local = shared.flow.client.store.local().clone();
        Self {
            shared,
            poller: Poller::new(operator.store.clone(), local, shared.flow.mode.clone()),
            holder: LeaseHolder::new(operator.store.clone()),
            operator,
            is_feeding: AtomicBool::new(false),
            retries: watch::Sender::default(),
            unread_sources: watch::Sender::default(),
            pending,
            counts,
            status,
            source,
            redriven,
        }
    }

    /// Polls the store, applies pauses and reports the worker's status, until it is dropped.
    pub(in crate::worker) fn watch_store(&self) -> BoxFuture<'_, ()> {
        self.run_forever(async move {
            tokio::join!(
                self.report(),
                self.maintain_index(),
                self.sweep_originals(),
                self.report_retries(),
                self.report_shared_scope(),
                self.poll()
            );
        })
    }

    /// Executes the redrives that [`watch_store`](Self::watch_store) finds, and runs stored messages, until it is dropped.
    pub(in crate::worker) fn serve_redrives(&self) -> BoxFuture<'_, ()> {
        self.run_forever(async move {
            tokio::join!(
                self.execute_redrives(),
                self.execute_releases(),
                self.feed_entries(),
                self.wake_retries()
            );
        })
    }

    fn run_forever<'b>(&'b self, work: impl Future<Output = ()> + Send + 'b) -> BoxFuture<'b, ()> {
        let run = async move {
            if self.operator.has_queue() {
                work.await;
            }
            std::future::pending().await
        };
        // The agent shares a task with the intake. `FuturesUnordered` polls it only when it is woken itself.
        Box::pin(FuturesUnordered::from_iter([run]).collect())
    }

    /// Finds out whether the scope is paused, before the first delivery. If the store does not say, the worker starts
    /// anyway, so that its claims report the store's error. The first successful poll then applies the pause.
    pub(in crate::worker) async fn read_initial_pause(&self) {
        let flow = &self.shared.flow;
        let read = async {
            for _ in 0..INITIAL_READ_ATTEMPTS {
                if !self.read_pause().await.is_err_and(|error| error.is_retryable()) {
                    break;
                }
            }
        };
        let limit = if flow.mode.get().is_enforced() { INITIAL_READ_TIMEOUT } else { SHORT_TIMEOUT };
        timeout(&*flow.clock, limit, read).await;
    }

    /// Stores the activity that is not in the history yet, and removes the live reports that contain it.
    pub(in crate::worker) async fn save_history(&self) {
        let flow = &self.shared.flow;
        let mut status = self.status.lock().await;
        if flow.mode.get().uses_store() && !flow.client.store.is_unavailable() {
            status.update(self.shared, &self.operator);
            let counts = Arc::clone(&self.counts.borrow());
            let save = async {
                status.recorder.save_at_shutdown(&self.operator).await?;
                remove_reports(&self.operator.store, &counts, status.recorder.report.worker).await
            };
            timeout(&*flow.clock, RELEASE_TIMEOUT, save).await;
        }
    }

    /// Releases the agent's leases, so that the next worker need not wait for them to expire.
    pub(in crate::worker) async fn release_leases(&self) {
        let pending = *self.pending.borrow();
        let release_redrives = async {
            if pending.has_redrive {
                let _ =
                    redrive::release_redrives(&self.operator, &self.shared.flow.queue, &self.holder).await;
            }
        };
        let release_entries = async {
            if self.is_feeding.load(Ordering::Relaxed) {
                self.source.release().await;
            }
        };
        timeout(&*self.shared.flow.clock, RELEASE_TIMEOUT, join(release_redrives, release_entries)).await;
    }

    async fn read_pause(&self) -> Result<(), StoreError> {
        if self.shared.flow.mode.get().uses_store() {
            let counts = self.operator.store.all_counts().await?;
            self.poller.skip_started_reads();
            self.apply(&counts);
        }
        Ok(())
    }

    /// Pauses or resumes the worker, and updates the size of its queue.
    fn apply(&self, all_counts: &[Counts]) {
        let Shared { flow, handover, .. } = self.shared;
        handover.iter().for_each(|handover| handover.capacity.observe(find(all_counts, &flow.queue)));
        flow.pause.set_by_operator(pause::is_paused(all_counts, &flow.identifier.scope));
    }

    /// Follows the polls of the store. It only reads, so that no slow write delays a pause.
    async fn poll(&self) {
        loop {
            let snapshot = self.poller.next().await;
            self.apply(&snapshot.counts);
            self.publish(&snapshot);
        }
    }

    /// Exports the queue's gauges, and passes the result of a poll to the agent's other loops and the queue source.
    fn publish(&self, snapshot: &Snapshot) {
        let flow = &self.shared.flow;
        let all_counts = &snapshot.counts;
        let redrives = redrive_queue(&flow.queue);
        let has_waiting = |queue| {
            flow.mode.get().is_enforced() && find(all_counts, queue).is_some_and(|counts| counts.waiting > 0)
        };
        let has_redrive = has_waiting(&redrives);
        let has_entries = has_waiting(&flow.queue);
        // A job worker always polls for itself, and so does a consumer for which another process may be redriving.
        if self.redriven.is_some() && flow.mode.get().is_enforced() {
            flow.schedule.record_poll(if has_redrive {
                Duration::ZERO
            } else {
                snapshot.next_due(&flow.queue)
            });
        }
        self.pending.send_replace(PendingWork { has_redrive, has_entries });
        let had_counts = find(&self.counts.borrow(), &flow.queue).is_some();
        match find(all_counts, &flow.queue) {
            Some(counts) => counts.export_gauges(),
            None if had_counts => Counts::empty(flow.queue.clone()).export_gauges(),
            None => {}
        }
        self.counts.send_replace(Arc::clone(all_counts));
    }

    async fn report(&self) {
        let flow = &self.shared.flow;
        let mut polls = self.counts.subscribe();
        let mut status = self.status.lock().await;
        while polls.changed().await.is_ok() {
            let counts = Arc::clone(&polls.borrow_and_update());
            status.update(self.shared, &self.operator);
            status.recorder.report.retries.clone_from(&self.retries.borrow());
            status.recorder.report.unread_sources.clone_from(&self.unread_sources.borrow());
            if !flow.mode.get().uses_store() {
                continue;
            }
            let reported = report_if_watched(&self.operator.store, &counts, &status.recorder.report).await;
            if let Err(error) = reported.and(status.recorder.save_if_due(&self.operator).await) {
                tracing::debug!(%error, "the worker's status can't be stored");
            }
        }
    }

    async fn maintain_index(&self) {
        let flow = &self.shared.flow;
        let mut polls = self.counts.subscribe();
        let mut upkeep = Upkeep::default();
        while polls.changed().await.is_ok() {
            let counts = Arc::clone(&polls.borrow_and_update());
            if flow.mode.get().uses_store()
                && let Err(error) = self.operator.maintain_index(&flow.queue, &counts, &mut upkeep).await
            {
                tracing::debug!(%error, "the dead letters can't be indexed");
            }
        }
    }

    async fn sweep_originals(&self) {
        let mut polls = self.counts.subscribe();
        let mut sweep = OriginalSweep::default();
        while polls.changed().await.is_ok() {
            let counts = Arc::clone(&polls.borrow_and_update());
            if let Err(error) =
                self.operator.sweep_originals(&self.shared.flow.queue, &counts, &mut sweep).await
            {
                tracing::warn!(%error, "the originals of finished events can't be removed now");
            }
        }
    }

    async fn execute_redrives(&self) {
        let mut pending = self.pending.subscribe();
        let flow = &self.shared.flow;
        let health =
            scopeguard::guard(&self.shared.health, |health| health.issue(IssueKind::Redrive).clear());
        // Every poll notifies the receiver, so a failed redrive is retried once a second.
        while pending.changed().await.is_ok() {
            let has_redrive = pending.borrow_and_update().has_redrive;
            let local = flow.client.store.local();
            let execute =
                redrive::execute_redrives(&self.operator, flow, &self.holder, self.shared.has_order);
            let result = match has_redrive {
                // Another server may lack a part of the progress, so the redrive resumes from what that has stored.
                true => local.while_on(local.server(), Box::pin(execute)).await.unwrap_or(Ok(())),
                false => Ok(()),
            };
            let reason = result.err().map(|error| format!("a redrive is waiting for the store: {error}"));
            health.issue(IssueKind::Redrive).set_degraded(reason);
        }
    }

    /// Reads the worker's queue for as long as it has entries, or a redrive is running.
    async fn feed_entries(&self) {
        let Some(worker) = &self.redriven else { return };
        let flow = &self.shared.flow;
        let mut pending = self.pending.subscribe();
        let source = &self.source;
        loop {
            tokio::select! {
                biased;
                () = async { drop(pending.wait_for(PendingWork::is_any).await) } => {}
                () = flow.schedule.next_due() => {}
            }
            if !flow.mode.get().is_enforced() {
                let _ = pending.changed().await;
                continue;
            }
            self.is_feeding.store(true, Ordering::Relaxed);
            let drained = async { while pending.changed().await.is_ok() && pending.borrow().is_any() {} };
            tokio::select! {
                biased;
                ended = source.run(worker) => {
                    // The store has the only copy of a stored message. For a redrive, the next claim reports the error.
                    if let Some(error) = ended.err().filter(|_| flow.retries.relies_on_queue()) {
                        self.shared.fail(Unsettled::Store(error));
                    }
                    return;
                }
                () = drained => source.release().await,
            }
            self.is_feeding.store(false, Ordering::Relaxed);
        }
    }

    async fn wake_retries(&self) {
        let flow = &self.shared.flow;
        if !flow.retries.waits_in_store() || !flow.mode.get().is_enforced() {
            // A consumer can have stored messages from an earlier configuration, or from near a delivery limit.
            let has_stored =
                |work: &PendingWork| self.redriven.is_some() && work.has_entries && !work.has_redrive;
            drop(self.pending.subscribe().wait_for(has_stored).await);
        }
        tokio::join!(waker::run(flow), probe::run(flow));
    }
}
