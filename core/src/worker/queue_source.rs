//! The store's queue as a source of deliveries. It feeds job workers, and brings stored messages and redriven dead
//! letters back to any other worker.
//!
//! Workers form a pool, in which each takes the next due entries: a job worker as its `demand` allows, and a consumer
//! within its `share`. Stores without the calls for that, and job queues that a worker of an earlier version holds, use
//! shards instead, of which each worker leases some.
//!
//! Both only distribute the work; it is the claim that makes an entry run once. So a worker can leave the pool or
//! release a shard immediately, even while some of its entries are still running here.

mod ack;
mod demand;
mod placeholders;
mod runs;
mod share;
mod verdicts;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, mpsc};
use xxhash_rust::xxh3::xxh3_64;

use self::ack::QueueAck;
pub(super) use self::ack::wait_in_store;
use self::demand::{Demand, Need, SWEEP_INTERVAL};
use self::placeholders::DeadLetterIds;
use self::runs::Group;
use self::share::{Permit, Share};
use self::verdicts::Verdicts;
use super::erased::ErasedIncoming;
use super::{Assignment, Shared, Worker};
use crate::claim::Token;
use crate::clock::{jittered, timeout};
use crate::dead_letter::DeadLetterReason;
use crate::error::StoreError;
use crate::flow::Message;
use crate::flow::retries::placeholder;
use crate::flow::retries::schedule::Schedule;
use crate::health::{HealthIssue, IssueKind, QueueIssueKind};
use crate::message::delivery::Delivery;
use crate::message::fingerprint::Fingerprint;
use crate::message::id::{DedupKey, MessageId, Scope};
use crate::message::identify::Identity;
use crate::outbox::FillLevel;
use crate::policy::Backoff;
use crate::queue_format::DecodedEntry;
use crate::store::queue::{Counts, QueueName, Shard, Take, Taken, TakenBatch};
use crate::store::queued_entry::{EntryKind, EntryRun, QueuedEntry};
use crate::store::taken_entries::TakenEntries;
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
    schedule: Arc<Schedule>,
    verdicts: Mutex<Verdicts>,
    dead_letters: DeadLetterIds,
    /// When an entry last could not be removed or deferred, and why.
    finish_error: Mutex<Option<(Duration, StoreError)>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The result of one take.
#[derive(Default)]
struct Batch {
    groups: Vec<Group>,
    /// Whether an immediate next take may return more.
    more: bool,
}

impl From<TakenBatch> for Batch {
    fn from(TakenBatch { entries, more }: TakenBatch) -> Self {
        Self { groups: entries.into_iter().map(Group::single).collect(), more }
    }
}

pub(crate) struct QueueSource<'a> {
    shared: &'a Shared,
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
    has_jobs: bool,
    /// Whether a worker that knows no pools reads the queue.
    has_old_worker: AtomicBool,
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
        let source = QueueSource::new(&self.shared, store, fill_level, Token::random());
        QueueSource { scope, prepare, has_jobs: true, ..source }
    }
}

impl<'a> QueueSource<'a> {
    /// Creates the source of a consumer's stored messages and redriven dead letters.
    pub(super) fn for_consumer(shared: &'a Shared, fill_level: &'a FillLevel, holder: Token) -> Self {
        let flow = &shared.flow;
        let store = TimedStore::new(flow.client.store.inner(), Arc::clone(&flow.clock), QUEUE_TIMEOUT);
        Self::new(shared, store, fill_level, holder)
    }

    fn new(shared: &'a Shared, store: TimedStore, fill_level: &'a FillLevel, holder: Token) -> Self {
        let flow = &shared.flow;
        let (queue, schedule) = (flow.queue.clone(), Arc::clone(&flow.schedule));
        let arrivals = store.local_state().map(|local| local.arrivals(&queue)).unwrap_or_default();
        let (taken, verdicts, dead_letters, finish_error, shards) = Default::default();
        let in_flight =
            Arc::new(InFlightEntries { store, queue, taken, schedule, verdicts, dead_letters, finish_error });
        let (scope, prepare) = (&flow.identifier.scope, flow.dead_letters.originals.restore);
        Self {
            shared,
            scope,
            fill_level,
            prepare,
            holder,
            shards,
            in_flight,
            arrivals,
            has_jobs: false,
            has_old_worker: false.into(),
        }
    }

    /// Returns whether entries wait in the store, and are never taken from shards, which would not keep their order.
    fn is_durable(&self) -> bool {
        (!self.has_jobs || self.shared.flow.retries.is_some()) && self.in_flight.store.in_order().is_some()
    }

