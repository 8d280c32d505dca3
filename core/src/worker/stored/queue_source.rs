//! The store's queue as a source of deliveries. It feeds job workers, and brings stored messages and redriven dead
//! letters back to any other worker.
//!
//! Workers form a pool, in which each takes the next due entries: a job worker as its `demand` allows, and a consumer
//! within its `share`. The pool only distributes the work; it is the claim that makes an entry run once. So a worker
//! can leave the pool immediately, even while some of its entries are still running here.
//!
//! Entries are taken, claimed and finished on one server. After a failover or a restart, those that have not started
//! are taken again.

mod ack;
mod demand;
mod entries;
mod held_back;
mod look_ahead;
mod membership;
mod next;
mod placeholders;
mod runs;
mod share;
mod takers;
mod verdicts;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, mpsc};

use self::demand::{Demand, SWEEP_INTERVAL};
use self::placeholders::DeadLetterIds;
use self::share::Share;
use self::verdicts::Verdicts;
use crate::clock::timeout;
use crate::error::StoreError;
use crate::flow::outcome::retries::schedule::Schedule;
use crate::health::{HealthIssue, QueueIssueKind};
use crate::message::delivery::Delivery;
use crate::message::id::Scope;
use crate::outbox::FillLevel;
use crate::policy::Backoff;
use crate::store::LocalState;
use crate::store::lease_holder::LeaseHolder;
use crate::store::queue::QueueName;
use crate::store::taken_entries::TakenEntries;
use crate::store::timed::{QUEUE_TIMEOUT, TimedStore};
use crate::worker::follow::Gate;
use crate::worker::source::erased::ErasedIncoming;
use crate::worker::{Shared, Worker};

/// The most entries, and bytes, that one call takes from the store.
const MAX_BATCH: usize = 256;
const MAX_BATCH_BYTES: usize = 4 << 20;
/// Entries from other processes are found by polling. The interval grows while idle. A consumer stops polling
/// while the store's shared poll finds nothing due.
const POLL_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(4), Duration::from_millis(250));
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
    local: LocalState,
    queue: QueueName,
    taken: Arc<TakenEntries>,
    schedule: Arc<Schedule>,
    verdicts: Mutex<Verdicts>,
    dead_letters: DeadLetterIds,
    has_dead_letter_hook: bool,
    /// When an entry last could not be removed or deferred, and why.
    finish_error: Mutex<Option<(Duration, StoreError)>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What the queue is to its worker.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// Its only source of work.
    Jobs,
    /// A second source beside a broker, of stored messages and redriven dead letters.
    Consumer,
}

pub(crate) struct QueueSource<'a> {
    shared: &'a Shared,
    /// The scope of entries that carry no key of their own.
    scope: &'a Scope,
    fill_level: &'a FillLevel,
    /// Restores the parts of a delivery that an entry can't hold.
    prepare: fn(Delivery) -> Delivery,
    /// Identifies this source as a member of the pool.
    holder: LeaseHolder,
    in_flight: Arc<InFlightEntries>,
    /// Notified when this process adds entries. All its workers of the queue share it.
    arrivals: Arc<Notify>,
    role: Role,
    /// `None` unless the queue follows consumers.
    gate: Option<&'a Gate>,
}

impl Worker {
    /// Creates a source that reads this worker's queue through `store`.
    pub(crate) fn queue_source<'a>(
        &'a self,
        store: TimedStore,
        scope: &'a Scope,
        fill_level: &'a FillLevel,
        prepare: fn(Delivery) -> Delivery,
        gate: Option<&'a Gate>,
    ) -> QueueSource<'a> {
        let source = QueueSource::new(&self.shared, store, fill_level);
        QueueSource { scope, prepare, role: Role::Jobs, gate, ..source }
    }
}

impl<'a> QueueSource<'a> {
    /// Creates the source of a consumer's stored messages and redriven dead letters.
    pub(in crate::worker) fn for_consumer(shared: &'a Shared, fill_level: &'a FillLevel) -> Self {
        let flow = &shared.flow;
        let store = TimedStore::new(flow.client.store.inner(), Arc::clone(&flow.clock), QUEUE_TIMEOUT);
        Self::new(shared, store, fill_level)
    }

    fn new(shared: &'a Shared, store: TimedStore, fill_level: &'a FillLevel) -> Self {
        let flow = &shared.flow;
        let holder = LeaseHolder::new(store.clone());
        let queue = flow.queue.clone();
        let schedule = Arc::clone(&flow.schedule);
        let local = store.local_state().cloned().unwrap_or_default();
        let arrivals = local.arrivals(&queue);
        let in_flight = Arc::new(InFlightEntries {
            store,
            local,
            queue,
            taken: Default::default(),
            schedule,
            verdicts: Default::default(),
            dead_letters: Default::default(),
            has_dead_letter_hook: flow.dead_letter_hook.is_some(),
            finish_error: Default::default(),
        });
        let scope = &flow.identifier.scope;
        let prepare = flow.dead_letters.originals.restore;
        Self {
            shared,
            scope,
            fill_level,
            prepare,
            holder,
            in_flight,
            arrivals,
            role: Role::Consumer,
            gate: None,
        }
    }

