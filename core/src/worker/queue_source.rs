//! The store's queue as a source of deliveries. It feeds job workers, and brings redriven dead letters back to any other worker.
//!
//! Job workers form a pool, in which each takes the next due entries as its `demand` allows. Redrives, stores without
//! pools, and queues that a worker of an earlier version holds use shards instead, of which each worker leases some.
//!
//! Both only distribute the work; it is the claim that makes an entry run once. So a worker can leave the pool or
//! release a shard immediately, even while some of its entries are still running here.

mod demand;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::{Notify, mpsc};

use self::demand::{Demand, Need, SWEEP_INTERVAL};
use super::erased::ErasedIncoming;
use super::{Ack, Assignment, Shared, Worker};
use crate::claim::Token;
use crate::clock::{jittered, timeout};
use crate::dead_letter::DeadLetterReason;
use crate::error::StoreError;
use crate::flow::disposition::Settled;
use crate::flow::{Flow, Message};
use crate::health::{HealthCell, HealthIssue, QueueIssueKind};
use crate::message::delivery::Delivery;
use crate::message::fingerprint::Fingerprint;
use crate::message::id::{DedupKey, MessageId, Scope};
use crate::message::identify::Identity;
use crate::outbox::FillLevel;
use crate::outcome::FailReason;
use crate::policy::Backoff;
use crate::queue_format::DecodedEntry;
use crate::store::queue::{
    Counts, EntryLocation, History, QueueName, Shard, Take, Taken, TakenBatch, Verdict,
};
use crate::store::queued_entry::QueuedEntry;
use crate::store::taken_entries::{TakenEntries, Ticket};
use crate::store::timed::{QUEUE_TIMEOUT, TimedStore};

/// The most entries, and bytes, that one call takes from the store.
const MAX_BATCH: usize = 256;
const MAX_BATCH_BYTES: usize = 4 << 20;
/// How often leases are renewed. The same call discovers delayed entries that have become due.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Entries from other processes are found by polling. The interval grows while idle.
const POLL_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(4), Duration::from_millis(250));
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an entry that could not be removed waits before it is taken again. Its health issue lasts five times as
/// long.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Creates the channel from a [`QueueSource`] to its worker.
pub(crate) fn channel() -> (mpsc::Sender<ErasedIncoming>, mpsc::Receiver<ErasedIncoming>) {
    mpsc::channel(MAX_BATCH)
}

/// The state that the source shares with the acks of its deliveries.
struct InFlightEntries {
    store: TimedStore,
    queue: QueueName,
    taken: Arc<TakenEntries>,
    /// When an entry last could not be removed or deferred, and why.
    finish_error: Mutex<Option<(Duration, StoreError)>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) struct QueueSource<'a> {
    flow: &'a Flow,
    health: &'a HealthCell,
    /// The scope of entries that carry no key of their own.
    scope: &'a Scope,
    fill_level: &'a FillLevel,
    /// Restores the parts of a delivery that an entry can't hold.
    prepare: fn(Delivery) -> Delivery,
    /// Identifies this source as a member of the pool, and as the holder of shard leases.
    holder: Token,
    shards: Mutex<Vec<Shard>>,
    in_flight: Arc<InFlightEntries>,
    /// Notified when this process adds entries. All its workers of the queue share it.
    arrivals: Arc<Notify>,
    /// `None` for the source of redrives, which does not join a pool.
    job_worker: Option<&'a Shared>,
}

impl Worker {
    /// Creates a source that reads this worker's queue through `store`.
    pub(crate) fn queue_source<'a>(
        &'a self,
        store: TimedStore,
        scope: &'a Scope,
        fill_level: &'a FillLevel,
        prepare: fn(Delivery) -> Delivery,
    ) -> QueueSource<'a> {
        let source =
            QueueSource::new(&self.shared.flow, &self.shared.health, store, fill_level, Token::random());
        QueueSource { scope, prepare, job_worker: Some(&self.shared), ..source }
    }
}

impl<'a> QueueSource<'a> {
    /// Creates the source of redriven dead letters for `flow`.
    pub(super) fn for_redrives(
        flow: &'a Flow,
        health: &'a HealthCell,
        fill_level: &'a FillLevel,
        holder: Token,
    ) -> Self {
        let store = TimedStore::new(flow.client.store.inner(), Arc::clone(&flow.clock), QUEUE_TIMEOUT);
        Self::new(flow, health, store, fill_level, holder)
    }

