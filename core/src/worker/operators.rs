//! What a worker does for [operators](crate::operator). Once a second it looks into the store, and writes nothing unless it
//! is asked to: it reports while somebody watches, carries out redrives, and takes what these give back.

use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::{mpsc, watch};

use super::{Incoming, Shared};
use crate::claim::Token;
use crate::clock::timeout;
use crate::error::StoreError;
use crate::jobs::{Feed, JobAck, Jobs};
use crate::mode::Mode;
use crate::operator::tables::{find, redrives_of};
use crate::operator::workers::LOOK_EVERY;
use crate::operator::{Operator, Report};

/// After a look that failed. It may be a store whose queue its user has no right to.
const LOOK_AGAIN: Duration = Duration::from_secs(10);
const LEAVE_MOST: Duration = Duration::from_secs(1);
const REDRIVE: &str = "redrive";

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Asked {
    has_redrive: bool,
    has_entries: bool,
}

pub(super) struct Operators<'a> {
    shared: &'a Shared,
    operator: Operator,
    holder: Token,
    asked: watch::Sender<Asked>,
    /// Made when it is first needed.
    jobs: std::sync::OnceLock<Option<Jobs>>,
}

impl<'a> Operators<'a> {
    pub(super) fn new(shared: &'a Shared) -> Self {
        let operator = Operator::of(shared.flow.client.store.inner(), shared.flow.clock.clone());
        Self {
            shared,
            operator,
            holder: Token::random(),
            asked: watch::Sender::default(),
            jobs: Default::default(),
        }
    }

    /// Goes on until it is dropped. What goes wrong here is no reason to stop a worker.
    pub(super) fn serve(&self, worker: mpsc::Sender<Incoming<JobAck>>) -> BoxFuture<'_, ()> {
        let serve = async move {
            if self.operator.has_queue() {
                tokio::join!(self.look(), self.redrive(), self.feed(&worker));
            }
            std::future::pending().await
        };
        // It shares the intake's task, and is polled only when it is woken itself.
        Box::pin(FuturesUnordered::from_iter([serve]).collect())
    }

    /// So that the next worker need not wait for leases to end.
    pub(super) async fn leave(&self) {
        let (asked, queue) = (*self.asked.borrow(), &self.shared.flow.identifier.queue);
        let leave = async {
            if asked.has_redrive {
                let _ = self.operator.leave(queue, self.holder).await;
            }
            if let Some(Some(jobs)) = self.jobs.get().filter(|_| asked != Asked::default()) {
                jobs.release(self.holder).await;
            }
        };
        timeout(&*self.shared.flow.clock, LEAVE_MOST, leave).await;
    }

    async fn look(&self) {
        let flow = &self.shared.flow;
        let mut report = Report::new(flow.identifier.scope.clone());
        let (mut last, mut pause, mut had_counts) = ((flow.clock.monotonic(), 0), LOOK_EVERY, false);
        loop {
            flow.clock.sleep(pause).await;
            self.update(&mut report, &mut last);
            let looked = async {
                let mode = flow.mode.get();
                let counts = if mode == Mode::Off { Vec::new() } else { self.operator.look().await? };
                let waits =
                    |queue| mode == Mode::Enforce && find(&counts, queue).is_some_and(|of| of.waiting > 0);
                let (has_redrive, has_entries) =
                    (waits(&redrives_of(&flow.identifier.queue)), waits(&flow.identifier.queue));
                self.asked.send_replace(Asked { has_redrive, has_entries });
                match find(&counts, &flow.identifier.queue) {
                    Some(counts) => counts.show(),
                    None if had_counts => {
                        crate::store::queue::Counts::empty(flow.identifier.queue.clone()).show()
                    }
                    None => {}
                }
                had_counts = find(&counts, &flow.identifier.queue).is_some();
                self.operator.answer_watchers(&counts, &report).await
            };
            let looked: Result<(), StoreError> = looked.await;
            pause = match looked {
                Err(error) if !error.is_retryable() => {
                    tracing::debug!(%error, "what operators ask for can't be read");
                    LOOK_AGAIN
                }
                _ => LOOK_EVERY,
            };
        }
    }

    /// `last` is when that was done before, and how many were answered by then.
    #[allow(clippy::cast_precision_loss, reason = "it is a rate")]
    fn update(&self, report: &mut Report, last: &mut (Duration, u64)) {
        let Shared { flow, counters, budget, health, .. } = self.shared;
        let (now, summary) = (flow.clock.monotonic(), counters.summary(Default::default()));
        let answered = summary.received - summary.in_flight;
        let (then, before) = std::mem::replace(last, (now, answered));
        report.per_second =
            answered.saturating_sub(before) as f64 / now.saturating_sub(then).max(LOOK_EVERY).as_secs_f64();
        let health = health.read();
        (report.mode, report.degraded, report.troubles) =
            (flow.mode.get().to_string(), health.is_degraded(), health.reasons);
        (report.in_flight, report.waiting) = (summary.in_flight, budget.gauges().2 as u64);
        report.oldest_seconds = budget.oldest().map(|(since, _)| now.saturating_sub(since).as_secs_f64());
        (report.done, report.duplicates) = (summary.ran_ok, summary.duplicate);
        report.dead_lettered = summary.ran_failed
            + summary.parked
            + summary.conflict
            + summary.dead_lettered_without_run
            + summary.rejected_before_claim;
    }

    async fn redrive(&self) {
        let (mut asked, identifier) = (self.asked.subscribe(), &self.shared.flow.identifier);
        let health = scopeguard::guard(&self.shared.health, |health| health.clear(REDRIVE));
        // Each look sends, so this tries once a second.
        while asked.changed().await.is_ok() {
            let has_redrive = asked.borrow_and_update().has_redrive;
            let result =
                if has_redrive { self.operator.carry_out(identifier, self.holder).await } else { Ok(()) };
            health.set_degraded(
                REDRIVE,
                result.err().map(|error| format!("a redrive is waiting for the store: {error}")),
            );
        }
    }

    /// The worker of a queue of jobs takes from it anyway.
    async fn feed(&self, worker: &mpsc::Sender<Incoming<JobAck>>) {
        let (mut asked, flow) = (self.asked.subscribe(), &self.shared.flow);
        let is_needed = |asked: &Asked| *asked != Asked::default();
        while !flow.of_jobs && asked.wait_for(is_needed).await.is_ok() {
            let Some(jobs) = self.jobs.get_or_init(|| Jobs::of_worker(flow)) else { return };
            let health = &self.shared.health;
            let feed =
                Feed::new(jobs, &flow.policy, health, flow.dead_letters.originals.restore, self.holder);
            tokio::select! {
                // The next claim meets a store that has failed for good.
                _ = feed.run(worker) => return,
                () = async { drop(asked.wait_for(|asked| !is_needed(asked)).await) } => jobs.release(self.holder).await,
            }
        }
    }
}
