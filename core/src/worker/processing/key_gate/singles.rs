//! Passes the next message of each ready key to [`Unordered::run_concurrently`], as slots become free. Each key waits
//! for its slot in the [queue of its partition](crate::worker::state::fair_semaphore), together with the lanes.
//!
//! Under load, slots are freed one at a time, and each claim call costs a round trip. An inbox usually has more slots
//! than connections, so keys that would only queue for a connection wait here instead, and share one call.
//!
//! **When a key starts.** A key starts as soon as it has a slot, unless its handler commits on a database server, and
//! fewer than half of the handlers' slots are granted to keys that have not started. In that case the granted keys
//! *linger*, and then start together. Counted from the first grant, they linger:
//!
//! 1. for [`SLOT_LINGER`] if other keys are waiting for slots, which may be free by then;
//! 2. beyond that, for as long as all their partitions have a backlog for connections anyway, which is checked again
//!    after each [`SLOT_LINGER`]. This needs a handler without middleware or `prepare`, room in the claim call, and
//!    flow control that would admit another key;
//! 3. only until the first such check after [`BACKLOG_LINGER`].
//!
//! So on an idle consumer, a key does not linger at all.
//!
//! Invariants:
//!
//! - A ready key gets a slot as soon as its own lane would.
//!   Tested by `keys_without_a_backlog_get_their_share_of_busy_handlers`.
//! - Waiting to share a claim leaves no connection idle.
//!   Tested by `busy_consumer_by_key_shares_its_lookups_and_leaves_no_connection_idle`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use slab::Slab;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::coop::unconstrained;

use super::keys::{Key, Keys};
use super::{MIN_LANE_BACKLOG, ReadyKeys};
use crate::flow::admission::control::Admission;
use crate::worker::next_step::Step;
use crate::worker::processing::unordered::{MAX_CLAIM_BATCH, SLOT_LINGER, Unordered};
use crate::worker::state::Shared;
use crate::worker::state::fair_semaphore::{FairPermit, PartitionShare, Queue};
use crate::worker::state::lane_id::LaneId;

/// How long keys wait for others while their partitions have a backlog for connections. The limit is for duplicates,
/// which need no connection.
const BACKLOG_LINGER: Duration = Duration::from_millis(100);

pub(super) struct Singles {
    unordered: Arc<Unordered>,
    indexes: BTreeMap<LaneId, usize>,
    partitions: Slab<Partition>,
    /// A request in a partition's queue for each ready key that has no slot yet. It returns the partition's index.
    slot_requests: FuturesUnordered<BoxFuture<'static, (usize, Option<FairPermit>)>>,
    /// The keys that have one of `slots`.
    granted: VecDeque<(usize, PartitionShare)>,
    slots: Option<OwnedSemaphorePermit>,
    /// When the wait for more slots began.
    linger_start: Option<Duration>,
}

struct Partition {
    queue: Option<Arc<Queue>>,
    /// The keys that have no slot yet.
    ready: VecDeque<usize>,
    /// This exceeds the number of those keys after some were removed.
    slot_requests: usize,
}

impl Singles {
    pub(super) fn new(unordered: Arc<Unordered>) -> Self {
        Self {
            unordered,
            indexes: BTreeMap::new(),
            partitions: Slab::new(),
            slot_requests: FuturesUnordered::new(),
            granted: VecDeque::new(),
            slots: None,
            linger_start: None,
        }
    }

    fn grant(&mut self, key: usize, FairPermit { share, permit: slot }: FairPermit) {
        self.granted.push_back((key, share));
        match &mut self.slots {
            Some(slots) => slots.merge(slot),
            None => self.slots = Some(slot),
        }
    }

    /// Gives the slot to the first key of the partition whose request was granted.
    fn end_request(&mut self, (index, granted): (usize, Option<FairPermit>)) {
        let Some(partition) = self.partitions.get_mut(index) else { return };
        partition.slot_requests -= 1;
        if let Some(granted) = granted
            && let Some(key) = partition.ready.pop_front()
        {
            self.grant(key, granted);
        }
    }

    /// Returns when to check again if the granted keys should linger, by the rules at the top of this file.
    fn linger(&mut self, keys: &Keys, now: Duration) -> Option<Duration> {
        let count = self.granted.len();
        let max = keys.shared.handlers / 2;
        if !(1..max).contains(&count) || !keys.shared.handler.commits_on_server() {
            return None;
        }
        let start = *self.linger_start.get_or_insert(now);
        if !self.slot_requests.is_empty() && now < start + SLOT_LINGER {
            return Some(start + SLOT_LINGER);
        }
        let has_time = now < start + BACKLOG_LINGER;
        let keeps_lingering = count < MAX_CLAIM_BATCH && has_time && self.can_claim_later(keys, now);
        // The gate is not told when a lane or another consumer frees a connection, so it polls.
        keeps_lingering.then_some(now + SLOT_LINGER)
    }

