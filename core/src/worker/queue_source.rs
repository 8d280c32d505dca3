//! The store's queue as a source of deliveries. It feeds job workers, and brings redriven dead letters back to any other worker.
//!
//! A queue is divided into shards, and each worker leases some of them. Shards only distribute the work; it is the
//! claim that makes an entry run once. So a shard can be released immediately, even while some of its entries are
//! still running here.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::{Notify, mpsc};

use super::erased::ErasedIncoming;
use super::{Ack, Assignment, Worker};
use crate::claim::Token;
use crate::clock::{jittered, timeout};
use crate::dead_letter::DeadLetterReason;
use crate::error::StoreError;
use crate::flow::disposition::Settled;
use crate::flow::{Flow, Message};
use crate::health::HealthCell;
use crate::message::delivery::Delivery;
use crate::message::id::{DedupKey, MessageId, Scope};
use crate::message::identify::Identity;
use crate::outbox::FillLevel;
use crate::outcome::FailReason;
use crate::queue_format::DecodedEntry;
use crate::store::queue::{EntryLocation, History, QueueName, Shard, Take, Taken, Verdict};
use crate::store::queued_entry::QueuedEntry;
use crate::store::timed::{QUEUE_TIMEOUT, TimedStore};

/// The most entries, and bytes, that one call takes from the store.
const MAX_BATCH: usize = 256;
const MAX_BATCH_BYTES: usize = 4 << 20;
/// How often shard leases are renewed. The same call discovers delayed entries that have become due.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Entries from other processes are found by polling. The interval doubles from the first value to the second while idle.
const POLL_INITIAL: Duration = Duration::from_millis(4);
const POLL_MAX: Duration = Duration::from_millis(250);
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
    /// The numbers of the entries that are in flight in the worker, and must not be taken again.
    numbers: Mutex<BTreeSet<u64>>,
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
    /// Identifies this source as the holder of shard leases.
    holder: Token,
    shards: Mutex<Vec<Shard>>,
    in_flight: Arc<InFlightEntries>,
    arrivals: Arc<Notify>,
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
        QueueSource { scope, prepare, ..source }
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
        let (numbers, finish_error, shards) = Default::default();
        let in_flight = Arc::new(InFlightEntries { store, queue, numbers, finish_error });
        let (scope, prepare) = (&flow.identifier.scope, flow.dead_letters.originals.restore);
        Self { flow, health, scope, fill_level, prepare, holder, shards, in_flight, arrivals }
    }

    /// Feeds `worker` until it stops. Returns an error if the store has failed permanently.
    pub(crate) async fn run(&self, worker: &mpsc::Sender<ErasedIncoming>) -> Result<(), StoreError> {
        let _clear = scopeguard::guard((), |()| {
            ["hold", "take", "finish"].into_iter().for_each(|call| self.health.clear(&self.issue_name(call)));
        });
        tokio::select! {
            biased;
            ended = self.renew_leases() => ended,
            ended = self.take(worker) => ended,
        }
    }

    /// Releases all shards, so that the next worker need not wait for their leases to expire.
    pub(crate) async fn release(&self) {
        let InFlightEntries { store, queue, .. } = &*self.in_flight;
        let release = async { store.queue_store()?.release(self.holder, queue, None).await };
        if !matches!(timeout(&*store.clock, RELEASE_TIMEOUT, release).await, Some(Ok(()))) {
            tracing::warn!(
                queue = queue.as_str(),
                "the queue could not be released; the next worker waits for its lease to end"
            );
        }
    }

    async fn renew_leases(&self) -> Result<(), StoreError> {
        let InFlightEntries { store, queue, .. } = &*self.in_flight;
        let (lease, mut is_standby) = (self.flow.policy.rules().lease, false);
        loop {
            let held = store.call(store.queue_store()?.hold(self.holder, vec![(queue.clone(), lease)])).await;
            if let Some(holding) = self.track_call("hold", held)?.into_iter().flatten().next() {
                if !std::mem::replace(&mut is_standby, holding.leases.is_empty()) && is_standby {
                    tracing::info!(
                        queue = queue.as_str(),
                        ?lease,
                        "another worker holds the queue; this one joins it, or takes over after its lease"
                    );
                }
                let (surplus, retained): (Vec<_>, Vec<_>) =
                    holding.leases.into_iter().partition(|lease| lease.surplus);
                *lock(&self.shards) = retained.iter().map(|lease| lease.shard).collect();
                holding.counts.export_gauges();
                self.fill_level.update(queue, (holding.counts.waiting, holding.counts.bytes));
                if holding.due {
                    self.arrivals.notify_one();
                }
                if !surplus.is_empty() {
                    let numbers = surplus.iter().map(|lease| lease.shard.number).collect();
                    let release = store.queue_store()?.release(self.holder, queue, Some(numbers));
                    self.track_call("hold", store.call(release).await)?;
                }
            }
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
        self.health.set_degraded(&self.issue_name("finish"), reason);
    }

    /// Takes entries from the leased shards and sends them to `worker`, in a loop.
    async fn take(&self, worker: &mpsc::Sender<ErasedIncoming>) -> Result<(), StoreError> {
        let InFlightEntries { store, queue, numbers, .. } = &*self.in_flight;
        let (is_shared, mut poll_after) = (store.capabilities().shared, POLL_INITIAL);
        // Reserving the whole channel waits until the worker has received the previous batch.
        while let Ok(mut permits) = worker.reserve_many(MAX_BATCH).await {
            let (shards, skip) = (lock(&self.shards).clone(), lock(numbers).iter().copied().collect());
            let take = Take { queue: queue.clone(), shards, skip, limit: MAX_BATCH, bytes: MAX_BATCH_BYTES };
            let taken = if take.shards.is_empty() {
                Ok(Default::default())
            } else {
                store.call(store.queue_store()?.take(take)).await
            };
            let Some(taken) = self.track_call("take", taken)? else {
                // Retry even if nothing new arrives, so that the health issue clears.
                store.clock.sleep(POLL_MAX).await;
                continue;
            };
            poll_after = if taken.entries.is_empty() { (2 * poll_after).min(POLL_MAX) } else { POLL_INITIAL };
            for (arrived, permit) in
                taken.entries.into_iter().filter_map(|taken| self.decode(taken)).zip(&mut permits)
            {
                permit.send(arrived);
            }
            if taken.more {
                tokio::task::coop::consume_budget().await;
            } else if is_shared {
                // A call costs the server about the same whatever its size, so let a batch accumulate.
                store.clock.sleep(POLL_INITIAL).await;
                timeout(&*store.clock, poll_after - POLL_INITIAL, self.arrivals.notified()).await;
            } else {
                self.arrivals.notified().await;
            }
        }
        Ok(())
    }

    /// Turns an entry into a delivery. An unreadable entry is dead-lettered instead.
    fn decode(&self, Taken { place, id, body, age, history }: Taken) -> Option<ErasedIncoming> {
        let InFlightEntries { store, queue, numbers, .. } = &*self.in_flight;
        lock(numbers).insert(place.number);
        let ack = QueueAck { in_flight: Arc::clone(&self.in_flight), location: place, history };
        let Some(DecodedEntry { delivery, key_and_fingerprint, .. }) = DecodedEntry::read(queue, &body)
        else {
            tracing::error!(queue = queue.as_str(), %id, "an entry can't be read; it becomes a dead letter");
            ack.dead_letter(DeadLetterReason::Unreadable.code());
            return None;
        };
        let (key, fingerprint) = match key_and_fingerprint {
            Some(key_and_fingerprint) => key_and_fingerprint,
            None => (DedupKey::new(self.scope.clone(), MessageId::new(id.to_string()).ok()?), None),
        };
        let (identity, retention) =
            (Identity { key, fingerprint, content: None }, self.flow.policy.rules().retention);
        let taken = (store.clock.monotonic(), age);
        let entry = QueuedEntry { store: store.clone(), queue: queue.clone(), id, place, retention, taken };
        let message = Message::from_queue((self.prepare)(delivery), identity, entry);
        Some(ErasedIncoming { message, assignment: Assignment::default(), ack: Box::new(ack) })
    }

    /// Updates the health issue of `call` from its result. Only a fatal error is returned.
    fn track_call<T>(&self, call: &str, result: Result<T, StoreError>) -> Result<Option<T>, StoreError> {
        self.health.track_store_call(&self.issue_name(call), result)
    }

    fn issue_name(&self, call: &str) -> String {
        format!("{call} {}", self.in_flight.queue.as_str())
    }
}

