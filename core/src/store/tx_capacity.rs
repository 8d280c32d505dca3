//! [`TxCapacity`] shares the connections of one pool among everything that runs handlers in this process.
//!
//! A handler takes a [`TxSlot`] before it asks the pool for a connection. It therefore waits here, where waiting is
//! no error and flow control can still hold it back, and not in the pool.

mod connect_failures;
mod direct_runs;
mod successor;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

pub(crate) use self::connect_failures::ConnectFailures;
use crate::claim::{Claim, Token};
use crate::clock::{Clock, SystemClock, timeout};
use crate::error::{StoreError, StoreErrorKind};
use crate::health::IssueText;
use crate::message::delivery::Position;
use crate::message::id::DedupKey;

/// For how many requests and grants a partition lets those that hold fewer slots go first. The limit keeps a few
/// hanging keys from stopping their partition.
const MAX_PASSING: u64 = 128;
/// No slot is reserved out of fewer than this many, so that a consumer can still use two.
const MIN_SLOTS_TO_RESERVE: usize = 3;

/// Limits the open transactions of one pool. A free slot goes to the waiting consumer that holds the fewest, and
/// those that hold equally many take turns. All requests share one turn. Under `order_by_key`, the same applies to a
/// consumer's partitions.
#[derive(Clone, Debug)]
pub struct TxCapacity(Arc<Inner>);

// Tokio's types lose these traits under its feature `parking_lot`, which actix-web enables.
impl std::panic::UnwindSafe for TxCapacity {}
impl std::panic::RefUnwindSafe for TxCapacity {}

/// The size of a pool, and who else uses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolSize {
    /// Only handlers use the pool.
    Dedicated(usize),
    /// The user's program also uses the pool.
    Shared(usize),
    /// The pool does not reveal its size.
    Unknown,
}

#[derive(Debug)]
struct Inner {
    size: PoolSize,
    max_request_wait: Duration,
    /// All HTTP routes count as one consumer.
    routes: TxShare,
    has_routes: AtomicBool,
    /// Whether a commit may begin the transaction of its slot's next holder.
    has_successors: AtomicBool,
    unknown_size_warning: Once,
    first_wait: Once,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The tickets of the slots in use.
    holders: BTreeSet<u64>,
    /// Those of them whose connections have probably gone silent.
    silent: BTreeSet<u64>,
    /// The handlers that use the slots, by ticket.
    runs: BTreeMap<u64, Run>,
    /// In the order of their tickets, which number the requests for slots.
    waiters: VecDeque<Waiter>,
    last_ticket: u64,
    highest_granted: u64,
    /// The number of requests and grants so far, which serves as a clock.
    events: u64,
    /// The event of the last grant to a request.
    last_request_grant: u64,
    /// The partitions that hold a slot or wait for one.
    partitions: BTreeMap<u64, Partition>,
    /// How often the pool has ever failed to connect.
    failed_connects: u64,
    connect_failures: Option<ConnectFailures>,
}

#[derive(Debug)]
struct Run {
    key: DedupKey,
    /// The token of its claim, if it is a [direct](direct_runs) run.
    direct: Option<Token>,
    began: Duration,
    time_limit: Duration,
    /// Until this is set, the run waits for the database or the pool, and its handler holds no connection.
    has_transaction: bool,
}

#[derive(Debug)]
struct Partition {
    /// The number of slots that it holds or waits for.
    requests: usize,
    held: usize,
    /// How many of its waiters are successors.
    promised: usize,
    /// The event of its last grant, or else of its first request.
    since: u64,
}

#[derive(Debug)]
struct Waiter {
    ticket: u64,
    share: TxShare,
    partition: Option<u64>,
    /// The event of its request.
    since: u64,
    waker: Option<Waker>,
    /// Its claim, if a commit may begin its transaction.
    claim: Option<AnyClaim>,
    /// Whether a commit is doing that. It then gets the slot of that commit, and no other.
    is_successor: bool,
}