    /// Returns whether a later claim would start the granted keys just as early.
    fn can_claim_later(&self, keys: &Keys, now: Duration) -> bool {
        let Shared { flow, handler, .. } = &*keys.shared;
        let partitions = self.granted.iter().map(|&(key, _)| {
            flow.tx.share.partition(keys.head(key)?.position(), /* is_stored */ false)
        });
        // Keys beyond the allowance would go to their own lanes, and be claimed one by one.
        let admits_more = |allowance| self.granted.len() < allowance;
        // Middleware and `prepare` run before the wait for a connection.
        handler.begins_immediately()
            && flow.tx.capacity.get().is_some_and(|capacity| capacity.are_backlogged(partitions))
            && flow.control.as_ref().is_none_or(|control| control.allowance(now).is_ok_and(admits_more))
    }

    /// Starts a key for each of `slots`. Those that are not admitted, or may no longer be claimed, go to their lanes.
    fn start_with(&mut self, slots: OwnedSemaphorePermit, keys: &mut Keys, now: Duration) {
        let count = slots.num_permits();
        let mut admitted = unconstrained(Admission::acquire(&keys.shared.flow)).now_or_never();
        let max = admitted.as_mut().map_or(0, |(admission, _)| admission.extend_to(count));
        let mut items = Vec::with_capacity(max);
        let mut shares = Vec::with_capacity(max);
        for (key, share) in self.granted.drain(..count) {
            if items.len() < max && keys.head(key).is_some_and(|head| head.next_step() == Step::Claim) {
                keys.take(key, 1, now, &mut items);
                shares.push(share);
            } else {
                keys.start_lane(key);
            }
        }
        if let Some((admission, permit)) = admitted.filter(|_| !items.is_empty()) {
            keys.tasks
                .spawn(Arc::clone(&self.unordered).run_concurrently(items, slots, shares, admission, permit));
        }
    }
}

impl ReadyKeys for Singles {
    fn add(&mut self, keys: &Keys, key: usize) -> bool {
        let (Some(Key { id, waiting, .. }), Some(head)) = (keys.get(key), keys.head(key)) else {
            return false;
        };
        let backlog = waiting.iter().take(MIN_LANE_BACKLOG).take_while(|item| item.runs_singly());
        let needs_lane = backlog.count() == MIN_LANE_BACKLOG
            || keys.shared.slow_lanes.contains(id)
            || !head.is_cheap_to_identify()
            || head.first_step() != Step::Claim;
        if needs_lane {
            return false;
        }
        let index = *self.indexes.entry(id.partition()).or_insert_with(|| {
            self.partitions.insert(Partition {
                queue: keys.shared.fair_slots.queue(id),
                ready: VecDeque::new(),
                slot_requests: 0,
            })
        });
        let Some(partition) = self.partitions.get_mut(index) else { return false };
        if partition.slot_requests == 0
            && let Some(granted) = keys.shared.fair_slots.try_acquire(partition.queue.as_ref())
        {
            self.grant(key, granted);
            return true;
        }
        partition.ready.push_back(key);
        if partition.slot_requests < partition.ready.len() {
            partition.slot_requests += 1;
            let shared = Arc::clone(&keys.shared);
            let queue = partition.queue.clone();
            self.slot_requests.push(Box::pin(async move { (index, shared.fair_slots.acquire(queue).await) }));
        }
        true
    }

    fn retain(&mut self, keys: &mut Keys, stays: fn(&mut Keys, usize) -> bool) {
        self.granted.retain(|&(key, _)| stays(keys, key));
        self.partitions.retain(|_, partition| {
            partition.ready.retain(|&key| stays(keys, key));
            partition.slot_requests > 0
        });
        self.indexes.retain(|_, index| self.partitions.contains(*index));
    }

    fn start(&mut self, keys: &mut Keys, now: Duration) -> Option<Duration> {
        while let Some(Some(request)) = unconstrained(self.slot_requests.next()).now_or_never() {
            self.end_request(request);
        }
        if let Some(check_at) = self.linger(keys, now) {
            return Some(check_at);
        }
        self.linger_start = None;
        if let Some(mut slots) = self.slots.take() {
            while let count @ 1.. = slots.num_permits().min(self.granted.len()).min(MAX_CLAIM_BATCH) {
                self.start_with(slots.split(count)?, keys, now);
            }
        }
        None
    }

    async fn slot_freed(&mut self) {
        match self.slot_requests.next().await {
            Some(request) => self.end_request(request),
            None => std::future::pending().await,
        }
    }
}
