//! The worker's side of the [operator](crate::operator) tools.
//!
//! The agent polls the store once a second and writes nothing unless it is asked to. It reports the worker's status while an
//! operator watches, executes redrives, and feeds the redriven messages to the worker.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::{mpsc, watch};

use super::Shared;
use super::erased::ErasedIncoming;
use super::queue_source::QueueSource;
use crate::claim::Token;
use crate::clock::timeout;
use crate::error::StoreError;
use crate::operator::workers::POLL_INTERVAL;
use crate::operator::{Operator, Report};
use crate::outbox::{Bound, FillLevel};
use crate::store::queue::Counts;
use crate::store::system_tables::{find, redrive_queue};

/// The pause after a poll that failed permanently, for example because the database role has no privileges on the queue.
const POLL_INTERVAL_AFTER_ERROR: Duration = Duration::from_secs(10);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
const REDRIVE_ISSUE: &str = "redrive";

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

pub(super) struct OperatorAgent<'a> {
    shared: &'a Shared,
    operator: Operator,
    /// Identifies this worker as the holder of shard leases.
    holder: Token,
    pending: watch::Sender<PendingWork>,
    fill_level: FillLevel,
    /// The channel for redriven messages. `None` for a job worker, which reads its queue anyway.
    redriven: Option<mpsc::Sender<ErasedIncoming>>,
}

impl<'a> OperatorAgent<'a> {
    pub(super) fn new(shared: &'a Shared, redriven: Option<mpsc::Sender<ErasedIncoming>>) -> Self {
        let operator = Operator::from_parts(shared.flow.client.store.inner(), Arc::clone(&shared.flow.clock));
        let (pending, fill_level) = (watch::Sender::default(), FillLevel::new(Bound::default()));
        Self { shared, operator, holder: Token::random(), pending, fill_level, redriven }
    }

    /// Runs until it is dropped. No error here stops the worker.
    pub(super) fn serve(&self) -> BoxFuture<'_, ()> {
        let serve = async move {
            if self.operator.has_queue() {
                tokio::join!(self.poll(), self.execute_redrives(), self.feed_redriven());
            }
            std::future::pending().await
        };
        // The agent shares a task with the intake. `FuturesUnordered` polls it only when it is woken itself.
        Box::pin(FuturesUnordered::from_iter([serve]).collect())
    }

    /// Releases the agent's leases, so that the next worker need not wait for them to expire.
    pub(super) async fn release_leases(&self) {
        let pending = *self.pending.borrow();
        let release_leases = async {
            if pending.has_redrive {
                let _ = self.operator.release_redrives(&self.shared.flow.queue, self.holder).await;
            }
            if pending.is_any() && self.redriven.is_some() {
                self.source().release().await;
            }
        };
        timeout(&*self.shared.flow.clock, RELEASE_TIMEOUT, release_leases).await;
    }

    /// Polls the store in a loop: updates `pending`, exports the queue's gauges, and reports the worker's status.
    async fn poll(&self) {
        let flow = &self.shared.flow;
        let mut report = Report::new(flow.identifier.scope.clone());
        let (mut previous, mut pause, mut had_counts) = ((flow.clock.monotonic(), 0), POLL_INTERVAL, false);
        loop {
            flow.clock.sleep(pause).await;
            self.update_report(&mut report, &mut previous);
            let poll = async {
                let mode = flow.mode.get();
                let all_counts =
                    if mode.uses_store() { self.operator.store.all_counts().await? } else { Vec::new() };
                let has_waiting = |queue| {
                    mode.is_enforced() && find(&all_counts, queue).is_some_and(|counts| counts.waiting > 0)
                };
                let (has_redrive, has_entries) =
                    (has_waiting(&redrive_queue(&flow.queue)), has_waiting(&flow.queue));
                self.pending.send_replace(PendingWork { has_redrive, has_entries });
                match find(&all_counts, &flow.queue) {
                    Some(counts) => counts.export_gauges(),
                    None if had_counts => Counts::empty(flow.queue.clone()).export_gauges(),
                    None => {}
                }
                had_counts = find(&all_counts, &flow.queue).is_some();
                self.operator.report_if_watched(&all_counts, &report).await
            };
            let result: Result<(), StoreError> = poll.await;
            pause = match result {
                Err(error) if !error.is_retryable() => {
                    tracing::debug!(%error, "operator requests can't be read from the store");
                    POLL_INTERVAL_AFTER_ERROR
                }
                _ => POLL_INTERVAL,
            };
        }
    }

    /// Refreshes `report`. `previous` holds the time of the previous update, and the number of deliveries finished by then.
    #[allow(clippy::cast_precision_loss, reason = "it is a rate")]
    fn update_report(&self, report: &mut Report, previous: &mut (Duration, u64)) {
        let Shared { flow, counters, budget, health, .. } = self.shared;
        let (now, summary) = (flow.clock.monotonic(), counters.summary(Default::default()));
        let finished = summary.received - summary.in_flight;
        let (previous_at, previously_finished) = std::mem::replace(previous, (now, finished));
        report.per_second = finished.saturating_sub(previously_finished) as f64
            / now.saturating_sub(previous_at).max(POLL_INTERVAL).as_secs_f64();
        let health = health.read();
        (report.mode, report.degraded, report.troubles) =
            (flow.mode.get().to_string(), health.is_degraded(), health.reasons);
        (report.in_flight, report.waiting) = (summary.in_flight, budget.usage().2 as u64);
        report.oldest_seconds = budget.oldest().map(|(since, _)| now.saturating_sub(since).as_secs_f64());
        (report.done, report.duplicates) = (summary.ran_ok, summary.duplicate);
        report.dead_lettered = summary.ran_failed
            + summary.parked
            + summary.conflict
            + summary.dead_lettered_without_run
            + summary.rejected_before_claim;
    }

    async fn execute_redrives(&self) {
        let (mut pending, flow) = (self.pending.subscribe(), &self.shared.flow);
        let health = scopeguard::guard(&self.shared.health, |health| health.clear(REDRIVE_ISSUE));
        // Every poll notifies the receiver, so a failed redrive is retried once a second.
        while pending.changed().await.is_ok() {
            let has_redrive = pending.borrow_and_update().has_redrive;
            let result = match has_redrive {
                true => self.operator.execute_redrives(&flow.queue, &flow.identifier, self.holder).await,
                false => Ok(()),
            };
            let reason = result.err().map(|error| format!("a redrive is waiting for the store: {error}"));
            health.set_degraded(REDRIVE_ISSUE, reason);
        }
    }

    /// Reads the worker's queue for as long as a redrive is running or has left entries there.
    async fn feed_redriven(&self) {
        let Some(worker) = &self.redriven else { return };
        let mut pending = self.pending.subscribe();
        while pending.wait_for(PendingWork::is_any).await.is_ok() {
            let source = self.source();
            tokio::select! {
                // If the store has failed permanently, the next claim reports that.
                _ = source.run(worker) => return,
                () = async { drop(pending.wait_for(|pending| !pending.is_any()).await) } => source.release().await,
            }
        }
    }

    fn source(&self) -> QueueSource<'_> {
        QueueSource::for_redrives(&self.shared.flow, &self.shared.health, &self.fill_level, self.holder)
    }
}