/// The waiter with the lowest rank gets the next slot. The fields are compared in their order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    held_by_consumer: usize,
    /// The event of the consumer's last grant.
    last_turn: u64,
    /// Includes the slots that are promised to the partition. It is 0 after [`MAX_PASSING`] events without a grant.
    held_by_partition: usize,
    /// The event since which the partition has waited, or the waiter itself if it has no partition.
    since: u64,
}

type AnyClaim = Arc<dyn Any + Send + Sync>;

/// One consumer's part of a pool.
#[derive(Clone, Debug, Default)]
pub(crate) struct TxShare(Arc<Share>);

#[derive(Debug, Default)]
struct Share {
    held: AtomicUsize,
    is_divided: AtomicBool,
    is_for_requests: AtomicBool,
    /// The event of its last grant.
    last_grant: AtomicU64,
}

impl TxShare {
    fn held(&self) -> usize {
        self.0.held.load(Ordering::Relaxed)
    }

    fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Makes it share its turns with all other requests, so that many webhooks can't crowd out a worker.
    pub(crate) fn mark_as_requests(&self) {
        self.0.is_for_requests.store(true, Ordering::Relaxed);
    }

    fn is_for_requests(&self) -> bool {
        self.0.is_for_requests.load(Ordering::Relaxed)
    }

    /// Lets the consumer's partitions take turns. Otherwise its requests are granted in their order.
    pub(crate) fn divide_by_partition(&self) {
        self.0.is_divided.store(true, Ordering::Relaxed);
    }

    /// Returns the number under which a message takes turns, if it does. Stored messages count as another partition.
    pub(crate) fn partition(&self, position: &Position, is_stored: bool) -> Option<u64> {
        self.0.is_divided.load(Ordering::Relaxed).then(|| {
            let id = (Arc::as_ptr(&self.0).addr(), position.source(), position.partition(), is_stored);
            BuildHasherDefault::<DefaultHasher>::new().hash_one(id)
        })
    }
}

/// The state of a pool, as one consumer sees it.
pub(crate) struct Usage {
    /// The size of the pool, if a handler of this consumer is waiting for a slot.
    pub(crate) exhausted_size: Option<usize>,
    /// The tickets of the slots in use, by any consumer. A ticket is never reused.
    pub(crate) holders: BTreeSet<u64>,
    /// How many of their connections have probably gone silent.
    pub(crate) silent: usize,
}

impl State {
    fn grant(&mut self, ticket: u64, share: &TxShare, partition: Option<u64>) {
        share.0.held.fetch_add(1, Ordering::Relaxed);
        self.holders.insert(ticket);
        self.highest_granted = self.highest_granted.max(ticket);
        self.events += 1;
        match share.is_for_requests() {
            true => self.last_request_grant = self.events,
            false => share.0.last_grant.store(self.events, Ordering::Relaxed),
        }
        if let Some(partition) = partition.and_then(|id| self.partitions.get_mut(&id)) {
            (partition.held, partition.since) = (partition.held + 1, self.events);
        }
    }

    /// Returns the rank that `waiter` has once the slot `ending` is free.
    fn rank(&self, waiter: &Waiter, ending: Option<&TxSlot>) -> Rank {
        let last_turn = match waiter.share.is_for_requests() {
            true => self.last_request_grant,
            false => waiter.share.0.last_grant.load(Ordering::Relaxed),
        };
        let mut rank = Rank {
            held_by_consumer: waiter.share.held(),
            last_turn,
            held_by_partition: 0,
            since: waiter.since,
        };
        if ending.is_some_and(|slot| slot.share.is(&waiter.share)) {
            rank.held_by_consumer -= 1;
        }
        let Some(partition) = waiter.partition.and_then(|id| self.partitions.get(&id)) else { return rank };
        rank.since = partition.since;
        let is_overdue = self.events - partition.since > MAX_PASSING;
        if !is_overdue {
            rank.held_by_partition = partition.held + partition.promised;
            if ending.is_some_and(|slot| slot.partition == waiter.partition) {
                rank.held_by_partition -= 1;
            }
        }
        rank
    }

