//! Forms batches from the ready keys of each partition, and runs each in a [mixed lane](crate::worker::processing::lane::mixed).
//!
//! A full batch immediately joins the [queue of its partition](crate::worker::state::fair_semaphore). A smaller one waits
//! for its linger time, and then for the partition's running batches, whose keys will fill it up. Otherwise the batches
//! would shrink to one key each.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;

use super::ReadyKeys;
use super::keys::{Key, Keys};
use crate::worker::processing::lane::mixed;
use crate::worker::state::BatchLimits;
use crate::worker::state::Shared;
use crate::worker::state::in_flight::InFlight;
use crate::worker::state::ticket::{Event, PartitionId};

const MAX_DELAY: Duration = Duration::from_millis(100);

/// Returns for how long a running batch can delay a partial batch of other keys, while a slot is free. If a busy
/// worker's calls wait for a connection or are throttled, that is the time that batches take, because an early start
/// would only wait too.
fn max_delay(shared: &Shared, batch_size: usize) -> Duration {
    let flow = &shared.flow;
    let lacks_connections = || flow.tx.capacity.get().is_some_and(|pool| pool.is_awaited_by(&flow.tx.share));
    if shared.budget.usage().0 >= batch_size && (lacks_connections() || flow.batches.window.is_shrunk()) {
        flow.batches.window.batch_time().max(MAX_DELAY)
    } else {
        MAX_DELAY
    }
}

pub(super) struct Batches {
    max: usize,
    /// The most messages of one key in a batch.
    max_per_key: usize,
    linger: Duration,
    partitions: BTreeMap<PartitionId, Partition>,
    slot_requests: FuturesUnordered<BoxFuture<'static, PartitionId>>,
}

impl PartitionId {
    fn of(key: &Key) -> Self {
        Self {
            lane: key.id.partition(),
            is_offloaded: key.waiting.front().is_some_and(InFlight::is_offloaded),
        }
    }
}

#[derive(Default)]
struct Partition {
    ready: VecDeque<usize>,
    /// The number of messages that the ready keys can add to batches now.
    messages: usize,
    /// When the oldest of those began to linger, or `None` if that must be determined again.
    oldest: Option<Duration>,
    running_batches: usize,
    last_start: Duration,
    slot_request: SlotRequest,
}

/// A request in the partition's queue, which is made while the slots or the window are full. When it is granted, the
/// earlier batches have started, and the partition may add a partial one. More would only stay small while they wait.
#[derive(Default, PartialEq, Eq)]
enum SlotRequest {
    #[default]
    None,
    Waiting,
    Granted,
}

impl Batches {
    pub(super) fn new(BatchLimits { max_len: max, linger, has_distinct_keys, .. }: BatchLimits) -> Self {
        let max_per_key = if has_distinct_keys { 1 } else { usize::MAX };
        Self { max, max_per_key, linger, partitions: BTreeMap::new(), slot_requests: FuturesUnordered::new() }
    }
}

impl Partition {
    /// Returns when a partial batch may start, or `None` if there is none.
    fn due_at(&mut self, keys: &Keys, linger: Duration, max_delay: Duration) -> Option<Duration> {
        let starts = self.ready.iter().filter_map(|&key| Some(keys.head(key)?.lingers_from));
        self.oldest = self.oldest.or_else(|| starts.min());
        let lingered = self.oldest? + linger;
        Some(if self.running_batches == 0 { lingered } else { lingered.max(self.last_start + max_delay) })
    }

    fn start(&mut self, id: PartitionId, keys: &mut Keys, (max, max_per_key): (usize, usize), now: Duration) {
        let mut items = Vec::with_capacity(self.messages.min(max));
        while items.len() < max
            && let Some(key) = self.ready.pop_front()
        {
            let limit = max_per_key.min(max - items.len());
            let count = keys.get(key).map_or(limit, |key| key.batch_len(limit));
            self.messages -= keys.take(key, count, now, &mut items).min(max_per_key);
        }
        if let Some(first) = items.first().filter(|_| items.len() < max && max_per_key > 1) {
            first.warn_if_capped(max, false);
        }
        (self.oldest, self.last_start) = (None, now);
        self.running_batches += 1;
        let shared = Arc::clone(&keys.shared);
        let queues = Arc::clone(&keys.queues);
        let events = keys.events.clone();
        keys.tasks.spawn(async move {
            mixed::process(&shared, &queues, &id.lane, items).await;
            let _ = events.send(Event::BatchEnded(id));
        });
    }
}

impl ReadyKeys for Batches {
    fn add(&mut self, keys: &Keys, index: usize) -> bool {
        let (Some(key), Some(head)) = (keys.get(index), keys.head(index)) else { return false };
        let partition = self.partitions.entry(PartitionId::of(key)).or_default();
        partition.ready.push_back(index);
        partition.messages += key.waiting.len().min(self.max_per_key);
        partition.oldest = partition.oldest.min(Some(head.lingers_from));
        true
    }

    fn record_arrival(&mut self, key: &Key) {
        // A key that was added has a message already.
        if self.max_per_key > 1 {
            self.partitions.entry(PartitionId::of(key)).or_default().messages += 1;
        }
    }

    fn record_batch_end(&mut self, id: &PartitionId) {
        self.partitions.get_mut(id).into_iter().for_each(|partition| partition.running_batches -= 1);
    }

    fn retain(&mut self, keys: &mut Keys, stays: fn(&mut Keys, usize) -> bool) {
        self.partitions.retain(|_, partition| {
            partition.ready.retain(|&key| stays(keys, key));
            let lengths = partition
                .ready
                .iter()
                .filter_map(|&key| Some(keys.get(key)?.waiting.len().min(self.max_per_key)));
            (partition.messages, partition.oldest) = (lengths.sum(), None);
            partition.messages > 0
                || partition.running_batches > 0
                || partition.slot_request == SlotRequest::Waiting
        });
    }

    fn start(&mut self, keys: &mut Keys, now: Duration) -> Option<Duration> {
        let max_delay = max_delay(&keys.shared, self.max);
        let has_room = keys.shared.flow.batches.window.has_room(now);
        let start = |(id, partition): (&PartitionId, &mut Partition)| {
            let is_granted = partition.slot_request == SlotRequest::Granted;
            if is_granted {
                partition.slot_request = SlotRequest::None;
            }
            while partition.messages >= self.max {
                partition.start(id.clone(), keys, (self.max, self.max_per_key), now);
            }
            let due_at = partition.due_at(keys, self.linger, max_delay)?;
            if now < due_at {
                return Some(due_at);
            }
            let has_slot = partition.running_batches == 0 || keys.shared.slots.available_permits() > 0;
            if is_granted || (has_slot && has_room) {
                partition.start(id.clone(), keys, (self.max, self.max_per_key), now);
            } else if partition.slot_request == SlotRequest::None {
                partition.slot_request = SlotRequest::Waiting;
                let shared = Arc::clone(&keys.shared);
                let id = id.clone();
                self.slot_requests.push(Box::pin(async move {
                    drop(shared.fair_slots.acquire(shared.fair_slots.queue(&id.lane)).await);
                    drop(shared.acquire_batch_slot().await);
                    id
                }));
            }
            None
        };
        self.partitions.iter_mut().filter_map(start).min()
    }

    async fn slot_freed(&mut self) {
        let Some(id) = self.slot_requests.next().await else { return std::future::pending().await };
        self.partitions
            .get_mut(&id)
            .into_iter()
            .for_each(|partition| partition.slot_request = SlotRequest::Granted);
    }
}