    /// Returns whether entries wait for their retries in the store.
    fn is_durable(&self) -> bool {
        self.role == Role::Consumer || self.shared.flow.retries.durable.is_some()
    }

    /// Feeds `worker` until it stops. Returns an error if the store has failed permanently.
    pub(crate) async fn run(&self, worker: &mpsc::Sender<ErasedIncoming>) -> Result<(), StoreError> {
        let _clear = scopeguard::guard((), |()| {
            [QueueIssueKind::Hold, QueueIssueKind::Take, QueueIssueKind::Finish]
                .into_iter()
                .for_each(|kind| self.issue(kind).clear());
        });
        let follow = async {
            match self.gate {
                Some(gate) => Box::pin(gate.run(&self.shared.health)).await,
                None => std::future::pending().await,
            }
        };
        let joined = Notify::new();
        let take = async {
            // Only a member's entries are reserved, so that other workers leave them out.
            joined.notified().await;
            self.take(worker).await
        };
        tokio::select! {
            biased;
            ended = self.stay_in_pool(&joined) => ended,
            never = follow => match never {},
            ended = take => ended,
        }
    }

    /// Takes entries and sends them to `worker`, in a loop.
    async fn take(&self, worker: &mpsc::Sender<ErasedIncoming>) -> Result<(), StoreError> {
        let InFlightEntries { store, local, taken, schedule, .. } = &*self.in_flight;
        let is_shared = store.capabilities().shared;
        let mut poll_after = POLL_BACKOFF.initial;
        let mut demand = Demand::new(self.shared, taken);
        let mut share = Share::new(self.shared, taken);
        let mut last_server = local.server();
        while !worker.is_closed() {
            let server = local.server();
            if std::mem::replace(&mut last_server, server) != server {
                taken.withdraw_unstarted(store.clock.monotonic());
                share.look_ahead = Default::default();
            }
            if self.awaits_rewind() {
                store.clock.sleep(POLL_BACKOFF.max).await;
                continue;
            }
            // Reserving the whole channel waits until the worker has received the previous batch.
            let permits = timeout(&*store.clock, SWEEP_INTERVAL, worker.reserve_many(MAX_BATCH))
                .await
                .and_then(Result::ok);
            let began = store.clock.monotonic();
            let take = async {
                let batch = match self.role {
                    Role::Jobs => self.take_jobs(&mut demand, &mut share, permits.is_some()).await?,
                    Role::Consumer if permits.is_none() => None,
                    Role::Consumer => self.take_stored(&demand, &mut share).await?,
                };
                let Some(batch) = batch else { return Ok(None) };
                demand.record_take(began);
                match self.gate {
                    Some(gate) => Box::pin(self.hold_back(gate, batch, server)).await,
                    None => Ok(Some(batch)),
                }
            };
            let Some(batch) = local.while_on(server, take).await else {
                taken.request_hand_back();
                continue;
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
            let arrived = batch.groups.into_iter().flat_map(|group| self.decode_group(group, server));
            arrived.zip(permits.into_iter().flatten()).for_each(|(incoming, permit)| permit.send(incoming));
            if batch.more {
                // Another worker in this process may have a free slot.
                self.arrivals.notify_waiters();
                tokio::task::coop::consume_budget().await;
                continue;
            }
            if is_shared {
                // A call costs the server about the same whatever its size, so let a batch accumulate.
                store.clock.sleep(POLL_BACKOFF.initial).await;
            }
            if is_shared && !schedule.is_quiet() {
                timeout(&*store.clock, poll_after - POLL_BACKOFF.initial, self.wait_for_entries()).await;
            } else if !taken.is_empty() {
                timeout(&*store.clock, SWEEP_INTERVAL, self.wait_for_entries()).await;
            } else {
                self.wait_for_entries().await;
            }
        }
        Ok(())
    }

    fn awaits_rewind(&self) -> bool {
        !self.shared.flow.rewind_state().is_running()
    }

    async fn wait_for_entries(&self) {
        tokio::select! {
            biased;
            () = self.arrivals.notified() => {}
            () = self.in_flight.taken.poll_now.notified() => {}
            () = self.in_flight.schedule.next_due() => {}
        }
    }

    fn issue(&self, kind: QueueIssueKind) -> HealthIssue<'_> {
        self.shared.health.queue_issue(kind, self.in_flight.queue.as_str())
    }
}