    fn partition(&mut self, id: Option<u64>) -> Option<&mut Partition> {
        self.partitions.get_mut(&id?)
    }

    fn remove_waiter(&mut self, index: usize) -> Option<Waiter> {
        let waiter = self.waiters.remove(index)?;
        if let Some(partition) = self.partition(waiter.partition) {
            partition.promised -= usize::from(waiter.is_successor);
        }
        Some(waiter)
    }

    fn end_request(&mut self, id: u64, was_granted: bool) {
        let Some(partition) = self.partitions.get_mut(&id) else { return };
        partition.held -= usize::from(was_granted);
        partition.requests -= 1;
        if partition.requests == 0 {
            self.partitions.remove(&id);
        }
    }

    fn waiter_index(&self, ticket: u64) -> Option<usize> {
        self.waiters.binary_search_by_key(&ticket, |waiter| waiter.ticket).ok()
    }
}

impl TxCapacity {
    /// Creates the capacity of a pool. A worker waits for as long as it takes, and a
    /// request for at most `max_request_wait`.
    #[must_use]
    pub fn new(size: PoolSize, max_request_wait: Duration) -> Self {
        let routes = TxShare::default();
        routes.mark_as_requests();
        Self(Arc::new(Inner {
            size,
            max_request_wait,
            routes,
            has_routes: AtomicBool::new(false),
            has_successors: AtomicBool::new(matches!(size, PoolSize::Dedicated(_))),
            unknown_size_warning: Once::new(),
            first_wait: Once::new(),
            state: Default::default(),
        }))
    }

    /// Keeps one slot from workers, because a request can't wait for slow handlers.
    pub fn reserve_for_routes(&self) {
        self.0.has_routes.store(true, Ordering::Relaxed);
    }

    /// Returns how many transactions a consumer can have open when no other has any.
    #[must_use]
    pub fn max_per_consumer(&self) -> Option<usize> {
        let busy = || TxShare(Arc::new(Share { held: 1.into(), ..Share::default() }));
        (self.0.size != PoolSize::Unknown).then(|| self.limit_for(&busy()))
    }

    /// Waits for the slot of an HTTP route's transaction.
    ///
    /// # Errors
    /// Fails if none became free in time.
    pub async fn acquire_for_route(&self) -> Result<TxSlot, StoreError> {
        let mut slot = self.request(&self.0.routes, None);
        slot.granted_in_time(&SystemClock).await.map(|()| slot)
    }

    /// Returns the newest ticket if any handler is waiting for a slot.
    #[must_use]
    pub fn waiting_ticket(&self) -> Option<u64> {
        let state = self.state();
        (!state.waiters.is_empty()).then_some(state.last_ticket)
    }

    /// Returns whether every slot so far was requested no later than `ticket`.
    #[must_use]
    pub fn has_granted_only_up_to(&self, ticket: u64) -> bool {
        self.state().highest_granted <= ticket
    }

    /// Returns whether a handler of this consumer is waiting for a slot.
    pub(crate) fn is_awaited_by(&self, share: &TxShare) -> bool {
        self.state().waiters.iter().any(|waiter| waiter.share.is(share))
    }

    /// Returns the state of the pool, unless this consumer neither holds a slot nor waits for one.
    pub(crate) fn usage(&self, share: &TxShare) -> Option<Usage> {
        let is_waiting = self.is_awaited_by(share);
        let state = self.state();
        let exhausted_size = match self.0.size {
            PoolSize::Dedicated(size) | PoolSize::Shared(size) if is_waiting => Some(size),
            _ => None,
        };
        (is_waiting || share.held() > 0).then(|| Usage {
            exhausted_size,
            holders: state.holders.clone(),
            silent: state.silent.len(),
        })
    }

