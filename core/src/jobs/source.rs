//! Takes a queue's entries for a worker.
//!
//! Shards only share out the work: that a job runs once is its claim's doing. So a shard is given up at once, whatever of it
//! still runs here.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::{Notify, mpsc};

use super::job::Stored;
use super::{Jobs, Shared, Ticket};
use crate::claim::Token;
use crate::clock::{jittered, timeout};
use crate::dead_letter::DeadLetterReason;
use crate::error::StoreError;
use crate::flow::disposition::Settled;
use crate::message::delivery::Delivery;
use crate::message::id::{DedupKey, MessageId};
use crate::message::identify::Identity;
use crate::outcome::FailReason;
use crate::policy::Policy;
use crate::store::queue::{History, Place, Shard, Take, Taken, Verdict};
use crate::worker::{Ack, Assignment, HealthCell, Incoming};

/// The most that is taken at once.
pub(crate) const AT_ONCE: usize = 256;
const BYTES_AT_ONCE: usize = 4 << 20;
/// So often leases are kept. That also finds what has become due.
const HOLD_EVERY: Duration = Duration::from_secs(1);
/// What other processes store is looked for so soon after the last entry, and then later each time.
const LOOK_FIRST: Duration = Duration::from_millis(4);
const LOOK_MOST: Duration = Duration::from_millis(250);
const RELEASE_MOST: Duration = Duration::from_secs(2);

/// An entry that could not be removed is taken again only after this time, and is a health issue for five times as long.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// What the feed shares with its deliveries.
#[derive(Default)]
struct InHand {
    /// The numbers of the entries that the worker has.
    numbers: Mutex<BTreeSet<u64>>,
    /// When an entry last could not be removed or deferred, and why.
    finish_error: Mutex<Option<(Duration, StoreError)>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) struct Feed<'a> {
    jobs: &'a Jobs,
    policy: &'a Policy,
    health: &'a HealthCell,
    prepare: fn(Delivery) -> Delivery,
    holder: Token,
    shards: Mutex<Vec<Shard>>,
    in_hand: Arc<InHand>,
    arrivals: Arc<Notify>,
}

impl<'a> Feed<'a> {
    pub(crate) fn new(
        jobs: &'a Jobs,
        policy: &'a Policy,
        health: &'a HealthCell,
        prepare: fn(Delivery) -> Delivery,
        holder: Token,
    ) -> Self {
        let Shared { store, queue, .. } = &*jobs.shared;
        let arrivals = store.local_state().map(|local| local.arrivals(queue)).unwrap_or_default();
        let (shards, in_hand) = (Mutex::default(), Arc::default());
        Self { jobs, policy, health, prepare, holder, shards, in_hand, arrivals }
    }

    /// Ends when the worker has, or with the error of a store that has failed for good.
    pub(crate) async fn run(&self, worker: &mpsc::Sender<Incoming<JobAck>>) -> Result<(), StoreError> {
        let _clear = scopeguard::guard((), |()| {
            ["hold", "take", "finish"].into_iter().for_each(|call| self.health.clear(&self.issue(call)));
        });
        tokio::select! {
            biased;
            ended = self.keep_leases() => ended,
            ended = self.take(worker) => ended,
        }
    }

    async fn keep_leases(&self) -> Result<(), StoreError> {
        let (shared, lease, mut stands_by) = (&*self.jobs.shared, self.policy.rules().lease, false);
        loop {
            let held =
                shared.call(shared.queue()?.hold(self.holder, vec![(shared.queue.clone(), lease)])).await;
            if let Some(holding) = self.saw("hold", held)?.into_iter().flatten().next() {
                if !std::mem::replace(&mut stands_by, holding.leases.is_empty()) && stands_by {
                    tracing::info!(
                        queue = self.jobs.name(),
                        ?lease,
                        "another worker holds the queue; this one joins it, or takes over after its lease"
                    );
                }
                let (surplus, kept): (Vec<_>, Vec<_>) =
                    holding.leases.into_iter().partition(|lease| lease.surplus);
                *lock(&self.shards) = kept.iter().map(|lease| lease.shard).collect();
                holding.counts.show();
                shared.saw((holding.counts.waiting, holding.counts.bytes));
                if holding.due {
                    self.arrivals.notify_one();
                }
                if !surplus.is_empty() {
                    let numbers = surplus.iter().map(|lease| lease.shard.number).collect();
                    self.saw(
                        "hold",
                        shared.call(shared.queue()?.release(self.holder, &shared.queue, Some(numbers))).await,
                    )?;
                }
            }
            self.report_finish_error();
            // With jitter: workers that began together must not ask together.
            shared.clock.sleep(jittered(&*shared.clock, HOLD_EVERY.min(lease / 8), 1.0..1.1)).await;
        }
    }

    fn report_finish_error(&self) {
        let (now, mut last) = (self.jobs.shared.clock.monotonic(), lock(&self.in_hand.finish_error));
        last.take_if(|(at, _)| now >= *at + 5 * RETRY_AFTER);
        let reason = last.as_ref().map(|(_, error)| {
            format!(
                "entries can't be removed from the queue {:?}, and are retried: {error}",
                self.jobs.name()
            )
        });
        self.health.set_degraded(&self.issue("finish"), reason);
    }