    fn new(
        flow: &'a Flow,
        health: &'a HealthCell,
        store: TimedStore,
        fill_level: &'a FillLevel,
        holder: Token,
    ) -> Self {
        let queue = flow.queue.clone();
        let arrivals = store.local_state().map(|local| local.arrivals(&queue)).unwrap_or_default();
        let (taken, finish_error, shards) = Default::default();
        let in_flight = Arc::new(InFlightEntries { store, queue, taken, finish_error });
        let (scope, prepare) = (&flow.identifier.scope, flow.dead_letters.originals.restore);
        Self {
            flow,
            health,
            scope,
            fill_level,
            prepare,
            holder,
            shards,
            in_flight,
            arrivals,
            job_worker: None,
        }
    }

    /// Feeds `worker` until it stops. Returns an error if the store has failed permanently.
    pub(crate) async fn run(&self, worker: &mpsc::Sender<ErasedIncoming>) -> Result<(), StoreError> {
        let _clear = scopeguard::guard((), |()| {
            [QueueIssueKind::Hold, QueueIssueKind::Take, QueueIssueKind::Finish]
                .into_iter()
                .for_each(|kind| self.issue(kind).clear());
        });
        tokio::select! {
            biased;
            ended = self.renew_leases() => ended,
            ended = self.take(worker) => ended,
        }
    }

    /// Releases all shards and reservations, so that the next worker need not wait for their leases to expire.
    pub(crate) async fn release(&self) {
        let InFlightEntries { store, queue, .. } = &*self.in_flight;
        let release = async {
            store.queue_store()?.release(self.holder, queue, None).await?;
            self.join_pool(Duration::ZERO).await?;
            self.arrivals.notify_one();
            Ok::<_, StoreError>(())
        };
        if !matches!(timeout(&*store.clock, RELEASE_TIMEOUT, release).await, Some(Ok(()))) {
            tracing::warn!(
                queue = queue.as_str(),
                "the queue could not be released; the next worker waits for its lease to end"
            );
        }
    }

    async fn join_pool(&self, lease: Duration) -> Result<Option<Counts>, StoreError> {
        let InFlightEntries { store, queue, .. } = &*self.in_flight;
        if self.job_worker.is_none() {
            return Ok(None);
        }
        store.call(store.queue_store()?.join_pool(self.holder, queue, lease)).await
    }

    /// Renews the membership in the pool, or else the shard leases. `held` is the number of shards that this worker
    /// has, or `None` if it is not registered as a holder.
    async fn renew(&self, lease: Duration, held: &mut Option<usize>) -> Result<(), StoreError> {
        let InFlightEntries { store, queue, taken, .. } = &*self.in_flight;
        let pool = self.join_pool(lease).await?;
        let was_pooled = taken.set_pooled(pool.is_some());
        if let Some(counts) = pool {
            self.report_counts(&counts, counts.waiting > 0 || !was_pooled);
            if held.is_some() {
                lock(&self.shards).clear();
                store.call(store.queue_store()?.release(self.holder, queue, None)).await?;
                *held = None;
            }
            return Ok(());
        }
        let hold = store.queue_store()?.hold(self.holder, vec![(queue.clone(), lease)]);
        let Some(assignment) = store.call(hold).await?.pop() else { return Ok(()) };
        if held.replace(assignment.leases.len()) != Some(0) && assignment.leases.is_empty() {
            tracing::info!(
                queue = queue.as_str(),
                ?lease,
                "another worker holds the queue; this one joins it, or takes over after its lease"
            );
        }
        let (surplus, retained): (Vec<_>, Vec<_>) =
            assignment.leases.into_iter().partition(|lease| lease.surplus);
        *lock(&self.shards) = retained.iter().map(|lease| lease.shard).collect();
        self.report_counts(&assignment.counts, assignment.due);
        if !surplus.is_empty() {
            let numbers = surplus.iter().map(|lease| lease.shard.number).collect();
            store.call(store.queue_store()?.release(self.holder, queue, Some(numbers))).await?;
        }
        Ok(())
    }

    fn report_counts(&self, counts: &Counts, may_be_due: bool) {
        counts.export_gauges();
        self.fill_level.update(&self.in_flight.queue, (counts.waiting, counts.bytes));
        if may_be_due {
            self.in_flight.taken.poll_now.notify_one();
        }
    }

    async fn renew_leases(&self) -> Result<(), StoreError> {
        let (store, lease, mut held) = (&self.in_flight.store, self.flow.policy.rules().lease, None);
        loop {
            self.issue(QueueIssueKind::Hold).track_store_call(self.renew(lease, &mut held).await)?;
            self.report_finish_error();
            // The jitter spreads out workers that started together.
            store.clock.sleep(jittered(&*store.clock, RENEW_INTERVAL.min(lease / 8), 1.0..1.1)).await;
        }
    }

    fn report_finish_error(&self) {
        let InFlightEntries { store, queue, finish_error, .. } = &*self.in_flight;
        let (now, mut last) = (store.clock.monotonic(), lock(finish_error));
        last.take_if(|(at, _)| now >= *at + 5 * RETRY_AFTER);
        let reason = last.as_ref().map(|(_, error)| {
            format!("entries can't be removed from the queue {:?}, and are retried: {error}", queue.as_str())
        });
        self.issue(QueueIssueKind::Finish).set_degraded(reason);
    }