    /// Describes the handler that has run longest, as the end of a health reason. It can belong to any consumer.
    pub(crate) fn describe_oldest_run(&self, now: Duration) -> Option<IssueText> {
        let state = self.state();
        let runs = state.runs.values().filter(|run| run.has_transaction);
        let Run { key, began, time_limit, .. } = runs.min_by_key(|run| run.began)?;
        let seconds = now.saturating_sub(*began).as_secs();
        let handler = IssueText::from(". The oldest handler").then_detail(format_args!(", for {key},"));
        Some(handler.then(format!(" has run for {seconds} s, and its `time_limit` is {time_limit:?}")))
    }

    /// Returns whether most slots belong to runs that still wait for their transactions to begin.
    pub(crate) fn is_mostly_beginning(&self) -> bool {
        let state = self.state();
        let beginning = state.runs.values().filter(|run| !run.has_transaction).count();
        beginning * 2 > state.holders.len()
    }

    /// Records that the connections of these slots have probably gone silent.
    pub(crate) fn mark_silent(&self, tickets: impl Iterator<Item = u64>) {
        let State { holders, silent, .. } = &mut *self.state();
        silent.extend(tickets.filter(|ticket| holders.contains(ticket)));
    }

    /// Returns whether each of `partitions` waits for more slots than it holds. A further request of such a partition
    /// is granted only after all of those.
    pub(crate) fn are_backlogged(&self, mut partitions: impl Iterator<Item = Option<u64>>) -> bool {
        let state = self.state();
        let is_backlogged = |partition: &Partition| partition.requests > 2 * partition.held;
        partitions.all(|id| id.and_then(|id| state.partitions.get(&id)).is_some_and(is_backlogged))
    }

    /// Takes a slot, or joins the queue for one.
    pub(crate) fn request(&self, share: &TxShare, partition: Option<u64>) -> TxSlot {
        if self.0.size == PoolSize::Unknown {
            self.0.unknown_size_warning.call_once(|| {
                tracing::warn!(
                    "handlers can take every connection of the pool, because its size is unknown: call \
                     `DieselPool::max_size`, or implement `TxPool::max_connections`"
                );
            });
        }
        let mut state = self.state();
        state.last_ticket += 1;
        state.events += 1;
        let since = state.events;
        if let Some(id) = partition {
            state
                .partitions
                .entry(id)
                .or_insert(Partition { requests: 0, held: 0, promised: 0, since })
                .requests += 1;
        }
        let ticket = state.last_ticket;
        let is_granted = state.holders.len() < self.limit_for(share);
        match is_granted {
            true => state.grant(ticket, share, partition),
            false => state.waiters.push_back(Waiter {
                ticket,
                share: share.clone(),
                partition,
                since,
                waker: None,
                claim: None,
                is_successor: false,
            }),
        }
        drop(state);
        if !is_granted {
            self.0.first_wait.call_once(|| {
                let handlers = self.max_per_consumer();
                tracing::info!(
                    handlers,
                    "the connection pool limits the concurrency of handlers (logged once)"
                );
            });
        }
        TxSlot {
            capacity: self.clone(),
            share: share.clone(),
            partition,
            ticket,
            is_granted,
            is_direct: false,
            successor: None,
        }
    }

    /// Returns the number of slots in use at which this consumer must wait.
    fn limit_for(&self, share: &TxShare) -> usize {
        let mut limit = match self.0.size {
            // A fifth of the pool stays free for the rest of the program.
            PoolSize::Shared(size) => size - size.div_ceil(5),
            PoolSize::Dedicated(size) => size,
            PoolSize::Unknown => usize::MAX,
        };
        // Workers leave one slot to the HTTP routes, until those hold one.
        let routes = &self.0.routes;
        let routes_need_one = self.0.has_routes.load(Ordering::Relaxed) && routes.held() == 0;
        if routes_need_one && !share.is(routes) && limit >= MIN_SLOTS_TO_RESERVE {
            limit -= 1;
        }
        // The last slot is for a consumer that has none, which would otherwise wait for another's slow handlers.
        if share.held() > 0 && limit >= MIN_SLOTS_TO_RESERVE {
            limit -= 1;
        }
        limit.max(1)
    }