    /// Feeds `worker` until it stops. Returns an error if the store has failed permanently.
    pub(crate) async fn run(&self, worker: &mpsc::Sender<ErasedIncoming>) -> Result<(), StoreError> {
        // Nothing is taken until the membership or the leases are renewed.
        self.in_flight.taken.set_pooled(false);
        lock(&self.shards).clear();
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
        if !self.has_jobs && !self.is_durable() {
            return Ok(None);
        }
        store.call(store.queue_store()?.join_pool(self.holder, queue, lease)).await
    }

    /// Renews the membership in the pool, or else the shard leases. `held` is the number of shards that this worker
    /// has, or `None` if it is not registered as a holder.
    async fn renew(&self, lease: Duration, held: &mut Option<usize>) -> Result<(), StoreError> {
        let InFlightEntries { store, queue, taken, .. } = &*self.in_flight;
        let pool = self.join_pool(lease).await?;
        if self.has_old_worker.swap(pool.is_none(), Ordering::Relaxed) && pool.is_some() {
            self.shared.health.issue(IssueKind::JobOrder).clear();
        }
        let was_pooled = taken.set_pooled(pool.is_some() || self.is_durable());
        if let Some(counts) = pool {
            self.report_counts(&counts, counts.waiting > 0 || !was_pooled);
            if held.is_some() {
                lock(&self.shards).clear();
                store.call(store.queue_store()?.release(self.holder, queue, None)).await?;
                *held = None;
            }
            return Ok(());
        }
        if self.is_durable() {
            taken.poll_now.notify_one();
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
        let (store, lease, mut held) = (&self.in_flight.store, self.shared.flow.policy.rules().lease, None);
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
        let (mut demand, mut share) = (Demand::new(self.shared, taken), Share::new(self.shared, taken));
        while !worker.is_closed() {
            let is_pooled = taken.is_pooled();
            // Reserving the whole channel waits until the worker has received the previous batch.
            let permits = timeout(&*store.clock, SWEEP_INTERVAL, worker.reserve_many(MAX_BATCH))
                .await
                .and_then(Result::ok);
            let batch = match (is_pooled, permits.is_some()) {
                (true, can_receive) if self.has_jobs => {
                    self.take_jobs(&mut demand, &mut share, can_receive).await
                }
                (true, true) => self.take_stored(&demand, &mut share).await,
                (false, true) => self.take_from_shards().await.map(|batch| Some(batch.into())),
                (_, false) => Ok(None),
            };
            let Some(batch) = batch.transpose() else { continue };
            let Some(batch) = self.issue(QueueIssueKind::Take).track_store_call(batch)? else {
                // The call may have reserved entries. Retry even if nothing new arrives, so that the health issue clears.
                taken.request_hand_back();
                store.clock.sleep(POLL_BACKOFF.max).await;
                continue;
            };
            poll_after =
                if batch.groups.is_empty() { POLL_BACKOFF.after(poll_after) } else { POLL_BACKOFF.initial };
            let arrived = batch.groups.into_iter().flat_map(|group| self.decode_group(group, is_pooled));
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
            () = self.in_flight.schedule.next_due() => {}
        }
    }

    fn request(&self, skip: Vec<u64>, limit: usize) -> Take {
        let (queue, shards) = (self.in_flight.queue.clone(), lock(&self.shards).clone());
        Take { queue, shards, skip, limit, bytes: MAX_BATCH_BYTES }
    }

    async fn take_from_shards(&self) -> Result<TakenBatch, StoreError> {
        let InFlightEntries { store, taken, .. } = &*self.in_flight;
        let mut take = self.request(taken.to_skip(store.clock.monotonic()), MAX_BATCH);
        if !self.has_jobs {
            // The intake applies no backpressure to these entries.
            let (limits, (count, bytes, _)) = (self.shared.budget.limits(), self.shared.budget.usage());
            let is_full = !take.skip.is_empty() && (count >= limits.deliveries || bytes >= limits.bytes);
            take.limit = if is_full { 0 } else { MAX_BATCH.min(limits.deliveries) };
        }
        if take.shards.is_empty() || take.limit == 0 {
            return Ok(TakenBatch::default());
        }
        store.call(store.queue_store()?.take(take)).await
    }

    async fn take_from_pool(&self, take: Take) -> Result<TakenBatch, StoreError> {
        let store = &self.in_flight.store;
        let bytes = take.bytes;
        match store.in_order() {
            Some(queue) => Ok(runs::limit(store.call(queue.take_in_order(self.holder, take)).await?, bytes)),
            None => store.call(store.queue_store()?.take_pooled(self.holder, take)).await,
        }
    }

    async fn hand_back(&self) -> Result<(), StoreError> {
        let taken = &self.in_flight.taken;
        if taken.begin_hand_back() {
            // This is a separate call, because skipping a declined entry would keep its reservation.
            self.take_from_pool(self.request(taken.in_flight(), 0)).await?;
            self.issue(QueueIssueKind::Take).clear();
            self.arrivals.notify_waiters();
        }
        Ok(())
    }

    fn runs_per_slot(&self) -> usize {
        self.shared.batch.map_or(1, |(size, _)| size)
    }

    /// Takes what fits into a consumer's `share`. Returns `None` if nothing does.
    async fn take_stored(
        &self,
        demand: &Demand<'_>,
        share: &mut Share<'_>,
    ) -> Result<Option<Batch>, StoreError> {
        let (flow, taken) = (&self.shared.flow, &self.in_flight.taken);
        if flow.pause.is_paused() {
            taken.withdraw_unstarted(flow.clock.monotonic());
        }
        self.hand_back().await?;
        let need = match (share.free_slots(), share.room()) {
            _ if flow.pause.is_paused() => Need::Resumption,
            (slots @ 1.., Ok(room)) if !room.is_used_up() => {
                let limit = slots.saturating_mul(self.runs_per_slot()).min(room.messages);
                let take =
                    Take { bytes: room.bytes, ..self.request(taken.to_skip(flow.clock.monotonic()), limit) };
                let TakenBatch { entries, more } = self.take_from_pool(take).await?;
                let groups =
                    runs::group(runs::split(entries, room.messages), self.runs_per_slot(), Some(share));
                return Ok(Some(Batch { groups, more }));
            }
            (1.., Err(wait)) => Need::Time(wait),
            _ => Need::Time(SWEEP_INTERVAL),
        };
        demand.wait(need).await;
        Ok(None)
    }

    /// Hands back the jobs that the worker can't start, and takes those that it can. Returns `None` if it needs none now.
    async fn take_jobs(
        &self,
        demand: &mut Demand<'_>,
        share: &mut Share<'_>,
        can_receive: bool,
    ) -> Result<Option<Batch>, StoreError> {
        let InFlightEntries { store, taken, .. } = &*self.in_flight;
        let take = |limit| self.take_from_pool(self.request(taken.to_skip(store.clock.monotonic()), limit));
        demand.sweep();
        self.hand_back().await?;
        let per_slot = self.runs_per_slot();
        let max_retries = share.free_slots().saturating_mul(per_slot);
        let need = match demand.need() {
            _ if !can_receive => return Ok(None),
            Need::Entries(limit) if store.in_order().is_none() => return Ok(Some(take(limit).await?.into())),
            Need::Entries(limit) => {
                // The store gives half of the limit to due retries, even if none of them may start.
                let TakenBatch { entries, more } =
                    take(if max_retries == 0 { 2 * limit } else { limit }).await?;
                let mut new = runs::split(entries, MAX_BATCH);
                let taken_count = new.len();
                let is_retry = |run: &mut Vec<Taken>| run.iter().any(|entry| entry.history.failures > 0);
                let mut retries: Vec<_> = new.extract_if(.., is_retry).collect();
                retries.truncate(max_retries);
                new.truncate(limit);
                let has_surplus = retries.len() + new.len() < taken_count;
                let mut groups = runs::group(retries, per_slot, Some(share));
                groups.extend(runs::group(new, per_slot, None));
                if has_surplus {
                    taken.request_hand_back();
                }
                if !has_surplus || !groups.is_empty() {
                    return Ok(Some(Batch { groups, more: more || has_surplus }));
                }
                self.hand_back().await?;
                Need::Time(SWEEP_INTERVAL)
            }
            Need::Probe => {
                let mut batch = take(MAX_BATCH).await?;
                batch.more |= batch.entries.len() > 1;
                demand.select_probe(&mut batch.entries);
                return Ok(Some(batch.into()));
            }
            need => need,
        };
        // This worker may have received a wake-up that another can use.
        self.arrivals.notify_waiters();
        demand.wait(need).await;
        Ok(None)
    }

    fn decode_group(&self, group: Group, is_pooled: bool) -> Vec<ErasedIncoming> {
        let (lane, mut arrived) = (group.lane(), Vec::new());
        for entries in group.runs {
            let (run, count) = (Arc::new(EntryRun { lane, ..EntryRun::default() }), entries.len());
            for (index, entry) in entries.into_iter().enumerate() {
                let ends = (index == 0, index + 1 == count);
                arrived.extend(self.decode(entry, &run, ends, group.permit.clone(), is_pooled));
            }
        }
        arrived
    }

    /// Turns an entry of `run` into a delivery. An unreadable entry is dead-lettered instead.
    fn decode(
        &self,
        Taken { place, id, body, age, history }: Taken,
        run: &Arc<EntryRun>,
        (is_first, is_last): (bool, bool),
        permit: Option<Arc<Permit>>,
        is_pooled: bool,
    ) -> Option<ErasedIncoming> {
        let InFlightEntries { store, queue, taken, .. } = &*self.in_flight;
        let (now, decoded) = (store.clock.monotonic(), DecodedEntry::read(queue, &body));
        let kind = match &decoded {
            Some(decoded) if !self.has_jobs && decoded.is_stored_message() => EntryKind::Stored,
            Some(decoded) if decoded.metadata.is_some() => EntryKind::Redriven,
            _ => EntryKind::Job,
        };
        // An entry without an ordering key has the hash of its ID.
        let has_order = place.order != xxh3_64(id.as_bytes());
        let is_placeholder = is_first && placeholder::is_marked(&history);
        let entry = Arc::new(QueuedEntry {
            kind,
            can_hold_key: has_order
                && kind != EntryKind::Redriven
                && self.shared.flow.dead_letter_holds_key(),
            has_other_source: kind == EntryKind::Stored
                && decoded
                    .as_ref()
                    .is_some_and(|decoded| !self.shared.flow.origins.may_read(decoded.delivery.position())),
            run: Arc::clone(run),
            waits_in_store: self.is_durable() || run.lane.is_some(),
            history: Mutex::new(history),
            store: store.clone(),
            queue: queue.clone(),
            id,
            place,
            ticket: taken.insert(place.number, run.closing.clone(), is_first.then_some(now)),
            retention: self.shared.flow.policy.rules().retention,
            taken: (now, age),
        });
        let ack = QueueAck {
            in_flight: Arc::clone(&self.in_flight),
            entry: Arc::clone(&entry),
            permit,
            is_pooled,
            ends_run: is_last && has_order,
            due_in: None,
            is_finished: false,
        };
        let Some(DecodedEntry { delivery, key_and_fingerprint, .. }) = decoded else {
            tracing::error!(queue = queue.as_str(), %id, "an entry can't be read; it becomes a dead letter");
            entry.start();
            ack.dead_letter(DeadLetterReason::Unreadable.code());
            return None;
        };
        if has_order && self.has_jobs && key_and_fingerprint.is_some() {
            self.report_order();
        }
        let (key, fingerprint) = match key_and_fingerprint {
            Some(key_and_fingerprint) => key_and_fingerprint,
            None => (
                DedupKey::new(self.scope.clone(), MessageId::new(id.to_string()).ok()?),
                Some(Fingerprint::canonical_json(delivery.payload().map(AsRef::as_ref), &[])),
            ),
        };
        if is_placeholder {
            entry.start();
            ack.check_placeholder(key);
            return None;
        }
        let identity = Identity { key, fingerprint, content: None };
        let message = Message::from_queue((self.prepare)(delivery), identity, entry);
        let assignment = Assignment { closing: run.closing.clone(), ..Assignment::default() };
        Some(ErasedIncoming { message, assignment, ack: Box::new(ack) })
    }

    /// Reports whether the jobs of this queue keep their order.
    fn report_order(&self) {
        let cause = match self.in_flight.store.in_order() {
            None => Some(
                "the store has no ordered queue: run its migrations, or implement `QueueStore::in_order`",
            ),
            Some(_) => self
                .has_old_worker
                .load(Ordering::Relaxed)
                .then_some("a worker of version 0.1.1 or earlier reads the queue: upgrade it"),
        };
        let reason = cause
            .map(|cause| format!("jobs with an ordering key run in no particular order, because {cause}"));
        self.shared.health.issue(IssueKind::JobOrder).set_degraded(reason);
    }

    fn issue(&self, kind: QueueIssueKind) -> HealthIssue<'_> {
        self.shared.health.queue_issue(kind, self.in_flight.queue.as_str())
    }
}