    /// Takes entries and sends them to `worker`, in a loop.
    async fn take(&self, worker: &mpsc::Sender<ErasedIncoming>) -> Result<(), StoreError> {
        let InFlightEntries { store, taken, .. } = &*self.in_flight;
        let (is_shared, mut poll_after) = (store.capabilities().shared, POLL_BACKOFF.initial);
        let mut demand = self.job_worker.map(|shared| Demand::new(shared, taken));
        while !worker.is_closed() {
            let is_pooled = taken.is_pooled();
            // Reserving the whole channel waits until the worker has received the previous batch.
            let permits = timeout(&*store.clock, SWEEP_INTERVAL, worker.reserve_many(MAX_BATCH))
                .await
                .and_then(Result::ok);
            let batch = match demand.as_mut().filter(|_| is_pooled) {
                Some(demand) => self.take_from_pool(demand, permits.is_some()).await,
                None if permits.is_some() => self.take_from_shards().await.map(Some),
                None => Ok(None),
            };
            let Some(batch) = batch.transpose() else { continue };
            let Some(batch) = self.issue(QueueIssueKind::Take).track_store_call(batch)? else {
                // The call may have reserved entries. Retry even if nothing new arrives, so that the health issue clears.
                taken.request_hand_back();
                store.clock.sleep(POLL_BACKOFF.max).await;
                continue;
            };
            poll_after =
                if batch.entries.is_empty() { POLL_BACKOFF.after(poll_after) } else { POLL_BACKOFF.initial };
            let arrived = batch.entries.into_iter().filter_map(|entry| self.decode(entry, is_pooled));
            arrived.zip(permits.into_iter().flatten()).for_each(|(incoming, permit)| permit.send(incoming));
            if batch.more {
                // Another worker in this process may have a free slot.
                self.arrivals.notify_waiters();
                tokio::task::coop::consume_budget().await;
            } else if is_shared {
                // A call costs the server about the same whatever its size, so let a batch accumulate.
                store.clock.sleep(POLL_BACKOFF.initial).await;
                timeout(&*store.clock, poll_after - POLL_BACKOFF.initial, self.wait_for_entries()).await;
            } else if is_pooled && !taken.is_empty() {
                timeout(&*store.clock, SWEEP_INTERVAL, self.wait_for_entries()).await;
            } else {
                self.wait_for_entries().await;
            }
        }
        Ok(())
    }

    async fn wait_for_entries(&self) {
        tokio::select! {
            biased;
            () = self.arrivals.notified() => {}
            () = self.in_flight.taken.poll_now.notified() => {}
        }
    }

    fn request(&self, skip: Vec<u64>, limit: usize) -> Take {
        let (queue, shards) = (self.in_flight.queue.clone(), lock(&self.shards).clone());
        Take { queue, shards, skip, limit, bytes: MAX_BATCH_BYTES }
    }

    async fn take_from_shards(&self) -> Result<TakenBatch, StoreError> {
        let InFlightEntries { store, taken, .. } = &*self.in_flight;
        let take = self.request(taken.to_skip(store.clock.monotonic()), MAX_BATCH);
        if take.shards.is_empty() {
            return Ok(TakenBatch::default());
        }
        store.call(store.queue_store()?.take(take)).await
    }

    /// Hands back what the worker can't start, and takes what it can. Returns `None` if it needs no entries now.
    async fn take_from_pool(
        &self,
        demand: &mut Demand<'_>,
        can_receive: bool,
    ) -> Result<Option<TakenBatch>, StoreError> {
        let InFlightEntries { store, taken, .. } = &*self.in_flight;
        let queue_store = store.queue_store()?;
        let take = |skip, limit| store.call(queue_store.take_pooled(self.holder, self.request(skip, limit)));
        demand.sweep();
        if taken.begin_hand_back() {
            // This is a separate call, because skipping a declined entry would keep its reservation.
            take(taken.in_flight(), 0).await?;
            self.issue(QueueIssueKind::Take).clear();
            self.arrivals.notify_waiters();
        }
        match demand.need() {
            _ if !can_receive => Ok(None),
            Need::Entries(limit) => take(taken.to_skip(store.clock.monotonic()), limit).await.map(Some),
            Need::Probe => {
                let mut batch = take(taken.to_skip(store.clock.monotonic()), MAX_BATCH).await?;
                batch.more |= batch.entries.len() > 1;
                demand.select_probe(&mut batch.entries);
                Ok(Some(batch))
            }
            need => {
                // This worker may have received a wake-up that another can use.
                self.arrivals.notify_waiters();
                demand.wait(need).await;
                Ok(None)
            }
        }
    }