    /// Grants a slot to the waiter with the ticket `successor`, or else to the next one, if it may have one.
    fn grant_next(&self, state: &mut State, successor: Option<u64>) -> Option<Waiter> {
        let index = successor.and_then(|ticket| state.waiter_index(ticket)).or_else(|| {
            let eligible = state.waiters.iter().enumerate().filter(|(_, waiter)| {
                !waiter.is_successor && state.holders.len() < self.limit_for(&waiter.share)
            });
            Some(eligible.min_by_key(|(_, waiter)| state.rank(waiter, None))?.0)
        })?;
        state.remove_waiter(index).inspect(|next| state.grant(next.ticket, &next.share, next.partition))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The permission to hold one connection, or a position in the queue for it. Dropping it gives up either.
#[derive(Debug)]
pub struct TxSlot {
    capacity: TxCapacity,
    share: TxShare,
    partition: Option<u64>,
    ticket: u64,
    is_granted: bool,
    is_direct: bool,
    /// The ticket of the waiter that gets this slot next.
    successor: Option<u64>,
}

impl TxSlot {
    pub(crate) const fn is_granted(&self) -> bool {
        self.is_granted
    }

    pub(crate) async fn granted(&mut self) {
        poll_fn(|context| {
            if !self.is_granted {
                let mut state = self.capacity.state();
                if let Some(waiter) =
                    state.waiter_index(self.ticket).and_then(|index| state.waiters.get_mut(index))
                {
                    waiter.waker = Some(context.waker().clone());
                    return Poll::Pending;
                }
            }
            Poll::Ready(())
        })
        .await;
        self.is_granted = true;
    }

    /// Waits on behalf of a request, whose client needs a response eventually.
    pub(crate) async fn granted_in_time(&mut self, clock: &dyn Clock) -> Result<(), StoreError> {
        let limit = self.capacity.0.max_request_wait;
        timeout(clock, limit, self.granted()).await.ok_or_else(|| {
            let problem = format!(
                "no connection became free within {limit:?}, because other handlers hold them: find the slow calls \
                 in their transactions"
            );
            StoreError::new(StoreErrorKind::Unavailable, problem).without_advice()
        })
    }

    /// Records which handler uses this slot. A batch is named by its first message.
    pub fn record_run(&self, claim: &Claim, began: Duration, time_limit: Duration) {
        let direct = self.is_direct.then_some(claim.token);
        let run = Run { key: claim.key.clone(), direct, began, time_limit, has_transaction: false };
        self.capacity.state().runs.insert(self.ticket, run);
    }

    /// Records that the transaction of this slot's run has begun.
    pub(crate) fn record_transaction(&self) {
        if let Some(run) = self.capacity.state().runs.get_mut(&self.ticket) {
            run.has_transaction = true;
        }
    }

    pub(crate) fn has_waiters(&self) -> bool {
        self.capacity.waiting_ticket().is_some()
    }

    pub(crate) fn may_be_silent(&self) -> bool {
        self.capacity.state().silent.contains(&self.ticket)
    }

    /// Returns whether handlers may hold every connection of a pool that they can also use directly.
    pub(crate) fn may_exhaust_pool(&self) -> bool {
        match self.capacity.0.size {
            PoolSize::Dedicated(_) => false,
            PoolSize::Shared(size) => self.capacity.state().holders.len() >= size,
            PoolSize::Unknown => true,
        }
    }
}

impl Drop for TxSlot {
    fn drop(&mut self) {
        let mut state = self.capacity.state();
        let waiter = state.waiter_index(self.ticket).and_then(|index| state.remove_waiter(index));
        if let Some(id) = self.partition {
            state.end_request(id, waiter.is_none());
        }
        if waiter.is_some() {
            return;
        }
        self.share.0.held.fetch_sub(1, Ordering::Relaxed);
        state.holders.remove(&self.ticket);
        state.silent.remove(&self.ticket);
        state.runs.remove(&self.ticket);
        let next = self.capacity.grant_next(&mut state, self.successor);
        drop(state);
        next.and_then(|next| next.waker).into_iter().for_each(Waker::wake);
    }
}
