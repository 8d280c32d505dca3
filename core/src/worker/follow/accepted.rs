//! The end of a queue of accepted webhooks. It is passed when no older entry remains, except those that wait for a
//! retry or a dead letter of their key. The gate compares those with the key of each job.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use super::{EndSampler, SourceEnd};
use crate::error::StoreError;
use crate::queue_format::order_hash;
use crate::store::no_queue_error;
use crate::store::queue::{History, ListKind, Listed, QueueName};
use crate::store::system_tables::find;
use crate::store::timed::TimedStore;

const PAGE_SIZE: usize = 128;
/// A store may stop counting the followers of a key at this number.
const MAX_COUNTED_FOLLOWERS: u64 = 100;
/// A scan that finds an unfinished entry is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 4;

#[derive(Clone)]
pub(super) struct AcceptedEvents {
    store: TimedStore,
    queue: QueueName,
}

impl AcceptedEvents {
    pub(super) const fn new(store: TimedStore, queue: QueueName) -> Self {
        Self { store, queue }
    }

    /// Returns how many entries are blocked behind a retry or a dead letter of this key.
    async fn held_followers(&self, order: u64) -> Result<u64, StoreError> {
        let queue = self.store.in_order().ok_or_else(no_queue_error)?;
        let first = self.store.call(queue.first_entries(&self.queue, vec![order])).await?.pop().flatten();
        Ok(match first.filter(|first| was_tried(&first.listed)) {
            Some(first) if first.followers >= MAX_COUNTED_FOLLOWERS => u64::MAX,
            Some(first) => first.followers,
            None => 0,
        })
    }
}

fn was_tried(entry: &Listed) -> bool {
    entry.history != History::default()
}

#[async_trait]
impl EndSampler for AcceptedEvents {
    async fn sample(&self) -> Result<Box<dyn SourceEnd>, String> {
        let sampled_at = self.store.clock.monotonic();
        Ok(Box::new(AcceptedEnd { events: self.clone(), sampled_at, next_scan_at: sampled_at }))
    }
}

struct AcceptedEnd {
    events: AcceptedEvents,
    sampled_at: Duration,
    next_scan_at: Duration,
}

impl AcceptedEnd {
    /// Returns the least age that an entry from before the sample has in a call that is sent now.
    fn min_age(&self) -> Duration {
        self.events.store.clock.monotonic().saturating_sub(self.sampled_at)
    }

    async fn check(&mut self) -> Result<bool, StoreError> {
        let AcceptedEvents { store, queue } = &self.events;
        let min_age = self.min_age();
        let oldest = find(&store.all_counts().await?, queue).and_then(|counts| counts.oldest);
        if oldest.is_none_or(|age| age < min_age) {
            return Ok(true);
        }
        let began = store.clock.monotonic();
        if began < self.next_scan_at {
            return Ok(false);
        }
        // A scan can miss an entry that moves to the blocked entries meanwhile. It stays there, so the next finds it.
        if !self.finds_unfinished().await? && !self.finds_unfinished().await? {
            return Ok(true);
        }
        let now = store.clock.monotonic();
        self.next_scan_at = now + now.saturating_sub(began) * PAUSE_FACTOR;
        Ok(false)
    }

    async fn finds_unfinished(&self) -> Result<bool, StoreError> {
        let AcceptedEvents { store, queue } = &self.events;
        // An entry that is not among the blocked followers yet would not hold its key once the first has finished.
        let mut followers_left = HashMap::new();
        let mut after = None;
        loop {
            let min_age = self.min_age();
            let page =
                store.call(store.queue_store()?.list(queue, ListKind::Waiting, after, PAGE_SIZE)).await?;
            for entry in page.entries.iter().filter(|entry| entry.age >= min_age && !was_tried(entry)) {
                let Some(order) = order_hash(entry.id, &entry.body) else { return Ok(true) };
                let left = match followers_left.entry(order) {
                    Entry::Occupied(left) => left.into_mut(),
                    Entry::Vacant(left) => left.insert(self.events.held_followers(order).await?),
                };
                if *left == 0 {
                    return Ok(true);
                }
                *left -= 1;
            }
            after = page.next;
            if after.is_none() {
                return Ok(false);
            }
        }
    }
}

#[async_trait]
impl SourceEnd for AcceptedEnd {
    async fn is_passed(&mut self) -> Result<bool, String> {
        self.check().await.map_err(|error| error.to_string())
    }

    fn sources(&self) -> Vec<Arc<str>> {
        Vec::new()
    }
}