/// Settles one entry. If the ack is dropped while the entry still exists, the entry is taken again.
struct QueueAck {
    in_flight: Arc<InFlightEntries>,
    location: EntryLocation,
    history: History,
}

impl QueueAck {
    /// Applies `verdict` to the entry, and returns whether the store responded. If another worker holds the shard by
    /// now, the entry is left to that worker.
    async fn finish(&self, verdict: Verdict) -> bool {
        let InFlightEntries { store, queue, finish_error, .. } = &*self.in_flight;
        let finish = async { store.queue_store()?.finish(queue, vec![(self.location, verdict)]).await };
        let Err(error) = store.call(finish).await else { return true };
        *lock(finish_error) = Some((store.clock.monotonic(), error));
        false
    }

    fn finish_in_background(self, verdict: Verdict) {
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

    fn settle_as(self, settled: &Settled) {
        match settled {
            // The write that stored the outcome has already removed the entry.
            Settled::Ran { .. }
            | Settled::Ignored
            | Settled::DeadLettered { reason: DeadLetterReason::Failed(_), .. } => {}
            // After a resend, the entry may be the only copy of its dead letter, so it is dead-lettered again instead
            // of being removed.
            Settled::FailedBefore(failed) if failed.reason != FailReason::cancelled() => {
                self.dead_letter(failed.reason.code())
            }
            _ => self.settle(),
        }
    }

    async fn return_later(&mut self, delay: Duration) -> bool {
        self.finish(Verdict::Wait { delay, history: self.history.clone() }).await
    }
}

impl Drop for QueueAck {
    fn drop(&mut self) {
        lock(&self.in_flight.numbers).remove(&self.location.number);
    }
}