    async fn take(&self, worker: &mpsc::Sender<Incoming<JobAck>>) -> Result<(), StoreError> {
        let (shared, mut look_after) = (&*self.jobs.shared, LOOK_FIRST);
        let is_shared = shared.store.capabilities().shared;
        // Until the worker has taken in all of the last call.
        while let Ok(mut places) = worker.reserve_many(AT_ONCE).await {
            let (shards, skip) =
                (lock(&self.shards).clone(), lock(&self.in_hand.numbers).iter().copied().collect());
            let take =
                Take { queue: shared.queue.clone(), shards, skip, limit: AT_ONCE, bytes: BYTES_AT_ONCE };
            let taken = if take.shards.is_empty() {
                Ok(Default::default())
            } else {
                shared.call(shared.queue()?.take(take)).await
            };
            let Some(taken) = self.saw("take", taken)? else {
                // Retried even if nothing new arrives, so that the health issue clears.
                shared.clock.sleep(LOOK_MOST).await;
                continue;
            };
            look_after = if taken.entries.is_empty() { (2 * look_after).min(LOOK_MOST) } else { LOOK_FIRST };
            for (incoming, place) in
                taken.entries.into_iter().filter_map(|taken| self.incoming(taken)).zip(&mut places)
            {
                place.send(incoming);
            }
            if taken.more {
                tokio::task::coop::consume_budget().await;
            } else if is_shared {
                // Each call costs the server the same, so it waits for a batch.
                shared.clock.sleep(LOOK_FIRST).await;
                timeout(&*shared.clock, look_after - LOOK_FIRST, self.arrivals.notified()).await;
            } else {
                self.arrivals.notified().await;
            }
        }
        Ok(())
    }

    fn incoming(&self, Taken { place, id, body, history, .. }: Taken) -> Option<Incoming<JobAck>> {
        let shared = Arc::clone(&self.jobs.shared);
        lock(&self.in_hand.numbers).insert(place.number);
        let ack = JobAck { shared: Arc::clone(&shared), in_hand: Arc::clone(&self.in_hand), place, history };
        let Some(Stored { delivery, keyed, .. }) = Stored::read(&shared.queue, &body) else {
            tracing::error!(queue = self.jobs.name(), %id, "an entry can't be read; it becomes a dead letter");
            ack.bury(DeadLetterReason::Unreadable.code());
            return None;
        };
        let (key, fingerprint) = match keyed {
            Some(keyed) => keyed,
            None => (DedupKey::new(self.jobs.scope.clone(), MessageId::new(id.to_string()).ok()?), None),
        };
        let (identity, retention) =
            (Identity { key, fingerprint, content: None }, self.policy.rules().retention);
        let ticket = Arc::new(Ticket { shared, identity, id, place, retention });
        Some(Incoming {
            delivery: (self.prepare)(delivery).with_ticket(ticket),
            assignment: Assignment::default(),
            ack,
        })
    }

    /// Notes how a call went. Only a fatal error is passed on.
    fn saw<T>(&self, call: &str, answer: Result<T, StoreError>) -> Result<Option<T>, StoreError> {
        self.health.saw_store(&self.issue(call), answer)
    }

    fn issue(&self, call: &str) -> String {
        format!("{call} {}", self.jobs.name())
    }
}

impl Jobs {
    /// Leaves the queue to the next worker.
    pub(crate) async fn release(&self, holder: Token) {
        let shared = &*self.shared;
        let release = async { shared.queue()?.release(holder, &shared.queue, None).await };
        if !matches!(timeout(&*shared.clock, RELEASE_MOST, release).await, Some(Ok(()))) {
            tracing::warn!(
                queue = self.name(),
                "the queue could not be released; the next worker waits for its lease to end"
            );
        }
    }
}

/// Dropped, its entry is taken again if it is still there.
pub(crate) struct JobAck {
    shared: Arc<Shared>,
    in_hand: Arc<InHand>,
    place: Place,
    history: History,
}

impl JobAck {
    /// Whether the store has answered. If the shard is another's by now, so is the entry.
    async fn finish(&self, verdict: Verdict) -> bool {
        let shared = &*self.shared;
        let finish = async { shared.queue()?.finish(&shared.queue, vec![(self.place, verdict)]).await };
        let Err(error) = shared.call(finish).await else { return true };
        *lock(&self.in_hand.finish_error) = Some((shared.clock.monotonic(), error));
        false
    }

    fn end(self, verdict: Verdict) {
        tokio::spawn(async move {
            if !self.finish(verdict).await {
                // The entry is taken again when this is dropped.
                self.shared.clock.sleep(RETRY_AFTER).await;
            }
        });
    }

    fn bury(self, reason: &str) {
        let history = self.history.clone();
        self.end(Verdict::Bury { reason: reason.to_owned(), history });
    }
}

#[async_trait]
impl Ack for JobAck {
    fn settle(self) {
        self.end(Verdict::Done);
    }

    fn settle_as(self, settled: &Settled) {
        match settled {
            // It has left with its outcome.
            Settled::Ran { .. }
            | Settled::Ignored
            | Settled::DeadLettered { reason: DeadLetterReason::Failed(_), .. } => {}
            // It may be the dead letter itself, which somebody has resent.
            Settled::FailedBefore(failed) if failed.reason != FailReason::cancelled() => {
                self.bury(failed.reason.code())
            }
            _ => self.settle(),
        }
    }

    async fn return_later(&mut self, delay: Duration) -> bool {
        self.finish(Verdict::Wait { delay, history: self.history.clone() }).await
    }
}

impl Drop for JobAck {
    fn drop(&mut self) {
        lock(&self.in_hand.numbers).remove(&self.place.number);
    }
}