    /// Turns an entry into a delivery. An unreadable entry is dead-lettered instead.
    fn decode(
        &self,
        Taken { place, id, body, age, history }: Taken,
        is_pooled: bool,
    ) -> Option<ErasedIncoming> {
        let InFlightEntries { store, queue, taken, .. } = &*self.in_flight;
        let (assignment, now) = (Assignment::default(), store.clock.monotonic());
        let ticket = taken.insert(place.number, assignment.closing.clone(), now);
        let ack = QueueAck {
            in_flight: Arc::clone(&self.in_flight),
            ticket: ticket.clone(),
            location: place,
            history,
            is_pooled,
            is_finished: false,
        };
        let Some(DecodedEntry { delivery, key_and_fingerprint, .. }) = DecodedEntry::read(queue, &body)
        else {
            tracing::error!(queue = queue.as_str(), %id, "an entry can't be read; it becomes a dead letter");
            ticket.start();
            ack.dead_letter(DeadLetterReason::Unreadable.code());
            return None;
        };
        let (key, fingerprint) = match key_and_fingerprint {
            Some(key_and_fingerprint) => key_and_fingerprint,
            None => (
                DedupKey::new(self.scope.clone(), MessageId::new(id.to_string()).ok()?),
                Some(Fingerprint::canonical_json(delivery.payload().map(AsRef::as_ref), &[])),
            ),
        };
        let (identity, retention) =
            (Identity { key, fingerprint, content: None }, self.flow.policy.rules().retention);
        let entry = QueuedEntry {
            store: store.clone(),
            queue: queue.clone(),
            id,
            place,
            ticket,
            retention,
            taken: (now, age),
        };
        let message = Message::from_queue((self.prepare)(delivery), identity, entry);
        Some(ErasedIncoming { message, assignment, ack: Box::new(ack) })
    }

    fn issue(&self, kind: QueueIssueKind) -> HealthIssue<'_> {
        self.health.queue_issue(kind, self.in_flight.queue.as_str())
    }
}

/// Settles one entry. If the ack is dropped while the entry still exists, the entry is taken again.
struct QueueAck {
    in_flight: Arc<InFlightEntries>,
    location: EntryLocation,
    history: History,
    ticket: Ticket,
    /// Whether the entry was taken from the pool, and so without a fencing token.
    is_pooled: bool,
    is_finished: bool,
}

impl QueueAck {
    /// Applies `verdict` to the entry, and returns whether the store responded. If another worker holds the shard by
    /// now, the entry is left to that worker.
    async fn finish(&mut self, verdict: Verdict) -> bool {
        let InFlightEntries { store, queue, finish_error, taken } = &*self.in_flight;
        let verdicts = vec![(self.location, verdict)];
        let finish = async {
            match self.is_pooled || taken.is_pooled() {
                true => store.queue_store()?.finish_pooled(queue, verdicts).await,
                false => store.queue_store()?.finish(queue, verdicts).await.map(drop),
            }
        };
        let Err(error) = store.call(finish).await else {
            self.is_finished = true;
            return true;
        };
        *lock(finish_error) = Some((store.clock.monotonic(), error));
        false
    }

    fn finish_in_background(mut self, verdict: Verdict) {
        tokio::spawn(async move {
            if !self.finish(verdict).await {
                // The entry is taken again when this ack is dropped.
                self.in_flight.store.clock.sleep(RETRY_AFTER).await;
            }
        });
    }

    fn dead_letter(self, reason: &str) {
        let history = self.history.clone();
        self.finish_in_background(Verdict::Bury { reason: reason.to_owned(), history });
    }
}

#[async_trait]
impl Ack for QueueAck {
    fn settle(self) {
        self.finish_in_background(Verdict::Done);
    }

    fn settle_as(mut self, settled: &Settled) {
        match settled {
            // The write that stored the outcome has already removed the entry.
            Settled::Ran { .. }
            | Settled::Ignored
            | Settled::DeadLettered { reason: DeadLetterReason::Failed(_), .. } => self.is_finished = true,
            // After a resend, the entry may be the only copy of its dead letter, so it is dead-lettered again instead
            // of being removed.
            Settled::FailedBefore(failed) if failed.reason != FailReason::cancelled() => {
                self.dead_letter(failed.reason.code())
            }
            _ => self.settle(),
        }
    }

    async fn return_later(&mut self, delay: Duration) -> bool {
        // A declined entry stays due, and is handed back when this ack is dropped.
        self.ticket.is_declined() || self.finish(Verdict::Wait { delay, history: self.history.clone() }).await
    }
}

impl Drop for QueueAck {
    fn drop(&mut self) {
        self.ticket.end(self.is_finished);
    }
}
