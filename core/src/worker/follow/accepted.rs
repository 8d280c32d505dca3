//! The end of a queue of accepted webhooks. It is passed when no older entry remains, except those that wait for a
//! retry or a dead letter of their key. The gate compares those with the key of each job.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;

use super::{EndSampler, SourceEnd};
use crate::error::StoreError;
use crate::queue_format::order_hash;
use crate::store::queue::{History, ListKind, Listed, QueueName};
use crate::store::system_tables::find;
use crate::store::timed::TimedStore;

const PAGE_SIZE: usize = 128;
/// A store may stop counting the followers of a key at this number.
const MAX_COUNTED_FOLLOWERS: u64 = 100;
/// A scan is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 4;

#[derive(Clone)]
pub(super) struct AcceptedEvents {
    store: TimedStore,
    queue: QueueName,
    last_scan: Arc<Mutex<Scan>>,
}

/// All samples share the result of a scan, and the pause after it.
#[derive(Clone, Copy, Default)]
struct Scan {
    /// The samples from before this time are passed.
    finished_before: Duration,
    next_at: Duration,
}

impl AcceptedEvents {
    pub(super) fn new(store: TimedStore, queue: QueueName) -> Self {
        Self { store, queue, last_scan: Arc::default() }
    }

    fn last_scan(&self) -> MutexGuard<'_, Scan> {
        self.last_scan.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn has_passed(&self, sampled_at: Duration) -> Result<bool, StoreError> {
        let clock = &self.store.clock;
        let last_scan = *self.last_scan();
        if sampled_at < last_scan.finished_before {
            return Ok(true);
        }
        let began = clock.monotonic();
        let oldest = find(&self.store.all_counts().await?, &self.queue).and_then(|counts| counts.oldest);
        if oldest.is_none_or(|age| sampled_at < began.saturating_sub(age)) {
            return Ok(true);
        }
        if began < last_scan.next_at {
            return Ok(false);
        }
        let mut finished_before = self.scan(sampled_at, began).await?;
        // A scan can miss an entry that moves to the blocked entries meanwhile. It stays there, so the next finds it.
        if sampled_at < finished_before {
            finished_before = self.scan(sampled_at, finished_before).await?;
        }
        let now = clock.monotonic();
        *self.last_scan() = Scan { finished_before, next_at: now + now.saturating_sub(began) * PAUSE_FACTOR };
        Ok(sampled_at < finished_before)
    }

    /// Returns when the oldest unfinished entry was stored, but at most `limit`. Returns zero as soon as it finds an
    /// entry from before `sampled_at`.
    async fn scan(&self, sampled_at: Duration, mut limit: Duration) -> Result<Duration, StoreError> {
        let Self { store, queue, .. } = self;
        // An entry that is not among the blocked followers yet would not hold its key once the first has finished.
        let mut followers_left = HashMap::new();
        let mut after = None;
        loop {
            let sent_at = store.clock.monotonic();
            let page =
                store.call(store.queue_store()?.list(queue, ListKind::Waiting, after, PAGE_SIZE)).await?;
            for entry in page.entries.iter().filter(|entry| !was_tried(entry)) {
                let stored_at = sent_at.saturating_sub(entry.age);
                if stored_at >= limit {
                    continue;
                }
                let order = order_hash(entry.id, &entry.body).unwrap_or_default();
                let left = match followers_left.entry(order) {
                    Entry::Occupied(left) => left.into_mut(),
                    Entry::Vacant(left) => left.insert(self.held_followers(order).await?),
                };
                match *left {
                    0 if stored_at <= sampled_at => return Ok(Duration::ZERO),
                    0 => limit = stored_at,
                    _ => *left -= 1,
                }
            }
            after = page.next;
            if after.is_none() {
                return Ok(limit);
            }
        }
    }

    /// Returns how many entries are blocked behind a retry or a dead letter of this key.
    async fn held_followers(&self, order: u64) -> Result<u64, StoreError> {
        let queue = self.store.queue_store()?;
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
        Ok(Box::new(AcceptedEnd { events: self.clone(), sampled_at }))
    }
}

struct AcceptedEnd {
    events: AcceptedEvents,
    sampled_at: Duration,
}

#[async_trait]
impl SourceEnd for AcceptedEnd {
    async fn is_passed(&mut self) -> Result<bool, String> {
        self.events.has_passed(self.sampled_at).await.map_err(|error| error.to_string())
    }

    fn sources(&self) -> Vec<Arc<str>> {
        Vec::new()
    }
}
