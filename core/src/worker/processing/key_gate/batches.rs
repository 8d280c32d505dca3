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
    size: Size,
    linger: Duration,
    partitions: BTreeMap<PartitionId, Partition>,
    /// One for each partition that [waits for its turn](Turn::Waiting).
    turns: FuturesUnordered<BoxFuture<'static, PartitionId>>,
}

/// The most messages in a batch.
#[derive(Clone, Copy)]
struct Size {
    total: usize,
    per_key: usize,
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
    lingering: Lingering,
    running_batches: usize,
    last_start: Duration,
    turn: Turn,
}

/// Caches since when the oldest message of a partition's ready keys has been lingering.
#[derive(Clone, Copy, Default)]
enum Lingering {
    /// Keys have left, so the remaining ones must be read again.
    #[default]
    Unknown,
    Since(Duration),
}

/// While the slots or the window are full, a partial batch does not start and wait, because it would stay small
/// meanwhile. Its partition queues in its place, and forms the batch when its turn comes.
#[derive(Default, PartialEq, Eq)]
enum Turn {
    #[default]
    NotNeeded,
    Waiting,
    HasCome,
}

/// Waits until all batches of `partition` that queue for a slot have got one.
///
/// Only queueing for a slot shows when that is. The slot is not kept, because the new batch needs its capacity only
/// after its messages are loaded and identified, and acquires all of it in the same order as any other lane.
async fn wait_for_turn(shared: Arc<Shared>, partition: PartitionId) -> PartitionId {
    let slots = &shared.fair_slots;
    drop(slots.acquire(slots.queue(&partition.lane)).await);
    drop(shared.acquire_batch_slot().await);
    partition
}

impl Batches {
    pub(super) fn new(BatchLimits { max_len, linger, has_distinct_keys, .. }: BatchLimits) -> Self {
        let size = Size { total: max_len, per_key: if has_distinct_keys { 1 } else { usize::MAX } };
        Self { size, linger, partitions: BTreeMap::new(), turns: FuturesUnordered::new() }
    }
}

impl Partition {
    /// Returns when the oldest message of the ready keys began to linger, or `None` if no key is ready.
    fn lingers_from(&mut self, keys: &Keys) -> Option<Duration> {
        if let Lingering::Since(start) = self.lingering {
            return Some(start);
        }
        let start =
            self.ready.iter().filter_map(|&key| keys.head(key)).map(|head| head.lingers_from).min()?;
        self.lingering = Lingering::Since(start);
        Some(start)
    }

    /// Returns when a partial batch may start, or `None` if there is none.
    fn due_at(&mut self, keys: &Keys, linger: Duration, max_delay: Duration) -> Option<Duration> {
        let lingered = self.lingers_from(keys)? + linger;
        Some(if self.running_batches == 0 { lingered } else { lingered.max(self.last_start + max_delay) })
    }

    fn is_in_use(&self) -> bool {
        self.messages > 0 || self.running_batches > 0 || self.turn == Turn::Waiting
    }

    /// Starts one batch with the first of the ready keys.
    fn start(&mut self, id: PartitionId, keys: &mut Keys, size: Size, now: Duration) {
        let mut items = Vec::with_capacity(self.messages.min(size.total));
        while items.len() < size.total
            && let Some(key) = self.ready.pop_front()
        {
            let limit = size.per_key.min(size.total - items.len());
            let count = keys.get(key).map_or(limit, |key| key.batch_len(limit));
            // The key is no longer ready, so the messages that it keeps don't count either.
            let waiting = keys.take(key, count, now, &mut items);
            self.messages -= waiting.min(size.per_key);
        }
        if let Some(first) = items.first().filter(|_| items.len() < size.total && size.per_key > 1) {
            first.warn_if_capped(size.total, /* is_full_run */ false);
        }
        self.lingering = Lingering::Unknown;
        self.last_start = now;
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
        partition.messages += key.waiting.len().min(self.size.per_key);
        if let Lingering::Since(start) = &mut partition.lingering {
            *start = head.lingers_from.min(*start);
        }
        true
    }

    fn record_arrival(&mut self, key: &Key) {
        // A key that was added has a message already.
        if self.size.per_key > 1 {
            self.partitions.entry(PartitionId::of(key)).or_default().messages += 1;
        }
    }

    fn record_batch_end(&mut self, id: &PartitionId) {
        if let Some(partition) = self.partitions.get_mut(id) {
            partition.running_batches -= 1;
        }
    }

    fn retain(&mut self, keys: &mut Keys, stays: fn(&mut Keys, usize) -> bool) {
        self.partitions.retain(|_, partition| {
            partition.ready.retain(|&key| stays(keys, key));
            let ready = partition.ready.iter().filter_map(|&key| keys.get(key));
            partition.messages = ready.map(|key| key.waiting.len().min(self.size.per_key)).sum();
            partition.lingering = Lingering::Unknown;
            partition.is_in_use()
        });
    }

    fn start(&mut self, keys: &mut Keys, now: Duration) -> Option<Duration> {
        let max_delay = max_delay(&keys.shared, self.size.total);
        let has_room = keys.shared.flow.batches.window.has_room(now);
        let mut next_due_at: Option<Duration> = None;
        for (id, partition) in &mut self.partitions {
            let has_turn = partition.turn == Turn::HasCome;
            if has_turn {
                partition.turn = Turn::NotNeeded;
            }
            while partition.messages >= self.size.total {
                partition.start(id.clone(), keys, self.size, now);
            }
            let Some(due_at) = partition.due_at(keys, self.linger, max_delay) else { continue };
            let has_slot = partition.running_batches == 0 || keys.shared.slots.available_permits() > 0;
            if now < due_at {
                next_due_at = Some(next_due_at.map_or(due_at, |earliest| earliest.min(due_at)));
            } else if has_turn || (has_slot && has_room) {
                partition.start(id.clone(), keys, self.size, now);
            } else if partition.turn == Turn::NotNeeded {
                partition.turn = Turn::Waiting;
                self.turns.push(Box::pin(wait_for_turn(Arc::clone(&keys.shared), id.clone())));
            }
        }
        next_due_at
    }

    async fn slot_freed(&mut self) {
        let Some(id) = self.turns.next().await else { return std::future::pending().await };
        if let Some(partition) = self.partitions.get_mut(&id) {
            partition.turn = Turn::HasCome;
        }
    }
}
